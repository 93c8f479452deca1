"""What keeps networks and losses right inside another program, with its autocast, its training
mode, its casts and its images. docs/python.md states the rules.

The file is identical in all five folders, see tests/project/test_copies.py.
"""

import sys
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import update_wrapper
from pathlib import Path
from typing import Any, ParamSpec, TypeVar

import numpy as np
import torch
from torch import Tensor, nn

_Arguments = ParamSpec("_Arguments")
_Result = TypeVar("_Result")
# Those with autocast
_DEVICES = ("cpu", "cuda", "xpu") if torch.__version__ < "2.5" else ("cpu", "cuda", "mps", "xpu")

if torch.__version__ < "2.4.0.dev0":
    _fault = f"PyTorch 2.4 or newer is required, found {torch.__version__}: upgrade it"
    if Path(sys.argv[0]).name == "plain.py":
        print(f"error: {_fault}", file=sys.stderr)
        sys.exit(2)
    warnings.warn(_fault, stacklevel=1)


def in_float32(function: Callable[_Arguments, _Result]) -> Callable[_Arguments, _Result]:
    """Decorator: turns the caller's autocast off, and casts 16-bit arguments to float32."""

    def wrapper(*args: _Arguments.args, **kwargs: _Arguments.kwargs) -> _Result:
        for device in _DEVICES:
            if torch.is_autocast_enabled(device):
                with torch.autocast(device, enabled=False):
                    return wrapper(*args, **kwargs)  # it may be on for another device too
        args, kwargs = _upcast(args), _upcast(kwargs)
        return function(*args, **kwargs)

    # torch.compile limits the graphs of a code object, so each loss needs its own
    wrapper.__code__ = wrapper.__code__.replace(co_name=getattr(function, "__name__", "loss"))
    update_wrapper(wrapper, function)
    vars(wrapper)["__prepare_scriptable__"] = lambda: function  # what torch.jit.script compiles
    return wrapper


def _upcast(value: Any) -> Any:
    if isinstance(value, Tensor) and value.dtype in (torch.float16, torch.bfloat16):
        return value.float()
    if type(value) is dict:
        return {name: _upcast(item) for name, item in value.items()}
    if type(value) in (list, tuple):
        return type(value)([_upcast(item) for item in value])
    return value


class ExactBuffers(nn.Module):
    """A module whose own buffers follow it to another device, but keep their dtype in a cast."""

    def _apply(self, fn: Callable[[Tensor], Tensor], recurse: bool = True) -> "ExactBuffers":
        before = dict(self.named_buffers(recurse=False))
        super()._apply(fn, recurse)
        for name, exact in before.items():
            moved = self.get_buffer(name)
            if moved.dtype != exact.dtype:
                setattr(self, name, exact.to(moved.device))
        return self


def warn_of_cast(fault: str) -> None:
    """For a network that was cast to a dtype in which it cannot be accurate."""
    if not torch.compiler.is_compiling():
        warnings.warn(f"{fault}: keep the weights in float32 and use autocast", stacklevel=2)


@contextmanager
def eval_mode(model: object) -> Iterator[None]:
    """Eval mode inside the block; afterwards every submodule has the mode that it had before.

    Autocast's cache is off in it: that would hold a second copy of the weights, and one that gives
    the caller no gradient if it was made under no_grad.
    """
    modules = model.modules() if isinstance(model, nn.Module) else []  # or it runs an ONNX file
    training = [module for module in modules if module.training]
    for module in training:
        module.training = False
    was_caching = torch.is_autocast_cache_enabled()
    torch.set_autocast_cache_enabled(False)
    try:
        yield
    finally:
        for module in training:
            module.training = True
        torch.set_autocast_cache_enabled(was_caching)


def image_tensor(
    image: Tensor | np.ndarray, device: torch.device, white: int = 255, batches: bool = False
) -> Tensor:
    """An argument of `infer` as (3, H, W) in 0..white: float32, or uint8 if it already fits.

    image: an array (H, W, 3) in 0..255, or a tensor (3, H, W), uint8 or float in 0..1; a single
    channel is repeated. batches: a tensor may also be (B, 3, H, W), and then stays a batch.
    """
    pixels, given_white = _checked(image, (3, 1), batches)
    pixels = pixels.to(device)
    if pixels.dtype == torch.uint8 and white == 255:
        return pixels
    pixels = pixels.float()
    if given_white != white:
        pixels = pixels * 255 if white == 255 else pixels / 255
    return pixels


def image_array(image: Tensor | np.ndarray, alpha: bool = False) -> np.ndarray:
    """The same as an array (H, W, 3) uint8. alpha: it may have an alpha channel, which is kept."""
    pixels, white = _checked(image, (4, 3, 2, 1) if alpha else (3, 1), batches=False)
    if pixels.dtype != torch.uint8:
        pixels = pixels.float() * (255 / white)
        pixels = pixels.round().clamp(0, 255).byte()
    return pixels.permute(1, 2, 0).cpu().numpy()


def as_array(image: Any, mode: str = "RGB") -> Any:
    """A PIL image of 8 bits as an array, in that mode; anything else as it is."""
    if not hasattr(image, "getbands"):
        return image
    return np.array(image if image.mode.startswith(("I", "F")) else image.convert(mode))


def _checked(
    image: Tensor | np.ndarray, channels: tuple[int, ...], batches: bool
) -> tuple[Tensor, int]:
    """An image with its channels first, and the value of white in it."""
    if isinstance(image, Tensor):
        is_image = image.ndim == 3 or (batches and image.ndim == 4)
        if not is_image or image.shape[-3] not in channels:
            layout = f"({channels[0]}, H, W)" + (" or (B, 3, H, W)" if batches else "")
            raise ValueError(f"an image tensor has shape {tuple(image.shape)}, expected {layout}")
        pixels = image.detach()
        white = 1 if image.is_floating_point() else 255
    else:
        image = as_array(image, "RGBA" if 4 in channels else "RGB")
        array = np.require(image, requirements=["C", "W"])  # contiguous and writable, for torch
        if array.ndim != 3 or array.shape[-1] not in channels:
            layout = f"(H, W, {channels[0]})"
            raise ValueError(f"an image array has shape {array.shape}, expected {layout}")
        if min(array.strides) < 0:  # a reversed axis of length 1 counts as contiguous
            array = array.copy()
        pixels = torch.from_numpy(array).permute(2, 0, 1)
        white = 255
    if pixels.dtype != torch.uint8:
        _check_range(pixels, white)
    if pixels.shape[-3] == 1:
        pixels = pixels.repeat_interleave(3, dim=-3)
    return pixels, white


def _check_range(pixels: Tensor, white: int) -> None:
    """Warn of values that cannot be in 0..white. Noise and bicubic resizing overshoot a little."""
    low, high = torch.stack(pixels.float().aminmax()).tolist()
    if not -0.3 * white <= low <= high <= 1.5 * white:
        fault = f"has values far outside 0..{white}"
    elif white == 255 and 0 < max(-low, high) < 3:
        fault = "seems to be in 0..1, or normalised"
    else:
        return
    expected = "arrays and uint8 tensors in 0..255, float tensors in 0..1"
    warnings.warn(f"an image {fault}; infer expects {expected}", stacklevel=4)
