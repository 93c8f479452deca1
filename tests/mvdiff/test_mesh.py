"""inference/mesh/ and tools/mesh.py: a mesh from six views."""

import re
import shutil
import sys

import numpy as np
import pytest
import torch
import trimesh
from PIL import Image
from runs import ROOT, run, script

from common.tools import commands
from mvdiff import infer
from mvdiff.inference.inputs import read_input
from mvdiff.inference.mesh import _fit, reconstruct
from mvdiff.inference.mesh._files import write_mesh
from mvdiff.inference.mesh._score import score
from mvdiff.inference.mesh._views import read_views
from mvdiff.nets.camera import AZIMUTHS, VIEWS

TOOL = "mvdiff/tools/mesh.py"
# A slab that is turned by 22.5 degrees, midway between two cameras, and off-centre
EXTENTS = np.array([0.7, 0.5, 0.2])
POSE = trimesh.transformations.rotation_matrix(np.pi / 8, [0, 1, 0])
POSE[:3, 3] = (0.06, 0.1, -0.04)
SLAB = trimesh.creation.box(EXTENTS, POSE)
RED, BLUE = (200, 30, 30), (30, 30, 200)  # its front, and its other faces


def slab_images(azimuth: float, size: int) -> np.ndarray:
    """Normals in the front camera's axes and colours (2, 3, R, R), by exact ray casting."""
    sin, cos = np.sin(np.radians(azimuth)), np.cos(np.radians(azimuth))
    steps = ((np.arange(size) + 0.5) / size - 0.5) * 1.35
    right, up = np.meshgrid(steps, -steps)
    origins = (np.stack([right * cos, up, -right * sin], -1) - POSE[:3, 3]) @ POSE[:3, :3]
    direction = np.array([-sin, 1e-9, -cos]) @ POSE[:3, :3]
    enter = (-np.sign(direction) * EXTENTS / 2 - origins) / direction
    leave = (np.sign(direction) * EXTENTS / 2 - origins) / direction
    local = -np.sign(direction) * np.eye(3)[enter.argmax(-1)]
    colors = np.where(local[..., 2:] > 0, RED, BLUE) / 255
    images = np.stack([(local @ POSE[:3, :3].T + 1) / 2, colors])
    images[:, enter.max(-1) > leave.min(-1)] = 1
    return images.transpose(0, 3, 1, 2)


def write_slab(folder, published=False, domains=("normal", "color"), size=64):
    images = torch.tensor(np.stack([slab_images(angle, size) for angle in AZIMUTHS.values()], 1))
    images = images[[("normal", "color").index(domain) for domain in domains]]
    infer.write_views(folder, infer.to_rgba(images.float(), 1.0), domains, VIEWS, published)
    return folder


def change(folder, pattern, function):
    for path in folder.glob(pattern):
        Image.fromarray(function(np.array(Image.open(path)))).save(path)


@pytest.fixture
def views(tmp_path):
    return write_slab(tmp_path / "slab")


@pytest.fixture
def short(monkeypatch):
    """A few steps, for tests that do not depend on the quality of the fit."""
    monkeypatch.setattr(_fit, "COARSE_STEPS", 3)
    monkeypatch.setattr(_fit, "FINE_STEPS", 2)


@pytest.fixture(scope="module")
def rendered(tmp_path_factory):
    """(mesh file, folder of its renderings) of a cone that is neither centred nor of unit size."""
    here = tmp_path_factory.mktemp("rendered")
    cone = trimesh.creation.cone(2, 5, transform=POSE)
    cone.export(here / "cone.obj")
    words = ["--mesh", here / "cone.obj", "--scenes", 1, "--size", "64x64", "--workers", 1]
    words += ["--seed", 3]  # a pose in which two views show the base
    script("-m", "synth", "mvdiff", here / "data", *words)
    return here / "cone.obj", here / "data" / "con" / "cone_pose000"


# ------------------------------------------------------------------------------ the shape


@pytest.mark.slow  # CI fits a stool to the views of an exact network
def test_the_fit_finds_a_shape_that_the_hull_misses(tmp_path, monkeypatch):
    """Also with shifted views, and in a third of the steps."""
    monkeypatch.setattr(_fit, "COARSE_STEPS", 150)
    monkeypatch.setattr(_fit, "FINE_STEPS", 20)
    views = write_slab(tmp_path, size=128)
    change(views, "*_back.png", lambda pixels: np.roll(pixels, (1, 2), (0, 1)))
    change(views, "*_front_left.png", lambda pixels: np.roll(pixels, -2, 0))
    hull = score(reconstruct(views, hull_only=True), SLAB)
    state = torch.get_rng_state()
    with torch.inference_mode():
        mesh = reconstruct(views)
    assert torch.equal(state, torch.get_rng_state())
    fitted = score(mesh, SLAB)
    assert hull["iou"] < 0.7 and hull["chamfer"] > 0.025
    assert fitted["iou"] > 0.88 and fitted["chamfer"] < 0.01
    assert mesh.is_volume and mesh.body_count == 1

    local = (mesh.vertices - POSE[:3, 3]) @ POSE[:3, :3] / (EXTENTS / 2)
    is_central = (np.abs(local[:, :2]) < 0.6).all(1)
    colors = mesh.visual.vertex_colors[:, :3].astype(int)
    assert np.abs(colors[is_central & (local[:, 2] > 0)] - RED).max() <= 2
    assert np.abs(colors[is_central & (local[:, 2] < 0)] - BLUE).max() <= 2


def test_grid_and_smoothing_follow_the_size():
    tiny, small, usual, large, huge = (_fit._plan(size)[-1] for size in (16, 64, 256, 512, 4096))
    assert (small.cells, usual.cells, large.cells) == (48, 96, 136)
    assert small.smoothness_weight > usual.smoothness_weight
    assert (tiny, huge) == (small, large)


@pytest.mark.slow
def test_the_included_model_gives_one_smooth_piece(tmp_path):
    script("mvdiff/infer.py", "demo/object.png", "--out", tmp_path, "--mesh")
    mesh = trimesh.load_mesh(tmp_path / "object" / "mesh.ply")
    assert mesh.is_volume and mesh.body_count == 1 and mesh.euler_number == 2
    assert np.degrees(np.percentile(mesh.face_adjacency_angles, 99)) < 30


ON_GPU = """
import sys
from mvdiff.inference.mesh import _fit
from mvdiff.tools import mesh

_fit.COARSE_STEPS, _fit.FINE_STEPS = 3, 2
optimize = _fit._optimize
_fit._optimize = lambda grid, *rest: print("on", grid.distances.device) or optimize(grid, *rest)
mesh.main()
"""


@pytest.mark.expensive
def test_a_gpu_gives_the_mesh_of_a_cpu(views, short, tmp_path):
    (tmp_path / "short.py").write_text(f"import sys; sys.path.insert(0, {str(ROOT)!r}){ON_GPU}")
    output = run(tmp_path / "short.py", views, "--out", tmp_path / "gpu.ply", gpu="h100")
    assert output.count("on cuda:0") == 2 and "%|" not in output  # no bar in a pipe
    found, expected = trimesh.load_mesh(tmp_path / "gpu.ply"), reconstruct(views)
    distances, _ = expected.kdtree.query(found.vertices)
    assert found.is_volume and distances.mean() < 1e-3


# ------------------------------------------------------------------------------ folders


def test_published_folders_give_the_same_views(views, tmp_path):
    published = read_views(write_slab(tmp_path / "published", published=True))
    for found, expected in zip(published, read_views(views), strict=True):
        assert np.array_equal(found, expected)


def test_normals_of_renderings_are_rotated_into_the_front_axes(rendered, tmp_path):
    """The cone's base is flat, so it has one normal in all views that show it."""
    _, folder = rendered
    views = read_views(folder)
    x, y, z = -POSE[:3, 2]
    base = np.loadtxt(folder / "000_front_RT.txt")[:, :3] @ [x, -z, y]
    assert ((views.normals @ base > 0.999).sum((1, 2)) > 30).sum() >= 2

    commands.pack(folder.parents[1], tmp_path / "packed")
    packed = read_views(tmp_path / "packed" / "con" / "cone_pose000")
    assert np.array_equal(packed.normals, views.normals)


@pytest.mark.expensive
@pytest.mark.parametrize("domain, words", [("normal", "is grey"), ("color", "silhouettes only")])
def test_views_of_one_domain(domain, words, tmp_path, short, capsys):
    mesh = reconstruct(write_slab(tmp_path, domains=(domain,)))
    assert words in capsys.readouterr().out
    assert mesh.is_volume and np.abs(mesh.bounds - SLAB.bounds).max() < 0.05


def apart(pixels):
    """The object at the right border, where the diagonal views show nothing."""
    moved = np.zeros_like(pixels)
    moved[:, -2:] = pixels[:, 31:33]
    return moved


FAULTS = {
    "no such folder": shutil.rmtree,
    "no views such as rgb_000_front.png": lambda f: [path.unlink() for path in f.iterdir()],
    "missing normals_000_left.png": lambda f: (f / "normals_000_left.png").unlink(),
    "rgb_000_back.png": lambda f: (f / "rgb_000_back.png").write_bytes(b"text"),
    "000_back.png: the mask is empty": lambda f: change(f, "*_back.png", np.zeros_like),
    "covers the whole image": lambda f: change(f, "*.png", lambda x: x[..., :3]),
    "rgb_000_back.png: 32 x 32": lambda f: change(f, "rgb*_back.png", lambda x: x[::2, ::2]),
    "must be square": lambda f: change(f, "*.png", lambda x: x[:60]),
    "slab: no point lies inside": lambda f: change(f, "*_front.png", apart),
}


@pytest.mark.parametrize("words", FAULTS)
def test_faulty_views_get_one_line(words, views, tmp_path):
    FAULTS[words](views)
    output = script(TOOL, views, "--out", tmp_path / "mesh.ply", code=2)
    assert output.splitlines()[-1].startswith("error: ") and words in output.splitlines()[-1]
    assert not (tmp_path / "mesh.ply").exists()


def test_other_stored_cameras_are_refused(rendered, tmp_path):
    folder = shutil.copytree(rendered[1], tmp_path / "other")
    shutil.copy(folder / "000_right_RT.txt", folder / "000_front_right_RT.txt")
    with pytest.raises(ValueError, match=r"front_right_RT\.txt: .* 45 degrees"):
        read_views(folder)


# ------------------------------------------------------------------------------ files and scores


@pytest.mark.expensive
@pytest.mark.parametrize("suffix, red", [("ply", RED), ("OBJ", RED), ("glb", (147, 3, 3))])
def test_files_keep_shape_and_colours(suffix, red, views, tmp_path):
    """glTF's vertex colours are linear, and its default material is metallic."""
    mesh = reconstruct(views, hull_only=True)
    mesh.visual.vertex_colors = RED
    write_mesh(tmp_path / "new" / f"mesh.{suffix}", mesh)
    found = trimesh.load_mesh(tmp_path / "new" / f"mesh.{suffix}")
    assert found.is_volume and np.allclose(found.triangles, mesh.triangles, atol=1e-6)
    if suffix == "glb":
        material = found.visual.material
        assert (material.metallicFactor, material.roughnessFactor) == (0, 1)
        found = trimesh.load_mesh(tmp_path / "new" / "mesh.glb", skip_materials=True)
    assert (found.visual.vertex_colors[:, :3] == red).all()


@pytest.mark.expensive
def test_scores_of_known_shapes(capsys):
    ball = trimesh.creation.icosphere(3, radius=2)
    smaller = trimesh.creation.icosphere(3, radius=1.9)
    assert score(smaller, ball) == pytest.approx({"chamfer": 0.025, "iou": 0.95**3}, abs=0.003)
    cube = trimesh.creation.box()
    overlapping = cube + cube.copy().apply_translation((0.2, 0, 0))
    assert score(cube, overlapping)["iou"] == pytest.approx(1 / 1.2, abs=0.01)
    assert not capsys.readouterr().out
    cube.update_faces(cube.face_normals[:, 0] < 0.5)
    score(overlapping.apply_translation((0.2, 0, 0)), cube)
    output = capsys.readouterr().out
    assert "not a closed surface" in output and "bounding boxes" in output


@pytest.mark.expensive
def test_the_truth_of_a_rendered_object(rendered, tmp_path):
    file, folder = rendered
    words = [TOOL, folder, "--out", tmp_path / "cone.glb", "--hull", "--truth", file]
    output = script(*words, "--truth_up", "y", "--turntable", tmp_path / "cone.png")
    chamfer, iou = re.search(r"Chamfer distance (\S+), volume IoU (\S+)", output).groups()
    assert float(chamfer) < 0.03 and float(iou) > 0.7 and "WARNING" not in output
    assert np.array(Image.open(tmp_path / "cone.png")).std() > 10


@pytest.mark.parametrize(
    "options, words",
    [
        ("--out {}/mesh.stl", "must end in one of .ply, .glb, .obj"),
        ("--turntable {}/a.txt", "specify a .png or .jpg"),
        ("--truth_up y", "requires --truth"),
        ("--truth {}/none.ply", "no such mesh file"),
        ("--truth {}/damaged.ply", "cannot be read as a mesh"),
        ("--truth {}/points.ply", "no triangles"),
        ("--truth {}/mesh.ply", "would be overwritten, but is an input"),
        ("--truth {}/slab.ply --truth_up y", "only for rendered objects"),
    ],
)
def test_wrong_options_are_refused_before_the_fit(options, words, views, tmp_path):
    (tmp_path / "damaged.ply").write_text("text")
    trimesh.PointCloud(SLAB.vertices).export(tmp_path / "points.ply")
    SLAB.export(tmp_path / "slab.ply")
    SLAB.export(tmp_path / "mesh.ply")
    options = options.format(tmp_path).split()
    output = script(TOOL, views, "--out", tmp_path / "mesh.ply", *options, code=2)
    assert len(output.splitlines()) == 1 and words in output


# ------------------------------------------------------------------------------ infer.py


INFER = ["mvdiff/infer.py", "demo/object.png", "--checkpoint", "small", "--steps", 1, "--out"]


@pytest.mark.expensive
def test_infer_writes_a_mesh_and_a_turntable(tmp_path, short):
    script(*INFER, tmp_path, "--mesh", "--published")
    (folder,) = tmp_path.glob("cropsize-*/object")
    assert trimesh.load_mesh(folder / "mesh.ply").is_volume
    assert np.array(Image.open(folder / "turntable.png")).std() > 10


def test_infer_refuses_a_model_with_other_cameras(tmp_path, monkeypatch):
    monkeypatch.setattr("mvdiff.nets.camera.view_names", lambda count: VIEWS[:4])
    assert "views, but this model has 4" in script(*INFER, tmp_path / "out", "--mesh", code=2)
    assert not (tmp_path / "out").exists()


@pytest.mark.expensive
def test_a_failed_mesh_does_not_stop_the_other_images(tmp_path, monkeypatch):
    white = lambda _, latents: torch.ones(*latents.shape[:3], 3, 64, 64)
    monkeypatch.setattr("mvdiff.model.Frozen.decode", white)
    shutil.copy(ROOT / "demo" / "object.png", tmp_path / "other.png")
    output = script(*INFER, tmp_path, "--mesh", "--image", tmp_path / "other.png", code=2)
    assert "2 of 2 images" in output and output.count("the mask is empty") == 2


@pytest.mark.parametrize("words", [[*INFER, "{}", "--mesh"], [TOOL, "none", "--out", "{}/a.ply"]])
def test_missing_packages_are_named_before_any_work(words, tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "skimage", None)
    output = script(*(str(word).format(tmp_path) for word in words), code=2)
    assert output.startswith("error: ") and "pip install scikit-image" in output
    assert len(output.splitlines()) == 1 and not list(tmp_path.iterdir())


@pytest.mark.expensive
def test_infer_ignores_no_option(tmp_path):
    """--crop_inclusive acts beside --published too. --crop_size 0 means the default."""
    image = ROOT / "demo" / "object.png"
    read = lambda **options: read_input(image, 64, 32, 1.0, 48, **options)["condition"]
    inclusive = read(published=True, crop_inclusive=True)
    assert np.abs(inclusive - read()).max() < 0.05 < np.abs(inclusive - read(published=True)).max()
    script(*INFER, tmp_path / "a", "--published")
    script(*INFER, tmp_path / "b", "--published", "--crop_inclusive")
    cut, kept = (path.read_bytes() for path in tmp_path.rglob("grid.png"))
    assert cut != kept
    script(*INFER, tmp_path / "c", "--published", "--crop_size", 0)
    unset, zero = (next((tmp_path / name).rglob("grid.png")).read_bytes() for name in "ac")
    assert zero == unset
