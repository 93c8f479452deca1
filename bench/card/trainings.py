"""A published recipe trains with its defaults under torchrun, on generated data.

python -m bench.card.trainings SYSTEM SECONDS

The result has the time to the first step, the recompilations after it, and the share of a step
that is spent waiting for data. Other parts share the card and the cores meanwhile. The loader works
ahead during the start, so a slow one may show only in a longer run: see --seconds of bench/gpu.py.
"""

import math
import os
import shlex
import time
from pathlib import Path
from statistics import median

from .commands import TORCHRUN, finish, logged, losses, run, start, wait_for_steps
from .turns import Result, clock, folder, is_small, run_part, scratch

_STEPS = 20
# Few generated samples of the published size
SYNTH = {
    "lbm": "--scenes 4 --val_scenes 0 --frames 24 --points 1024 --size 256x256",
    "stereo": "--scenes 4 --val_scenes 0 --size 400x800",
    "moge": "--scenes 4 --val_scenes 0 --size 480x640",
    "pi3": "--scenes 2 --val_scenes 0 --frames 26 --size 240x320",
    "mvdiff": "--scenes 8 --size 256x256",
}
# The published networks from random weights. moge's and pi3's images change their size
RECIPES = {
    "lbm": "--config lbm/configs/default.yaml data.root={data}/movi_f epochs=10000"
    " allow_random_backbone=true",
    "stereo": "--config stereo/configs/default.yaml allow_random_vit=true"
    " data.datasets='[{{name: generated, path: {data}/train}}]'",
    "moge": "--config moge/configs/v2.json allow_random_backbone=true"
    " low_resolution_training_steps=0"  # the number of tokens changes too, as late in the recipe
    " data.datasets='[{{name: generated, path: {data}, label_type: synthetic}}]'",
    "pi3": "--config pi3/configs/train_pi3_highres.yaml data.tartanair.root={data}"
    " data.weights.scannet=0 data.weights.co3d=0 init={data}/../weights/model.pt"
    " val.samples.scannet=0 val.samples.co3d=0 val.samples.tartanair=0"
    " clip_loss=0",  # or random weights would get no gradient
    "mvdiff": "--config mvdiff/configs/image.yaml data.root={data} init={data}/../weights"
    " from_scratch=true val.objects=0 val.train_objects=0",
}
INITIALIZED = ("pi3", "mvdiff")  # from the files of random_weights.py
QUIET = ["data.check=false", "save_every=0", "validate_every=0", "vis_every=0", "log_every=1"]
TINY_DATA = {  # below the generated folder
    "lbm": "data.root={data}/movi_f val.root={data}/tapvid_davis.pkl",
    "stereo": "data.datasets.0.path={data}/train val.datasets.0.path={data}/val",
    "moge": "data.datasets.0.path={data} val.datasets.0.path={data}",
    "pi3": "data.tartanair.root={data} data.tartanair.test_root={data}/val val.samples.tartanair=1",
    "mvdiff": "data.root={data} val.first=false val.steps=2 val.objects=1 val.train_objects=0",
}


def generate(system: str, is_tiny: bool) -> Path:
    """Generates the data for a published recipe, or for configs/tiny.yaml."""
    data = scratch() / "data"
    few = ["--scenes", 4] if system == "mvdiff" else ["--scenes", 4, "--val_scenes", 1]
    options = few if is_tiny else SYNTH[system].split()
    run(["-m", "synth", system, data, "--workers", 2, *options], folder() / "synth.txt")
    return data


def words_of(system: str, data: Path, is_tiny: bool) -> list[str]:
    """The command line of a training, after `python`."""
    if is_tiny:
        options = f"--config {system}/configs/tiny.yaml amp=on {TINY_DATA[system]}"
    else:
        options = RECIPES[system]
    return [f"{system}/train.py", *(word.format(data=data) for word in shlex.split(options))]


def training_part(system: str, seconds: str) -> Result:
    data = generate(system, is_small())
    workspace = scratch() / "run"
    words = [*words_of(system, data, is_small()), *QUIET, f"workspace={workspace}"]
    if system in INITIALIZED and not is_small():
        writing = ["-m", "bench.card.random_weights", system, scratch() / "weights"]
        run(writing, folder() / "weights.txt")
    log = folder() / "train.txt"
    os.environ["TORCH_LOGS"] = "recompiles"
    begin = clock()
    process = start([*TORCHRUN, *words], log)
    wait_for_steps(process, workspace, 1)
    first_step_s = clock() - begin
    at_first_step = _recompilations(log)
    wait_for_steps(process, workspace, 5 if is_small() else _STEPS - 1)
    time.sleep(float(seconds))
    wait_for_steps(process, workspace, len(losses(workspace)) + 1)  # it does not hang
    if process.poll() is not None:
        finish(process, log)
    # It is killed with this part, as its checkpoint would take up to 14 GB
    result = verdict(workspace)
    if "error" in result:
        return result
    return with_pace(result, logged(workspace), first_step_s, _recompilations(log) - at_first_step)


def _recompilations(log: Path) -> int:
    return log.read_bytes().count(b"Recompiling function")


def with_pace(result: Result, rows: list[dict], first_step_s: float, recompilations: int) -> Result:
    """Adds how fast a training began and went on. The median leaves out steps with a pause."""
    waiting = median(row["time/data"] / row["time/step"] for row in rows[1:])
    figures = {"first_step_s": first_step_s, "recompilations": recompilations, "data_wait": waiting}
    text = f"first step after {first_step_s:.0f} s, then {recompilations} recompilations"
    return figures | {"text": f"{result['text']}; {text}; waits {waiting:.0%} for data"}


def verdict(workspace: Path) -> Result:
    """Fails if the loss is not finite, 0, constant or clearly rising, or if no step has counted."""
    rows = losses(workspace)
    if not rows:
        return {"error": "no step was logged"}
    if bad := [step for step, loss in rows if math.isnan(loss)]:
        return {"error": f"the loss was not finite by step {bad[0]}"}
    few = max(1, min(10, len(rows) // 3))
    first = [loss for _, loss in rows[:few]]
    last = [loss for _, loss in rows[-few:]]
    text = f"{rows[-1][0]} steps, loss {median(first):.3g} -> {median(last):.3g}"
    factor = 1.5 if few >= 5 else 4  # fewer rows are noisier
    noise = min(sorted(first)[-2:])  # the highest loss at the start, apart from one spike
    if median(last) > max(factor * median(first), noise):
        return {"error": f"the loss rose: {text}"}
    if median(last) == 0:
        return {"error": f"the loss is 0: {text}"}
    if len(rows) > 1 and len({loss for _, loss in rows[-max(few, 2) :]}) == 1:
        return {"error": f"the loss is constant: {text}"}
    if logged(workspace)[-1].get("train/skipped", 0) >= rows[-1][0]:
        return {"error": f"every step was skipped: {text}"}
    return {"text": text}


if __name__ == "__main__":
    run_part(training_part)
