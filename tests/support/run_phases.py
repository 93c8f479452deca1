"""Peak GPU memory of each phase of a run, in GB, counted on the imagined GPU.

python tests/support/run_phases.py [NAME ...]      default: all, which takes about 20 minutes
python tests/support/run_phases.py --small [NAME ...]        the recipes with small networks

A name is a recipe of bench/recipes.py, pi3-x, or one of OWN with or without "-lora". "step" is
bench/plan.py's count. The other phases follow it, and include all that it leaves there: "kept".
Of that, "gradients" and "ema" are given apart; "weights" is the size of a file that is scored.
"-": the phase runs no network. "resuming" is a validation of a file.

Where the data decides, lbm validates 100 frames of 256x256 with 256 points, stereo 960x540, and
moge 1024x768; "full HD" is a validation of 1920x1080. Metrics are not counted.
"""

import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

ROOT = Path(__file__).resolve().parents[2]
if __name__ == "__main__":
    sys.path[0] = str(ROOT)

import numpy as np
import torch
from torch import nn

from bench import plan
from bench.bench import _probe_step
from bench.imagined_gpu import Probe, imagined, imagined_ranks, replace, start, to_gpu
from bench.recipes import RECIPES, configured_step, read_config, recipe_words
from common import checkpoint, data, dist, validation
from lbm.eval import MEMORY_SIZE
from mvdiff.augment import compose
from mvdiff.model import sampler
from pi3.dataset import prepare
from pi3.inference.network import predict
from pi3.inference.settings import validation_size
from pi3.training.pi3x_loss import total_loss
from stereo.model import match

# The recipes with networks and batches so small that a CPU counts a step in seconds
SHALLOW = "model.enc_depth=1 model.dec_depth=6 model.head_depth=1"
SMALL = {
    "lbm": "data.frames=2",
    "stereo": "train_iters=1 model.vit_size=vits model.cnn_depths=[1,1,1,1]",
    "moge-v1": "accumulation=1 model.encoder=dinov2_vits14",
    "moge-v2": "accumulation=1 model.encoder.backbone=dinov2_vits14"
    " model.encoder.intermediate_layers=[2,5,8,11] model.scale_head.dims=[384,1024,1]",
    "pi3-lowres": SHALLOW,
    "pi3-highres": f"{SHALLOW} parallel=fsdp",
    "pi3-conf": SHALLOW,
    "mvdiff-image": "batch_size=2 accumulation=1 model.layers_per_block=1",
    "mvdiff-joint": "batch_size=2 accumulation=1 model.layers_per_block=1",
}
GB = 2**30
OWN = {  # the options of docs/planning.md
    "lbm-own": "--config lbm/configs/own.yaml --init official",
    "stereo-own": "--config stereo/configs/own.yaml",
    "moge-v1-own": "--config moge/configs/own.yaml --init v1",
    "moge-v2-own": "--config moge/configs/v2.json --config moge/configs/own.yaml --init vitl",
    "pi3-own": "--config pi3/configs/own.yaml --batch_size 6 --accumulation 4",
    "pi3-own-4": "--config pi3/configs/own.yaml --batch_size 4 --accumulation 6",
    "pi3-x-own": "--config pi3/configs/own.yaml --init x model.network=pi3x --batch_size 4"
    " --accumulation 6 --model.checkpoint_heads",
    "mvdiff-own": "--config mvdiff/configs/own.yaml --init official",
}
COLUMNS = ["step", "previews", "validation", "resuming", "blend", "full HD"]
COLUMNS += ["kept", "gradients", "ema", "weights"]

# ------------------------------------------------------------------------------ forward passes
# {phase: a function that runs the network as that phase does}. options: those of `train_step`

Calls = dict[str, Callable[[], object]]
image = partial(torch.zeros, dtype=torch.uint8)


def lbm(model, cfg, dtype, options: dict) -> Calls:
    def track() -> None:  # three frames of them: the tracker's memory has its full size at once
        video = image(1, 100, 3, 256, 256, device="cuda")
        longer = model.for_inference(cfg.val.memory_size or MEMORY_SIZE[cfg.val.dataset])
        longer.inference(video[:, :3], torch.zeros(1, 256, 3, device="cuda"))

    return {"validation": track}


def stereo(model, cfg, dtype, options: dict) -> Calls:
    def pair(width: int, height: int) -> Callable:
        return partial(match, model, *image(2, 3, height, width), iters=2, dtype=dtype)

    calls = {"validation": pair(960, 540)}
    return calls | {"previews": pair(*cfg.data.image_sizes[0]), "full HD": pair(1920, 1080)}


def moge(model, cfg, dtype, options: dict) -> Calls:
    def infer(width: int, height: int, tokens: int) -> None:
        one = torch.ones(1, device="cuda")  # the search for the focal length would need values
        with mock.patch("moge.model.recover_focal_shift", return_value=(one, one)):
            model.infer(image(3, height, width), num_tokens=tokens)

    fewest, most = options["tokens"]
    side = int(cfg.data.area_range[1] ** 0.5)
    return {
        "previews": partial(infer, side, side, fewest),
        "validation": partial(infer, 1024, 768, most),
        "full HD": partial(infer, 1920, 1080, most),
    }


def pi3(model, cfg, dtype, options: dict) -> Calls:
    @torch.no_grad()
    def validate() -> None:
        width, height = validation_size(cfg)
        shape = (1, cfg.val.image_num)
        batch = {
            "images": image(*shape, height, width, 3),
            "depth": torch.ones(*shape, height, width),
            "intrinsics": torch.eye(3).repeat(*shape, 1, 1),
            "poses": torch.eye(4).repeat(*shape, 1, 1),
            "has_normals": torch.ones(1, dtype=torch.bool),
            "in_metres": torch.ones(1, dtype=torch.bool),
            "sequence": ["random"],
        }
        batch = prepare(data.to_device(batch, torch.device("cuda")), cfg, options["sky"])
        total_loss(predict(model, batch["images"], dtype), batch, cfg.loss, cfg.conf_target)

    return {"validation": validate}


def mvdiff(model, cfg, dtype, options: dict) -> Calls:
    def generate(guidance: float) -> None:
        count = cfg.val.batch_size
        batch = {
            key: value.new_zeros(count, *value.shape[1:], device="cuda")
            for key, value in options["batches"][0].items()
            if isinstance(value, torch.Tensor)
        }
        batch |= compose(batch) | {"seed": np.arange(count)}
        options["frozen"].diffusion.prediction_type = "v_prediction"  # epsilon's check needs values
        sampler(model, options["frozen"], 1, guidance, cfg.val.eta, dtype)(batch)

    calls = {"previews": partial(generate, max(cfg.val.guidance))}
    return calls | {"validation": partial(generate, cfg.val.guidance[0])}


CALLS = {"lbm": lbm, "stereo": stereo, "moge": moge, "pi3": pi3, "mvdiff": mvdiff}

# ------------------------------------------------------------------------------ counting


class MemoryProbe(Probe):
    def note_kernel(self, *args) -> None:
        """Kernels are not counted, which saves time."""


def validation_of(model: nn.Module) -> validation.Validation:
    """One that can score a file and blend once, within `stored_weights`."""
    made = object.__new__(validation.Validation)
    made.model = model
    made.workspace = SimpleNamespace(wait=lambda: True)
    made.log = SimpleNamespace(text=lambda line: None)
    made.cfg = SimpleNamespace(val=SimpleNamespace(keep_within=1))
    made.folder = mock.MagicMock()  # every file exists
    made.scores = {1: {}}
    made._lost = lambda step, name: -1 if name == "own" else 2 * (step == 1)
    return made


def stored_weights(model: nn.Module):
    """A context in which every file holds weights for this model, and ranks exchange nothing."""
    stored = {key: torch.empty(it.shape, dtype=it.dtype) for key, it in model.state_dict().items()}
    return replace(
        [
            (checkpoint, "read", lambda path: {"model": stored}),
            (dist, "from_first", lambda tensors: tensors),
            (dist, "gather", lambda value: [value]),
        ]
    )


def after_step(probe: Probe, model: nn.Module, calls: Calls) -> dict[str, int]:
    """The peak bytes of the phases that score or draw."""
    scoring = validation_of(model)
    extra = {}  # bytes of each call: counting takes long, so a repeated one just allocates them

    def run(call: Callable) -> None:
        if call in extra:
            torch.empty(extra[call], dtype=torch.uint8, device="cuda")
            return
        before, earlier, probe.peak = probe.now, probe.peak, probe.now
        call()
        extra[call] = probe.peak - before
        probe.peak = max(probe.peak, earlier)

    peaks = {}
    with stored_weights(model), probe:
        for phase, call in (calls | {"resuming": calls["validation"]}).items():
            probe.peak = probe.now
            with scoring._evaluating(Path("best.pt") if phase == "resuming" else None):
                run(call)
            peaks[phase] = probe.peak
        probe.peak = probe.now
        scoring.run = lambda share: run(calls["validation"])
        scoring._blend()
    return peaks | {"blend": probe.peak}


def size_of(tensors) -> int:
    probe = Probe()
    probe.hold(tensors)
    return probe.peak


def phases(system: str, words: list[str], gpus: int) -> dict[str, float]:
    """{column: GB} for a command line of SYSTEM/train.py."""
    cfg = read_config(system, words, gpus)
    cfg.accumulation = min(cfg.accumulation, 2)
    tokens = cfg.model.get("num_tokens_range")
    frames = cfg.data.get("frames")
    if system == "lbm":
        cfg.data.frames = 6
    with imagined_ranks(gpus), imagined() as mode:
        step, state, _ = configured_step(system, cfg, "cuda", to_gpu)
        outputs = []  # lbm and pi3 keep the last one, for their previews
        keeping = partial(lambda **options: outputs.append(step()), **step.keywords)
        probe = _probe_step(keeping, state, MemoryProbe())
        found = {"step": probe.peak, "kept": probe.now}
        model = state.ema or state.model
        for tensor in (*model.parameters(), *model.buffers()):
            tensor.fake_mode = mode  # a deep copy has another, and would be counted twice
        weights = [*state.model.parameters(), *state.model.buffers()]
        found["weights"] = size_of(weights)
        found["ema"] = size_of([*weights, *model.parameters(), *model.buffers()]) - size_of(weights)
        found["gradients"] = size_of(it.grad for it in weights if it.grad is not None)
        calls = CALLS[system](model, cfg, state.dtype, step.keywords | {"tokens": tokens})
        found |= after_step(probe, model, calls)
    found = {column: size / GB for column, size in found.items()}
    if system == "lbm":  # a line over the frames, as in plan.py
        short = plan.count(system, words, gpus, cfg.checkpointing, 3)["memory"]
        found["step"] = short + (found["step"] - short) * (frames / 3 - 1)
    return found


def main() -> None:
    start(always=True)
    is_small = "--small" in sys.argv
    commands = {}
    for name, recipe in RECIPES.items():
        words = SMALL[name].split() if is_small else recipe.paper
        commands[name] = recipe.system, [*recipe_words(name), *words], recipe.gpus
    for name, text in {} if is_small else OWN.items():
        words = [str(ROOT / it) if "/" in it else it for it in text.split()]
        commands[name] = name.split("-")[0], words, 1
        commands[f"{name}-lora"] = name.split("-")[0], [*words, "--lora", "8"], 1
    if not is_small:
        commands["pi3-x"] = "pi3", ["--config", str(ROOT / "pi3/configs/train_pi3x.yaml")], 8
    names = [word for word in sys.argv[1:] if word != "--small"] or commands
    if not set(names) <= set(commands):
        sys.exit(f"{__doc__}\nNames: {', '.join(commands)}")
    print(" " * 17 + "".join(f"{column:>11}" for column in COLUMNS))
    for name in names:
        found = phases(*commands[name])
        cells = [f"{found[column]:.2f}" if column in found else "-" for column in COLUMNS]
        print(f"{name:17}" + "".join(f"{cell:>11}" for cell in cells), flush=True)


if __name__ == "__main__":
    main()
