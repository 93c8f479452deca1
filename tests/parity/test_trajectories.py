"""Twelve steps of train.py on two ranks against those of the official training script.

Both ran the published recipe with a narrow network and a short schedule, without mixed precision,
from the same weights, batches and random numbers: see short_recipes.py. trajectories/ holds the
official scripts' records, as recorded_training.py describes them, and the allowed differences.

lbm            George-Zhuang/lbm cf39292, main.py. Warm-up, the start of the cosine, an epoch's end,
               BatchNorm; in float64
moge_v2        microsoft/MoGe 0744441, moge/scripts/train.py. Accumulation, the encoder's wait and
               warm-up, two halvings, random numbers of tokens, three label types, EMA. Its
               grad_norm is from a second official run, with initial weights perturbed by 1e-7
pi3_lowres     yyfz/Pi3 97ae7a4, scripts/train_pi3.py. The whole schedule with beta1, an epoch's
               end, `clip_loss` on one rank and on both
mvdiff_image   xxlong0/Wonder3D d894f82, train_mvdiffusion_image.py. Accumulation, warm-up, the
               camera's rate, dropped conditions, three epochs' ends, EMA
"""

import json
from pathlib import Path

import golden
import numpy as np
import pytest
import runs
from short_recipes import RECIPES, STEPS

HERE = Path(__file__).parent
OFFICIAL = HERE / "trajectories"
RANKS = 2
# Ours also validates and saves halfway, which must leave no trace in the later steps
OPTIONS = "amp=off workers=0 data.check=false validate_every=6 save_every=6 val.drawn=0"


def train(case: str, data: Path, folder: Path) -> dict[str, np.ndarray]:
    """The record of rank 0, with the losses (steps, ranks x micro-batches) of all ranks."""
    words = [*RECIPES[case].options(data, folder), *OPTIONS.split(), "--workspace", folder / "run"]
    runs.run(HERE / "recorded_training.py", case, folder, *words, ranks=RANKS)
    records = [dict(np.load(folder / f"rank_{rank}.npz")) for rank in range(RANKS)]
    return records[0] | {"loss": np.hstack([it["loss"].reshape(STEPS, -1) for it in records])}


def differences(name: str, got: np.ndarray, want: np.ndarray) -> np.ndarray:
    """The relative difference at each step: of the worst setting, or else of the whole row."""
    assert got.shape == want.shape, name
    got, want = (it.astype(np.float64).reshape(STEPS, -1) for it in (got, want))
    if name == "settings":
        return (np.abs(got - want) / np.maximum(got, want).clip(1e-30)).max(1)
    length = np.linalg.norm(want, axis=1)
    length = length.clip(0.01 * length.max())  # a first step may have a rate of almost 0
    return np.linalg.norm(got - want, axis=1) / length


@pytest.mark.parametrize(
    "case",
    [
        pytest.param("lbm", marks=pytest.mark.expensive),
        pytest.param("moge_v2", marks=pytest.mark.expensive),
        "pi3_lowres",
        pytest.param("mvdiff_image", marks=pytest.mark.expensive),
    ],
)
def test_training_follows_the_official_trainer(case: str, tmp_path: Path, tmp_path_factory):
    recipe = RECIPES[case]
    data = runs.generated(tmp_path_factory, recipe.system, *recipe.synth.split())
    got = train(case, data, tmp_path)
    want = dict(np.load(OFFICIAL / f"{case}.npz"))
    limits = json.loads((OFFICIAL / "limits.json").read_text())[case]
    assert got.keys() == want.keys() == limits.keys()
    faults = []
    for name, limit in limits.items():
        errors = differences(name, got[name], want[name])
        summary = f"{name}: off by up to {errors.max():.1e}, {limit:.0e} is allowed"
        print(summary)
        golden.note(name, errors.max())
        if not (within := errors <= limit).all():
            faults.append(f"from step {within.argmin() + 1}, {summary}")
    assert not faults, "\n".join(faults)
