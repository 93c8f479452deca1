"""eval.py with several checkpoints, and the objects that it and the validation choose."""

import csv
import json
import re
import shlex
import shutil
import weakref
from pathlib import Path

import pytest
import torch
from mvdiff_runs import refused, small
from mvdiff_runs import renders as renders
from mvdiff_runs import trained as trained
from runs import call, generated, run, script

from mvdiff import eval as evaluation

QUICK = ("--resolution", 32, "--steps", 1, "--guidance", 1, "--no_check")
KEY = "guidance 1/normal_deg"


def scores(out: Path, *words) -> dict:
    assert call(evaluation.main, *words, "--out", out) == 0
    return json.loads(out.read_text())


@pytest.mark.expensive
def test_each_checkpoint_scores_as_it_does_alone(renders, tmp_path, monkeypatch):
    networks = []
    open_networks = evaluation.open_networks

    def open_alone(*arguments, **options):
        assert not any(network() for network in networks)
        opened = open_networks(*arguments, **options)
        networks.extend(map(weakref.ref, opened[0]))
        return opened

    monkeypatch.setattr(evaluation, "open_networks", open_alone)
    words = ["--data", renders, "--limit", 2, "--resolution", 32, "--guidance", 1, "--no_check"]
    names = ["--checkpoint", "base", "small", "--checkpoint", "base"]
    joint = scores(tmp_path / "all.json", *words, *names)
    assert len(networks) == 6
    monkeypatch.undo()
    for name in ("base", "small"):
        assert joint["checkpoints"][name] == scores(
            tmp_path / "all.json", *words, "--checkpoint", name
        )
    assert joint["checkpoints"]["base"]["options"]["steps"] == 1
    assert joint["checkpoints"]["small"]["options"]["steps"] > 1
    (compared,) = joint["comparison"].values()
    assert compared["samples"] == 2 and compared["differences"]["small"][KEY]["standard_error"] > 0
    assert {it["difference"] for it in compared["differences"]["base (3)"].values()} == {0}


@pytest.mark.expensive
def test_two_ranks_write_the_files_of_each_checkpoint(renders, tmp_path):
    words = ["--data", renders, *QUICK, "--limit", 2, "--baselines", "--out", tmp_path / "out.csv"]
    words += [
        "--pictures",
        1,
        "--picture_dir",
        tmp_path / "plots",
        "--checkpoint",
        "small",
        "small",
    ]
    output = run("mvdiff/eval.py", *words, ranks=2)
    assert len(re.findall(r"(?m)normal error \(deg\).* \+0 ± 0$", output)) == 1
    assert re.search(r"(?m)^objects( +2){4}$", output)
    methods = [row["method"] for row in csv.DictReader((tmp_path / "out.csv").open())]
    assert methods[::2] == [
        "input in every view",
        "ground truth, autoencoded",
        "small",
        "small (2)",
    ]
    assert len(methods) == 8 and len(list(tmp_path.glob("plots/*.png"))) == 4


@pytest.mark.expensive
@pytest.mark.parametrize(
    "arguments, named",
    [
        ("nowhere", "nowhere"),
        ("small --unet small", "--unet"),
        ("RUN", "num_views"),
        ("base --guidance 1 --baselines", "--baselines"),
    ],
)
def test_what_cannot_be_compared_is_refused_before_the_data_is_opened(arguments, named, trained):
    words = arguments.replace("RUN", str(trained)).split()
    assert named in refused("mvdiff/eval.py", "--data", "no_data", "--checkpoint", "small", *words)


@pytest.mark.parametrize("key", ["resolution", "domain", "condition_view", "guidance"])
def test_other_ground_truth_or_columns_are_refused(key, monkeypatch):
    form = dict.fromkeys(evaluation._ALIKE, 1)
    monkeypatch.setattr(evaluation, "_form_of", lambda args, name: form | {key: name})
    with pytest.raises(ValueError, match=f"--{key}"):
        call(evaluation.main, "--data", "no_data", "--checkpoint", "a", "b")


def test_only_what_all_runs_have_held_out_is_scored(renders, tmp_path, monkeypatch):
    first, second, third, *_ = evaluation.list_objects(renders)
    splits = {"base": {first, second}, "small": {second, third}}
    monkeypatch.setattr(evaluation, "held_out_of_run", lambda name, root: splits[name])
    words = ["--data", renders, *QUICK, "--checkpoint", "base", "small"]
    for content in scores(tmp_path / "out.json", *words)["checkpoints"].values():
        assert [row["object"] for row in content["guidance 1"]["objects"]] == [second]
    splits["small"] = {third}
    with pytest.raises(ValueError, match=renders.name):
        call(evaluation.main, *words)


def test_a_failure_leaves_no_difference_and_poses_count_as_one(renders, tmp_path, monkeypatch):
    for number, name in enumerate(evaluation.list_objects(renders)[:2]):
        shutil.copytree(next(renders.rglob(Path(name).name)), tmp_path / f"set/cup_pose{number}")
    flaws = iter([0.0, torch.nan])

    def sampler(*_):
        flaw = next(flaws)
        return lambda batch: (batch["targets"] / 2 + 0.5).index_fill(0, torch.tensor(0), flaw)

    monkeypatch.setattr(evaluation, "sampler", sampler)
    words = ["--data", tmp_path / "set", *QUICK, "--checkpoint", "small", "small"]
    (compared,) = scores(tmp_path / "out.json", *words)["comparison"].values()
    assert (compared["samples"], compared["units"]) == (2, 1)
    assert compared["differences"]["small (2)"][KEY]["difference"] is None


@pytest.mark.expensive
def test_each_checkpoint_has_its_result_on_a_benchmark(renders, tmp_path):
    words = ["--benchmark", "gso", "--no-lpips", "--data", renders, *QUICK, "--limit", 1]
    joint = scores(tmp_path / "out.json", *words, "--checkpoint", "base", "small")
    base, other = (it["benchmark"] for it in joint["checkpoints"].values())
    assert (base["checkpoint"], other["checkpoint"]) == ("base", "small")
    assert base["deviations"] == other["deviations"] and base["scores"] != other["scores"]


@pytest.mark.expensive
@pytest.mark.parametrize("more", ["", "lora=2"])
def test_a_fine_tunings_command_gives_before_and_after(
    more, renders, trained, tmp_path, tmp_path_factory
):
    """Two objects are scored, and the first of the held-out ones is a copy."""
    others = generated(
        tmp_path_factory, "mvdiff", "--scenes", "3", "--seed", "7", "--size", "32x32"
    )
    for name, folder in zip(
        "abcd", [min(renders.glob("0*/0*")), *others.glob("0*/0*")], strict=True
    ):
        shutil.copytree(folder, tmp_path / "val" / name)
    options = f"init={trained} val.root={tmp_path}/val val.objects=2 val.first=true val.keep=off"
    options += " val.guidance=[1.0] data.replay=0 data.check=false validate_every=2 val.drawn=0"
    options += " from_scratch=false"
    output = script(*small(renders, tmp_path / "run", options, more))
    command = shlex.split(re.search(r"Evaluate: python (.*)", output)[1])
    script(*command, "--out", tmp_path / "out.json")
    progress = json.loads((tmp_path / "run/progress.json").read_text())["scores"]
    start, last = json.loads((tmp_path / "out.json").read_text())["checkpoints"].values()
    assert start["step"] == 0
    for content in (start, last):
        result = content["guidance 1"]
        assert [row["object"] for row in result["objects"]] == ["b", "c"]
        expected = progress[str(content["step"])]["own"]["normal_deg"]
        assert result["mean"]["normal_deg"] == pytest.approx(expected, rel=1e-5)
