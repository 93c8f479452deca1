"""Keep the folders that the commands of a released version write, for tests/data.

python tests/released/results.py CHECKOUT VERSION [SYSTEM ...]       after make.py, which see

VERSION/SYSTEM/results.txt are the commands, each the words after `python`, with {home} and {data}.
results.tar.xz holds that {home}: the inputs in in/, and all that the commands have written.
"""

import json
import shutil
import sys
import tarfile
import tempfile
import zlib
from pathlib import Path

import cv2
import numpy as np
from make import DATA, HERE, hide_paths, run
from surface import filled

SMALL = "--checkpoint small"
VIEWS = "{home}/in/left {home}/in/right"
COMMANDS = {
    "lbm": [
        f"infer.py {{home}}/in/left {SMALL} --grid 2 --csv --out {{home}}/out"
        " --labels {home}/labels",
        "tools/data.py convert {home}/labels {home}/converted --frames 2 --stride 1",
        "tools/data.py prepare {home}/converted/kubric --out {home}/prepared",
    ],
    "stereo": [
        f"infer.py {VIEWS} {SMALL} --iters 1 --intrinsics {{home}}/in/K.txt --out {{home}}/out"
        " --labels {home}/labels",
        f"infer.py {VIEWS} {SMALL} --iters 1 --format png --out {{home}}/png",
    ],
    "moge": [
        f"infer.py {{home}}/in/left {SMALL} --num_tokens 16 --fov_x 60 --glb --out {{home}}/out"
        " --labels {home}/labels",
        f"infer.py {{home}}/in/clip.mp4 {SMALL} --num_tokens 16 --fov_x 60 --out {{home}}/video",
        f"infer.py {{home}}/in/left/0.png {SMALL} --num_tokens 16 --panorama --out {{home}}/round",
        "tools/data.py convert {data}/pi3/scene0000_00 {home}/converted",
        "vis_data.py {home}/converted --ply",
    ],
    "pi3": [
        f"infer.py {{home}}/in/left {SMALL} --pixel_limit 1200 --colmap --out {{home}}/out",
    ],
    "mvdiff": [
        "infer.py {data}/mvdiff/000/00000/rgb_000_front.png --checkpoint small --steps 1"
        " --out {home}/out",
        "infer.py {data}/mvdiff/000/00000/rgb_000_front.png --checkpoint small --steps 1"
        " --published --out {home}/published",
        "tools/data.py prepare {data}/mvdiff --resolution 16 --out {home}/prepared",
    ],
}


def write_inputs(checkout: Path, folder: Path) -> None:
    """Three stereo pairs of 64 x 32 pixels, their calibration, and the left views as a video."""
    photo = cv2.imread(str(checkout / "demo" / "room.jpg"))
    photo = cv2.resize(photo, (80, 32), interpolation=cv2.INTER_AREA)
    for side in ("left", "right"):
        (folder / side).mkdir(parents=True)
    video = cv2.VideoWriter(str(folder / "clip.mp4"), cv2.VideoWriter.fourcc(*"mp4v"), 25, (64, 32))
    for number in range(3):
        left = np.ascontiguousarray(photo[:, number : number + 64])
        cv2.imwrite(str(folder / "left" / f"{number}.png"), left)
        cv2.imwrite(str(folder / "right" / f"{number}.png"), photo[:, number + 4 : number + 68])
        video.write(left)
    video.release()
    (folder / "K.txt").write_text("60 0 31.5 0 60 15.5 0 0 1\n0.1\n")


def shrink_previews(home: Path) -> None:
    """Previews are at least 400 pixels high, which would be most of the archive."""
    for path in [*home.rglob("*.png"), *home.rglob("*.jpg")]:
        if path.stat().st_size > 20_000:
            cv2.imwrite(str(path), cv2.imread(str(path))[::16, ::16])


def update_records(home: Path) -> None:
    """Make the records in .written/ match the renamed and shrunk files, without local paths."""
    for path in home.rglob(".written/*.json"):
        folder = path.parents[1]
        record = json.loads(path.read_text().replace(str(home.parent), "/released"))
        names = [it.name for it in folder.glob("events.out.*")] or list(record["files"])
        record["files"] = {}
        for name in names:
            status = (folder / name).stat()
            checksum = zlib.crc32((folder / name).read_bytes())
            record["files"][name] = [status.st_size, status.st_mtime_ns, checksum]
        path.write_text(json.dumps(record))


def store(checkout: Path, version: str, system: str) -> None:
    lines = [f"{system}/{line}" for line in COMMANDS[system]]
    place = HERE / version / system
    (place / "results.txt").write_text("".join(f"{line}\n" for line in lines))
    with tempfile.TemporaryDirectory() as folder:
        home = Path(folder, "home")
        data = shutil.copytree(DATA, Path(folder, "data"))
        write_inputs(checkout, home / "in")
        run(checkout, [filled(line, home, data, home) for line in lines])
        for number, path in enumerate(home.rglob("events.out.*")):  # named after this machine
            ending = ".points" if path.suffix == ".points" else ""
            path.rename(path.with_name(f"events.out.tfevents.{number}{ending}"))
        shrink_previews(home)
        update_records(home)
        hide_paths(home)
        with tarfile.open(place / "results.tar.xz", "w:xz") as file:
            for path in sorted(home.iterdir()):
                file.add(path, path.name)


def main(checkout: str, version: str, *systems: str) -> None:
    for system in systems or COMMANDS:
        store(Path(checkout), version, system)


if __name__ == "__main__":
    main(*sys.argv[1:])
