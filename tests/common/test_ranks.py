"""Ranks that differ in code, options, data or initial weights stop before the first step.

Each node is a process in a folder of its own. One pair of them plays all the small cases.
"""

import json
import shutil
import socket
from pathlib import Path

import forks
import pytest
import runs
import torch
import trivial
from repetitions import one_of
from runs import ROOT
from systems import NAMES, SYSTEMS, tiny_data

from common import config, dist
from common.resume.record import OptionKinds
from common.training import rank_check

NODE = """
import json, os, socket, sys
from pathlib import Path
import numpy as np, torch
from common import config, dist
from common.resume.record import OptionKinds
from common.run import Run
from common.sets.user_set import UserSet
from common.state import new_state

def launch(words=(), names=("a", "b"), form=None, own=None, change=0.0, seed=0, width=3, more={}):
    cfg = config.parse(list(words), "", Path("../default.yaml"))
    cfg.update(more)
    run = Run(cfg, OptionKinds())
    torch.manual_seed(seed)
    model = torch.nn.Linear(width, 2)
    model.bias.data[1] *= 1 + change
    if form == "array":
        names = np.array([name.encode() for name in names])
    if form == "million":
        names = [*map(str, range(10**6 - len(names))), *names]
    if own:
        names = UserSet(own).names
    last_step = run.decide(1, 2)
    state = new_state(cfg, model, torch.optim.SGD(model.parameters()), run.log)
    step = run.restore(state)
    run.compare(model, {"val.root": ["x"], "data.root": names})
    dist.parallel(model, torch.device("cpu"))
    run.start(state, last_step)
    if step < last_step:
        run.checkpoints.save(last_step, state)
    run.checkpoints.finish()
    if run.log.lock:
        run.log.lock.close()
    return [run.decision.action, *(line for line in run.log.early_lines if "launch:" in line)]

def main():
    socket.gethostname = lambda: "node" + os.environ["RANK"]
    dist.start(100)
    results = {}
    for name, case in json.loads(Path("cases.json").read_text()).items():
        try:
            results[name] = launch(**case)
        except ValueError as error:
            results[name] = str(error)
    Path("results.json").write_text(json.dumps(results))

dist.run(main)
"""
SET = "class Set:\n    def __len__(self): return {}\n    def __getitem__(self, i): return {{}}\n"
BOTH = "on node0 (rank 0), but {} on node1 (rank 1)"
BETWEEN = "between node0 (rank 0) and node1 (rank 1)"


def words(first: str, second: str) -> tuple[dict, dict]:
    return {"words": first.split()}, {"words": second.split()}


# What each node is given, and a part of the error
REFUSED = {
    "seed": (*words("", "seed=1"), f"the option seed is 0 {BOTH.format(1)}: use the same"),
    "two": (*words("lr=0.1", "save_every=5"), "; also different: save_every:"),
    "checkpoint": (*words("", "checkpoint=none"), f"checkpoint is latest {BOTH.format('none')}"),
    "total": (*words("", "total_batch_size=3"), "the option total_batch_size is null"),
    "no_validation": (*words("val.root=/a/b", ""), f"val.root is /a/b {BOTH.format('null')}"),
    "word": (*words("val.keep=/a/b", ""), "the option val.keep is /a/b"),
    "class": (*words("data.root=a.py:Set", "data.root=a.py:Other"), "data.root is a.py:Set"),
    "count": (
        {"names": list("abc")},
        {"names": list("ac")},
        "the data set data.root has 3 samples on node0 (rank 0) and 2 on node1 (rank 1); the first"
        " names that differ are b and c:",
    ),
    "empty": ({}, {"names": []}, "and 0 on node1 (rank 1); the first names that differ are a and"),
    "order": ({}, {"names": list("ba")}, "differ are a and b"),
    "split": ({"names": ["ab", "c"]}, {"names": ["a", "bc"]}, "differ are ab and a"),
    "million": ({"form": "million"}, {"form": "million", "names": list("ac")}, "are b and c"),
    "weights": ({}, {"seed": 1}, f"the initial weights differ {BETWEEN}, first in weight:"),
    "one_number": ({}, {"change": 1e-3}, "first in bias:"),
    "shape": ({}, {"width": 4}, "first in weight:"),
}
ACCEPTED = {
    "same": ({}, {}),
    "machine": words("", "workers=3 keep_last=1 remote_cache=cache"),
    "paths": words("data.root=local val.root=/a/b", "data.root=../1/local/ val.root=/c/d"),
    "own_key": ({"more": {"device": "cuda:0"}}, {"more": {"device": "cuda:1"}}),
    "own_seed": ({}, {"more": {"seed": 1}, "seed": 1}),
    "array": ({"names": ["a", "bü"]}, {"names": ["a", "bü"], "form": "array"}),
    "rounding": ({}, {"change": 3e-7}),
    "renamed": ({"own": "same.py:Set"}, {"own": "copy.py:Set"}),
}
# The last one, as an opened file stays part of the process's code
DATA_CODE = ({"own": "edited.py:Set"}, {"own": "edited.py:Set"})


def start_nodes(home: Path, *commands: list, **env: str) -> list[forks.Run]:
    """One process for each command, in home/0, home/1 ..."""
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = free.getsockname()[1]
    env |= {"WORLD_SIZE": str(len(commands)), "LOCAL_RANK": "0", "GLOO_SOCKET_IFNAME": "lo"}
    env |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port)}
    nodes = []
    for rank, command in enumerate(commands):
        folder = home / str(rank)
        env["RANK"] = str(rank)
        nodes.append(forks.start(*command, output=folder / "out", cwd=folder, **env))
    return nodes


def play(home: Path) -> None:
    cases = {name: case[:2] for name, case in (REFUSED | ACCEPTED).items()}
    cases["finished"] = ACCEPTED["paths"]
    cases["unshared"] = words("workspace=run", "workspace=run")
    cases["data_code"] = DATA_CODE
    for rank in (0, 1):
        folder = home / str(rank)
        (folder / "local").mkdir(parents=True)
        (folder / "node.py").write_text(NODE)
        (folder / ("same.py", "copy.py")[rank]).write_text(SET.format(2))
        (folder / "edited.py").write_text(SET.format(2) + f"SCALE = {rank}\n")
        own = {}
        for name, pair in cases.items():
            workspace = f"workspace={home / name.replace('finished', 'paths')}"
            own[name] = pair[rank] | {"words": [workspace, *pair[rank].get("words", [])]}
        (folder / "cases.json").write_text(json.dumps(own))
    (home / "default.yaml").write_text(trivial.DEFAULTS)
    for node in start_nodes(home, ["node.py"], ["node.py"], PYTHONPATH=str(ROOT)):
        node.end(timeout=600)


@pytest.fixture(scope="module")
def home(tmp_path_factory) -> Path:
    return runs.once(tmp_path_factory, "two nodes", play)


def results(home: Path, name: str) -> list:
    return [json.loads((home / rank / "results.json").read_text())[name] for rank in "01"]


@pytest.mark.expensive
@pytest.mark.parametrize("name", REFUSED)
def test_a_difference_is_named_on_all_ranks_before_anything_is_written(name, home):
    first, second = results(home, name)
    assert first == second and REFUSED[name][2] in first
    assert not (home / name).exists()


@pytest.mark.expensive
@pytest.mark.parametrize("name", ACCEPTED)
def test_what_may_differ_is_accepted(name, home):
    (action, launch), second = results(home, name)
    assert action == "new" and second == ["new"] and launch.endswith("hosts node0 node1")
    assert "WARNING" not in (home / name / "log.txt").read_text()


@pytest.mark.expensive
def test_a_finished_run_is_reported_though_a_node_has_other_paths_than_its_record(home):
    assert [result[0] for result in results(home, "finished")] == ["resume", "resume"]


@pytest.mark.expensive
def test_a_workspace_on_each_node_gets_a_warning_at_the_first_launch(home):
    log = (home / "0" / "run" / "log.txt").read_text()
    assert "WARNING: node1 (rank 1) does not see what node0 (rank 0) writes to the work" in log


@pytest.mark.expensive
def test_the_file_of_a_data_set_is_compared(home):
    fault = f"the data set code differs {BETWEEN}, in edited.py"
    assert results(home, "data_code") == 2 * [f"{fault}: use the same files on all nodes"]


@pytest.mark.expensive
def test_an_edited_file_ends_both_nodes_with_one_line(tmp_path):
    """A file that only one node has is no difference."""
    for rank in "01":
        ignore = shutil.ignore_patterns("*.safetensors", "__pycache__")
        for name in ("lbm", "common"):
            shutil.copytree(ROOT / name, tmp_path / rank / name, ignore=ignore)
    (tmp_path / "0" / "lbm" / "notes.py").write_text("")
    with open(tmp_path / "1" / "lbm" / "loss.py", "a") as file:
        file.write("SCALE = 2\n")
    host = socket.gethostname()
    fault = f"the code differs between {host} (rank 0) and {host} (rank 1), in lbm/loss.py"
    for node in start_nodes(tmp_path, ["lbm/train.py"], ["lbm/train.py"]):
        assert node.end(2, 300) == f"error: {fault}: use the same code on all nodes\n"


def local_training(name: str, data: Path, workspace: Path) -> list:
    system = SYSTEMS[name]
    options = {"workers": 0, "max_steps": 1, "vis_every": 0}
    script, flag, file, *rest = system.words(data, workspace, system.two, system.validate, options)
    return [ROOT / script, flag, ROOT / file, *rest]


@pytest.mark.expensive
@pytest.mark.parametrize("name", one_of(NAMES, "lbm"))
def test_every_trainer_finds_an_incomplete_copy_of_its_data(name, tmp_path, tmp_path_factory):
    data = tiny_data(tmp_path_factory, name)
    count = len(list(data.glob(SYSTEMS[name].samples)))
    copy = SYSTEMS[name].pruned(data, tmp_path / "copy", count - 1)
    commands = [local_training(name, folder, tmp_path / "run") for folder in (data, copy)]
    for node in start_nodes(tmp_path, *commands):
        assert node.end(2, 300).splitlines()[-1].startswith("error: the data set data.")
    assert not (tmp_path / "run").exists()


@pytest.mark.expensive
@pytest.mark.parametrize(
    "name", [it if it == "moge" else pytest.param(it, marks=pytest.mark.slow) for it in NAMES]
)
def test_every_trainer_takes_a_copy_of_its_data_at_another_path(name, tmp_path, tmp_path_factory):
    data = tiny_data(tmp_path_factory, name)
    copy = shutil.copytree(data, tmp_path / "copy")
    commands = [local_training(name, folder, tmp_path / "run") for folder in (data, copy)]
    for steps in (1, 2, 2):  # it trains, resumes, and reports
        nodes = start_nodes(tmp_path, *([*words, f"max_steps={steps}"] for words in commands))
        output, _ = [node.end(0, 300) for node in nodes]
    assert "the run already finished at step 2" in output and "code changed" not in output
    assert not (tmp_path / "run" / "earlier_1").exists()


@pytest.mark.slow
def test_a_fine_tuning_on_nodes_without_a_shared_workspace(tmp_path, tmp_path_factory):
    """It ends by scoring the weights with refinement, whose files only the first node has."""
    system, data = SYSTEMS["stereo"], tiny_data(tmp_path_factory, "stereo")
    short = {"workers": 0, "vis_every": 0, "accumulation": 1}
    runs.script(*system.words(data, tmp_path / "first", short, {"max_steps": 1}))
    weights = runs.checkpoint(tmp_path / "first", 1)
    torch.save(weights | {"inference": {"refine": True, "iters": 2}}, tmp_path / "init.pt")
    options = {"init": tmp_path / "init.pt", "val.first": "true", "val.keep": "off", "max_steps": 2}
    script, *words = system.words(data, Path("run"), short, system.validate, options)
    for rank in "01":
        (tmp_path / rank).mkdir()
    command = [ROOT / script, *words]
    for node in start_nodes(tmp_path, command, command, LOCAL_WORLD_SIZE="1"):
        node.end(0, 300)
    progress = json.loads((tmp_path / "0/run/progress.json").read_text())
    assert {"0", "2"} <= progress["scores"].keys() and progress["compared"]
    assert not list((tmp_path / "1").rglob("*.pt"))


def test_ranks_that_agree_exchange_one_small_digest(monkeypatch):
    sent = []
    monkeypatch.setattr(dist, "world_size", lambda: 2)
    monkeypatch.setattr(dist, "gather", lambda value: sent.append(value) or [value, value])
    sets = {"data.root": [str(number) for number in range(10**4)]}
    rank_check.compare_inputs(config.Config({"lr": 1}), OptionKinds(), {"a.py": b"a"}, sets, {})
    assert len(sent) == 1 and len(repr(sent)) < 500
