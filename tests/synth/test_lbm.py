"""`python -m synth lbm`: its files against the ray-caster's truth, and a run that is repeated."""

import shutil

import numpy as np
import pytest
from sources import files_in
from synth_runs import synth

from common.files.images import read_png16
from common.images import read_image
from lbm.readers import load_pickle
from synth import lbm

LBM = "--scenes 2 --val_scenes 1 --size 40x56 --frames 5 --points 80 --val_frames 6".split()
LBM += ["--val_points", 20, "--seed", 3]


@pytest.fixture(scope="module")
def kubric(tmp_path_factory):
    out = tmp_path_factory.mktemp("lbm") / "data"
    synth("lbm", out, *LBM)
    return out


@pytest.mark.expensive
def test_lbm_layout_and_values(kubric):
    # Every folder there is a sequence
    assert sorted(p.name for p in (kubric / "movi_f").iterdir()) == ["0000", "0001"]
    truth = lbm.clip(3, 1, (40, 56), 5, 80)
    folder = kubric / "movi_f" / "0001"
    data = np.load(folder / "0001.npy", allow_pickle=True).item()
    assert data["coords"].shape == (80, 5, 2) and data["coords"].dtype == np.float32
    assert data["visibility"].dtype == bool
    np.testing.assert_allclose(data["coords"], truth["coords"], rtol=1e-5, atol=1e-4)
    assert (data["visibility"] == truth["occluded"]).all()  # True = occluded
    low, high = data["depth_range"]
    for t in range(5):
        assert (read_image(folder / "frames" / f"{t:03d}.png") == truth["video"][t]).all()
        code, _ = read_png16(folder / "depths" / f"{t:03d}.png")
        assert code.dtype == np.uint16
        depth, known = low + code * ((high - low) / 65535), np.isfinite(truth["depth"][t])
        assert np.abs(depth - truth["depth"][t])[known].max() <= (high - low) / 65535
        assert (code[~known] == 65535).all()
    assert 0.5 < (~data["visibility"][:, 0]).mean() < 1


@pytest.mark.expensive
def test_lbm_points_are_visible_where_they_say(kubric):
    """The depth at a visible track's pixel is the track's, most of the time (edges excepted)."""
    truth = lbm.clip(3, 0, (40, 56), 5, 80)
    agree = []
    for t in range(5):
        ok = ~truth["occluded"][:, t]
        x, y = np.floor(truth["coords"][ok, t]).astype(int).T
        agree.append(np.abs(truth["depth"][t][y, x] / truth["track_depth"][ok, t] - 1) < 0.05)
    assert np.concatenate(agree).mean() > 0.85


@pytest.mark.expensive
def test_lbm_validation_file(kubric):
    data = load_pickle(kubric / "tapvid_davis.pkl")  # the restricted reader takes it
    assert sorted(data) == ["clip_00"]
    element = data["clip_00"]
    assert element["video"].shape == (6, 40, 56, 3) and element["video"].dtype == np.uint8
    assert element["points"].shape == (20, 6, 2) and element["occluded"].shape == (20, 6)
    assert element["occluded"].dtype == bool
    seen = element["points"][~element["occluded"]]
    assert (seen >= 0).all() and (seen <= 1).all() and (~element["occluded"]).any(1).mean() > 0.9
    training = [read_image(kubric / "movi_f" / f"000{i}" / "frames" / "000.png") for i in (0, 1)]
    # Other scenes than the training ones
    assert all((element["video"][0] != frame).mean() > 0.5 for frame in training)


@pytest.mark.expensive
def test_same_command_same_bytes_whatever_the_workers(kubric, tmp_path):
    synth("lbm", tmp_path / "again", *LBM, "--workers", 2)
    first, second = files_in(kubric), files_in(tmp_path / "again")
    assert first.keys() == second.keys() and len(first) == 2 * 11 + 2
    assert all(first[k] == second[k] for k in first)


@pytest.mark.expensive
def test_interrupted_run_goes_on_and_other_settings_are_refused(kubric, tmp_path):
    out = tmp_path / "data"
    shutil.copytree(kubric, out)
    shutil.rmtree(out / "movi_f" / "0001")
    (out / ".unfinished" / "movi_f_0001.1").mkdir(parents=True)  # what a killed run leaves
    kept = (out / "movi_f" / "0000" / "frames" / "000.png").stat().st_mtime_ns
    synth("lbm", out, *LBM)
    assert files_in(out / "movi_f") == files_in(kubric / "movi_f")
    assert (out / "movi_f" / "0000" / "frames" / "000.png").stat().st_mtime_ns == kept
    with pytest.raises(SystemExit, match="seed: 3 -> 4"):
        synth("lbm", out, *LBM[:-1], 4)
    assert files_in(out / "movi_f") == files_in(kubric / "movi_f")
