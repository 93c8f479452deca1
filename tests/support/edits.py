"""A trainer whose files a test edits as a user would, and tiny runs of it."""

import re
import shutil
import textwrap
from pathlib import Path

import forks
import pytest
from repetitions import repetition
from runs import ROOT, checkpoint, difference
from systems import NAMES, SYSTEMS, tiny_data

STEPS = 5
# Only a stop or the last step saves. The schedule is longer than the run
SHORT = {"max_steps": STEPS, "save_every": 1000, "workers": 0, "accumulation": 1}
MAIN = 'if __name__ == "__main__":'


def each(*kept: str, repeated: tuple[str, ...] = NAMES):
    """Parametrize by `name`. `make test` runs the kept systems; those not repeated are slow."""
    marks = dict.fromkeys(repeated, repetition) | dict.fromkeys(kept, ())
    values = [pytest.param(name, marks=marks.get(name, pytest.mark.slow)) for name in NAMES]
    return pytest.mark.parametrize("name", values)


def only(name: str):
    """For what is the same code in all five."""
    return pytest.mark.parametrize("name", [name])


class Edited:
    """A system's folder below `project`. whole: it is a copy, and any file can be edited. Otherwise
    only train.py is, and the other modules are not imported anew, which is faster.
    """

    def __init__(self, name: str, project: Path, tmp_path_factory, whole: bool = False):
        self.name, self.project = name, project
        self.system = SYSTEMS[name]
        self.data = tiny_data(tmp_path_factory, name)
        self.env = {} if whole else {"PYTHONPATH": str(ROOT)}
        if whole:
            for folder in (name, "common"):
                shutil.copytree(ROOT / folder, project / folder, copy_function=_copy_or_link)
        else:
            (project / name).mkdir(parents=True)
            (project / "common").symlink_to(ROOT / "common")
            for path in (ROOT / name).iterdir():
                if path.name not in ("train.py", "__pycache__"):
                    (project / name / path.name).symlink_to(path)
            shutil.copy(ROOT / name / "train.py", project / name)
        self.define("import multiprocessing, os, signal, time")

    def replace(self, pattern: str, code: str, file: str = "train.py") -> int:
        """Put code in place of the first lines that begin with a regular expression, at their
        depth. {old} stands for them. Returns the number of the first.
        """
        path = self.project / self.name / file
        assert not path.is_symlink()
        text = path.read_text()
        found = re.search(rf"^( *)(?:{pattern}).*\n", text, re.M)
        assert found, f"{self.name}/{file} has no line {pattern}"
        code = textwrap.indent(textwrap.dedent(code).strip("\n") + "\n", found[1])
        code = code.replace(found[1] + "{old}\n", found[0])
        path.write_text(text[: found.start()] + code + text[found.end() :])
        return text.count("\n", 0, found.start()) + 1

    def before(self, line: str, code: str, file: str = "train.py") -> int:
        """Insert code before the first line that begins with a text."""
        return self.replace(re.escape(line), textwrap.dedent(code).rstrip() + "\n{old}", file)

    def after(self, line: str, code: str) -> None:
        self.replace(re.escape(line), "{old}\n" + textwrap.dedent(code).strip("\n"))

    def define(self, code: str) -> None:
        """Add code to train.py, outside its functions."""
        self.before(MAIN, code)

    def disturb(self, step: int, code: str) -> None:
        """In a run with disturbed=True, run code before the network's step 0, 1, ..."""
        body = textwrap.indent(textwrap.dedent(code).strip("\n"), "    ")
        self.before("dist.seed_step(", f"if step == {step} and os.environ['DISTURBED']:\n{body}")

    def words(self, workspace: str, *options: dict) -> list[str]:
        return self.system.words(self.data, self.project / workspace, SHORT, *options)

    def start(self, workspace: str, *options: dict, disturbed: bool = False, **how) -> forks.Run:
        """how: see forks.start."""
        how |= self.env | {"DISTURBED": "1" * disturbed}
        output = self.project / f"{workspace}.txt"
        return forks.start(*self.words(workspace, *options), cwd=self.project, output=output, **how)

    def run(self, workspace: str, *options: dict, code: int | None = 0, **how) -> str:
        return self.start(workspace, *options, **how).end(code, timeout=300)

    def saved(self, workspace: str) -> list[int]:
        """The steps that have a checkpoint."""
        files = (self.project / workspace / "checkpoint").glob(8 * "[0-9]" + ".pt")
        return sorted(int(file.stem) for file in files)


def _copy_or_link(source: str, target: str) -> None:
    if source.endswith(".safetensors"):
        Path(target).symlink_to(source)
    else:
        shutil.copy2(source, target)


def same_state(a: Path, b: Path, step: int = STEPS) -> None:
    """The weights of two runs are bit-identical, and so is all else in their checkpoints, but for
    the records of their commands.
    """
    assert difference(checkpoint(a, step)["model"], checkpoint(b, step)["model"]) == []
    mine, theirs = (checkpoint(run, step, "optimizer") | {"run": None} for run in (a, b))
    assert difference(mine, theirs) == []
