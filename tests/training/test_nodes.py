"""Several ranks train as one process does, and are refused if they differ. A node is a process in a
folder of its own, without torchrun.
"""

import json
import math
import re
import shutil
import signal
from pathlib import Path

import forks
import pytest
import runs
import torch
from edits import each, only
from labs import STEPS, Lab, curve, moved, progress
from labs import lab as lab
from labs import straight as straight
from runs import ROOT, once
from systems import SYSTEMS

pytestmark = pytest.mark.expensive
SHORT = {"max_steps": 1, "vis_every": 0}


def on_nodes(lab, *commands: list, code: int | None, faults: dict | None = None) -> list[str]:
    """Runs one rank for each command, in the folders 0, 1 ...; returns their outputs."""
    store = torch.distributed.TCPStore("127.0.0.1", 0, is_master=True)  # as torchrun provides it
    env = {"WORLD_SIZE": str(len(commands)), "LOCAL_RANK": "0", "LOCAL_WORLD_SIZE": "1"}
    env |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(store.port), "GLOO_SOCKET_IFNAME": "lo"}
    env |= {"TORCHELASTIC_USE_AGENT_STORE": "True", "TORCHELASTIC_RESTART_COUNT": "0"}
    nodes = []
    try:
        for rank, command in enumerate(commands):
            folder = lab.folder / str(rank)
            how = {"output": folder / "out", "cwd": folder, "faults": faults, "RANK": str(rank)}
            nodes.append(forks.start(*command, **how, **env))
        return [node.end(code, 300) for node in nodes]
    finally:
        for node in nodes:
            if node.running():
                node.kill()


def command(lab, *options: dict, data: Path | None = None) -> list:
    script, flag, file, *rest = lab.words("run", SHORT, *options, ranks=2, data=data)
    return [ROOT / script, flag, ROOT / file, *rest]


def assert_refused(lab, first: list, second: list, named: str) -> None:
    errors = [output.splitlines()[-1] for output in on_nodes(lab, first, second, code=2)]
    assert errors[0] == errors[1] and errors[0].startswith("error: ")
    assert named in errors[0] and re.search("rank 1|ranks 0 and 1", errors[0])
    assert not (lab.folder / "run").exists()


# ------------------------------------------------------------------------------ ranks that differ


@only("lbm")
@pytest.mark.parametrize(
    "option", [{"seed": 1}, {"lr": 0.1}, {"save_every": 5}, {"total_batch_size": 4}], ids=str
)
def test_another_option_is_named_before_anything_is_written(lab, option):
    assert_refused(lab, command(lab), command(lab, option), *option)


@only("lbm")
def test_a_node_without_validation_is_refused(lab):
    assert_refused(lab, command(lab, lab.system.validate), command(lab), "val")


@only("lbm")
def test_an_edited_file_is_named(lab):
    ignore = shutil.ignore_patterns("*.safetensors", "__pycache__")
    for name in ("lbm", "common"):
        shutil.copytree(ROOT / name, lab.folder / "1" / name, ignore=ignore)
    with open(lab.folder / "1/lbm/loss.py", "a") as file:
        file.write("SCALE = 2\n")
    assert_refused(lab, command(lab), ["lbm/train.py", *command(lab)[1:]], "lbm/loss.py")


OWN_SET = """
import numpy as np
class Slopes:
    def __len__(self):
        return 4
    def __getitem__(self, index):
        rows = np.mgrid[0:48, 0:64][0]
        image = np.random.default_rng(index).integers(0, 256, (48, 64, 3), np.uint8)
        camera = [[60, 0, 31.5], [0, 60, 23.5], [0, 0, 1]]
        return dict(image=image, depth={} + rows / 48, intrinsics=camera)
"""


@only("moge")
@pytest.mark.parametrize("edit", ["2 + {}", "2 + 0 * {}"], ids=["other items", "the same items"])
def test_an_edited_file_of_a_data_set_is_named(lab, edit):
    for rank in (0, 1):
        (lab.folder / str(rank)).mkdir()
        (lab.folder / str(rank) / "mine.py").write_text(OWN_SET.format(edit.format(rank)))
    words = command(lab, {"data.datasets.0.path": "mine.py:Slopes"})
    assert_refused(lab, words, words, "mine.py")


@only("lbm")
def test_other_initial_weights_are_refused(lab, straight):
    starts = [{"init": straight() / f"checkpoint/{step:08d}.pt"} for step in (1, STEPS)]
    assert_refused(lab, *(command(lab, start) for start in starts), "init")


@each("lbm")
def test_every_trainer_finds_an_incomplete_copy_of_its_data(lab):
    count = len(list(lab.data.glob(lab.system.samples)))
    copy = lab.system.pruned(lab.data, lab.folder / "copy", count - 2)  # mvdiff uses 4 of 5
    assert_refused(lab, command(lab), command(lab, data=copy), "data")


@each("moge", repeated=())
def test_every_trainer_takes_a_copy_of_its_data_at_another_path(lab):
    """Each machine may also have its own number of workers."""
    copy = shutil.copytree(lab.data, lab.folder / "copy")
    for steps in (1, 2, 2):  # it trains, resumes, and reports
        options = lab.system.validate | {"max_steps": steps}
        first, second = command(lab, options), command(lab, options, {"workers": 1}, data=copy)
        output, _ = on_nodes(lab, first, second, code=0)
    assert "already finished at step 2" in output and "WARNING" not in output
    assert not (lab.folder / "run/earlier_1").exists()


# ------------------------------------------------------------------------------ on their way


@only("lbm")
def test_nodes_without_a_shared_workspace_train_and_are_told_that_they_cannot_resume(lab):
    words = command(lab, lab.system.validate, {"workspace": "run", "val.first": "true"})
    output, _ = on_nodes(lab, words, words, code=0)
    assert "shared disk" in output and runs.checkpoint(lab.folder / "0/run", 1)["step"] == 1
    assert not list((lab.folder / "1").rglob("*.pt"))
    assert "disk" in on_nodes(lab, words, words, code=2)[0]


@only("lbm")
def test_when_one_node_is_preempted_all_save_and_none_exits_with_0(lab):
    words = command(lab, {"max_steps": STEPS, "save_every": 0})
    stop = {"signal": {"step": 1, "rank": 1, "numbers": [signal.SIGTERM]}}
    outputs = on_nodes(lab, words, words, code=143, faults=stop)
    assert lab.newest("run") == 2 and "Traceback" not in "".join(outputs)


@only("lbm")
def test_a_dead_node_ends_the_other_with_one_line(lab):
    words = command(lab, {"max_steps": STEPS})
    death = {"signal": {"step": 1, "rank": 1, "numbers": [signal.SIGKILL]}}
    output, _ = on_nodes(lab, words, words, code=None, faults=death)
    assert "another process has exited" in output.splitlines()[-1] and "Traceback" not in output
    assert lab.newest("run") == 1


# ------------------------------------------------------------------------------ under torchrun

REPEATABLE = {
    "lbm": {"model.dropout": 0.0, "model.random_memory_mask_drop": 0.0},
    # Its untrained gradient is chaotic: at the usual rate, rounding changes the third by a tenth
    "stereo": {"optimizer.params.0.lr": 1e-10},
}
THREE_HELD_OUT = {"pi3": {"val.samples.tartanair": 3}, "mvdiff": {"val.objects": 3}}


@pytest.fixture
def pair(name, tmp_path_factory):
    """A lab whose "run" has made 3 steps of 2 x 2 batches on two ranks, and has then scored three
    samples. Its options are in `options`. It has no dropout, which each rank would draw anew.
    """
    system = SYSTEMS[name]
    sizes = system.synth | ({"val_scenes": 3} if "val_scenes" in system.synth else {})
    data = runs.generated(tmp_path_factory, name, *(f"--{k}={v}" for k, v in sizes.items()))
    options = system.validate | REPEATABLE.get(name, {}) | THREE_HELD_OUT.get(name, {})
    options |= {"max_steps": 3, "validate_every": 100, "save_every": 2}

    def make(folder):
        Lab(name, folder, data).run("run", options, {"accumulation": 2}, ranks=2, no_dropout=True)

    pair = Lab(name, once(tmp_path_factory, f"pair_{name}", make), data)
    pair.options = options
    return pair


@each("lbm")
def test_two_ranks_that_accumulate_make_the_steps_of_one_process(lab, pair):
    lab.run("run", pair.options, {"accumulation": 4}, data=pair.data, no_dropout=True)
    one, two = lab.folder / "run", pair.folder / "run"
    assert curve(one, "train/lr") == curve(two, "train/lr")
    for tag in ("loss/loss", "train/grad_norm"):
        assert curve(two, tag) == pytest.approx(curve(one, tag), rel=2e-3)


@each("lbm", repeated=("moge", "pi3"))
def test_the_score_of_two_ranks_is_that_of_the_saved_weights(lab, pair):
    """Their shares are uneven, and each has its own batch statistics. Step 3 ends no interval."""
    run = shutil.copytree(pair.folder / "run", lab.folder / "run")
    assert lab.newest("run") == 3
    assert json.loads((run / "progress.json").read_text())["count"]["own"] == 3
    (run / "progress.json").unlink()
    lab.run("run", pair.options, {"accumulation": 2}, data=pair.data)
    one, two = (progress(it)["scores"]["3"]["own"] for it in (run, pair.folder / "run"))
    assert one == pytest.approx(two, rel=1e-5)


NO_LABELS = {
    "lbm": {"visible": False},
    "stereo": {"disparity_mask": False},
    "moge": {"depth": math.nan, "depth_mask_fin": False, "depth_mask_inf": False},
    "pi3": {"depth": 0.0},
}


@pytest.mark.parametrize("name", NO_LABELS)  # each of mvdiff's samples is its own label
def test_a_rank_without_labels_neither_hangs_nor_spoils_the_step(name, lab):
    fault = {"rank": 1, "values": NO_LABELS[name]}
    lab.run("run", {"max_steps": 2}, ranks=2, unlabelled=fault)
    assert curve(lab.folder / "run", "train/skipped") == {1: 0, 2: 0}
    assert moved(lab.folder / "run", 1, 2)


ONE_TERM = "last: {function: disparity_l1_loss}"
ONE_TERM += ", initial: {function: initial_disparity_loss, weight: 0}"
ABLATED = {
    "lbm": {"loss.uncertainty": 0.0, "loss.visibility": 0.0, "loss.candidates": 0.0},
    "stereo": {"loss": "{stereo: {" + ONE_TERM + "}}"},
    "moge": {"loss.synthetic.mask_l2.weight": 0.0},
    "pi3": {"loss.translation": 0.0, "loss.rotation": 0.0},
}


@pytest.mark.parametrize("name", ABLATED)  # mvdiff has one head
def test_two_ranks_train_a_network_with_a_head_that_no_loss_reaches(name, lab):
    """DDP would fail in the second step."""
    lab.run("run", ABLATED[name], {"max_steps": 2, "accumulation": 2}, ranks=2)
    assert moved(lab.folder / "run", 1, 2)


HAS_A_GROUP = """
import torch
from pi3 import train

torch.distributed.init_process_group("gloo")
train.main()
torch.distributed.destroy_process_group()
"""


@only("pi3")
def test_the_process_group_of_a_program_is_used(lab):
    (lab.folder / "job.py").write_text(HAS_A_GROUP)
    job = [lab.folder / "job.py", *lab.words("run", {"max_steps": 2}, ranks=2)[1:]]
    assert "2 processes" in runs.run(*job, ranks=2, PYTHONPATH=str(ROOT))
    assert lab.newest("run") == 2
