"""`infer.py --glb` cuts depth edges with a window that suits the network's resolution."""

import numpy as np
import pytest
import torch
import trimesh
from runs import ROOT, call

from common.images import write_image
from common.weights import read_weights
from moge import infer
from moge.weights import load_model

pytestmark = pytest.mark.expensive

HEIGHT, WIDTH, FOCAL = 1080, 1920, 1400
PUBLISHED = [1200, 3600]
# Where a window of so many rows spans 4 % of the road's depth, in metres
ENDS = {3: 44.8, 5: 22.4, 7: 14.9}


@pytest.fixture
def end_of_road(tmp_path, monkeypatch):
    """A function that returns how far the mesh of an exact road reaches, seen from 1.6 m above."""
    v, u = np.mgrid[-HEIGHT // 2 : HEIGHT // 2, -WIDTH // 2 : WIDTH // 2] + 0.5
    z = 1.6 * FOCAL / v.clip(5)
    points = torch.tensor(np.stack([u * z / FOCAL, v * z / FOCAL, z], -1)).float()[None]
    mask = torch.tensor((z < 200) & (abs(u) < 50)).float()[None]
    write_image(tmp_path / "road.jpg", np.zeros((HEIGHT, WIDTH, 3), np.uint8))

    def end_of_road(tokens: list[int], *words) -> float:
        model = load_model("small")
        model.num_tokens_range = tokens
        model.forward = lambda *_, **__: {"points": points, "mask": mask}
        monkeypatch.setattr(infer, "open_model", lambda *_: model)
        words += ("--glb", "--no_maps", "--no_ply", "--out", tmp_path / "out")
        assert call(infer.main, tmp_path / "road.jpg", "--checkpoint", "small", *words) == 0
        (mesh,) = trimesh.load(tmp_path / "out/road/mesh.glb", process=False).geometry.values()
        depth = -mesh.vertices[:, 2]
        return z.min() * depth.max() / depth.min()

    return end_of_road


@pytest.mark.parametrize(
    "words, window", [([], 3), (["--resolution_level", 0], 5), (["--num_tokens", 300], 7)]
)
def test_a_sharp_network_keeps_its_road(end_of_road, words, window):
    assert end_of_road(PUBLISHED, *words) == pytest.approx(ENDS[window], rel=0.05)


@pytest.mark.parametrize("words", [[], ["--num_tokens", 3600]])
def test_base_keeps_its_wide_window(end_of_road, words):
    """More tokens than it was trained for give no sharper edges."""
    tokens = read_weights(ROOT / "moge/base.safetensors")[1]["config"]["num_tokens_range"]
    assert end_of_road(tokens, *words) == pytest.approx(ENDS[7], rel=0.05)
