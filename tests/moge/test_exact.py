"""infer.py and eval.py around an exact network on the street. Only `forward` is replaced, so every
error is one of the code around it.

Resizing gives even an exact prediction an error. Relative error of the depth in per cent, for
depths of 2 to 2,000 m, with --width at half the labels' size:

                       dense labels  lidar rows  labels on 1 % of the pixels
exact                  24            25          1.1
blurred by one pixel   13            12          7.9
"""

import json
import math
from functools import cache
from unittest import mock

import numpy as np
import pytest
import street
import torch
import trimesh
from repetitions import long_only
from runs import script
from street_files import assert_board_shows, assert_colours_show, degrees, files_in, is_copy, lidar
from street_files import off_outlines, read_cloud, recognise, record_sheets, relative, scattered
from street_files import thumbnail, warnings_in

from common.files.video import Mp4Writer, VideoReader
from common.images import read_image, write_image
from moge.inference import network, results
from moge.model import MoGe
from moge.nets.panorama import infer_panorama, panorama_cameras
from moge.readers import read_depth, read_instance, write_instance, write_segmentation

WIDTH, HEIGHT = 160, 120
UNIT = 12.0  # metres in a unit of the network's points
OPENGL = np.float32([1, -1, -1])
OF_AN_IMAGE = {"image.jpg", "depth.png", "meta.json", "fov.json", "mask.png", "overview.jpg"}
OF_AN_IMAGE |= {"depth_vis.png", "normal_vis.png", "pointcloud.ply"}
OF_AN_IMAGE |= {"depth.npy", "normal.npy", "points.npy"}
OF_A_PANORAMA = {"image.jpg", "distance.png", "distance_vis.png", "mask.png", "pointcloud.ply"}
OF_A_PANORAMA |= {"distance.npy", "points.npy"}


class Exact(MoGe):
    """Knows the views of some poses, and their mirror images, at any size. Like a trained network
    it gives points up to a scale and a shift, and garbage where its mask is off: in the sky.
    Version 1 has neither metres nor normals. jitter: of the logarithm of each view's scale.
    """

    flaw = ""  # see `street.predicted`

    def __init__(self, poses=(None,), focal=street.FOCAL, aspect=4 / 3, version="v2", jitter=0.0):
        super().__init__("linear", (48, 48))
        self.weight = torch.nn.Parameter(torch.zeros(1))
        self.version, self.jitter = version, jitter
        self.scale_head = torch.nn.Identity() if version == "v2" else None
        self.view = lambda i, width, height: street.view(width, height, poses[i], focal, aspect)
        images = [self.view(i, 64, round(64 / aspect)).image for i in range(len(poses))]
        images += [image[:, ::-1] for image in images if aspect != 1]
        self.count, self.thumbnails = len(poses), [thumbnail(image) for image in images]

    def forward(self, image, num_tokens):
        is_mirrored, number = divmod(recognise(image[0], self.thumbnails), self.count)
        view = self.view(number, image.shape[3], image.shape[2])
        depth = street.predicted(view, 30.0, number, self.flaw)
        rays = view.rays * np.where(view.sky[..., None], np.float32([0.5, 0.5, 1]), np.float32(1))
        scale = math.exp(self.jitter * math.sin(2.4 * number)) / UNIT
        out = {"points": rays * (scale * depth[..., None]) - np.float32([0, 0, 0.04])}
        if self.version == "v2":
            out["normal"] = np.where(view.sky[..., None], np.float32([0.6, 0.8, 0]), view.normal)
        mask = np.where(view.sky, 0.02, 0.98)
        if is_mirrored:
            out = {name: value[:, ::-1] * np.float32([-1, 1, 1]) for name, value in out.items()}
            mask = mask[:, ::-1]
        out |= {"mask": mask} | ({"metric_scale": UNIT} if self.version == "v2" else {})
        return {name: torch.tensor(np.array(value, "f4")[None]) for name, value in out.items()}


def run(name: str, model: MoGe, *words) -> str:
    """Run a script of moge with this network, and return its output."""
    with mock.patch.object(network, "load_model", return_value=model):
        return script(f"moge/{name}.py", *words, "--checkpoint", "small", "--device", "cpu")


def photograph(folder, width=WIDTH, height=HEIGHT, **camera) -> street.View:
    view = street.view(width, height, **camera)
    write_image(folder / "street.png", view.image)
    return view


def fov_of(focal: float, aspect: float = 4 / 3) -> dict[str, float]:
    sides = {"fov_x": 1, "fov_y": 1 / aspect}
    return {name: math.degrees(2 * math.atan(side / 2 / focal)) for name, side in sides.items()}


def normalised(focal: float = street.FOCAL, aspect: float = 4 / 3) -> np.ndarray:
    return np.array([[focal, 0, 0.5], [0, focal * aspect, 0.5], [0, 0, 1]])


def pixels_of(points: np.ndarray, shape: tuple[int, int]) -> tuple[np.ndarray, np.ndarray]:
    """The rows and columns on whose rays points (n, 3) lie."""
    place = (points / points[:, 2:]) @ street.intrinsics(*shape[::-1]).T
    assert np.abs(place - np.rint(place)).max() < 0.05
    column, row, _ = np.rint(place).astype(int).T
    return row, column


def interior(view: street.View, margin: int) -> np.ndarray:
    """The pixels of objects that are more than `margin` from their outlines."""
    objects = range(street.ROAD, len(street.NAMES))
    return np.any([street.inner(view.ids == number, margin) for number in objects], 0)


def plain(view: street.View) -> np.ndarray:
    """The pixels that no edge filter has a reason to remove."""
    return interior(view, 1) & ((view.depth < 3) | (view.ids >= street.POLE))


# ------------------------------------------------------------------------------ images


def assert_geometry(folder, view: street.View, unit: float = 1.0, focal=street.FOCAL) -> None:
    """The maps and the camera in an image's folder. unit: metres in one of their lengths."""
    known = ~view.sky
    depth, points = (np.load(folder / f"{name}.npy") for name in ("depth", "points"))
    assert depth.dtype == points.dtype == np.float32
    assert np.isposinf(depth[view.sky]).all() and np.isposinf(points[view.sky]).all()
    assert np.allclose(unit * depth[known], view.depth[known], rtol=2e-3)
    assert relative(unit * points[known], view.points[known]).max() < 2e-3
    assert np.array_equal(read_image(folder / "mask.png")[..., 0], 255 * known)
    instance = read_instance(folder)
    assert np.allclose(unit * instance["depth"][known], view.depth[known], rtol=2e-3)
    assert np.isnan(instance["depth"][view.sky]).all()
    assert np.allclose(instance["intrinsics"], normalised(focal), rtol=2e-3)
    assert json.loads((folder / "fov.json").read_text()) == pytest.approx(fov_of(focal), abs=0.1)


@pytest.mark.expensive
def test_every_file_of_an_image(tmp_path, monkeypatch):
    view, sheets = photograph(tmp_path), record_sheets(monkeypatch, results)
    output = run("infer", Exact(), tmp_path / "street.png", "--out", tmp_path / "my out", "--glb")
    folder, known = tmp_path / "my out/street", ~view.sky
    assert files_in(folder.parent) == {f"street/{name}" for name in OF_AN_IMAGE | {"mesh.glb"}}
    assert not warnings_in(output)
    assert_geometry(folder, view)
    assert np.allclose(np.load(folder / "normal.npy"), view.normal, atol=1e-5)
    assert is_copy(read_image(folder / "image.jpg"), view.image)

    depth_vis, normal_vis = (read_image(folder / f"{it}_vis.png") for it in ("depth", "normal"))
    assert_colours_show(depth_vis[known], 1 / view.depth[known])
    assert np.abs(normal_vis[known] - 127.5 * (1 + OPENGL * view.normal[known])).max() <= 1.01
    assert np.isin(depth_vis[view.sky], (0, 255)).all() and not normal_vis[view.sky].any()
    ((panels, scale, picture),) = sheets
    assert is_copy(read_image(folder / "overview.jpg"), picture)
    assert all(map(np.array_equal, panels.values(), (view.image, normal_vis, depth_vis)))
    assert scale[:2] == ["2 m", "2.67 m"]  # the crate, and three quarters of its disparity

    points, colours, normals = read_cloud(folder / "pointcloud.ply")
    pixels = pixels_of(points * OPENGL, known.shape)
    assert relative(points * OPENGL, view.points[pixels]).max() < 2e-3
    assert np.array_equal(colours, view.image[pixels])
    assert np.allclose(normals * OPENGL, view.normal[pixels], atol=1e-5)
    assert plain(view)[pixels].sum() == plain(view).sum()
    assert_board_shows(folder.parent / "tb", view.points[pixels])

    mesh = trimesh.load(folder / "mesh.glb", force="mesh", process=False)
    pixels = pixels_of(mesh.vertices * OPENGL, known.shape)
    assert relative(mesh.vertices * OPENGL, view.points[pixels]).max() < 2e-3
    assert np.allclose(mesh.visual.uv[:, 0], (pixels[1] + 0.5) / WIDTH, atol=1e-4)
    assert np.allclose(mesh.visual.uv[:, 1], 1 - (pixels[0] + 0.5) / HEIGHT, atol=1e-4)
    corners = view.depth[pixels][mesh.faces]
    assert (corners.max(1) / corners.min(1)).max() < 1.045, "a triangle spans a depth edge"
    assert {street.ROAD, street.SIGN, street.LAMP, street.CRATE} <= set(view.ids[pixels])


@pytest.mark.parametrize("is_given", [False, True], ids=["estimated", "--fov_x"])
@pytest.mark.parametrize("focal", [0.35, 3.0], ids=["110 degrees", "19 degrees"])
def test_the_field_of_view(focal, is_given, tmp_path):
    view = photograph(tmp_path, 80, 60, focal=focal)
    words = ["--fov_x", fov_of(focal)["fov_x"]] * is_given
    run("infer", Exact(focal=focal), tmp_path / "street.png", "--out", tmp_path / "out", *words)
    assert_geometry(tmp_path / "out/street", view, focal=focal)


def test_a_given_field_of_view_overrides_the_network(tmp_path):
    photograph(tmp_path, 80, 60)
    run("infer", Exact(), tmp_path / "street.png", "--out", tmp_path / "out", "--fov_x", 60)
    focal = 0.5 / math.tan(math.radians(30))
    assert np.allclose(read_instance(tmp_path / "out/street")["intrinsics"], normalised(focal))
    points = np.load(tmp_path / "out/street/points.npy")[-1]  # of the last row
    assert np.allclose(points / points[:, 2:], street.pinhole(80, 60, focal)[-1], atol=1e-5)


def test_resized_results_and_a_threshold_that_keeps_edges(tmp_path):
    photograph(tmp_path, 200, 150)
    words = ["--out", tmp_path / "out", "--resize", 120, "--threshold", 1e4]
    run("infer", Exact(), tmp_path / "street.png", *words)
    view = street.view(120, 90)
    assert_geometry(tmp_path / "out/street", view)
    points = read_cloud(tmp_path / "out/street/pointcloud.ply")[0]
    assert relative(points * OPENGL, view.points[~view.sky]).max() < 2e-3


def test_version_1_is_right_up_to_scale_and_derives_its_normals(tmp_path):
    view = photograph(tmp_path)
    words = ["--out", tmp_path / "out", "--num_tokens", 1200]
    run("infer", Exact(version="v1"), tmp_path / "street.png", *words)
    assert_geometry(tmp_path / "out/street", view, UNIT)
    normal = np.load(tmp_path / "out/street/normal.npy")
    assert not normal[view.sky].any()
    for number in (street.ROAD, street.HOUSE, street.CRATE):
        inside = street.inner(view.ids == number, 4) & (view.depth < 20)
        assert degrees(normal[inside], view.normal[inside]).mean() < 2, street.NAMES[number]
    # No sky enters the normals of what it surrounds
    lamp = street.inner(view.ids == street.LAMP)
    assert degrees(normal[lamp], view.normal[lamp]).max() < 1


def labels_in(folder, view: street.View) -> tuple[np.ndarray, bool]:
    """Label / true depth of the labelled pixels, and whether the labels claim to be metres."""
    relative_unit = {"scene.json"} & files_in(folder)
    files = {"color/street.jpg", "depth/street.npy", "intrinsics/street.txt"}
    assert files_in(folder) == files | relative_unit
    assert is_copy(read_image(folder / "color/street.jpg"), view.image)
    K = np.loadtxt(folder / "intrinsics/street.txt")
    assert np.allclose(K, street.intrinsics(*view.ids.shape[::-1]), rtol=2e-3)
    depth = np.load(folder / "depth/street.npy")
    assert np.isfinite(depth).all() and not depth[view.sky].any()
    return depth / view.depth, not relative_unit


@pytest.mark.parametrize("version", ["v1", "v2"])
def test_labels(version, tmp_path):
    view = photograph(tmp_path)
    words = ["--out", tmp_path / "out", "--labels", tmp_path / "labels"]
    run("infer", Exact(version=version), tmp_path / "street.png", *words)
    ratio, is_metric = labels_in(tmp_path / "labels", view)
    assert is_metric == (version == "v2") and ratio[plain(view)].all()
    assert np.allclose(ratio[ratio > 0], 1 if is_metric else ratio.max(), rtol=2e-3)


@pytest.mark.expensive
@pytest.mark.parametrize("version", ["v1", "v2"])
def test_an_onnx_file_keeps_its_unit(version, tmp_path, monkeypatch):
    """The file is laid out as by export.py, and holds the exact output as constants."""
    import onnx
    from onnx import helper, numpy_helper

    view, sheets = photograph(tmp_path), record_sheets(monkeypatch, results)
    out = Exact(version=version)(torch.from_numpy(view.image).movedim(-1, 0)[None] / 255, 48)
    values = {name: numpy_helper.from_array(value.numpy()) for name, value in out.items()}
    nodes = [helper.make_node("Constant", [], [name], value=it) for name, it in values.items()]
    slot = lambda name, shape: helper.make_tensor_value_info(name, onnx.TensorProto.FLOAT, shape)
    outputs = [slot(name, value.shape) for name, value in out.items()]
    graph = helper.make_graph(nodes, "exact", [slot("image", ["batch", 3, HEIGHT, WIDTH])], outputs)
    model = helper.make_model(graph, opset_imports=[helper.make_opsetid("", 18)], ir_version=9)
    about = {"checkpoint": "model.pt", "size": [HEIGHT, WIDTH], "version": version}
    about |= {"num_tokens_range": [48, 48], "num_tokens": 48, "mask_threshold": 0.5}
    helper.set_model_props(model, {key: json.dumps(value) for key, value in about.items()})
    onnx.save(model, tmp_path / "exact.onnx")

    words = ["--onnx", tmp_path / "exact.onnx", "--labels", tmp_path / "labels"]
    script("moge/infer.py", tmp_path / "street.png", "--out", tmp_path / "out", *words)
    assert_geometry(tmp_path / "out/street", view, 1 if version == "v2" else UNIT)
    ratio, is_metric = labels_in(tmp_path / "labels", view)
    assert np.allclose(ratio[ratio > 0], 1 if version == "v2" else ratio.max(), rtol=2e-3)
    assert is_metric == (version == "v2") == sheets[0][1][0].endswith(" m")


@pytest.mark.parametrize("point", [(0.0, 0.0, 1.0), (0.3, -0.2, 1.0)])
def test_a_constant_point_map_is_reported(point, tmp_path):
    photograph(tmp_path, 80, 60)
    model = Exact()
    model.forward = lambda image, _: {"points": torch.tensor(point).expand(1, 60, 80, 3)}
    output = run("infer", model, tmp_path / "street.png", "--out", tmp_path / "out")
    assert any("street" in line for line in warnings_in(output)), output


@pytest.mark.parametrize("words", [[], ["--resize", 80, "--fov_x", fov_of(street.FOCAL)["fov_x"]]])
def test_every_file_of_a_video(words, tmp_path):
    poses = street.drive(3)
    with Mp4Writer(tmp_path / "drive.mp4", (HEIGHT, WIDTH), 10) as writer:
        for number, pose in enumerate(poses):
            writer.write(street.view(WIDTH, HEIGHT, pose).image, number / 10)
    run("infer", Exact(poses), tmp_path / "drive.mp4", "--out", tmp_path / "out", *words)
    folder, size = tmp_path / "out/drive", (80, 60) if words else (WIDTH, HEIGHT)
    frames = [f"depth/{number:06d}.npy" for number in range(3)]
    assert files_in(folder) == {"fov.json", "times.npy", "depth_vis.mp4", *frames}
    assert np.allclose(np.load(folder / "times.npy"), [0, 0.1, 0.2])
    fov = json.loads((folder / "fov.json").read_text())
    assert fov == pytest.approx(fov_of(street.FOCAL), abs=0.1)
    views = [street.view(*size, pose) for pose in poses]
    true = np.stack([view.depth for view in views])
    assert np.allclose([np.load(folder / name) for name in frames], true, rtol=2e-3)
    shown = np.stack([frame.image for frame in VideoReader(folder / "depth_vis.mp4").frames()])
    inside = np.stack([interior(view, 2) for view in views])  # H.264 blurs colours at edges
    assert_colours_show(shown[inside], 1 / true[inside], within=6)  # one scale for all frames


# ------------------------------------------------------------------------------ panoramas


@cache
def around() -> street.View:
    return street.panorama(512)


def all_around(**options) -> Exact:
    return Exact([street.turned(it) for it in panorama_cameras()[0]], 0.5, 1, **options)


def assert_distances(distance: np.ndarray, mask: np.ndarray, view: street.View) -> None:
    """Every object is at its distance, and nothing hangs between objects or before the sky."""
    ratio = np.where(mask, distance, np.nan) / view.depth
    objects = {street.NAMES[it]: view.ids == it for it in range(street.ROAD, street.LORRY)}
    medians = {name: float(np.nanmedian(ratio[where])) for name, where in objects.items()}
    assert medians == pytest.approx(dict.fromkeys(objects, 1), abs=0.05), str(medians)
    assert not mask[street.inner(view.sky)].any() and mask[street.inner(~view.sky)].all()
    # Towards the horizon the road's distance grows by over 10 % from one row to the next
    steep = ~street.inner(~((view.ids == street.ROAD) & (view.depth > 15)))
    hanging = street.floating(np.where(mask, distance, np.inf), view.depth) & ~steep
    assert hanging.sum() < 1e-4 * mask.sum()


@pytest.mark.expensive
def test_every_file_of_a_panorama(tmp_path):
    view, panorama = around(), tmp_path / "out/around"
    write_image(tmp_path / "around.png", view.image)
    words = "--out", tmp_path / "out", "--panorama", "--glb"
    run("infer", all_around(), tmp_path / "around.png", *words)
    mask = read_image(panorama / "mask.png")[..., 0] > 0
    distance = np.load(panorama / "distance.npy")
    assert_distances(distance, mask, view)
    assert np.array_equal(np.isposinf(distance), ~mask)
    assert np.isposinf(np.load(panorama / "points.npy")[~mask]).all()
    assert files_in(panorama) == OF_A_PANORAMA | {"mesh.glb"}
    assert is_copy(read_image(panorama / "image.jpg"), view.image)
    stored = read_depth(panorama / "distance.png")
    assert np.allclose(stored[mask], distance[mask], rtol=1e-3)
    assert not np.isfinite(stored[~mask]).any()
    assert_colours_show(read_image(panorama / "distance_vis.png")[mask], 1 / view.depth[mask])
    points = np.load(panorama / "points.npy")[mask]
    assert relative(points, view.rays[mask] * distance[mask, None]).max() < 1e-4
    cloud, colours, _ = read_cloud(panorama / "pointcloud.ply")
    assert np.array_equal(cloud, points) and np.array_equal(colours, view.image[mask])

    mesh = trimesh.load(panorama / "mesh.glb", force="mesh", process=False)
    vertices = np.asarray(mesh.vertices)[:, [2, 0, 1]]  # from y up to z up
    lengths = np.linalg.norm(vertices, axis=1)
    true = street.cast((vertices / lengths[:, None])[None], view.pose)
    assert (np.abs(lengths / true.depth[0] - 1) < 0.05).mean() > 0.999
    assert {street.ROAD, street.SIGN, street.LAMP, street.CRATE} <= set(true.ids[0])
    corners = lengths[mesh.faces]
    assert (corners.max(1) / corners.min(1)).max() < 1.045, "a triangle spans a depth edge"


@pytest.mark.expensive
def test_views_of_a_panorama_that_differ_in_scale_are_joined():
    view = around()
    out = infer_panorama(all_around(version="v1", jitter=0.3), view.image, view_size=192)
    both = out["mask"] & ~view.sky
    unit = np.median(view.depth[both] / out["distance"][both])
    assert unit == pytest.approx(UNIT, rel=0.3)
    assert_distances(unit * out["distance"], out["mask"], view)


# ------------------------------------------------------------------------------ scores


LABELS = {"dense": np.copy, "lidar": lidar, "1 %": scattered, "off outlines": off_outlines}


@pytest.fixture(scope="module")
def score(tmp_path_factory):
    """eval.py's scores for a view of 320 x 240 with labels of a kind."""

    @cache
    def score(labels: str, *words, version: str = "v2", flaw: str = "") -> dict[str, float]:
        folder, view = tmp_path_factory.mktemp("scores"), street.view(320, 240)
        data, out = folder / "my data", folder / "scores.json"
        depth = LABELS[labels](view.depth)
        depth = np.where(depth > 0, depth, np.nan)
        write_instance(data / "street", view.image, depth, normalised(), metric=True)
        names = {name: number for number, name in enumerate(street.NAMES)}
        write_segmentation(data / "street/segmentation.png", view.ids, names)
        (data / ".index.txt").write_text("street\n")
        model = Exact(version=version)
        model.flaw = flaw
        run("eval", model, "--data", data, "--out", out, *words)
        return json.loads(out.read_text())["results"]["my data"]["small"]

    return score


def assert_near_zero(scores: dict[str, float], most: float, is_metric: bool = True) -> None:
    claims = ["metric"] * is_metric + ["scale_invariant", "affine_invariant"]
    names = [f"{kind}_{claim}" for kind in ("depth", "points") for claim in claims]
    for name in [*names, "disparity_affine_invariant"]:
        assert scores[f"{name}.rel"] < most and scores[f"{name}.delta1"] > 1 - most, name
    assert scores["fov_x.mae"] < 0.05


@pytest.mark.expensive
@pytest.mark.parametrize("labels", ["dense", "lidar"])
def test_scores_at_the_size_of_the_labels(labels, score):
    assert_near_zero(score(labels), 1e-3)


@pytest.mark.expensive
def test_scores_of_version_1_with_the_true_camera_segments_and_edges(score):
    scores = score("dense", "--oracle", "--segmentation", "--sharp", version="v1")
    assert_near_zero(scores, 1e-3, is_metric=False)
    assert "depth_metric.rel" not in scores and scores["local_points.rel"] < 1e-3
    assert min(scores[f"boundary.radius{radius}_f1"] for radius in (1, 2, 3)) > 0.99


@pytest.mark.expensive
@pytest.mark.parametrize("labels", ["lidar", "1 %", *long_only("dense")])
def test_an_exact_network_ranks_above_blur_and_missing_poles(labels, score):
    exact = score(labels)
    for flaw, least in (("blur", 0.02), ("no poles", 0.3)):
        scores = score(labels, flaw=flaw)
        for name in ("depth_scale_invariant", "depth_metric", "points_affine_invariant"):
            assert exact[f"{name}.rel"] < 1e-3 and scores[f"{name}.rel"] > least, (flaw, name)


HALF = ["--width", 160, "--height", 120]


@pytest.mark.expensive
@pytest.mark.parametrize("labels", ["dense", "lidar", "1 %"])
def test_missing_poles_count_at_half_size(labels, score):
    """Poles have 3 % of the labels. At outlines, even the exact network misses some labels."""
    exact, blind = score(labels, *HALF), score(labels, *HALF, flaw="no poles")
    assert exact["depth_metric.delta1"] > max(0.97, blind["depth_metric.delta1"] + 0.02)
    assert exact["depth_metric.rel"] < 0.5 < blind["depth_metric.rel"]


@pytest.mark.expensive
def test_half_size_costs_little_away_from_outlines(score):
    """A label is then half a pixel beside the ray that it is compared with: on the road, that
    leaves about 1 %.
    """
    assert_near_zero(score("off outlines", *HALF), 0.02)


@pytest.mark.parametrize(
    "words", [pytest.param([], marks=pytest.mark.expensive), HALF], ids=["own", "half"]
)
@pytest.mark.parametrize("labels", ["dense", "lidar"])
def test_the_normal_error(labels, words, score):
    scores = score(labels, *words)
    assert labels == "lidar" or "normal.mae" in scores  # lidar may be too sparse for normals
    assert scores.get("normal.mae", 0) < 2
