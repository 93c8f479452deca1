"""Training under launchers and sweep tools: stopped trials, a synced workspace, and the
arguments that such tools write.
"""

import os
import shutil
import signal
import sys
from importlib import import_module
from pathlib import Path

import pytest
import runs
from repetitions import long_only
from runs import ROOT
from systems import SYSTEMS, tiny_data
from torch.optim.optimizer import register_optimizer_step_pre_hook

from common.config import find
from common.files.outputs import Outputs
from pi3 import train

QUICK = {"workers": 0, "vis_every": 0}
URL_REFUSED = "cannot write to a URL (gs://...): use a disk or a mounted bucket"


@pytest.fixture
def words(tmp_path, tmp_path_factory, monkeypatch) -> list[str]:
    """The command of a tiny training of 6 steps in tmp_path/run."""
    monkeypatch.chdir(ROOT)
    return SYSTEMS["pi3"].words(tiny_data(tmp_path_factory, "pi3"), tmp_path / "run", QUICK)


def saved_steps(workspace: Path) -> list[int]:
    return sorted(int(path.name[:8]) for path in workspace.glob("checkpoint/*_optimizer.pt"))


def parse(system: str, *words: str):
    tiny = f"config={ROOT / system}/configs/tiny.yaml"
    return import_module(f"{system}.options").parse([tiny, *words])


# ------------------------------------------------------------------------------ launchers

HAS_A_GROUP = """
import torch
from pi3 import train

torch.distributed.init_process_group("gloo")
train.main()
torch.distributed.destroy_process_group()
"""


@pytest.mark.expensive
def test_the_process_group_of_a_program_is_used(words, tmp_path):
    (tmp_path / "job.py").write_text(HAS_A_GROUP)
    job = [tmp_path / "job.py", *words[1:], "max_steps=2"]
    assert "2 processes" in runs.run(*job, ranks=2, PYTHONPATH=str(ROOT))
    assert saved_steps(tmp_path / "run") == [2]


@pytest.mark.parametrize("system", ["lbm", "stereo", "moge", "pi3"])  # mvdiff ignores it
def test_the_local_rank_of_another_launcher_is_refused(system):
    for word in ("--local-rank=0", "--local_rank=1"):
        with pytest.raises(ValueError, match="local_rank"):
            parse(system, word)


# ------------------------------------------------------------------------------ sweeps


@pytest.mark.expensive
@pytest.mark.parametrize("exits", [True, *long_only(False)])
def test_a_sweeps_own_handler_runs_after_the_save(exits, words, tmp_path):
    seen = []

    def handler(number, _):
        seen.append((number, saved_steps(tmp_path / "run")))
        if exits:
            sys.exit(7)

    before = signal.signal(signal.SIGTERM, handler)
    try:
        with register_optimizer_step_pre_hook(lambda *_: signal.raise_signal(signal.SIGTERM)):
            code = runs.call(train.main, *words[1:])
        assert signal.getsignal(signal.SIGTERM) is handler
    finally:
        signal.signal(signal.SIGTERM, before)
    steps = saved_steps(tmp_path / "run")
    assert steps[-1] < 6 and seen == [(signal.SIGTERM, steps)]
    assert code == (7 if exits else 143)


@pytest.mark.parametrize(
    ("system", "key"),
    [
        ("lbm", "init"),
        ("lbm", "grad_clip"),
        ("moge", "lora"),
        ("pi3", "data.folder.metres"),
        ("stereo", "val.pairs"),
        ("mvdiff", "data.cache"),
    ],
)
def test_none_on_the_command_line_is_null(system, key):
    cfg = parse(system, f"--{key}=None")
    assert find(cfg, key) is None and cfg == parse(system, f"--{key}=null")


@pytest.mark.parametrize("key", ["checkpoint", "workspace"])
def test_none_stays_text_where_the_default_is_text(key):
    """A null checkpoint would start the run over."""
    assert parse("pi3", f"--{key}=None")[key] == "None"


# ------------------------------------------------------------------------------ buckets


def test_train_refuses_a_url_as_workspace(tmp_path):
    words = [ROOT / "pi3/train.py", f"config={ROOT}/pi3/configs/tiny.yaml"]
    output = runs.script(*words, "--workspace", "gs://bucket/run", code=2, cwd=tmp_path)
    assert output.splitlines() == [f"error: {URL_REFUSED}"] and not os.listdir(tmp_path)


def test_synth_refuses_a_url(tmp_path):
    words = "-m synth pi3 gs://bucket/data --scenes 1 --val_scenes 0 --frames 2 --size 48x64"
    output = runs.run(*words.split(), code=None, cwd=tmp_path, PYTHONPATH=str(ROOT))
    assert output.splitlines()[-1].endswith(URL_REFUSED) and not os.listdir(tmp_path)


def test_outputs_refuse_a_url_but_not_a_folder_with_a_colon(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(OSError) as raised:
        Outputs("gs://bucket/results", "infer.py").check([])
    assert str(raised.value) == URL_REFUSED and not os.listdir(tmp_path)
    Path("gs:").mkdir()
    for folder in ("gs:/results", "12:30/results", "runs/best:/results"):
        Outputs(folder, "infer.py").check([])


@pytest.mark.expensive
def test_a_stale_latest_does_not_hide_the_newest_complete_checkpoint(words, tmp_path):
    """As after a sync that has not copied all files yet."""
    folder = tmp_path / "run/checkpoint"
    words += ["save_every=1", "keep_last=2"]
    runs.script(*words, "max_steps=1")
    stale = shutil.copy(folder / "latest.pt", tmp_path)
    runs.script(*words, "max_steps=4")
    shutil.copy(stale, folder)
    (folder / "00000004_optimizer.pt").unlink()
    assert "resumed at step 3" in runs.script(*words, "max_steps=4")
    shutil.copy(stale, folder)
    assert "resumed at step 4" in runs.script(*words, "max_steps=5")
