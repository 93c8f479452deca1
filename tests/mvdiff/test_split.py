"""training/split.py: which objects are held out, and that they stay so."""

import json
import shutil
from pathlib import Path

import pytest
import torch
from mvdiff_runs import renders as renders
from mvdiff_runs import small
from mvdiff_spheres import spheres as spheres
from mvdiff_spheres import write_object
from runs import script
from short_runs import tiny as tiny

from mvdiff import train
from mvdiff.readers import list_objects
from mvdiff.training.split import record_split, split_objects


def split_of(*words) -> list[list[str]]:
    return [list(names) for names in split_objects(train.parse(words))]


def test_the_last_objects_are_for_validation(spheres):
    parts = lambda *words: split_of(f"--data.root={spheres}", *words)
    assert parts("--val.objects=2") == [["aaa0", "bbb1", "ccc2"], ["ddd3", "eee4"]]
    assert parts("--val.objects=0", "--data.max_objects=1") == [["aaa0"], []]
    assert parts(f"--val.root={spheres}", "--val.objects=1") == [
        list(list_objects(spheres)),
        ["aaa0"],
    ]
    with pytest.raises(ValueError, match=r"val\.objects"):
        parts()


def test_poses_of_one_mesh_stay_on_one_side_of_the_split(tmp_path):
    names = ["owl_pose000", "cow_pose000", "cow_pose001", "owl_pose001", "elk", "owl_pose002"]
    (tmp_path / "names.json").write_text(json.dumps(names))
    words = [f"--data.root={tmp_path}", f"--data.object_list={tmp_path}/names.json"]
    owls, cows = names[::3] + names[5:], names[1:3]
    assert split_of(*words, "--val.objects=1") == [owls + cows, ["elk"]]
    assert split_of(*words, "--val.objects=2") == [owls, ["cow_pose001", "elk"]]


def test_a_split_moves_only_with_val_objects(tmp_path):
    def split(count: int, earlier: dict | None) -> list[list[str]]:
        cfg = train.parse([f"data.root={tmp_path}", f"val.objects={count}"])
        return [list(names) for names in split_objects(cfg, None, earlier)]

    for name in ("ant", "bee", "cat_pose0"):
        write_object(tmp_path, name)
    earlier = record_split(train.parse(["val.objects=1"]), split(1, None)[1])
    for name in ("cat_pose1", "dog"):
        write_object(tmp_path, name)
    assert split(1, earlier) == [["ant", "bee", "dog"], ["cat_pose0"]]
    assert split(1, None)[1] == ["dog"]
    assert split(2, earlier) == [["ant", "bee"], ["cat_pose1", "dog"]]


def test_a_new_run_holds_out_what_its_initial_run_did(tmp_path):
    root, weights = tmp_path / "data", tmp_path / "run.pt"
    for name in ("ant", "bee", "cat", "dog"):
        write_object(root, name)
    words = [f"data.root={root}", "val.objects=1", f"init={weights}"]
    held_out = record_split(train.parse(words), ["bee"])
    torch.save({"model": {"weight": torch.zeros(1)}, "held_out": held_out}, weights)
    assert split_of(*words) == [["ant", "cat", "dog"], ["bee"]]
    assert split_of(words[0], "val.objects=2", words[2])[1] == ["cat", "dog"]
    assert split_of(f"data.root={shutil.copytree(root, tmp_path / 'b')}", *words[1:])[1] == ["dog"]
    assert split_objects(train.parse(words), None, {})[1] == ["dog"]  # resumed, with none stored


@pytest.mark.expensive
def test_a_resume_and_eval_keep_the_held_out_objects_of_a_run(renders, tmp_path):
    root, run = shutil.copytree(renders, tmp_path / "data"), tmp_path / "run"
    last = shutil.move(root / "000/00004", tmp_path)
    words = small(root, run, "val.objects=1 validate_every=1 data.check=false")
    script(*words, "--max_steps=1")
    shutil.move(last, root / "000")
    output = script(*words)
    assert "00003" in output and "00004" not in output

    def scores(checkpoint: object, data: Path, *more: object) -> dict:
        options = ["--steps", 1, "--guidance", 1, "--no_check", "--out", tmp_path / "scores.json"]
        script("mvdiff/eval.py", "--checkpoint", checkpoint, "--data", data, *options, *more)
        content = json.loads((tmp_path / "scores.json").read_text())
        return content | {"names": [row["object"] for row in content["guidance 1"]["objects"]]}

    assert scores(run, root)["names"] == ["00003"]
    found = scores(run / "checkpoint/00000002.pt", root, "--num_validation_samples", 1)
    assert (found["names"], found["step"], found["averaged"]) == (["00003"], 2, True)
    assert found["data"] == str(root) and found["options"]["resolution"] == 32

    def chosen(data: Path, *more: object) -> int:
        """The objects that eval.py selects. It scores only the one that is not trained on."""
        found = scores(run, data, *more)
        assert found["names"] == ["00003"]
        return 1 + found["trained_on"]["samples"]

    assert chosen(root, "--num_validation_samples", 5) == 5
    assert chosen(renders) == 5  # another set with the same names
    (tmp_path / "list.json").write_text('["00000", "00003"]')
    assert chosen(root, "--object_list", tmp_path / "list.json") == 2


@pytest.mark.expensive
def test_a_run_counts_the_meshes_that_it_holds_out(tiny, tmp_path):
    source = tiny.data("mvdiff") / "000"
    for number, name in enumerate(["a_pose0", "b_pose0", "b_pose1", "c_pose0", "c_pose1"]):
        shutil.copytree(source / f"0000{number}", tmp_path / "data" / name)
    options = {"data.root": tmp_path / "data", "val.objects": 4, "val.steps": 1, "val.drawn": 2}
    output = tiny.train("mvdiff", options)
    assert "1 object for training" in output and "4 objects from 2 meshes" in output
