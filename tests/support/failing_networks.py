"""Networks of all five systems that return NaN or infinity for some samples, as after an overflow.

The real network runs, and a part of its output is replaced.
"""

import math
from collections.abc import Callable, Container
from dataclasses import dataclass, field

import torch
from torch import Tensor

from lbm.model import LBM
from moge.model import MoGeV1
from mvdiff.model import Frozen
from pi3.model import Pi3
from stereo.model import FoundationStereo

SYSTEMS = ("lbm", "stereo", "moge", "pi3", "mvdiff")


@dataclass
class Failure:
    """Which outputs fail. Samples are numbered in the order in which the network first sees them:
    videos for lbm, scenes or chunks for pi3, and otherwise images.
    """

    samples: Container[int] = ()
    value: float = math.nan
    part: str = "all"  # of the pixels, or of lbm's points: all | half | specks
    outputs: tuple[str, ...] = ()  # by their names in the network's result; (): all
    frames: Container[int] = range(10**6)  # of lbm's video
    seed: int = 0
    is_chosen: Callable[[Tensor], bool] | None = None  # by the input, instead of `samples`
    change: Callable[[dict], dict] | None = None  # of a sample's outputs, instead of `value`
    seen: dict = field(default_factory=dict)

    def hits(self, given: Tensor) -> bool:
        """Whether the sample with this input fails. The order of its views does not matter."""
        key = tuple(given.double().flatten(1).sum(1).sort().values.tolist())
        number = self.seen.setdefault(key, len(self.seen))
        return self.is_chosen(given) if self.is_chosen else number in self.samples

    def applied(self, out: dict[str, Tensor], places: tuple[int, ...], axis: int) -> dict:
        """A copy of the outputs. places: the sizes of their axes from `axis` on that `part` is of.
        An output without these axes fails as a whole, and only if all do or it is named.
        """
        if self.change:
            return self.change({name: value.clone() for name, value in out.items()})
        mask = torch.ones(places, dtype=torch.bool)
        if self.part == "half":
            mask[..., : places[-1] // 2] = False
        elif self.part == "specks":
            order = torch.randperm(mask.numel(), generator=torch.Generator().manual_seed(self.seed))
            mask = order.view(places) < max(3, mask.numel() // 50)
        out = dict(out)
        for name in self.outputs or list(out):
            value = out[name] = out[name].clone()
            if value.shape[axis : axis + len(places)] == places:
                value[(slice(None),) * axis + (mask,)] = self.value
            elif self.part == "all" or self.outputs:
                value.fill_(self.value)
        return out


class Networks:
    """While the patch lasts, the networks fail as `fail` was last told."""

    def __init__(self, monkeypatch):
        self.failure = Failure()
        self._frame = 0
        self._is_hit = False
        for owner, name, wrapper in (
            (LBM, "follow", self._lbm_video),
            (LBM, "report", self._lbm_frame),
            (FoundationStereo, "forward", self._stereo),
            (MoGeV1, "forward", self._moge),
            (Pi3, "forward", self._pi3),
            (Frozen, "decode", self._mvdiff),
        ):
            monkeypatch.setattr(owner, name, _around(getattr(owner, name), wrapper))

    def fail(self, *samples: int, **how) -> None:
        """Without arguments: never."""
        self.failure = Failure(samples, **how)

    def _lbm_video(self, follow, model, frames, queries, *more):
        self._frame, self._is_hit = -1, self.failure.hits(queries)
        return follow(model, frames, queries, *more)

    def _lbm_frame(self, report, model, out, size):
        self._frame += 1
        if self._is_hit and self._frame in self.failure.frames:
            out = self.failure.applied(out, out["visibility"].shape[1:], 1)
        return report(model, out, size)

    def _stereo(self, forward, model, left, *more, **options):
        out = forward(model, left, *more, **options)
        if self.failure.hits(left * torch.arange(left.shape[-1])):  # mirrored, it is another one
            last = self.failure.applied({"disparity": out["preds"][-1]}, left.shape[2:], 2)
            out["preds"][-1] = last["disparity"]
        return out

    def _moge(self, forward, model, image, *more, **options):
        out = forward(model, image, *more, **options)
        return self.failure.applied(out, image.shape[2:], 1) if self.failure.hits(image) else out

    def _pi3(self, forward, model, images, *more, **options):
        out = forward(model, images, *more, **options)
        if self.failure.hits(images[0]):
            out = self.failure.applied(out, images.shape[3:], 2)
            poses, local = out["camera_poses"], out["local_points"]
            points = local.flatten(2, 3) @ poses[..., :3, :3].mT + poses[..., None, :3, 3]
            out["points"] = points.view_as(local)
        return out

    def _mvdiff(self, decode, frozen, latents):
        objects = list(decode(frozen, latents))
        for number, images in enumerate(objects):
            if self.failure.hits(latents[number]):
                failed = self.failure.applied({"images": images}, images.shape[3:], 3)
                objects[number] = failed["images"]
        return torch.stack(objects)


def _around(method: Callable, wrapper: Callable) -> Callable:
    return lambda *arguments, **options: wrapper(method, *arguments, **options)


def lines_with(text: str, *words: str) -> list[str]:
    """The lines of a script's output that have all these words."""
    return [line for line in text.splitlines() if all(word in line for word in words)]
