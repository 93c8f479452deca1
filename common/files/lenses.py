"""Lens models that a calibration file may name, and that no pinhole camera can stand for."""

import re
from collections.abc import Iterator, Sequence

from .calibration import Section

# A key that says what kind of camera or lens it is, and its value
_DECLARED = re.compile(
    r"(?:model|type|lens|projection|distortion)(?:_?name)?[\"']?"
    r"(?:[ \t]*[:=]|[ \t](?![\w \t-]*[:=]))"  # in "Lens FOV: 87", a space is part of the key
    r"[ \t]*[\"']?([a-z][\w -]*)",
    re.I,
)
_WORDS = re.compile(
    "fish.?eye|equidist|equisolid|kannala|omnidir|double.?sphere|unified|scaramuzza|f.?theta"
    "|stereographic|equirect|(?<!a)spherical|cylindrical|panoram|division",
    re.I,
)
# These count only as the whole value: a product may be called DS-2CD
_SHORT = re.compile(
    r"(pinhole[-_ ]?)?(ds|e?ucm|kb\d|fov|equi|omni|mei|ocam|atan)([-_ ](none|radtan))?", re.I
)
# As instant-ngp and OpenCV's calibration program write it
_FLAG = re.compile(r"(\w*fisheye(?:_?model)?)[\"']?\s*[:=]\s*(?:true|yes|1)\b", re.I)
_CORRECTED = re.compile("rectified|undistorted", re.I)


def check_lens(text: str, sections: Sequence[Section], cameras: Sequence[Section]) -> None:
    """ValueError if each of these cameras has such a lens, or the file has one and no camera that
    can be read. text, sections: of the whole file.
    """
    lenses = list(_lenses_in(text, sections))
    found = [_lens_of(camera, lenses) for camera in cameras] or [lens for _, lens in lenses]
    if found and all(found):
        fault = f"the camera model '{found[0]}' is not supported, nor is any other fisheye lens"
        raise ValueError(f"{fault}: undistort the images first, and give the camera of the result")


def _lens_of(camera: Section, lenses: list[tuple[str, str]]) -> str:
    if _CORRECTED.search(camera.name):
        return ""
    name = f"{camera.name} ".lstrip()
    related = (lens for place, lens in lenses if name.startswith(place) or place.startswith(name))
    return next(related, "")


def _lenses_in(text: str, sections: Sequence[Section]) -> Iterator[tuple[str, str]]:
    """(place, model). A place is the start of a section's name; "" is the whole file."""
    text = re.sub(r"(^|\s)(#|//).*", "", text)
    for value in dict.fromkeys(map(str.strip, _DECLARED.findall(text))):
        if (_WORDS.search(value) or _SHORT.fullmatch(value)) and not _CORRECTED.search(value):
            # A section's name ends with such values. Flat text does not say whose they are
            names = [section.name for section in sections if value in section.name]
            is_rig = sum(bool(section.fields) for section in sections) > 1
            places = [name.partition(value)[0] for name in names if is_rig]
            yield from ((place, value) for place in places or [""])
    if flag := _FLAG.search(text):
        yield "", flag[1]
    for name, fields in sections:
        xi, alpha = (fields.get(key, [0])[0] for key in ("xi", "alpha"))
        if xi or ("fx" in fields and 0 < alpha < 1):  # beside a matrix, alpha is OpenCV's zoom
            yield f"{name} ".lstrip(), f"unified, with {'xi' if xi else 'alpha'}"
