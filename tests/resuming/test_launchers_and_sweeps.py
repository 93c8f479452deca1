"""Training under launchers and sweep tools: stopped nodes and trials, a synced workspace, and the
arguments that such tools write.
"""

import os
import shutil
import signal
import sys
from importlib import import_module
from pathlib import Path

import forks
import pytest
import runs
import test_plain
import torch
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
    return import_module(f"{system}.train").parse([tiny, *words])


# ------------------------------------------------------------------------------ stopped nodes

CALLS_MAIN = """
import signal
from pi3 import train

signal.signal(signal.SIGTERM, lambda *_: print("own handler"))
train.main()
print("returned")
"""


def run_on_nodes(words, folder: Path, nodes: list[int], number: int, codes: list[int]) -> list[str]:
    """Each rank's output after the last rank got a signal. nodes: the node of each rank."""
    store = torch.distributed.TCPStore("127.0.0.1", 0, is_master=True)  # as torchrun provides it
    faults = {"signal": {"step": 1, "rank": len(nodes) - 1, "numbers": [number]}}
    started = []
    try:
        for rank, node in enumerate(nodes):
            env = {"RANK": rank, "WORLD_SIZE": len(nodes), "GROUP_RANK": node}
            env |= {"LOCAL_RANK": nodes[:rank].count(node), "LOCAL_WORLD_SIZE": nodes.count(node)}
            env |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": store.port}
            env |= {"TORCHELASTIC_USE_AGENT_STORE": True, "TORCHELASTIC_RUN_ID": "job"}
            env |= {"TORCHELASTIC_RESTART_COUNT": 0, "TORCHELASTIC_MAX_RESTARTS": 3}
            env = {key: str(value) for key, value in env.items()}
            started.append(forks.start(*words, output=folder / f"rank{rank}", faults=faults, **env))
        outputs = [process.end(code) for process, code in zip(started, codes, strict=True)]
    finally:
        for process in started:
            if process.running():
                process.kill()
    step = saved_steps(folder / "run")[-1]
    assert step in (2, 3) and f"saved at step {step};" in outputs[0]
    assert "Traceback" not in "".join(outputs)
    return outputs


@pytest.mark.expensive
@pytest.mark.parametrize(
    ("nodes", "number", "codes"),
    [
        ([0, 1], signal.SIGTERM, [1, 0]),
        *long_only(
            ([0, 0, 1], signal.SIGTERM, [1, 0, 0]),  # not by a rank that might end a slow save
            ([0, 1, 1], signal.SIGTERM, [0, 0, 0]),  # `kill` of one rank
            ([0, 1], signal.SIGUSR1, [0, 0]),
        ),
    ],
)
def test_only_a_preempted_node_makes_the_others_fail(nodes, number, codes, words, tmp_path):
    outputs = run_on_nodes(words, tmp_path, nodes, number, codes)
    reason = "error: another node was stopped: run the same command to resume"
    assert [output.count(reason) for output in outputs] == codes


@pytest.mark.slow
def test_on_a_surviving_node_main_calls_the_programs_handler_and_returns(words, tmp_path):
    program = ["-c", CALLS_MAIN, *words[1:]]
    for output in run_on_nodes(program, tmp_path, [0, 1], signal.SIGTERM, [0, 0]):
        assert output.splitlines()[-2:] == ["own handler", "returned"]


HAS_A_GROUP = """
import torch
from pi3 import train

torch.distributed.init_process_group("gloo")
try:
    train.main()
except ValueError as error:
    print(f"refused: {error}")
"""


@pytest.mark.expensive
def test_an_existing_process_group_is_refused_on_all_ranks(words, tmp_path):
    (tmp_path / "job.py").write_text(HAS_A_GROUP)
    output = runs.run(tmp_path / "job.py", *words[1:], ranks=2, PYTHONPATH=str(ROOT))
    reason = "refused: the script creates its own process group: do not call init_process_group"
    assert output.count(reason) == 2


@pytest.mark.parametrize("system", ["lbm", "stereo", "moge", "pi3"])  # mvdiff ignores it
def test_the_local_rank_of_another_launcher_is_answered_with_torchrun(system):
    for word in ("--local-rank=0", "--local_rank=1"):
        with pytest.raises(ValueError, match="use torchrun"):
            parse(system, word)


# ------------------------------------------------------------------------------ sweeps


@pytest.mark.expensive
@pytest.mark.parametrize("exits", [True, *long_only(False)])
def test_a_sweeps_own_handler_runs_after_the_save(exits, words, tmp_path):
    seen = []

    def handler(number, _):
        seen.append((number, saved_steps(tmp_path / "run")))
        if exits:
            sys.exit(143)

    before = signal.signal(signal.SIGTERM, handler)
    try:
        with register_optimizer_step_pre_hook(lambda *_: signal.raise_signal(signal.SIGTERM)):
            code = runs.call(train.main, *words[1:])
        assert signal.getsignal(signal.SIGTERM) is handler
    finally:
        signal.signal(signal.SIGTERM, before)
    steps = saved_steps(tmp_path / "run")
    assert steps[-1] < 6 and seen == [(signal.SIGTERM, steps)]
    assert code == (143 if exits else 0)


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


@pytest.mark.parametrize("system", SYSTEMS)
def test_plain_warns_of_a_trial_that_will_not_train(system, monkeypatch, capsys):
    plain = test_plain.PLAIN[system]

    def choose(options: str, saved: dict) -> dict:
        monkeypatch.setattr("sys.argv", ["plain.py", "data", "out", "--tiny", *options.split()])
        return plain.choose_recipe(plain.parse_args(), saved)

    def warnings_of(options: str, step: int) -> list[str]:
        recipe = choose("--steps 2 --lr 1e-3", {})
        choose(options, {"recipe": recipe, "step": step, "optimizer": {}})
        return [line for line in capsys.readouterr().out.splitlines() if "WARNING" in line]

    warning = "WARNING: out is finished: to train, raise --steps or choose another OUT"
    assert warnings_of("--steps 2 --lr 1e-5", step=2) == [warning]
    assert warnings_of("--steps 2 --lr 1e-3", step=2) == []
    assert warnings_of("--steps 3 --lr 1e-5", step=2) == []
    assert warnings_of("--steps 2 --lr 1e-5", step=1) == []


# ------------------------------------------------------------------------------ buckets


def test_train_refuses_a_url_as_workspace(tmp_path):
    words = [ROOT / "pi3/train.py", f"config={ROOT}/pi3/configs/tiny.yaml"]
    output = runs.script(*words, "--workspace", "gs://bucket/run", code=2, cwd=tmp_path)
    assert output.splitlines() == [f"error: {URL_REFUSED}"] and not os.listdir(tmp_path)


@pytest.mark.parametrize("system", SYSTEMS)
def test_plain_refuses_a_url_as_out(system, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    line = test_plain.refusal(system, "data", "gs://bucket/run", "--tiny")
    assert line.endswith(f"error: {URL_REFUSED}") and not os.listdir(tmp_path)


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
def test_a_stale_latest_names_the_newest_complete_checkpoint(words, tmp_path):
    """As after a sync that has not copied all files yet."""
    folder = tmp_path / "run/checkpoint"
    words += ["save_every=1", "keep_last=2"]
    runs.script(*words, "max_steps=1")
    stale = shutil.copy(folder / "latest.pt", tmp_path)
    runs.script(*words, "max_steps=4")
    shutil.copy(stale, folder)
    files = sorted(os.listdir(folder))
    reason = f"error: {folder / 'latest.pt'} is older than the checkpoints beside it"

    assert runs.script(*words, code=2).endswith(f"{reason}: resume with checkpoint=4\n")
    assert sorted(os.listdir(folder)) == files
    (folder / "00000004_optimizer.pt").unlink()
    assert runs.script(*words, code=2).endswith(f"{reason}: resume with checkpoint=3\n")
    assert "resumed at step 3" in runs.script(*words, "checkpoint=3", "max_steps=4")
