"""Every command that writes files, inputs for them, and a fixture that runs them."""

import re
import shutil
from importlib import import_module
from pathlib import Path

import numpy as np
import open_scenes
import pi3_downloads
import pytest
import runs
import stereo_trees
from runs import ROOT
from videos import make_video, moving

from common import dist
from common.files.images import write_image
from common.tools.commands import pack

RELEASED = ROOT / "tests" / "released"

SMALL = "--checkpoint small"
MOGE = f"{SMALL} --num_tokens 16 --fov_x 60"
STEREO = f"stereo/infer.py {{in}}/left {{in}}/right {SMALL} --iters 1 --scale 1"
PI3 = f"{SMALL} --pixel_limit 1200"
COLLAGE = "synth/collage/__main__.py"
VIEW = "{data}/mvdiff/000/00000/rgb_000_front.png"
# Commands that write into the folder {out}. {in} holds inputs with the names that {data} uses, too.
FOLDERS = [
    f"lbm/infer.py {{in}}/clip/frames {SMALL} --grid 2 --csv --out {{out}}",
    f"lbm/infer.py {{in}}/0000.mp4 {SMALL} --grid 2 --no_video --out {{other}} --labels {{out}}",
    "lbm/tools/data.py convert {in}/clip {out} --frames 2 --stride 1",
    "lbm/tools/data.py prepare {data}/lbm/movi_f --out {out}",
    "lbm/tools/data.py pack {data}/lbm/movi_f {out}",
    f"{COLLAGE} lbm {{out}} --photos {{in}}/left --clips 1 --frames 2 --height 32 --width 32",
    f"{STEREO} --format png --intrinsics {{in}}/K.txt --out {{out}}",
    f"{STEREO} --out {{other}} --labels {{out}}",
    "stereo/tools/data.py convert {data}/stereo/train {out}",
    "stereo/tools/data.py textures {out} --pairs 1",
    "stereo/tools/data.py pack {data}/stereo/train {out}",
    f"{COLLAGE} stereo {{out}} --photos {{in}}/left --pairs 1 --height 32 --width 64",
    f"stereo/eval.py --data {{data}}/stereo/train {SMALL} --iters 1 --limit 1 --no_check"
    " --exclude {out}/.index.txt --exclude_above 0",
    f"moge/infer.py {{in}}/left {MOGE} --glb --out {{out}}",
    f"moge/infer.py {{in}}/left {MOGE} --out {{other}} --labels {{out}}",
    f"moge/infer.py {{in}}/0000.mp4 {MOGE} --out {{out}}",
    f"moge/infer.py {{in}}/left/0.png {SMALL} --num_tokens 16 --panorama --out {{out}}",
    "moge/tools/data.py convert {data}/pi3 {out}",
    "moge/tools/data.py pack {data}/moge {out}",
    "moge/vis_data.py {data}/moge --ply -o {out}",
    f"moge/eval.py --data {{data}}/moge {SMALL} --num_tokens 16 --limit 1 --no_check"
    " --out {other}/a.json --pictures {out}",
    f"moge/eval.py --data {{data}}/moge {SMALL} --num_tokens 16 --limit 1 --no_check"
    " --out {out}.json --dump_gt --dump_pred",
    f"pi3/infer.py {{in}}/left {PI3} --colmap --out {{out}}",
    f"pi3/infer.py {{in}}/0000.mp4 {PI3} --interval 1 --out {{out}}",
    "pi3/tools/data.py convert {data}/pi3/scene0000_00 {out}",
    "pi3/tools/data.py pack {data}/pi3 {out}",
    f"pi3/eval.py --data {{data}}/pi3 {SMALL} --width 56 --metrics pose --no_check"
    " --pictures {out}",
    f"mvdiff/infer.py {{in}}/00000.png {SMALL} --steps 1 --out {{out}}",
    f"mvdiff/infer.py {{in}}/00000.png {SMALL} --steps 1 --published --out {{out}}",
    "mvdiff/tools/data.py convert {in}/turntable {out} --resolution 16",
    "mvdiff/tools/data.py prepare {data}/mvdiff --resolution 16 --out {out}",
    "mvdiff/tools/data.py pack {data}/mvdiff {out}",
    "mvdiff/tools/convert.py -i small -o {out}",
    f"mvdiff/eval.py --data {{data}}/mvdiff {SMALL} --steps 1 --limit 1 --guidance 1 --no_check"
    " --pictures 1 --picture_dir {out}",
]
SLOW_FOLDERS = ["synth/tiny_parts.py --data {data}/mvdiff --minutes 0.001 --out {out}"]
# These have a rule of their own for {out}, and are only aimed at data
TRAIN = "steps=1 max_steps=1 batch_size=1 workers=0 validate_every=0 vis_every=0 data.check=false"
SETS = {"lbm": "lbm/movi_f", "stereo": "stereo/train", "moge": "moge", "pi3": "pi3"}
SETS["mvdiff"] = "mvdiff"
OWN_RULE = [
    *(f"{name}/train.py --config {{in}}/{name}.yaml {TRAIN} workspace={{out}}" for name in SETS),
    *(f"{name}/tools/data.py index {{out}}" for name in SETS),
    *(f"synth/__main__.py {name} {{out}} --scenes 1" for name in (*SETS, "rooms")),
    "mvdiff/tools/data.py cache {out} --config {in}/mvdiff.yaml data.check=false",
]
# Commands that write the one file {file}, and what they read: {weights}, or all below {data}/...
FILES = {
    **{f"{name}/eval.py --data {{read}} {SMALL} --out {{file}}": SETS[name] for name in SETS},
    **{f"{name}/tools/data.py check {{read}} --out {{file}}": SETS[name] for name in SETS},
    **{f"{name}/tools/data.py check {{read}} --exclude {{file}}": SETS[name] for name in SETS},
    f"pi3/tools/benchmark.py --data {{read}} {SMALL} --frames a.json --out {{file}}": "pi3",
    "mvdiff/tools/mesh.py {read} --out a.ply --turntable {file}": "mvdiff/000/00000",
    "stereo/tools/data.py recode {file} {file}": "stereo/train/left/disparity",
}
WEIGHTS = [
    *(f"{it}/eval.py --data {{data}}/{SETS[it]} --checkpoint {{read}} --out {{file}}"
      for it in SETS),
    *(f"{name}/export.py --checkpoint {{read}} --out {{file}}" for name in list(SETS)[:4]),
    *(f"{name}/tools/convert.py -i {{read}} -o {{file}}" for name in list(SETS)[:4]),
    *(f"{name}/tools/convert.py -i {{read}} -o {{file}} --lora_only" for name in SETS),
]  # fmt: skip


def name_of(command: str) -> str:
    script, first, *_ = command.split()
    return f"{script} {first}" if script.endswith(("/data.py", "__main__.py")) else script


def label(command: str) -> str:
    return f"{name_of(command)} {' '.join(re.findall(r'--(?:labels|pan|pub|dump_g)|mp4', command))}"


@pytest.fixture(scope="module")
def home(tmp_path_factory) -> Path:
    """in/ and data/, the inputs; layouts/NAME/, a data set in each supported layout."""
    home = tmp_path_factory.mktemp("commands")
    data = shutil.copytree(RELEASED / "data", home / "data")
    write_inputs(home / "in", data)
    layouts = home / "layouts"
    for name, root in SETS.items():
        shutil.copytree(data / root, layouts / name)
    inner = {"moge-instances": "moge/train", "pi3-sequence": "pi3/scene0000_00"}
    inner |= {"mvdiff-objects": "mvdiff/000", "stereo-images": "stereo/train/left/disparity"}
    for name, root in inner.items():
        shutil.copytree(data / root, layouts / name)
    shutil.copytree(home / "in/clip", layouts / "lbm-own")
    stereo_trees.put(layouts / "lbm-tapvid/tapvid_davis.pkl", b"\x80\x04}\x8c\x01a}s.")
    pack(data / "moge", layouts / "any-packed")
    for form, (_, files) in stereo_trees.forms(*stereo_trees.random_pair(0)).items():
        for path, content in files.items():
            stereo_trees.put(layouts / f"public-stereo-{form}" / path, content)
    for name, write in pi3_downloads.WRITERS.items():
        write(layouts / f"public-{name}")
    views = open_scenes.render_scene(2)
    open_scenes.write_wai(layouts / "public-wai/yard", views)
    open_scenes.write_omega(layouts / "public-omega/yard", views)
    return home


def write_inputs(folder: Path, data: Path) -> None:
    frames = moving(8, 32, 64)
    names = ["0", "0000"]
    for name, frame in zip(names, frames, strict=False):
        write_image(folder / f"left/{name}.png", frame)
        write_image(folder / f"right/{name}.png", np.roll(frame, -3, 1))
        write_image(folder / f"clip/frames/{name}.png", frame)
        write_image(folder / f"train/color/{name}.png", frame)
        stereo_trees.put(folder / f"train/depth/{name}.npy", np.float32(frame[..., 0] / 99 + 1))
    (folder / "train/intrinsics.txt").write_text("60 60 31.5 15.5\n")
    (folder / "K.txt").write_text("60 0 31.5 0 60 15.5 0 0 1\n0.1\n")
    tracks = np.random.default_rng(0).uniform(5, 25, (2, 8, 2))
    images = [f"{name}.png" for name in names]
    np.savez(
        folder / "clip/tracks.npz", frames=images, tracks=tracks, visible=np.ones((2, 8), bool)
    )
    make_video(folder / "0000.mp4", frames[:2])
    view = Path(VIEW.format(data=data))
    shutil.copy(view, folder / "00000.png")
    (folder / "turntable/00000").mkdir(parents=True)
    for number in range(8):
        shutil.copy(view, folder / f"turntable/00000/{number}.png")
    for name, root in SETS.items():
        text = (ROOT / name / "configs/tiny.yaml").read_text()
        root = name if name in ("lbm", "stereo") else root
        (folder / f"{name}.yaml").write_text(text.replace(f"data/tiny/{name}", str(data / root)))


@pytest.fixture
def start(home, tmp_path, capsys, monkeypatch):
    """start(command, **paths) runs it in this process, and returns its exit code and output."""
    monkeypatch.chdir(tmp_path)

    def start(command: str, *more: str, **paths: Path) -> tuple[int, str]:
        paths = {"in": home / "in", "data": home / "data", "other": tmp_path / "other"} | paths
        script, *words = command.format_map(paths).split()
        capsys.readouterr()
        if script == "synth/__main__.py":
            code = runs.call(import_module("synth.__main__").main, *words, *more)
        else:
            main = import_module(script.removesuffix(".py").replace("/", ".")).main
            code = runs.call(lambda: dist.run(main), *words, *more)
        return code, "".join(capsys.readouterr()) + str(code)

    return start


def files_in(folder: Path) -> dict[str, bytes]:
    files = [path for path in folder.rglob("*") if path.is_file() and ".written" not in path.parts]
    return {path.relative_to(folder).as_posix(): path.read_bytes() for path in files}
