"""`eval.py --benchmark` on tiny sets in the layout of each download.

The networks are replaced by functions with a known error. pi3: test_benchmarks_pi3.py.
test_official_scores.py compares the scores with those of the official programs.
"""

import csv
import json
import pickle
import re
import sys
from types import SimpleNamespace

import numpy as np
import pytest
import torch
import torchvision
from repetitions import long_only, one_of
from runs import ROOT, call, readme_commands, run, run_small
from stereo_trees import put

from common import config
from common.images import write_image
from common.tools.results import Benchmark, read_protocols
from lbm import eval as lbm
from lbm.readers import load_pickle
from moge import eval as moge
from moge.augment import evaluation_sample
from moge.metrics import compute_metrics, fov_x
from moge.readers import write_instance, write_segmentation
from moge.training import validation as moge_validation
from mvdiff import eval as mvdiff
from mvdiff.inference.perceptual import load_lpips
from stereo import eval as stereo
from stereo.codec import encode_pfm
from stereo.inference import network

COMMANDS = readme_commands(ROOT / "docs" / "benchmarks.md")


@pytest.fixture
def evaluate(tmp_path, capsys):
    def evaluate(module, name, data, *words) -> tuple[dict, str]:
        """The result file and the screen of a benchmark."""
        out = tmp_path / "scores.json"
        words = ["--benchmark", name, "--data", data, "--checkpoint", "small", *words]
        assert call(module.main, *words, "--out", out) == 0
        return json.loads(out.read_text()), capsys.readouterr().out

    return evaluate


def forbidden(*arguments, **options):
    raise AssertionError("a benchmark's ground truth is not checked")


# ------------------------------------------------------------------------------ lbm

TAPVID = {  # file, videos, memory, published AJ
    "davis": ("tapvid_davis.pkl", 30, 20, "65.1"),
    "kinetics": ("0000_of_0010.pkl", 1144, 36, "53.4"),
    "robotap": ("robotap_split0.pkl", 265, 60, "61.4"),
}


def write_tapvid(path, counts=(1, 3)):
    """Videos of 4 frames with so many points, which stand still and appear in frame 1."""
    videos = {}
    for number, count in enumerate(counts):
        occluded = np.zeros((count, 4), bool)
        occluded[:, 0] = True
        video = np.zeros((4, 20, 30, 3), np.uint8)
        points = np.full((count, 4, 2), 0.25, np.float32)
        videos[f"video{number}"] = {"video": video, "points": points, "occluded": occluded}
    path.write_bytes(pickle.dumps(list(videos.values()) if "_of_" in path.name else videos))


@pytest.mark.parametrize("name", TAPVID)
def test_lbm_settings_and_report(name, tmp_path, evaluate, monkeypatch):
    file, count, memory, published = TAPVID[name]
    write_tapvid(tmp_path / file)

    def tracker(model, device, dtype, chunk, spatial_penalty, refined):
        assert (model.memory_size, dtype, refined) == (memory, None, False)
        assert model.transformer.visibility_threshold == 0.8

        def track(video, queries):
            assert video.shape == (4, 256, 256, 3) and (queries == [1, 64, 64]).all()
            tracks = np.full((4, len(queries), 2), 64.0)
            return tracks, np.ones(tracks.shape[:2], bool)

        return track

    monkeypatch.setattr(lbm, "tracker", tracker)
    monkeypatch.setattr(lbm, "check", forbidden)
    content, screen = evaluate(lbm, name, tmp_path)
    scores = content["benchmark"]["scores"]["this run"]
    assert scores == pytest.approx({"aj": 100, "delta_avg": 100, "oa": 100})
    incomplete = f"incomplete download: 2 of {count} videos"
    assert content["benchmark"]["deviations"] == [incomplete]
    assert screen.startswith(f"WARNING: {incomplete}")
    assert screen.endswith(f"NOT COMPARABLE: {incomplete}\n")
    assert ["aj", "100", published] in [line.split() for line in screen.splitlines()]
    assert "published: --checkpoint official, in arXiv 2509.16527" in screen


@pytest.mark.parametrize(
    "found, notes, deviations", [(1144, 1, 0), (1131, 2, 0), (1189, 2, 0), (1035, 1, 1)]
)
def test_kinetics_may_lack_some_clips_but_no_file(found, notes, deviations):
    options = read_protocols(lbm.BENCHMARKS)["kinetics"].options
    benchmark = Benchmark(lbm.BENCHMARKS, SimpleNamespace(benchmark="kinetics", **options))
    benchmark.check_count(found)
    assert (len(benchmark.notes), len(benchmark.deviations)) == (notes, deviations)


@pytest.mark.parametrize("protocol", [3, 4, 5])
def test_robotap_has_arrays_of_mediapy(protocol, tmp_path, monkeypatch):
    kind = type("_VideoArray", (np.ndarray,), {"__module__": "mediapy"})
    video = np.arange(24, dtype=np.uint8).reshape(2, 2, 2, 3)
    with monkeypatch.context() as patch:
        patch.setitem(sys.modules, "mediapy", SimpleNamespace(_VideoArray=kind))
        (tmp_path / "split.pkl").write_bytes(pickle.dumps({"video": video.view(kind)}, protocol))
    assert np.array_equal(load_pickle(tmp_path / "split.pkl")["video"], video)


@pytest.mark.expensive
def test_typed_options_count_and_are_reported(tmp_path, evaluate):
    """With the real network."""
    write_tapvid(tmp_path / "tapvid_davis.pkl", [1] * 30)
    content, screen = evaluate(lbm, "DAVIS", tmp_path, "--limit", 1, "--refine", "--amp", "off")
    deviations = [
        "--refine is on; in the protocol it is off",
        "--limit is 1; in the protocol it is not set",
    ]
    assert content["benchmark"]["deviations"] == deviations
    assert "TAP-Vid DAVIS: 1 of 30 videos" in screen and content["small"]["refined"] is True


@pytest.mark.parametrize(
    "words, refined", [([], True), (["--benchmark", "davis", "--checkpoint", "base"], False)]
)
def test_lbm_says_whether_base_was_refined(words, refined, tmp_path, monkeypatch):
    write_tapvid(tmp_path / "tapvid_davis.pkl")
    monkeypatch.setattr(lbm, "tracker", lambda *arguments: lbm.baselines.still)
    out = tmp_path / "scores.csv"
    assert call(lbm.main, "--data", tmp_path, "--no_check", "--out", out, *words) == 0
    row = next(csv.DictReader(out.read_text().splitlines()))
    assert row["refined"] == str(refined)
    assert row.get("deviations") == ("incomplete download: 2 of 30 videos" if words else None)


# ------------------------------------------------------------------------------ stereo


def write_middlebury(folder, height):
    """Disparity 10, in the first row unknown; the left quarter is occluded."""
    image = np.zeros((height, 32, 3), np.uint8)
    truth = np.full((height, 32), 10, np.float32)
    truth[0] = np.inf
    mask = np.full((height, 32), 255, np.uint8)
    mask[:, :8] = 128
    files = {"im0.png": image, "im1.png": image, "mask0nocc.png": mask}
    for name, content in (files | {"disp0GT.pfm": encode_pfm(truth)}).items():
        put(folder / name, content)


def write_kitti(root, folders, number, height, disparity):
    left, right, every, seen = (
        root / "training" / name / f"{number:06d}_10.png" for name in folders
    )
    truth = np.full((height, 128), 256 * disparity, np.uint16)
    truth[0] = 0
    put(left, np.zeros((height, 128, 3), np.uint8))
    put(right, np.zeros((height, 128, 3), np.uint8))
    put(every, truth)
    truth[:, :8] = 0
    put(seen, truth)


@pytest.fixture
def pairs(tmp_path):
    """All four downloads, with pairs of 10 and of 30 known rows. Both KITTIs share a folder."""
    for number, height in enumerate((11, 31)):
        for size in "QHF":
            write_middlebury(tmp_path / f"middlebury/MiddEval3/training{size}/s{number}", height)
        write_middlebury(tmp_path / f"eth3d/s{number}", height)
        folders = ("colored_0", "colored_1", "disp_occ", "disp_noc")
        write_kitti(tmp_path / "kitti", folders, number, height, 10)
        folders = ("image_2", "image_3", "disp_occ_0", "disp_noc_0")
        write_kitti(tmp_path / "kitti", folders, number, height, 100)
    return tmp_path


def predict_constant(monkeypatch):
    def match(model, left, right, iters, coarse_to_fine, scale, dtype):
        assert (model.max_disp, iters, coarse_to_fine, scale) == (416, 32, False, 1)
        return np.full(left.shape[:2], 10, np.float32)

    monkeypatch.setattr(network, "match", match)
    monkeypatch.setattr(stereo, "check_pairs", forbidden)
    monkeypatch.setattr(network, "free_memory", lambda device: 1)  # no reason to shrink


@pytest.mark.parametrize(
    "name, count", [("middlebury", 15), ("eth3d", 27), ("kitti12", 194), ("kitti15", 200)]
)
def test_stereo_settings_and_report(name, count, pairs, evaluate, monkeypatch):
    predict_constant(monkeypatch)
    content, screen = evaluate(stereo, name, pairs / name.rstrip("125"))
    assert content["small"]["per_image"]["epe"] == (90 if name == "kitti15" else 0)  # which KITTI
    assert content["benchmark"]["deviations"] == [f"incomplete download: 2 of {count} pairs"]
    assert content["benchmark"]["options"]["amp"] == "fp16" and not content["small"]["refined"]
    assert "published: --checkpoint 23-51-11/model_best_bp2.pth" in screen
    assert ("the protocol uses fp16" in screen) != torch.cuda.is_available()
    if name == "middlebury":
        names = [row["pair"] for row in content["small"]["per_pair"]]
        assert names == ["MiddEval3/trainingH/s0", "MiddEval3/trainingH/s1"]


@pytest.mark.expensive
def test_stereo_with_all_pairs_other_sizes_or_no_masks(tmp_path, evaluate, monkeypatch):
    predict_constant(monkeypatch)
    for number in range(15):
        write_middlebury(tmp_path / f"trainingH/s{number}", 11)
    _, screen = evaluate(stereo, "middlebury", tmp_path / "trainingH")
    assert "15 of 15 pairs" in screen and "WARNING" not in screen and "COMPARABLE" not in screen
    write_middlebury(tmp_path / "trainingH/mine", 11)
    (tmp_path / "trainingH/mine/mask0nocc.png").unlink()
    _, screen = evaluate(stereo, "middlebury", tmp_path / "trainingH")
    assert "has 16 pairs, but the benchmark has only 15" in screen and "15 of 16 masks" in screen
    write_middlebury(tmp_path / "trainingQ/s0", 11)
    with pytest.raises(ValueError, match="no 'middlebury' pair outside trainingQ and trainingF"):
        evaluate(stereo, "middlebury", tmp_path / "trainingQ")


def test_stereo_says_that_it_shrinks_and_refines(tmp_path, monkeypatch, capsys):
    write_middlebury(tmp_path / "s0", 100)
    monkeypatch.setattr(network, "free_memory", lambda device: 1)
    monkeypatch.setattr(network, "match", lambda model, left, *rest: np.ones(left.shape[:2], "f"))
    monkeypatch.setattr(stereo.baselines, "refine", lambda left, right, disparity: disparity)
    assert call(stereo.main, "--data", tmp_path, "--no_check", "--out", tmp_path / "a.json") == 0
    screen = capsys.readouterr().out
    assert "do not fit in memory: running at scale 0.63" in screen
    assert "papers report" not in screen and "base is refined with OpenCV" in screen
    assert json.loads((tmp_path / "a.json").read_text())["base"]["refined"] is True


# ------------------------------------------------------------------------------ moge

MOGE = read_protocols(moge.BENCHMARKS)
SMALL = ("--width", 12, "--height", 9)  # the exact alignments are slow on all 64 x 64 samples
CAMERA = np.array([[1, 0, 0.5], [0, 4 / 3, 0.5], [0, 0, 1]])


def write_moge(folder, count=1):
    """Images of a slanted wall, all of it one segment."""
    names = [f"scene/{number}" for number in range(count)]
    for name in names:
        (folder / name).mkdir(parents=True)
        depth = np.tile(np.linspace(2, 3, 12, dtype=np.float32), (9, 1))
        write_instance(folder / name, np.zeros((9, 12, 3), np.uint8), depth, CAMERA)
        ids = np.ones((9, 12), np.uint8)
        write_segmentation(folder / name / "segmentation.png", ids, {"wall": 1})
    (folder / ".index.txt").write_text("\n".join(names))


def predict_scaled(monkeypatch, factors: dict[str, float]) -> list[dict]:
    """The prediction is the ground truth times the factor of its set, and the field of view 2
    degrees too wide. Returns the list that the samples are put into.
    """
    samples = []
    read = moge_validation.read_sample

    def read_sample(entry, image, rng):
        samples.append(read(entry, image, rng) | {"set": entry["name"]})
        return samples[-1]

    def predictor(model, **options):
        assert (options["resolution_level"], options["dtype"]) == (9, None)

        def predict(image, intrinsics):
            assert intrinsics is None
            truth = samples[-1]
            factor = factors.get(truth["set"], 1.0)
            camera = truth["intrinsics"].clone()
            camera[0, 0] = 0.5 / np.tan(np.radians(fov_x(camera) + 2) / 2)
            scaled = {f"{kind}_metric": factor * truth[kind] for kind in ("points", "depth")}
            return scaled | {"intrinsics": camera}

        return predict

    monkeypatch.setattr(moge_validation, "read_sample", read_sample)
    monkeypatch.setattr(moge, "predictor", predictor)
    monkeypatch.setattr(moge_validation, "check_set", forbidden)
    monkeypatch.setattr("moge.inference.network.load_model", lambda *arguments: None)
    return samples


@pytest.fixture(scope="module")
def ten_sets(tmp_path_factory):
    root = tmp_path_factory.mktemp("eval")
    for name in MOGE["moge2"].sets:
        write_moge(root / name, count=2 if name == "KITTI" else 1)
    return root


@pytest.mark.expensive
@pytest.mark.parametrize("name", one_of(MOGE, "moge2", "fov"))
def test_moge(name, ten_sets, evaluate, monkeypatch):
    """Depth is 30 % too large in KITTI and 10 % in HAMMER, and exact in the others."""
    samples = predict_scaled(monkeypatch, {"KITTI": 1.3, "HAMMER": 1.1})
    content, _ = evaluate(moge, name, ten_sets, *SMALL)
    sets = {"moge1": 8, "moge2": 10, "fov": 3}.get(name, 1)
    assert len({sample["set"] for sample in samples}) == sets
    assert sets > 1 or samples[0]["set"].lower() == name
    scores = list(content["results"].values())[-1]["small"]
    metric = {"kitti": 0.3, "hammer": 0.1, "moge1": 0.3 / 6, "moge2": (0.3 + 0.1) / 7}
    if name in ("gso", "sintel", "spring"):  # they have no unit
        assert "depth_metric.rel" not in scores
    else:
        assert scores["depth_metric.rel"] == pytest.approx(metric.get(name, 0), abs=1e-5)
    for kind in ("points_scale_invariant", "points_affine_invariant", "depth_scale_invariant"):
        assert scores[f"{kind}.rel"] < 1e-4 and scores[f"{kind}.delta1"] == 1
    compared = content["benchmark"]["scores"]["this run"]
    for entry in content["benchmark"]["published"].values():
        assert entry["scores"].keys() <= compared.keys()
    if name == "moge2":
        assert compared["depth_metric.delta1"] == pytest.approx(100 * 6 / 7)
    if name == "fov":
        assert list(compared.values()) == pytest.approx([2, 2, 2], abs=1e-3)
        assert all(sample["intrinsics"][0, 0] > 1 for sample in samples)  # cropped


def test_moge_views_are_those_of_the_published_config(ten_sets):
    args = SimpleNamespace(**MOGE["moge2"].options, benchmark="moge2", data=ten_sets)
    args.segmentation = args.sharp = False
    sets = moge.open_benchmark(moge.Benchmark(moge.BENCHMARKS, args))
    published = config.read(ROOT / "moge/configs/eval.json")
    assert [entry["name"] for entry in sets] == list(published)
    for entry in sets:
        expected = moge_validation.KEYS | published[entry["name"]]
        expected |= {"negative_depth_passes": True, "center_augmentation": 0}
        keys = moge_validation.KEYS.keys() - {"name", "path"}
        assert all(entry[key] == expected[key] for key in keys)
    assert moge_validation.read_sample(sets[3], "scene/0")["image"].shape == (480, 640, 3)


def test_the_first_command_of_the_manual(ten_sets, tmp_path):
    """With a real network."""
    paths = {"data/eval": ten_sets, "vitl-plain": "small", "scores.json": tmp_path / "scores.json"}
    screen = run_small(COMMANDS[0], SMALL, paths)
    assert re.search(r"^points_affine_invariant.rel +[\d.]+ +3.61 +3.65$", screen, re.M)
    assert len(COMMANDS) == 2  # the other renders the fixture `gso`


@pytest.mark.expensive
def test_moge_counts_sets_and_images(tmp_path, evaluate, monkeypatch):
    predict_scaled(monkeypatch, {})
    write_moge(tmp_path / "iBims-1", count=3)
    (tmp_path / "iBims-1/scene/2/segmentation.png").unlink()
    write_moge(tmp_path / "GSO", count=3)
    (tmp_path / "GSO/scene/1/depth.png").unlink()
    (tmp_path / "GSO/scene/2/image.jpg").write_bytes(b"cut")
    with pytest.raises(ValueError, match=r"GSO/scene/2/image\.jpg"):
        evaluate(moge, "moge1", tmp_path, *SMALL)
    content = json.loads((tmp_path / "scores.json").read_text())
    assert content["benchmark"]["deviations"][2:] == [
        "incomplete download: 2 of 8 data sets (no NYUv2, KITTI, ETH3D, Sintel, DDAD, DIODE)",
        "incomplete download: 2 of 100 images of iBims-1",
        "incomplete download: 2 of 3 images of GSO",
        "1 of 4 images could not be evaluated",
    ]
    _, screen = evaluate(moge, "ibims-1", tmp_path / "iBims-1", *SMALL)
    assert "iBims-1: 2 of 100 images" in screen and "--checkpoint vitl-plain" in screen
    with pytest.raises(FileNotFoundError, match=r"NYUv2/\.index\.txt not found"):
        evaluate(moge, "nyuv2", tmp_path)


def test_negative_depth_passes_only_in_the_official_metric():
    mask = torch.zeros(64, 64, dtype=torch.bool)
    mask[0, :4] = True
    truth = {"depth": torch.ones(64, 64), "points": torch.ones(64, 64, 3), "is_metric": True}
    truth |= {"depth_mask": mask, "has_sharp_boundary": False}
    pred = {"depth_metric": torch.tensor([1.0, 1.0, 2.0, -1.0]).repeat(64, 16)}
    assert compute_metrics(pred, truth)["depth_metric"]["delta1"] == 0.5
    official = truth | {"negative_depth_passes": True}
    assert compute_metrics(pred, official)["depth_metric"]["delta1"] == 0.75


def test_crops_of_the_paper_are_centred():
    image = np.zeros((61, 81, 3), np.uint8)
    image[27:34, 37:44] = 255
    instance = {"image": image, "depth": np.ones((61, 81), np.float32)}
    instance["intrinsics"] = CAMERA.astype(np.float32)

    def offset(seed, **options):
        crop = evaluation_sample(instance, 81, 61, rng=np.random.default_rng(seed), **options)
        return np.abs(np.argwhere(crop["image"][..., 0] > 127).mean(0) - (30, 40)).max()

    assert max(offset(seed, center_augmentation=0) for seed in range(4)) < 1
    assert max(offset(seed) for seed in range(4)) > 3


# ------------------------------------------------------------------------------ mvdiff

TETRAHEDRON = "v 0 0 0\nv 1 0 0\nv 0 1 0\nv 0 0 1\nvt 0 0\n"
TETRAHEDRON += "f 1/1 3/1 2/1\nf 1/1 2/1 4/1\nf 1/1 4/1 3/1\nf 2/1 3/1 4/1\n"


@pytest.fixture(scope="module")
def gso(tmp_path_factory):
    """A mesh as in gso-eval-meshes.zip, rendered by the manual's command."""
    root = tmp_path_factory.mktemp("gso")
    folder = root / "gso/bell/meshes"
    folder.mkdir(parents=True)
    (folder / "model.obj").write_text(f"mtllib model.mtl\nusemtl paint\n{TETRAHEDRON}")
    (folder / "model.mtl").write_text("newmtl paint\nmap_Kd texture.png\n")
    write_image(folder / "texture.png", np.full((4, 4, 3), 128, np.uint8))
    run_small(COMMANDS[-1], [], {"data/gso": root / "views", "gso/*/meshes": folder})
    return root / "views"


@pytest.fixture
def random_vgg(monkeypatch):
    """VGG-16 with random weights instead of the download."""
    vgg = torchvision.models.vgg
    features = lambda **options: SimpleNamespace(features=vgg.make_layers(vgg.cfgs["D"]))
    monkeypatch.setattr(torchvision.models, "vgg16", features)


def sample_with_error(monkeypatch, side=256):
    """Exact views with guidance 1; with guidance 3 every value is off by 0.1."""

    def sampler(unet, frozen, steps, guidance, eta, dtype):
        assert (steps, eta) == (50, 1)

        def generate(batch):
            truth = (batch["targets"] / 2 + 0.5).clamp(0, 1)
            assert truth.shape == (1, 2, 6, 3, side, side)
            return truth if guidance == 1 else torch.where(truth > 0.5, truth - 0.1, truth + 0.1)

        return generate

    monkeypatch.setattr(mvdiff, "sampler", sampler)
    monkeypatch.setattr(mvdiff.MultiViewDataset, "check", forbidden)


@pytest.mark.expensive
def test_mvdiff_without_the_package_for_lpips(gso, evaluate, monkeypatch):
    sample_with_error(monkeypatch)
    monkeypatch.setitem(sys.modules, "lpips", None)
    content, screen = evaluate(mvdiff, "gso", gso)
    exact, wrong = content["benchmark"]["scores"].values()
    assert exact == pytest.approx({"psnr": 100, "ssim": 1})
    assert wrong["psnr"] == pytest.approx(20, abs=1e-4)  # -10 log10(0.1 ** 2)
    missing = "LPIPS needs an optional package: pip install lpips"
    assert content["benchmark"]["deviations"] == [missing, "incomplete download: 1 of 30 objects"]
    assert "cannot be compared with the published ones" in screen and "(second hand)" in screen
    for text in (" ".join(screen.split()), " ".join(content["benchmark"]["notes"])):
        assert "cannot be compared with the published" in text and "object size" in text
    with pytest.raises(ValueError, match=missing):
        call(mvdiff.main, "--checkpoint", "small", "--data", gso, "--lpips")


@pytest.mark.expensive
def test_mvdiff_with_lpips(gso, evaluate, monkeypatch, random_vgg):
    sample_with_error(monkeypatch, side=16)
    content, _ = evaluate(mvdiff, "gso", gso, "--resolution", 16)
    exact, wrong = content["benchmark"]["scores"].values()
    assert exact["lpips"] == 0 < wrong["lpips"]


def test_lpips_takes_images_from_0_to_1(random_vgg, monkeypatch):
    import lpips

    network = lpips.LPIPS(net="vgg", pretrained=False, verbose=False)
    monkeypatch.setattr(lpips, "LPIPS", lambda **options: network)
    images, truth = torch.rand(2, 3, 3, 16, 16)
    found = load_lpips(torch.device("cpu"))(images, truth)
    expected = network(2 * images - 1, 2 * truth - 1)
    torch.testing.assert_close(found, expected.flatten(), rtol=1e-4, atol=0)
    sums = [layer.model[1].weight.double().sum().item() for layer in network.lins]
    # Of the package's file, as PyTorch 2.14 loads it
    assert sums == pytest.approx([6.9259917, 8.8583340, 17.515006, 51.521323, 47.034854], rel=1e-7)


def test_lpips_names_the_file_that_it_cannot_download(monkeypatch):
    def offline(**options):
        raise OSError("no network")

    monkeypatch.setattr(torchvision.models, "vgg16", offline)
    with pytest.raises(ValueError, match=r"no network.*vgg16-397923af\.pth into"):
        load_lpips(torch.device("cpu"))


# ------------------------------------------------------------------------------ on a GPU

WITH_RANDOM_VGG = """
import runpy, sys, types, torch, torchvision
from torchvision.models.vgg import cfgs, make_layers

torch.manual_seed(0)
torchvision.models.vgg16 = lambda **_: types.SimpleNamespace(features=make_layers(cfgs["D"]))
sys.argv.pop(0)
runpy.run_path(sys.argv[0], run_name="__main__")
"""


@pytest.mark.expensive
@pytest.mark.parametrize("system", ["mvdiff", *long_only("lbm", "stereo", "moge")])
def test_on_the_pretended_gpu(system, pairs, ten_sets, gso, tmp_path):
    write_tapvid(tmp_path / "tapvid_davis.pkl")
    (tmp_path / "start.py").write_text(WITH_RANDOM_VGG)
    name, data, *words = {
        "lbm": ("davis", tmp_path),
        "stereo": ("eth3d", pairs / "eth3d", "--iters", 2),
        "moge": ("ibims-1", ten_sets, *SMALL),
        "mvdiff": ("gso", gso, "--resolution", 32, "--steps", 1, "--guidance", 1),
    }[system]
    out = tmp_path / "scores.json"
    words += ["--benchmark", name, "--data", data, "--checkpoint", "small", "--out", out]
    screen = run(tmp_path / "start.py", f"{system}/eval.py", *words, gpu="h100")
    scores, *_ = json.loads(out.read_text())["benchmark"]["scores"].values()
    assert scores and np.isfinite(list(scores.values())).all() and "Without CUDA" not in screen
    assert system != "mvdiff" or scores["lpips"] > 0
