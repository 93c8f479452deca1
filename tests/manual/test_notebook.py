"""demo/finetune.ipynb, cell by cell, with few photographs and one step."""

import json
import re
import shlex
import shutil
import sys
from string import Template
from types import ModuleType

from repetitions import repetition
from runs import ROOT, run
from test_readme import SHORT

from common.images import read_image
from common.pretrained import ENCODER


@repetition  # of test_readme.py: the demo fine-tunes the same model on the same photographs
def test_notebook(tmp_path, monkeypatch, fetch):
    fetch(ENCODER)
    shown = []
    display = ModuleType("IPython.display")
    display.display, display.Image = shown.append, str
    monkeypatch.setitem(sys.modules, "IPython", ModuleType("IPython"))
    monkeypatch.setitem(sys.modules, "IPython.display", display)
    monkeypatch.chdir(ROOT / "demo")
    shelf = tmp_path / "shelf"
    for name in ("color/00.jpg", "color/07.jpg", "depth/00.png", "depth/07.png", "intrinsics.txt"):
        (shelf / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / "demo" / "shelf" / name, shelf / name)

    output = []

    def shell(line: str) -> None:
        program, *words = shlex.split(Template(line).substitute(names))
        assert program == "python"
        output.append(run(*words, *SHORT.get(words[0], "").split()))

    names = {"shell": shell}
    for cell in json.loads((ROOT / "demo" / "finetune.ipynb").read_text())["cells"]:
        if cell["cell_type"] == "code":
            source = "".join(cell["source"]).replace("out/notebook", str(tmp_path))
            exec(re.sub("^!(.*)$", lambda line: f"shell({line[1]!r})", source, flags=re.M), names)
            names |= {"PHOTOS": shelf, "HELD_OUT": 1, "STEPS": 1}

    assert re.search(r"depth AbsRel \(%\) ↓ +\d+\.\d+", output[-1])
    check, picture = shown
    assert check == f"{tmp_path}/check.png" and read_image(picture).std() > 10
