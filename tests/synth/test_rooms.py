"""Rooms and streets: all that does not need Blender, with a painter in its place, and for
`make test-blender` the tests that render with it.
"""

import re
import subprocess
import sys
import types

import cv2
import numpy as np
import pytest
from repetitions import one_of

from common.rgbd.tartanair import TartanAir
from stereo.readers import list_pairs, read_truth, read_views
from synth.__main__ import main
from synth.polygons import face_normals, unit
from synth.rooms import scenes, shapes, things, truth, views
from synth.rooms.indoors import KINDS, room
from synth.rooms.light import Setting, place
from synth.rooms.outdoors import garden, land, street
from synth.rooms.scenes import Rooms
from synth.rooms.surfaces import FINISHES, pattern
from synth.scene import Camera, look_at, pixel_centres
from synth.world import make_camera

SIZE = (36, 48)
PLACES = (room, street, garden, land)


class Painter:
    """Stands in for blender.Stage: shows how far away everything is."""

    def __init__(self, setting, photos):
        self.bodies, self.photos = setting.bodies, photos

    def draw(self, camera, time, samples, focus=0.0):
        frame = truth.frame(truth.triangles_at(self.bodies, time), camera)
        near = 1 / frame["depth"].clip(0.1)
        return np.stack([near, near * (1 + frame["ids"] % 7), near], -1).astype(np.float32)


def small_place(rng, kinds=()):
    """Boxes and balls in a corner: quick to look at."""
    wall = [shapes.box((6, 6, 0.1), ("wood", (0.5, 0.5, 0.5)), (0, 0, -0.1))]
    wall += [shapes.box((6, 0.1, 3), ("brick", (0.5, 0.5, 0.5)), (0, 3, 0))]
    bodies = [place(parts) for parts in wall]
    for _ in range(12):
        at = rng.uniform([-2.5, -2.5, 0], [2.5, 2.5, 0.5])
        make = shapes.box if rng.random() < 0.5 else shapes.lump
        bodies.append(place(make(rng.uniform(0.3, 1, 3), ("paint", rng.random(3))), at))
    space = ((-2.5, -2.5, 0.8), (2.5, 1, 2))
    return Setting(bodies, [], np.ones((2, 4, 3)), space, ((-1, -1, 0), (1, 2, 1)), 0.3)


@pytest.fixture
def painter(monkeypatch):
    monkeypatch.setattr(scenes, "random_setting", small_place)
    blender = types.ModuleType("synth.rooms.blender")
    blender.Stage = Painter
    monkeypatch.setitem(sys.modules, "synth.rooms.blender", blender)
    monkeypatch.setitem(sys.modules, "bpy", types.ModuleType("bpy"))


def run(*words):
    main(["rooms", *(str(word) for word in words), "--workers", "1"])


# ------------------------------------------------------------------------------ shapes


@pytest.mark.parametrize("edge", [0, 0.05])
def test_a_box_has_its_size_and_faces_outwards(edge):
    (part,) = shapes.box((1, 2, 3), ("paint", (1, 1, 1)), (5, 0, 1), edge=edge)
    np.testing.assert_allclose(part.points.min(0), [4.5, -1, 1])
    np.testing.assert_allclose(part.points.max(0), [5.5, 1, 4])
    corners = part.points[part.triangles]
    outwards = ((corners.mean(1) - [5, 0, 2.5]) * unit(face_normals(corners))).sum(1)
    assert (outwards > 0).all()


def test_print_fills_each_side_once_and_is_not_mirrored():
    (part,) = shapes.box((1, 2, 3), ("pack0", (1, 1, 1)))
    assert part.uv.min() == 0 and part.uv.max() == 1
    corners = part.points[part.triangles]
    normal = unit(face_normals(corners))
    for way in ([1, 0, 0], [-1, 0, 0], [0, 1, 0], [0, -1, 0]):
        rows = (normal @ way) > 0.9
        right = np.cross([0, 0, 1], way)  # for who looks at this side
        across = (corners[rows] @ right).ravel()
        assert np.corrcoef(across, part.uv[rows][..., 0].ravel())[0, 1] > 0.99


def test_patterns_are_finite_and_always_the_same():
    for name in ("brick", "planks", "pack3", "print2", "lawn", "screen1"):
        first = pattern(name)
        pattern.cache_clear()
        assert first.shape == (256, 256, 4) and np.isfinite(first).all()
        assert (first == pattern(name)).all()


# ------------------------------------------------------------------------------ truth


def test_first_hits_agree_with_a_search_through_all_triangles():
    """Also at triangles that reach behind the camera, and at places between pixel centres."""
    rng = np.random.default_rng(0)
    corners = rng.normal(size=(400, 1, 3)) * 3 + rng.normal(size=(400, 3, 3))
    pose = look_at(np.array([0.1, 0.2, 0.3]), [2, 1, 0], 0.2)
    camera = Camera(40, 30, 25.0, 25.0, 18.0, 16.0, pose)
    places = rng.uniform([-2, -2], [42, 32], (900, 2))
    which, depth, _ = truth.first_hits(corners, camera, places)
    origin, direction = camera.rays(places)
    a, b, c = (corners[:, k] - origin for k in range(3))
    volume = np.einsum("fk,fk->f", a, np.cross(b, c))
    weights = np.stack([direction @ np.cross(p, q).T for p, q in ((b, c), (c, a), (a, b))], -1)
    weights /= volume[:, None]
    total = weights.sum(-1)
    t = np.where((weights >= 0).all(-1) & (total > 0), 1 / total, np.inf)
    inside = ((places >= 0) & (places < [40, 30])).all(1)
    assert (which[~inside] == -1).all()
    np.testing.assert_allclose(depth[inside], t.min(1)[inside], rtol=1e-9)
    hit = inside & np.isfinite(depth)
    assert hit.sum() > 300 and (which[hit] == t.argmin(1)[hit]).all()


@pytest.mark.expensive
@pytest.mark.parametrize("make", one_of(PLACES, room))
def test_a_place_is_plain_data_with_a_view(make):
    setting, again = (make(np.random.default_rng(3)) for _ in range(2))
    for one, other in zip(setting.bodies, again.bodies, strict=True):
        assert (one.start == other.start).all()
        for part, same in zip(one.parts, other.parts, strict=True):
            assert part.finish in FINISHES and np.isfinite(part.points).all()
            assert (part.points == same.points).all() and (part.colour == same.colour).all()
    scene = truth.triangles_at(setting.bodies, 0.0)
    rng = np.random.default_rng(0)
    camera = views.find(rng, setting, scene, lambda pose: make_camera(SIZE, 1.2, pose))
    frame = truth.frame(scene, camera)
    hit = np.isfinite(frame["depth"])
    assert hit.mean() > 0.3 and len(np.unique(frame["ids"])) > 2
    # Depth at pixel centres leads to the points; normals are unit and face the camera
    rays = np.linalg.inv(camera.K) @ np.c_[pixel_centres(camera), np.ones(hit.size)][hit.ravel()].T
    local = (rays * frame["depth"][hit]).T
    world = local @ camera.cam_to_world[:3, :3].T + camera.cam_to_world[:3, 3]
    np.testing.assert_allclose(world, frame["points"][hit], rtol=1e-5, atol=1e-4)
    normal = frame["normals_cam"][hit]
    np.testing.assert_allclose(np.linalg.norm(normal, axis=1), 1, atol=1e-5)
    assert ((normal * local).sum(1) <= 1e-5).all()


@pytest.mark.expensive
def test_every_kind_of_room_can_be_furnished():
    """No piece of furniture or small thing fails, whatever is drawn."""
    rng = np.random.default_rng(0)
    for kind in KINDS.values():
        for make, least, most in kind.pieces:
            low, high = things.extent(make(rng, rng.uniform(least, most)).parts)
            assert low[2] > -0.3 and (high - low < 4).all()  # leaves may hang down
        for small in kind.things:
            low, high = things.extent(small(rng))
            assert low[2] > -0.05 and (high - low < 1.5).all()


# ------------------------------------------------------------------------------ layouts


@pytest.mark.expensive
def test_tracks_lie_on_the_surfaces_that_the_frames_show(painter):
    clip = Rooms().clip(2, 0, SIZE, 4, 200)
    coords, hidden, depth = clip["coords"], clip["occluded"], clip["track_depth"]
    assert clip["video"].shape == (4, *SIZE, 3) and coords.shape == (200, 4, 2)
    assert 0.02 < hidden.mean() < 0.8 and np.ptp(coords, 1).max() > 2
    for t in range(4):
        inside = (coords[:, t] >= 0).all(1) & (coords[:, t] < SIZE[::-1]).all(1) & (depth[:, t] > 0)
        assert (inside | hidden[:, t]).all()
        column, row = np.floor(coords[inside, t]).astype(int).T
        padded = np.pad(clip["depth"][t], 1, "edge")  # a pixel and its eight neighbours
        around = np.stack([padded[row + i, column + j] for i in range(3) for j in range(3)])
        own, seen = depth[inside, t], ~hidden[inside, t]
        relative = np.abs(np.log(around / own)).min(0)
        assert (relative[seen] < 0.05).mean() > 0.85
        # Where a point is hidden, something before it is near
        assert (around.min(0) < own * 1.05)[~seen].mean() > 0.85


def test_pairs_agree_where_both_cameras_see(painter):
    pair = Rooms().pair(5, 1, SIZE, (0.1, 0.2), 10)
    y, x = np.nonzero(pair["seen_left"])
    other = x + 0.5 - pair["disparity_left"][y, x]
    assert len(x) > 300 and (other >= 0).all()
    column = np.floor(other).astype(int)
    back = pair["disparity_right"][y, column]
    assert np.median(np.abs(back - pair["disparity_left"][y, x])) < 0.2


@pytest.mark.expensive
def test_a_sequence_keeps_its_first_view_in_sight(painter):
    for index in range(4):
        first, *others = Rooms().sequence(0, index, 4, 30, SIZE)
        points = first["points"][np.isfinite(first["depth"])]
        for frame in others:
            numbers = frame["K"][[0, 1, 0, 1], [0, 1, 2, 2]]
            camera = Camera(SIZE[1], SIZE[0], *numbers, frame["cam_to_world"])
            uv, z = camera.project(points)
            assert ((z > 0) & (uv >= 0).all(1) & (uv < SIZE[::-1]).all(1)).mean() > 0.3


@pytest.mark.expensive
def test_a_sequence_held_askew(painter):
    tilts = []
    for index in range(6):
        for frame in Rooms().sequence(0, index, 2, 30, SIZE, (50.0, 70.0), roll=30.0):
            right = frame["cam_to_world"][:3, 0]
            tilts.append(np.degrees(np.arcsin(right[2])))
    assert np.std(tilts) > 10


@pytest.mark.expensive
def test_layouts_are_those_of_the_toy_scenes(painter, tmp_path):
    common = ("--scenes", 2, "--val_scenes", 1, "--size", "36x48")
    run(tmp_path / "moge", "--for", "moge", *common)
    names = (tmp_path / "moge" / ".train.txt").read_text().split()
    assert names == ["train/0000", "train/0001"]
    assert cv2.imread(str(tmp_path / "moge" / names[0] / "image.jpg")).shape == (36, 48, 3)
    assert (tmp_path / "moge" / "contact_sheet.jpg").exists()
    run(tmp_path / "stereo", "--for", "stereo", *common, "--near", "0.1", "0.2")
    assert (tmp_path / "stereo" / "train" / "calib.json").exists()
    run(tmp_path / "pi3", "--for", "pi3", *common, "--frames", 3)
    folder = tmp_path / "pi3" / "scene000" / "scene000" / "Easy" / "P000"
    assert len(list((folder / "depth_left").iterdir())) == 3
    assert len(TartanAir(tmp_path / "pi3")) > 0
    clips = ("--frames", 3, "--points", 20, "--val_frames", 2, "--val_points", 5)
    run(tmp_path / "lbm", "--for", "lbm", *common, *clips)
    data = np.load(tmp_path / "lbm" / "movi_f" / "0000" / "0000.npy", allow_pickle=True).item()
    assert data["coords"].shape == (20, 3, 2)


def test_a_run_goes_on_and_keeps_what_is_there(painter, tmp_path):
    words = (tmp_path, "--for", "moge", "--val_scenes", 0, "--size", "16x24")
    run(*words, "--scenes", 1)
    first = tmp_path / "train" / "0000" / "image.jpg"
    before = first.stat().st_mtime_ns
    run(*words, "--scenes", 2)
    assert first.stat().st_mtime_ns == before and (tmp_path / "train" / "0001").is_dir()
    with pytest.raises(SystemExit, match="other settings"):
        run(*words, "--scenes", 2, "--samples", 16)


def test_workers_find_blenders_package(monkeypatch, tmp_path):
    """On import it puts a folder with an inner package of the same name on the path."""
    (tmp_path / "bpy.py").write_text("import sys; sys.path.insert(0, 'inner')")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, "bpy", raising=False)
    nothing = "--for moge --scenes 0 --val_scenes 0 --workers 2".split()
    main(["rooms", str(tmp_path / "out"), *nothing])
    assert "bpy" in sys.modules and "inner" not in sys.path
    monkeypatch.delitem(sys.modules, "bpy")


@pytest.mark.expensive
def test_requirements_of_rooms_are_enough_to_start(root):
    """Blender's environment lacks the other packages of requirements.txt."""

    def packages(name: str) -> set[str]:
        return set(re.findall(r"^\w[\w-]*", (root / name).read_text(), re.M))

    missing = packages("requirements.txt") - packages("requirements-rooms.txt")
    modules = ["yaml" if name == "pyyaml" else name for name in missing]
    code = f"import runpy, sys; sys.modules.update(dict.fromkeys({modules}));"
    code += "runpy.run_module('synth', run_name='__main__')"
    words = [sys.executable, "-c", code, "rooms", "--help"]  # a fork would have imported them
    assert "--scenes" in subprocess.check_output(words, cwd=root, text=True)


def test_mistakes_end_in_a_line_that_names_the_remedy(monkeypatch, tmp_path):
    monkeypatch.setitem(sys.modules, "bpy", None)
    with pytest.raises(SystemExit, match=r"requirements-rooms\.txt"):
        run(tmp_path, "--for", "moge")
    monkeypatch.setitem(sys.modules, "bpy", types.ModuleType("bpy"))
    with pytest.raises(SystemExit, match="--near applies to stereo"):
        run(tmp_path, "--for", "moge", "--near", 0.1, 0.2)
    with pytest.raises(SystemExit, match="takes a folder"):
        run(tmp_path, "--for", "moge", "--photos", tmp_path / "none")
    assert not list(tmp_path.iterdir())


# ------------------------------------------------------------------------------ Blender


@pytest.mark.slow
@pytest.mark.blender
@pytest.mark.parametrize("make", PLACES)
def test_blender_sees_what_the_truth_says(make):
    """Where all surfaces shine as bright as they are far, the picture is the depth."""
    import bpy

    from synth.rooms.blender import Stage

    rng = np.random.default_rng(4)
    setting = make(rng)
    scene = truth.triangles_at(setting.bodies, 0.0)
    lens = lambda pose: Camera(96, 72, 70.0, 70.0, 51.0, 33.0, pose)  # off the middle
    camera = views.find(rng, setting, scene, lens)
    stage = Stage(setting, {})
    far = bpy.data.materials.new("far")
    far.use_nodes = True
    tree = far.node_tree
    tree.nodes.clear()
    nodes = [tree.nodes.new(f"ShaderNode{k}") for k in ("CameraData", "Emission", "OutputMaterial")]
    tree.links.new(nodes[0].outputs["View Z Depth"], nodes[1].inputs["Color"])
    tree.links.new(nodes[1].outputs["Emission"], nodes[2].inputs["Surface"])
    layer, cycles = bpy.context.scene.view_layers[0], bpy.context.scene.cycles
    layer.material_override = far
    cycles.use_denoising, cycles.pixel_filter_type, cycles.filter_width = False, "BOX", 0.01
    drawn = stage.draw(camera, 0.0, 1)[..., 0]
    layer.material_override = None
    depth = truth.frame(scene, camera)["depth"]
    hit = np.isfinite(depth)
    error = np.abs(drawn - depth)[hit] / depth[hit]
    print(f"depth differs by {np.median(error):.1e}, {100 * (error > 1e-3).mean():.2f} % by 0.1 %")
    assert np.median(error) < 1e-4 and (error < 1e-3).mean() > 0.95


@pytest.mark.slow
@pytest.mark.blender
def test_blender_renders_pairs_that_fit_their_disparities(root, tmp_path):
    """The command as a user starts it, with a worker process for each scene."""
    words = "--for stereo --scenes 2 --val_scenes 0 --size 96x128 --workers 2".split()
    subprocess.run([sys.executable, "-m", "synth", "rooms", tmp_path, *words], cwd=root, check=True)
    pairs = list_pairs(tmp_path / "train")
    assert len(pairs) == 2
    for pair in pairs:
        left, right = read_views(pair)
        disparity = read_truth(pair)
        y, x = np.indices(disparity.shape, np.float32)
        warped = cv2.remap(right, x - disparity, y, cv2.INTER_LINEAR)
        known = (disparity > 0) & (x >= disparity)
        error_warped = cv2.absdiff(left, warped)[known].mean()
        error_unwarped = cv2.absdiff(left, right)[known].mean()
        assert error_warped < error_unwarped / 2
