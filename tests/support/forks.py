"""Scripts that start within a second: a server, one for all test processes, has imported torch and
forks them, alone or under torchrun.

Each is a process of its own with its own ranks and loader workers, run from the script's first
line; only the imports are shared. For tests and drills that need hundreds of starts. A second
server forks those that run on the pretended GPU.
"""

import fcntl
import gc
import importlib
import json
import multiprocessing
import multiprocessing.util
import os
import runpy
import select
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
import traceback
from contextlib import suppress
from functools import partial
from pathlib import Path

HERE = Path(__file__).resolve().parent
TESTS = HERE.parent
ROOT = TESTS.parent
sys.path.append(str(TESTS))

import deprecations
import pretended_gpu

PRELOAD = [
    "torch",
    "torchvision",
    "cv2",
    "yaml",
    "scipy.ndimage",
    "scipy.spatial",
    "PIL.Image",
    "tqdm",
    "safetensors.torch",
    "torch.utils.tensorboard",
    "torch.distributed.fsdp",
    "torch.distributed.tensor",
    "torch.distributed.run",
    "torch.nn.parallel",
    "torch._dynamo",
    "torch.testing",
    "faults",
]
for _name in ("lbm", "stereo", "moge", "pi3", "mvdiff"):
    PRELOAD.append(f"synth.{_name}")
    PRELOAD += [f"{_name}.{part}" for part in ("train", "eval", "infer", "tools.data")]
YOUNG_OBJECTS = 50_000  # new ones between two garbage collections, instead of 700

# The server's socket. It serves as long as the process lives whose number ends the name; the test
# processes below that one inherit the address.
ADDRESS = os.environ.setdefault("FORK_SERVER", f"{tempfile.gettempdir()}/forks-{os.getpid()}")


# ------------------------------------------------------------------------------ in the server


def serve() -> None:
    """Import, then fork a script for each connection; tell its process number, and at its end its
    exit code.
    """
    sys.path[:0] = [str(ROOT)]
    gc.disable()
    for name in PRELOAD:
        with suppress(Exception):  # what is broken fails in the script that needs it
            importlib.import_module(name)
    importlib.import_module("seeds").seed_from("server")
    gc.collect()
    gc.freeze()  # a collection in a forked process then passes over all that is here
    gc.set_threshold(YOUNG_OBJECTS)
    gc.enable()
    os.fsync = lambda file: None  # 0.1 s a training; what it is for, a power failure, no test has
    listener = socket.socket(socket.AF_UNIX)
    listener.bind(f"{ADDRESS}.new")
    listener.listen()
    os.rename(f"{ADDRESS}.new", ADDRESS)  # from here on it can be found
    running: dict[int, socket.socket] = {}  # by the process number of the script
    while Path("/proc", ADDRESS.rpartition("-")[2]).exists():
        for pid in list(running):
            has_ended, status = os.waitpid(pid, os.WNOHANG)
            if has_ended:
                with running.pop(pid) as connection, suppress(OSError):  # if nobody waits any more
                    connection.sendall(b"%d\n" % os.waitstatus_to_exitcode(status))
        if not select.select([listener], [], [], 0.01 if running else 1)[0]:
            continue
        connection, _ = listener.accept()
        job = connection.makefile().readline()
        if not job:  # somebody only saw to it that the server starts
            continue
        pid = os.fork()
        if not pid:
            for open_one in (listener, connection, *running.values()):
                open_one.close()
            launch(**json.loads(job))
        connection.sendall(b"%d\n" % pid)
        running[pid] = connection
    os.unlink(ADDRESS)
    os.unlink(f"{ADDRESS}.lock")


def launch(
    words: list[str], ranks: int, restarts: int, output: str, faults: dict, cwd: str, env: dict
):
    """In the forked process: its own session, output and environment; then the script, or torchrun
    with so many ranks.
    """
    os.setsid()
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell's background job ignores it
    file = os.open(output, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    os.dup2(file, 1)
    os.dup2(file, 2)
    for stream in (sys.stdout, sys.stderr):  # whole lines, with or without PYTHONUNBUFFERED
        stream.reconfigure(line_buffering=True, write_through=False)
    os.environ.clear()
    os.environ.update(env)
    os.chdir(cwd)
    if not ranks:
        to_the_end(lambda: script(words, faults))
    waiting = fork_ranks(ranks * (restarts + 1), faults)

    from torch.distributed import run
    from torch.distributed.elastic.multiprocessing.subprocess_handler import subprocess_handler
    from torch.distributed.elastic.rendezvous import dynamic_rendezvous

    class Rank(subprocess.Popen):
        """A waiting rank takes the place of the `python -u WORDS` that torchrun would start."""

        def __init__(self, args, env, **_):
            self.env = env
            super().__init__(args)

        def _execute_child(self, args, *_):
            self.pid, pipe = waiting.pop(0)
            with open(pipe, "w") as file:
                json.dump({"words": args[2:], "env": self.env}, file)
            self._child_created = True

    subprocess_handler.SubprocessHandler._popen = lambda self, args, env: Rank(args, env)
    # For its log, torchrun looks through all modules for the name of a function: 0.3 s
    dynamic_rendezvous.get_method_name = lambda: ""
    # It waits up to 0.3 s at random, so that many machines do not all call at once
    dynamic_rendezvous._delay = lambda seconds: time.sleep(0.01)
    options = ["--standalone", f"--nproc_per_node={ranks}", f"--max-restarts={restarts}"]
    to_the_end(lambda: run.main([*options, "--monitor-interval=0.02", *words]))


def fork_ranks(count: int, faults: dict) -> list[tuple[int, int]]:
    """Fork ranks that wait for their command; return each one's process id and pipe.

    Call this before torchrun starts its threads. The store's thread looks up the name of each rank
    that connects, and a rank forked at that moment inherits the resolver's lock and hangs.
    """
    waiting = []
    for _ in range(count):
        reading, writing = os.pipe()
        pid = os.fork()
        waiting.append((pid, writing))
        if not pid:
            for _, pipe in waiting:
                os.close(pipe)  # or the ranks would not see their pipes end
            to_the_end(partial(rank, reading, faults))
        os.close(reading)
    return waiting


def rank(pipe: int, faults: dict) -> None:
    """Run the command that torchrun sends, if it sends one before it ends."""
    os.setsid()
    for number in (signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT):
        signal.signal(number, signal.SIG_DFL)  # a background job may ignore them
    with open(pipe) as file:
        text = file.read()
    if text:
        command = json.loads(text)
        os.environ.update(command["env"])
        script(command["words"], faults)


def to_the_end(work) -> None:
    """Do this process's work, and end it as the interpreter does."""
    code = 0
    try:
        work()
    except SystemExit as end:
        code = end.code if isinstance(end.code, int) else int(end.code is not None)
        if isinstance(end.code, str):
            print(end.code, file=sys.stderr)
    except KeyboardInterrupt:
        sys.excepthook(*sys.exc_info())
        code = 130  # as a shell reports it
    except BaseException:
        traceback.print_exc()
        code = 1
    threading._shutdown()  # waits for threads
    multiprocessing.util._exit_function()  # ends loader workers
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(code)


def script(words: list[str], faults: dict) -> None:
    """Put the faults in, then run what `python words` does."""
    deprecations.forbid_if_asked()
    if faults:
        from faults import inject

        inject(faults)
    place = Path.cwd() if words[0] in ("-m", "-c") else Path(words[0]).resolve().parent
    more = [path for path in os.environ.get("PYTHONPATH", "").split(os.pathsep) if path]
    if not (place.is_relative_to(ROOT) or str(ROOT) in more):  # it may have a copy of the project
        forget_the_project()
    own = ("", str(ROOT), str(TESTS), str(HERE))
    sys.path[:] = [str(place), *more, *(path for path in sys.path if path not in own)]
    if words[0] == "-m":
        sys.argv = words[1:]
        runpy.run_module(words[1], run_name="__main__", alter_sys=True)
    elif words[0] == "-c":
        sys.argv = ["-c", *words[2:]]
        exec(compile(words[1], "<string>", "exec"), {"__name__": "__main__"})
    else:
        sys.argv = words
        runpy.run_path(words[0], run_name="__main__")


def forget_the_project() -> None:
    """Have its modules imported anew."""
    for name, module in list(sys.modules.items()):
        file = getattr(module, "__file__", None) or ""
        if not file and (ROOT / name.replace(".", "/")).is_dir():  # a folder without __init__.py
            file = f"{ROOT}/{name}"
        if file.startswith(f"{ROOT}/") and "-packages" not in file and name != "__main__":
            del sys.modules[name]


# ------------------------------------------------------------------------------ in the tests


def descendants(pid: int) -> list[int]:
    """The process and all below it, parents first."""
    children: dict[int, list[int]] = {}
    for stat in Path("/proc").glob("[0-9]*/stat"):
        try:
            fields = stat.read_text().rsplit(")", 1)[1].split()
        except OSError:  # gone meanwhile
            continue
        children.setdefault(int(fields[1]), []).append(int(stat.parent.name))
    family = [pid]
    for parent in family:
        family += children.get(parent, [])
    return family


def is_alive(pid: int) -> bool:
    """Whether a process runs that may be nobody's child here."""
    try:
        with open(f"/proc/{pid}/stat") as file:
            return " Z " not in file.read()
    except (FileNotFoundError, ProcessLookupError):
        return False


def kill_all(pid: int) -> None:
    """SIGKILL to the process, its ranks and their loader workers, as when the machine is taken
    away.
    """
    for member in descendants(pid):
        with suppress(ProcessLookupError):
            os.kill(member, signal.SIGKILL)


STARTED: list["Run"] = []  # by the current test


def end_all() -> None:
    """Kill the scripts of the current test, and all programs that have inherited this process's
    TEST_PROCESS: those whose parent has ended too.
    """
    for run in STARTED:
        if run.running():
            run.kill()
    while pids := marked(f"TEST_PROCESS={os.getpid()}".encode()):  # they may still multiply
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)


def marked(variable: bytes) -> list[int]:
    """The processes that were started with this NAME=VALUE in their environment."""
    pids = []
    for file in Path("/proc").glob("[0-9]*/environ"):
        with suppress(OSError):  # gone meanwhile, or another user's
            if variable in file.read_bytes().split(b"\0"):
                pids.append(int(file.parent.name))
    return pids


class Run:
    """A running script: `pid`, `running()`, `output()`, `end()`, `kill()`."""

    def __init__(self, connection: socket.socket, output: Path):
        self.connection, self.file = connection, output
        self.answers = connection.makefile()
        self.pid, self.code = int(self.answers.readline()), None

    def output(self) -> str:
        return self.file.read_text(errors="replace") if self.file.exists() else ""

    def running(self, wait: float = 0.0) -> bool:
        """Whether it still runs, after up to `wait` seconds in which it may end."""
        if self.code is None and select.select([self.connection], [], [], wait)[0]:
            self.code = int(self.answers.readline())
            self.connection.close()
        return self.code is None

    def wait_for(self, text: str, timeout: float = 120) -> None:
        """Until the output holds text."""
        limit = time.monotonic() + timeout
        while text not in self.output():
            assert self.running() and time.monotonic() < limit, (
                f"no {text!r} in:\n{self.output()[-3000:]}"
            )
            time.sleep(0.01)

    def kill(self) -> None:
        kill_all(self.pid)
        self.running(wait=60)

    def end(self, code: int | None = 0, timeout: float = 120) -> str:
        """Wait for the end, check the exit code (None: any but 0) and return the output."""
        ended = not self.running(timeout)
        if not ended:
            self.kill()
        text = self.output()
        assert ended, f"still running after {timeout} s:\n{text[-4000:]}"
        assert self.code != 0 if code is None else self.code == code, (
            f"exit code {self.code}, expected {code}\n{text[-6000:]}"
        )
        return text


def variables(gpu: str | None) -> dict[str, str]:
    """The environment variables of a server and its scripts. gpu: a pretended card, or none."""
    if not gpu:
        return {"CUDA_VISIBLE_DEVICES": "", "OMP_NUM_THREADS": "1", "FORK_SERVER": ADDRESS}
    name, _, owner = ADDRESS.rpartition("-")
    is_real = "REAL_GPU" in os.environ
    card = json.loads(os.environ["REAL_GPU"]) if is_real else pretended_gpu.environment(gpu)
    return card | {"FORK_SERVER": f"{name}-gpu-{owner}"}


def use_real_gpu() -> None:
    """Scripts that ask for a card get the one that this process was started with. In a rehearsal of
    `make gpu`, that is the pretended one.
    """
    card = {"CUDA_VISIBLE_DEVICES": "0", "PYTORCH_NVML_BASED_CUDA_CHECK": "1"}  # lets CUDA fork
    names = "CUDA_VISIBLE_DEVICES", "IMAGINED_CUDA", "PYTHONPATH"
    card |= {name: os.environ[name] for name in names if name in os.environ}
    if "IMAGINED_CUDA" in card:
        del card["PYTORCH_NVML_BASED_CUDA_CHECK"]
    os.environ.setdefault("REAL_GPU", json.dumps(card))


def connect(gpu: str | None = None) -> socket.socket:
    """To the server, which the first that asks for it starts."""
    env = os.environ | variables(gpu) | {"TEST_PROCESS": ""}  # it serves the others too
    # Triton is imported there, and can only interpret kernels if it knew so then
    if gpu and "REAL_GPU" not in os.environ:
        env["TRITON_INTERPRET"] = "1"
    address = env["FORK_SERVER"]
    connection = socket.socket(socket.AF_UNIX)
    with open(f"{address}.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not Path(address).exists():
            server = subprocess.Popen(
                [sys.executable, __file__],
                env=env,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                start_new_session=True,
            )
            while not Path(address).exists():
                assert server.poll() is None, "no server: `python tests/support/forks.py` shows why"
                time.sleep(0.05)
        connection.connect(address)
    return connection


def start(
    *words,
    ranks: int = 0,
    restarts: int = 0,
    output: Path,
    cwd: Path = ROOT,
    faults: dict | None = None,
    gpu: str | None = None,
    **env: str,
) -> Run:
    """Start `python words` (ranks 0) or `torchrun --nproc_per_node ranks --max-restarts restarts
    words`, with further environment variables. faults: see faults.py. gpu: a card of
    pretended_gpu.py.
    """
    words = [str(word) for word in words]
    if words[0] not in ("-m", "-c"):
        words[0] = str(cwd / words[0])
    base = {key: value for key, value in os.environ.items() if key not in OF_TORCHRUN}
    base |= variables(gpu)
    output.parent.mkdir(parents=True, exist_ok=True)
    output.write_text("")
    job = {
        "words": words,
        "ranks": ranks,
        "restarts": restarts,
        "output": str(output),
        "faults": faults or {},
        "cwd": str(cwd),
        "env": base | env,
    }
    connection = connect(gpu)
    connection.sendall(json.dumps(job).encode() + b"\n")
    STARTED.append(Run(connection, output))
    return STARTED[-1]


OF_TORCHRUN = ("RANK", "WORLD_SIZE", "LOCAL_RANK", "MASTER_ADDR", "MASTER_PORT")

if __name__ == "__main__":
    serve()
