"""A clip is a copy if half, or 12, of its different frames are in the training data."""

import builtins
import io
import json
from collections import Counter
from pathlib import Path

import numpy as np
import pytest
import trivial
from lbm_clips import noise, save
from runs import script

from common import overlap
from common.files import storage
from common.files.disk import image_id
from common.files.images import write_image
from common.log import Logger
from common.run_data import RunData
from common.tools.trained import find_trained
from lbm.dataset import KubricDataset, opened_clips
from lbm.tools._prepared import prepare


def clip(start: int, course: int, length: int = 8) -> list[tuple[int, int]]:
    """The seeds of a clip's frames."""
    return [(start, 0), *((course, t) for t in range(1, length))]


def part(first: int, stop: int, course: int = 0) -> list[tuple[int, int]]:
    """The seeds of some frames of a long video."""
    return [(course, t) for t in range(first, stop)]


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
    sets.prepare_classes(log)
    sets.track_training(start, home / "checkpoint")()
    assert "could not" not in "".join(log.early_lines)
    return sorted(left_out)


def left_out_by_eval(home: Path, val: Path) -> list[int]:
    places, about = find_trained([home], lambda: as_opened(val), False)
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
    "under half is trained on": ([clip(2, 2, 3)], [NEW, clip(2, 2)], []),
    "clips overlap by half": ([part(0, 4), part(2, 6), part(4, 8)], [NEW, part(2, 12)], [1]),
    "a long video has 12 trained frames": ([part(9, 21)], [NEW, part(0, 30)], [1]),
    "a long video has 11 trained frames": ([part(9, 20)], [NEW, part(0, 30)], []),
    "a still beginning": ([[(0, 0)] * 5 + part(0, 3, 1)], [[(0, 0)] * 5 + part(0, 3, 2)], []),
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
    trained, held_out, copies = CASES[case]
    launch(tmp_path, write(tmp_path / "train", trained), None)
    assert left_out_by_eval(tmp_path, write(tmp_path / "val", held_out)) == copies


@pytest.mark.parametrize("is_prepared", [False, True])
@pytest.mark.parametrize("packed", ["train", "val"])
def test_a_pack_lists_all_frames(packed, is_prepared, tmp_path):
    roots = {"train": [part(3, 7)], "val": [NEW, part(0, 8)]}
    roots = {name: write(tmp_path / name, clips, is_prepared) for name, clips in roots.items()}
    script("lbm/tools/data.py", "pack", roots[packed], tmp_path / "pack")
    roots[packed] = tmp_path / "pack"
    assert launch(tmp_path, roots["train"], roots["val"]) == [1]
    assert left_out_by_eval(tmp_path, roots["val"]) == [1]


@pytest.mark.parametrize("side", ["train", "val"])
def test_a_clip_that_cannot_be_listed_hides_no_copy(side, tmp_path, monkeypatch, capsys):
    train = write(tmp_path / "train", [clip(1, 1), clip(2, 2)])
    val = write(tmp_path / "val", [NEW, clip(2, 2)])

    def list_files(folder, real=storage.list_files):
        if Path(folder) == tmp_path / side / "0000/frames":
            raise PermissionError(13, "Permission denied", str(folder))
        return real(folder)

    monkeypatch.setattr(storage, "list_files", list_files)
    assert launch(tmp_path, train, val) == [1]
    assert f"{side}/0000" in capsys.readouterr().out
    assert left_out_by_eval(tmp_path, val) == [1]


@pytest.mark.parametrize("frames", [[0], [0, 4]])
def test_a_list_of_an_earlier_release_protects_its_run(frames, tmp_path):
    """It has the first frame of each clip, and perhaps the middle one."""
    val = write(tmp_path / "val", [NEW, clip(2, 2)])
    images = [image_id(val / f"0001/frames/{t:03d}.png") for t in frames]
    (tmp_path / "checkpoint").mkdir()
    (tmp_path / "checkpoint" / overlap.TRAINED_ON).write_text(json.dumps({"images": images}))
    assert left_out_by_eval(tmp_path, val) == [1]
    others = write(tmp_path / "train", [clip(1, 1)])
    assert launch(tmp_path, others, val, start=tmp_path / "checkpoint") == [1]
    assert left_out_by_eval(tmp_path, val) == [1]


@pytest.mark.parametrize("side", ["train", "val"])
def test_a_set_that_an_earlier_release_has_prepared_is_compared(side, tmp_path):
    """It has the ID of each clip's first frame."""
    train = write(tmp_path / "train", [clip(1, 1), clip(2, 2)], side == "train")
    val = write(tmp_path / "val", [NEW, clip(2, 2)], side == "val")
    file = tmp_path / f"{side}.prepared" / overlap.IDS_FILE
    ids = json.loads(file.read_text())
    file.write_text(json.dumps({name: ids[name] for name in ("0000", "0001")}))
    assert launch(tmp_path, train, val) == [1]
    assert left_out_by_eval(tmp_path, val) == [1]


CLASS = """
import numpy as np

class Clips:
    def __len__(self):
        return len(CLIPS)

    def __getitem__(self, i):
        rngs = map(np.random.default_rng, CLIPS[i])
        frames = [rng.integers(0, 256, (8, 8, 3), np.uint8) for rng in rngs]
        tracks = np.full((len(frames), 4, 2), 4.0)
        return {"video": np.stack(frames), "tracks": tracks, "visible": tracks[..., 0] > 0}
"""


@pytest.mark.parametrize("case", CASES)
def test_the_clips_of_a_class_follow_the_same_rule(case, tmp_path):
    trained, held_out, copies = CASES[case]
    (tmp_path / "train.py").write_text(f"{CLASS}\nCLIPS = {trained}")
    (tmp_path / "val.py").write_text(f"{CLASS}\nCLIPS = {held_out}")
    train, val = tmp_path / "train.py:Clips", tmp_path / "val.py:Clips"
    assert launch(tmp_path, train, val) == copies
    assert left_out_by_eval(tmp_path, val) == copies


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
    assert max(many.values()) == 1
