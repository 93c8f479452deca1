"""draw.py and vis_data.py: pictures and point clouds of depth."""

import numpy as np
from moge_files import METRES, NORMALISED, PICTURE, exact_depth
from moge_files import scenes as scenes
from moge_files import truth as truth
from runs import call, script
from street_files import read_cloud

from common.images import read_image
from moge import readers, vis_data
from moge.draw import comparison, depth_picture, normal_picture

SMALL = ("--checkpoint", "small", "--resize", 96)


def test_pictures_show_near_in_red_and_unknown_in_black():
    depth = np.tile(np.linspace(1, 10, 40, dtype=np.float32), (30, 1))
    depth[[0, 1, 2], [0, 1, 2]] = np.nan, np.inf, -1
    picture = depth_picture(depth)
    assert not picture[0, 0].any() and not picture[2, 2].any() and (picture[1, 1] == 255).all()
    near, far = picture[5, 1], picture[5, 38]
    assert near[0] > near[2] and far[2] > far[0]
    normal = np.zeros((2, 2, 3), np.float32)
    normal[0, 0] = 0, 0, -1
    assert normal_picture(normal)[0, 0].tolist() == [127, 127, 255]
    assert not normal_picture(normal)[1, 1].any()
    unknown = np.full_like(depth, np.nan)  # still pictures
    out = {"depth": depth, "points": np.stack([depth] * 3, -1), "mask": depth > 5}
    pictures = comparison(np.zeros((30, 40, 3), np.uint8), unknown, out)
    assert [picture.shape for picture in pictures] == [(30, 40, 3)] * 6


def test_vis_data_writes_points_of_the_true_scene(scenes, truth, tmp_path, capsys):
    v = truth[3]
    call(vis_data.main, scenes / "train" / "0003", "--ply", "--depth_vis", "-o", tmp_path / "one")
    assert "horizontal FOV" in capsys.readouterr().out
    known = np.isfinite(v["depth_known"])
    points, colours, _ = read_cloud(tmp_path / "one" / "0003" / "pointcloud.ply")
    camera = points.astype(np.float64) * [1, -1, -1]  # from y up and z backward
    np.testing.assert_allclose(camera[:, 2], v["depth"][known], rtol=2e-4)
    assert (np.abs(camera[:, 2] / exact_depth(v, camera) - 1) < 5e-4).mean() > 0.999
    image = read_image(scenes / "train" / "0003" / "image.jpg")
    assert np.array_equal(colours, image[known])
    picture = read_image(tmp_path / "one" / "0003" / "depth_vis.png")
    assert (picture[np.isinf(v["depth_known"])] == 255).all()
    assert not picture[np.isnan(v["depth_known"])].any()

    words = ("--ply", "--inf", "--max_depth", "2", "-o", tmp_path / "all")
    call(vis_data.main, scenes / "train", *words)
    depth = -read_cloud(tmp_path / "all" / "0003" / "pointcloud.ply")[0][:, 2]
    sky = np.isinf(v["depth_known"]).sum()
    assert sky and (depth > 2.01 * v["depth"][known].min()).sum() == sky
    assert len(list((tmp_path / "all").iterdir())) == 4


def test_hidden_folders_are_not_drawn(tmp_path):
    data = tmp_path / ".cache" / "set"  # a hidden folder above the given one does not count
    for name in ("room/a", ".written/0123.new/room/b"):
        readers.write_instance(data / name, PICTURE, METRES + 1, NORMALISED)
    call(vis_data.main, data)
    assert list(data.rglob("depth_vis.png")) == [data / "room/a/depth_vis.png"]


def test_vis_data_accepts_the_official_options(tmp_path):
    script("moge/infer.py", "demo/cup.jpg", *SMALL, "--out", tmp_path)
    words = ["moge/vis_data.py", tmp_path, "-o", tmp_path / "look"]
    script(*words, "--show", "--fov", "--version", "--inf")
    assert (tmp_path / "look/cup/depth_vis.png").exists()
