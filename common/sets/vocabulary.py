"""Detects extra keys in a user's item that are probably misnamed built-in keys.

They only cause a warning, because a key such as `mask` may also be the user's own label.
docs/changing.md lists all keys.
"""

from collections.abc import Collection, Iterator

from .item import Item

_MASK_WORDS = {"mask", "masks", "valid", "valids", "validity", "invalid", "known"}
_TRUTH_WORDS = {"depth", "disp", "disparity", "flow", "track", "tracks", "gt", "loss", "ignore"}
_TRUTH_WORDS |= {"is", "left", "right", "pixel", "pixels", "point", "points", "map"}
_OTHER_NAMES = {
    "is_metric": ("metric", "in_meters", "is_metric_scale", "metric_scale"),
    "sky": ("sky_mask", "is_sky"),
    "right_disparity": ("disparity_right", "right_disp", "disp_right"),
    "pixel_center": ("pixel_centre", "half_pixel"),
}


def misnamed_keys(item: Item, keys: Collection[str]) -> Iterator[str]:
    """Yields a warning for each extra key of `item` that looks like a misnamed built-in key.

    keys: the built-in keys that the trainer reads. Those that `item` already has give no warning.
    """
    for key in item.forms or ():
        if key in keys or key in item.understood:
            continue
        meant = _meaning_of(key.lower())
        fault = f"'{key}' is an extra key, which no built-in loss or metric uses"
        if meant in keys and meant not in item:
            yield f"{fault}: {_remedy(meant)}"
        elif meant == "valid_mask" and "mask" in keys:  # mvdiff
            yield f"{fault}: all pixels are trained on, and 'mask' marks the object"
        elif meant == "pixel_center" and "intrinsics" in keys:
            yield f"{fault}: if pixel centres are at +0.5, subtract 0.5 from cx and cy"


def _meaning_of(key: str) -> str:
    words = set(key.split("_"))
    if words & _MASK_WORDS and words <= _MASK_WORDS | _TRUTH_WORDS:
        return "right_valid_mask" if "right" in words else "valid_mask"
    return next((name for name, others in _OTHER_NAMES.items() if key in others), key)


def _remedy(meant: str) -> str:
    if meant.endswith("valid_mask"):
        return f"to mask the ground truth, return '{meant}', true where it is valid"
    return f"did you mean '{meant}'?"
