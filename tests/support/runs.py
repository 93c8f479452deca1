"""Real processes for tests: the scripts as a user starts them, alone or under torchrun; small
generated data, made once.
"""

import fcntl
import filecmp
import io
import json
import os
import re
import runpy
import signal
import subprocess
import sys
import tempfile
import warnings
from contextlib import redirect_stderr, redirect_stdout
from pathlib import Path

import forks
import torch
from seeds import seeded

ROOT = Path(__file__).resolve().parents[2]
ENV = {
    key: value
    for key, value in os.environ.items()
    if key not in ("RANK", "WORLD_SIZE", "LOCAL_RANK", "MASTER_ADDR", "MASTER_PORT")
}
ENV |= {"OMP_NUM_THREADS": "1", "CUDA_VISIBLE_DEVICES": "", "PYTHONUNBUFFERED": "1"}

# First line of `python -c` code that imports torch anew: it starts and ends in 3 s instead of 5
QUICK_START = "import atexit, gc; gc.disable(); atexit.register(gc.freeze)\n"


def command(*args, ranks: int = 0) -> list[str]:
    """The argument list of `python args` (ranks 0) or `torchrun --standalone --nproc_per_node ranks
    args`.
    """
    launcher = (
        ["-m", "torch.distributed.run", "--standalone", "--nproc_per_node", str(ranks)]
        if ranks
        else []
    )
    return [sys.executable, *launcher, *map(str, args)]


def call(main, *words) -> int:
    """Run a script's main() in this process with these arguments; return its exit code."""
    before = sys.argv
    sys.argv = ["script", *map(str, words)]
    try:
        main()
    except SystemExit as end:
        return end.code or 0
    finally:
        sys.argv = before
    return 0


def start(*args, ranks: int = 0, cwd: Path = ROOT, **env: str) -> subprocess.Popen:
    """Start a process in a session of its own; stdout and stderr come together through
    .communicate().
    """
    return subprocess.Popen(
        command(*args, ranks=ranks),
        cwd=cwd,
        env=ENV | env,
        text=True,
        start_new_session=True,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
    )


def run(
    *args, ranks: int = 0, cwd: Path = ROOT, code: int | None = 0, timeout: float = 300, **env: str
) -> str:
    """Run `python args`, or torchrun with so many ranks, to the end and return its output; asserts
    the exit code (None: any but 0). Forked from a process that has imported torch: see forks.py.
    With gpu="h100" or "t4" it runs on the pretended GPU.
    """
    with tempfile.TemporaryDirectory() as folder:
        output = Path(folder) / "output"
        return forks.start(*args, ranks=ranks, output=output, cwd=cwd, **env).end(code, timeout)


def script(*words, code: int = 0, cwd: Path = ROOT) -> str:
    """As `run`, but in this process, which saves the 0.1 s of a fork: run a file, or with -m a
    module, from its first line to its end and return its output.
    """
    from common import system

    signals = {number: signal.getsignal(number) for number in system.stop_signals()}
    argv, first, folder = sys.argv, sys.path[0], os.getcwd()
    output = io.StringIO()
    ended = 0
    os.chdir(cwd)
    try:
        with redirect_stdout(output), redirect_stderr(output):
            if words[0] == "-m":
                sys.argv = list(map(str, words[1:]))
                with warnings.catch_warnings():  # that other tests have imported it
                    warnings.filterwarnings("ignore", ".* found in sys.modules")
                    runpy.run_module(words[1], run_name="__main__", alter_sys=True)
            else:
                sys.argv = list(map(str, words))
                runpy.run_path(sys.argv[0], run_name="__main__")
    except SystemExit as end:
        ended = end.code or 0
    finally:
        os.chdir(folder)
        sys.argv, sys.path[0] = argv, first
        for number, handler in signals.items():
            signal.signal(number, handler)
    assert ended == code, f"{words}: exit code {ended}, expected {code}\n{output.getvalue()}"
    return output.getvalue()


def once(tmp_path_factory, name: str, make) -> Path:
    """The folder that make(folder) has filled; made once for all test processes. Tests only read
    it.
    """
    base = Path(
        (os.environ.get("PYTEST_XDIST_TESTRUNUID", "") and tmp_path_factory.getbasetemp().parent)
        or tmp_path_factory.getbasetemp()
    )
    name = name.replace("/", "_").replace(" ", "_")
    folder, done = base / name, base / f"{name}.done"
    with open(base / f"{name}.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not done.exists():
            with seeded(name):
                make(folder)
            done.touch()
    return folder


def generated(tmp_path_factory, system: str, *options: str) -> Path:
    """The folder that `python -m synth system` wrote with these options; made once for all test
    processes.
    """
    name = "-".join(["synth", system, *options])
    make = lambda folder: script("-m", "synth", system, folder, *options)
    return once(tmp_path_factory, name, make)


def metrics(workspace: Path) -> dict[int, dict]:
    """{step: logged values} of a run, lines of one step merged."""
    rows: dict[int, dict] = {}
    for line in (workspace / "metrics.jsonl").read_text().splitlines():
        row = json.loads(line)
        rows.setdefault(row["step"], {}).update(row)
    return rows


def log_of(workspace: Path) -> str:
    """What the last launch has written to log.txt, without the times."""
    text = (workspace / "log.txt").read_text(encoding="utf-8")
    return re.sub(r"(?m)^[\d-]+ [\d:]+ ", "", text).rpartition("launch: trainers3d")[2]


def parts_table(output: str) -> list[tuple[str, str, str, str]]:
    """The rows of the log's table: part, parameters, peak learning rate, weights."""
    return re.findall(r"^(\S.*?) +([\d,]+) +(\S+)  (new.*|loaded from .*)$", output, re.MULTILINE)


def checkpoint(workspace: Path, step: int, part: str = "") -> dict:
    """A part of the checkpoint of a step."""
    name = f"{step:08d}{'_' * bool(part)}{part}.pt"
    return torch.load(workspace / "checkpoint" / name, map_location="cpu", weights_only=True)


def difference(a, b, path: str = "") -> list[str]:
    """Places where two nested structures of tensors and plain values are not bit-identical."""
    if isinstance(a, torch.Tensor):
        same = isinstance(b, torch.Tensor) and a.dtype == b.dtype and a.shape == b.shape
        return (
            []
            if same
            and torch.equal(a.reshape(-1).view(torch.uint8), b.reshape(-1).view(torch.uint8))
            else [path]
        )
    if isinstance(a, dict):
        lost = [f"{path}.{key}" for key in set(a) ^ set(b)]
        return lost + [
            place for key in a if key in b for place in difference(a[key], b[key], f"{path}.{key}")
        ]
    if isinstance(a, (list, tuple)):
        if len(a) != len(b):
            return [path]
        return [
            place
            for i, (x, y) in enumerate(zip(a, b, strict=True))
            for place in difference(x, y, f"{path}[{i}]")
        ]
    return [] if a == b else [f"{path}: {a} != {b}"]


# What a checkpoint says of the command that its run was started or taken back with
STARTED_FROM = (".run.checkpoint", ".run.asked", ".run.sources", ".run.options.checkpoint")
# The options that belong to one launch
OF_LAUNCH = tuple(
    f".run.{part}.{key}"
    for part in ("asked", "options", "sources")
    for key in ("workspace", "max_steps", "workers")
)


def same_end(a: Path, b: Path, step: int, but: tuple[str, ...] = ()) -> None:
    """Every part of the checkpoints of a step, save the places `but`, and every value logged up to
    it are bit-identical in two runs.
    """
    parts = [path.stem[9:] for path in (b / "checkpoint").glob(f"{step:08d}*.pt")]
    assert {"", "optimizer"} <= set(parts)
    for part in parts:
        name = f"checkpoint/{step:08d}{'_' * bool(part)}{part}.pt"
        if not filecmp.cmp(a / name, b / name, shallow=False):  # which is faster than to load them
            places = difference(checkpoint(a, step, part), checkpoint(b, step, part))
            assert [place for place in places if not place.startswith(but + OF_LAUNCH)] == []
    mine, theirs = metrics(a), metrics(b)
    for number in range(1, step + 1):
        keys = [key for key in theirs[number] if key.startswith(("loss/", "train/", "metric/"))]
        assert len(keys) >= 8 and {key: mine[number][key] for key in keys} == {
            key: theirs[number][key] for key in keys
        }


def under_heading(path: Path, title: str) -> str:
    """The text of a page under a heading of the second level."""
    _, heading, text = path.read_text().partition(f"\n## {title}\n")
    assert heading, f"{path} has no heading '## {title}': if it is renamed, rename it in the test"
    return text.split("\n## ")[0]


def section(page: str, title: str) -> str:
    """The text of docs/PAGE.md under a heading of the second level."""
    return under_heading(ROOT / "docs" / f"{page}.md", title)


def readme_commands(path: Path, title: str = "") -> list[str]:
    """Every command in the ```bash blocks of a README, or of its section with this title: continued
    lines joined, comments and blank lines dropped.
    """
    text = under_heading(path, title) if title else path.read_text()
    commands, inside, pending = [], False, ""
    for line in text.splitlines():
        if line.startswith("```"):
            inside = line.strip() == "```bash"
        elif inside and line.split("#")[0].strip():
            pending += " " + line.split(" #")[0].strip()
            if pending.endswith("\\"):
                pending = pending[:-1]
                continue
            commands.append(" ".join(pending.split()))
            pending = ""
    return commands


PAGES = ("recipes", "data-formats", "evaluation")


def manual_commands(system: str) -> list[str]:
    """The commands with which the manual runs a system: all of its README, then those of PAGES,
    then the official ones in its aliases.yaml.
    """
    pages = [ROOT / "docs" / f"{name}.md" for name in PAGES]
    runs_it = re.compile(rf"\b{system}/[\w/]+\.py|-m synth {system}\b")
    found = readme_commands(ROOT / system / "README.md")
    found += [text for page in pages for text in readme_commands(page) if runs_it.search(text)]
    aliases = (ROOT / system / "configs" / "aliases.yaml").read_text()
    found += re.findall(r"^# (torchrun .*)", aliases, re.M)
    return list(dict.fromkeys(found))


def share_once(commands: list[str]) -> list[str]:
    """The commands, but of each script only the first under torchrun: one process takes half the
    time.
    """
    found, shared = [], set()
    for text in commands:
        launcher = re.match(r"torchrun .*?(?=\b(\w+/\w+\.py))", text)
        if launcher and launcher[1] in shared:
            text = text.replace(launcher[0], "python ")
        elif launcher:
            shared.add(launcher[1])
        found.append(text)
    return found


def run_small(text: str, extra: list, replace: dict[str, str] | None = None) -> str:
    """Run a README's command in small form: the command itself, paths put in by `replace`, `extra`
    arguments last.

    `python X` runs in this process. `torchrun ... X` becomes real processes: two ranks where the
    README has several.
    """
    for old, new in (replace or {}).items():
        text = text.replace(old, str(new))
    words, ranks = text.split(), 0
    if words[0] == "torchrun":
        file = next(i for i, word in enumerate(words) if word.endswith(".py"))
        ranks, words = (
            2 if any(word.startswith("--n") for word in words[1:file]) else 1,
            ["python", *words[file:]],
        )
    assert words[0] == "python", f"not a Python command: {text}"
    words = [*words[1:], *extra]
    return run(*words, ranks=ranks) if ranks else script(*words)
