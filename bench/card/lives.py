"""A folder's life with configs/tiny.yaml: torchrun with DDP, SIGTERM, the same command again,
eval.py, and infer.py against the CPU.

python -m bench.card.lives SYSTEM
"""

import json
import math
import sys
from collections.abc import Iterator
from pathlib import Path

import numpy as np
from PIL import Image

from .commands import TORCHRUN, finish, logged, losses, run, start, wait_for_steps
from .trainings import generate, words_of
from .turns import Result, folder, is_small, run_part, scratch

_EVALUATED = {"lbm": "tapvid_davis.pkl", "stereo": "val", "moge": "", "pi3": "val", "mvdiff": ""}
_EVAL = {"pi3": "--kind tartanair", "mvdiff": "--steps 2"}
_INFER = {
    "lbm": "demo/clip --grid 6 --max_frames 6 --no_video --no-refine",
    "stereo": "demo/left.jpg demo/right.jpg --iters 4 --scale 0.5 --format npz --no-refine",
    "moge": "demo/cup.jpg --resize 200",
    "pi3": "demo/shelf/color --interval 5 --no-refine",
    "mvdiff": "demo/object.png --steps 3",
}
_MOST_DIFFERENCE = 0.01  # between the GPU's default precision and the CPU's float32


def life_part(system: str) -> Result:
    data = generate(system, is_tiny=True)
    stopped, last = _train(system, data)
    _evaluate(system, data)
    difference = _infer(system)
    text = (
        f"stopped at step {stopped}, resumed to {last}; inference {difference:.0e} from the CPU's"
    )
    return {"text": text}


def _check(condition: object, fault: str) -> None:
    if not condition:
        sys.exit(f"error: {fault}")


def _train(system: str, data: Path) -> tuple[int, int]:
    """Returns the step at which SIGTERM stopped the training, and its last one."""
    workspace = scratch() / "run"
    last = 10 if is_small() else 40
    words = [*TORCHRUN, *words_of(system, data, is_tiny=True), f"workspace={workspace}"]
    words += [f"steps={last}", "log_every=1", f"validate_every={last}", f"vis_every={last}"]
    process = start(words, folder() / "train.txt")
    wait_for_steps(process, workspace, 2)
    if process.poll() is not None:
        finish(process, folder() / "train.txt")
    process.terminate()
    _check(process.wait() != 0, "a training that SIGTERM has stopped must not exit with 0")
    stopped, _ = losses(workspace)[-1]
    _check(stopped < last, "the training went on after SIGTERM")

    output = run(words, folder() / "resume.txt")
    _check(f"resumed at step {stopped}" in output, f"the run did not resume at step {stopped}")
    _check("device: cuda" in output, "the run did not use the GPU")
    _check("over NCCL" in output or is_small(), "the run did not use NCCL")
    steps, values = zip(*losses(workspace), strict=True)
    _check(steps == tuple(range(1, last + 1)), f"the log has the steps {steps}")
    _check(all(map(math.isfinite, values)), "a loss is not finite")
    is_scaled = "precision: float16" in output  # whose first steps search for the loss scale
    _check(is_scaled or not logged(workspace)[-1]["train/skipped"], "a step was skipped")
    _check((workspace / "checkpoint" / "best.pt").exists(), "the validation chose no weights")
    return stopped, last


def _evaluate(system: str, data: Path) -> None:
    file = scratch() / "scores.json"
    words = [f"{system}/eval.py", "--checkpoint", scratch() / "run", "--out", file, "--limit", 1]
    words += ["--data", data / _EVALUATED[system], *_EVAL.get(system, "").split()]
    run(words, folder() / "eval.txt")
    scores = list(_numbers(json.loads(file.read_text(encoding="utf-8"))))
    _check(any(scores) and all(map(math.isfinite, scores)), "eval.py gave no finite scores")


def _numbers(value: object) -> Iterator[float]:
    if isinstance(value, float):
        yield value
    if isinstance(value, dict | list):
        for item in value.values() if isinstance(value, dict) else value:
            yield from _numbers(item)


def _infer(system: str) -> float:
    """Returns the largest difference between a result of the GPU and of the CPU."""
    words = [f"{system}/infer.py", *_INFER[system].split(), "--checkpoint", "small"]
    on_cpu = start([*words, "--device", "cpu", "--out", scratch() / "cpu"], folder() / "cpu.txt")
    run([*words, "--out", scratch() / "gpu"], folder() / "infer.txt")
    finish(on_cpu, folder() / "cpu.txt")
    found, expected = (_arrays(scratch() / it, system == "mvdiff") for it in ("gpu", "cpu"))
    _check(expected and found.keys() == expected.keys(), "infer.py wrote other files than on a CPU")
    differences = {name: _difference(found[name], expected[name]) for name in expected}
    name = max(differences, key=lambda name: differences[name])
    fault = f"infer.py's {name} is {differences[name]:.2g} from the CPU's"
    _check(differences[name] <= _MOST_DIFFERENCE, fault)
    return differences[name]


def _arrays(out: Path, with_images: bool) -> dict[str, np.ndarray]:
    """The results in a folder of infer.py."""
    arrays = {file.name: np.load(file) for file in out.rglob("*.npy")}
    for file in out.rglob("*.npz"):
        arrays |= {f"{key} of {file.name}": it for key, it in np.load(file).items()}
    for file in out.rglob("*.png") if with_images else ():
        arrays[str(file.relative_to(out))] = np.array(Image.open(file), float)
    return {name: values for name, values in arrays.items() if values.dtype.kind == "f"}


def _difference(found: np.ndarray, expected: np.ndarray) -> float:
    """Relative to the mean size, and apart from the tenth of the values that differ most: some
    hang on a threshold.
    """
    if found.shape != expected.shape:
        return math.inf
    found, expected = (
        np.nan_to_num(it.astype(float), posinf=0, neginf=0) for it in (found, expected)
    )
    return float(np.quantile(np.abs(found - expected), 0.9) / (np.abs(expected).mean() + 1e-12))


if __name__ == "__main__":
    run_part(life_part)
