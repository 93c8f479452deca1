"""`data.py check`: lists the pairs that are unreadable or whose labels do not fit; draws some."""

from collections.abc import Sequence
from functools import partial
from pathlib import Path

import numpy as np

from common import draw, verdict
from common.files.images import write_image
from common.files.outputs import unstaged
from common.tools.check import SAMPLE, Scope, examine, read_all, report

from ..draw import CHECK_LEGEND, check_row
from ..layouts import Pair
from ..readers import check_size, examine_pairs, mean_fit, read_truth, shown_name, spread
from ..views import read_views

CHECK_HELP = """\
Compares feature matches with the stored disparity, within 2 pixels or 5 %. To allow for glass, a
pair is listed only if under 25 % agree, or if the labels fit much better somewhere else.

Finds: disparity in a different unit, depth instead of disparity, or resized images (set `codec`);
converging cameras (set `x_offset`); left and right swapped; unrelated or unrectified images; lens
distortion; maps that are flipped, shifted or of the right view (the output image shows which).

Misses: smoothed, clipped or noisy disparities; offsets below a pixel.
"""


def check(pairs: Sequence[Pair], out: str | Path = "check.png", scope: Scope = SAMPLE) -> list[str]:
    """Read all pairs, compare those in `scope` with their images, draw some. Returns the faults."""
    drawn = {pair.name for pair in spread(pairs, 12)}

    def read(item: int) -> np.ndarray | None:
        pair = pairs[item]
        left, right = read_views(pair)
        truth = read_truth(pair)
        check_size(pair, truth, left)
        if (truth > 0).mean() < 0.001:
            raise ValueError(f"{pair.disparity}: hardly any pixel has a disparity")
        if pair.name not in drawn:
            return None
        return draw.named(shown_name(pair), check_row(left, right, truth))

    pictures, unusable = read_all(len(pairs), read, scope, "pair")
    findings = examine(len(pairs), partial(examine_pairs, pairs), scope)
    if pictures:
        write_image(out, draw.check_sheet(pictures, 2, CHECK_LEGEND))
    codecs = " or ".join(dict.fromkeys(pair.codec for pair in pairs))
    shares = [finding.fit for finding in findings.values()]
    fit = mean_fit(shares) + verdict.extent(len(findings), len(pairs))
    print(f"{fit} (codec {codecs}); see {unstaged(out)}")
    return report(findings, unusable, scope, lambda item: pairs[item].name)
