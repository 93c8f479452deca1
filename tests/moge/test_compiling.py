"""speed.py: the blocks need no further graphs, and compute what eager code does."""

import copy
import random

import pytest
import torch
from moge_batches import make_batch
from torch._dynamo.testing import CompileCounter

from common.log import Logger
from common.optim import make_ema
from common.skips import Skips
from moge import options, train
from moge.speed import for_training
from moge.training.loss_table import CONFIGS

pytestmark = pytest.mark.torch_from("2.14")  # older compilers lack the settings used here

ENCODER = "{embed_dim: 32, depth: 2, num_heads: 2, img_size: 56}"
STACK = "{dim_in: [%d, %d], dim_res_blocks: [8, 8], dim_out: %s, resamplers: bilinear,"
STACK += " num_res_blocks: 0}"
SMALL = {
    "v1": [
        f"model.encoder_options={ENCODER}",
        "model.intermediate_layers=1",
        "model.dim_proj=8",
        "model.dim_upsample=[8]",
        "model.num_res_blocks=0",
    ],
    "v2": [
        f"model.encoder.encoder_options={ENCODER}",
        "model.encoder.intermediate_layers=1",
        "model.encoder.dim_out=8",
        "model.scale_head.dims=[32,1]",
        "model.neck=" + STACK % (10, 2, "null"),
        "model.points_head=" + STACK % (8, 8, "[null, 3]"),
        "model.normal_head=" + STACK % (8, 8, "[null, 3]"),
        "model.mask_head=" + STACK % (8, 8, "[null, 1]"),
    ],
}


@pytest.fixture(autouse=True)
def fresh_compiler():
    """for_training changes these settings for the rest of the process."""
    import torch._functorch.config

    torch.compiler.reset()
    with (
        torch._dynamo.config.patch(suppress_errors=False, cache_size_limit=8),
        torch._functorch.config.patch(force_non_lazy_backward_lowering=False),
    ):
        yield
    torch.compiler.reset()


def small_run(version: str, *words: str):
    """(model, cfg) of a published recipe, with a tiny network and few patches."""
    small = [*SMALL[version], "model.num_tokens_range=[12,40]", "allow_random_backbone=true"]
    cfg = options.parse(["--config", str(CONFIGS / f"{version}.json"), *small, *words])
    cfg.low_resolution_training_steps = 10  # token counts begin to vary after the ten steps
    for row in cfg.loss.values():
        for term in row.values():
            params = term.get("params") or {}
            if "level" in params:  # of 4, 16 and 64: balls of enough pixels in small images
                params["level"] = params["level"].bit_length()
                params["num_patches"] = params["level"]
            if "align_resolution" in params:
                params["align_resolution"] = 2 + params["align_resolution"] // 4
    torch.manual_seed(0)
    return train.build_model(cfg, {}, Logger("unused")), cfg


def stepper(model, cfg, log, ema=None):
    """Returns take_step(batches, step)."""
    parts = [train.build_optimizer(model, cfg)], torch.amp.GradScaler(enabled=False), Skips(1, log)
    return lambda batches, step: train.train_step(model, batches, *parts, step, 99, cfg, log, ema)


def micro_batch(labels: list[str], height: int, width: int) -> dict:
    _, batch = make_batch(labels, height, width)
    batch["image"] = torch.randint(256, (len(labels), height, width, 3), dtype=torch.uint8)
    return batch | {"position": torch.arange(len(labels)), "bad": []}


def test_a_cpu_compiles_nothing_by_default():
    model, cfg = small_run("v1")
    log = Logger("unused")
    for_training(model, [], cfg, log.text)
    counter = CompileCounter()
    with torch.compiler.set_stance(force_backend=counter):
        stepper(model, cfg, log)([micro_batch(["lidar"], 40, 52)], 0)
    assert (counter.frame_count, log.early_lines) == (0, [])


@pytest.mark.slow
def test_no_new_graph_after_ten_steps():
    counter = CompileCounter()
    draw = random.Random(0)
    for version in ("v1", "v2"):
        model, cfg = small_run(version, "compile=true")
        ema = make_ema(model)
        log = Logger("unused")
        for_training(model, [], cfg, log.text)
        take_step = stepper(model, cfg, log, ema)
        kinds = [label for label, row in cfg.loss.items() if row]
        torch.compiler.reset()
        graphs = [counter.frame_count]
        with torch.compiler.set_stance(force_backend=counter):
            for step in range(14):
                batches = []
                for i in range(8):  # the accumulation of v2.json on eight GPUs
                    height = draw.randint(40, 80)
                    width = round(height * draw.uniform(0.5, 2)) if i else height
                    batches.append(micro_batch(draw.choices(kinds, k=2), height, width))
                if step == 12:
                    batches[0]["depth"][:] = torch.nan
                take_step(batches, step)
                graphs.append(counter.frame_count)
            for other in (ema, copy.deepcopy(model)):  # validation, and a teacher
                other.infer(torch.rand(3, 30, 50))
        assert graphs[0] < graphs[10] == counter.frame_count
        assert log.early_lines == ["compile: on, for the encoder's blocks"]


@pytest.mark.slow
@pytest.mark.timeout(1800)
def test_inductor_agrees_with_eager():
    """The graphs of the first batch also serve the second, which has other sizes."""
    model, cfg = small_run("v2", "compile=true")
    eager = copy.deepcopy(model)
    log = Logger("unused")
    for_training(model, [], cfg, log.text)

    def points_and_gradient(model, image, tokens):
        points = model(image, tokens)["points"]
        gradients = torch.autograd.grad(points.sum(), list(model.backbone.blocks.parameters()))
        return points, torch.cat([gradient.flatten() for gradient in gradients])

    for tokens in (12, 30):
        image = torch.rand(2, 3, 40, 52)
        results = [points_and_gradient(it, image, tokens) for it in (model, eager)]
        for found, wanted in zip(*results, strict=True):
            assert (found - wanted).norm() <= 1e-4 * wanted.norm()
    assert log.early_lines == ["compile: on, for the encoder's blocks"]
