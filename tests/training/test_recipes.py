"""The published recipes: what a step and a whole training are, read from the configs as train.py
reads them.

The values are those of the official papers, configurations and code.
"""

import re
import shlex
from importlib import import_module

import pytest
import torch
from runs import ROOT, readme_commands

from bench.plan import steps_of
from bench.recipes import RECIPES, read_config, recipe_words
from common import dist

# {recipe: (GPUs, total batch size, steps, computes in 16 bits, weight decay)}
PUBLISHED = {
    "lbm": (4, 16, 103_050, True, 1e-5),  # clips; 150 epochs of 687 steps
    "stereo": (32, 128, 200_000, True, 0.0),
    "moge-v1": (8, 256, 160_000, False, 0.01),
    "moge-v2": (8, 128, 120_000, True, 0.01),
    "pi3-lowres": (8, 512, 64_000, True, 0.05),  # images
    "pi3-highres": (8, 192, 64_000, True, 0.05),
    "pi3-conf": (8, 384, 16_000, True, 0.05),
    "mvdiff-image": (8, 512, 30_000, True, 0.01),
    "mvdiff-joint": (8, 512, 20_000, True, 0.01),
}

# {recipe: {step, from 0: learning rate of each group}}
MOGE = {
    0: [1e-4, 0],  # head, encoder
    1000: [1e-4, 0],
    1500: [1e-4, 5e-6],
    2000: [1e-4, 1e-5],
    26_999: [1e-4, 1e-5],
    27_000: [5e-5, 5e-6],
    119_999: [1e-4 / 16, 1e-5 / 16],
}
PI3 = {0: [5e-5], 31_999: [2.5e-5], 63_999: [5e-10]}
RATES = {
    "lbm": {0: [5e-9], 515: [2.5e-4], 1030: [5e-4], 52_040: [2.5e-4], 103_049: [0]},
    "stereo": {0: [1e-7], 499: [5e-5], 999: [1e-4], 159_999: [1e-4], 160_000: [1e-5]},
    "moge-v1": MOGE,
    "moge-v2": MOGE,
    "pi3-lowres": PI3,
    "pi3-highres": PI3,
    "pi3-conf": {0: [5e-5], 7_999: [2.5e-5], 15_999: [5e-10]},
    "mvdiff-image": {0: [0, 0], 50: [5e-5, 5e-4], 100: [1e-4, 1e-3], 29_999: [1e-4, 1e-3]},
    "mvdiff-joint": {0: [0, 0], 50: [2.5e-5, 2.5e-4], 100: [5e-5, 5e-4], 19_999: [5e-5, 5e-4]},
}


def rates_at(system: str, cfg, step: int, steps: int) -> list[float]:
    """The learning rate of each group, by the trainer's own schedule."""
    lr_factor = import_module(f"{system}.train").lr_factor
    if system in ("lbm", "pi3"):
        return [cfg.lr * lr_factor(step, steps)]
    if system == "mvdiff":
        lr = cfg.lr * lr_factor(step, steps, cfg)
        return [lr, lr * cfg.camera_lr]
    return [
        group.lr * lr_factor(step, steps, {"initial_lr": group.lr, "entry": entry}, cfg)
        for entry, group in enumerate(cfg.optimizer.params)
    ]


@pytest.mark.parametrize("name", PUBLISHED)
def test_published_recipe(name):
    assert set(PUBLISHED) == set(RATES) == set(RECIPES)
    recipe = RECIPES[name]
    cfg = read_config(recipe.system, [*recipe_words(name), *recipe.paper], recipe.gpus)
    gpus, samples, steps, half, decay = PUBLISHED[name]
    assert recipe.gpus == gpus
    assert cfg.batch_size * cfg.accumulation * gpus == samples
    assert steps_of(recipe.system, cfg, gpus) == steps
    assert (dist.autocast_dtype(cfg.amp, torch.device("cpu")) is not None) == half
    assert cfg.grad_clip == 1.0
    if "optimizer" in cfg:
        default = torch.optim.AdamW([torch.zeros(1)]).defaults["weight_decay"]
        assert cfg.optimizer.type == "AdamW"
        assert all(group.get("weight_decay", default) == decay for group in cfg.optimizer.params)
    else:
        assert cfg.weight_decay == decay
    for step, rates in RATES[name].items():
        found = rates_at(recipe.system, cfg, step, steps)
        assert found == pytest.approx(rates, rel=1e-3, abs=1e-12), f"step {step}"


def readme_command(name: str) -> tuple[int, list[str]]:
    """The GPUs and the options of the first torchrun command for a recipe in the manual."""
    system, file, *_ = RECIPES[name]
    pages = (ROOT / system / "README.md", ROOT / "docs" / "recipes.md")
    for text in (text for page in pages for text in readme_commands(page)):
        found = re.fullmatch(rf"torchrun --nproc_per_node (\d+) {system}/train.py (.*)", text)
        if found and (file in text or file == "default.yaml"):
            return int(found[1]), shlex.split(found[2].replace("--config my_data.yaml", ""))
    raise AssertionError(f"the manual has no command for {system}'s {file}")


def table_of(system: str) -> dict[str, list[str]]:
    """{row: [a published value per stage, source]} of a section's table in recipes.md."""
    page = (ROOT / "docs" / "recipes.md").read_text()
    lines = page.split(f"## {system}\n\n")[1].split("\n\n")[0].splitlines()
    rows = [[cell.strip() for cell in line.strip("|").split("|")] for line in lines[2:]]
    return {title: cells for title, *cells in rows}


@pytest.mark.rule
@pytest.mark.parametrize("name", PUBLISHED)
def test_the_command_of_the_readme_is_the_recipe_of_the_table(name):
    system = RECIPES[name].system
    _, samples, steps, _, _ = PUBLISHED[name]
    gpus, words = readme_command(name)
    for count in [gpus] if system == "pi3" else [gpus, 2, 1]:
        cfg = read_config(system, words, count)
        assert cfg.batch_size * cfg.accumulation * count == samples
        assert steps_of(system, cfg, count) == steps
    for step, rates in RATES[name].items():
        assert rates_at(system, cfg, step, steps) == pytest.approx(rates, rel=1e-3, abs=1e-12)
    is_half = dist.autocast_dtype(cfg.amp, torch.device("cpu")) is not None
    assert is_half == (name != "moge-v1")

    table = table_of(system)
    stages = [key for key in RECIPES if RECIPES[key].system == system]
    assert all(len(cells) == len(stages) + 1 and all(cells) for cells in table.values())
    for row, number in (("total batch size", samples), ("steps", round(steps, -3))):
        *published, _source = table[row]
        assert re.search(r"\d[\d,]*\d", published[stages.index(name)])[0] == f"{number:,}"


def test_the_official_example_of_moge_keeps_its_meaning():
    for name in ("moge-v1", "moge-v2"):
        words = "--gradient_accumulation_steps 2 --batch_size_forward 2".split()
        cfg = read_config("moge", [*recipe_words(name), *words], 8)
        assert (cfg.batch_size, cfg.accumulation, cfg.steps) == (2, 2, 1_000_000)
