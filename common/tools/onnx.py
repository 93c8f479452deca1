"""Networks as ONNX files, compared with PyTorch before they are handed over, and run again.

The files have opset 18 and IR version 8. Runtimes, on a CPU and with the included models:

onnxruntime 1.19, 1.32    within about 3e-5 of PyTorch; 1e-4 for far points of pi3's `base`
onnxruntime-web 1.31      the same
onnxruntime 1.16.3        runs the examples of docs/onnx.md
OpenVINO 2026.5           within 3e-5 with --size. Without it, moge does not compile or is up to 7 %
                          off, and pi3 differs by 8e-3
OpenCV's dnn 4.12, 5.1    crashes
TensorRT, not tested      by its source, needs version 10, and --size for moge and pi3: without it
                          the graph has an antialiased resize, which TensorRT lacks
Isaac ROS, not tested     by its launch files, its stereo pipeline normalises images and uses other
                          input names: set `left` and `right`, mean 0 and stddev 1

`infer.py --onnx` also runs a file after onnxruntime's `quantize_dynamic`, but not the official ONNX
files, whose inputs and outputs differ. If you convert a file to float16, lbm's graph becomes
invalid; the other three run.
"""

import importlib
import json
import logging
import os
import warnings
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import torch
from torch import Tensor, nn

from .. import system
from ..files.disk import replacing
from ..files.outputs import InTheWay, check_file
from ..tensors import placeholder_advice

OPSET = 18
_IR_VERSION = 8  # all that this opset needs; onnxruntime 1.16 and 1.17 refuse PyTorch's 10
FOLDED = 10**9  # constants of up to this size are computed now, and not whenever the file runs


def package(name: str):
    """An optional package. ValueError that says what to install where it is missing."""
    try:
        return importlib.import_module(name)
    except ImportError:
        raise ValueError(f"{name} is missing: pip install onnx onnxscript onnxruntime") from None


def export(
    path: str | Path,
    graph: nn.Module,
    inputs: dict[str, Tensor],
    free: dict[str, dict[int, str]],
    checks: list[tuple[dict[str, Tensor], dict[str, Tensor]]],
    limits: dict[str, tuple[float, float]],
    about: dict,
) -> None:
    """Write graph(*tensors) -> {name: tensor} as an ONNX file, and run it. SystemExit, and no file,
    where it differs from the network. graph: in eval mode, without gradients. inputs: an example,
    in the order of the arguments, by its names in the file. free: the names of the axes that may
    have any length, of each input by number. checks: inputs of other lengths there, and what the
    network makes of them. limits: for each output, in the graph's order, the largest difference,
    absolute and relative, whose sum is allowed; some networks lack some of them. about: plain
    values for the file.
    """
    if torch.__version__ < "2.10":
        raise ValueError(f"ONNX export requires PyTorch 2.10 or newer, found {torch.__version__}")
    for name in ("onnx", "onnxscript", "onnxruntime"):
        package(name)
    path = Path(path)
    outputs = [name for name in limits if name in checks[0][1]]
    axes = tuple(free.get(name, {}) for name in inputs)
    dynamic = tuple(dict.fromkeys(numbers, torch.export.Dim.DYNAMIC) for numbers in axes)
    # A free axis that the code fixes is an error here; torch.onnx.export alone would fix it, too.
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # torch warns about itself
        program = torch.export.export(
            graph, tuple(inputs.values()), dynamic_shapes=dynamic, strict=False
        )
        file = torch.onnx.export(
            program,
            input_names=list(inputs),
            output_names=outputs,
            dynamic_shapes=axes,
            opset_version=OPSET,
            dynamo=True,
            verbose=False,
            optimize=False,  # below
        )
    logging.getLogger("onnxscript").setLevel(logging.ERROR)  # it names what it cannot compute now
    limits_of_size = {"input_size_limit": FOLDED, "output_size_limit": FOLDED}
    package("onnxscript.optimizer").optimize(file.model, **limits_of_size)
    _drop_debug_notes(file.model)
    file.model.ir_version = _IR_VERSION
    for name, value in about.items():
        file.model.metadata_props[name] = json.dumps(value)
    weights = path.with_name(f"{path.name}.data")  # where PyTorch puts more than 1.5 GiB of them
    had_weights = weights.exists() and path.exists() and _names(path, weights)
    with replacing(path) as new:
        file.save(new)
        compare(new, checks, limits)
        has_weights = new.with_name(weights.name).exists()
        if has_weights and weights.exists() and not had_weights:
            raise InTheWay(f"{weights} belongs to another ONNX file: choose another name")
        if has_weights:
            system.replace(new.with_name(weights.name), weights)
    if had_weights and not has_weights:
        weights.unlink()
    print(f"{path}: {path.stat().st_size / 2**20:.1f} MiB")
    if has_weights:
        size = weights.stat().st_size / 2**20
        print(f"{weights}: {size:.1f} MiB of weights; keep both files in one folder")


def _drop_debug_notes(model) -> None:
    """Remove PyTorch's notes on each node and value: they hold stack traces with absolute paths."""
    for graph in model.graphs():
        results = [value for node in graph for value in node.outputs]
        for part in (graph, *graph, *graph.inputs, *graph.initializers.values(), *results):
            part.metadata_props.clear()


def _names(path: Path, weights: Path) -> bool:
    """Whether an ONNX file keeps its weights in this other file."""
    return os.fsencode(weights.name) in path.read_bytes()


def check_out(path: Path, weights: str | Path) -> None:
    """Refuse an output file that cannot be written, or that holds these weights or a checkpoint."""
    check_file(path, [weights], is_result=lambda file: file.suffix == ".onnx")


def compare(path: Path, checks: list[tuple[dict, dict]], limits: dict) -> None:
    """Print how far each output is from what it should be. SystemExit above the limits."""
    file = OnnxFile(path, gpu=False)  # which would round more
    for inputs, expected in checks:
        sizes = ", ".join(f"{name} {list(value.shape)}" for name, value in inputs.items())
        print(f"compared with PyTorch: {sizes}")
        for name, value in file(*inputs.values()).items():
            absolute, relative = limits[name]
            value, wanted = value.double(), expected[name].double()
            fault = f"{name} differs from PyTorch by up to {(value - wanted).abs().max():.1e}"
            print(f"    {fault}")
            if not torch.allclose(value, wanted, relative, absolute):
                allowed = f"atol={absolute:g}, rtol={relative:g}"
                raise SystemExit(
                    f"error: {fault} (tolerance: {allowed}); {path.name} was not written"
                )


def _providers(available: Sequence[str], device: str | torch.device | None) -> list:
    """onnxruntime's providers for a device, see `OnnxFile`."""
    cpu, cuda = "CPUExecutionProvider", "CUDAExecutionProvider"
    wanted = torch.device(device or "cuda")
    if wanted.type != "cuda" or cuda not in available:
        if device and wanted.type != "cpu":
            remedy = (
                "install onnxruntime-gpu" if wanted.type == "cuda" else "only CUDA is supported"
            )
            print(f"WARNING: the ONNX file runs on the CPU, not on {device}: {remedy}", flush=True)
        return [cpu]
    index = wanted.index
    if index is None and torch.cuda.is_available():  # onnxruntime may have a GPU without torch
        index = torch.cuda.current_device()
    return [cuda if index is None else (cuda, {"device_id": index}), cpu]


class OnnxFile:
    """file(*tensors) -> {name: tensor}, as the network that was exported, by onnxruntime.
    device: where it runs; by default on this process's current GPU, if onnxruntime can use one.
    gpu=False means the CPU. about: what `export` was told.
    """

    device = torch.device("cpu")  # where the tensors go in and come out

    def __init__(
        self, path: str | Path, gpu: bool = True, device: str | torch.device | None = None
    ):
        if not Path(path).is_file():
            raise FileNotFoundError(f"{path}: no such file")
        runtime = package("onnxruntime")
        providers = _providers(runtime.get_available_providers(), device if gpu else "cpu")
        self.path = path
        try:
            self.session = runtime.InferenceSession(path, providers=providers)
        except Exception as error:  # onnxruntime's errors have no common base class
            reason = " ".join(str(error).split())
            if advice := placeholder_advice(path):
                raise ValueError(f"{path}: {advice}") from None
            remedy = f"export it again, or copy {Path(path).name}.data too if the export wrote one"
            raise ValueError(f"{path} cannot be loaded: {remedy} ({reason})") from error
        self.about = {}
        for name, text in self.session.get_modelmeta().custom_metadata_map.items():
            with suppress(json.JSONDecodeError):  # added by another tool, such as a quantizer
                self.about[name] = json.loads(text)

    def require(
        self, system: str, ranks: Sequence[int], outputs: Sequence[str], about: Sequence[str] = ()
    ) -> None:
        """ValueError unless the file is like those of a system's export.py: with inputs of these
        numbers of axes, and at least these outputs and keys of metadata.
        """
        foreign = f"{self.path} was not exported by {system}/export.py"
        remedy = "export the checkpoint with that script"
        taken, given = self.session.get_inputs(), self.session.get_outputs()
        missing = [f"output '{name}'" for name in outputs if name not in [it.name for it in given]]
        missing += [f"metadata '{key}'" for key in about if key not in self.about]
        if missing:
            raise ValueError(f"{foreign} ({missing[0]} is missing): {remedy}")
        if [len(slot.shape) for slot in taken] != list(ranks):
            inputs = ", ".join(f"{slot.name} {slot.shape}" for slot in taken)
            raise ValueError(f"{foreign} (its inputs are {inputs}): {remedy}")
        for slot in taken:
            if slot.type not in ("tensor(float)", "tensor(bool)"):
                remedy = "keep the inputs in float32 when converting it (keep_io_types=True)"
                raise ValueError(f"{self.path} expects {slot.name} as {slot.type}: {remedy}")

    def __call__(self, *inputs: Tensor) -> dict[str, Tensor]:
        arrays = {}
        for slot, value in zip(self.session.get_inputs(), inputs, strict=True):
            for length, expected in zip(value.shape, slot.shape, strict=True):
                if isinstance(expected, int) and length != expected:
                    sizes = f"{slot.name} must be {slot.shape}, not {list(value.shape)}"
                    raise ValueError(f"{self.path}: {sizes}: export for this size")
            arrays[slot.name] = value.cpu().numpy()
        names = [slot.name for slot in self.session.get_outputs()]
        values = self.session.run(names, arrays)
        return {name: torch.from_numpy(value) for name, value in zip(names, values, strict=True)}
