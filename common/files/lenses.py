"""Lens models that a calibration file may name, and that no pinhole camera can stand for."""

import re
from collections.abc import Iterator, Sequence

from .calibration import Section, sections_in

# The end of a key that says what kind of camera or lens it is, and its value
_DECLARED = re.compile(
    r"(?P<key>model|type|lens|projection|distortion)(?:_?name)?[\"']?"
    r"(?:[ \t]*[:=]|[ \t](?![\w \t-]*[:=]))"  # in "Lens FOV: 87", a space is part of the key
    r"[ \t]*[\"']?(?P<value>[a-z][\w -]*)",
    re.I,
)
_WORDS = re.compile(
    "fish.?eye|equidist|equisolid|kannala|omnidir|double.?sphere|unified|scaramuzza|f.?theta"
    "|stereographic|equirect|(?<!a)spherical|cylindrical|division",
    re.I,
)
# These count only as the whole value: a product may be called DS-2CD
_SHORT = re.compile(
    r"(pinhole[-_ ]?)?(ds|e?ucm|kb\d|fov|equi|omni|mei|ocam|atan)([-_ ](none|radtan))?"
    r"|\w*panoram\w*([- ](camera|lens))?",
    re.I,
)
# As instant-ngp and OpenCV's calibration program write it
_FLAG = re.compile(r"(\w*fisheye(?:_?model)?)[\"']?\s*[:=]\s*(\w+)", re.I)
_CORRECTED = re.compile("rectified|undistorted", re.I)
# A file may also give the type of a light or a trajectory, or the lens before undistortion
_OF_CAMERA = re.compile(
    "cam|lens|dist|projection|sensor|intrinsic|calib|left|right|^model|^type", re.I
)
_FORMER = re.compile("orig|raw|source|from", re.I)
_SCENERY = re.compile("env|background|sky|light|texture", re.I)


def check_lens(
    text: str, sections: Sequence[Section], cameras: Sequence[Section], used: Section | None = None
) -> None:
    """ValueError if the `used` camera has such a lens; by default, if each camera has, or the file
    has one and no camera that can be read. text, sections, cameras: of the whole file.
    """
    lenses = list(_lenses_in(text, sections, cameras))
    found = [_lens_of(camera, lenses) for camera in ([used] if used else cameras)]
    if not cameras:
        found = [lens for _, lens in lenses]
    if found and all(found):
        fault = f"the camera model '{found[0]}' is not supported, nor is any other fisheye lens"
        remedy = "undistort the images first, and give the camera of the result"
        raise ValueError(f"{fault}: {remedy}; if it is not their model, remove that entry")


def _lens_of(camera: Section, lenses: list[tuple[str, str]]) -> str:
    if _CORRECTED.search(camera.name):
        return ""
    name = f"{camera.name} ".lstrip()
    related = (lens for place, lens in lenses if name.startswith(place) or place.startswith(name))
    return next(related, "")


def _lenses_in(
    text: str, sections: Sequence[Section], cameras: Sequence[Section]
) -> Iterator[tuple[str, str]]:
    """(place, model). A place is the start of a section's name; "" is the whole file."""
    text = re.sub(r"(^|\s)(#|//).*", "", text)
    is_rig = len(cameras) > 1
    for model in dict.fromkeys(_models_in(text)):
        # A section's name ends with the values of `model` and `type`, but not of `lens`
        names = [section.name for section in sections if model in section.name]
        if not names:
            for place in _places_of(model, text):
                if any(_lens_of(camera, [(place, model)]) for camera in cameras):
                    yield place, model
                elif not _SCENERY.search(place):
                    yield "", model
        for name in names:
            place = name.partition(model)[0]
            is_about_camera = name == sections[0].name or _OF_CAMERA.search(place)
            yield "" if is_about_camera and not is_rig else place, model

    flags = [(key, value) for key, value in _FLAG.findall(text) if not _FORMER.search(key)]
    if flags and all(value.lower() in ("true", "yes", "1") for _, value in flags):
        yield "", flags[0][0]

    for name, fields in sections:
        xi, alpha = (fields.get(key, [0]) for key in ("xi", "alpha"))
        if len(xi) == 1 and xi[0]:  # six numbers are a pose
            yield f"{name} ".lstrip(), "unified, with xi"
        elif "beta" in fields and 0 < alpha[0] < 1:  # alone, alpha may be a skew or OpenCV's zoom
            yield f"{name} ".lstrip(), "unified, with alpha"


def _places_of(model: str, text: str) -> list[str]:
    """Where any key has this value. Flat text does not say, which gives the whole file."""
    end_of_key = rf"(?<=\w)(?=[\"']?\s*:\s*[\"']?{re.escape(model)})"
    renamed = re.sub(end_of_key, "_model", text)  # puts the value into its section's name
    names = [section.name for section in sections_in(renamed)]
    places = [name.partition(model)[0] for name in names if model in name]
    return places or [""]


def _models_in(text: str) -> Iterator[str]:
    """The unsupported models that a file declares for a camera."""
    for found in _DECLARED.finditer(text):
        model = found["value"].strip()
        if _CORRECTED.search(model) or not (_WORDS.search(model) or _SHORT.fullmatch(model)):
            continue
        before = text[max(0, found.start() - 40) : found.end("key")]
        key = re.split(r"[^\w. -]", before)[-1].strip(" -")
        if _OF_CAMERA.search(key) and not _FORMER.search(key):
            yield model
