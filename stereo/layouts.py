"""Where data sets keep their stereo pairs: lists of files become pairs. Nothing here reads a file.

A new form is one more entry of LAYOUTS.
"""

import bisect
import os
import re
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from common.files.images import IMAGES

from .codec import FLOATS

MAPS = ("disparity", "right_disparity", "mask", "shown")  # of a pair, beside its images
PICTURE_CODECS = ("fsd", "match", "middlebury")  # files of numbers hold pixels instead
TRAIN, VAL, TEST = range(3)  # the parts of a set
# A folder's name in lower case: what comes before the word for a part, that word, and the rest
_PART = re.compile(r"(.*?)(?<![a-z])(train(?:ing)?|test(?:ing)?|e?val(?:id(?:ation)?|uation)?)(.*)")


class Pair(NamedTuple):
    """A stereo pair. Paths are text, "" where there is no file."""

    name: str
    left: str
    right: str
    disparity: str
    codec: str
    right_disparity: str = ""
    mask: str = ""  # of the pixels that the right camera sees too
    hidden: tuple[str, ...] = ()  # pictures that are not black where the disparity does not count
    shown: str = ""  # a picture that is black there
    sparse: bool = False  # disparities of single points, as a laser gives them
    x_offset: int = 0  # the right view is moved left by so many pixels, and disparities grow by it


class Layout(NamedTuple):
    """The form of a data set, by the ends of paths without suffix.

    picture: a regular expression for one picture of each pair, mostly the left one. In the fields
    after it, which are those of `Pair`, {1} is its first group and {0} the picture itself; all have
    the same folders before them. Of pairs of one name the first layout of a format counts.
    archives: images and disparities are downloads of their own, perhaps unpacked side by side.
    """

    format: str
    picture: str
    right: str
    disparity: str
    codec: str
    right_disparity: str = ""
    mask: str = ""
    hidden: tuple[str, ...] = ()
    shown: str = ""
    sparse: bool = False
    left: str = "{0}"
    archives: bool = False


def sceneflow(format: str, frames: str) -> Layout:
    """SceneFlow with the images in a folder of this name."""
    left = f"{frames}/(?!frames_)(.*)left/([^/]+)"
    right = frames + "/{1}right/{2}"
    truth = "disparity/{1}left/{2}"
    return Layout(format, left, right, truth, "pfm", "disparity/{1}right/{2}", archives=True)


# fmt: off
LAYOUTS = (
    # The released FSD data set, and what `python -m synth stereo` writes.
    Layout("folder", "left/rgb/([^/]+)", "right/rgb/{1}", "left/disparity/{1}", "fsd",
           "right/disparity/{1}"),
    # Middlebury v3, HR-VS, ETH3D in one folder; ETH3D as released; Middlebury 2014, 2021; 2003.
    Layout("middlebury", "im0", "im1", "disp0GT", "value", "disp1GT", mask="mask0nocc"),
    Layout("middlebury", "two_view_training/(.*)im0", "two_view_training/{1}im1",
           "two_view_training_gt/{1}disp0GT", "value", mask="two_view_training_gt/{1}mask0nocc"),
    Layout("middlebury", "im0", "im1", "disp0", "value", "disp1", mask="mask0nocc"),
    Layout("middlebury", "im2", "im6", "disp2", "middlebury", "disp6"),
    # Middlebury 2005 and 2006: a pair a scene; with all exposures. Then your own pairs.
    Layout("middlebury", "view1", "view5", "disp1", "middlebury", "disp5"),
    Layout("middlebury", r"(Illum\d/Exp\d)/view1", "{1}/view5", "disp1", "middlebury", "disp5"),
    Layout("middlebury", "left", "right", "disp_left", "match", "disp_right"),
    # The same scenes with a right view in other light, of 2014; both views, of 2021.
    Layout("middlebury_light", "im1([EL])", "{0}", "disp0", "value", left="im0"),
    Layout("middlebury_light", r"ambient/(L\d+/)im0(e\d+)", "ambient/{1}im1{2}", "disp0", "value",
           "disp1"),
    # KITTI 2015 and 2012. Names that end in _11 are the next moment, which has no truth.
    Layout("kitti", r"image_2/(\d+_10)", "image_3/{1}", "disp_occ_0/{1}", "div:256",
           mask="disp_noc_0/{1}", sparse=True),
    Layout("kitti", r"colored_0/(\d+_10)", "colored_1/{1}", "disp_occ/{1}", "div:256",
           mask="disp_noc/{1}", sparse=True),
    # Two renderings of the same scenes; the clean one where there is no other, or alone.
    sceneflow("sceneflow", "frames_finalpass"),
    sceneflow("sceneflow", "frames_cleanpass"),
    sceneflow("sceneflow", "frames_finalpass_webp"),
    sceneflow("sceneflow", "frames_cleanpass_webp"),
    sceneflow("sceneflow_clean", "frames_cleanpass"),
    sceneflow("sceneflow_clean", "frames_cleanpass_webp"),
    Layout("sintel", "final_left/(.*)", "final_right/{1}", "disparities/{1}", "sintel",
           hidden=("occlusions/{1}", "outofframe/{1}")),
    Layout("sintel", "clean_left/(.*)", "clean_right/{1}", "disparities/{1}", "sintel",
           hidden=("occlusions/{1}", "outofframe/{1}")),
    Layout("crestereo", "_left", "_right", "_left.disp", "div:32", "_right.disp"),
    Layout("instereo2k", "left", "right", "left_disp", "div:100", "right_disp"),
    Layout("fallingthings", r"\.left", ".right", ".left.depth", "fallingthings", ".right.depth"),
    Layout("vkitti2", r"rgb/Camera_0/rgb_(\d+)", "rgb/Camera_1/rgb_{1}", "depth/Camera_0/depth_{1}",
           "over:38623.03"),
    Layout("vkitti2", r"_rgb/(.*)rgb/Camera_0/rgb_(\d+)", "_rgb/{1}rgb/Camera_1/rgb_{2}",
           "_depth/{1}depth/Camera_0/depth_{2}", "over:38623.03"),  # a folder for each archive
    Layout("tartanair", "image_left/(.*)_left", "image_right/{1}_right",
           "depth_left/{1}_left_depth", "over:80"),
    # TartanAir V2, too. The camera that looks back has its left view on the right side; those that
    # look to the sides are no pairs.
    Layout("tartanground", r"image_lcam_(front|top|bottom)/(\d+)_lcam_\1",
           "image_rcam_{1}/{2}_rcam_{1}", "depth_lcam_{1}/{2}_lcam_{1}_depth", "over:80",
           "depth_rcam_{1}/{2}_rcam_{1}_depth"),
    Layout("tartanground", r"image_rcam_(back)/(\d+)_rcam_back", "image_lcam_back/{2}_lcam_back",
           "depth_rcam_back/{2}_rcam_back_depth", "over:80", "depth_lcam_back/{2}_lcam_back_depth"),
    Layout("unrealstereo4k", r"Image0/(\d+)", "Image1/{1}", "Disp0/{1}", "value", "Disp1/{1}"),
    Layout("spring", r"frame_left/frame_left_(\d+)", "frame_right/frame_right_{1}",
           "disp1_left/disp1_left_{1}", "value", "disp1_right/disp1_right_{1}",
           hidden=("maps/skymap_left/skymap_left_{1}",)),
    Layout("wmgstereo", r"frames/Image/camera_0/Image_(\w+)_0", "frames/Image/camera_1/Image_{1}_1",
           "frames/disparity/camera_0/disparity_{1}_0", "value",
           mask="frames/occ_mask/camera_0/occ_mask_{1}_0",
           shown="frames/sky_mask/camera_0/sky_mask_{1}_0"),
    Layout("irs", r"\bl_(\d+)", "r_{1}", "d_{1}", "value"),
    # Several lights a scene. The views of `unbalanced` differ in size.
    Layout("booster", r"^(?!.*unbalanced/)(.*)camera_00/(im[^/]*)", "{1}camera_02/{2}",
           "{1}disp_00", "value", "{1}disp_02", mask="{1}mask_00"),
    # Depth in cm; the folder of the right view has its distance from the left one in cm.
    Layout("stereocarla", r"baseline_(\d+)/rgb/([^/]+)", "{0}", "left/depth/{2}",
           "over:1385.64*{1}", left="left/rgb/{2}"),
    # The test part in two sizes; the training part; a weather subset, if it is the root.
    Layout("drivingstereo", "-left-image/left-image-half-size/(.*)",
           "-right-image/right-image-half-size/{1}", "-disparity-map/disparity-map-half-size/{1}",
           "div:256", sparse=True),
    Layout("drivingstereo", "-left-image/left-image-full-size/(.*)",
           "-right-image/right-image-full-size/{1}", "-disparity-map/disparity-map-full-size/{1}",
           "match", sparse=True),
    Layout("drivingstereo", "train-left-image/(?!left-image-)(.*)", "train-right-image/{1}",
           "train-disparity-map/{1}", "div:256", sparse=True),
    Layout("drivingstereo", "^left-image-half-size/([^/]+)", "right-image-half-size/{1}",
           "disparity-map-half-size/{1}", "div:256", sparse=True),
    Layout("argoverse", r"rectified_stereo_images_v1\.1/(.*)stereo_front_left_rect/\D*(\d+)",
           "rectified_stereo_images_v1.1/{1}stereo_front_right_rect/stereo_front_right_rect_{2}",
           "disparity_maps_v1.1/{1}stereo_front_left_rect_disparity/disparity_{2}", "div:256",
           sparse=True),
    # Your own pairs, in a folder for each part.
    Layout("plain", r"(?<![^/])left/([^/]+)", "right/{1}", "disparity/{1}", "match"),
    Layout("plain", r"(?<![^/])left/([^/]+)", "right/{1}", "disparities/{1}", "match"),
    Layout("plain", r"(?<![^/])left/([^/]+)", "right/{1}", "disp/{1}", "match"),
)
# fmt: on
FORMATS = ("auto", *dict.fromkeys(layout.format for layout in LAYOUTS))


def find_pairs(
    paths: Iterable[str], format: str = "auto", codec: str = ""
) -> tuple[list[Pair], list[Pair]]:
    """(pairs with both images and the disparities of the left one, those that lack one of these).

    paths: all files below a root, relative to it. format: one of FORMATS; auto: all that fit,
    each file in the first of them. codec: in place of the format's own; ValueError where that would
    hold for several. Test parts of benchmarks, without ground truth, are no pairs.
    """
    files = {}  # {path without suffix: suffix}
    images = {}  # the pictures among them: results of infer.py may lie beside a picture
    for path in paths:
        stem, suffix = os.path.splitext(path)
        if suffix.lower() in IMAGES + FLOATS:
            files.setdefault(stem, suffix)
        if suffix.lower() in IMAGES:
            images.setdefault(stem, suffix)
    pairs, lacking, counts = {}, {}, {}
    for kind in FORMATS[1:] if format == "auto" else [format]:
        of_kind = {}
        for layout in LAYOUTS:
            if layout.format == kind:
                found = find_layout(files, images, layout, codec)
                whole = {name: pair for name, pair in found.items() if all(pair[1:4])}
                of_kind = whole | of_kind
                lacking |= found if whole else {}
        for name, pair in of_kind.items():
            name = f"{kind}/{name}" if name in pairs else name
            pairs[name] = pair._replace(name=name)
            for path in pair[1:4] + pair[5:7]:  # which no later format takes again
                files.pop(os.path.splitext(path)[0], None)
                images.pop(os.path.splitext(path)[0], None)
        if of_kind:
            counts[kind] = len(of_kind)
    if len(counts) > 1:
        several = "several layouts, " + ", ".join(f"{kind}: {n}" for kind, n in counts.items())
        remedy = "choose one with `format`, or --dataset in eval.py"
        if codec:
            raise ValueError(f"one `codec` cannot cover {several}: {remedy}")
        print(f"found {several}; reading all of them ({remedy})")
    # A name such as disp_left is that of a left image, too
    used = {path for pair in [*pairs.values(), *lacking.values()] for path in pair[2:7]}
    used |= {pair.left for pair in pairs.values()}
    held_back = lambda pair: pair.right and "test" in pair.left.lower()
    alone = [name for name in lacking if name not in pairs and lacking[name].left not in used]
    alone = [lacking[name] for name in sorted(alone) if not held_back(lacking[name])]
    return [pairs[name] for name in sorted(pairs)], alone


def parts_of_folders(folders: Sequence[str], trained: Sequence[str] = ()) -> list[int]:
    """TRAIN, VAL or TEST for each folder of left images, which is relative to the set's root.

    A folder named test or val, in any spelling, is held out if a train folder lies beside it:
    Test beside Train, val2017 beside train2017, test_hard beside train. So is SceneFlow's TEST, and
    DrivingStereo's test part if its training part is anywhere.
    trained: names of folders that the user wants to train on anyway.
    """
    found = [list(_part_folders(folder)) for folder in folders]
    kind = lambda rest: rest.strip("-_. 0123456789")
    training = {(at, kind(rest)) for each in found for _, at, part, rest in each if part == TRAIN}
    anywhere = ["TEST"]
    if any("train-left-image" in folder for folder in folders):
        anywhere.append("test-left-image")

    def is_held_out(name: str, at: str, part: int, rest: str) -> bool:
        is_beside = (at, kind(rest)) in training
        is_beside |= (at, "") in training and not rest[:1].isalpha()
        return part != TRAIN and name not in trained and (is_beside or name in anywhere)

    return [next((it[2] for it in each if is_held_out(*it)), TRAIN) for each in found]


def is_flat(folder: str) -> bool:
    """Whether the folder in a pair's name is the set itself, or a part such as val or trainingH."""
    found = _PART.fullmatch(folder.rpartition("/")[2].lower())
    return not folder or bool(found and found[3] in ("", "q", "h", "f"))


def _part_folders(path: str) -> Iterator[tuple[str, str, int, str]]:
    """Of each folder in a path that has the word for a part in its name: that name, the path up to
    the word, the part, and the rest of the name.
    """
    above = ""
    for name in path.split("/"):
        if found := _PART.fullmatch(name.lower()):
            before, word, rest = found.groups()
            part = {"tr": TRAIN, "te": TEST}.get(word[:2], VAL)
            yield name, above + before, part, rest
        above += f"{name}/"


def find_layout(
    files: dict[str, str], images: dict[str, str], layout: Layout, codec: str
) -> dict[str, Pair]:
    """{name: pair} of all pictures in this layout; "" in place of what is missing."""
    pairs = {}
    picture = re.compile(rf"{layout.picture}\Z")
    by_time = sorted(images) if layout.format == "argoverse" else []
    archives = set()  # the folders that hold a folder of disparities
    if layout.archives:
        name = re.compile(rf"(?<![^/]){layout.disparity.split('/')[0]}/")
        archives = {stem[: found.start()] for stem in files for found in name.finditer(stem)}
    for stem in images:
        match = picture.search(stem)
        if not match:
            continue
        before = stem[: match.start()]
        parts = (match[0], *match.groups())

        def path(pattern: str, among=files, before=before, parts=parts) -> str:
            stem = before + pattern.format(*parts)
            return stem + among[stem] if pattern and stem in among else ""

        left, right = path(layout.left, images), path(layout.right, images)
        if by_time:
            right = taken_with(before + layout.right.format(*parts), by_time, images)
        maps = {kind: path(getattr(layout, kind)) for kind in MAPS}
        if layout.archives and not maps["disparity"]:
            beside = unpacked_beside(before, layout.disparity.format(*parts), files, archives)
            maps = {kind: path(getattr(layout, kind), before=beside) for kind in MAPS}
        hidden = tuple(filter(None, map(path, layout.hidden)))
        file_codec = codec or layout.codec.format(*parts)
        if file_codec in PICTURE_CODECS and maps["disparity"].endswith(FLOATS):
            file_codec = "value"
        name = "/".join(filter(None, (part.strip("/_.") for part in (before, *match.groups()))))
        pair = Pair(name, left, right, "", file_codec, hidden=hidden, sparse=layout.sparse)
        pairs[name] = pair._replace(**maps)
    return pairs


def unpacked_beside(before: str, stem: str, files: dict[str, str], archives: set[str]) -> str:
    """The only one of the folders beside `before` that has this file; else `before`."""
    parent = lambda folder: folder.rstrip("/").rpartition("/")[0]
    found = [it for it in archives if parent(it) == parent(before) and it + stem in files]
    return found[0] if len(found) == 1 else before


def taken_with(stem: str, stems: list[str], files: dict[str, str]) -> str:
    """The file whose name ends in this time in ns, or in one within a millisecond; "": none."""
    start, time = re.fullmatch(r"(.*?)(\d+)", stem).groups()
    place = bisect.bisect(stems, stem)
    for near in stems[max(0, place - 1) : place + 1]:
        other = near.removeprefix(start)
        if other.isdecimal() and abs(int(other) - int(time)) < 1_000_000:
            return near + files[near]
    return ""
