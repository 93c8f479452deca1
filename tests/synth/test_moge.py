"""`python -m synth moge`: its files against the ray-caster's truth."""

import json

import numpy as np
import pytest
from synth_runs import synth

from common.files.images import read_png16
from common.images import read_image
from synth import moge


@pytest.mark.expensive
def test_moge_layout(tmp_path):
    out = tmp_path / "m"
    synth("moge", out, "--scenes", 4, "--val_scenes", 1, "--size", "48x64", "--unknown", 0.05)
    names = (out / ".index.txt").read_text().split()
    assert names == ["train/0000", "train/0001", "train/0002", "train/0003"]
    assert (out / ".val.txt").read_text().split() == ["val/0000"]
    assert (out / ".train.txt").read_text() == (out / ".index.txt").read_text()
    skies = 0
    for index, name in enumerate(names):
        truth = moge.view(0, index, (48, 64), 0.05)
        code, text = read_png16(out / name / "depth.png")
        near, far = np.float32(text["near"]), np.float32(text["far"])
        t = (code.astype(np.float32) - 1) / np.float32(65533)
        depth = np.where(code == 65535, np.inf, near ** (1 - t) * far**t)
        depth[code == 0] = np.nan
        expected = truth["depth_known"]
        assert (np.isnan(depth) == np.isnan(expected)).all() and np.isnan(depth).any()
        assert (np.isinf(depth) == np.isinf(expected)).all()
        skies += np.isinf(depth).any()
        known = np.isfinite(expected)
        error = np.abs(depth[known] / expected[known] - 1)
        assert error.max() < 0.51 * np.log(far / near) / 65533 + 2e-6
        K = np.array(json.loads((out / name / "meta.json").read_text())["intrinsics"])
        assert K[0, 2] == K[1, 2] == 0.5 and np.isclose(K[0, 0] * 64, K[1, 1] * 48)
        # unproject with the normalised intrinsics on the grid of pixel centres: camera points equal
        # the world points
        u, v = np.meshgrid((np.arange(64) + 0.5) / 64, (np.arange(48) + 0.5) / 48)
        points = (np.linalg.inv(K) @ np.stack([u, v, np.ones_like(u)])[:, known] * depth[known]).T
        pose = truth["cam_to_world"]
        apart = points @ pose[:3, :3].T + pose[:3, 3] - truth["points"][known]
        assert (np.linalg.norm(apart, axis=1) / expected[known]).max() < 5e-4
        code16, _ = read_png16(out / name / "normal.png")
        n = (code16 / 65535 - 0.5) * [2, -2, -2]
        hit = truth["ids"] > 0
        assert np.abs(n - truth["normals_cam"])[hit].max() < 1e-4 and (code16[~hit] == 0).all()
        seg, text = read_png16(out / name / "segmentation.png")
        labels = json.loads(text["labels"])
        assert (seg == truth["ids"]).all() and set(np.unique(seg)) <= set(labels.values())
        assert " " not in text["labels"]
        assert np.abs(read_image(out / name / "image.jpg").astype(float) - truth["rgb"]).mean() < 5
    assert skies
