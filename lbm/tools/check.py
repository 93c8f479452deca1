"""`data.py check`: reads all sequences, tests their tracks, and draws some."""

from argparse import Namespace
from pathlib import Path

import cv2
import numpy as np

from common import draw, verdict
from common.errors import plural
from common.files.images import write_image
from common.files.outputs import unstaged
from common.options import Options
from common.tools.check import SAMPLE, Scope, examine, read_all, report, writing

from .. import agreement
from ..dataset import KubricDataset, clips_of, open_data, sparse_labels
from ..draw import CHECK_LEGEND, draw_tracks
from ..options import clips_in, videos_beside
from ..training.validation import check as check_videos

CHECK_HELP = """\
Compares the patch around each point across frames. A correlation of 0.90 is typical of exact
tracks, 0.47 of annotated mouse paws. In the output of `convert`, a sample of the held-out videos is
checked too.

Finds: tracks that do not follow the image, or that follow it clearly better after a usual change,
such as swapping x and y or a shift by a frame; hidden points that are marked visible.

Misses: shifts of a few per cent if the camera only rotates, or of one frame if motion is
uniform.
"""


def check_root(args: Namespace, cfg: Options) -> tuple[list[str], str]:
    """Checks `args.root` with the training options `cfg`. Returns the faults and a summary."""
    clips = clips_in(args.root)
    dataset = open_data(cfg, root=clips, check=False)
    with writing(args) as (image, scope):
        bad = check(dataset, image, scope)
    if clips != args.root and (path := videos_beside(clips)):
        try:
            print(f"{path}: {check_videos(path, 'davis', 'correct them, and convert them again')}")
        except ValueError as error:
            bad.append(str(error))
    return bad, f"{plural(len(bad), 'problem')} in {plural(len(dataset), 'sequence')}"


def check(
    dataset: KubricDataset, out: str | Path = "check.png", scope: Scope = SAMPLE
) -> list[str]:
    """Read all sequences, test the tracks of those in `scope`, draw twelve. Returns the faults."""
    if not cv2.haveImageWriter(str(out)):
        raise ValueError(f"{out}: OpenCV cannot write this format: use .png or .jpg")
    wanted = set(dataset.names[:: -(-len(dataset) // 12)])

    def read(item: int) -> np.ndarray | None:
        name = dataset.names[item]
        clip = clips_of(dataset).open(name)
        clip.frames(0, clip.coords.shape[1])
        dataset.starts(clip.where, clip.hidden)
        if name not in wanted:
            return None
        sample = dataset.sample(name, np.random.default_rng(0))
        half = len(sample["video"]) // 2 + 1
        points = sample["valid"] & (np.arange(dataset.points) < 100)
        tracks, visible = (sample[key][:half, points] for key in ("tracks", "visible"))
        frames = draw_tracks(sample["video"][:half], tracks, visible)
        images = [("start of a training clip", frames[0]), ("middle of the clip", frames[-1])]
        return draw.named(name, draw.captioned(images, 320))

    drawn, unusable = read_all(len(dataset), read, scope, "seq")
    findings = examine(len(dataset), dataset.examine, scope)
    if drawn:
        write_image(out, draw.check_sheet(drawn, 2, CHECK_LEGEND))
        extent = verdict.extent(len(findings), len(dataset))
        print(f"{agreement.describe(findings.values())}{extent}, see {unstaged(out)}")
    bad = report(findings, unusable, scope, lambda item: dataset.names[item])
    if not bad and (fault := sparse_labels(dataset)):
        bad.append(fault)
    return bad
