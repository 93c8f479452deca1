"""Scores a run's network with and without bundle adjustment: see common/refinement.py."""

import math
from functools import partial
from typing import Any

import numpy as np

from common import watch
from common.config import Config
from common.files.faults import noting
from common.progress import Result
from common.refinement import Refinement
from common.settings import Settings
from common.state import TrainState

from .dataset import Mixture
from .eval import predict_scene, read_views, sample_scores, summary
from .readers import Reader
from .refine import refine
from .weights import stored_arguments

# At most, which bounds the time
_SAMPLES = 3
_VIEWS = 10


def refinement_of(state: TrainState, sets: dict[str, Mixture], cfg: Config) -> Refinement:
    def initial() -> Settings:
        settings = {"refine": state.inference.get("refine")}
        if settings["refine"] and cfg.init:
            settings["resolution"] = stored_arguments(cfg.init).get("resolution")
        return settings

    readers = [samples.readers[0] for samples in sets.values()]
    return Refinement(initial, partial(_score, state, readers), deciding=["auc@30"])


def _score(state: TrainState, readers: list[Reader], settings: Settings) -> list[Result]:
    """Every rank scores all samples, as a sharded model needs them all."""
    model: Any = state.model
    pixels = math.prod(settings.get("resolution", state.config.get("resolution")) or [255_000])
    alone, refined, faults = {}, {}, []
    for number in range(_SAMPLES):
        watch.at(number, "score the refinement")
        reader = readers[number % len(readers)]
        item = number * len(reader) // _SAMPLES
        with noting(faults):
            frames = _frames(reader, item, np.random.default_rng(number))
            name = f"{reader.root}/{reader.name(item)} {frames}"
            if name in alone:
                continue
            truth = read_views(reader, item, frames, 0, pixels)
            out = predict_scene(model, truth["images"], state.dtype)
            images = (reader.read(item, frame).image for frame in frames)
            scores = sample_scores(out, truth), sample_scores(refine(images, out), truth)
            alone[name], refined[name] = scores
    for fault in faults:
        state.log.text(f"WARNING: validation sample left out: {fault}")
    return [Result(summary(list(rows.values())) if rows else {}, rows) for rows in (alone, refined)]


def _frames(reader: Reader, item: int, rng: np.random.Generator) -> list[int]:
    """A short sequence whole; of a long one, views that overlap as those of training do."""
    frames = reader.numbers(item)
    if len(frames) > _VIEWS:
        frames = reader.draw(rng, item, frames, _VIEWS)
    frames = list(reader.with_poses(item, sorted(set(frames))))
    if len(frames) < 2:
        raise ValueError(f"{reader.name(item)}: fewer than 2 usable frames")
    return frames
