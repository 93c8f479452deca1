"""Export a trained MoGe as an ONNX file, for images of any size or of one size.

python moge/export.py --checkpoint model.pt --out model.onnx
python moge/export.py --checkpoint model.pt --out model.onnx --size 480 640 --num_tokens 1800

infer.py --onnx model.onnx runs it. docs/onnx.md describes its inputs and outputs.
"""

import math
import sys
from functools import partial
from importlib.util import spec_from_file_location
from pathlib import Path

if __spec__ is None or not __spec__.parent:  # a script: import from the folder above
    sys.path[0] = str(Path(__file__).resolve().parents[1])
    __package__ = Path(__file__).resolve().parent.name
    __spec__ = spec_from_file_location(f"{__package__}.export", __file__)

import torch
from torch import Tensor, nn

from common import config, dist
from common.tools.onnx import OnnxFile, check_out, export
from common.weights import NAMES, tell_weights

from .model import PATCH, MoGe, MoGeV1, MoGeV2
from .nets.dinov2 import DINOv2
from .weights import file_of, load_model, tell_tokens

INNER = {"v1": "canvas", "v2": "grid"}  # what the size is called at which a version sees images
_ATTRIBUTES = ("version", "num_tokens_range", "mask_threshold")  # stored as metadata
# Largest differences from PyTorch, absolute and relative; a random ViT-L has 5e-5
LIMITS = {"points": (1e-3, 1e-3), "mask": (1e-3, 0), "normal": (1e-3, 0)}
LIMITS |= {"metric_scale": (1e-3, 1e-3)}


def dinov2_of(model: MoGe) -> DINOv2:
    if not isinstance(model.backbone, DINOv2):
        raise ValueError("a model with a timm encoder cannot be exported: run it in PyTorch")
    return model.backbone


class AnySize(nn.Module):
    """Images (B, 3, H, W) in 0..1 -> outputs in LIMITS. inner: any tensor of shape `inner_size`."""

    def __init__(self, model: MoGe):
        super().__init__()
        self.model = model
        encoder = dinov2_of(model)
        if encoder.interpolate_offset:  # without registers
            encoder.interpolate_pos_embed = partial(position_embedding, encoder)

    def forward(self, image: Tensor, inner: Tensor) -> dict[str, Tensor]:
        small = self.model.resize(image, inner.shape)
        out = self.model.maps(small, inner.shape, image.shape[-2:])
        return {name: out[name] for name in LIMITS if name in out}


class OneSize(nn.Module):
    """The same for one size, resized by two matrices: TensorRT has no resize with antialiasing."""

    def __init__(self, model: MoGe, size: tuple[int, int], num_tokens: int):
        super().__init__()
        self.model = model
        self.size = size
        self.inner = model.inner_size(size, num_tokens)
        height, width = size
        rows, columns = torch.eye(height), torch.eye(width)  # an image for each row, and column
        patch = PATCH if model.version == "v1" else 1
        rows = model.resize(rows.view(height, 1, height, 1), (self.inner[0], patch))
        columns = model.resize(columns.view(width, 1, 1, width), (patch, self.inner[1]))
        self.register_buffer("rows", rows[:, 0, :, 0].mT.contiguous())  # (h, H)
        self.register_buffer("columns", columns[:, 0, 0].contiguous())  # (W, w)
        encoder = dinov2_of(model)
        grid = (self.rows.shape[0] // PATCH, self.columns.shape[1] // PATCH)
        position = encoder.interpolate_pos_embed(*grid).detach()
        encoder.interpolate_pos_embed = lambda height, width: position

    def forward(self, image: Tensor) -> dict[str, Tensor]:
        out = self.model.maps(self.rows @ image @ self.columns, self.inner, self.size)
        return {name: out[name] for name in LIMITS if name in out}


def position_embedding(encoder: DINOv2, height: int, width: int) -> Tensor:
    """`DINOv2.interpolate_pos_embed` without registers, which ONNX cannot resize at run time."""
    side = math.isqrt(encoder.pos_embed.shape[1] - 1)
    grid = encoder.pos_embed[0, 1:].unflatten(0, (side, side)).permute(2, 0, 1)  # (D, side, side)
    rows = bicubic_matrix(height, side, encoder.interpolate_offset)
    columns = bicubic_matrix(width, side, encoder.interpolate_offset)
    grid = rows @ grid @ columns.mT
    return torch.cat([encoder.pos_embed[:, :1], grid.flatten(1).mT[None]], 1)


def bicubic_matrix(length: int, side: int, offset: float) -> Tensor:
    """The matrix (length, side) that resizes a line of `side` values to `length`."""
    place = (torch.arange(length) + 0.5) * (side / (length + offset)) - 0.5
    taps = place.floor()[:, None] + torch.arange(-1, 3)  # (length, 4)
    distance = (place[:, None] - taps).abs()
    near = (1.25 * distance - 2.25) * distance**2 + 1
    far = -0.75 * (((distance - 5) * distance + 8) * distance - 4)
    weights = torch.where(distance <= 1, near, far)
    column = taps.clamp(0, side - 1)[..., None] == torch.arange(side)  # the border repeats
    return (weights[..., None] * column).sum(1)


class OnnxMoGe(MoGe):
    """A file of this script in place of a network. One for a single size ignores `num_tokens`."""

    device = torch.device("cpu")

    def __init__(self, path: str | Path, device: str | torch.device | None = None):
        file = OnnxFile(path, device=device)
        ranks = (4,) if file.about.get("size") else (4, 2)
        file.require("moge", ranks, ["points"], (*_ATTRIBUTES, "size"))
        super().__init__("linear", file.about["num_tokens_range"])
        self.file = file
        self.version = file.about["version"]
        self.mask_threshold = file.about["mask_threshold"]
        self.kind = MoGeV1 if self.version == "v1" else MoGeV2
        if any(slot.name == "metric_scale" for slot in file.session.get_outputs()):
            self.scale_head = nn.Identity()  # tells the scripts that lengths are in metres

    def forward(self, image: Tensor, num_tokens: int) -> dict[str, Tensor]:
        if self.file.about["size"]:
            return self.file(image)
        size = self.kind.inner_size(image.shape[-2:], num_tokens)
        return self.file(image, torch.zeros(size))


def main() -> None:
    parser = config.parser(__doc__)
    add = parser.add_argument
    add("--checkpoint", required=True, help=NAMES)
    add("--out", required=True, type=Path, help="output file, *.onnx")
    words = "export for images of this size only"
    add("--size", type=config.number(int, PATCH), nargs=2, metavar=("H", "W"), help=words)
    words = "patches per image: fixed with --size, otherwise the file's default; default: maximum"
    add("--num_tokens", type=config.number(int, 4), help=words)
    args = parser.parse_args()
    check_out(args.out, file_of(args.checkpoint))
    model = load_model(args.checkpoint)
    tell_weights(file_of(args.checkpoint))
    tell_tokens(model, args.num_tokens)
    export_model(model, args.out, args.size, args.num_tokens, str(args.checkpoint))


def export_model(
    model: MoGe,
    path: Path,
    size: tuple[int, int] | None = None,
    num_tokens: int | None = None,
    checkpoint: str = "",
) -> None:
    """Write a network's file. size, num_tokens: as on the command line."""
    model = model.eval().requires_grad_(False)
    about = {"checkpoint": Path(checkpoint).name, "size": size}
    about |= {key: getattr(model, key) for key in _ATTRIBUTES}
    low, high = model.num_tokens_range
    tokens = about["num_tokens"] = num_tokens or high
    if size:
        other = {"image": torch.rand(1, 3, *size)}
        checks = [(other, model(other["image"], tokens))]
        graph = OneSize(model, tuple(size), tokens)
        inputs = {"image": torch.rand(2, 3, *size)}
        free = {"image": {0: "batch"}}
    else:
        about["num_tokens_range"] = (min(low, tokens), tokens)  # `infer` defaults to the upper end
        inner = INNER[model.version]
        image = torch.rand(1, 3, 150, 100)
        other = {"image": image, inner: torch.zeros(model.inner_size((150, 100), tokens))}
        checks = [(other, model(image, tokens))]
        graph = AnySize(model)
        grid = torch.zeros(model.inner_size((120, 160), low))
        inputs = {"image": torch.rand(2, 3, 120, 160), inner: grid}
        free = {"image": {0: "batch", 2: "height", 3: "width"}}
        free[inner] = {0: f"{inner}_height", 1: f"{inner}_width"}
    export(path, graph, inputs, free, checks, LIMITS, about)


if __name__ == "__main__":
    dist.run(main)
