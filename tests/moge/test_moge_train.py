"""moge/train.py, eval.py and infer.py as a user runs them: real processes, generated images."""

import json
import math
import shutil
import traceback
from pathlib import Path

import golden
import numpy as np
import pytest
import test_moge_model
import torch
from boards import accumulated
from repetitions import repetition
from runs import ROOT, call, checkpoint, generated, log_of, metrics, once, run, run_until_sigterm
from runs import same_end, script

from common import config, dist, schedule
from common.files.images import read_png16
from common.images import read_image, write_image
from moge import eval, infer, train
from moge.draw import comparison, depth_picture, normal_picture
from moge.loss import check_table
from moge.metrics import boundary_f1, errors
from moge.readers import read_instance, write_depth
from moge.training.validation import read_sample
from moge.weights import build, load_model

RANGE = {"num_tokens_range": [12, 20]}
V1 = test_moge_model.V1 | {"dim_upsample": [32]} | RANGE
HEAD = {"dim_in": [32, 32], "dim_res_blocks": [32, 32], "num_res_blocks": 0}
HEAD["resamplers"] = "bilinear"
V2 = test_moge_model.V2 | RANGE
V2 |= {
    "encoder": V2["encoder"] | {"intermediate_layers": [0, 2]},
    "neck": {**HEAD, "dim_in": [34, 2], "dim_out": None, "num_res_blocks": [0, 1]},
    "points_head": {**HEAD, "dim_out": [None, 3]},
    "normal_head": {**HEAD, "dim_out": [None, 3]},
    "mask_head": {**HEAD, "dim_out": [None, 1]},
}
SMALL = """--data.image_sizes [[56,42]] --data.check false --batch_size 1 --log_every 1
    --vis_every 0 --val.datasets [] --steps 100"""
TINY = ["moge/train.py", "--config", "moge/configs/tiny.yaml", *SMALL.split()]
TINY += ["--model", json.dumps(V1)]
STRAIGHT = "--ema_warmup false --accumulation 2 --save_every 2 --keep_last 9 --max_steps 4"
OF_WORKERS = tuple(f".run.{part}.workers" for part in ("asked", "options", "sources"))


@pytest.fixture(scope="session")
def images(tmp_path_factory):
    options = ("--scenes", "6", "--val_scenes", "2", "--size", "64x80")
    return generated(tmp_path_factory, "moge", *options)


@pytest.fixture
def tiny(images, tmp_path):
    """Arguments of a small run into tmp_path / name."""

    def words(name: str, *more) -> tuple:
        places = ("--data.datasets.0.path", images, "--workspace", tmp_path / name)
        return (*TINY, *places, *more)

    return words


@pytest.fixture(scope="session")
def straight(images, tmp_path_factory):
    """A run of 4 steps of 2 images without a stop, with which others are compared."""
    words = *TINY, *STRAIGHT.split(), "--data.datasets.0.path", images
    return once(
        tmp_path_factory, "moge_straight", lambda folder: run(*words, "--workspace", folder)
    )


@repetition  # of test_pi3_train.py: a stopped and resumed run is bit-identical
def test_a_stopped_and_resumed_run_is_bit_identical(tiny, tmp_path, straight):
    words = tiny("resumed", *STRAIGHT.split())
    run_until_sigterm(tmp_path / "resumed", *words)
    assert "resumed at step" in run(*words, "--workers", "0")
    same_end(tmp_path / "resumed", straight, 4, but=OF_WORKERS)
    name = "head.projects.0.weight"
    early = checkpoint(straight, 2)["model"][name]
    plain = checkpoint(straight, 4)["model"][name]
    averaged = checkpoint(straight, 4, "ema")["model"][name]
    assert 0 < (averaged - early).norm() < 0.5 * (plain - early).norm()  # it lags behind


@repetition  # of test_stereo_train.py: the user's command
def test_the_users_command(images, tmp_path):
    """Their flags and their configuration, on two ranks, and what the run leaves behind."""
    theirs = f"""--config moge/configs/v1.json --workspace {tmp_path}/v1 --checkpoint latest
        --gradient_accumulation_steps 2 --batch_size_forward 2 --enable_gradient_checkpointing True
        --enable_mixed_precision True --enable_mlflow True --vis_every 1 --num_vis_images 2"""
    small = """--allow_random_backbone true --data.image_sizes [[56,42],[42,56]] --max_steps 1
        --workers 1 --log_every 1 --validate_every 1 --validate_images 1 --data.check false
        --loss.synthetic.global.params.align_resolution 16
        --loss.lidar.global.params.align_resolution 16
        --loss.synthetic.patch_4.params.align_resolution 8
        --loss.synthetic.patch_16.params.num_patches 16
        --loss.synthetic.patch_64.params.num_patches 64"""
    exact = {"name": "exact", "path": str(images), "label_type": "synthetic"}
    exact |= {"index": ".train.txt", "fov_range_relative": [0.5, 1.0]}
    sparse = {"name": "sparse", "path": str(images), "label_type": "lidar", "depth": "depth"}
    val = {"name": "val", "path": str(images), "split": ".val.txt", "width": 56, "height": 42}
    sections = ("--model", json.dumps(V1), "--data.datasets", json.dumps([exact, sparse]))
    sections += ("--data.val_datasets", json.dumps([val]))
    output = run("moge/train.py", *theirs.split(), *small.split(), *sections, ranks=2)
    assert output.count("step 1/1 ") == 1 and "each of 8 samples" in log_of(tmp_path / "v1")

    row = metrics(tmp_path / "v1")[1]
    assert {"loss/loss", "loss/global", "loss/patch_4", "loss/mask_l2"} <= row.keys()
    assert {"metric/global.delta", "train/grad_norm", "train/skipped"} <= row.keys()
    assert "loss/global.delta" not in row and "metric/global" not in row
    assert {"val/points_affine_invariant.rel", "val/fov_x.mae"} <= row.keys()
    assert row["train/lr"] == 1e-4 and row["train/lr_backbone"] == 0  # the encoder waits 1000 steps

    vis = tmp_path / "v1" / "vis"
    info = json.loads((vis / "gt/0001/info.json").read_text())
    assert info["label_type"] in ("synthetic", "lidar") and len(info["intrinsics"]) == 3
    for name in ("image.jpg", "depth_vis.png", "normal_vis.png", "mask.png"):
        assert (vis / "step_00000001" / "0001" / name).stat().st_size > 0, name
    truth = np.load(vis / "gt/0001/points.npy")
    assert truth.shape == np.load(vis / "step_00000001/0001/points.npy").shape
    assert truth.shape == read_image(vis / "gt/0001/normal.png").shape

    tags = accumulated(tmp_path / "v1" / "tb").Tags()
    assert {"loss/loss", "train/lr", "time/step", "val/fov_x.mae"} <= set(tags["scalars"])
    assert "train/comparison" in tags["images"]


@pytest.mark.expensive
def test_version_2_trains_and_is_fine_tuned_without_a_head(images, tmp_path):
    """The published losses of MoGe-2 on metric data; `init` takes what fits and names the rest."""
    entry = {"name": "metric", "path": str(images), "label_type": "synthetic", "depth_unit": 1.0}
    words = ["moge/train.py", "--config", "moge/configs/v2.json", *SMALL.split(), "--max_steps", 1]
    words += ["--data.datasets", json.dumps([entry]), "--allow_random_backbone", "--workers", 0]
    words += ["--loss.synthetic.patch_16.params.num_patches", 16, "--accumulation", 1]
    words += ["--loss.synthetic.patch_64.params.num_patches", 64]
    words += ["--loss.synthetic.global.params.align_resolution", 16]
    words += ["--loss.synthetic.patch_4.params.align_resolution", 8]
    run(*words, "--model", json.dumps(V2), "--workspace", tmp_path / "a", ranks=2)
    row = metrics(tmp_path / "a")[1]
    assert {"loss/normal_map", "loss/mask", "loss/patch_64"} <= row.keys()
    assert row["loss/metric_scale"] > 0

    less = {key: value for key, value in V2.items() if key != "normal_head"}
    words += ["--model", json.dumps(less), "--workspace", tmp_path / "b", "--init", tmp_path / "a"]
    output = script(*words, code=2)
    assert "normal_head" in output.splitlines()[-1] and "is unexpected" in output.splitlines()[-1]
    words += ["--init_allow", "['normal_head.*']"]
    output = script(*words, code=2)
    assert output.splitlines()[-1].startswith("error: a loss needs 'normal', but the model outputs")
    words += ["--loss.synthetic.normal_map.function", "normal_loss"]
    train = words
    assert "the checkpoint's model differs from the config's: normal_head" in script(*train)

    words = f"""--data {images} --split .val.txt --limit 1 --depth_unit 1 --width 56 --height 42
        --segmentation --sharp --out {tmp_path}/scores.json"""
    assert call(eval.main, "--checkpoint", tmp_path / "a", *words.split()) == 0
    results = json.loads((tmp_path / "scores.json").read_text())["results"]
    names = {"depth_metric.rel", "points_metric.delta1", "boundary.radius1_f1", "fov_x.mae"}
    assert names <= results[images.name]["a"].keys()

    shutil.rmtree(tmp_path / "a")  # a run goes on without the weights that it started from
    never = "--max_steps 2 --log_every 0 --save_every 0 --validate_every 0"  # but at the end
    assert "resumed at step 1" in script(*train, *never.split())
    assert (tmp_path / "b" / "checkpoint" / "00000002.pt").exists()


WRONG = [
    ("--data.datasets.0.path no/such/folder", "no/such/folder/.index.txt: index file not found"),
    ("--data.datasets []", "there is no data set"),
    ("--data.datasets.0.wieght 2", "did you mean 'weight'"),
    ("--data.datasets.0.label_type depth", "label type 'depth' has no losses"),
    ("--data.image_augmentation [blur]", "unknown image_augmentation 'blur'"),
    ("--num_iteration 3", "did you mean"),
    ("--batch_size_forward many", "'batch_size' must be of type int"),
    ("--loss.synthetic.global.function l7", "loss.synthetic.global needs"),
    ("--loss.synthetic.other.weight 2", "loss.synthetic.other needs a weight and a function"),
    ("--loss.synthetic.global.wight 2", "loss.synthetic.global: unknown key 'wight'"),
    ("--loss.synthetic.global.params.level 2", "has no 'level'"),
    ("--lr_scheduler.type Magic", "lr_scheduler.type is 'Magic'"),
    ("--lr_scheduler.params.lr_lambda __import__('os')", "is not allowed"),
    ("--optimizer.type Magic", "optimizer.type is 'Magic'"),
    ("--optimizer.params.0.lr -1", "optimizer.params.0.lr is -1: it must be a number >= 0"),
    ('--optimizer.params [{"weight_decay":0}]', "optimizer.params.0.lr is None: it must be a"),
    ("--optimizer.params.0.params.include [nothing*]", "no remaining trainable parameter"),
    ("--model.remap_output cube", "remap_output is 'cube'"),
    ("--model.encoder dinov2_vitx14", "no DINOv2 named"),
    ("--model.dim_projection 3", "model.dim_projection"),
    ("--model.encoder null", "does not describe MoGe v1"),
    ("--model_version v2", "this model is MoGe v1, but v2 was requested"),
    (
        "--enable_gradient_checkpointing some",
        "is 'some': use on, off, backbone, head or features",
    ),
    ("--allow_random_backbone false", "would start from random weights: pass --init"),
    (
        "--allow_random_backbone false --model.encoder dinov2_vitb14 --model.encoder_options null",
        "download model.safetensors from https://huggingface.co/facebook/dinov2-base, and pass its"
        " path, by --backbone_weights",
    ),
    ("--backbone_weights no/such.pth", "no/such.pth: no such file"),
    ("--amp fp8", "amp must be"),
    ("--checkpoint no/such.pt", "--checkpoint no/such.pt"),
    ("--checkpoint 77", "--checkpoint 77"),
    ("--init no/such.pt", "no/such.pt: no such file"),
    ("--init STRAIGHT --model.dim_proj 64", "head.projects.0.bias is (32,), not (64,)"),
    ('--val.datasets [{"path":"nowhere"}]', "nowhere/.index.txt: index file not found"),
    ('--val.datasets [{"path":"x","splits":".val.txt"}]', "unknown key 'splits'"),
    ('--val.datasets [{"split":".val.txt"}]', "needs a path"),
]


@pytest.mark.expensive
def test_each_mistake_gives_one_line(tiny, tmp_path, straight, monkeypatch):
    monkeypatch.chdir(ROOT)
    for options, message in WRONG:
        words = options.replace("STRAIGHT", str(straight)).split()
        with golden.uninitialised(), pytest.raises((ValueError, OSError)) as error:
            call(train.main, *tiny("bad", "--max_steps", "1", "--workers", "0", *words)[1:])
        assert message in str(error.value), options
        place = traceback.extract_tb(error.tb)[-1]
        assert place.line.startswith("raise"), options  # what common/dist.run tells in one line
    assert not (tmp_path / "bad" / "config.yaml").exists()


@repetition  # of test_pi3_train.py: a broken image is replaced
def test_corrupt_images_are_replaced_and_counted(images, tiny, tmp_path):
    root = tmp_path / "data"
    shutil.copytree(images, root)
    image = root / "train" / "0002" / "image.jpg"
    image.write_bytes(image.read_bytes()[:100])
    words = ("--data.datasets.0.path", root, "--max_steps", "2", "--max_bad_fraction", "1")
    output = run(*tiny("run", *words, "--batch_size", "3"))
    assert output.count("bad sample replaced") == 1 and str(image) in output
    assert metrics(tmp_path / "run")[2]["train/bad_samples"] >= 1


def test_published_configs_describe_the_published_networks():
    """Numbers of parameters of the two ViT-L models, sound losses and learning rates."""
    counts = {"v1": 314_174_020, "v2": 330_901_544}
    for name, count in counts.items():
        cfg = config.read(ROOT / "moge" / "configs" / f"{name}.json")
        with torch.device("meta"):
            model = build(cfg.model, cfg.model_version)
        assert sum(parameter.numel() for parameter in model.parameters()) == count, name
        check_table(cfg.loss, {entry.label_type for entry in cfg.data.datasets})
        schedule.check_schedule(cfg.lr_scheduler, len(cfg.optimizer.params))
        factors = [schedule.lr_factor(cfg.lr_scheduler, 1500, group=i) for i in (0, 1)]
        assert factors == [1.0, 0.5]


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


def test_results_of_equal_names_do_not_overwrite_each_other():
    images = [Path(name) for name in ("a/1.jpg", "b/1.jpg", "b/1.png", "b/2.png")]
    assert infer.result_names(images) == ["a_1_jpg", "b_1_jpg", "b_1_png", "2"]


@pytest.mark.expensive
def test_inference_writes_instances_of_the_data_format(images, straight, tmp_path, monkeypatch):
    photos = tmp_path / "photos"
    photos.mkdir()
    for i in range(2):
        shutil.copy(images / "val" / f"000{i}" / "image.jpg", photos / f"{i}.jpg")
    (photos / "broken.jpg").write_bytes(b"no image")
    words = ("--pretrained", straight, "-i", photos, "-o", tmp_path / "out", "--fov_x", 60)
    with pytest.raises(ValueError, match=r"broken\.jpg: not a readable image"):
        call(infer.main, *words)
    folder = tmp_path / "out" / "1"
    made = read_instance(folder)
    points, depth = np.load(folder / "points.npy"), np.load(folder / "depth.npy")
    mask = read_png16(folder / "mask.png")[0] > 0
    assert points.shape == (64, 80, 3) and (np.isfinite(depth) == mask).all()
    assert np.allclose(points[mask][:, 2], depth[mask])
    assert np.allclose(made["depth"][mask], depth[mask], rtol=1e-3)
    assert np.isnan(made["depth"][~mask]).all()
    assert made["intrinsics"][0, 0] == pytest.approx(0.5 / math.tan(math.pi / 6), rel=1e-5)
    assert (folder / "pointcloud.ply").read_bytes().startswith(b"ply")
    assert json.loads((folder / "fov.json").read_text())["fov_x"] == 60

    (photos / "broken.jpg").unlink()
    monkeypatch.setattr(dist, "rank", lambda: 1)
    monkeypatch.setattr(dist, "world_size", lambda: 2)
    monkeypatch.setattr(dist, "gather", lambda value: [value] * 2)
    assert call(infer.main, photos, "--checkpoint", straight, "--out", tmp_path / "share") == 0
    assert sorted(path.name for path in (tmp_path / "share").iterdir()) == [".written", "1"]


@pytest.mark.expensive
def test_inference_of_panoramas_and_of_what_it_cannot_use(images, straight, tmp_path):
    photo = images / "val/0000/image.jpg"
    wide = np.tile(read_image(photo), (1, 2, 1))[:, :128]
    write_image(tmp_path / "panorama.png", wide)
    words = ("--checkpoint", straight, "--out", tmp_path / "out")
    assert call(infer.main, tmp_path / "panorama.png", *words, "--panorama") == 0
    assert np.load(tmp_path / "out/panorama/distance.npy").shape == wide.shape[:2]
    with pytest.raises(ValueError, match="a panorama must have a 2:1 aspect ratio"):
        call(infer.main, photo, *words, "--panorama")
    for wrong in ("--fov_x 200", "--num_tokens 1", "--resolution_level 100", "--resize -5"):
        assert call(infer.main, photo, *words, *wrong.split()) == 2, wrong
    output = run("moge/infer.py", "nowhere.jpg", *words, code=2)
    assert output.strip().splitlines()[-1] == "error: nowhere.jpg: no such image or folder"


@pytest.mark.expensive
def test_evaluation_shares_the_images_out(images, straight, tmp_path):
    words = f"""--data {images} --split .val.txt --width 56 --height 42 --baselines
        --out {tmp_path}/scores.json --pictures {tmp_path}/pictures"""
    output = run("moge/eval.py", "--checkpoint", straight, *words.split(), ranks=2)
    assert "constant plane" in output and output.count("point Rel (%)") == 1
    content = json.loads((tmp_path / "scores.json").read_text())
    assert len(content["per_image"]) == 2 * 3 and "64 x 64" in content["protocol"]
    mine = content["results"][images.name][straight.name]
    assert mine["fov_x.mae"] > 0
    assert mine["points_affine_invariant.rel"] <= mine["points_scale_invariant.rel"] + 0.05
    written = sorted(path.suffix or path.name for path in (tmp_path / "pictures").iterdir())
    assert written == [".jpg", ".jpg", ".written"]


@pytest.mark.expensive
def test_evaluation_of_several_sets_and_a_baseline_of_ones_own(images, tmp_path, capsys):
    poor = tmp_path / "poor"
    shutil.copytree(images, poor)
    write_depth(poor / "val/0000/depth.png", np.full((64, 80), np.nan, np.float32))
    (poor / "val/0001/image.jpg").write_bytes(b"no image")
    (poor / ".val.txt").write_text("val/0000\nval/0001\ntrain/0000\n")
    size = {"width": 56, "height": 42}
    sets = {
        "val": {"path": str(poor), "split": ".val.txt", **size, "include_normal": True},
        "train": {"path": str(images), **size},
    }
    (tmp_path / "sets.json").write_text("# mine\n" + json.dumps(sets))
    (tmp_path / "flat.py").write_text(
        "import torch\n"
        "class Baseline:\n"
        "    def __call__(self, image, intrinsics):\n"
        "        return {'depth_scale_invariant': torch.ones(image.shape[:2])}\n"
    )
    words = f"""--config {tmp_path}/sets.json --baseline {tmp_path}/flat.py --limit 3
        --checkpoint small --fov_augmentation 3 --dump_pred --dump_gt --out {tmp_path}/both.json"""
    with pytest.raises(ValueError, match=r"val/0001/image\.jpg"):
        call(eval.main, *words.split())
    assert "skipped 2 images" in capsys.readouterr().out
    content = json.loads((tmp_path / "both.json").read_text())
    left_out = {row["image"] for row in content["per_image"] if "left_out" in row}
    assert left_out == {"val/0000", "val/0001"}
    rel = {}
    for name in ("val", "train", "mean"):
        rel[name] = content["results"][name]["flat"]["depth_scale_invariant.rel"]
    assert rel["mean"] == pytest.approx((rel["val"] + rel["train"]) / 2)
    pred = np.load(tmp_path / "both/val/train/0000/flat.npz")
    assert pred["depth_scale_invariant"].shape == (42, 56)
    assert np.load(tmp_path / "both/val/train/0000/gt.npz")["points"].shape == (42, 56, 3)


def test_an_evaluation_that_breaks_off_leaves_its_results(images, tmp_path, monkeypatch):
    root = tmp_path / "set"
    root.mkdir()
    (root / ".index.txt").write_text("val/0000\n" * 101)

    def score(methods, entry, *rest):
        if len(entry["images"]) < 100:
            raise OSError("no more")
        return [{"set": "set", "image": "i", "method": "constant plane", "depth.rel": 0.5}]

    monkeypatch.setattr(eval, "score", score)
    with pytest.raises(OSError, match="no more"):
        call(eval.main, "--data", root, "--baselines", "--out", tmp_path / "scores.json")
    results = json.loads((tmp_path / "scores.json").read_text())["results"]
    assert results == {"set": {"constant plane": {"depth.rel": 0.5}}}


@pytest.mark.expensive
def test_a_perfect_prediction_scores_zero_and_an_oracle_knows_the_camera(images, straight):
    entry = {"path": images, "split": ".val.txt", "width": 56, "height": 42, "depth_unit": 1.0}
    entry = eval.open_set(entry)
    truth = [read_sample(entry, name) for _, name in entry["images"]]
    assert all(sample["depth_mask"].float().mean() > 0.3 for sample in truth)

    def perfect(image, intrinsics):
        assert intrinsics is not None
        gt = next(sample for sample in truth if np.array_equal(sample["image"], image))
        names = {"points_metric": "points", "depth_metric": "depth", "intrinsics": "intrinsics"}
        return {name: gt[key] for name, key in names.items()}

    model = eval.predictor(load_model(straight), num_tokens=12)
    methods = {"perfect": perfect, "model": model}
    rows = eval.score(methods, entry, torch.device("cpu"), oracle=True)
    results = eval.summary(rows)[images.name]
    for name in ("depth_metric", "points_metric", "points_affine_invariant"):
        assert results["perfect"][f"{name}.rel"] < 1e-4, name
        assert results["perfect"][f"{name}.delta1"] > 0.9999, name
    assert results["perfect"]["fov_x.mae"] == 0 and results["model"]["fov_x.mae"] < 1e-3


def test_metrics_of_absurd_predictions():
    """Negative depth is never right, and NaN is no edge."""
    assert errors(torch.tensor([-1.0, 1.0]), torch.ones(2))["delta1"] == 0.5
    gt = torch.ones(12, 12)
    gt[:, 6:] = 2
    assert boundary_f1(gt, gt, gt > 0, 1) == pytest.approx(1)
    assert boundary_f1(torch.full_like(gt, torch.nan), gt, gt > 0, 1) == 0
