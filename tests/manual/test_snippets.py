"""The Python of the READMEs as it is printed, with the included small models in the place of the
published ones, and the demo's images.
"""

import re
import shutil
from importlib import import_module

import cv2
import pytest
from runs import ROOT
from videos import make_video

from common.images import read_image

PAGES = ("", "lbm", "stereo", "moge", "pi3", "mvdiff")
FILES = {
    "photo.jpg": "cup.jpg",
    "left.png": "left.jpg",
    "right.png": "right.jpg",
    "1.jpg": "walk/0.jpg",
    "2.jpg": "walk/1.jpg",
    "owl.png": "object.png",
}


@pytest.fixture
def pictures(tmp_path, monkeypatch):
    """A folder with the files that the snippets name, as the present one."""
    for name, source in FILES.items():
        shutil.copy(ROOT / "demo" / source, tmp_path / name)
    clip = sorted((ROOT / "demo" / "clip").iterdir())[:2]
    make_video(tmp_path / "video.mp4", [cv2.resize(read_image(path), (256, 192)) for path in clip])
    monkeypatch.chdir(tmp_path)


def blocks(page, language: str) -> list[str]:
    return re.findall(rf"^```{language}\n(.*?)^```", page.read_text(), re.S | re.M)


@pytest.mark.parametrize("folder", PAGES)
def test_a_few_lines_lead_to_a_result(folder, pictures, capsys, monkeypatch):
    weights = import_module(f"{folder or 'moge'}.weights")
    load = weights.load_model
    monkeypatch.setattr(weights, "load_model", lambda name, **options: load("small", **options))
    values = {}
    for snippet in blocks(ROOT / folder / "README.md", "python"):
        exec(snippet, values)
    out = values.get("out", values.get("disparity"))
    assert len(out) > 1 and (not folder or capsys.readouterr().out)


# How many blocks of other pages the tests run. Those of changing.md: see test_changing.py
ELSEWHERE = {
    ("docs/onnx.md", "python"): 4,  # test_export.py
    ("docs/changing.md", "python"): 1,  # test_changing.py
    ("docs/copying.md", "python"): 1,  # test_plain.py
    ("docs/python.md", "python"): 8,  # test_own_loop.py
    ("stereo/README.md", "yaml"): 1,  # test_readme_stereo.py
}


def test_every_snippet_and_diff_belongs_to_a_test():
    found = {}
    for page in (ROOT / "README.md", *ROOT.glob("*/README.md"), *ROOT.glob("docs/*.md")):
        for language in ("python", "diff", "yaml", "json"):
            is_tested = (page.name, language) in (("README.md", "python"), ("changing.md", "diff"))
            if blocks(page, language) and not is_tested:
                found[page.relative_to(ROOT).as_posix(), language] = len(blocks(page, language))
    assert found == ELSEWHERE
