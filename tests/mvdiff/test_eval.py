"""eval.py: scores and their standard errors, the benchmark, and what cannot be scored."""

import re
import shutil
import sys
from types import SimpleNamespace

import numpy as np
import pytest
import torch
import torchvision
from evaluations import forbidden
from evaluations import run_benchmark as run_benchmark
from evaluations import run_eval as run_eval
from mvdiff_runs import refused, small
from mvdiff_runs import renders as renders
from mvdiff_runs import trained as trained
from PIL import Image
from runs import ROOT, call, generated, readme_commands, run_small, script

from common.images import write_image
from mvdiff import eval as evaluation
from mvdiff.eval import table
from mvdiff.inference.perceptual import load_lpips
from mvdiff.metrics import foreground, mask_iou
from mvdiff.readers import spread_over_meshes
from mvdiff.training.validation import summary

COMMANDS = readme_commands(ROOT / "docs" / "benchmarks.md")
TETRAHEDRON = "v 0 0 0\nv 1 0 0\nv 0 1 0\nv 0 0 1\nvt 0 0\n"
TETRAHEDRON += "f 1/1 3/1 2/1\nf 1/1 2/1 4/1\nf 1/1 4/1 3/1\nf 2/1 3/1 4/1\n"


def test_samples_of_one_source_count_as_one():
    rows = [{"object": f"{'ab'[n % 2]}_pose{n}", "psnr": 20 + 2 * (n % 2)} for n in range(10)]
    assert summary(rows)["error"]["psnr"] == pytest.approx(1)
    assert spread_over_meshes(["a_pose0", "a_pose1", "b_pose0", "b_pose1", "c"]) == [0, 2, 4, 1, 3]


@pytest.mark.parametrize("second, cell", [("a_pose1", "± n/a"), ("b_pose0", "± 1.000")])
def test_poses_of_one_mesh_show_no_standard_error(second, cell):
    rows = [{"object": "a_pose0", "psnr": 20}, {"object": second, "psnr": 22}]
    *_, scores, count = table({"run": summary(rows) | {"objects": rows}}).splitlines()
    assert scores.endswith(cell) and count.split() == ["objects", "2"]


@pytest.mark.expensive
@pytest.mark.parametrize(
    "arguments, message",
    [
        ("--condition_view front_left", "'front_left'"),
        ("--steps 1001", "1001 sampling steps"),
        ("--domain color", "cross-domain attention"),
        ("--unet RUN/checkpoint/00000002_optimizer.pt", "00000002_optimizer.pt"),
        ("--unet nowhere", "nowhere"),
        ("--out RUN/config.yaml/x.json", "config.yaml"),
        ("--limit 0", "--limit"),
    ],
)
def test_a_mistake_gives_one_line(renders, trained, arguments, message):
    words = f"--checkpoint RUN --data {renders} --steps 2 {arguments}".replace("RUN", str(trained))
    assert message in refused("mvdiff/eval.py", *words.split())


@pytest.mark.expensive
def test_objects_that_cannot_be_read_are_skipped(renders, trained, tmp_path):
    home = shutil.copytree(renders, tmp_path / "data")
    (home / "000" / "00001" / "normals_000_back.png").unlink()
    (home / "000" / "00003" / "mask_000_front.png").write_bytes(b"")
    words = f"check {home} --out {tmp_path}/check.png --resolution 32"
    output = script("mvdiff/tools/data.py", *words.split(), code=1)
    assert "normals_000_back.png: no such file" in output
    assert "mask_000_front.png" in output and "2 of 5 objects" in output
    words = f"--checkpoint {trained} --data {home} --steps 1 --guidance 1".split()
    output = script("mvdiff/eval.py", *words)
    assert output.count("skipped an object") == 2 and "3 objects, 4 views" in output
    for picture in home.glob("*/*/rgb_*.png"):
        picture.write_bytes(b"")
    assert "no object" in refused("mvdiff/eval.py", *words)


@pytest.mark.expensive
def test_truth_that_does_not_fit_together_is_not_scored(renders, trained, tmp_path):
    """Neither by eval.py nor by a training."""
    home = shutil.copytree(renders, tmp_path / "data")
    for picture in home.glob("*/*/normals_*.png"):
        normals = np.array(Image.open(picture))
        normals[..., 1] = 255 - normals[..., 1]
        Image.fromarray(normals).save(picture)
    line = refused("mvdiff/eval.py", "--checkpoint", trained, "--data", home)
    assert "y points down" in line and "--no_check" in line
    words = small(renders, tmp_path / "run", f"val.root={home} val.objects=2")
    assert "y points down" in refused(*words)


# --------------------------------------------------------------- the truth in place of the network


@pytest.fixture
def score(run_eval, tmp_path, tmp_path_factory, monkeypatch):
    """Scores generated objects, whose RGBA images `change` edits."""

    def run(change=None, generate=lambda batch: (batch["targets"] / 2 + 0.5).clamp(0, 1)):
        source = generated(tmp_path_factory, "mvdiff", "--scenes", "2")
        for file in source.rglob("*.png"):
            image = np.array(Image.open(file))
            copy = tmp_path / "objects" / file.relative_to(source)
            copy.parent.mkdir(parents=True, exist_ok=True)
            Image.fromarray(change(image, file.name) if change else image).save(copy)
        monkeypatch.setattr(evaluation, "sampler", lambda *_: generate)
        content, screen = run_eval(evaluation, tmp_path / "objects", "--guidance", 1)
        return content["guidance 1"]["mean"], screen

    return run


def half_white(image, name):
    if name.startswith("rgb"):
        image[: len(image) // 2, :, :3] = 255
    return image


@pytest.mark.expensive
def test_the_truth_scores_perfectly(score):
    """Even where an object is as white as the background."""
    scores, screen = score(half_white)
    best = {"psnr": 100, "psnr_unseen": 100, "normal_deg": 0, "normal_median": 0, "empty_masks": 0}
    keys = {"normal error (deg) ↓": "normal_deg", "novel-view PSNR (dB) ↑": "psnr_unseen"}
    titles = re.findall(r"^(\S.*?) +[\d.]+ ±", screen, re.MULTILINE)
    shown = [keys.get(title, title) for title in titles]
    assert {"overlap_normal", "overlap_color", "overlap_both", "ssim", *best} <= set(shown)
    for key in shown:
        assert scores[key] == pytest.approx(best.get(key, 1), abs=1e-4), key
    assert scores["unjudged"] > 0.2 and "the overlap metrics ignore" in screen


@pytest.mark.expensive
def test_the_overlaps_notice_a_mistake(score):
    plain = []

    def shifted(batch: dict) -> torch.Tensor:
        images = batch["targets"].roll(5, -1) / 2 + 0.5
        for normals, rgba in zip(images[:, 0], batch["rgba"][:, 0], strict=True):
            plain.append(mask_iou(foreground(normals), rgba[..., 3] > 127).mean().item())
        return images

    scores, _ = score(generate=shifted)
    assert scores["overlap_normal"] == pytest.approx(np.mean(plain), abs=0.03)
    assert scores["overlap_normal"] < 0.9
    with pytest.raises(ValueError, match="nothing could be evaluated"):
        score(generate=lambda batch: batch["targets"] * torch.nan)


# ------------------------------------------------------------------------------ a tiny copy of GSO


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


def sample_with_error(monkeypatch, side=256):
    """Exact views with guidance 1; with guidance 3 every value is off by 0.1."""

    def sampler(unet, frozen, steps, guidance, eta, dtype):
        assert (steps, eta) == (50, 1)

        def generate(batch):
            truth = (batch["targets"] / 2 + 0.5).clamp(0, 1)
            assert truth.shape == (1, 2, 6, 3, side, side)
            return truth if guidance == 1 else torch.where(truth > 0.5, truth - 0.1, truth + 0.1)

        return generate

    monkeypatch.setattr(evaluation, "sampler", sampler)
    monkeypatch.setattr(evaluation.MultiViewDataset, "check", forbidden)


@pytest.mark.expensive
def test_gso_without_the_package_for_lpips(gso, run_benchmark, monkeypatch):
    sample_with_error(monkeypatch)
    monkeypatch.setitem(sys.modules, "lpips", None)
    content, screen = run_benchmark(evaluation, "gso", gso)
    exact, wrong = content["benchmark"]["scores"].values()
    assert exact == pytest.approx({"psnr": 100, "ssim": 1})
    assert wrong["psnr"] == pytest.approx(20, abs=1e-4)  # -10 log10(0.1 ** 2)
    missing = "LPIPS needs an optional package: pip install lpips"
    assert content["benchmark"]["deviations"] == [missing, "incomplete download: 1 of 30 objects"]
    assert "cannot be compared with the published ones" in screen and "(second hand)" in screen
    for text in (" ".join(screen.split()), " ".join(content["benchmark"]["notes"])):
        assert "cannot be compared with the published" in text and "object size" in text
    with pytest.raises(ValueError, match=missing):
        call(evaluation.main, "--checkpoint", "small", "--data", gso, "--lpips")


@pytest.fixture
def random_vgg(monkeypatch):
    """VGG-16 with random weights instead of the download."""
    vgg = torchvision.models.vgg
    features = lambda **options: SimpleNamespace(features=vgg.make_layers(vgg.cfgs["D"]))
    monkeypatch.setattr(torchvision.models, "vgg16", features)


@pytest.mark.expensive
def test_gso_with_lpips(gso, run_benchmark, monkeypatch, random_vgg):
    sample_with_error(monkeypatch, side=16)
    content, _ = run_benchmark(evaluation, "gso", gso, "--resolution", 16)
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
