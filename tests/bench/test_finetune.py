"""bench/finetune.py: its recipes, and its summary of several runs."""

import re
from importlib import import_module

import pytest
from runs import ROOT, generated, run

from bench import finetune


@pytest.mark.expensive
def test_recipes_are_options_of_the_trainers():
    for system, recipes in finetune.RECIPES.items():
        train = import_module(f"{system}.train")
        start = ["--config", f"{ROOT}/{system}/configs/own.yaml", "--init", "small"]
        for own in (finetune.OWN, finetune.GENERATED):
            for recipe, options in recipes.items():
                words = [*own[system].format("data/own").split(), *options.split()]
                cfg = train.parse([*start, *words])
                assert cfg.data.replay == (0 if recipe == "no replay" else 0.5)


def test_changes_of_several_runs_are_summed_up():
    def result(own: float, kept: float, blend: float) -> dict:
        row = lambda own, reference: {"own": {"rel": own}, "reference": {"rel": reference}}
        scores = {"0": row(0.5, 0.2), "8": row(own, kept), "0.7": row(blend, 0.21)}
        return {"scores": scores, "best": 0.7}

    cells = finetune.summary([result(0.25, 0.24, 0.4), result(0.35, 0.26, 0.4)])
    assert cells == ["0.5", "-40 ± 14 %", "-20 ± 0 %", "0.2", "+25 ± 7 %", "+5 ± 0 %"]


@pytest.mark.slow
def test_the_command(tmp_path_factory, tmp_path):
    data = generated(tmp_path_factory, "moge", *"--scenes 4 --val_scenes 2 --size 48x64".split())
    words = ["--own", data, "--recipes", "no replay", "--out", tmp_path]
    words += ["--options", "steps=1 batch_size=1 workers=0"]
    output = run("bench/finetune.py", "moge", *words)
    assert re.fullmatch(r"no replay( +[\d.]+( +[+-]\d+ %){2}){2}", output.splitlines()[-1].strip())
