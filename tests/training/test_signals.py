"""Stop signals and Ctrl-C save a training, and it never exits with 0. Ctrl-C ends it by SIGINT,
which shells and forks.py report as 130. The runs send the signals themselves, at a known step.
"""

import os
import re
import signal
import sys
import time

import forks
import pytest
import runs
from edits import Edited, each, only, same_state
from labs import lab as lab
from labs import shared
from labs import straight as straight
from repetitions import long_only, one_of, repetition
from runs import once
from torch.optim.optimizer import register_optimizer_step_pre_hook

from pi3 import train

pytestmark = pytest.mark.expensive
# As a terminal does, to the process group; and as a scheduler does, to each process
SEND = """
def send(number, to_each=False):
    os.killpg(0, number)
    for worker in multiprocessing.active_children() * to_each:
        os.kill(worker.pid, number)
"""
OWN_LOADER = """
class Samples(torch.utils.data.Dataset):
    def __init__(self, read):
        self.read = read
    def __getitem__(self, key):
        return self.read(key, 0)
def own_loader(read, plan, *_):
    options = {"batch_sampler": plan, "num_workers": 2, "collate_fn": data.stack}
    return ([batch] for batch in torch.utils.data.DataLoader(Samples(read), **options))
def late_loader(*arguments):  # its workers start in the first step, as those of data.batches do
    yield from own_loader(*arguments)
"""
# The write of step 2's checkpoint begins, and never ends
STUCK_WRITE = """
from common import checkpoint as writing
def stuck(path, value, write=writing.write):
    if os.environ["DISTURBED"] and path.name.startswith("00000002"):
        path.with_suffix(".tmp").write_bytes(b"half")
        time.sleep(0.6)  # sooner, it would be the same press
        os.killpg(0, signal.SIGINT)
        time.sleep(1000)
    write(path, value)
writing.write = stuck
signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell's background job ignores it
"""


@pytest.fixture
def trainer(name, tmp_path, tmp_path_factory):
    trainer = Edited(name, tmp_path, tmp_path_factory)
    trainer.define(SEND)
    return trainer


def assert_resumes(trainer: Edited, tmp_path_factory, ranks: int = 0) -> None:
    """The same command leads the workspace "run" to the end of a run that was not interrupted."""

    def make(folder):
        Edited(trainer.name, folder, tmp_path_factory).run("run", ranks=ranks)

    straight = once(tmp_path_factory, f"not_interrupted_{trainer.name}_{ranks}", make)
    trainer.run("run", ranks=ranks)
    same_state(trainer.project / "run", straight / "run")


def assert_saved(trainer: Edited, output: str) -> None:
    """After a signal in the second step."""
    assert trainer.saved("run") == [2] and "saved at step 2" in output


# ------------------------------------------------------------------------------ one process


@only("pi3")
@pytest.mark.parametrize(
    ("loader", "sent", "code"),
    [("late_loader", "signal.SIGINT, True", 130), ("own_loader", "signal.SIGTERM", 143)],
)
def test_a_run_with_an_own_loader_saves(trainer, loader, sent, code, tmp_path_factory):
    trainer.define(f"{OWN_LOADER}data.batches = {loader}")
    trainer.disturb(1, f"assert len(multiprocessing.active_children()) == 2\nsend({sent})")
    output = trainer.run("run", disturbed=True, code=code)
    assert_saved(trainer, output)
    assert "Traceback" not in output
    assert_resumes(trainer, tmp_path_factory)


@only("pi3")
def test_a_caller_of_main_gets_keyboard_interrupt(trainer):
    trainer.disturb(1, "send(signal.SIGINT)")
    trainer.replace(r"dist\.run\(", "try:\n    main()\nexcept KeyboardInterrupt:\n    sys.exit(7)")
    assert_saved(trainer, trainer.run("run", disturbed=True, code=7))


@only("pi3")
def test_in_the_last_step_it_still_stops_a_chain_of_commands(trainer):
    trainer.disturb(1, "send(signal.SIGINT)")
    assert "Traceback" not in trainer.run("run", {"max_steps": 2}, disturbed=True, code=130)
    assert trainer.saved("run") == [2]


@only("pi3")
@pytest.mark.parametrize(
    "line", one_of(["sets = ", "validation.resume(", "step += 1"], "step += 1")
)
def test_before_the_first_step_or_pressed_twice_it_ends_at_once(trainer, line, tmp_path_factory):
    presses = 2 if line == "step += 1" else 1
    code = f"""
        for _ in range({presses} * bool(os.environ["DISTURBED"])):
            send(signal.SIGINT)
            time.sleep(0.6)
        assert not os.environ["DISTURBED"]
    """
    trainer.before(line, code)
    output = trainer.run("run", {"workers": 1}, disturbed=True, code=130)
    assert "Traceback" not in output and "resume" in output.splitlines()[-1]
    assert not trainer.saved("run")
    assert_resumes(trainer, tmp_path_factory)


@repetition
@only("pi3")
def test_pressed_again_during_a_slow_write_it_ends_at_once(trainer, tmp_path_factory):
    """Not forked, as the frames of forks.py would make it a guest, which waits for the write."""
    trainer.before("import ", runs.QUICK_START)
    trainer.define(STUCK_WRITE)
    trainer.disturb(1, "send(signal.SIGINT)")
    words = trainer.words("run", {"workers": 1, "save_every": 1})
    process = runs.start(*words, cwd=trainer.project, DISTURBED="1")
    try:
        output, _ = process.communicate(timeout=300)  # all workers have to end too
    finally:
        if process.poll() is None:
            forks.kill_all(process.pid)
    assert process.returncode == -signal.SIGINT and "Traceback" not in output, output
    assert trainer.saved("run") == [1]
    assert_resumes(trainer, tmp_path_factory)


@only("pi3")
def test_a_press_that_a_wrapper_repeats_still_saves(trainer):
    """The handler's clock stands still, so that the test does not depend on the machine's load."""
    clock = "SimpleNamespace(monotonic=lambda: 1000.0)"
    trainer.define("from types import SimpleNamespace\nfrom common import stop as stopping")
    presses = "for _ in range(2): signal.raise_signal(signal.SIGINT)"
    trainer.disturb(1, f"stopping.time = {clock}\n{presses}")
    assert_saved(trainer, trainer.run("run", disturbed=True, code=130))


@each("pi3", repeated=("lbm", "moge"))
def test_it_saves_although_it_also_ends_tee_and_reaches_the_workers(lab):
    """As in `train.py | tee`, whose next line cannot be printed."""
    press = {"step": 1, "numbers": [signal.SIGINT], "to_group": True}
    options = {"workers": 2, "save_every": 0, "accumulation": 1}
    lab.run("run", options, closed_pipe=1, signal=press, code=130)
    assert lab.newest("run") == 2 and "saved at step 2" in runs.log_of(lab.folder / "run")


@pytest.fixture
def with_tabulate(tmp_path) -> dict[str, str]:
    """An environment with a stand-in for tabulate, which PyTorch imports at exit if it can.
    Defining a namedtuple then makes Python forget an unhandled KeyboardInterrupt.
    """
    site = tmp_path / "site"
    site.mkdir()
    code = "import collections\ncollections.namedtuple('Row', 'a')\ntabulate = lambda *_, **__: ''"
    (site / "tabulate.py").write_text(code)
    return {"PYTHONPATH": os.pathsep.join(filter(None, [str(site), runs.ENV.get("PYTHONPATH")]))}


def dies_of_sigint(*words, **how) -> str:
    """The output of a real Python. Only if that dies of SIGINT does a shell script stop."""
    process = runs.start(*words, **how)
    output, _ = process.communicate(timeout=300)
    assert process.returncode == -signal.SIGINT and "Traceback" not in output, output
    return output


@each("pi3", repeated=())
def test_it_saves_and_stops_a_shell_script(trainer, with_tabulate, tmp_path_factory):
    trainer.before("import ", runs.QUICK_START)
    trainer.define("signal.signal(signal.SIGINT, signal.default_int_handler)")
    trainer.disturb(1, "send(signal.SIGINT, to_each=True)")
    words = trainer.words("run", {"workers": 2})
    output = dies_of_sigint(*words, cwd=trainer.project, DISTURBED="1", **with_tabulate)
    assert_saved(trainer, output)
    assert_resumes(trainer, tmp_path_factory)


INFERENCE = """
from common import dist
from common.tools.inference import interruptible
def main():
    with interruptible("rerun"):
        raise KeyboardInterrupt
dist.run(main)
"""


UNFINISHED = """
import atexit, sys, threading
notes = open(sys.argv[1], "w")  # never flushed or closed
notes.write("script ")
threading.Thread(target=lambda: (threading.main_thread().join(), notes.write("thread "))).start()
atexit.register(notes.write, "handler")
atexit.register(__import__, "tabulate")  # as PyTorch does in a training
"""


def test_inference_stops_a_shell_script_and_completes_a_users_work(with_tabulate, tmp_path):
    output = dies_of_sigint("-c", UNFINISHED + INFERENCE, tmp_path / "notes", **with_tabulate)
    assert "interrupted: rerun" in output
    assert (tmp_path / "notes").read_text() == "script thread handler"


# ------------------------------------------------------------------------------ torchrun


@only("pi3")
@pytest.mark.parametrize("receiver", ["all", *long_only("torchrun", "one rank")])
def test_under_torchrun(trainer, receiver, tmp_path_factory):
    """torchrun passes the signal on to all ranks, and has an exit code of its own."""
    code = {
        "torchrun": "if dist.rank() == 1: os.kill(os.getppid(), signal.SIGINT)",
        "one rank": "if dist.rank() == 1: send(signal.SIGINT)",
        "all": "send(signal.SIGINT)\nif dist.rank() == 1: os.kill(os.getppid(), signal.SIGINT)",
    }[receiver]
    wait = "while dist.rank() == 1 and not stop._signal: time.sleep(0.01)"
    trainer.disturb(1, f"{code}\n{wait}")
    assert_saved(trainer, trainer.run("run", {"workers": 1}, ranks=2, disturbed=True, code=None))
    assert_resumes(trainer, tmp_path_factory, ranks=2)


# ---------------------------------------------------------------------------- schedulers and sweeps


@only("pi3")
@pytest.mark.parametrize("whom", ["launcher", "gone", "all"])
def test_stop_signal_to_the_launcher_or_all(lab, whom):
    """As a scheduler sends it. SIGUSR1 ends torchrun alone, and the ranks notice that it is gone.
    A second run in the workspace is refused meanwhile.
    """
    go = lab.folder / "go"
    run = lab.start("run", {"workers": 1}, ranks=2, pause={"step": 1, "file": str(go)})
    run.wait_for("PAUSED")
    assert "another run" in lab.run("run", code=2)
    launcher, *others = forks.descendants(run.pid)  # the ranks and their loader workers
    for pid in [launcher, *others] if whom == "all" else [launcher]:
        os.kill(pid, signal.SIGUSR1 if whom == "gone" else signal.SIGTERM)
    time.sleep(3 if whom == "gone" else 1)
    go.touch()
    limit = time.monotonic() + 120
    while any(map(forks.is_alive, others)):
        assert time.monotonic() < limit, run.output()
        time.sleep(0.1)
    output = run.end(None)
    assert "saved at step 2" in output and lab.newest("run") == 2
    assert output.count("Traceback") == (whom != "gone"), output[-3000:]  # torchrun's own


@only("pi3")
def test_under_nohup_a_hang_up_stops_nothing(lab):
    hang_up = {"step": 0, "numbers": [signal.SIGHUP]}
    lab.run("run", {"max_steps": 2}, ignored=signal.SIGHUP, signal=hang_up)
    assert lab.newest("run") == 2


@shared
def test_the_first_process_of_a_container_stops_and_resumes(lab):
    """The kernel spares it every signal without a handler, as if it ignored them. After a kill, the
    next container's process has the number that is in the lock file.
    """
    short = {"accumulation": 1, "save_every": 0, "max_steps": 2}
    stop = {"step": 0, "numbers": [signal.SIGTERM]}
    lab.run("run", short, ignored=signal.SIGTERM, signal=stop, code=143)
    lab.run("run", short, signal={"step": 1, "numbers": [signal.SIGKILL]}, code=-9)
    lock = lab.folder / "run/lock"
    lock.write_text(re.sub(r"pid \d+", f"pid {os.getpid()}", lock.read_text()))
    assert "resumed at step 1" in runs.script(*lab.words("run", short))


@only("pi3")
@pytest.mark.parametrize("exits", [True, *long_only(False)])
def test_a_sweeps_own_handler_runs_after_the_save(exits, lab):
    seen = []

    def handler(number, _):
        seen.append((number, lab.newest("run")))
        if exits:
            sys.exit(7)

    before = signal.signal(signal.SIGTERM, handler)
    try:
        with register_optimizer_step_pre_hook(lambda *_: signal.raise_signal(signal.SIGTERM)):
            code = runs.call(train.main, *lab.words("run", {"save_every": 0})[1:])
        assert signal.getsignal(signal.SIGTERM) is handler
    finally:
        signal.signal(signal.SIGTERM, before)
    assert seen == [(signal.SIGTERM, 1)] and code == (7 if exits else 143)
