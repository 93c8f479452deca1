"""How Pi3 saves memory and time: heads that take 32 views at a time, the decoder blocks that keep
their activations, and what infer.py keeps and takes in one pass.
"""

from argparse import Namespace

import numpy as np
import pytest
import runs
import torch
from PIL import Image
from runs import ROOT, difference
from test_pi3_model import images, loss_of

from pi3 import infer
from pi3.inference import chunks
from pi3.model import Pi3, Pi3X

PARTS = {"dim": 16, "depth": 2, "heads": 1}
SIZES = {f"{part}_{key}": it for part in ("enc", "dec", "head") for key, it in PARTS.items()}
SIZES |= {"point_out": 16, "camera_dim": 16, "pos_img_size": 28}


def narrow_pi3x() -> Pi3X:
    return Pi3X(16, 1, (16, 16, 16), conditions=False, **SIZES).eval()


def views_seen_by(module: torch.nn.Module) -> list[int]:
    seen = []
    module.register_forward_pre_hook(lambda _, inputs: seen.append(len(inputs[0])))
    return seen


@pytest.mark.parametrize(
    "build", [lambda: Pi3(train_conf=True, **SIZES), narrow_pi3x], ids=["Pi3", "Pi3X"]
)
def test_without_gradients_heads_take_32_views_and_give_the_same(build):
    model, batch = build().eval(), images(2, 35, 14, 28)
    heads = (model.point_decoder, model.camera_decoder, model.conf_decoder)
    outside = [views_seen_by(head) for head in heads]
    inside = [views_seen_by(head.blocks[0]) for head in heads]
    whole = model(batch)
    with torch.no_grad():
        in_parts = model(batch)
    assert outside == [[70, 70]] * 3 and inside == [[70, 32, 32, 6]] * 3
    torch.testing.assert_close(in_parts, whole, rtol=1e-3, atol=1e-4)


# Rank 0 has more views than a head takes at a time, and rank 1 fewer
SHARDED = f"""
import copy
import torch
from common import dist
from pi3 import train
from pi3.model import Pi3, freeze

def main():
    dist.start(60)
    cfg = train.parse(["parallel=fsdp", "amp=off", "bf16_gradients=false"])
    scenes = [torch.rand(1, views, 3, 14, 28, generator=torch.manual_seed(1)) for views in (70, 3)]
    own = scenes[dist.rank()]
    for stage in (1, 3):
        torch.manual_seed(0)
        model = Pi3(train_conf=True, **{SIZES})
        freeze(model, all_but_conf=stage == 3)
        whole = copy.deepcopy(model)
        train.shard(model, cfg)
        assert train.is_sharded(model)
        with torch.no_grad():
            found, expected = model.eval()(own), whole.eval()(own)
        torch.testing.assert_close(found, expected, rtol=1e-3, atol=1e-4)
        print(f"stage {{stage}} validated")
    model.train()(own)["conf"].mean().backward()
    for scene in scenes:
        (whole.train()(scene)["conf"].mean() / 2).backward()
    found = {{n: p.grad.full_tensor() for n, p in model.named_parameters() if p.requires_grad}}
    expected = {{n: p.grad for n, p in whole.named_parameters() if p.requires_grad}}
    assert {{name.split(".")[0] for name in found}} == {{"conf_decoder", "conf_head"}}
    torch.testing.assert_close(found, expected, rtol=1e-3, atol=1e-5)
    print("stage 3 trained")

dist.run(main)
"""


@pytest.mark.expensive
@pytest.mark.torch_from("2.10")
def test_sharded_ranks_may_have_different_numbers_of_views(tmp_path):
    (tmp_path / "sharded.py").write_text(SHARDED)
    output = runs.run(tmp_path / "sharded.py", ranks=2, timeout=120, PYTHONPATH=str(ROOT))
    for line in ("stage 1 validated", "stage 3 validated", "stage 3 trained"):
        assert output.count(line) == 2


def step_of(**options) -> tuple[dict, list[int]]:
    """The loss and gradients of a step, and the decoder blocks that ran only once."""
    torch.manual_seed(0)
    model = Pi3(**SIZES | {"dec_depth": 6}, **options).train()
    calls = [views_seen_by(block) for block in model.decoder]
    loss = loss_of(model(images()))
    loss.backward()
    results = {name: parameter.grad for name, parameter in model.named_parameters()}
    return results | {"loss": loss.detach()}, [i for i, it in enumerate(calls) if len(it) == 1]


def test_the_global_blocks_are_the_first_to_keep_their_activations():
    expected, kept = step_of(checkpointing=False)
    assert kept == [0, 1, 2, 3, 4, 5]
    order = [1, 3, 5, 0, 2, 4]  # the odd blocks attend to all views
    for count in (0, 2, 4, 7):
        found, kept = step_of(num_dec_blk_not_to_checkpoint=count)
        assert kept == sorted(order[:count]) and difference(found, expected) == []


def test_a_card_of_8_gb_takes_90_views_in_one_pass(monkeypatch):
    with torch.device("meta"):
        model = Pi3(enc_depth=1, dec_depth=2, head_depth=1)  # only the widths count
    free = 5.5 * 2**30  # beside the weights and CUDA's own memory
    monkeypatch.setattr(Pi3, "device", torch.device("cuda"))
    monkeypatch.setattr(infer, "free_memory", lambda _: free)
    args = Namespace(chunk=infer._CHUNK, overlap=6)
    chunk = infer._choose_chunk(args, model, 1000, 504 * 504, torch.bfloat16)
    needed = 41 * 2**20  # for each view, as bench/imagined_gpu.py counts it
    assert 90 <= chunk <= free / (1.15 * needed)


@pytest.mark.parametrize("chunk", [4, 2])
def test_infer_keeps_no_rays(chunk, tmp_path, monkeypatch):
    model, kept = narrow_pi3x(), []
    pixels = np.random.default_rng(0).integers(0, 256, (3, 28, 28, 3), np.uint8)
    (tmp_path / "in").mkdir()
    for number, image in enumerate(pixels):
        Image.fromarray(image).save(tmp_path / f"in/{number}.png")

    def stop_after_predicting(*inputs, **options):
        kept.append(chunks.predict_parts(*inputs, **options))
        raise SystemExit

    monkeypatch.setattr(infer, "load_model", lambda *_: model)
    monkeypatch.setattr(infer, "predict_parts", stop_after_predicting)
    options = f"--checkpoint x --pixel_limit 784 --chunk {chunk} --overlap 1".split()
    runs.call(infer.main, tmp_path / "in", "--out", tmp_path / "out", *options)
    everything = chunks.predict_parts(model, pixels, chunk, 1, None)
    assert everything["rays"].shape == (3, 28, 28, 3)
    assert set(kept[0]) == {"local_points", "camera_poses", "conf"}
    for name, value in kept[0].items():
        np.testing.assert_allclose(value, everything[name], rtol=1e-4, atol=1e-5)
