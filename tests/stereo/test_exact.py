"""stereo around an exact network: every file of infer.py, and the scores of eval.py, are the truth.

Only the network's `forward` is replaced. Like a real one it is sharp at any size, finds nothing
beyond its range, and is a tenth of a pixel off in the sky.
"""

import json
from dataclasses import dataclass
from functools import cache, cached_property
from types import SimpleNamespace

import cv2
import numpy as np
import pytest
import runs
import skimage.data
import street
import torch
import torch.nn.functional as F
from repetitions import long_only

from common.draw import HEIGHT, TITLE, colorize
from stereo import baselines
from stereo.codec import read_disparity
from stereo.inference.checks import check_pair
from stereo.model import FoundationStereo, pad, padding
from stereo.nets.matches import Points, find_points
from stereo.weights import load_model

WIDTH, ROWS = 250, 141  # both sides need padding
BASELINE = 0.3
FOCAL = street.FOCAL * WIDTH
RANGE = 64  # of `small`
SKY_ERROR = 0.1
LOAD_ONCE = cache(load_model)

pytestmark = pytest.mark.usefixtures("run_opencv_once")


@dataclass(frozen=True)
class Street:
    """doffs: by how many pixels the right camera's principal point is to the right of the left's.
    near: the disparity of a small board in front of all, if there is one.
    """

    doffs: int = 0
    near: int = 0
    board = slice(84, 108), slice(170, 198)  # it has 2 % of SIFT's matches

    def view(self, is_right=False, size=(WIDTH, ROWS), moved=0) -> street.View:
        """moved: pixels by which the right image has been moved to the left."""
        pose, rays = np.eye(4), street.pinhole(*size, aspect=WIDTH / ROWS)
        if is_right:
            pose[0, 3] = BASELINE
            rays[..., 0] += (moved - self.doffs) / FOCAL
        return street.cast(rays, pose, lorry=7)

    def disparity(self, is_right=False, size=(WIDTH, ROWS), moved=0) -> np.ndarray:
        """Of a view at any size, in pixels of the full one."""
        values = FOCAL * BASELINE / self.view(is_right, size, moved).depth
        if self.near:
            mask = np.zeros((ROWS, WIDTH), np.uint8)
            mask[self.board] = 1
            values[cv2.resize(mask, size, interpolation=cv2.INTER_NEAREST_EXACT) > 0] = self.near
        return np.float32(values - self.doffs + moved)

    @cached_property
    def images(self) -> list[np.ndarray]:
        left, right = (self.view(is_right).image.copy() for is_right in (False, True))
        if self.near:
            rows, columns = self.board
            left[rows, columns] = texture((24, 28), 4)
            right[rows, columns.start - self.near : columns.stop - self.near] = left[rows, columns]
        return with_grain(left, right)


@dataclass(frozen=True)
class Facade:
    """A slanted wall of equal tiles, with disparities from 10 to 42 pixels."""

    tile: int  # pixels
    size = 640, 360

    def disparity(self, is_right=False, size=size, moved=0) -> np.ndarray:
        return np.tile(np.float32(10 + 32 * (np.arange(size[0]) + 0.5) / size[0]), (size[1], 1))

    @cached_property
    def images(self) -> list[np.ndarray]:
        tile = texture((self.tile, self.tile), 5)
        y, x = np.indices(self.size[::-1], np.float32) + 0.5
        columns = x, (x + 10) / (1 - 32 / self.size[0])
        how = {"interpolation": cv2.INTER_CUBIC, "borderMode": cv2.BORDER_WRAP}
        return with_grain(*(cv2.remap(tile, 1.03 * it, 1.03 * y, **how) for it in columns))


class Bricks:
    """A photograph of a wall, with noise and a synthetic left view. Its bricks are alike but not
    equal, and its disparities, from 70 to 100 pixels, exceed the range.
    """

    def disparity(self, is_right=False, size=(412, 512), moved=0) -> np.ndarray:
        return np.tile(np.float32(70 + 30 * (np.arange(size[1])[:, None] + 0.5) / size[1]), size[0])

    @cached_property
    def images(self) -> list[np.ndarray]:
        wall = skimage.data.brick()
        y, x = np.indices(wall.shape, np.float32)
        left = cv2.remap(wall, x - self.disparity(size=wall.shape), y, cv2.INTER_CUBIC)
        return [it[:, 100:, None].repeat(3, -1) for it in with_grain(left, wall, noise=5)]


def texture(shape: tuple[int, int], grain: int) -> np.ndarray:
    coarse = np.random.default_rng(1).integers(20, 236, [side // grain for side in shape], np.uint8)
    return cv2.resize(coarse, shape[::-1], interpolation=cv2.INTER_CUBIC)[..., None].repeat(3, -1)


def with_grain(*images: np.ndarray, noise: float = 1.5) -> list[np.ndarray]:
    """As of a sensor. No two rows or columns are equal then, so padding can be told."""
    rng = np.random.default_rng(0)
    return [np.uint8((it + rng.normal(0, noise, it.shape)).round().clip(0, 255)) for it in images]


def repeated_borders(image: torch.Tensor) -> tuple[int, ...]:
    """How often the left, right, top and bottom border of an image (C, H, W) is repeated."""
    sides = image.mT, image.mT.flip(1), image, image.flip(1)
    return tuple(int((it != it[:, :1]).any(2).any(0).int().argmax()) - 1 for it in sides)


STREET = Street()
VIEW = STREET.view()


@pytest.fixture
def network(monkeypatch):
    """`scene` is what it knows, `moved` the --x_offset, and `widths` gets those of its inputs."""
    state = SimpleNamespace(scene=STREET, moved=0, widths=[])

    def forward(self, left, right, iters, start=None, **_):
        pads = tuple(map(min, repeated_borders(left[0]), repeated_borders(right[0])))
        size = left.shape[3] - sum(pads[:2]), left.shape[2] - sum(pads[2:])
        state.widths.append(size[0])
        seen = left[0, :, pads[2] :, pads[0] :][:, : size[1], : size[0]].movedim(0, -1).numpy()
        known = cv2.resize(state.scene.images[0], size, interpolation=cv2.INTER_AREA)
        is_mirrored = np.abs(seen - known).mean() > 12
        scale = size[0] / state.scene.images[0].shape[1]
        values = scale * state.scene.disparity(is_mirrored, size, state.moved)
        values = values[:, ::-1] if is_mirrored else values
        error = np.random.default_rng(int(is_mirrored)).uniform(-1, 1, values.shape)
        values = np.where(values == 0, scale * SKY_ERROR * error, values)
        values = pad(torch.from_numpy(values).float()[None, None], pads)
        is_found = values < self.max_disp
        if start is not None:  # the iterations only mend a start that is nearly right
            is_found = (4 * F.interpolate(start, scale_factor=4) - values).abs() < 2
            is_found = F.max_pool2d(is_found.float(), 13, 1, 6) > 0
        return {"preds": [torch.where(is_found, values, values / 2)]}

    monkeypatch.setattr(FoundationStereo, "forward", forward)
    monkeypatch.setattr("stereo.inference.network.load_model", LOAD_ONCE)
    return state


def write_pair(folder, scene):
    for side, image in zip(("left", "right"), scene.images, strict=True):
        (folder / side).mkdir(parents=True, exist_ok=True)
        cv2.imwrite(str(folder / side / "a.png"), image[..., ::-1])
    return [folder / side / "a.png" for side in ("left", "right")]


@pytest.fixture
def infer(tmp_path, network):
    """Runs infer.py on a scene, with its calibration, and returns its output."""

    def run(*options, scene=STREET, camera=None, weights=("--checkpoint", "small"), code=0):
        network.scene = scene
        true = {"fx": FOCAL, "baseline": BASELINE, "doffs": getattr(scene, "doffs", 0)}
        (tmp_path / "camera.json").write_text(json.dumps(camera or true))
        words = [*weights, "--no-refine", "--intrinsics", tmp_path / "camera.json"]
        words += ["--out", tmp_path / "out", *options]
        return runs.script("stereo/infer.py", *write_pair(tmp_path, scene), *words, code=code)

    return run


def read_map(out, format="pfm") -> np.ndarray:
    if format == "npz":
        return np.load(out / "a.npz")["disparity"]
    return cv2.imread(str(out / f"a.{format}"), -1) / (256 if format == "png" else 1)


def read_cloud(out) -> tuple[np.ndarray, np.ndarray, tuple[np.ndarray, np.ndarray]]:
    """The points and colours of the cloud, and the rows and columns of their pixels."""
    content = (out / "a.ply").read_bytes().partition(b"end_header\n")[2]
    cloud = np.frombuffer(content, [("place", "<f4", 3), ("colour", "u1", 3)])
    pixels = cloud["place"] / cloud["place"][:, 2:] @ street.intrinsics(WIDTH, ROWS)[:2].T
    assert np.abs(pixels - pixels.round()).max() < 1e-3
    return cloud["place"], cloud["colour"], tuple(pixels.round().astype(int).T[::-1])


def read_preview(out) -> np.ndarray:
    width = round(WIDTH * HEIGHT / ROWS)
    cell = cv2.imread(str(out / "a_disparity.jpg"))[TITLE:, width + 8 :][:HEIGHT, :width, ::-1]
    return cv2.resize(cell, (WIDTH, ROWS), interpolation=cv2.INTER_AREA).astype(int)


def read_labels(folder) -> np.ndarray:
    """0 where there is none."""
    return read_disparity(folder / "left/disparity/a.png", "fsd")


def inside_objects(margin: int) -> np.ndarray:
    return np.any([street.inner(VIEW.ids == it, margin) for it in np.unique(VIEW.ids)], 0)


def between_surfaces(found: np.ndarray, scale: float) -> np.ndarray:
    """Where a disparity is half a pixel of the network's from all true ones nearby."""
    base = 1e4  # makes the relative tolerance an absolute one
    reach = int(np.ceil(1 / scale))
    return street.floating(found + base, STREET.disparity() + base, 0.5 / scale / base, reach)


def warnings_in(said: str) -> list[str]:
    return [line for line in said.splitlines() if "WARNING:" in line and "a: " in line]


# ------------------------------------------------------------------------------ all files


@pytest.mark.expensive
@pytest.mark.parametrize(
    ("format", "options", "scene"),
    [
        ("pfm", (), STREET),
        ("png", ("--z_far", 30, "--remove_invisible", 0), STREET),
        ("npz", ("--hiera", "--max_disp", 32), STREET),
        ("npz", ("--x_offset", 12), Street(doffs=8)),
    ],
    ids=["plain", "png", "hiera", "x_offset"],
)
def test_every_file_is_the_truth(format, options, scene, infer, network, tmp_path):
    network.moved = 12 * ("--x_offset" in options)
    said = infer("--format", format, "--labels", tmp_path / "labels", *options, scene=scene)
    assert not warnings_in(said)
    out = tmp_path / "out"
    written = {path.name for path in out.glob("[!.]*")}
    assert written == {f"a.{format}", "a_disparity.jpg", "a_depth.npy", "a.ply", "tb"}

    true, solid = scene.disparity(), ~VIEW.sky
    error = np.abs(read_map(out, format) - true)
    assert error[solid].max() < (1 / 256 if format == "png" else 1e-4)
    assert error.max() < SKY_ERROR + 1 / 256

    column = np.arange(WIDTH) - true
    is_clear = np.minimum(np.abs(column), np.abs(column - WIDTH + 1)) > SKY_ERROR
    in_right = (column >= 0) & (column <= WIDTH - 1)
    if format == "npz":
        assert np.array_equal(np.load(out / "a.npz")["visible"][is_clear], in_right[is_clear])
    has_depth = in_right | ("--remove_invisible" in options)
    depth = np.load(out / "a_depth.npy")
    expected = np.where(has_depth, VIEW.depth, 0)
    np.testing.assert_allclose(depth[solid & is_clear], expected[solid & is_clear], rtol=1e-3)
    assert ((depth == 0) | (depth > 0.99 * FOCAL * BASELINE / SKY_ERROR))[VIEW.sky].all()

    points, colours, pixels = read_cloud(out)
    np.testing.assert_allclose(points, VIEW.points[pixels], atol=1e-3)
    assert np.array_equal(colours, scene.images[0][pixels])
    in_cloud = np.zeros_like(solid)
    in_cloud[pixels] = True
    is_near = VIEW.depth <= (30 if "--z_far" in options else 10)
    assert np.array_equal(in_cloud[is_clear], (is_near & has_depth)[is_clear])

    expected = colorize(true, *np.percentile(true, (1, 99)))
    assert np.abs(read_preview(out) - expected)[inside_objects(2) & solid].mean() < 6

    # Labels are of the pair as the network has seen it
    labels = read_labels(tmp_path / "labels")
    left, right = (cv2.imread(str(tmp_path / f"labels/{it}/rgb/a.png")) for it in ("left", "right"))
    assert np.array_equal(left[..., ::-1], scene.images[0])
    assert np.array_equal(
        right[:, : WIDTH - network.moved, ::-1], scene.images[1][:, network.moved :]
    )
    assert np.abs(labels - network.moved - true)[solid & (labels > 0)].max() < 2e-3
    match = np.rint(column).astype(int).clip(0, WIDTH - 1)
    in_front = np.take_along_axis(scene.disparity(is_right=True), match, 1) - true
    is_seen = (column > network.moved) & in_right & (np.abs(in_front) < 0.5)
    assert (labels > 0)[solid & is_seen].mean() > 0.99
    assert (in_front > 2).sum() > 300 and not labels[(in_front > 2) & in_right].any()


@pytest.mark.expensive
def test_a_calibration_for_another_size_and_a_given_baseline(infer, tmp_path):
    K = street.intrinsics(2 * WIDTH, 2 * ROWS)
    camera = {"fx": K[0, 0], "cx": K[0, 2], "cy": K[1, 2], "baseline": 0.1}
    infer("--intrinsics_size", 2 * WIDTH, 2 * ROWS, "--baseline", BASELINE, camera=camera)
    points, _, pixels = read_cloud(tmp_path / "out")
    np.testing.assert_allclose(points, VIEW.points[pixels], atol=1e-3)


@pytest.mark.expensive
def test_denoising_keeps_the_dense_surfaces(infer, tmp_path):
    infer("--denoise_cloud", "--denoise_nb_points", 8, "--denoise_radius", 0.03)
    points, _, pixels = read_cloud(tmp_path / "out")
    np.testing.assert_allclose(points, VIEW.points[pixels], atol=1e-3)
    assert set(VIEW.ids[pixels]) == {street.CRATE}  # only its pixels are a centimetre apart


@pytest.mark.expensive
def test_refinement_stays_near_the_truth_on_textured_surfaces(infer, tmp_path):
    infer("--refine")
    error = np.abs(read_map(tmp_path / "out") - STREET.disparity())[~VIEW.sky]
    assert np.median(error) < 0.25 and np.mean(error > 2) < 0.1


@pytest.mark.parametrize("hole", [np.nan, np.inf, -np.inf])
def test_refinement_fills_holes_but_not_an_empty_map(hole):
    true = STREET.disparity()
    holes = np.random.default_rng(0).random(true.shape) < 0.02
    error = np.abs(baselines.refine(*STREET.images, np.where(holes, hole, true)) - true)
    assert np.isfinite(error).all() and np.median(error[holes & ~VIEW.sky]) < 0.25
    assert np.isnan(baselines.refine(*STREET.images, np.full_like(true, hole))).all()


# ------------------------------------------------------------------------------ negative values


@pytest.mark.expensive
@pytest.mark.parametrize("baseline", [0.03, *long_only(0.1)])
def test_swapped_views_are_named_although_the_horizon_has_no_disparity(baseline):
    left, right = with_grain(*(it.image for it in street.pair(400, 225, baseline)[:2]))
    assert not check_pair(left, right)
    (warning,) = check_pair(right, left)
    assert "swapped" in warning


@pytest.mark.parametrize("doffs", [8, 13, 24])  # at 24, only the crate's disparity is positive
def test_converging_cameras_are_told_a_sufficient_offset(doffs):
    (warning,) = check_pair(*Street(doffs).images)
    assert doffs <= int(warning.rpartition("--x_offset ")[2]) <= 1.25 * doffs + 2


@pytest.mark.expensive
@pytest.mark.parametrize("options", [(), ("--x_offset", 2), ("--scale", 1)], ids=str)
def test_negative_disparities_are_found_without_being_asked(options, infer, network, tmp_path):
    scene = Street(doffs=8)
    network.moved = find_points(*scene.images).offset_needed()
    infer(*options, scene=scene)
    assert scene.disparity().min() == -8
    np.testing.assert_allclose(read_map(tmp_path / "out"), scene.disparity(), atol=1e-4)


@pytest.mark.expensive
@pytest.mark.parametrize("refine", ["--no-refine", "--refine"])
def test_negative_disparities_that_no_match_shows_get_no_labels(
    refine, infer, tmp_path, monkeypatch
):
    """Raised to 0 in both views, they would agree as the sky does."""
    monkeypatch.setattr(Points, "offset_needed", lambda _: 0)
    scene = Street(doffs=4)
    infer(refine, "--labels", tmp_path / "labels", scene=scene)
    true, has_label = scene.disparity(), read_labels(tmp_path / "labels") > 0
    assert (true < -1).mean() > 0.3 and has_label[true < -1].mean() == 0
    assert has_label[street.inner(VIEW.moving, 3)].mean() > 0.95
    assert read_map(tmp_path / "out").min() == 0


@pytest.mark.expensive
def test_a_png_is_refused_for_disparities_that_it_cannot_hold(infer, network, tmp_path):
    network.moved = 12
    said = infer("--format", "png", "--x_offset", 12, scene=Street(doffs=8), code=2)
    assert "--format" in said.splitlines()[-1] and not (tmp_path / "out/a.png").exists()


# ------------------------------------------------------------------------------ other scales


@pytest.mark.expensive
@pytest.mark.parametrize("scale", [0.25, 0.9])
def test_scaling_puts_no_points_between_surfaces(scale, infer, network, tmp_path):
    infer("--scale", scale, "--labels", tmp_path / "labels", "--z_far", 100)
    assert network.widths == [round(scale * WIDTH)] * 2
    reach = int(np.ceil(1 / scale))
    found = read_map(tmp_path / "out")
    error = (found - STREET.disparity())[inside_objects(2 * reach) & ~VIEW.sky]
    assert abs(error.mean()) < 0.02 and np.abs(error).max() < 0.4

    labels, depth = read_labels(tmp_path / "labels"), np.load(tmp_path / "out/a_depth.npy")
    points, _, pixels = read_cloud(tmp_path / "out")
    of_cloud = np.full(found.shape, np.nan)
    of_cloud[pixels] = FOCAL * BASELINE / points[:, 2]
    maps = {"disparity": found, "labels": np.where(labels > 0, labels, np.nan), "cloud": of_cloud}
    maps["depth"] = FOCAL * BASELINE / np.where(depth > 0, depth, np.nan)
    counts = {name: between_surfaces(values, scale).sum() for name, values in maps.items()}
    assert counts == dict.fromkeys(maps, 0)


NEAR = Street(near=100)


@pytest.mark.expensive
def test_the_automatic_scale_reaches_a_small_near_object(infer, tmp_path):
    infer(scene=NEAR)
    error = np.abs(read_map(tmp_path / "out") - NEAR.disparity())
    assert np.median(error[NEAR.board]) < 0.01 and np.median(error) < 0.1


@pytest.mark.expensive
def test_a_given_scale_that_misses_a_near_object_is_warned_of(infer):
    (warning,) = warnings_in(infer("--scale", 1, scene=NEAR))
    assert float(warning.rpartition("--scale ")[2]) * NEAR.near < RANGE


@pytest.mark.expensive
@pytest.mark.parametrize("tile", [30, *long_only(20, 45)])
def test_a_repeating_facade_runs_at_full_size_without_a_warning(tile, infer, network, tmp_path):
    said = infer("--get_pc", 0, scene=Facade(tile))
    assert not warnings_in(said) and network.widths == [Facade.size[0]], said
    np.testing.assert_allclose(read_map(tmp_path / "out"), Facade(tile).disparity(), atol=1e-4)


@pytest.mark.expensive
def test_a_noisy_brick_wall_is_scaled_into_the_range(infer, tmp_path):
    said = infer("--get_pc", 0, scene=Bricks())
    assert np.abs(read_map(tmp_path / "out") - Bricks().disparity()).mean() < 0.1
    assert not warnings_in(said)


@pytest.mark.expensive
@pytest.mark.parametrize(("max_disp", "is_short"), [(16, True), (RANGE, False)])
def test_an_onnx_file_is_refused_if_its_range_is_short(max_disp, is_short, infer, tmp_path):
    onnx = pytest.importorskip("onnx")
    make, scene = onnx.helper, Street(doffs=-16)
    true = pad(torch.from_numpy(scene.disparity())[None, None], padding(ROWS, WIDTH)).numpy()
    slot = lambda name, channels: make.make_tensor_value_info(
        name, onnx.TensorProto.FLOAT, [1, channels, *true.shape[2:]]
    )
    node = make.make_node("Constant", [], ["disparity"], value=onnx.numpy_helper.from_array(true))
    slots = [slot("left", 3), slot("right", 3)], [slot("disparity", 1)]
    graph = make.make_graph([node], "exact", *slots)
    model = make.make_model(graph, ir_version=8, opset_imports=[make.make_opsetid("", 17)])
    about = {"size": true.shape[2:], "iters": 1, "max_disp": max_disp}
    make.set_model_props(model, {key: json.dumps(value) for key, value in about.items()})
    onnx.save(model, tmp_path / "exact.onnx")

    exported = {"scene": scene, "weights": ("--onnx", tmp_path / "exact.onnx")}
    assert "--iters" in infer("--iters", 5, **exported, code=2)
    if is_short:
        assert "--scale" in infer(**exported, code=2) and not (tmp_path / "out/a.pfm").exists()
    said = infer(*["--scale", 1] * is_short, **exported)
    np.testing.assert_allclose(read_map(tmp_path / "out"), scene.disparity(), atol=1e-4)
    assert ["range" in line for line in warnings_in(said)] == [True] * is_short, said


# ------------------------------------------------------------------------------ the sky


@pytest.mark.expensive
def test_the_sky_is_far_and_not_unknown_in_the_preview_and_the_labels(infer, tmp_path):
    infer("--labels", tmp_path / "labels")
    sky = read_preview(tmp_path / "out")[street.inner(VIEW.sky, 3)]
    farthest = colorize(np.zeros((1, 1)), 0, 1)[0, 0]
    assert np.percentile(np.abs(sky - farthest).max(-1), 99) < 15
    in_both = street.inner(VIEW.sky & STREET.view(is_right=True).sky)
    labels = read_labels(tmp_path / "labels")[in_both]
    assert (labels > 0).mean() > 0.99 and labels.max() < SKY_ERROR + 2e-3


# ------------------------------------------------------------------------------ eval.py


@pytest.fixture
def evaluate(tmp_path, network):
    def run(*options, scene=STREET):
        network.scene = scene
        write_pair(tmp_path / "data", scene)
        (tmp_path / "data/disparity").mkdir()
        np.save(tmp_path / "data/disparity/a.npy", np.where(VIEW.sky, np.inf, scene.disparity()))
        words = ["--checkpoint", "small", "--no-refine", "--no_check", *options]
        runs.script(
            "stereo/eval.py", "--data", tmp_path / "data", *words, "--out", tmp_path / "a.json"
        )
        result = json.loads((tmp_path / "a.json").read_text())["small"]
        assert result["pixels"] == (~VIEW.sky & (scene.disparity() != 0)).sum()  # 0: no label
        assert result["per_pixel"] == pytest.approx(result["per_image"])
        return result["per_image"]

    return run


@pytest.mark.expensive
@pytest.mark.parametrize(
    ("options", "scene"),
    [((), STREET), (("--hiera",), STREET), (("--x_offset", 12), Street(doffs=8))],
    ids=["plain", "hiera", "x_offset"],
)
def test_the_scores_are_perfect(options, scene, evaluate, network):
    network.moved = 12 * ("--x_offset" in options)
    assert max(evaluate(*options, scene=scene).values()) < 1e-4


def test_half_the_size_costs_only_the_pixels_that_change_sides(evaluate):
    half = STREET.disparity(size=(WIDTH // 2, round(ROWS / 2)))
    enlarged = F.interpolate(
        torch.from_numpy(half)[None, None], (ROWS, WIDTH), mode="nearest-exact"
    )
    errors = np.abs(enlarged[0, 0].numpy() - STREET.disparity())[~VIEW.sky]
    assert evaluate("--scale", 0.5)["bp2"] < 1.05 * 100 * np.mean(errors > 2)


@pytest.mark.expensive
def test_eval_reaches_a_small_near_object_too(evaluate):
    share = NEAR.disparity()[NEAR.board].size / (~VIEW.sky).sum()
    assert evaluate(scene=NEAR)["bp5"] < 100 * share / 2
