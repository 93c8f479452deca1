"""infer.py and inference/inputs.py: how input images are framed, and which are refused."""

import threading
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from mvdiff_spheres import AZIMUTH, make, sphere
from PIL import Image
from runs import ROOT, script

from common.images import read_image
from mvdiff import infer, weights
from mvdiff.draw import draw_object, to_uint8
from mvdiff.inference.inputs import frame_object, read_input
from mvdiff.inference.results import to_rgba, write_views
from mvdiff.model import sampler
from mvdiff.nets.camera import DOMAINS, VIEWS, camera_angles, camera_vectors, view_names
from mvdiff.training.validation import evaluate
from mvdiff.weights import load_model

OBJECT = ROOT / "demo/object.png"


def test_input_pictures_are_framed(tmp_path):
    pixels = np.zeros((40, 60, 4), np.uint8)
    pixels[10:30, 20:50] = (200, 100, 50, 255)
    image = Image.fromarray(pixels)
    framed = frame_object(image, 64, crop_size=48)
    rows, columns = np.nonzero(framed[3] > 0.5)
    box = (columns.min(), columns.max(), rows.min(), rows.max())
    assert box == (8, 55, 16, 47)  # 48 x 32, centred
    image.save(tmp_path / "a.png")
    for background in (1.0, 0.0):
        picture = read_input(tmp_path / "a.png", 64, 28, background, crop_size=48)
        assert (picture["condition"][:, 0, 0] == 2 * background - 1).all()
        inside = picture["condition"][:, 32, 32] / 2 + 0.5
        assert np.allclose(inside, np.array([200, 100, 50]) / 255, atol=0.01)
    pixels[2:38, 2:58, 3] = np.maximum(pixels[2:38, 2:58, 3], 5)  # a veil of 2 %
    assert np.array_equal(frame_object(Image.fromarray(pixels), 64, crop_size=48), framed)
    image.convert("RGB").save(tmp_path / "b.png")
    image.convert("RGB").convert("RGBA").save(tmp_path / "opaque.png")
    for name in ("b.png", "opaque.png"):
        with pytest.raises(ValueError, match=f"{name}: the image has no alpha channel"):
            read_input(tmp_path / name, 64, 28, assume_foreground=False)
    Image.new("RGBA", (20, 20)).save(tmp_path / "c.png")
    with pytest.raises(ValueError, match=r"c\.png: .* transparent"):
        read_input(tmp_path / "c.png", 64, 28)
    with pytest.raises(ValueError, match="crop_size 65"):
        frame_object(image, 64, 65)


@pytest.mark.expensive
def test_infer_gives_for_a_rendering_what_eval_scores(tmp_path):
    folder = tmp_path / "ball"
    folder.mkdir()
    for view in VIEWS:
        files = sphere(AZIMUTH[view])
        for kind in ("rgb", "normals"):
            picture = np.pad(np.dstack([files[kind], files["mask"]]), ((8, 8), (8, 8), (0, 0)))
            Image.fromarray(picture).save(folder / f"{kind}_000_{view}.png")
    model = load_model("small")
    dataset = make(tmp_path, resolution=64, background="white")
    scored = []
    sample = sampler(*model, steps=1)
    evaluate(lambda batch: scored.append(sample(batch)) or scored[0], dataset, torch.device("cpu"))
    normals, colors = to_uint8(scored[0][0]).movedim(2, -1).numpy()
    out = model.infer(folder / "rgb_000_front.png", steps=1)
    assert np.abs(out["color"] - colors.astype(int)).max() <= 1
    assert np.abs(out["normal"] - normals.astype(int)).max() <= 1
    shown = Image.open(folder / "rgb_000_front.png").crop((13, 13, 51, 51))  # cut out close by
    large, small = (frame_object(shown, 64, crop)[3] > 0.5 for crop in (0.75, 0.54))
    assert np.ptp(np.nonzero(large), 1).tolist() == [47, 47]
    assert np.ptp(np.nonzero(small), 1).tolist() == [34, 34]


def test_grids_and_rounding():
    views = torch.arange(4.0).view(2, 2, 1, 1, 1).expand(2, 2, 3, 5, 5) / 255
    out = draw_object(torch.full((3, 5, 5), 9 / 255), views, views)
    assert out.shape == (20, 15, 3)
    assert out[::5, ::5, 0].tolist() == [[9, 0, 1], [255, 2, 3], [255, 0, 1], [255, 2, 3]]
    assert to_uint8(torch.tensor([-1, 0.0, 0.5, 0.998, 2])).tolist() == [0, 0, 128, 254, 255]


def test_infer_needs_alpha_and_the_right_range():
    model = weights.load_model("small")
    rgba = np.array(Image.open(OBJECT))
    for wrong, word in ((read_image(OBJECT), "alpha"), (rgba / 255, "0..255")):
        with pytest.raises(ValueError, match=word):
            model.infer(wrong)
    expected = model.infer(OBJECT, steps=1)["color"]
    assert np.array_equal(model.infer(rgba.astype(np.float32), steps=1)["color"], expected)


def test_a_long_strip_keeps_its_framing():
    alpha = frame_object(Image.new("RGBA", (200_000, 40), "red"), 64)[3]
    assert alpha[31:33].any() and not alpha[:28].any()


@pytest.mark.parametrize(
    "option", ["--resolution 60", "--eta 3", "--guidance nan", "--crop_size -5"]
)
def test_absurd_options_are_refused(option, tmp_path):
    words = ["mvdiff/infer.py", OBJECT, "--checkpoint", "small", "--out", tmp_path / "out"]
    assert option.split()[0] in script(*words, *option.split(), code=2).splitlines()[-1]
    assert not (tmp_path / "out").exists()


@pytest.mark.parametrize("count", [4, 5, 6])
def test_published_cameras_are_those_of_the_models_views(count, monkeypatch):
    class Seen(Exception):
        pass

    def stop(angles, _):
        raise Seen(angles)

    monkeypatch.setattr(infer, "camera_vectors", stop)
    args = SimpleNamespace(views=view_names(count), condition_view="front", published=True)
    args.domain = "joint"
    with pytest.raises(Seen) as seen:
        next(infer._read(args, None, {}, None, []))
    wanted = camera_vectors(camera_angles("front", args.views), DOMAINS)
    np.testing.assert_allclose(camera_vectors(seen.value.args[0], DOMAINS), wanted, atol=0.01)


def test_written_views_read_back(tmp_path):
    normals = torch.nn.functional.normalize(torch.randn(1, 1, 3, 16, 16), dim=2)
    images = torch.cat([normals / 2 + 0.5, torch.rand(1, 1, 3, 16, 16)])
    images[..., :4] = 1.0
    write_views(tmp_path, to_rgba(images, 1.0), ("normal", "color"), ("front",), False)
    for name, image in zip(("normals", "rgb"), images[:, 0], strict=True):
        found = np.array(Image.open(tmp_path / f"{name}_000_front.png")) / 255
        assert np.abs(found[..., :3] - image.permute(1, 2, 0).numpy()).max() < 0.51 / 255
        assert found[:, 4:, 3].all() and not found[:, :4, 3].any()


@pytest.mark.expensive
def test_a_batch_is_written_beside_the_next_and_survives_its_failure(tmp_path, monkeypatch):
    files = [tmp_path / f"{name}.png" for name in "abc"]
    for file in files:
        file.write_bytes(OBJECT.read_bytes())
    has_gone_on = threading.Event()

    def generate(batch):
        if batch["name"] == ["c"]:
            has_gone_on.set()
            raise ValueError("the second batch has failed")
        return torch.zeros(2, *batch["camera"].shape[1:3], *batch["condition"].shape[1:])

    def write_late(*arguments):
        assert has_gone_on.wait(60), "the next batch waits for the writer"
        write_views(*arguments)

    monkeypatch.setattr("mvdiff.model.sampler", lambda *_: generate)
    monkeypatch.setattr("mvdiff.inference.results.write_views", write_late)
    words = "--checkpoint", "small", "--batch", 2, "--out", tmp_path / "out"
    assert "second batch" in script("mvdiff/infer.py", *files, *words, code=2).splitlines()[-1]
    assert sorted(it.parent.name for it in tmp_path.glob("out/*/grid.png")) == ["a", "b"]


@pytest.mark.expensive
def test_the_views_of_another_image_with_the_same_name_stay(tmp_path):
    first, second = tmp_path / "day1/0000.png", tmp_path / "day2/0000.png"
    for file, degrees in ((first, 0), (second, 90)):
        file.parent.mkdir()
        Image.open(OBJECT).rotate(degrees).save(file)
    words = "--checkpoint", "small", "--steps", 1, "--out", tmp_path / "out"
    script("mvdiff/infer.py", first, *words)
    assert "day1" in script("mvdiff/infer.py", second, *words, code=2).splitlines()[-1]
    script("mvdiff/infer.py", first, *words)
    script("mvdiff/infer.py", second, *words, "--overwrite")
