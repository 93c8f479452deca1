"""Fine-tuning on clips that mark no point as hidden, as key points often do.

They could only teach "visible", and after a few steps the network would say so of every point. So
they do not train the head that predicts visibility and uncertainty. Leaving out the visibility's
loss alone is not enough, as the two outputs share all layers.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Any

import numpy as np

from common.config import Config
from common.log import Logger
from common.saved import Saved

from .dataset import KubricDataset, clips_of

_PROBED = 16  # clips in which a hidden point is looked for
_Read = Callable[..., dict[str, Any]]


def is_trained(cfg: Config, saved: Saved | None, dataset: object, log: Logger) -> bool | None:
    """`train_visibility`; False where that is open, and the data cannot supervise the visibility of
    the weights that a run starts from. A resumed run goes on as it began.
    """
    if cfg.train_visibility is not None or cfg.validation:
        return cfg.train_visibility
    if saved and saved.folder and saved.resumes:
        if saved.record.options.get("train_visibility") is False:
            log.text("train_visibility stays false, as in the run so far")
            return False
    elif (cfg.init or saved) and isinstance(dataset, KubricDataset) and _lacks_hidden(dataset):
        log.text(
            f"no point is marked as hidden in {min(len(dataset.names), _PROBED)} clips of"
            f" {cfg.data.root}, so these data do not train visibility and uncertainty;"
            " train_visibility=true does"
        )
        return False
    return None


def untrained(read: _Read) -> _Read:
    """`read`, of whose samples only the replayed ones train visibility and uncertainty."""

    def read_marked(*arguments: Any) -> dict[str, Any]:
        sample = read(*arguments)
        return sample | {"train_visibility": np.bool_(sample.get("set") == "replay")}

    return read_marked


def _lacks_hidden(dataset: KubricDataset) -> bool:
    """Whether clips from all over a set have no point that is inside the frame, but hidden."""
    count = len(dataset.names)
    has_read = False
    for number in np.linspace(0, count - 1, min(count, _PROBED)).astype(int).tolist():
        with suppress(OSError, ValueError):  # the training names a clip that cannot be read
            clip = clips_of(dataset).open(str(dataset.names[number]))
            places = clip.coords[clip.hidden & clip.known]
            if len(places):
                size = clip.frames(0, 1).shape[2:0:-1]
                if ((places >= 0) & (places < size)).all(-1).any():
                    return False
            has_read = True
    return has_read


# ------------------------------------------------------------------------------ released names


def choose(cfg: Config, saved: Saved | None, dataset: object, log: Logger) -> None:
    cfg.train_visibility = is_trained(cfg, saved, dataset, log)
