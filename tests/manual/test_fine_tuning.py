"""docs/fine-tuning.md in small: `own.yaml` with `--init small`, from the first scores to weights
that eval.py and infer.py find.
"""

import json
import shutil
from importlib import import_module

import numpy as np
import pytest
import runs
import systems
import torch
from fine_tunings import DATA, SHORT
from repetitions import LARGEST, one_of

from bench import finetune
from common.images import write_image
from common.tools.convert import first_held_out
from lbm.readers import load_pickle
from lbm.tools import data as lbm_data
from stereo.readers import list_pairs
from stereo.tools import data as stereo_data


@pytest.mark.expensive
@pytest.mark.parametrize("name", one_of(systems.NAMES, "moge", long=LARGEST))
def test_a_run_from_weights_tells_what_it_gained(name, tmp_path, tmp_path_factory):
    data = systems.tiny_data(tmp_path_factory, name)
    options = DATA[name].replace("{}", str(data))
    last = 2 if name == "mvdiff" else 1  # its first step has a rate of 0
    words = [f"{name}/train.py", "--config", f"{name}/configs/own.yaml", "--init", "small"]
    words += [*options.split(), *SHORT.split(), "accumulation=1", f"workspace={tmp_path}"]
    words += [f"max_steps={last}", "data.replay=0.5"]
    shutil.copytree(data, tmp_path / "replay")  # as if generated before
    (tmp_path / "replay" / "done").touch()
    output = runs.script(*words)
    assert "generated scenes to mix in" in runs.log_of(tmp_path)
    assert "before" in output and f"val {last}/{last} " in output

    progress = json.loads((tmp_path / "progress.json").read_text())
    before, after = progress["scores"]["0"]["own"], progress["scores"][f"{last}"]["own"]
    assert before and before.keys() == after.keys() and before != after
    assert progress["verdict"] in output
    assert (tmp_path / f"vis/step_{last:08d}/val_before_best_last.png").stat().st_size > 0
    loaded = import_module(f"{name}.weights").load_model(tmp_path)
    network = loaded[0] if name == "mvdiff" else loaded
    best = torch.load(tmp_path / "checkpoint" / "best.pt", weights_only=True)["model"]
    for key, value in network.state_dict().items():
        assert value.equal(best[key]), key


@pytest.mark.expensive
def test_the_worked_example_runs_in_order(tmp_path):
    """With `small` for `base`, and one step."""
    outputs = []
    for command in runs.readme_commands(runs.ROOT / "docs" / "fine-tuning.md", "A worked example"):
        command = command.replace("--init base", "--init small")
        command = command.replace("--steps 60", f"--steps 1 {SHORT} accumulation=1 data.replay=0")
        command = command.replace("eval.py", "eval.py --limit 1")
        words = command.split()[1:]
        words = [f"{tmp_path}/{it}" if it.startswith(("data/", "out/")) else it for it in words]
        outputs.append(runs.script(*words))
    converted, checked, trained, scored, _ = outputs
    assert "10 instances for training, 5 held out" in converted
    assert "15 instances, 0 problems" in checked
    assert "5 validation images" in trained and "depth AbsRel" in scored
    assert (tmp_path / "out/shelf_model/model.pt").exists()


@pytest.mark.expensive
def test_the_quick_trial_only_trains(tmp_path, tmp_path_factory):
    (command,) = runs.readme_commands(runs.ROOT / "docs" / "fine-tuning.md", "A quick trial")
    data = systems.tiny_data(tmp_path_factory, "moge")
    command = command.replace("--steps 10", "--steps 1").replace("--workspace out/trial", "")
    words = [data if word == "data/shelf" else word for word in command.split()[1:]]
    short = "workers=0 accumulation=1 batch_size=2 data.check=false".split()
    runs.script(*words, *short, f"workspace={tmp_path}")
    logged = runs.metrics(tmp_path)
    assert list(logged) == [1] and logged[1]["loss/loss"] > 0
    assert not [tag for tag in logged[1] if tag.startswith(("val/", "reference/"))]
    assert "generated scenes" not in runs.log_of(tmp_path)


@pytest.mark.rule
def test_the_recipes_of_the_five_folders_write_to_different_places():
    places = []
    for name in systems.NAMES:
        commands = runs.readme_commands(runs.ROOT / name / "README.md", "Fine-tune")
        (check,) = [command.split() for command in commands if " check " in command]
        places += [check[3], check[check.index("--out") + 1]]
    assert len(set(places)) == 10


@pytest.mark.expensive
def test_recipes_are_options_of_the_trainers():
    for system, recipes in finetune.RECIPES.items():
        train = import_module(f"{system}.train")
        start = ["--config", f"{runs.ROOT}/{system}/configs/own.yaml", "--init", "small"]
        for own in (finetune.OWN, finetune.GENERATED):
            for recipe, options in recipes.items():
                words = [*own[system].format("data/own").split(), *options.split()]
                cfg = train.parse([*start, *words])
                assert cfg.data.replay == (0 if recipe == "no replay" else 0.5)


def test_changes_of_several_runs_are_summed_up():
    def run(own: float, kept: float, blend: float) -> dict:
        row = lambda own, reference: {"own": {"rel": own}, "reference": {"rel": reference}}
        scores = {"0": row(0.5, 0.2), "8": row(own, kept), "0.7": row(blend, 0.21)}
        return {"scores": scores, "best": 0.7}

    cells = finetune.summary([run(0.25, 0.24, 0.4), run(0.35, 0.26, 0.4)])
    assert cells == ["0.5", "-40 ± 14 %", "-20 ± 0 %", "0.2", "+25 ± 7 %", "+5 ± 0 %"]


def test_whole_scenes_are_held_out():
    names = [f"{folder}/{i}" for folder in "abc" for i in range(4)]
    assert [first_held_out(names, count) for count in (0, 3, 4, 5)] == [12, 8, 8, 4]
    assert first_held_out(names[:4], 1) == 3  # a single scene is cut
    with pytest.raises(ValueError, match="--val 12 leaves nothing to train on: try --val 6"):
        first_held_out(names, 12)


@pytest.mark.expensive
def test_stereo_pairs_are_held_out(tmp_path):
    for scene in ("a", "b"):
        for number in range(2):
            pair = stereo_data.textured_pair(np.random.default_rng(number), (32, 64), 8)
            stereo_data.write_pair(tmp_path / "in" / scene, f"{number}", pair[:2], pair[2:])
    words = ("convert", tmp_path / "in", tmp_path / "out", "--val", 1)
    assert runs.call(stereo_data.main, *words) == 0
    for part, scene in (("train", "a"), ("val", "b")):
        names = (tmp_path / "out" / part / "names.txt").read_text().split()[1::2]
        assert len(names) == 2 and all(name.startswith(scene) for name in names)
        assert len(list_pairs(tmp_path / "out" / part)) == 2


@pytest.mark.expensive
def test_stereo_pairs_in_folders_of_their_own_are_scenes(tmp_path, capsys):
    """As in Middlebury's and ETH3D's data: one is held out, and no warning is due."""
    for seed, scene in enumerate("abc"):
        left, right, disparity = stereo_data.textured_pair(np.random.default_rng(seed), (32, 64), 8)
        write_image(tmp_path / "in" / scene / "im0.png", left)
        write_image(tmp_path / "in" / scene / "im1.png", right)
        np.save(tmp_path / "in" / scene / "disp0.npy", disparity)
    words = ("convert", tmp_path / "in", tmp_path / "out", "--val", 1)
    assert runs.call(stereo_data.main, *words) == 0
    assert "WARNING" not in capsys.readouterr().out
    assert (tmp_path / "out" / "val" / "names.txt").read_text() == "000000 c\n"


def test_videos_are_held_out_and_the_end_of_a_single_one(tmp_path):
    frames = [f"{t}.png" for t in range(9)]
    places = np.random.default_rng(0).uniform(2, 14, (9, 5, 2))
    for name in ("one", "two"):
        for frame in frames:
            write_image(tmp_path / "in" / name / "frames" / frame, np.zeros((16, 24, 3), np.uint8))
        truth = {"frames": frames, "tracks": places, "visible": np.ones((9, 5), bool)}
        np.savez(tmp_path / "in" / name / "tracks.npz", **truth)
    clips, _ = lbm_data.convert(tmp_path / "in", tmp_path / "out", frames=4, stride=5, val=1)
    assert clips == ["one_0000", "one_0005"]
    assert list(load_pickle(tmp_path / "out" / "tapvid_davis.pkl")) == ["two"]
    single = tmp_path / "single"
    clips, _ = lbm_data.convert(tmp_path / "in" / "one", single, frames=4, stride=1, val=1)
    videos = load_pickle(single / "tapvid_davis.pkl")
    assert clips == ["one_0000", "one_0001", "one_0002"] and list(videos) == ["one_end"]
    assert np.allclose(videos["one_end"]["points"][:, 0] * (24, 16), places[6] + 0.5, atol=1e-4)
