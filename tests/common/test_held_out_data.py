"""A held-out sample in a training or replay set is refused."""

from pathlib import Path

import pytest
import trivial
from repetitions import one_of
from runs import script
from systems import SYSTEMS, tiny_data

from common.log import Logger
from common.run_data import Opened, RunData


def describe(home: Path, paths: dict[str, str], *words: str, is_new: bool = True) -> list[str]:
    """The log's lines about sets with these {role: one letter for each sample}."""
    sets = RunData(trivial.parse(["workspace=run", *words], home))
    sets.train_on(None, dict, lambda _: [], None)
    for role, letters in paths.items():
        listed = [f"{letter}.png" for letter in letters].copy
        sets.opened.append(Opened(role, None, listed, listed, role))
    log = Logger(home)
    sets.describe(log, is_new)
    return log.early_lines


@pytest.mark.parametrize("scored", ["val", "keep"])
@pytest.mark.parametrize("trained", ["train", "replay"])
def test_a_held_out_sample_that_is_trained_on_is_refused(trained, scored, tmp_path):
    apart = {"train": "ab", "replay": "cd", "val": "ef", "keep": "gh"}
    assert "WARNING" not in "".join(describe(tmp_path, apart))
    shared = apart | {trained: apart[trained] + "x", scored: apart[scored] + "x"}
    with pytest.raises(ValueError, match=r"1 of 3 .*x\.png"):
        describe(tmp_path, shared)


def test_overfit_may_and_a_run_that_has_begun_so_goes_on(tmp_path):
    shared = {"train": "ax", "val": "ex"}
    assert "WARNING" not in "".join(describe(tmp_path, shared, "overfit=true"))
    warning = describe(tmp_path, shared, is_new=False)[-1]
    assert warning.startswith("WARNING") and "x.png" in warning


TRAINING_DATA = {
    "lbm": {"val.root": "{data}/movi_f"},
    "stereo": {"val.datasets": "[{name: val, path: {data}/train}]"},
    "moge": {"val.datasets": "[{name: val, path: {data}, split: .train.txt}]"},
    "pi3": {"data.tartanair.test_root": "{data}/."},
}


@pytest.mark.expensive
@pytest.mark.parametrize("name", one_of(list(TRAINING_DATA), "lbm"))
def test_a_trainer_refuses_before_it_writes(name, tmp_path, tmp_path_factory):
    system, data = SYSTEMS[name], tiny_data(tmp_path_factory, name)
    words = system.words(data, tmp_path / "run", system.validate, TRAINING_DATA[name])
    assert "--val null" in script(*words, code=2).splitlines()[-1]
    assert not (tmp_path / "run").exists()
