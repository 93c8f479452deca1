"""Write what infer.py of a released version gives for weights that the version has written.

python tests/released/outputs.py CHECKOUT VERSION [SYSTEM ...]       after make.py, which see

VERSION/SYSTEM/infer.txt are the commands, each the words after `python`, with {home}, {data} and
{out}. stored.tar.xz then also holds
    weights/    the run's weights in the other forms that this version writes
    outputs/    N.npz: the numbers that command N has written, from 0
"""

import shutil
import sys
import tarfile
import tempfile
from pathlib import Path

import numpy as np
import torch
from archives import since
from PIL import Image

HERE = Path(__file__).resolve().parent

# Published files do not say how large their network is: these sizes stand for the published ones
SIZES = {
    "lbm": {
        "embed_dim": 8,
        "input_size": (32, 32),
        "num_layers": 2,
        "num_heads": 2,
        "num_neighbors": 2,
        "top_k_regions": 2,
        "memory_size": 2,
    },
    "stereo": {"cnn_dims": (8, 8, 8, 8), "cnn_depths": (1, 1, 1, 1)},
    "pi3": {
        "enc_dim": 16,
        "enc_depth": 1,
        "enc_heads": 1,
        "dec_dim": 16,
        "dec_depth": 2,
        "dec_heads": 1,
        "head_dim": 16,
        "head_depth": 1,
        "head_heads": 1,
        "point_out": 16,
        "camera_dim": 16,
        "pos_img_size": 28,
    },
}

STEP = "{home}/run/checkpoint/00000002.pt"
# Commands that write the weights of a run in another form
EXPORT = {
    "8b84466": {
        "lbm": [f"lbm/tools/convert.py -i {STEP} -o {{home}}/weights/released.pt"],
        "pi3": ["pi3/weights.py --ckpt {home}/run --export {home}/weights/published.safetensors"],
    },
    "4edcd63": {
        "lbm": [
            "lbm/tools/convert.py -i {home}/run -o {home}/weights/released.pt",
            "lbm/export.py --checkpoint {home}/run --out {home}/weights/model.onnx --memory_size 2",
        ],
        "moge": [
            "moge/tools/convert.py -i {home}/weights/run.pt -o {home}/weights/published.pt",
        ],
        "pi3": [
            "pi3/tools/convert.py -i {home}/run -o {home}/weights/published.safetensors",
        ],
    },
}
VIEWS = "{data}/stereo/train/left/rgb/0000.jpg", "{data}/stereo/train/right/rgb/0000.jpg"
PICTURE = "{data}/mvdiff/000/00000/rgb_000_front.png --steps 2"
# infer.py of a version, and the weights that it is tried with
INFER = {
    "8b84466": {
        "lbm": "--video {data}/lbm/movi_f/0000/frames --grid 2 --memory_size 2 --out {out}",
        "stereo": f"--left {VIEWS[0]} --right {VIEWS[1]} --format npz --iters 2 --out {{out}}",
        "moge": "-i {data}/moge/train/0000/image.jpg --fov_x 60 -o {out}",
        "pi3": "--data_path {data}/pi3/scene0000_00/color --pixel_limit 1200 --save_path {out}",
        "mvdiff": f"--weights mvdiff/tiny --image {PICTURE} --out {{out}}",
    },
    "4edcd63": {
        "lbm": "{data}/lbm/movi_f/0000/frames --grid 2 --memory_size 2 --out {out}",
        "stereo": f"{VIEWS[0]} {VIEWS[1]} --format npz --iters 2 --out {{out}}",
        "moge": "{data}/moge/train/0000/image.jpg --fov_x 60 --maps --out {out}",
        "pi3": "{data}/pi3/scene0000_00/color --pixel_limit 1200 --out {out}",
        "mvdiff": f"--checkpoint mvdiff/tiny {PICTURE} --out {{out}}",
    },
}
WEIGHTS = {
    "8b84466": {
        "lbm": [f"--checkpoint {STEP}", "--checkpoint {home}/weights/released.pt"],
        "stereo": [f"--checkpoint {STEP}"],
        "moge": ["--checkpoint {home}/weights/run.pt"],
        "pi3": ["--ckpt {home}/run", "--ckpt {home}/weights/published.safetensors"],
        "mvdiff": [f"--unet {STEP}", "--unet {home}/weights/unet"],
    },
    "4edcd63": {
        "lbm": [
            "--checkpoint {home}/run",
            "--checkpoint {home}/weights/released.pt",
            "--onnx {home}/weights/model.onnx",
        ],
        "stereo": ["--checkpoint {home}/run"],
        "moge": [
            "--checkpoint {home}/weights/run.pt",
            "--checkpoint {home}/weights/published.pt",
        ],
        "pi3": [
            "--checkpoint {home}/run",
            "--checkpoint {home}/weights/published.safetensors",
        ],
        "mvdiff": ["--unet {home}/run", "--unet {home}/weights/unet"],
    },
}
for version in since("9c32a4c"):
    EXPORT[version] = EXPORT["4edcd63"] | {
        "moge": ["moge/tools/convert.py -i {home}/weights/run -o {home}/weights/published.pt"],
    }
    INFER[version] = INFER["4edcd63"]
    # moge's run started from weights: its folder stands for the best ones
    WEIGHTS[version] = WEIGHTS["4edcd63"] | {
        "moge": ["--checkpoint {home}/weights/run", "--checkpoint {home}/weights/published.pt"],
    }
# Its lbm/export.py fails with this network
EXPORT["776e621"]["lbm"] = EXPORT["4edcd63"]["lbm"][:1]
WEIGHTS["776e621"]["lbm"] = WEIGHTS["4edcd63"]["lbm"][:2]
# Of the numbers that infer.py writes, those that come out of the network
NUMBERS = ("tracks", "uncertainty", "disparity", "camera_to_world", "depth", "points", "normal")


def numbers(folder: Path) -> dict[str, np.ndarray]:
    """{name: values} of what infer.py has written into a folder."""
    found = {}
    for path in sorted(folder.rglob("*.np[yz]")):
        content = np.load(path)
        arrays = {path.stem: content} if path.suffix == ".npy" else dict(content)
        found |= {name: value for name, value in arrays.items() if name in NUMBERS}
    if "tracks" in found:  # where points are asked for, these versions guessed where they are
        found = {name: value[1:] for name, value in found.items()}
    for path in sorted(folder.rglob("*_000_*.png")):  # views of mvdiff
        found[path.stem] = np.asarray(Image.open(path).convert("RGB"))
    return found


def spread(path: Path, out: Path) -> None:
    """Copy a MoGe, and let its points lie in front of a camera. After two steps they are on one
    ray, and masked. The last two inputs of its last layers say where a pixel is.
    """
    saved = torch.load(path, weights_only=True)
    weights = saved["model"]
    first, second = (weights[f"head.output_block.0.{layer}.weight"] for layer in (0, 2))
    first[:4] = 0
    second[:2] = 0
    for axis in (0, 1):
        for number, sign in enumerate((1, -1)):  # the ReLU between them loses one half
            first[2 * axis + number, 32 + axis, 1, 1] = sign
            second[axis, 2 * axis + number] = sign
    weights["head.output_block.1.2.bias"] += 100  # the mask
    torch.save(saved, out)


def store(checkout: Path, version: str, system: str) -> None:
    """Write the commands of a system, and add weights and outputs to what is stored."""
    from make import DATA, run  # the test that imports this file needs no such thing
    from surface import filled, replace_in_records

    place = HERE / version / system
    others = INFER[version][system]
    commands = [f"{system}/infer.py {weights} {others}" for weights in WEIGHTS[version][system]]
    (place / "infer.txt").write_text("".join(f"{line}\n" for line in commands))
    with tempfile.TemporaryDirectory() as folder:
        home = Path(folder, "home")
        shutil.unpack_archive(place / "stored.tar.xz", home, filter="data")
        for name in ("weights", "outputs"):
            shutil.rmtree(home / name, ignore_errors=True)
            (home / name).mkdir()
        if system == "moge":
            last, best = (home / "run/checkpoint" / name for name in ("00000002.pt", "best.pt"))
            if best.exists():
                (home / "weights/run").mkdir()
                shutil.copy(last, home / "weights/run")
                spread(best, home / "weights/run/best.pt")
            else:
                spread(last, home / "weights/run.pt")
        if system == "mvdiff":  # a run writes it, and make.py leaves it out
            copy = shutil.copytree(home, Path(folder, "copy"))
            shutil.copy(place / "unet.json", copy)
            (copy / "run/config.yaml").unlink()  # a finished run refuses other paths
            replace_in_records(copy / "run", {"{home}": str(copy)})
            words = (place / "command.txt").read_text().replace("{home}/config", f"{place}/config")
            run(checkout, [[*filled(words, copy, DATA, copy / "run"), "max_steps=2"]])
            shutil.copytree(copy / "run/pipeline/unet", home / "weights/unet")
        shown = [line.replace("{out}", f"{folder}/{i}") for i, line in enumerate(commands)]
        lines = [*EXPORT[version].get(system, []), *shown]
        run(checkout, [filled(line, home, DATA, home) for line in lines])
        for i in range(len(commands)):
            np.savez(home / "outputs" / f"{i}.npz", **numbers(Path(folder, str(i))))
        with tarfile.open(place / "stored.tar.xz", "w:xz") as file:
            for path in sorted(home.iterdir()):
                file.add(path, path.name)


def main(checkout: str, version: str, *systems: str) -> None:
    with tempfile.TemporaryDirectory() as folder:
        copy = Path(folder) / "checkout"
        shutil.copytree(checkout, copy, ignore=shutil.ignore_patterns(".git", ".venv"))
        if version == "8b84466":
            from make import make_narrower

            make_narrower(copy)
        for system, name in {"lbm": "LBM", "pi3": "Pi3"}.items():
            with open(copy / system / "model.py", "a") as file:
                file.write(f"\n{name}.__init__.__kwdefaults__.update({SIZES[system]!r})\n")
        for system in systems or INFER[version]:
            store(copy, version, system)


if __name__ == "__main__":
    main(*sys.argv[1:])
