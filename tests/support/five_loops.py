"""The five train.py in their smallest form, and a few watched runs of each.

A run is made once for all test processes. watched_training.py describes its record.
"""

import json
import pickle
from pathlib import Path
from typing import NamedTuple

import runs
import torch
from systems import SYSTEMS, tiny_data
from watched_training import as_arrays

LR = 1e-3
SLOW = 0.1  # factor on the rate of the part that has its own
WEIGHT_DECAY = 0.03
CLIP = 0.01  # below the norm of every gradient
EMA_DECAY = 0.2  # the warm-up, (1 + step) / (10 + step), passes it in the third step
TIMEOUT = 7777


class Loop(NamedTuple):
    """options: of train.py. The rest is what they should do.

    schedule: factors on the rate in the first three steps. slow: the prefix of the parameters with
    a rate of their own. slow_schedule: theirs, if it differs. ema: the decays of those steps.
    momenta: AdamW's first beta in them. frozen: the prefix of the modules that stay in eval mode.
    """

    name: str
    options: dict
    schedule: tuple
    slow: str
    slow_schedule: tuple = ()
    ema: tuple = ()
    momenta: tuple = (0.9, 0.9, 0.9)
    decays_vectors: bool = True
    frozen: str | None = None

    @property
    def system(self) -> str:
        return self.name.partition(".")[0]

    @property
    def batch_size(self) -> int:
        """Of one sample: pi3 counts images."""
        return 2 if self.system == "pi3" else 1


def two_groups(slow: str) -> dict:
    """The optimizer and the schedules for stereo's and moge's train.py."""
    groups = [
        {"params": {"exclude": [f"{slow}*"]}, "lr": LR, "weight_decay": WEIGHT_DECAY},
        {"params": {"include": [f"{slow}*"]}, "lr": SLOW * LR, "weight_decay": WEIGHT_DECAY},
    ]
    return {
        "optimizer.params": json.dumps(groups),
        "lr_scheduler.params": json.dumps({"lr_lambda": ["1 - epoch / steps", "1 / (2 + epoch)"]}),
        "ema_decay": EMA_DECAY,
        "ema_warmup": True,
    }


RATES = {"lr": LR, "weight_decay": WEIGHT_DECAY}
_LOOPS = [  # they stop after three steps of a schedule of four
    Loop(
        "lbm.train",
        RATES
        | {"backbone_lr": SLOW, "trained_stages": 2, "data.augment": True, "data.aug_scale": 0.1}
        | {"model.embed_dim": 32, "model.random_memory_mask_drop": 0},
        schedule=(1e-5, 1, 0.75),
        slow="backbone.",
        frozen="backbone.layer",
    ),
    Loop(
        "stereo.train",
        two_groups("feature.") | {"data.image_sizes": "[[64,32]]"},
        schedule=(1, 0.75, 0.5),
        slow="feature.",
        slow_schedule=(1 / 2, 1 / 3, 1 / 4),
        ema=(0, 2 / 11, EMA_DECAY),
        decays_vectors=False,
    ),
    Loop(
        "moge.train",
        two_groups("backbone.") | {"loss.synthetic.patch_4.weight": 0},  # its places are random
        schedule=(1, 0.75, 0.5),
        slow="backbone.",
        slow_schedule=(1 / 2, 1 / 3, 1 / 4),
        ema=(0, 2 / 11, EMA_DECAY),
    ),
    Loop(
        "pi3.train",
        RATES | {"encoder_lr": SLOW * LR, "clip_loss": 1000},
        schedule=(0.8536, 0.5, 0.1465),
        slow="encoder.",
        momenta=(0.8646, 0.9, 0.9354),
        decays_vectors=False,
    ),
    Loop(
        "mvdiff.train",
        RATES
        | {"camera_lr": SLOW, "ema_decay": EMA_DECAY, "data.background": "random"}
        | {"model.layers_per_block": 1, "model.num_views": 2}
        | {"model.block_out_channels": "[16,16]"},
        schedule=(0, 1, 0.75),
        slow="class_embedding.",
        ema=(0, 2 / 11, EMA_DECAY),
    ),
]
LOOPS = {loop.name: loop for loop in _LOOPS}


class Kind(NamedTuple):
    """A kind of run. samples: of a micro-batch."""

    steps: int = 3
    accumulation: int = 2
    samples: int = 1
    ranks: int = 1
    clips: bool = True
    validates: bool = False  # after the second step and after the last; it draws too
    has_ema: bool = True
    resumes: bool = False  # after the first step


KINDS = {
    "accumulated": Kind(),
    "large_batch": Kind(steps=1, accumulation=1, samples=2, clips=False),
    "two_ranks": Kind(steps=2, ranks=2, clips=False, validates=True, resumes=True),
    "validated": Kind(validates=True),
    "validated_without_ema": Kind(validates=True, has_ema=False),
}


class Run:
    """The record of one rank, and the run's files."""

    def __init__(self, folder: Path, rank: int):
        record = pickle.loads((folder / f"rank_{rank}.pkl").read_bytes())
        self.steps = record["steps"]
        self.validations = record["validations"]
        self.timeouts = record["timeouts"]
        self.workspace = folder / "out"

    def kept(self, step: int) -> dict:
        """The weights of step 1, 2, ... that inference takes: the average, if there is one."""
        has_ema = any(self.workspace.glob("checkpoint/*_ema.pt"))
        return as_arrays(runs.checkpoint(self.workspace, step, "ema" if has_ema else "")["model"])

    def best(self) -> tuple[int, dict]:
        """The step and the weights of best.pt."""
        best = torch.load(self.workspace / "checkpoint/best.pt", weights_only=True)
        return best["step"], as_arrays(best["model"])


def train_words(loop: Loop, kind: Kind, data: Path, folder: Path) -> list[str]:
    system = SYSTEMS[loop.system]
    options = {"steps": 4, "max_steps": kind.steps, "save_every": 1, "workers": 0, "vis_every": 0}
    options["batch_size"] = kind.samples * loop.batch_size
    options["accumulation"] = kind.accumulation
    options["grad_clip"] = CLIP if kind.clips else 0
    options["timeout"] = TIMEOUT
    if kind.validates:
        options |= system.validate
    if kind.validates and kind.ranks == 1:
        options |= {"vis_every": 1, "save_every": 2}
        options |= {"num_vis_images": 1} if loop.system in ("stereo", "moge") else {}
    else:
        options |= {"val.drawn": 0}
    if kind.ranks > 1 and "ema_warmup" in loop.options:
        options["ema_warmup"] = False
    options = loop.options | options
    if not kind.has_ema:
        options = {key: it for key, it in options.items() if not key.startswith("ema_")}
        options["ema"] = False
    return system.words(data, folder / "out", options)


def watched(tmp_path_factory, name: str, kind_name: str, rank: int = 0) -> Run:
    """The run of a loop, such as "lbm.train", of one of the KINDS."""
    loop = LOOPS[name]
    kind = KINDS[kind_name]
    data = tiny_data(tmp_path_factory, loop.system)

    def make(folder: Path) -> None:
        folder.mkdir(exist_ok=True)
        job = {"module": name, "folder": str(folder), "twice": kind.samples == 2}
        job["resumes"] = kind.resumes
        job["words"] = train_words(loop, kind, data, folder)
        words = str(Path(__file__).with_name("watched_training.py")), json.dumps(job)
        if kind.ranks > 1:
            runs.run(*words, ranks=kind.ranks)
        else:
            runs.script(*words)

    return Run(runs.once(tmp_path_factory, f"watched_{name}_{kind_name}", make), rank)
