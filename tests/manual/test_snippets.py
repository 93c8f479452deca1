"""The Python of the READMEs as it is printed, with the included small models in the place of the
published ones, and the demo's images.
"""

import re
import shlex
import shutil
from collections import defaultdict
from importlib import import_module
from itertools import pairwise

import cv2
import pytest
from repetitions import all_but
from runs import ROOT
from videos import make_video

from common import config
from common.images import read_image

PAGES = ("", "lbm", "stereo", "moge", "pi3", "mvdiff")
FILES = {
    "photo.jpg": "cup.jpg",
    "left.png": "left.jpg",
    "right.png": "right.jpg",
    "1.jpg": "walk/0.jpg",
    "2.jpg": "walk/1.jpg",
    "owl.png": "object.png",
}


@pytest.fixture
def pictures(tmp_path, monkeypatch):
    """A folder with the files that the snippets name, as the present one."""
    for name, source in FILES.items():
        shutil.copy(ROOT / "demo" / source, tmp_path / name)
    clip = sorted((ROOT / "demo" / "clip").iterdir())[:2]
    make_video(tmp_path / "video.mp4", [cv2.resize(read_image(path), (256, 192)) for path in clip])
    monkeypatch.chdir(tmp_path)


def blocks(page, language: str) -> list[str]:
    return re.findall(rf"^```{language}\n(.*?)^```", page.read_text(), re.S | re.M)


@pytest.mark.parametrize("folder", all_but(PAGES, "stereo", "mvdiff"))
def test_a_few_lines_lead_to_a_result(folder, pictures, capsys, monkeypatch):
    weights = import_module(f"{folder or 'moge'}.weights")
    load = weights.load_model
    monkeypatch.setattr(weights, "load_model", lambda name, **options: load("small", **options))
    values = {}
    for snippet in blocks(ROOT / folder / "README.md", "python"):
        exec(snippet, values)
    out = values.get("out", values.get("disparity"))
    assert len(out) > 1 and (not folder or capsys.readouterr().out)


def test_the_example_of_a_mixture_is_a_config_of_stereo(tmp_path):
    (text,) = blocks(ROOT / "docs" / "training.md", "yaml")
    (tmp_path / "mix.yaml").write_text(text)
    words = ["--config", f"{ROOT}/stereo/configs/own.yaml", "--config", f"{tmp_path}/mix.yaml"]
    sets = import_module("stereo.train").parse([*words, "--init", "small"]).data.datasets
    assert [(it["path"], it["weight"]) for it in sets] == [("data/a/train", 3), ("data/b/train", 1)]


# How many blocks of other pages the tests run. Those of changing.md: see test_changing.py
ELSEWHERE = {
    ("docs/onnx.md", "python"): 4,  # test_export.py
    ("docs/changing.md", "python"): 1,  # test_changing.py
    ("docs/copying.md", "python"): 1,  # test_readme.py
    ("docs/python.md", "python"): 7,  # test_own_loop.py
    ("docs/training.md", "yaml"): 1,  # below
    ("stereo/README.md", "yaml"): 1,  # test_readme_stereo.py
}


@pytest.mark.rule
def test_every_snippet_and_diff_belongs_to_a_test():
    found = {}
    for page in (ROOT / "README.md", *ROOT.glob("*/README.md"), *ROOT.glob("docs/*.md")):
        for language in ("python", "diff", "yaml", "json"):
            is_tested = (page.name, language) in (("README.md", "python"), ("changing.md", "diff"))
            if blocks(page, language) and not is_tested:
                found[page.relative_to(ROOT).as_posix(), language] = len(blocks(page, language))
    assert found == ELSEWHERE


# ------------------------------------------------------------------------------ training commands

TRAINING = re.compile(r"^(?:python|torchrun|sbatch) (?:.* )?(\w+)/train\.py (.*)", re.M)


def trainings() -> list[tuple[str, list[str]]]:
    """(system, arguments) of the manual's training commands, with `key=value` as `--key value`."""
    found = []
    for page in (ROOT / "README.md", *ROOT.glob("*/README.md"), *ROOT.glob("docs/*.md")):
        for system, arguments in TRAINING.findall(page.read_text().replace("\\\n", "")):
            arguments = re.sub(r"(?<!\S)(?:--)?([\w.]+)=", r"--\1 ", arguments)
            found.append((system, shlex.split(arguments, comments=True)))
    return found


def aliases(system: str) -> dict:
    names = config.read(ROOT / system / "configs" / "aliases.yaml")
    return config.flatten(names) | {"config_path": "config"}


def workspace_of(system: str, words: list[str]) -> str:
    options = config.read(ROOT / system / "configs" / "default.yaml")
    other_names = aliases(system)
    for word, value in pairwise(words):
        name = word.removeprefix("--")
        name = other_names.get(name, name)
        if name == "config" and (ROOT / value).exists():
            options.update(config.read(ROOT / value))
        elif name in ("workspace", "name"):
            options[name] = value
    return options["workspace"] or f"outputs/{options['name']}"


@pytest.mark.rule
def test_different_trainings_have_different_workspaces():
    """In one workspace, the later command would be refused, or would continue the earlier run."""
    commands = defaultdict(set)
    for system, words in trainings():
        # One process with accumulation=2 is the same training as two processes.
        command = " ".join([system, *words]).removesuffix(" --accumulation 2")
        commands[workspace_of(system, words)].add(command)
    assert commands
    assert {workspace: found for workspace, found in commands.items() if len(found) > 1} == {}


def last_number(pattern: str, text: str) -> int:
    return int(re.findall(rf"{pattern}[ =](\d+)", text)[-1])


@pytest.mark.rule
def test_the_examples_for_clusters_have_the_published_batch():
    """The learning rate does not follow the batch size."""
    published = {"lbm": 16, "stereo": 128, "pi3": 512}
    job = (ROOT / "job.sh").read_text()
    defaults = " ".join(re.findall(r"^#SBATCH (.*)", job, re.M))
    text = job + (ROOT / "docs" / "training.md").read_text()
    examples = re.findall(r"^[# ]*((?:sbatch|torchrun --nnodes) .* (\w+)/train\.py.*)", text, re.M)
    assert {system for _, system in examples} == set(published)
    for command, system in examples:
        options = f"{defaults} {command}"
        gpus = last_number("nodes", options) * last_number("per.node", options)
        total = gpus * config.read(ROOT / system / "configs" / "default.yaml").batch_size
        if "total_batch_size" in command:
            assert last_number("total_batch_size", command) % total == 0, command
            total = last_number("total_batch_size", command)
        assert total == published[system], command


@pytest.mark.rule
def test_the_manual_uses_no_aliases():
    used = []
    for system, words in trainings():
        names = {word[2:] for word in words if word.startswith("--")}
        names -= {"lr", "encoder_lr"}  # our own short forms in moge and stereo
        used += [f"{system} --{name}" for name in names & aliases(system).keys()]
    assert used == []
