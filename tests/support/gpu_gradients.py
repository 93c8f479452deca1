"""The gradient of each loss term in 16 bits against float32, on the first batch of a training.

python tests/pretended_gpu.py tests/support/gpu_gradients.py SYSTEM OPTIONS OF ITS train.py

The last line is JSON: {precision: {term: [cosine, ratio of the norms]}}.
"""

import copy
import inspect
import json
import sys
from importlib import import_module
from pathlib import Path
from unittest import mock

sys.path.append(str(Path(__file__).resolve().parents[2]))

import torch

from moge.nets.alignment import align_scale_shift


class Reached(Exception):
    pass


def first_step(train) -> dict:
    """The arguments with which `main` calls `train_step`."""
    signature = inspect.signature(train.train_step)
    with mock.patch.object(train, "train_step", side_effect=Reached) as step:
        try:
            train.main()
        except Reached:
            return signature.bind(*step.call_args.args, **step.call_args.kwargs).arguments
    raise AssertionError("the training makes no step")


def losses_of(train, arguments: dict, dtype: torch.dtype | None) -> dict[str, torch.Tensor]:
    """The terms and their sum as `train_step` computes them, always with the same random draws."""
    total_loss = train.total_loss

    def stop(*args, **options):
        raise Reached(total_loss(*args, **options))

    arguments["cfg"].amp = {None: "off", torch.bfloat16: "bf16", torch.float16: "fp16"}[dtype]
    if "frozen" in arguments:
        arguments = arguments | {"frozen": copy.deepcopy(arguments["frozen"]).cast(dtype)}
    torch.manual_seed(0)
    with mock.patch.object(train, "total_loss", stop):
        try:
            train.train_step(**arguments)
        except Reached as reached:
            return {name: it.mean() for name, it in reached.args[0].items() if it.requires_grad}
    raise AssertionError("the step computes no loss")


def gradients_of(train, arguments: dict, dtype: torch.dtype | None) -> dict[str, torch.Tensor]:
    """{term: its gradient for all parameters}. In fp16 with the scale that GradScaler finds."""
    parameters = [it for it in arguments["net"].parameters() if it.requires_grad]

    def gradient(loss):
        parts = torch.autograd.grad(loss, parameters, retain_graph=True, materialize_grads=True)
        return torch.cat([part.flatten() for part in parts]).cpu().double()

    losses = losses_of(train, arguments, dtype)
    total = losses.pop("loss")
    scale = 2.0**16 if dtype == torch.float16 else 1.0
    while scale > 1 and not gradient(scale * total).isfinite().all():
        scale /= 2
    return {name: gradient(scale * loss) / scale for name, loss in losses.items()}


def keep_first_choice(relu: torch.nn.ReLU) -> None:
    """In every later pass, let through the units that were positive in the first."""
    positive = []

    def hook(module, inputs, output):
        positive.append(inputs[0] > 0)
        return inputs[0] * positive[0]

    relu.register_forward_hook(hook)


# The gradient through moge's alignments goes to two points of each, and jumps whenever a small
# change selects two others. That says nothing about rounding, so it is left out.
@mock.patch("moge.loss.align_scale_shift", torch.no_grad()(align_scale_shift))
def main() -> None:
    train = import_module(f"{sys.argv.pop(1)}.train")
    arguments = first_step(train)
    assert next(arguments["net"].parameters()).is_cuda
    # The same holds for the ReLUs behind the pooling in Pi3's camera head, which see one vector per
    # view: a single unit that crossed zero took the cosine of `rotation` from 1.000 to 0.762.
    for name, layer in arguments["net"].named_modules():
        if name.startswith("camera_head.more_mlps") and isinstance(layer, torch.nn.ReLU):
            keep_first_choice(layer)
    exact = gradients_of(train, arguments, None)
    found = {"bf16": {}, "fp16": {}}
    for precision, dtype in zip(found, (torch.bfloat16, torch.float16), strict=True):
        for name, gradient in gradients_of(train, arguments, dtype).items():
            cosine = gradient @ exact[name] / (gradient.norm() * exact[name].norm())
            found[precision][name] = [cosine.item(), (gradient.norm() / exact[name].norm()).item()]
    print(json.dumps(found))


if __name__ == "__main__":
    main()
