"""Keep the index that each reader of a released version writes, for tests/stored.

python tests/released/indexes.py CHECKOUT VERSION

VERSION/indexes.tar.xz holds NAME/, a data set of each layout with its .index/ and with empty
images, and listed.json, what that version has found in each.
"""

import json
import os
import pickle
import sys
import tempfile
from pathlib import Path

HERE = Path(__file__).resolve().parent
TIME = 10**9  # of every file and folder: an index holds these times, and tar keeps whole seconds
# The layouts of pi3's `open_reader`. Of the benchmarks, only the test split is written
TRAINING = ("tartanair", "scannet", "wai", "vggt_omega", "hypersim", "folder")
BENCHMARKS = ("co3d", "re10k", "sintel", "seven_scenes", "nrgbd", "dtu", "eth3d")
BENCHMARKS += ("tum", "bonn", "kitti")
LAYOUTS = ("lbm", "tapvid", "mvdiff", "stereo", "sceneflow", *TRAINING, *BENCHMARKS)
NEWER = {"4d2b475": ["hypersim"]}  # layouts that a version does not read


def listing(layout: str, root: Path) -> list:
    """What the reader of a layout finds, as JSON would hold it."""
    from lbm.readers import list_sequences, list_videos
    from mvdiff.readers import list_objects
    from pi3.readers import open_reader
    from stereo.readers import list_pairs

    if layout == "lbm":
        return list(list_sequences(root))
    if layout == "tapvid":
        return list_videos(root, "davis")
    if layout == "mvdiff":
        return list(list_objects(root))
    if layout in ("stereo", "sceneflow"):
        files = [(pair.left, pair.right, pair.disparity) for pair in list_pairs(root)]
        return [[os.path.relpath(file, root) for file in each] for each in files]
    reader = open_reader(layout, root, "test" if layout in BENCHMARKS else "train")
    return [[reader.name(item), reader.numbers(item)] for item in range(len(reader))]


def set_times(root: Path, time: int = TIME) -> None:
    for path in (root, *root.rglob("*")):
        os.utime(path, (time, time))


def write_set(layout: str, root: Path) -> None:
    """With the writers of today's tests."""
    import hypersim_scenes
    import open_scenes
    import pi3_downloads
    from large_sets import add_scenes

    (root / ".index").mkdir(parents=True)
    if layout == "tapvid":
        (root / "tapvid_davis.pkl").write_bytes(pickle.dumps({"goat": {}, "bike": {}}))
    elif layout == "hypersim":
        hypersim_scenes.write_scene(root, size=(8, 6))
    elif layout == "vggt_omega":
        open_scenes.write_omega(root / "room", open_scenes.render_scene(2))
    elif layout in BENCHMARKS:
        pi3_downloads.WRITERS[layout.replace("seven_", "7")](root)
    else:
        add_scenes(root, layout, range(2))
    for path in root.rglob("*"):
        if path.suffix in (".png", ".jpg", ".JPG", ".exr", ".dpt"):
            path.write_bytes(b"")
    set_times(root)


def write_indexes(home: Path) -> None:
    """Runs in the checkout, whose readers `listing` then imports."""
    sys.path.insert(0, os.getcwd())
    os.chdir(home)  # an index quotes the paths of missing files
    found = {layout: listing(layout, Path(layout)) for layout in sorted(os.listdir())}
    Path("listed.json").write_text(json.dumps(found))


def main(checkout: str, version: str) -> None:
    sys.path[:0] = map(str, (HERE.parents[1], HERE.parent / "support"))
    from make import run, write_archive

    layouts = [layout for layout in LAYOUTS if layout not in NEWER.get(version, ())]
    with tempfile.TemporaryDirectory() as folder:
        home = Path(folder)
        for layout in layouts:
            write_set(layout, home / layout)
        run(Path(checkout), [[HERE / "indexes.py", home]])
        (HERE / version).mkdir(exist_ok=True)
        write_archive(HERE / version / "indexes.tar.xz", home, "listed.json", *layouts)


if __name__ == "__main__":
    if len(sys.argv) == 2:
        write_indexes(Path(sys.argv[1]))
    else:
        main(*sys.argv[1:])
