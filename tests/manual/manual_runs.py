"""Runs the manual's commands of a system in a folder that has small stand-ins for their inputs."""

import re
import shlex
import shutil
from collections.abc import Callable
from importlib import import_module
from pathlib import Path

from runs import ROOT, metrics, readme_commands, run, script

DOWNLOADS = ("hf download ", "curl ")  # the folder already has a small version of their files
WITH_COMMANDS = {"stereo": "tiny.yaml", "pi3": "overfit.yaml", "mvdiff": "tiny.yaml"}
LAUNCHER = re.compile(r"^torchrun .*?(?=\b\w+/\w+\.py)")


def zip_up(folder: Path, archive: Path) -> None:
    """Write a folder's content as a stand-in for a download."""
    shutil.make_archive(str(archive).removesuffix(".zip"), "zip", folder)


def in_one_process(text: str) -> str:
    return LAUNCHER.sub("python ", text)


def config_commands(system: str) -> list[str]:
    """The recipes for a CPU, which are the indented commands in a config's comments."""
    if system not in WITH_COMMANDS:
        return []
    text = (ROOT / system / "configs" / WITH_COMMANDS[system]).read_text()
    commands = re.findall(r"^#   (python .*)", text, re.M)
    assert commands, WITH_COMMANDS[system]
    return commands


def run_manual(
    system: str, commands: list[str], place: Path, small_form: Callable[[str], tuple[str, list]]
) -> None:
    """Run commands in `place`, and check the results of the README's two recipes among them.
    small_form: returns a command with stand-ins for published weights, and options to shorten it.
    Those of "Try it" run first, as they make the stand-ins, and those of `config_commands` last.
    """
    for name in (system, "demo"):
        (place / name).symlink_to(ROOT / name)
    trial = readme_commands(ROOT / system / "README.md", "Try it")
    others = [text for text in commands if text not in trial]
    outputs = {}
    for text in (*trial, *others, *config_commands(system)):
        if not text.startswith(DOWNLOADS):
            outputs[text] = _run(*small_form(text), place)

    _, score = _check_recipe(system, "Reproduce the paper", "/checkpoint/latest.pt", place)
    assert re.search(r"^published.*: --checkpoint", outputs[score], re.M)
    workspace, _ = _check_recipe(system, "Fine-tune", "", place)
    assert any(key.startswith("val") for key in metrics(workspace)[1])


def _run(text: str, extra: list, place: Path) -> str:
    """`python` runs in this process, and torchrun as two real ones."""
    words = []
    for word in shlex.split(in_one_process(text))[1:]:
        words += sorted(place.glob(word)) if "*" in word else [word]
    if text.startswith("torchrun"):
        return run(*words, *extra, ranks=2, cwd=place)
    assert text.startswith("python "), text
    return script(*words, *extra, cwd=place)


def _check_recipe(system: str, title: str, file: str, place: Path) -> tuple[Path, str]:
    """A recipe scores and shares this file of its last workspace, and the shared folder loads.
    Returns the workspace and the command that scores it.
    """
    commands = readme_commands(ROOT / system / "README.md", title)
    (end,) = [i for i, text in enumerate(commands) if "tools/convert.py" in text]
    *before, score, share = commands[: end + 1]
    trainings = [text for text in before if f"{system}/train.py" in text]
    workspace = [re.search(r"--workspace (\S+)", text)[1] for text in trainings][-1]
    assert score.startswith(f"python {system}/eval.py --checkpoint {workspace}{file} ")
    assert share.startswith(f"python {system}/tools/convert.py -i {workspace}{file} -o ")
    folder = place / share.split()[-1]
    assert (folder / "README.md").exists()
    assert import_module(f"{system}.weights").load_model(str(folder)) is not None
    return place / workspace, score
