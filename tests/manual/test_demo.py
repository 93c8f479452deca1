"""demo/demo.py and demo/finetune.ipynb, with small inputs and one step of training."""

import json
import re
import shlex
import shutil
import sys
from functools import partial
from pathlib import Path
from string import Template
from types import ModuleType, SimpleNamespace

import forks
import pytest
from runs import ROOT, call, run

from common.images import read_image
from common.pretrained import ENCODER
from demo import demo

SHORT = {
    "moge/infer.py": "--num_tokens 100",
    "lbm/infer.py": "--grid 3 --no-refine --checkpoint small",
    "stereo/infer.py": "--iters 1 --scale 0.5",
    "pi3/infer.py": "--pixel_limit 20000 --no-refine --interval 7",
    "mvdiff/infer.py": "--steps 1",
    "moge/train.py": "--val.images 1 --accumulation 1 --batch_size 1 --data.image_sizes [[112,84]]"
    " --workers 0 --ema false",
}


@pytest.fixture(params=["cpu", pytest.param("cuda:0", marks=pytest.mark.slow)])
def device(request, monkeypatch, fetch) -> str:
    """Where the scripts run: on the CPU, or on the pretended GPU."""
    fetch(ENCODER)
    if request.param != "cpu":
        monkeypatch.setattr(forks, "start", partial(forks.start, gpu="h100"))
    return request.param


def run_short(command: str) -> str:
    program, *words = shlex.split(command)
    assert program == "python"
    return run(*words, *SHORT.get(words[0], "").split())


def check_page(folder: Path) -> None:
    """It has the fine-tuning's table, and the pictures of that and of five networks."""
    page = (folder / "index.html").read_text()
    assert re.search(r" +before .*\ndepth AbsRel \(%\).* \d+\.\d+ ", page)
    assert "$" not in page.replace("$ ", "") and "reload this page" not in page
    pictures = re.findall(r'src="([^"]+)"', page)
    assert len(pictures) == 7
    for name in pictures:
        assert (folder / name).stat().st_size > 1000, name


@pytest.mark.expensive
def test_the_demo(device, tmp_path, monkeypatch, capsys):
    def start(command: str, log: Path) -> SimpleNamespace:
        run_short(command)  # in a process that need not import torch
        return SimpleNamespace(wait=lambda: 0)

    monkeypatch.setattr(demo, "start", start)
    monkeypatch.chdir(ROOT)
    folder = tmp_path / "my demo"
    assert call(demo.main, "--steps", 1, "--workspace", folder) == 0
    check_page(folder)
    assert capsys.readouterr().out.count("$ python") == 7
    assert ("cuda:0" in (folder / "training_1/log.txt").read_text()) == (device != "cpu")
    readme = (ROOT / "README.md").read_text()
    assert all(f"`{command} --out " in readme for command in demo.COMMANDS.values())
    promised = re.search(r"# open out/(\S+)", readme)[1]
    assert read_image(folder / "moge" / promised).std() > 10


@pytest.mark.slow
def test_the_demo_in_processes_of_its_own(tmp_path, fetch):
    """What a newcomer sees: one table, no traceback, and no warning of torchrun's."""
    fetch(ENCODER)
    output = run("demo/demo.py", "--steps", 1, "--workspace", tmp_path / "demo", timeout=900)
    check_page(tmp_path / "demo")
    assert output.count("$ python") == 7 and output.count("constant plane") <= 1
    assert not re.search(r"Traceback|Warning|^[WE]\d{4} |low_resolution", output, re.M)


def test_the_demo_leaves_other_files_alone(tmp_path):
    (tmp_path / "lbm").mkdir()
    (tmp_path / "lbm" / "tracks.npz").write_text("mine")
    with pytest.raises(ValueError, match="--workspace"):
        demo.open_workspace(tmp_path)
    assert [path.name for path in tmp_path.rglob("*")] == ["lbm", "tracks.npz"]
    own = demo.open_workspace(tmp_path / "new")
    (own / "index.html").touch()
    assert demo.open_workspace(tmp_path / "new") == own


@pytest.mark.slow  # the demo fine-tunes the same model on the same photographs
def test_the_notebook(device, tmp_path, monkeypatch):
    """Always from `base`: the official weights that it takes on a GPU are a download."""
    shown, output = [], []
    display = ModuleType("IPython.display")
    display.display, display.Image = shown.append, str
    monkeypatch.setitem(sys.modules, "IPython", ModuleType("IPython"))
    monkeypatch.setitem(sys.modules, "IPython.display", display)
    monkeypatch.chdir(ROOT / "demo")
    shelf = tmp_path / "shelf"
    for name in ("color/00.jpg", "color/07.jpg", "depth/00.png", "depth/07.png", "intrinsics.txt"):
        (shelf / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / "demo" / "shelf" / name, shelf / name)

    names = {"shell": lambda line: output.append(run_short(Template(line).substitute(names)))}
    for cell in json.loads((ROOT / "demo" / "finetune.ipynb").read_text())["cells"]:
        if cell["cell_type"] == "code":
            source = "".join(cell["source"]).replace("out/notebook", str(tmp_path))
            exec(re.sub("^!(.*)$", lambda line: f"shell({line[1]!r})", source, flags=re.M), names)
            names |= {"PHOTOS": shelf, "HELD_OUT": 1, "STEPS": 1}

    assert re.search(r"depth AbsRel \(%\) ↓ +\d+\.\d+", output[-1])
    check, picture = shown
    assert check == f"{tmp_path}/check.png" and read_image(picture).std() > 10
    assert ("cuda:0" in (tmp_path / "run/log.txt").read_text()) == (device != "cpu")
