"""A published network's inference, from arrays to arrays as in its infer.py: compared, then timed.

python -m bench.card.inferences SYSTEM [VIEWS]
"""

from collections.abc import Callable
from functools import partial
from typing import Any

import cv2
import numpy as np
import torch
from torch import nn

from common import config, dist
from common.data import stack, to_device
from lbm import speed as lbm_speed
from lbm import weights as lbm_weights
from lbm.model import LBM
from moge import speed as moge_speed
from moge import weights as moge_weights
from mvdiff import speed as mvdiff_speed
from mvdiff import weights as mvdiff_weights
from mvdiff.inference.inputs import read_input
from mvdiff.inference.settings import PRED_TYPES
from mvdiff.model import Frozen, UNet, sampler
from mvdiff.nets.camera import VIEWS, camera_angles, camera_vectors
from mvdiff.nets.clip import CLIPVision
from mvdiff.nets.diffusion import Diffusion
from mvdiff.nets.vae import AutoencoderKL
from mvdiff.weights import Networks
from pi3 import speed as pi3_speed
from pi3 import weights as pi3_weights
from pi3.inference.chunks import predict_parts
from pi3.model import Pi3
from stereo import speed as stereo_speed
from stereo import weights as stereo_weights
from stereo.inference.network import predictor
from stereo.model import FoundationStereo

from .comparing import Values, compare, plain_kernels, sample_of
from .processes import ROOT
from .timing import free_gpu, measure, write_profile
from .turns import Result, alone, folder, hand_in, is_small, run_part

Dtype = torch.dtype | None
# The network, and a function that runs it. If its argument is true, that may do less work
Inference = tuple[nn.Module, Callable[[bool], dict[str, Any]]]


def lbm(device: torch.device, dtype: Dtype) -> Inference:
    """256 points through 48 frames of 512x384."""
    with device:
        model = lbm_weights.load_model("small", device) if is_small() else LBM().eval()
    count, grid = (4, 2) if is_small() else (48, 16)
    height, width = model.input_size
    whole = _texture(height + count, width + 2 * count)
    frames = [whole[t : t + height, 2 * t : 2 * t + width].copy() for t in range(count)]
    model = lbm_speed.for_inference(model, device, dtype)

    def run(is_brief: bool) -> dict[str, Any]:
        with torch.autocast("cuda", dtype, enabled=dtype is not None):
            found = model.infer(frames[:6] if is_brief else frames, grid)
        return {name: found[name][-1] for name in ("tracks", "uncertainty")}

    return model, run


def stereo(device: torch.device, dtype: Dtype) -> Inference:
    """A pair of 640x480 in a folder of such pairs, with 32 iterations and 416 disparities."""
    with device:
        model = stereo_weights.load_model("small", device) if is_small() else _published_stereo()
    height, width, iters = (64, 96, 2) if is_small() else (480, 640, 32)
    whole = _texture(height, width + 16)
    left, right = whole[:, :width].copy(), whole[:, 16:].copy()
    model = stereo_speed.for_inference(model, device, dtype)
    match = predictor(model, iters, dtype, signed=True)

    def run(is_brief: bool) -> dict[str, Any]:
        for _ in range(3 if is_brief else 0):  # other pairs come first
            match(left[::-1].copy(), right[::-1].copy(), None)
        return {"disparity": match(left, right, None)}

    return model, run


def _published_stereo() -> FoundationStereo:
    return FoundationStereo(vit_size="vitl", max_disp=416).eval()


def moge(device: torch.device, dtype: Dtype) -> Inference:
    """MoGe-2 ViT-L with normals, on an image of 640x480."""
    section = config.read(ROOT / "moge/configs/v2.json")["model"]
    with device:
        model = (
            moge_weights.load_model("small", device) if is_small() else moge_weights.build(section)
        )
    image = _texture(48, 64) if is_small() else _texture(480, 640)
    options = {"num_tokens": 12 if is_small() else None, "use_fp16": False, "dtype": dtype}
    model = moge_speed.for_inference(model, device, dtype)

    def run(is_brief: bool) -> dict[str, Any]:
        if not is_brief:
            return model.infer(image, **options)
        out = {}  # random weights predict no camera, so compare what comes before the fit of one
        with model.register_forward_hook(lambda _, __, found: out.update(found)):
            model.infer(image, **options)
        return out

    return model.eval(), run


def pi3(device: torch.device, dtype: Dtype, views: str) -> Inference:
    """So many views of 504x378 at once. At most 16 are compared, as float32 is slow."""
    with device:
        model = (
            pi3_weights.load_model("small", "cuda") if is_small() else Pi3(train_conf=True).eval()
        )
    count, height, width = (2, 28, 42) if is_small() else (int(views), 378, 504)
    whole = _texture(height, width + count)
    images = np.stack([whole[:, view : view + width] for view in range(count)])
    model = pi3_speed.for_inference(model, device, dtype)

    def run(is_brief: bool) -> dict[str, Any]:
        chosen = images[:16] if is_brief else images
        return predict_parts(model, chosen, 1000, 6, dtype, with_points=False, with_rays=False)

    return model, run


def mvdiff(device: torch.device, dtype: Dtype) -> Inference:
    """Twelve views of an object at 256x256, in 50 steps with guidance. Five steps are compared."""
    with device:
        unet, frozen = (
            mvdiff_weights.load_model("small", None, "cuda") if is_small() else _wonder3d()
        )
    unet, frozen = mvdiff_speed.for_inference(Networks(unet, frozen), device, dtype)
    side = unet.sample_size * frozen.vae.stride
    picture = np.dstack([_texture(side, side), np.zeros((side, side), np.uint8)])
    picture[side // 8 : -side // 8, side // 8 : -side // 8, 3] = 255
    sample = read_input(picture, side, frozen.image_encoder.image_size, 1.0, 3 * side // 4, False)
    camera = camera_vectors(camera_angles("front", VIEWS), PRED_TYPES["joint"])
    batch = stack([sample | {"camera": camera, "seed": 42}])

    def run(is_brief: bool) -> dict[str, Any]:
        steps = 1 if is_small() else 5 if is_brief else 50
        generate = sampler(unet, frozen, steps, 3.0, 1.0, dtype)
        return {"views": generate(to_device(batch, device)).cpu()}

    return unet, run


def _wonder3d() -> tuple[UNet, Frozen]:
    return UNet().eval(), Frozen(AutoencoderKL(), CLIPVision(), Diffusion())


def _texture(height: int, width: int) -> np.ndarray:
    """An image (H, W, 3) uint8 with detail at several scales."""
    rng = np.random.default_rng(0)
    image = np.zeros((height, width, 3), np.float32)
    for cell in (3, 8, 24):
        noise = rng.random((height // cell + 2, width // cell + 2, 3), np.float32) - 0.5
        image += cv2.resize(noise, (width, height), interpolation=cv2.INTER_CUBIC)
    return (128 + 150 * image).clip(0, 255).astype(np.uint8)


_INFERENCES: dict[str, Callable[..., Inference]] = {
    "lbm": lbm, "stereo": stereo, "moge": moge, "pi3": pi3, "mvdiff": mvdiff,
}  # fmt: skip


def inference_part(system: str, *options: str) -> Result:
    device = dist.local_device()
    dtype = dist.inference_dtype("on", device)

    def build(dtype: Dtype) -> Inference:
        torch.manual_seed(0)
        return _INFERENCES[system](device, dtype, *options)

    with plain_kernels():
        exact = _record(build(None))
        plain = _record(build(dtype))
    fast = _record(build(dtype))
    free_gpu()
    result = compare(exact, plain, fast, ignored=0.5 if system == "lbm" else 0.0)
    hand_in(result)

    with alone():
        _, run = build(dtype)
        free_gpu()
        figures, recorded = measure(partial(run, False), warm_ups=3 if system == "stereo" else 0)
        del _, run
        free_gpu()
    return result | figures | write_profile(recorded, folder() / "profile.txt")


def _record(inference: Inference) -> Values:
    _, run = inference
    return {f"outputs/{name}": sample_of(torch.as_tensor(it)) for name, it in run(True).items()}


if __name__ == "__main__":
    run_part(inference_part)
