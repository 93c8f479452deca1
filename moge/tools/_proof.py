"""What `data.py convert` records of an instance, and how it reads one back."""

from pathlib import Path

import numpy as np

from common.sets.proof import Proof, compare

from ..readers import LONGEST_FOCAL, read_instance
from ._sequences import FILES


def confirmed(K: np.ndarray, has_unit: bool = False, has_size: bool = False) -> dict[str, list]:
    """The entry of meta.json for what is unusual and yet right, if anything is. K: normalised.
    has_unit: the user has confirmed an unusual unit. has_size: the user passed --camera_size.
    """
    is_tile = has_size and np.abs(K[:2, 2] - 0.5).max() > 0.04
    found = {"unit": has_unit, "intrinsics": is_tile or K.max() > LONGEST_FOCAL}
    names = [name for name in found if found[name]]
    return {"confirmed": names} if names else {}


def prove(
    proof: Proof, source: object, folder: Path, depth: np.ndarray, K: np.ndarray, is_first: bool
) -> None:
    """Call after writing an instance with this depth (H, W) and these normalised intrinsics."""

    def read() -> None:
        instance = read_instance(folder)
        compare("depth", instance["depth"], depth)
        compare("intrinsics", instance["intrinsics"], K, slack=1e-6)

    proof.read_back(source, read, [folder / name for name in FILES], is_first)
    proof.count(~np.isnan(depth))
