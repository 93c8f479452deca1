"""Export a trained LBM as an ONNX file that tracks points from one frame to the next.

python lbm/export.py --checkpoint lbm.pt --out lbm.onnx

infer.py --onnx lbm.onnx runs it. docs/onnx.md describes its inputs and outputs.
"""

import sys
from collections.abc import Iterable, Iterator
from importlib.util import spec_from_file_location
from pathlib import Path

if __spec__ is None or not __spec__.parent:  # a script: import from the folder above
    sys.path[0] = str(Path(__file__).resolve().parents[1])
    __package__ = Path(__file__).resolve().parent.name
    __spec__ = spec_from_file_location(f"{__package__}.export", __file__)

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from common import config, dist, settings
from common.tools.onnx import OnnxFile, check_out, export
from common.weights import NAMES, tell_weights

from .inference.network import check_memory
from .model import LBM, MEMORY, at_frame, at_queries, closeness, encode
from .nets.backbone import sample_tokens, shrunk
from .nets.cells import rescale
from .nets.transformer import Memory, empty_memory
from .weights import file_of, load_model

STATE = ("token", "collision", "stream", "ignore")
# Largest differences from PyTorch, absolute and relative, in the order of the outputs
LIMITS = {"points": (1e-3, 0), "visible": (0, 0), "uncertainty": (1e-5, 0)}
LIMITS |= dict.fromkeys(("next_token", "next_collision", "next_stream"), (1e-4, 1e-4))
LIMITS["next_ignore"] = (0, 0)


class GatherForBag(TorchFunctionMode):
    """Write embedding_bag, which becomes a loop that onnxruntime refuses, as a gather and a sum."""

    def __torch_function__(self, function, types, args=(), kwargs=None):
        if function is not F.embedding_bag:
            return function(*args, **(kwargs or {}))
        rows, table = args
        rows = rows.long()  # ONNX's GatherND takes no int32
        return (table[rows] * kwargs["per_sample_weights"][..., None]).sum(1)


class Graph(nn.Module):
    """One frame of a video. N points, M frames of memory, C width.

    frame (1, 3, H, W), RGB 0..255, of any size. The `new` (N,) bool points are looked up at
    `queries` (N, 2), pixels; the others need there the last frame's points for a spatial penalty.
    The state is the last frame's: token (N, C), collision and stream (N, M, C), ignore (N, M) bool.

    Returns points (N, 2), visible (N,) bool, uncertainty (N,), and the next state.
    """

    def __init__(self, model: LBM):
        super().__init__()
        self.model = model

    def forward(
        self,
        frame: Tensor,
        queries: Tensor,
        new: Tensor,
        token: Tensor,
        collision: Tensor,
        stream: Tensor,
        ignore: Tensor,
    ) -> dict[str, Tensor]:
        model = self.model
        size = frame.shape[-2:]
        features = model.backbone(F.interpolate(frame, model.input_size, mode="bilinear"))
        places = queries
        queries = at_frame(0, rescale(places, size, model.input_size))
        here = sample_tokens(features[:, None], queries[None], model.input_size)[0]
        token = torch.where(new[:, None], here, token)
        memory = Memory(collision[None], stream[None], (ignore | new[:, None])[None])
        asked = torch.ones_like(new)[None]
        prior = closeness(queries[None, :, 1:], model.input_size, model.spatial_penalty)
        out, memory = model.transformer(token[None], encode(features), memory, asked, prior=prior)
        out = at_queries(model.report(out, size), places[None], new[None])
        state = (token, *(value[0] for value in memory))
        following = {f"next_{name}": value for name, value in zip(STATE, state, strict=True)}
        return {name: value[0] for name, value in out.items()} | following


def empty_state(points: int, memory_size: int, dim: int) -> dict[str, Tensor]:
    """The state before the first frame."""
    token = torch.zeros(1, points, dim)
    state = (token, *empty_memory(token, memory_size, token.dtype))
    return {name: value[0] for name, value in zip(STATE, state, strict=True)}


class OnnxLBM:
    """A file of this script in the place of a network, for `track`."""

    device = torch.device("cpu")

    def __init__(self, path: str | Path, device: str | torch.device | None = None):
        self.file = OnnxFile(path, device=device)
        self.file.require("lbm", (4, 2, 1, 2, 3, 3, 2), list(LIMITS), ("memory_size", "embed_dim"))

    def follow(
        self, frames: Iterable[Tensor], queries: Tensor, spatial_penalty: float | None = None
    ) -> Iterator[dict[str, Tensor]]:
        """See `LBM.follow`; of one video."""
        if spatial_penalty is not None:
            raise ValueError("--spatial_penalty needs --checkpoint; it does not work with --onnx")
        about = self.file.about
        state = empty_state(queries.shape[1], about["memory_size"], about["embed_dim"])
        places = queries[0, :, 1:]
        for i, frame in enumerate(frames):
            new = queries[0, :, 0] == i
            places = torch.where(new[:, None], queries[0, :, 1:], places)
            small = shrunk(frame, about.get("input_size", frame.shape[-2:]))
            zoom = torch.tensor([small.shape[3] / frame.shape[3], small.shape[2] / frame.shape[2]])
            out = self.file(small.float(), places * zoom, new, *state.values())
            out["points"] = out["points"] / zoom
            state = {name: out[f"next_{name}"] for name in STATE}
            found = {name: out[name][None] for name in ("points", "visible", "uncertainty")}
            found = at_queries(found, places[None], new[None])  # older files do not know this
            places = found["points"][0]
            yield found


def example(model: LBM, points: int, height: int, width: int) -> dict[str, Tensor]:
    """Inputs of a video's second frame, in which half of the points are new."""
    inputs = {
        "frame": 255 * torch.rand(1, model.in_channels, height, width),
        "queries": torch.rand(points, 2) * torch.tensor([width, height]),
        "new": torch.ones(points, dtype=torch.bool),
    }
    state = empty_state(points, model.memory_size, model.embed_dim)
    out = Graph(model)(*inputs.values(), *state.values())
    inputs["new"] = torch.arange(points) % 2 == 0
    return inputs | {name: out[f"next_{name}"] for name in STATE}


def export_model(model: LBM, path: Path, checkpoint: str = "") -> None:
    """Write a network's file, for any number of points and frames of any size."""
    graph = Graph(model.eval().requires_grad_(False))
    height, width = model.input_size
    inputs = example(model, 10, height, width)
    other = example(model, 25, height // 2, width)
    checks = [(other, graph(*other.values()))]
    free = {name: {0: "points"} for name in ("queries", "new", *STATE)}
    free["frame"] = {2: "height", 3: "width"}
    about = {
        "checkpoint": Path(checkpoint).name,
        "input_size": model.input_size,
        "memory_size": model.memory_size,
        "embed_dim": inputs["token"].shape[1],
        "vis_threshold": model.transformer.visibility_threshold,
    }
    with GatherForBag():
        export(path, graph, inputs, free, checks, LIMITS, about)


def main() -> None:
    parser = config.parser(__doc__)
    add = parser.add_argument
    add("--checkpoint", required=True, help=NAMES)
    add("--out", required=True, type=Path, help="output file, *.onnx")
    positive = config.number(int, 1)
    words = f"past frames that each point remembers; default: from the checkpoint, or {MEMORY}"
    add("--memory_size", type=positive, help=words)
    add("--vis_threshold", type=config.number(float, 0, 1), help="minimum visibility probability")
    args = parser.parse_args()
    check_out(args.out, file_of(args.checkpoint))
    model = load_model(args.checkpoint, msda="torch")
    tell_weights(file_of(args.checkpoint))
    print(settings.describe({"memory_size": MEMORY}, model.inference_settings, vars(args)))
    if model.inference_settings.get("refine"):
        print("OpenCV refinement is not exported: pass --refine to infer.py --onnx")
    memory_size = args.memory_size or model.default_memory_size
    check_memory(model.embed_dim, memory_size, model.device)
    model = model.with_memory_size(memory_size)
    if args.vis_threshold is not None:
        model.transformer.visibility_threshold = args.vis_threshold
    export_model(model, args.out, str(args.checkpoint))


if __name__ == "__main__":
    dist.run(main)
