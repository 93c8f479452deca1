"""`python -m synth mvdiff`: its views and files, and when a mesh is rendered again."""

import json
from pathlib import Path
from unittest import mock

import numpy as np
import pytest
from mesh_files import BOX_OBJ, MAPPED, QUAD, polygons, write_gltf
from mesh_files import box_obj as box_obj
from PIL import Image
from random_ply import IMAGES, random_ply, write_images
from repetitions import one_of
from runs import call, script
from sources import files_in
from synth_runs import synth

from common.images import read_image
from synth import mvdiff, output
from synth.__main__ import main
from synth.meshes import fit
from synth.scene import Posed


def test_mvdiff_views_are_consistent():
    """Normals of the same surface point seen from two views agree once both are turned to the front
    camera's axes; alpha, depth and normals go together.
    """
    seen = mvdiff.views(0, 2, 64)
    assert list(seen) == ["front", "front_right", "right", "back", "left", "front_left"]
    front = seen["front"]["RT"][:, :3]
    for view, degrees in mvdiff.VIEWS.items():
        v, a = seen[view], np.deg2rad(degrees)
        turned = front @ v["RT"][:, :3].T  # from this view's axes to the front camera's
        about_y = [[np.cos(a), 0, np.sin(a)], [0, 1, 0], [-np.sin(a), 0, np.cos(a)]]
        np.testing.assert_allclose(turned, about_y, atol=1e-12)
        hit = v["alpha"] > 0
        assert 0.05 < hit.mean() < 0.6 and (np.isfinite(v["depth"]) == hit).all()
        assert (v["rgba"][~hit] == 0).all()
        np.testing.assert_allclose(np.linalg.norm(v["normals"][hit], axis=-1), 1, atol=1e-5)
        assert (v["normals"][hit][:, 2] > -0.1).all()
        assert not hit[[0, -1]].any() and not hit[:, [0, -1]].any()
        # depth and normals of a view describe one surface: finite differences of the points lie in
        # the tangent plane
        pixel = mvdiff.ORTHO_SCALE / 64
        whole = v["alpha"] == 1
        depth = np.where(whole, v["depth"], 0)
        change = depth[:, 2:] - depth[:, :-2]
        inner = whole[:, 2:] & whole[:, :-2] & (np.abs(change) < 4 * pixel)
        step = np.stack(np.broadcast_arrays(2 * pixel, 0.0, -change), -1)
        slope = np.abs((step * v["normals"][:, 1:-1]).sum(-1) / np.linalg.norm(step, axis=-1))
        assert np.median(slope[inner]) < 0.02
    # opposite views have mirrored silhouettes
    mirrored = seen["back"]["alpha"][:, ::-1] > 0.5
    both = seen["front"]["alpha"] > 0.5
    assert ((mirrored & both).sum() / (mirrored | both).sum()) > 0.3


@pytest.mark.expensive
def test_mvdiff_layout(tmp_path, box_obj):
    out = tmp_path / "o"
    synth("mvdiff", out, "--scenes", 2, "--size", "48x48")
    assert json.loads((out / "objects.json").read_text()) == ["00000", "00001"]
    truth = mvdiff.views(0, 1, 48)
    folder = out / "000" / "00001"
    for view in mvdiff.VIEWS:
        v = truth[view]
        files = [folder / f"{kind}_000_{view}.png" for kind in ("rgb", "normals", "mask", "depth")]
        rgba, normals, mask, depth = (np.asarray(Image.open(file)) for file in files)
        assert rgba.shape == normals.shape == (48, 48, 4)
        assert mask.shape == (48, 48) and mask.dtype == np.uint8
        assert (rgba == v["rgba"]).all() and (mask == rgba[..., 3]).all()
        assert (normals[..., 3] == mask).all()
        hit = v["alpha"] > 0
        assert np.abs(normals[..., :3] / 255 * 2 - 1 - v["normals"])[hit].max() < 2.1 / 255
        assert (normals[~hit] == 0).all() and (depth[~hit] == 65535).all()
        assert np.abs(depth / 65535 * 10 - v["depth"])[hit].max() < 2e-4
        np.testing.assert_allclose(np.loadtxt(folder / f"000_{view}_RT.txt"), v["RT"], atol=1e-8)
    synth("mvdiff", tmp_path / "mesh", "--scenes", 1, "--size", "32x32", "--mesh", box_obj)
    rgba = np.asarray(Image.open(tmp_path / "mesh" / "box" / "box_pose000" / "rgb_000_front.png"))
    assert 0.05 < (rgba[..., 3] > 0).mean() < 0.7


def test_generated_objects_fill_the_unit_box():
    for index in range(8):
        scene = mvdiff.generated_object(1, index)
        parts = [Posed(p, p.rotation, p.offset, 0) for p in scene.bodies[0].parts]
        low, high = mvdiff.bounds(parts, 0.7)
        assert abs(np.linalg.norm(high - low) - 1) < 0.06 and np.abs(low + high).max() < 0.06


@pytest.mark.expensive
def test_chairs_have_a_seat_and_legs(tmp_path):
    words = ("--scenes", 3, "--size", "64x64", "--fixed_pose", "--chairs")
    synth("mvdiff", tmp_path / "o", *words)
    for folder in sorted((tmp_path / "o" / "000").iterdir()):
        mask = np.asarray(Image.open(folder / "mask_000_front.png")) > 127
        rows = mask[mask.any(1)]
        pieces = (np.diff(rows.astype(int), axis=1) == 1).sum(1)
        assert pieces[-2] == 2 and pieces[: len(rows) // 2].max() == 1  # the hind legs are hidden
    with pytest.raises(SystemExit, match="chairs: True -> False"):
        synth("mvdiff", tmp_path / "o", *words[:-1])


def test_half_of_the_objects_show_photographs(tmp_path):
    output.write_image(tmp_path / "photos" / "a.png", np.full((9, 9, 3), [255, 0, 0], np.uint8))
    words = ("--scenes", 6, "--size", "16x16", "--photos", tmp_path / "photos")
    synth("mvdiff", tmp_path / "own", *words)
    red = []
    for file in sorted((tmp_path / "own").glob("*/*/rgb_000_front.png")):
        r, g, b = read_image(file).reshape(-1, 3).T
        red.append((r > 0) & (g == 0) & (b == 0))
    assert len(red) == 6 and 0 < sum(object.any() for object in red) < 6


# ------------------------------------------------------------------------------ a user's meshes

SHEET = "v 1 -0.6 0\nv -1 -0.7 0\nv -0.5 0.8 0\nv 0.9 0.4 0\nf 1 2 3 4\n"  # faces the front


@pytest.mark.expensive
def test_sheets_pass_the_check_though_two_views_are_empty(tmp_path):
    files = [tmp_path / f"sheet{number}.obj" for number in range(4)]
    for file in files:
        file.write_text(SHEET)
    out = tmp_path / "views"
    options = "--fixed_pose", "--size", "128x128", "--scenes", 1
    script("-m", "synth", "mvdiff", out, "--mesh", *files, *options)
    output = script("mvdiff/tools/data.py", "check", out, "--out", tmp_path / "check.png")
    assert "0 of 4 objects" in output


def test_one_bad_mesh_does_not_stop_the_others(box_obj, tmp_path, capsys):
    """And those of one name are told apart by their folders."""
    files = []
    for name in ("chair1", "chair2"):
        files.append(tmp_path / name / "models" / "box.obj")
        files[-1].parent.mkdir(parents=True)
        files[-1].write_text(BOX_OBJ)
    (tmp_path / "cut.glb").write_bytes(b"glTF")
    (tmp_path / "flat.obj").write_text("v 0 0 0\nf 1 1 1\n")
    out = tmp_path / "o"
    words = ("--scenes", 1, "--size", "16x16", "--mesh", tmp_path / "cut.glb", *files)
    with pytest.raises(SystemExit, match=r"(?s)cut\.glb: .*flat\.obj: the mesh has .*2 of 4"):
        synth("mvdiff", out, *words, tmp_path / "flat.obj")
    assert json.loads((out / "objects.json").read_text()) == ["chair1_pose000", "chair2_pose000"]
    assert (out / "cha" / "chair1_pose000" / "rgb_000_front.png").exists()
    assert "box.mtl" in capsys.readouterr().out
    synth("mvdiff", tmp_path / "one", *words[:5], files[0])
    with pytest.raises(SystemExit, match="mesh_crc"):  # another mesh of the same name
        files[1].write_text(BOX_OBJ + "\n")
        synth("mvdiff", tmp_path / "one", *words[:5], files[1])


@pytest.mark.expensive
def test_bad_models_are_named_and_the_good_one_is_rendered(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    whole = polygons("binary_little_endian", QUAD)
    files = {"cut.ply": whole[:-3], "page.ply": b"<html>", "odd.ply": whole, "good.ply": whole}
    for name, content in files.items():
        (tmp_path / name).write_bytes(content)
    write_gltf(tmp_path / "a.gltf", MAPPED, extensionsRequired=["EXT_meshopt_compression"])
    monkeypatch.setattr(mvdiff, "fit", mock.Mock(wraps=fit))
    mvdiff.fit.side_effect = [IndexError("unforeseen"), mock.DEFAULT]
    said = call(main, "mvdiff", "out", "--mesh", "a.gltf", *files, "--scenes=1", "--size=16x16")
    assert "a.gltf: cannot read EXT_meshopt_compression: export" in said
    assert "cut.ply: the file is cut short" in said and "page.ply: it has no PLY header" in said
    assert "odd.ply: unforeseen" in said and "skipped 4 of 5" in said
    assert json.loads((tmp_path / "out/objects.json").read_text()) == ["good_pose000"]


@pytest.mark.parametrize("changed", ["texture", "material"])
def test_renderings_follow_the_materials_and_textures(box_obj, tmp_path, changed, capsys):
    words = ("--scenes", 1, "--size", "16x16", "--workers", 1, "--mesh", box_obj)
    synth("mvdiff", tmp_path / "out", *words)
    before = files_in(tmp_path / "out")
    front = tmp_path / "out/box/box_pose000/rgb_000_front.png"
    written = front.stat().st_mtime_ns
    synth("mvdiff", tmp_path / "out", *words)
    assert front.stat().st_mtime_ns == written

    texture, material = tmp_path / "four colours.png", tmp_path / "box.mtl"
    if changed == "texture":
        output.write_image(texture, np.full((8, 8, 3), (0, 0, 255), np.uint8))
    else:
        material.write_text(material.read_text().replace("0.2 0.4 0.6", "0.9 0.1 0.1"))
    synth("mvdiff", tmp_path / "out", *words)
    synth("mvdiff", tmp_path / "fresh", *words)
    assert files_in(tmp_path / "out") == files_in(tmp_path / "fresh") != before

    texture.unlink()
    synth("mvdiff", tmp_path / "out", *words)
    assert "has lost a texture" in capsys.readouterr().out
    assert files_in(tmp_path / "out") == files_in(tmp_path / "fresh")


def test_a_mesh_that_has_become_unreadable_fails_and_keeps_its_renderings(box_obj, tmp_path):
    words = ("mvdiff", tmp_path / "out", "--scenes", 1, "--size", "16x16", "--mesh", box_obj)
    synth(*words)
    before = files_in(tmp_path / "out")
    (tmp_path / "box.mtl").write_text("newmtl plain\nKd red\n")
    with pytest.raises(SystemExit, match=r"box\.obj"):
        synth(*words)
    assert files_in(tmp_path / "out") == before


def test_renderings_from_the_front_are_not_added_to_those_from_the_side(box_obj, tmp_path):
    words = ("mvdiff", tmp_path / "out", "--size", "16x16", "--mesh", box_obj, "--scenes")
    synth(*words, 1)
    synth(*words, 2)
    before = files_in(tmp_path / "out/box")
    assert len(list((tmp_path / "out/box").iterdir())) == 2
    stamp = json.loads((tmp_path / "out/synth.json").read_text())
    del stamp["official_front"]  # as up to 0.16
    (tmp_path / "out/synth.json").write_text(json.dumps(stamp))
    with pytest.raises(SystemExit, match="official_front"):
        synth(*words, 3)
    assert files_in(tmp_path / "out/box") == before


def render_ply(folder, content: bytes = b"") -> tuple[str, Path]:
    """Renders sheet.ply, which is written first if given. Returns the output and the front view."""
    if content:
        write_images(folder)
        (folder / "sheet.ply").write_bytes(content)
    options = "--scenes", 1, "--size", "16x16", "--fixed_pose"
    said = script("-m", "synth", "mvdiff", folder / "out", "--mesh", folder / "sheet.ply", *options)
    (view,) = (folder / "out").rglob("rgb_000_front.png")
    return said, view


COLOURED = {"polygons": "triangles", "colours": "vertex", "uv": "face"}


def test_a_mesh_that_never_had_a_texture_has_not_lost_one(tmp_path):
    _, view = render_ply(tmp_path, random_ply(4, **COLOURED, textures=0).content)
    expected = view.read_bytes()
    # Up to 0.21, such a file was rendered in grey, and noted as having an image
    Image.new("RGBA", (16, 16), "grey").save(view)
    view.with_name(".look.json").write_text(json.dumps({"images": 1, "crc": 1}))
    said, _ = render_ply(tmp_path)
    assert "rendering it again" in said and "lost" not in said
    assert view.read_bytes() == expected


@pytest.mark.parametrize("textures", one_of([1, 2], 1))
def test_renderings_are_kept_if_a_texture_is_lost(textures, tmp_path):
    content = random_ply(5, **COLOURED, textures=textures).content
    _, view = render_ply(tmp_path, content)
    expected = view.read_bytes()
    (tmp_path / next(it for it in IMAGES if it.encode() in content)).unlink()
    said, _ = render_ply(tmp_path)
    assert "sheet.ply has lost a texture" in said and view.read_bytes() == expected
