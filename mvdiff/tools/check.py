"""The command `check` of data.py: lists the objects that cannot be used, and draws some others."""

from pathlib import Path

import numpy as np

from common import data, draw
from common.files import storage
from common.files.images import write_image
from common.files.outputs import unstaged
from common.tools.check import ALL, Scope, examine, read_all, report
from common.user_data import is_class

from ..augment import compose
from ..dataset import MultiViewDataset
from ..draw import CHECK_LEGEND, check_rows
from ..readers import RECORD, lacks_normals, spread_over_meshes

CHECK_HELP = """\
Compares surfaces and silhouettes across views, and tests the length, direction and
coverage of the normals. Without normals, only colours are checked. A prepared folder is checked at
its stored resolution and views.

Finds: normals in other axes, with a wrong sign or channel order, with a colour profile, clipped, or
of another view; views in another order; flipped images; inverted masks. It says what does not fit,
and the plot shows why.

Misses: colours as BGR; the order of the views if all objects are round.
"""


def check(
    dataset: MultiViewDataset, picture: str | Path, shown: int = 8, scope: Scope = ALL
) -> list[str]:
    """Read all objects; return a line for each that is unreadable or does not fit, draw others."""
    names = dataset.names or ()

    def load(item: int) -> dict:
        return dataset.load(names[item], np.random.default_rng(0))

    def read(item: int) -> None:
        load(item)

    _, unusable = read_all(len(dataset), read, scope, "object")
    findings = examine(len(dataset), dataset.examine, scope, together=16)
    rows = []
    usable = [item for item in spread_over_meshes(names) if item not in unusable]
    for item in usable[:shown]:
        sample = load(item)
        pictures = compose(data.stack([sample]), clean_normals=True)
        condition, targets = (pictures[key][0] / 2 + 0.5 for key in ("condition", "targets"))
        images = check_rows(condition, targets, sample["is_normal"], dataset.views)
        rows.append(draw.named(names[item], images))
    if rows:
        write_image(picture, draw.check_sheet(rows, 1, CHECK_LEGEND))
        print(f"{dataset.describe(findings)}; see {unstaged(picture)}")
    return report(findings, unusable, scope, names.__getitem__, as_json=True)


def form_of(root: str) -> dict[str, str | int]:
    """The defaults of `check` that a data set's own files determine."""
    if is_class(root):
        return {}
    if lacks_normals(root):
        print(f"{root} has no normals: only the colours can be checked")
        return {"pred_type": "color"}
    if not storage.is_file(Path(root, RECORD)):
        return {}
    record = storage.read_json(Path(root, RECORD))
    return {"resolution": record["resolution"], "num_views": len(record["views"])}
