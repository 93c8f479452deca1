"""Copies in several folders are byte-identical. `python tests/project/test_copies.py --fix FILE`
copies FILE over its twins.
"""

import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
TWINS = [
    ["stereo/nets/dinov2.py", "moge/nets/dinov2.py", "pi3/nets/dinov2.py"],
    ["moge/nets/timm_vit.py", "pi3/nets/timm_vit.py"],
    ["moge/nets/group_norm.py", "pi3/nets/group_norm.py"],
    ["moge/nets/feature_store.py", "pi3/nets/feature_store.py"],
    [f"{name}/nets/attend.py" for name in ("lbm", "stereo", "moge", "pi3", "mvdiff")],
    [f"{name}/nets/graphs.py" for name in ("lbm", "stereo", "mvdiff")],
    [f"{name}/nets/host.py" for name in ("lbm", "stereo", "moge", "pi3", "mvdiff")],
]


@pytest.mark.rule
def test_twins_are_identical():
    for names in TWINS:
        first = (ROOT / names[0]).read_bytes()
        for name in names[1:]:
            assert (ROOT / name).read_bytes() == first, (
                f"{name} differs from {names[0]}: run tests/project/test_copies.py --fix FILE"
            )


def fix(path: str) -> list[str]:
    """Copy the file over its twins; returns the names written."""
    name = Path(path).resolve().relative_to(ROOT).as_posix()
    twins = [other for names in TWINS if name in names for other in names if other != name]
    if not twins:
        raise SystemExit(
            f"{name} has no twin: the files with twins are"
            f" {', '.join(other for names in TWINS for other in names)}"
        )
    for other in twins:
        (ROOT / other).write_bytes((ROOT / name).read_bytes())
    return twins


if __name__ == "__main__":
    if len(sys.argv) != 3 or sys.argv[1] != "--fix":
        raise SystemExit(__doc__)
    print("wrote", *fix(sys.argv[2]))
