"""The images that a training logs say what their cells show."""

import numpy as np
import pytest
import torch

import lbm.draw
import moge.draw
import pi3.draw
import stereo.draw
from common import draw
from moge.weights import load_model


@pytest.fixture
def captions(monkeypatch):
    """The texts that are drawn, in their order."""
    texts = []
    write = draw.write

    def record(strip, text, *others):
        texts.append(text)
        write(strip, text, *others)

    monkeypatch.setattr(draw, "write", record)
    return texts


def test_lbm_names_rows_and_frames(captions):
    tracks, visible = torch.full((1, 8, 1, 2), 5.0), torch.ones(1, 8, 1, dtype=torch.bool)
    batch = {"video": torch.zeros(1, 8, 16, 16, 3, dtype=torch.uint8), "valid": visible[:, 0]}
    batch |= {"tracks": tracks, "visible": visible, "path": ["clips/7"]}
    image = lbm.draw.draw_batch(batch, {"points": tracks, "visibility": visible.float()})
    rows = ("ground truth", "predicted")
    cells = [f"{row} frame {number}" for row in rows for number in (0, 2, 4, 6)]
    assert " ".join(captions) == " ".join([*cells, "clips/7"])
    assert image.shape == (5 * 30 + 2 * 192, 4 * 196 - 4, 3)


def test_pi3_names_rows_and_views(captions):
    batch = {"images": torch.zeros(1, 2, 8, 8, 3, dtype=torch.uint8)}
    batch["depth"] = torch.ones(1, 2, 8, 8)
    batch["depth"][0, :, 4:] = 5
    in_centimetres = 100 * batch["depth"][..., None].expand(1, 2, 8, 8, 3)
    pi3.draw.draw_batch(batch, {"local_points": in_centimetres})
    scales, captions = captions[:4], captions[4:]
    assert scales == ["5", "1", "500", "100"]  # far and near
    rows = ("image", "true depth", "depth")
    assert " ".join(captions) == " ".join(f"{row} view {view}" for row in rows for view in (0, 1))


def test_moge_names_its_columns(captions, tmp_path):
    sample = {"image": np.zeros((28, 28, 3), np.uint8), "depth": np.ones((28, 28), np.float32)}
    sample["name"] = "set/7"
    image, _ = moge.draw.draw_predictions(load_model("small"), [sample], tmp_path)
    columns = ["image", "ground truth", "depth", "normals", "error", "mask"]
    assert captions[:2] == ["1", "1"] and float(captions[2]) != 1  # each depth in its own unit
    assert captions[4:] == ["0", "25 %", "set/7", *columns]
    assert image.shape == (3 * 59 + 256, 6 * 260 - 4, 3)


def test_stereo_gives_the_range_of_its_colours(captions):
    truth = np.repeat([[8.0, 40.0]], 50, 0)
    stereo.draw.both_disparities(truth, 2 * truth)
    assert captions == 2 * ["8", "40 px"]


@pytest.mark.parametrize("width", [400, 4000])
def test_captions_are_readable_on_a_card_of_400_pixels(width):
    image = draw.with_captions(np.full((1, width, 3), 255, np.uint8), ["H"] * 4)
    assert (image < 128).any((1, 2)).sum() * 400 / width >= 8


def test_a_long_name_keeps_its_end_and_stays_in_its_columns(captions):
    image = draw.with_title(np.full((1, 800, 3), 255, np.uint8), 40 * "folder/" + "0007", 0.5)
    assert captions[0].startswith("...") and captions[0].endswith("folder/0007")
    assert (image[:, 400:] == 255).all()
