"""Clips that only begin alike are no copies. Whole and shortened copies are."""

import builtins
import io
from collections import Counter
from pathlib import Path

import numpy as np
import pytest
import trivial
from lbm_clips import noise, save

from common import overlap
from common.files.images import write_image
from common.log import Logger
from common.run_data import RunData
from lbm.dataset import KubricDataset, opened_clips
from lbm.tools._prepared import prepare


def clip(start: int, course: int, length: int = 8) -> list[tuple[int, int]]:
    """The seeds of a clip's frames."""
    return [(start, 0), *((course, t) for t in range(1, length))]


def write(root: Path, clips: list, is_prepared: bool = False) -> Path:
    """All frames have the same file size."""
    for number, seeds in enumerate(clips):
        folder = root / f"{number:04d}"
        for t, seed in enumerate(seeds):
            write_image(folder / f"frames/{t:03d}.png", noise(np.random.default_rng(seed), 8, 8, 3))
        shape = 4, len(seeds)
        save(folder, {"coords": np.full((*shape, 2), 4.0), "visibility": np.zeros(shape, bool)})
    if not is_prepared:
        return root
    out = root.with_suffix(".prepared")
    assert prepare(root, out) == []
    return out


def as_opened(root: Path) -> list:
    return [opened_clips("data", KubricDataset(root))]


def launch(home: Path, train: Path, val: Path | None, start: Path | None = None) -> list[int]:
    """Opens the sets as train.py does. Returns the positions in `val` that are not scored."""
    left_out = []
    sets = RunData(trivial.parse(["workspace=run"], home))
    sets.train_on(train, dict, as_opened, None)
    without = lambda _, places: left_out.extend(place for place, _ in places[0])
    sets.hold_out(val, as_opened, ("", "", None), without=without)
    sets.describe(log := Logger(home))
    sets.track_training(start, home / "checkpoint")()
    assert "could not" not in "".join(log.early_lines)
    return sorted(left_out)


def left_out_by_eval(home: Path, val: Path) -> list[int]:
    places, about = overlap.find_trained(home, lambda: as_opened(val), False)
    assert bool(places) == bool(about)
    return sorted(place for place, _ in places.get(0, ()))


NEW = clip(9, 9)
# The training clips, the validation clips, and the positions of the copies among these
CASES = {
    "all begin alike": ([clip(0, 1), clip(0, 2)], [clip(0, 3), clip(0, 4)], []),
    "one on each side begins alike": ([clip(0, 1)], [clip(0, 3), NEW], []),
    "a whole copy": ([clip(1, 1), clip(2, 2)], [NEW, clip(2, 2)], [1]),
    "a whole copy, and all begin alike": ([clip(0, 1), clip(0, 2)], [clip(0, 3), clip(0, 2)], [1]),
    "a shortened copy": ([clip(1, 1), clip(2, 2)], [NEW, clip(2, 2, 4)], [1]),
    "a shortened copy, all begin alike": ([clip(0, 1), clip(0, 2)], [NEW, clip(0, 2, 4)], [1]),
    "a shortened copy is trained on": ([clip(1, 1), clip(2, 2, 4)], [NEW, clip(2, 2)], [1]),
}


@pytest.mark.parametrize("prepared", ["", "train", "val", "train val"])
@pytest.mark.parametrize("case", CASES)
def test_only_copies_are_left_out(case, prepared, tmp_path):
    trained, held_out, copies = CASES[case]
    train = write(tmp_path / "train", trained, "train" in prepared)
    val = write(tmp_path / "val", held_out, "val" in prepared)
    assert launch(tmp_path, train, val) == copies
    assert launch(tmp_path, train, val, start=tmp_path / "checkpoint") == copies
    assert left_out_by_eval(tmp_path, val) == copies


@pytest.mark.parametrize("case", CASES)
def test_eval_scores_no_copy_in_a_set_that_the_run_has_not_seen(case, tmp_path):
    """trained_on.json has two frames of each clip. A clip that alone has the first of them may be
    a shortened copy, so it is left out.
    """
    trained, held_out, copies = CASES[case]
    copies = [0] if case == "one on each side begins alike" else copies
    launch(tmp_path, write(tmp_path / "train", trained), None)
    assert left_out_by_eval(tmp_path, write(tmp_path / "val", held_out)) == copies


@pytest.mark.expensive
@pytest.mark.parametrize("start", ["shared", "paired", "own"])
def test_opened_files_grow_with_the_number_of_clips(start, tmp_path, monkeypatch):
    """paired: each validation clip begins like one training clip."""

    def opened_frames(count: int) -> Counter:
        first = {"shared": lambda i: 0, "paired": lambda i: i % count, "own": lambda i: i}[start]
        clips = [clip(first(i), i, 3) for i in range(2 * count)]
        home = tmp_path / str(count)
        train, val = write(home / "train", clips[:count]), write(home / "val", clips[count:])
        opened = []
        with monkeypatch.context() as patch:
            noting = lambda file, *rest, real=open, **how: (
                opened.append(str(file)) or real(file, *rest, **how)
            )
            for module in (builtins, io):
                patch.setattr(module, "open", noting)
            assert launch(home, train, val) == []
        return Counter(file for file in opened if file.endswith(".png"))

    few, many = opened_frames(4), opened_frames(40)
    assert 0 < many.total() <= 10 * few.total()
    assert max(many.values()) == 1 or start == "paired"  # those are compared with each other
