"""Keep the trained_on.json of some runs of a released version, for tests/stored.

python tests/released/lists.py CHECKOUT VERSION

VERSION/lists.tar.xz holds RUN/checkpoint/trained_on.json of four runs, and their data: `clips` has
trained on the clips in train/, and the others on the classes in mine.py.
"""

import shutil
import sys
import tempfile
from pathlib import Path

HERE = Path(__file__).resolve().parent
CLASSES = """
import numpy as np

def picture(*seed):
    blocks = np.random.RandomState(seed).randint(0, 256, (2, 2, 3)).astype(np.uint8)
    return blocks.repeat(32, 0).repeat(32, 1)

def frame(number, t=0):
    pose = np.eye(4)
    pose[0, 3] = 0.01 * t
    depth = np.linspace(1, 3, 64)[:, None] + np.zeros(64)
    K = [[60, 0, 31.5], [0, 60, 31.5], [0, 0, 1]]
    return {"image": picture(number, t), "depth": depth, "intrinsics": K, "pose": pose}

def sequence(number):
    return [frame(number, t) for t in range(10)]

def clip(number):
    video = np.stack([picture(number, t) for t in range(4)])
    return {"video": video, "tracks": np.full((4, 8, 2), 32.0), "visible": np.ones((4, 8))}
"""
# Of each class: its system, and the function in CLASSES that makes an item
KINDS = {"frame": "moge", "sequence": "pi3", "clip": "lbm"}
# The first frames of the clips of one video. Each has 8, so they overlap by half
STARTS = (0, 4, 8)


def write_classes(path: Path) -> None:
    """KIND_train has the items 0 to 2, and KIND_val the item 9."""
    lines = [CLASSES]
    for kind in KINDS:
        lines.append(f"{kind}_train = [{kind}(number) for number in range(3)]")
        lines.append(f"{kind}_val = [{kind}(9)]")
    path.write_text("\n".join(lines) + "\n")


def write_clips(root: Path, starts: tuple[int, ...]) -> None:
    import numpy as np
    from lbm_clips import save

    from common.files.images import write_image

    for number, start in enumerate(starts):
        folder = root / f"{number:04d}"
        for t in range(8):
            image = np.full((64, 64, 3), 40 + start + t, np.uint8)
            write_image(folder / f"frames/{t:03d}.png", image)
        save(folder, {"coords": np.full((8, 8, 2), 32.0), "visibility": np.zeros((8, 8), bool)})


def command(system: str, workspace: Path, data: object, val: object) -> list:
    from systems import SYSTEMS

    options = {"max_steps": 1, "workers": 0, "data.check": "false", "workspace": workspace}
    options |= {"val.keep": "off", "val.first": "false", "val.drawn": 0}
    tiny = {key: it for key, it in SYSTEMS[system].options.items() if not key.startswith("val.")}
    words = [f"{key}={value}" for key, value in (tiny | options).items()]
    config = f"{system}/configs/tiny.yaml"
    return [f"{system}/train.py", "--config", config, *words, "--data", data, "--val", val]


def main(checkout: str, version: str) -> None:
    sys.path[:0] = map(str, (HERE.parents[1], HERE.parent / "support"))
    from make import run, write_archive

    with tempfile.TemporaryDirectory() as folder:
        home = Path(folder)
        write_classes(home / "mine.py")
        write_clips(home / "train", STARTS)
        commands = [command("lbm", home / "clips", home / "train", "null")]
        for kind, system in KINDS.items():
            name = f"{home}/mine.py:{kind}"
            commands.append(command(system, home / kind, f"{name}_train", f"{name}_val"))
        run(Path(checkout), commands)
        shutil.rmtree(home / "train" / ".index", ignore_errors=True)
        lists = [f"{name}/checkpoint/trained_on.json" for name in ("clips", *KINDS)]
        (HERE / version).mkdir(exist_ok=True)
        write_archive(HERE / version / "lists.tar.xz", home, "mine.py", "train", *lists)


if __name__ == "__main__":
    main(*sys.argv[1:])
