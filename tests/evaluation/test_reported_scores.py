"""Given only a run and its held-out data, eval.py gives the figure of the run's table, and its JSON
says what was scored.
"""

import json
import re
from pathlib import Path
from typing import NamedTuple

import pytest
from pi3_walks import walk, write_sequence
from runs import script


class Case(NamedTuple):
    synth: str  # "": pi3's own layout, which synth does not write
    train: str  # beside own.yaml; {0} is the generated folder
    held_out: str  # for eval.py
    row: str  # of the table
    keys: tuple[str, ...]  # of the figure in eval.py's JSON
    factor: float = 1  # from there to the table's unit


CASES = {
    "lbm": Case(
        "--scenes 2 --size 64x64 --frames 3 --val_scenes 1 --val_frames 12 --val_points 8",
        "data.root={0}/movi_f val.root={0}/tapvid_davis.pkl data.frames=2 data.points=8",
        "--data {0}/tapvid_davis.pkl",
        "median error",
        ("run", "error"),
    ),
    "stereo": Case(
        "--scenes 1 --val_scenes 2 --size 64x96",
        "data.datasets.0.path={0}/train data.image_sizes=[[96,64]]",
        "--data {0}/val",
        "EPE",
        ("run", "per_image", "epe"),
    ),
    "moge": Case(
        "--scenes 2 --val_scenes 2 --size 48x64",
        "data.datasets.0.path={0} accumulation=1",
        "--data {0} --split .val.txt",
        "depth AbsRel",
        ("results", "data", "run", "depth_scale_invariant.rel"),
        100,
    ),
    "pi3": Case(
        "",
        "data.folder.root={0} val.samples.folder=2 batch_size=4",
        "--data {0}/val --max_points 300",
        "point error",
        ("table", "point_error"),
        100,
    ),
    "mvdiff": Case(
        "--scenes 3 --size 32x32",
        "data.root={0} data.resolution=32 val.objects=1",
        "--data {0} --num_validation_samples 1",
        "normal error",
        ("guidance 1", "mean", "normal_deg"),
    ),
}
SHORT = "init=small data.replay=0 data.check=false val.keep=off val.first=false batch_size=1"
SHORT += " max_steps=2 validate_every=1 workers=0"
AVERAGING = ("stereo", "moge", "mvdiff")  # their recipes keep a moving average of the weights


class Scored(NamedTuple):
    system: str
    run: Path
    held_out: list[str]  # eval.py's options
    trained: str  # the output of train.py
    evaluated: str  # and that of eval.py
    content: dict  # of its JSON


@pytest.fixture(scope="module", params=CASES)
def scored(request, tmp_path_factory) -> Scored:
    system = request.param
    folder = tmp_path_factory.mktemp(system)
    case = CASES[system]
    data, run, scores = folder / "data", folder / "run", folder / "scores.json"
    if case.synth:
        script("-m", "synth", system, data, *case.synth.split(), "--workers", 1)
    else:
        write_sequence(data / "one", walk(8)[:4])
        write_sequence(data / "val" / "two", walk(8)[4:])
    words = f"--config {system}/configs/own.yaml {SHORT} {case.train.format(data)}".split()
    trained = script(f"{system}/train.py", *words, f"workspace={run}")
    held_out = case.held_out.format(data).split()
    evaluated = script(f"{system}/eval.py", "--checkpoint", run, *held_out, "--out", scores)
    return Scored(system, run, held_out, trained, evaluated, json.loads(scores.read_text()))


@pytest.mark.expensive
def test_eval_gives_the_best_column(scored):
    case = CASES[scored.system]
    assert re.search(r"^ +step \d\b", scored.trained, re.M)
    best = re.search(rf"^{case.row} \(\S+\) ↓ +([\d.]+)", scored.trained, re.M)[1]
    rows = re.findall(r"^(.* \(\S+\) [↓↑]) ", scored.trained, re.M)

    assert scored.evaluated.count("settings: ") == 1
    leading = re.findall(r"^(.* \(\S+\) [↓↑]) ", scored.evaluated, re.M)
    assert leading[: len(rows)] == rows and len(set(leading)) == len(leading)
    figure = scored.content
    for key in case.keys:
        figure = figure[key]
    assert case.factor * figure == pytest.approx(float(best), rel=1e-3)  # the table has 4 digits


@pytest.mark.expensive
def test_the_json_says_what_was_scored(scored, tmp_path):
    """A run stands for its best weights, and RUN:STEP for a checkpoint."""
    system, run, held_out = scored[:3]
    out = tmp_path / "last.json"
    script(f"{system}/eval.py", "--checkpoint", f"{run}:2", *held_out, "--limit", 1, "--out", out)
    averaged = system in AVERAGING
    best = int(re.search(r"^ +step (\d)\b", scored.trained, re.M)[1])
    last = "00000002_ema.pt" if averaged else "00000002.pt"
    for content, name, file, step, limit in (
        (scored.content, str(run), "best.pt", best, None),
        (json.loads(out.read_text()), f"{run}:2", last, 2, 1),
    ):
        assert content["weights"] == str(run / "checkpoint" / file)
        assert content["step"] == step and content["averaged"] is averaged
        assert content["data"] == held_out[1]
        assert content["options"]["checkpoint"] == name and content["options"]["limit"] == limit
        for option, value in zip(held_out[::2], held_out[1::2], strict=True):
            assert str(content["options"][option.removeprefix("--")]) == value
