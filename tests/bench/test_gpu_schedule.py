"""The scheduler of `make gpu` with the real parts' memory claims, on a simulated clock."""

import signal
from types import SimpleNamespace

import pytest

from bench import gpu
from bench.card import processes
from bench.recipes import MEASURED

H200 = processes.Machine(at_once=12, card_gib=132, is_small=False)
# Seconds of compiling, measured beside other jobs. pi3-conf and mvdiff-joint were not compiled then
COMPILING = {
    "lbm": 126, "stereo": 148, "moge-v1": 0, "moge-v2": 0, "pi3-lowres": 56, "pi3-highres": 41,
    "pi3-conf": 56, "mvdiff-image": 175, "mvdiff-joint": 175,
}  # fmt: skip
STARTING = 40  # an allowance for imports, building the networks and the comparison with float32


def durations(name: str) -> tuple[float, float]:
    """A part's seconds beside the others, and in its turn."""
    kind, _, subject = name.partition(", CUDA")[0].partition(" ")
    if kind in ("life", "tests"):
        return {"life": 120, "tests": 240}[kind], 0
    if kind == "train":
        recipe = gpu._TRAINED[subject]
        step = MEASURED["parts"][f"step {recipe}"]["ours"]["s"]
        return STARTING + COMPILING[recipe] + 20 * step, 0
    call = MEASURED["parts"][f"{kind} {subject}"]["ours"]["s"]
    return STARTING + (COMPILING[subject] if kind == "step" else 0), 8 + 6 * call


class Job:
    """A part's process, which works as the simulated clock advances."""

    def __init__(self, name, part, folder):
        self.part, self.folder = part, folder
        self.beside, self.alone = durations(name)
        self.is_paused = self.has_turn = False
        self.stdin = SimpleNamespace(write=lambda _: setattr(self, "has_turn", True))

    def work(self, seconds):
        if self.is_paused:
            return
        self.beside -= seconds
        self.alone -= seconds * self.has_turn
        if self.beside <= 0 < self.alone:
            (self.folder / "waiting").touch()

    def gib(self):
        if self.has_turn:
            return self.part.timed_gib
        return self.part.gib if self.beside > 0 else 1

    def poll(self):
        return 0 if self.beside <= 0 and self.alone <= 0 else None


@pytest.fixture
def make_gpu(tmp_path_factory, monkeypatch):
    """A function that runs what `results` lacks for so many minutes, and adds to them."""
    parts = gpu.all_parts(0)
    clock = SimpleNamespace(now=0.0)
    jobs = {}

    def sleep(_):
        assert sum(job.gib() for job in jobs.values()) <= H200.card_gib
        if any(job.has_turn for job in jobs.values()):
            assert sum(not job.is_paused for job in jobs.values()) == 1
        clock.now += 1
        for job in jobs.values():
            job.work(1)

    def start(part, folder, scratch, _):
        folder.mkdir()
        (name,) = (name for name in parts if parts[name] == part)
        jobs[str(scratch)] = Job(name, part, folder)
        return processes._Running(part, jobs[str(scratch)], folder, scratch)

    def finish(it):
        return {"error": "ended"} if jobs.pop(str(it.scratch)).poll() is None else {"text": "fine"}

    def pause(_, scratch, number):
        jobs[scratch].is_paused = number == signal.SIGSTOP

    time = SimpleNamespace(monotonic=lambda: clock.now, sleep=sleep)
    fakes = {"time": time, "_start": start, "_finish": finish, "signal_marked": pause}
    for name, fake in fakes.items():
        monkeypatch.setattr(processes, name, fake)

    def make_gpu(results: dict, minutes: float) -> dict:
        left = gpu.still_to_run(parts, results)
        out = tmp_path_factory.mktemp("run")
        return results | dict(processes.run(left, out, 60 * minutes - gpu._ENDING, H200))

    return make_gpu


def test_five_minutes_give_the_inferences_and_some_steps(make_gpu):
    results = make_gpu({}, minutes=5)
    assert {name for name in gpu.all_parts(0) if name.startswith("infer")} <= results.keys()
    assert sum(name.startswith("step") for name in results) >= 2
    assert all(result == {"text": "fine"} for result in results.values())


def test_three_runs_give_every_result_and_end_no_part_for_waiting(make_gpu):
    results = {}
    for _ in range(3):
        results = make_gpu(results, minutes=9)
        print(len(results), sorted(results))
        assert all(result == {"text": "fine"} for result in results.values())
    assert results.keys() == gpu.all_parts(0).keys()
