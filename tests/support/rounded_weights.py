"""Compares weights that are stored in 16 bits with float32 weights under autocast.

python tests/pretended_gpu.py tests/support/rounded_weights.py FUNCTION ARGUMENTS
"""

import copy
import runpy
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module
from pathlib import Path
from unittest import mock

ROOT = Path(__file__).resolve().parents[2]
sys.path.append(str(ROOT))

import numpy as np
import torch
from contract import Subject
from torch import nn

from common.dist import autocast_dtype
from common.weights import round_layers


@contextmanager
def plain_autocast(system: str) -> Iterator[None]:
    """The reference: float32 weights under autocast.

    Its cache stays off, as in `infer`. Cached weights require a gradient, and then `matmul` takes
    another kernel for a transposed input, which sums in another order on some processors.
    """
    with mock.patch(f"{system}.weights.round_layers"):
        yield


def script_gives_the_same(script: str, out: str, *words: str) -> None:
    """Runs a script with the reference, into OUT/plain, and as it is, into OUT/rounded."""
    system = script.partition("/")[0]
    weights = import_module(f"{system}.weights")

    def run(folder: str) -> None:
        Path(out, folder).mkdir()
        name = "scores.json" if script.endswith("eval.py") else ""
        sys.argv = [script, *words, "--out", str(Path(out, folder, name))]
        runpy.run_module(script.removesuffix(".py").replace("/", "."))["main"]()

    def round_on_the_cpu(parts: list[nn.Module], dtype: torch.dtype) -> None:
        assert all(weight.is_cpu for weight in nn.ModuleList(parts).parameters())
        round_layers(parts, dtype)
        print(f"stored in {dtype}")

    with plain_autocast(system):
        run("plain")
    with mock.patch.object(weights, "round_layers", round_on_the_cpu):
        run("rounded")


def network_gives_the_same(*names: str) -> None:
    """Networks of contract.py, whose weights 16 bits cannot hold: those of `small` are float16."""
    dtype = autocast_dtype("on", torch.device("cuda"))
    for name in names:
        subject = Subject(name, "cpu")
        for weight in subject.model.parameters():
            weight.data *= 1 + 1e-3 * torch.rand_like(weight)
        rounded = copy.deepcopy(subject.model)
        part = rounded[0] if name == "mvdiff" else rounded
        import_module(f"{subject.system}.weights").round_weights(part, dtype)
        assert any(weight.dtype == dtype for weight in rounded.parameters())
        subject.model.cuda()
        with plain_autocast(subject.system):
            expected = infer_in(subject, dtype)
        np.testing.assert_equal(infer_in(subject, dtype), expected, name)
        subject.model = rounded.cuda()
        np.testing.assert_equal(infer_in(subject, dtype), expected, name)


def infer_in(subject: Subject, dtype: torch.dtype) -> dict:
    """`Subject.infer` in 16 bits, which moge, stereo and mvdiff take as an argument."""
    model = subject.model
    if subject.system == "moge":
        return model.infer(*subject.images, 60, num_tokens=12, apply_mask=False, dtype=dtype)
    if subject.system == "stereo":
        return {"main": model.infer(*subject.images, iters=2, dtype=dtype)}
    if subject.system == "mvdiff":
        networks = import_module("mvdiff.weights").Networks(*model)
        return networks.infer(*subject.images, steps=1, guidance=1, dtype=dtype)
    with torch.autocast(model.device.type, dtype):
        return subject.infer()


if __name__ == "__main__":
    globals()[sys.argv[1]](*sys.argv[2:])
