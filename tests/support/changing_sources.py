"""Sources whose samples show their name and version, and reading these back after `convert`."""

import numpy as np
from invariances import write_image
from PIL import Image

from lbm.dataset import clips_of
from lbm.readers import find_files, open_videos
from moge.readers import read_instance
from stereo.readers import read_truth, read_views

SHAPE = 24, 32
FRAMES = 0, 1
GREENS = 50, 150, 100, 200  # of each frame


def image_of(source, frame):
    return np.full((*SHAPE, 3), (20 + 10 * source, GREENS[frame], 90), np.uint8)


def identify(image):
    """(source, frame) of an image."""
    red, green = image[image.shape[0] // 2, image.shape[1] // 2, :2].astype(float)
    return round((red - 20) / 10), int(np.abs(green - GREENS).argmin())


def labels_of(version):
    """A depth or disparity map, whose first column tells the version."""
    return np.tile(np.linspace(2, 3, SHAPE[1], dtype=np.float32), (SHAPE[0], 1)) + version


def version_of(labels):
    return round(float(labels[SHAPE[0] // 2, 0]) - 2)


def write_rgbd(folder, source, version, frames=FRAMES):
    for part in ("depth", "pose"):
        (folder / part).mkdir(parents=True, exist_ok=True)
    (folder / "intrinsics.txt").write_text("30 30 15.5 11.5\n")
    for frame in frames:
        write_image(folder / f"color/{frame}.png", image_of(source, frame))
        np.save(folder / f"depth/{frame}.npy", labels_of(version))
        np.savetxt(folder / f"pose/{frame}.txt", np.eye(4) + 0.1 * frame * np.eye(4, k=3))


def write_pairs(folder, source, version, frames=FRAMES):
    (folder / "disparity").mkdir(parents=True, exist_ok=True)
    for frame in frames:
        for side in ("left", "right"):
            write_image(folder / f"{side}/{frame}.png", image_of(source, frame))
        np.save(folder / f"disparity/{frame}.npy", labels_of(version))


def write_video(folder, source, version, frames=FRAMES):
    for frame in frames:
        write_image(folder / f"frames/{frame}.png", image_of(source, frame))
    tracks = np.full((len(frames), 4, 2), 1.5 + version) + np.arange(4)[:, None]
    visible = np.ones((len(frames), 4), bool)
    names = [f"{frame}.png" for frame in frames]
    np.savez(folder / "tracks.npz", frames=names, tracks=tracks, visible=visible)


def write_turntable(folder, source, version, frames=FRAMES):
    """Four photographs for each frame. Its label is the back view."""
    folder.mkdir(parents=True, exist_ok=True)
    views = range(4 * frames[0], 4 * frames[-1] + 4)
    for view in views:
        label = 20 * (version + 1) * (view == views[len(views) // 2])
        image = np.zeros((*SHAPE, 4), np.uint8)
        image[4:-4, 8:-8] = (*image_of(source, view // 8 * 2)[0, 0, :2], label, 255)
        image[4, 8, 2] = view  # no two are the same
        Image.fromarray(image).save(folder / f"{view}.png")


def read_instances(opened):
    for path in opened.paths():
        instance = read_instance(path)
        yield *identify(instance["image"]), version_of(instance["depth"])


def read_sequences(opened):
    reader = opened.source
    for item in range(len(reader)):
        for number in reader.numbers(item):
            frame = reader.read(item, number)
            yield *identify(frame.image), version_of(reader.depth(frame.depth))


def read_pairs(opened):
    for pair in opened.source:
        yield *identify(read_views(pair)[0]), version_of(read_truth(pair))


def read_videos(opened):
    if opened.source is None:
        found = []
        for path in find_files(*opened.names.args):
            with open_videos(path) as stored:
                videos = [stored[name] for name in sorted(stored)]
                found += [(list(it["video"]), it["points"][0, 0, 0] * SHAPE[1]) for it in videos]
    else:
        clips = map(clips_of(opened.source).open, opened.source.names)
        found = [(clip.frames(0, 2), clip.coords[0, 0, 0]) for clip in clips]
    return [(*identify(image), round(x - 2)) for frames, x in found for image in frames]


def read_objects(opened):
    for name in opened.source.names:
        views = opened.source.source.read(name, {"front": ("color",), "back": ("color",)})
        back = views["back"]["color"]
        version = round(back[len(back) // 2, len(back) // 2, 2] / 20) - 1
        yield *identify(views["front"]["color"]), version


# How to write a source and to read a set; the options of convert and of train.py; --val's values
SYSTEMS = {
    "lbm": (write_video, read_videos, "--frames 2", "data.frames=2", (1, 2)),
    "stereo": (write_pairs, read_pairs, "", "", (2, 4)),
    "moge": (write_rgbd, read_instances, "", "", (2, 4)),
    "pi3": (write_rgbd, read_sequences, "", "init=null", (1, 2)),
    "mvdiff": (write_turntable, read_objects, "--resolution 16", "val.objects=1", ()),
}
