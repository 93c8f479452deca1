"""The precision of inference: TF32 in pi3's scripts, and the `dtype` of mvdiff's `infer`."""

import numpy as np
import pytest
import torch
from runs import ROOT, generated, run
from test_pi3_memory import SIZES

from mvdiff.weights import load_model

# Prints the switches for products and convolutions in a head of Pi3X, and after the script
PRINTS_SWITCHES = f"""
import sys
from contextlib import suppress
import torch
from pi3 import eval, infer
from pi3.model import Pi3X

def switches():
    return torch.backends.cuda.matmul.allow_tf32, torch.backends.cudnn.allow_tf32

def look(_, inputs):
    seen.append((inputs[0].device.type, switches()))
    raise SystemExit

def load(_, device):
    model = Pi3X(16, 1, (16, 16, 16), conditions=False, **{SIZES}).eval()
    model.point_head.output_block[0].register_forward_pre_hook(look)
    return model.to(device)

infer.load_model = eval.load_model = load
data, images, out = sys.argv[1:]
inferring = [images, "--out", out, "--pixel_limit", "1000"]
for script, words, before in (
    (infer, inferring, False),
    (infer, [*inferring, "--amp", "off"], True),
    (eval, ["--data", data, "--amp", "bf16", "--metrics", "depth"], True),
):
    seen = []
    torch.backends.cudnn.allow_tf32 = before
    sys.argv = ["script", *words, "--checkpoint", "small"]
    with suppress(SystemExit):
        script.main()
    print("switches:", *seen, switches())
"""


@pytest.mark.expensive
def test_only_pi3s_infer_under_amp_uses_tf32_convolutions(tmp_path, tmp_path_factory):
    data = generated(
        tmp_path_factory,
        "pi3",
        *"--scenes 1 --size 48x64 --frames 4 --val_scenes 0 --fov 50 70".split(),
    )
    images = data / "scene000/color"
    output = run("-c", PRINTS_SWITCHES, data, images, tmp_path / "out", gpu="h100")
    assert [line for line in output.splitlines() if line.startswith("switches:")] == [
        "switches: ('cuda', (False, True)) (False, False)",
        "switches: ('cuda', (False, False)) (False, True)",
        "switches: ('cuda', (False, False)) (False, True)",
    ], output


@pytest.mark.expensive
@pytest.mark.parametrize("dtype", [None, torch.bfloat16], ids=str)
def test_mvdiffs_dtype_applies_to_the_unet_in_place_of_the_callers_autocast(dtype):
    networks = load_model("small")
    seen = []
    for part in (networks.unet, networks.frozen.vae.decoder):
        part.conv_in.register_forward_hook(lambda _, __, out: seen.append(out.dtype))
    options = {"steps": 1, "guidance": 1}
    exact = networks.infer(ROOT / "demo/object.png", **options)
    assert set(seen) == {torch.float32}
    seen.clear()
    with torch.autocast("cpu", torch.float16):
        views = networks.infer(ROOT / "demo/object.png", **options, dtype=dtype)
    assert seen[0] == (dtype or torch.float32) and set(seen[1:]) == {torch.float32}
    for name, image in exact.items():
        error = np.abs(np.float32(views[name]) - image).mean()
        assert error < 3 if dtype else error == 0
