"""Trains for a few steps with one option changed, and compares that with a baseline, bit for bit.

A trial stops at the first step whose gradients, rates or weights differ. Its verdict is one of:

    acts, refused   are right
    SILENT          repeats the baseline
    ACCEPTED        is misspelt, but trains
    UNUSED          leaves a trainable parameter without a gradient: DDP fails
    CRASH           ends in a traceback
"""

import gc
import io
import re
import shutil
import traceback
import warnings
import zlib
from contextlib import ExitStack, redirect_stderr, redirect_stdout
from dataclasses import dataclass, field
from importlib import import_module
from pathlib import Path
from unittest.mock import patch

import runs
import yaml
from short_runs import SKIPPED, Started
from torch.optim.optimizer import register_optimizer_step_post_hook

from common import config

QUIET = "workers=0 data.check=false val=null vis_every=0 timeout=0"
SCENES = {
    "lbm": "--scenes 3 --val_scenes 0 --frames 8 --size 96x128",
    "stereo": "--scenes 3 --val_scenes 0 --size 64x96",
    "moge": "--scenes 3 --val_scenes 0 --size 84x112",
    "pi3": "--scenes 2 --val_scenes 0 --frames 4 --size 48x64 --fov 60 70",
    "mvdiff": "--scenes 3 --size 64x64",
}


def _read_table() -> tuple[dict[str, list[str]], dict[str, list[str]]]:
    baselines, trials = {}, {}
    for line in Path(__file__).with_suffix(".txt").read_text(encoding="utf-8").splitlines():
        words = line.partition("#")[0].split()
        if words and not line[0].isspace():
            name, parent, *more = words
            baselines[name] = baselines.get(parent, [parent]) + more
        elif words:
            trials.setdefault(name, []).extend(words)
    return baselines, trials


BASELINES, TRIALS = _read_table()


@dataclass
class Result:
    digests: list[int] = field(default_factory=list)  # one for each step
    unused: set[str] = field(default_factory=set)  # trainable parameters without a gradient
    warnings: set[str] = field(default_factory=set)
    error: tuple[str, str] | None = None  # (verdict, message)


def _digest(optimizer, model, ema) -> int:
    tensors = [it for it in model.parameters() if it.grad is not None]
    tensors += [it.grad for it in tensors]
    tensors += ema.state_dict().values() if ema else []
    groups = [it for it in optimizer.param_groups if any(p.requires_grad for p in it["params"])]
    digest = zlib.crc32(repr({float(it["lr"]) for it in groups}).encode())
    for tensor in tensors:
        digest = zlib.crc32((tensor.detach() + 0.0).contiguous().numpy(), digest)  # -0 is 0
    return digest


def _key(word: str) -> str:
    return word.partition("=")[0]


def _value(word: str):
    """The value of key=value, as a user would write it in a file."""
    text = word.partition("=")[2]
    if "*" in text and "{" not in text:  # patterns, which YAML would take for aliases
        return [part.strip(' "') for part in text[1:-1].split(",")]
    return config.read_yaml(text)


class Bench:
    """Runs trials in this process. `words` are a script's module, then its arguments."""

    def __init__(self, tmp_path_factory):
        self.factory = tmp_path_factory
        self.folder = tmp_path_factory.mktemp("trials")
        self.baselines: dict[tuple, Result] = {}

    def arguments(self, words: list[str]) -> list[str]:
        system = words[0].partition(".")[0]
        data = str(runs.generated(self.factory, system, *SCENES[system].split()))
        words = [word.replace("DATA", data) for word in words[1:]]
        return [*QUIET.split(), f"workspace={self.folder / 'run'}", *words]

    def with_file(self, words: list[str], changes: list[str]) -> list[str]:
        """Returns a command that takes the `changes` from a config file of the user's."""
        options = {_key(it): _value(it) for it in changes}
        # A typed section would override the file's key, so it moves there too
        moved = [it for it in words if any(f"{key}.".startswith(f"{_key(it)}.") for key in options)]
        moved = [it for it in moved if _key(it) != "data"]
        options = {_key(it): _value(it) for it in moved} | options
        file = self.folder / "mine.yaml"
        file.write_text(yaml.safe_dump(options, sort_keys=False), encoding="utf-8")
        return [*(it for it in words if it not in moved), f"config={file}"]

    def parse(self, words: list[str]) -> config.Config | None:
        try:
            return import_module(words[0]).parse(self.arguments(words))
        except ValueError:
            return None

    def baseline(self, words: list[str], steps: int = 2) -> Result:
        key = (*words, steps)
        if key not in self.baselines:
            self.baselines[key] = self.train(words, steps)
        assert not self.baselines[key].error
        assert len(self.baselines[key].digests) == steps
        return self.baselines[key]

    def train(self, words: list[str], steps: int = 2, baseline: Result | None = None) -> Result:
        result, output = Result(), io.StringIO()

        def after_step(optimizer, *_) -> None:
            frames = (it for it, _ in traceback.walk_stack(None) if it.f_code.co_name == "train")
            names = next(frames).f_locals
            if "step" not in names:  # the optimizer is only being tried out
                return
            model = names["model"]
            for name, weight in model.named_parameters():
                if weight.requires_grad and weight.grad is None:
                    result.unused.add(name)
            digest = _digest(optimizer, model, names.get("ema"))
            result.digests.append(digest)
            if len(result.digests) == steps or (baseline and digest not in baseline.digests):
                raise Started

        script, arguments = import_module(words[0]), self.arguments(words)
        shutil.rmtree(self.folder / "run", ignore_errors=True)
        gc.collect()
        gc.freeze()  # makes the collection at the end of a run fast
        with ExitStack() as stack, redirect_stdout(output), redirect_stderr(output):
            for target, value in SKIPPED.items():
                stack.enter_context(patch(target, lambda *_, value=value: value))
            stack.enter_context(register_optimizer_step_post_hook(after_step))
            caught = stack.enter_context(warnings.catch_warnings(record=True))
            warnings.simplefilter("always", UserWarning)
            try:
                if code := runs.call(script.main, *arguments):
                    result.error = "refused", str(code)
            except Started:
                pass
            except (ValueError, OSError) as error:
                result.error = "refused", str(error)
            except Exception:
                result.error = "CRASH", traceback.format_exc(-2)
        lines = output.getvalue().splitlines()
        result.warnings = {it for it in lines if "WARNING" in it}
        result.warnings |= {str(it.message) for it in caught if it.category is UserWarning}
        return result

    def verdicts(self, words: list[str], trial: str, steps: int = 2) -> dict[str, tuple[str, str]]:
        """Returns (verdict, message) for the trial "typed", and "in a file" unless it is idle."""
        changes = trial.lstrip("?").split("&")
        baseline = self.baseline(words, steps)
        typed = self.train(words + changes, steps, baseline)
        verdict = judge(typed, baseline, trial)
        if verdict[0] == "SILENT" and steps == 2:  # it may act at random, or after a warm-up
            return self.verdicts(words, trial, 3)
        is_idle = re.search("no effect|would be ignored", verdict[1])
        if verdict[0] == "refused" and is_idle:  # a file may serve other runs too
            return {"typed": verdict}
        in_file = self.with_file(words, changes)
        cfg = self.parse(in_file)
        # The initial weights fill in the network and its losses, depending on what is typed
        is_adopted = cfg and cfg.init and re.search(r"\bmodel\.|\bloss\.\w+\.", trial)
        may_differ = typed.error or is_adopted or cfg != self.parse(words + changes)
        other = self.train(in_file, steps, baseline) if may_differ else typed
        return {"typed": verdict, "in a file": judge(other, baseline, trial)}


def judge(result: Result, baseline: Result, trial: str) -> tuple[str, str]:
    if result.error:
        return result.error
    if unused := sorted(result.unused - baseline.unused):
        return "UNUSED", ", ".join(unused)
    if result.digests == baseline.digests:
        return "SILENT", ""
    return "ACCEPTED" if trial.startswith("?") else "acts", ""
