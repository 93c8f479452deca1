"""JPEGs as phones write them reach every system upright and whole."""

import io
import shutil

import numpy as np
import pytest
from PIL import ExifTags, Image, ImageOps
from runs import ROOT, script
from systems import NAMES

from common.images import read_image

UPRIGHT = ImageOps.fit(Image.open(ROOT / "demo/cup.jpg").convert("RGB"), (64, 96))


def stored(orientation: int = 6, form: str = "JPEG", **options) -> bytes:
    """UPRIGHT as the sensor saw it. 6: turned; 5: turned and mirrored, as by a front camera."""
    turn = {6: Image.Transpose.ROTATE_90, 5: Image.Transpose.TRANSPOSE}[orientation]
    exif = Image.Exif()
    exif[ExifTags.Base.Orientation] = orientation
    file = io.BytesIO()
    UPRIGHT.transpose(turn).save(file, form, exif=exif, quality=95, **options)
    return file.getvalue()


def with_zeros_in_the_scan_header(content: bytes) -> bytes:
    """In place of the three bytes that only a progressive JPEG needs."""
    marker = content.rindex(b"\xff\xda")
    end = marker + 2 + int.from_bytes(content[marker + 2 : marker + 4], "big")
    return content[: end - 3] + b"\0\0\0" + content[end:]


KINDS = {
    "turned": stored(),
    "selfie": stored(5),
    "second_image": stored(form="MPO", save_all=True, append_images=[Image.new("L", (24, 16))]),
    "motion": stored() + b"\0\0\0\x18ftypmp42" + np.random.default_rng(0).bytes(50_000),
    "zeros": with_zeros_in_the_scan_header(stored()),
}


@pytest.mark.parametrize("kind", KINDS)
def test_the_reader(kind, tmp_path):
    (tmp_path / "a.jpg").write_bytes(KINDS[kind])
    image = read_image(tmp_path / "a.jpg")
    assert image.shape == (96, 64, 3)
    assert np.abs(image.astype(int) - np.asarray(UPRIGHT)).mean() < 4


INFER = {
    "lbm": "{0} --grid 2 --no_video",
    "stereo": "{0} {0}_right --iters 1 --scale 1 --format npz",
    "moge": "{0} --num_tokens 16 --fov_x 60",
    "pi3": "{0} --pixel_limit 1200",
    "mvdiff": "{0} --steps 1 --assume_foreground",
}


@pytest.mark.expensive
@pytest.mark.parametrize("name", NAMES)
def test_a_system_gives_what_it_gives_for_the_upright_pixels(name, tmp_path):
    results = []
    for ending in ("jpg", "png"):
        folder, out = tmp_path / ending / "in", tmp_path / ending / "out"
        folder.mkdir(parents=True)
        for kind, content in KINDS.items():
            (tmp_path / "a.jpg").write_bytes(content)
            if ending == "jpg":
                shutil.copy(tmp_path / "a.jpg", folder / f"{kind}.jpg")
            else:
                Image.fromarray(read_image(tmp_path / "a.jpg")).save(folder / f"{kind}.png")
        shutil.copytree(folder, f"{folder}_right")
        words = INFER[name].format(folder).split()
        script(f"{name}/infer.py", *words, "--checkpoint", "small", "--out", out)
        # mvdiff's results are its images. Those of the others have the inputs' names in captions
        files = sorted(out.rglob("rgb_*.png" if name == "mvdiff" else "*.np[yz]"))
        results.append([content_of(path) for path in files])
    assert results[0]
    np.testing.assert_equal(*results)


def content_of(path):
    if path.suffix == ".png":
        return np.asarray(Image.open(path))
    if path.suffix == ".npy":
        return np.load(path)
    return {key: value for key, value in np.load(path).items() if value.dtype.kind in "bfiu"}
