"""A long video is predicted in chunks, and keeps its scale from the first to the last."""

import numpy as np
import pytest
from scipy.spatial.transform import Rotation

from pi3.inference import chunks

CHUNK, OVERLAP = 6, 3
FRAMES = OVERLAP + 100 * (CHUNK - OVERLAP)
STEP = 0.05  # of the camera, per frame


@pytest.mark.expensive
@pytest.mark.parametrize("noise, tolerance", [(0.0, 1e-4), (0.03, 0.03)])
def test_the_scale_is_kept_over_100_chunks(noise, tolerance, monkeypatch):
    """The camera moves along a slanted wall. Each chunk has a scale and a frame of its own."""
    rng = np.random.default_rng(0)
    y, x = np.mgrid[-0.4:0.4:32j, -0.4:0.4:32j]
    wall = np.dstack([x, y, np.ones_like(x)]) * (2 / (1 - 0.2 * y))[..., None]

    def predict(_, images, *__):
        is_first = images[0, 0, 0, 0] == 0
        scale = 1.0 if is_first else rng.uniform(0.5, 2)
        local = scale * wall * rng.normal(1, noise, (len(images), 32, 32, 1))
        turn = Rotation.from_rotvec(rng.normal(size=3)).as_matrix()
        poses = np.tile(np.eye(4), (len(images), 1, 1))
        poses[:, :3, :3] = turn
        poses[:, :3, 3] = scale * STEP * np.arange(len(images))[:, None] * turn[:, 0]
        points = local @ turn.T + poses[:, None, None, :3, 3]
        return {"points": points, "local_points": local, "camera_poses": poses}

    monkeypatch.setattr(chunks, "predict_scene", predict)
    images = np.ones((FRAMES, 32, 32, 3), np.uint8)
    images[0] = 0
    out = chunks.predict_parts(None, images, CHUNK, OVERLAP, None)
    scales = (out["local_points"][..., 2] / wall[..., 2]).mean((1, 2))
    np.testing.assert_allclose(scales, 1, atol=tolerance)
    travelled = np.linalg.norm(out["camera_poses"][-1, :3, 3])
    assert travelled == pytest.approx(STEP * (FRAMES - 1), rel=tolerance)
