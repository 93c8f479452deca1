"""`make test-windows`: all five systems with Windows' Python, under Wine.

The checkout has CRLF line ends, no symbolic links, and a path with spaces and letters outside the
code page. Runs and packed data sets go from Windows to Linux and back. --demo: also run the demo.
"""

import json
import subprocess
import sys
import tempfile
from pathlib import Path

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
sys.path[:1] = [str(ROOT), str(HERE.parent / "support")]

from runs import metrics
from systems import SYSTEMS

DATA = Path("my data", "ü")
RUNS = Path("my runs", "照片")
PARTS = {"lbm": "movi_f", "stereo": "train"}  # of the generated folder: what is trained on
SCENES = {"lbm": "--frames=24 --scenes=2", "moge": "--workers=2"}  # check wants whole clips
CHECK = {"mvdiff": "--resolution 32"}
INFERENCE = {
    "lbm": "demo/clip --grid 2 --max_frames 3",
    "stereo": "demo/left.jpg demo/right.jpg --iters 1 --scale 0.25",
    "moge": "demo/cup.jpg --resize 112",
    "pi3": "demo/walk --pixel_limit 10000",
    "mvdiff": "demo/object.png --steps 1",
}
EVALUATION = {  # below the generated folder, and options
    "lbm": "tapvid_davis.pkl --limit 1 --memory_size 2",
    "stereo": "val --limit 1 --iters 1",
    "moge": ". --split .val.txt --limit 1",
    "pi3": "val --kind tartanair --width 56",
    "mvdiff": ". --limit 1 --steps 1",
}


def check_out(folder: Path) -> None:
    """The files of the repository as git for Windows writes them by default."""
    listed = ["git", "ls-files", "--cached", "--others", "--exclude-standard", "-z"]
    for name in subprocess.check_output(listed, cwd=ROOT, encoding="utf-8").split("\0"):
        source = ROOT / name
        if source.is_file() and (name.startswith("tests/windows") or "tests/" not in name):
            content = bytes(source.readlink()) if source.is_symlink() else source.read_bytes()
            if b"\0" not in content[:8000]:
                content = content.replace(b"\n", b"\r\n")
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            (folder / name).write_bytes(content)


def run(checkout: Path, on_windows: bool, commands: list[list]) -> None:
    words = [[str(word) for word in command] for command in commands]
    (checkout / "commands.json").write_text(json.dumps(words), encoding="utf-8")
    python = ["bash", HERE / "python.sh"] if on_windows else [sys.executable]
    command = [*python, "tests/windows/commands.py", "commands.json"]
    if subprocess.run(command, cwd=checkout).returncode:
        sys.exit("test-windows: FAILED")


def training(name: str, data: str, steps: int) -> list[str]:
    """The command of a run on the data set DATA/data. It validates on the plain files."""
    system = SYSTEMS[name]
    plain = str(DATA / name)
    validate = {key: str(value).replace("{data}", plain) for key, value in system.validate.items()}
    options = {"max_steps": steps, "workers": 2, "keep_last": 1, "vis_every": 2}
    return system.words(DATA / data, RUNS / name, system.one, validate, options)


def from_nothing(name: str) -> list[list]:
    """What a user of one system does, from generating scenes to inference."""
    scenes = [f"--{key}={value}" for key, value in SYSTEMS[name].synth.items()]
    scenes += SCENES.get(name, "").split()
    tools = f"{name}/tools/data.py"
    trained = DATA / name / PARTS.get(name, "")
    scored, *options = EVALUATION[name].split()
    out = RUNS / f"{name} results"
    inputs = [*INFERENCE[name].split(), "--device", "cpu", "--out", out]
    return [
        ["-m", "synth", name, DATA / name, *scenes],
        [tools, "index", trained],
        [tools, "check", trained, *CHECK.get(name, "").split(), "--out", RUNS / f"{name}.png"],
        [tools, "pack", DATA / name, DATA / f"{name} packed"],
        training(name, f"{name} packed", 2),
        training(name, name, 3),
        [f"{name}/eval.py", "--checkpoint", RUNS / name, "--data", DATA / name / scored, *options],
        [f"{name}/infer.py", "--checkpoint", "small", *inputs],
    ]


def main() -> None:
    with tempfile.TemporaryDirectory() as folder:
        checkout = Path(folder, "Jürgen 照片")
        check_out(checkout)
        commands = [command for name in SYSTEMS for command in from_nothing(name)]
        commands.append(["moge/tools/data.py", "convert", "demo/shelf", DATA / "shelf"])
        video = [RUNS / "lbm results" / "tracks.mp4", "--checkpoint", "small", "--device", "cpu"]
        commands.append(["moge/infer.py", *video, "--resize", 112, "--out", RUNS / "video"])
        commands.append(["tests/windows/traits.py"])
        if "--demo" in sys.argv:
            commands.append(["demo/demo.py", "--steps", 1, "--workspace", RUNS / "demo"])
        run(checkout, True, commands)

        commands = []
        for name in SYSTEMS:
            commands.append(training(name, f"{name} packed", 4))
            commands.append(training(name, name, 5))  # with the index that Windows has written
            commands.append([f"{name}/tools/data.py", "pack", DATA / name, DATA / f"{name} linux"])
        run(checkout, False, commands)
        run(checkout, True, [training(name, f"{name} linux", 6) for name in SYSTEMS])

        for name in SYSTEMS:
            log = (checkout / RUNS / name / "log.txt").read_text(encoding="utf-8")
            assert all(f"resumed at step {step}" in log for step in (2, 3, 4, 5)), log
            assert "bad sample" not in log and "WARNING: the file system" not in log, log
            assert sorted(metrics(checkout / RUNS / name)) == [1, 2, 3, 4, 5, 6], name
            for listing in (checkout / DATA).glob(f"{name} */files.txt"):
                assert b"\\" not in listing.read_bytes(), listing
    print("test-windows: passed. Each run went from Windows to Linux and back, on packed data too")


if __name__ == "__main__":
    main()
