"""Data of the old kind: made on demand, and mixed into the new one."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from common import config
from common.log import Logger
from common.replay import reference_set, with_replay


def test_scenes_are_generated_on_demand(tmp_path, monkeypatch):
    log = Logger(tmp_path)
    options = "--scenes 0 --val_scenes 1 --size 16x16"
    found = lambda **changes: reference_set(
        config.Config({"val": {"keep": "auto"}, "init": "small"} | changes),
        log,
        "moge",
        options,
        lambda folder, generated: (str(folder), generated),
    )
    assert found(init="model.pt") is None  # whose scenes it never saw
    assert found(val={"keep": "mine"}) == ("mine", False)
    folder, is_generated = found()
    assert is_generated and Path(folder, ".val.txt").read_text() == "val/0000\n"
    assert f"generated scenes to score: {folder}" in log.early_lines
    monkeypatch.setattr("common.replay.util.find_spec", lambda name: None)
    assert found() is None
    assert "no scenes to score: cannot generate them because `synth`" in log.early_lines[-1]


def test_a_share_of_the_samples_is_old_and_the_same_every_time(tmp_path):
    def replayed(share):
        cfg = config.Config({"data": {"replay": share, "replay_from": "old"}, "seed": 1})
        old = SimpleNamespace(read=lambda *key: ("old", *key))
        new = lambda *key: ("new", *key)
        return with_replay(new, cfg, Logger(tmp_path), "moge", "", lambda *_: old)

    read = replayed(0.3)
    samples = [read((position, 64), 2) for position in range(1000)]
    assert samples[7][1:] == ((7, 64), 2)
    assert 270 < sum(kind == "old" for kind, *_ in samples) < 330
    assert samples == [read((position, 64), 2) for position in range(1000)]
    assert [read(position)[0] for position in range(1000)] == [kind for kind, *_ in samples]
    with pytest.raises(ValueError, match="expected a fraction of the samples"):
        replayed(50)
