"""pi3/train.py, eval.py and infer.py as a user runs them: real processes, real signals, generated
sequences.
"""

import json
import shutil
import signal
import sys

import golden
import numpy as np
import pytest
import torch
from boards import accumulated
from pi3_scenes import small_scenes, write, write_folder
from repetitions import repetition
from runs import ROOT, checkpoint, log_of, metrics, once, run, run_until_sigterm, same_end
from tiny_pi3 import NET, WIDTHS
from torch import nn

from common import data, dist
from common.images import read_image
from common.log import Logger
from common.skips import Skips
from pi3 import eval as evaluation
from pi3 import infer as inference
from pi3 import metrics as metrics_of
from pi3 import train
from pi3.dataset import Mixture, open_split, unpack
from pi3.inference.network import predict
from pi3.loss import total_loss
from pi3.model import Pi3, as_arrays
from pi3.nets.geometry import make_poses, nearest_rotation, scale_poses, transform, unproject
from pi3.nets.segformer import SegFormer
from pi3.readers import RGBDFolder, TartanAir
from pi3.training.validation import depth_pairs, pose_scores, summary, truth_of

SMALL = [*NET, "batch_size=6", "val.samples.tartanair=0", "val.image_num=2", "log_every=1"]
SMALL += ["workers=1", "vis_every=0", "validate_every=0", "load_vggt=false", "data.check=false"]


def call(monkeypatch, module, *words) -> None:
    """A script's main() in this process: saves the seconds that imports take."""
    handlers = {number: signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGUSR1)}
    monkeypatch.setattr(sys, "argv", [module.__file__, *map(str, words)])
    try:
        module.main()
    finally:
        dist.finish()
        for number, handler in handlers.items():
            signal.signal(number, handler)


@pytest.fixture(scope="session")
def scenes(tmp_path_factory):
    return small_scenes(tmp_path_factory)


@pytest.fixture(scope="session")
def make(scenes):
    """Arguments of a small run into a folder."""

    def args(folder, *more) -> list:
        roots = [f"data.tartanair.root={scenes}", f"data.tartanair.test_root={scenes / 'val'}"]
        words = ["pi3/train.py", "--config", "pi3/configs/tiny.yaml", *SMALL, *roots]
        return [*words, "data.resolution=[56,42]", f"workspace={folder}", *more]

    return args


FOUR = ("accumulation=4", "save_every=1", "keep_last=9", "max_steps=3", "freeze_encoder=true")


@pytest.fixture(scope="session")
def straight(make, tmp_path_factory):
    """Three steps of four micro-batches on one process: what other runs are compared with."""
    return once(tmp_path_factory, "pi3_straight", lambda folder: run(*make(folder, *FOUR)))


@pytest.mark.expensive
def test_stopped_and_resumed_run_is_bit_identical(make, tmp_path, straight):
    """Stopped by SIGTERM; it goes on with another number of workers."""
    args = make(tmp_path, *FOUR)
    run_until_sigterm(tmp_path, *args)
    assert "resumed at step" in run(*args, "workers=0")
    same_end(tmp_path, straight, 3, but=(".run.asked.workers", ".run.options.workers"))


TWO_MACHINES = """
import os, runpy
os.environ["LOCAL_WORLD_SIZE"] = "2"
runpy.run_path("pi3/train.py", run_name="__main__")
"""


slow = pytest.mark.slow


@pytest.mark.expensive
@pytest.mark.parametrize(
    "parallel, ranks",
    [("fsdp", 2), pytest.param("fsdp", 4, marks=slow), pytest.param("ddp", 2, marks=slow)],
)
def test_more_ranks_give_the_losses_of_one(make, tmp_path, straight, parallel, ranks):
    """As many micro-batches on more ranks. fsdp: the model is split; four ranks play two machines,
    each of which does so. Resumed with validations it goes on as without them.
    """
    more = (f"parallel={parallel}", f"accumulation={4 // ranks}", "max_steps=2")
    script, *words = make(tmp_path, *FOUR, *more)
    if ranks == 4:
        script = tmp_path / "train.py"
        script.write_text(TWO_MACHINES)
    run(script, *words, ranks=ranks)
    assert "each of 24 images" in log_of(tmp_path)
    mine, theirs = metrics(tmp_path), metrics(straight)
    for step in (1, 2):
        for key in ("loss/loss", "loss/points", "loss/rotation", "train/grad_norm"):
            assert mine[step][key] == pytest.approx(theirs[step][key], rel=2e-4), (step, key)
    ours, others = checkpoint(tmp_path, 2)["model"], checkpoint(straight, 2)["model"]
    assert ours.keys() == others.keys()
    for name in ours:  # a common shift of all cameras has no gradient but rounding
        assert ours[name].shape == others[name].shape, name
        error = (ours[name] - others[name]).abs().mean()
        assert name == "camera_head.fc_t.bias" or error < 5e-6, name
    moments = checkpoint(tmp_path, 2, "optimizer")["optimizers"][0]["state"]
    for number, expected in checkpoint(straight, 2, "optimizer")["optimizers"][0]["state"].items():
        error = (moments[number]["exp_avg"] - expected["exp_avg"]).norm()
        assert error < 0.01 * expected["exp_avg"].norm() + 1e-6, number
    if parallel == "ddp":
        return
    again = tmp_path / "again"
    shutil.copytree(tmp_path, again)
    more = [f"workspace={again}", "checkpoint=1", "val.samples.tartanair=3", "validate_every=1"]
    assert "resumed at step 1" in run(script, *words, *more, ranks=ranks)
    same_end(again, tmp_path, 2, but=(".run", ".inference"))  # they describe the validation
    best = torch.load(again / "checkpoint/best.pt", weights_only=True)
    errors = {step: row["val/point_error"] for step, row in metrics(again).items() if step}
    assert best["step"] == min(errors, key=errors.get) and best["model"].keys() == ours.keys()
    if ranks == 4:  # one rank goes on from their checkpoint
        words += ["parallel=ddp", "accumulation=4", "max_steps=3"]
        assert "resumed at step 2" in run("pi3/train.py", *words)


@pytest.mark.slow
@pytest.mark.parametrize("first, then", [("fsdp", "ddp"), ("ddp", "fsdp")])
def test_ddp_and_fsdp_resume_each_other(make, tmp_path, straight, first, then):
    words = make(tmp_path, *FOUR, "accumulation=2", "workers=0")
    run(*words, f"parallel={first}", "max_steps=1", ranks=2)
    assert "resumed at step 1" in run(*words, f"parallel={then}", ranks=2)
    for key in ("loss/loss", "train/grad_norm"):  # which depend on the moments of step 1
        assert metrics(tmp_path)[3][key] == pytest.approx(metrics(straight)[3][key], rel=2e-4)


X = ["model.network=pi3x", "model.metric_dim=48", "model.metric_heads=3", "conf_freeze=false"]
X += ["model.conv_widths=[16,16,16]", "model.train_conf=true", "sky.ckpt=null"]
X += ["conditions.plain=0.2", "conditions.poses=0.7", "model.dec_depth=4"]


@pytest.mark.parametrize("parallel", ["fsdp", pytest.param("ddp", marks=slow)])
@repetition  # of test_more_ranks_give_the_losses_of_one, with the other network
def test_pi3x_trains_with_known_cameras_and_depth(
    make, scenes, tmp_path, monkeypatch, capsys, parallel
):
    """Also on several ranks, whose views are told different things; then it scores and infers."""
    whole = tmp_path / "whole"
    words = [*X, "max_steps=2", "save_every=2", "workers=0"]
    call(monkeypatch, train, *make(whole, *words, "accumulation=2")[1:])
    run(*make(tmp_path / "split", *words, f"parallel={parallel}"), ranks=2)
    mine, theirs = metrics(tmp_path / "split"), metrics(whole)
    names = ("loss", "metric", "given_depth", "given_rotation", "rays")
    for step in (1, 2):
        for name in names:
            key = f"loss/{name}"
            assert mine[step][key] == pytest.approx(theirs[step][key], rel=2e-4), (step, key)
        assert mine[step]["train/grad_norm"] > 0
    assert theirs[1]["loss/given_depth"] > 0 and theirs[1]["loss/given_rotation"] > 0

    # Weights tell which network they are of.
    words = [f"init={whole}", "model.dec_depth=4", "max_steps=1", "workers=0"]
    words += ["conf_freeze=false", "sky.ckpt=null"]
    call(monkeypatch, train, *make(tmp_path / "tuned", *words)[1:])
    assert metrics(tmp_path / "tuned")[1]["loss/metric"] > 0

    sequence = scenes / "scene000/scene000/Easy/P000"
    reader = TartanAir(scenes)
    for number in range(3):  # as tools/data.py convert writes it, but for the first pose
        frame = reader.read(0, number)
        name = sorted((sequence / "image_left").iterdir())[number].stem
        write(tmp_path / f"known/depth/{name}.npy", reader.depth(frame.depth))
        write(tmp_path / f"known/intrinsics/{name}.txt", frame.intrinsics)
        if number:
            write(tmp_path / f"known/pose/{name}.txt", frame.pose)
    words = ["--checkpoint", whole, sequence / "image_left", "--out", tmp_path / "out"]
    capsys.readouterr()
    call(monkeypatch, inference, *words, "--conditions", tmp_path / "known", "--edge", "none")
    assert (
        "conditions for 3 images: depth of 3, intrinsics of 3, poses of 2"
        in capsys.readouterr().out
    )
    depth = np.load(tmp_path / "out" / "cameras.npz")["depth"]
    truth = reader.depth(reader.read(0, 0).depth)
    assert np.median(depth[0]) == pytest.approx(np.median(truth[truth > 0]), rel=0.5)
    words = ["--checkpoint", whole, "--kind", "tartanair", "--data", scenes, "--limit", "1"]
    words += ["--no_check"]
    for known in ([], ["--conditions", "depths", "rays", "poses"]):
        call(monkeypatch, evaluation, *words, "--metrics", "depth", "trajectory", *known)
        assert "metric_abs_rel" in capsys.readouterr().out
    with pytest.raises(ValueError, match="--conditions is for Pi3X"):
        call(monkeypatch, evaluation, *words, "--checkpoint", "small", "--conditions", "poses")


@repetition  # of test_stereo_train.py: the user's command
def test_three_stages_by_the_users_commands(make, tmp_path, monkeypatch, capsys):
    """Recipes named as in the official commands, with official keys, each from the one before."""
    folder = {name: tmp_path / name for name in ("lowres", "highres", "conf")}

    def stage(name: str, *more, steps: int = 2) -> str:
        words = make(folder[name], f"name=pi3_{name}", "train.num_epoch=1", "workers=0", *more)
        words[1:3] = [f"train=train_pi3_{name}"]
        weights = ["data.weights.scannet=0", "data.weights.co3d=0"]
        samples = ["test_dataset.samples.scannet=0", "test_dataset.samples.co3d=0"]
        own = ["val.samples.tartanair=2", f"train.iters_per_epoch={steps}", "amp=off"]
        call(monkeypatch, train, *words[1:], *weights, *samples, *own)
        return capsys.readouterr().out

    output = stage("lowres")
    assert "steps 0 to 2" in log_of(folder["lowres"]) and "AUC@30" in output
    sizes = ["train.resolution=null", "train.pixel_count_range=[1500,2500]"]
    sizes += ["train.aspect_ratio_range=[0.9,1.4]", "test_dataset.resolution=[56,42]"]
    output = stage("highres", *sizes, f"model.ckpt={folder['lowres']}")
    assert f"weights from {folder['lowres']}" in output
    before = checkpoint(folder["highres"], 2)["model"]

    weights = SegFormer().state_dict()
    shapes = {name: list(value.shape) for name, value in weights.items() if value.ndim}
    sky = tmp_path / "segformer.b0.512x512.ade.160k.pth"
    torch.save({"meta": {}, "state_dict": weights | golden.filled(shapes)}, sky)
    more = [*sizes, f"model.ckpt={folder['highres']}", f"sky.ckpt={sky}", "validate_every=1"]
    output = stage("conf", *more, "model.conf_init=point_decoder", steps=3)
    assert "the confidence head is newly initialised (conf_init point_decoder)" in output
    after = checkpoint(folder["conf"], 3)["model"]
    for name in before:
        assert torch.equal(after[name], before[name]), name
    started = before["point_decoder.linear_out.weight"]
    assert not torch.equal(after["conf_decoder.linear_out.weight"], started)
    one, two = metrics(folder["conf"])[1], metrics(folder["conf"])[2]
    assert one["val/loss/confidence"] != two["val/loss/confidence"] > 0
    assert one["val/loss/points"] == two["val/loss/points"]  # what is frozen does not move


@pytest.mark.expensive
def test_validation_pictures_tensorboard_evaluation_and_inference(
    make, scenes, tmp_path, monkeypatch, capsys
):
    folder = tmp_path / "run"
    more = ["train.max_img_per_gpu=4", "log.max_checkpoints=1", "val.samples.tartanair=2"]
    more += ["max_steps=3", "validate_every=1", "save_every=1", "vis_every=2", "amp=bf16"]
    call(monkeypatch, train, *make(folder, *more, "workers=0")[1:])
    assert capsys.readouterr().out.count("pose AUC@30") == 1
    assert all("val/auc@30" in metrics(folder)[step] for step in (1, 2, 3))
    assert not (folder / "checkpoint" / "00000001.pt").exists()
    assert read_image(folder / "vis/step_00000002/train_image_truth_depth.png").any()
    events = accumulated(folder / "tb")
    tags = {"loss/loss", "loss/normals", "train/lr", "train/grad_norm", "val/auc@30"}
    assert tags <= set(events.Tags()["scalars"])
    assert "train/image_truth_depth" in events.Tags()["images"]
    assert [event.step for event in events.Scalars("loss/loss")] == [1, 2, 3]

    images = scenes / "scene000/scene000/Easy/P000/image_left"
    words = ["--checkpoint", folder, images, "--out", tmp_path / "out", "--pixel_limit", "3000"]
    call(monkeypatch, inference, *words, "--edge", "none", "--chunk", "2", "--overlap", "1")
    assert "3 images at 70x42" in capsys.readouterr().out
    stored = np.load(tmp_path / "out" / "cameras.npz")
    R = stored["camera_to_world"][:, :3, :3]
    assert np.abs(R @ R.transpose(0, 2, 1) - np.eye(3)).max() < 1e-4
    assert stored["intrinsics"].shape == (3, 3, 3) and stored["size"].tolist() == [70, 42]
    header = (tmp_path / "out" / "points.ply").read_bytes().split(b"end_header")[0].decode()
    assert f"element vertex {stored['keep'].sum()}" in header and "uchar red" in header
    assert len(list((tmp_path / "out" / "depth").iterdir())) == 3

    scores = tmp_path / "scores.json"
    command = ["pi3/eval.py", "--checkpoint", folder / "checkpoint" / "best.pt"]
    command += ["--kind", "tartanair", "--data", scenes, "--width", "56", "--out", scores]
    more = ["--max_points", "500", "--permutation", "--pictures", tmp_path / "pictures"]
    more += ["--align", "median", "--split", "train"]
    output = run(*command, *more, ranks=2)
    assert "2 sequences" in output and "depth AbsRel (%)" in output
    content = json.loads(scores.read_text())
    assert len(content["sequences"]) == 2 and content["all"]["ate"] > 0
    assert content["all"]["permutation"] < 1e-4  # the order of the views does not matter
    assert len(list((tmp_path / "pictures").glob("*_map.png"))) == 2


@pytest.mark.expensive
def test_a_network_that_gives_no_number_ends_no_run(make, tmp_path, monkeypatch, capsys):
    """Here a step of this size broke it."""
    more = ["lr=1e30", "val.samples.tartanair=1", "max_steps=2", "validate_every=1", "workers=0"]
    call(monkeypatch, train, *make(tmp_path, *more)[1:])
    assert "val 2/2  point error nan %" in capsys.readouterr().out
    assert not list((tmp_path / "checkpoint").glob("best*.pt"))


@pytest.mark.expensive
def test_a_broken_image_is_replaced(make, scenes, tmp_path, monkeypatch, capsys):
    shutil.copytree(scenes, tmp_path / "data")
    frame = tmp_path / "data/scene001/scene001/Easy/P000/image_left/000001_left.png"
    frame.write_bytes(frame.read_bytes()[:100])
    more = [f"data.tartanair.root={tmp_path / 'data'}", "max_bad_fraction=1.0", "max_steps=2"]
    call(monkeypatch, train, *make(tmp_path / "run", *more, "workers=0")[1:])
    output = capsys.readouterr().out
    assert output.count("bad sample replaced") == 1 and str(frame) in output
    assert metrics(tmp_path / "run")[2]["train/bad_samples"] >= 1


def settings(*words):
    words = ["--config", str(ROOT / "pi3/configs/tiny.yaml"), *NET, *words]
    return train.parse(words)


def test_a_batch_above_clip_loss_gives_no_gradient(scenes, tmp_path):
    reader = TartanAir(scenes)
    sample = Mixture([reader], [1.0]).sample(reader, 0, 2, (56, 42), np.random.default_rng(0))
    batch = data.stack([sample | {"position": 0, "bad": []}])

    def step(*words) -> tuple[dict, float]:
        cfg = settings(*words)
        torch.manual_seed(0)
        log = Logger(tmp_path)
        logged = {}
        log.add = logged.update
        model = train.build_model(cfg, {}, log)
        optimizer = train.build_optimizer(model, cfg)
        scaler = torch.amp.GradScaler("cpu", enabled=False)
        train.train_step(model, [batch], [optimizer], scaler, Skips(1, log), 0, 100, cfg, log)
        moments = [moment["exp_avg"] for moment in optimizer.state.values()]
        used = nn.utils.get_total_norm(moments) / (1 - 0.85)
        return logged, float(used)

    logged, used = step("train.clip_loss=1e-3")
    assert logged["train/clipped"] == 1 and used == 0 and "loss/global_points" not in logged
    logged, used = step("model.use_global_points=true", "train.clip_grad=0.1")
    assert logged["train/clipped"] == 0 and logged["loss/global_points"] > 0
    assert used == pytest.approx(0.1, rel=0.01)


def test_official_names_of_keys(tmp_path):
    """In a file as well as on the command line."""
    path = tmp_path / "official.yaml"
    path.write_text(
        """
        model: {pos_type: rope100, decoder_size: large, ckpt: weights.pt}
        train:
          max_img_per_gpu: 24
          random_reslution: 5
          optimizer: {lr: 1e-5, betas: [0.9, 0.95]}
        log: {ckpt_interval: 10}
        """
    )
    cfg = settings("--config", str(path), "train.num_workers=2", "train.num_epoch=3")
    assert (cfg.batch_size, cfg.data.num_resolution, cfg.lr) == (24, 5, 1e-5)
    assert (cfg.betas, cfg.ckpt_interval, cfg.init) == ([0.9, 0.95], 10, "weights.pt")
    assert (cfg.workers, cfg.epochs) == (2, 3)
    cfg = settings("model.num_dec_blk_to_checkpoint=2", "model.dec_depth=6")
    assert train.network_of_run(cfg).blocks_kept == 4


@pytest.mark.parametrize(
    "word, message",
    [
        ("data.tartanair.root=no/such", "no/such: no TartanAir sequence"),
        ("data.tartanair.root=null", "not set: data.tartanair.root"),
        ("data.weights.scannet=1", "not set: data.scannet.root"),
        ("parallel=dp", "parallel must be"),
        ("data.random_resolution=flase", "data.random_resolution is 'flase': use true or false"),
        ("init=no/such.pt", "weights no/such.pt: no such file"),
        ("model.dec_dim=40", "dec_dim 40 must be a multiple of 4 x dec_heads = 12"),
        ("keep_features=true", "set freeze_encoder=true"),
        ("keep_features=true freeze_encoder=true", "set data.augment=false"),
        ("model.train_conf=true", "stage conf needs a trained network"),
        ("batch_size=1", "at most batch_size (1 image)"),
        ("data.resolution=[50,42]", "both sides must be multiples of 14"),
        ("train.max_img_per_gpus=3", "unknown key 'train.max_img_per_gpus': did you mean"),
        ("train=lowres", "lowres.yaml"),
        ("checkpoint=77", "--checkpoint 77"),
        ("lr=1e30", "Easy/P000 (frames "),
    ],
)
def test_wrong_input_is_named(make, tmp_path, monkeypatch, word, message):
    more = ["workers=0", "max_steps=9", "max_bad_steps=2", "encoder_lr=1e30", "sky.ckpt=null"]
    with pytest.raises((ValueError, OSError, RuntimeError)) as caught:
        call(monkeypatch, train, *make(tmp_path / "bad", *more, *word.split())[1:])
    assert message in str(caught.value)


@pytest.fixture
def sequences(tmp_path, monkeypatch):
    """Three plain sequences, and a network that knows nothing in place of the one to load."""
    torch.manual_seed(0)
    network = Pi3(**WIDTHS, train_conf=True).eval()
    for script in (evaluation, inference):
        monkeypatch.setattr(script, "load_model", lambda path, device: network)
    monkeypatch.setattr(evaluation.agreement, "check", lambda *_: [])  # has tests of its own
    for name in "abc":
        write_folder(tmp_path / "data" / name)
    return tmp_path / "data"


def test_a_damaged_file_of_known_cameras_is_named_not_left_out(tmp_path):
    (tmp_path / "pose").mkdir()
    (tmp_path / "pose/a.txt").write_text("1 0 0")
    with pytest.raises(ValueError, match=r"pose/a\.txt: a pose needs .*, got 3"):
        inference.read_conditions(tmp_path, {"a": (56, 84, 3)}, (84, 56))


def test_evaluation_refuses_options_of_other_layouts(sequences, monkeypatch):
    words = ("--kind", "tartanair", "--data", sequences, "--depth_scale", "5000")
    with pytest.raises(ValueError, match="--depth_scale has no effect on data in the format"):
        call(monkeypatch, evaluation, *words)


def test_evaluation_names_what_it_leaves_out(sequences, tmp_path, monkeypatch, capsys):
    words = ["--checkpoint", "none", "--data", sequences, "--width", "56", "--metrics", "pose"]
    (sequences / "b/color/001.jpg").write_bytes(b"cut")
    out = tmp_path / "new" / "scores.json"
    with pytest.raises(SystemExit):
        call(monkeypatch, evaluation, *words, "--out", out)
    output = capsys.readouterr().out
    assert "skipped: b: " in output and "b/color/001.jpg" in output and "2 sequences" in output
    assert list(json.loads(out.read_text())["sequences"]) == ["a", "c"]
    shutil.rmtree(sequences / "b")
    for i in range(4):
        write(sequences / f"a/depth/{i:03d}.png", np.zeros((96, 128), np.uint16))
    call(monkeypatch, evaluation, *words[:-1], "depth", "--align", "median")
    output = capsys.readouterr().out
    assert "a: cannot evaluate depth: no valid depth" in output and "depth AbsRel (%)" in output
    with pytest.raises(ValueError, match="no sequence with at least 5 usable frames"):
        call(monkeypatch, evaluation, *words, "--min_frames", "5")


def test_evaluation_draws_and_resizes_as_the_official_protocol(sequences, monkeypatch):
    drawn = []
    read = evaluation.read_views

    def note(reader, item, frames, *size):
        drawn.append(frames)
        return read(reader, item, frames, *size)

    monkeypatch.setattr(evaluation, "read_views", note)
    words = ["--checkpoint", "none", "--data", sequences, "--width", "56"]
    call(monkeypatch, evaluation, *words, "--metrics", "pose", "--views", "3")
    rng = np.random.RandomState(42)
    assert drawn == [rng.choice(4, 3, replace=False).tolist() for _ in "abc"]
    scene = read(RGBDFolder(sequences), 0, [0, 1], 66)  # 128x96, asked for 66 x 49.5
    assert scene["images"].shape == (2, 56, 56, 3) and scene["maps"][0].shape == (96, 128)
    # The corners see what they saw before.
    x, y, z = np.linalg.inv(scene["intrinsics"][0])[:, 2] * scene["depth"][0, 0, 0]
    assert x / z == pytest.approx((-0.5 + 64 / 56 - 64) / 100, abs=1e-4)
    assert y / z == pytest.approx((-0.5 + 48 / 56 - 48) / 100, abs=1e-4)


@pytest.mark.expensive
def test_scores_are_those_of_what_inference_gives(scenes, tmp_path, monkeypatch):
    """In the same size: the depth that infer.py writes has the scores that eval.py tells."""
    folder = scenes / "scene000/scene000/Easy/P000"
    words = ["--checkpoint", "small", "--out", tmp_path / "out"]
    call(monkeypatch, inference, folder / "image_left", *words)
    depth = np.load(tmp_path / "out" / "cameras.npz")["depth"]
    reader = TartanAir(scenes)
    maps = [reader.depth(reader.read(0, number).depth) for number in range(3)]
    out = {"local_points": depth[..., None].repeat(3, -1)}
    pairs = depth_pairs(out, maps, published=False)
    want = metrics_of.depth_errors(*pairs, "median")
    words = ["--checkpoint", "small", "--kind", "tartanair", "--data", scenes, "--limit", "1"]
    words += ["--metrics", "depth", "--align", "median", "--out", tmp_path / "scores.json"]
    words += ["--split", "train"]
    call(monkeypatch, evaluation, *words)
    scores = json.loads((tmp_path / "scores.json").read_text())["all"]
    assert scores["abs_rel"] == pytest.approx(want["abs_rel"], rel=1e-4)


def test_summary_pools_pairs_and_pixels():
    rows = [
        {"rotation": [1.0], "translation": [1.0], "ate": 1.0, "abs_rel": 1.0, "valid_pixels": 30},
        {"rotation": [20.0] * 3, "translation": [1.0] * 3, "abs_rel": 5.0, "valid_pixels": 10},
    ]
    result = summary(rows)
    assert result["rra@5"] == 25 and result["rot_deg"] == 20
    assert result["abs_rel"] == 2 and result["ate"] == 1


class Parts(nn.Module):
    """Gives the true points of images whose brightness is their number, with each call in a frame
    and scale of its own. What is not sure is nonsense.
    """

    def __init__(self, points, poses, conf):
        super().__init__()
        self.points = points
        self.poses = poses
        self.conf = conf
        self.calls = 0
        self.device = torch.device("cpu")

    def forward(self, images):
        which = (images[0, :, 0, 0, 0] * 255).round().long()
        g = torch.Generator().manual_seed(self.calls)
        self.calls += 1
        turn = nearest_rotation(torch.randn(3, 3, generator=g))
        motion = make_poses(turn, torch.randn(3, generator=g))
        scale = torch.tensor([float(self.calls)])
        poses = motion @ scale_poses(self.poses[None, which], scale)
        local_points = scale * self.points[None, which]
        points = transform(poses, local_points)
        points[self.conf[None, which, ..., 0] < -5] += torch.randn(3, generator=g)
        out = {"local_points": local_points, "camera_poses": poses, "points": points}
        return out | {"conf": self.conf[None, which]}


@pytest.mark.parametrize("upper, lower", [(2.0, 2.0), (-9.0, 2.0), (-4.0, -9.0)])
def test_parts_of_a_long_input_are_joined(upper, lower):
    """By the sure points, or the surest tenth. upper, lower: confidence in halves of the images."""
    g = torch.Generator().manual_seed(9)
    depth = 2 + 0.2 * torch.rand(9, 1, 1, generator=g) + 0.02 * torch.rand(9, 14, 28, generator=g)
    points = unproject(depth, torch.tensor([[20.0, 0, 14], [0, 20, 7], [0, 0, 1]]))
    rotation = nearest_rotation(torch.randn(9, 3, 3, generator=g))
    poses = make_poses(rotation, torch.randn(9, 3, generator=g))
    conf = torch.full((9, 14, 28, 1), upper)
    conf[:, 7:] = lower
    images = np.arange(9, dtype=np.uint8)[:, None, None, None] * np.ones((14, 28, 3), np.uint8)
    whole = inference.predict_parts(Parts(points, poses, conf), images, 9, 1, None)
    merged = inference.predict_parts(Parts(points, poses, conf), images, 4, 2, None)
    for name in ("local_points", "camera_poses"):
        np.testing.assert_allclose(merged[name], whole[name], rtol=0, atol=1e-4, err_msg=name)
    nothing = Parts(points * torch.nan, poses, conf)  # the parts stay as they come
    merged = inference.predict_parts(nothing, images, 4, 2, None)
    assert len(merged["camera_poses"]) == 9 and np.isfinite(merged["camera_poses"]).all()


@pytest.mark.expensive
def test_inference_options(sequences, tmp_path, monkeypatch, capsys):
    out = tmp_path / "out"
    folder = sequences / "a" / "color"

    def infer(*words) -> int:
        """The number of points kept."""
        options = ["--ckpt", "none", "--save_path", out, "--pixel_limit", "2000"]
        call(monkeypatch, inference, *options, *words)
        return int(np.load(out / "cameras.npz")["keep"].sum())

    most = infer("--data_path", folder, "--conf", "0", "--edge", "none")
    header, body = (out / "points.ply").read_bytes().split(b"end_header\n")
    assert b"property float nz" in header and len(body) == most * 27
    assert infer(folder, "--conf", "0.9999") < most
    infer(folder / "000.jpg", folder / "004.jpg", "--max_points", "50", "--edge", "none")
    assert np.load(out / "cameras.npz")["names"].tolist() == ["000", "004"]
    assert b"element vertex 50" in (out / "points.ply").read_bytes()
    write(folder / "portrait.jpg", np.zeros((128, 96, 3), np.uint8))
    infer(folder, "--interval", "3")
    assert "1 image cropped" in capsys.readouterr().out
    with pytest.raises(ValueError, match="cannot open this video"):
        infer((out / "points.ply").rename(tmp_path / "points.ply"))
    (folder / "004.jpg").write_bytes(b"cut")
    with pytest.raises(ValueError, match=r"^skipped 1 image: .*004\.jpg: not a readable"):
        infer(folder / "000.jpg", folder / "004.jpg", folder / "003.jpg")
    assert np.load(out / "cameras.npz")["names"].tolist() == ["000", "003"]


@pytest.mark.slow
def test_overfitted_network_knows_poses_and_points_and_not_the_order_of_its_views(scenes):
    """60 steps on one sample: poses and points come out; permuted views give permuted outputs."""
    reader = TartanAir(scenes)
    mixture = Mixture([reader], [1.0], augment=False)
    sample = mixture.sample(reader, 0, 3, (42, 28), np.random.default_rng(5))
    assert len(set(sample["frames"])) == 3
    batch = unpack(data.stack([sample]))
    cfg = settings("lr=4e-3", "encoder_lr=4e-3")
    torch.manual_seed(0)
    model = train.network_of_run(cfg)
    optimizer = train.build_optimizer(model, cfg)
    truth = truth_of(batch)
    before = pose_scores(as_arrays(predict(model.eval(), batch["images"])), truth)
    model.train()
    for step in range(60):
        for group in optimizer.param_groups:
            group["lr"] = 4e-3 * train.lr_factor(step, 60)
        optimizer.zero_grad()
        total_loss(model(batch["images"]), batch, cfg.loss)["loss"].backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
    out = predict(model.eval(), batch["images"])
    after = pose_scores(as_arrays(out), truth)
    assert np.median(before["rotation"]) > 5 > 10 * np.median(after["rotation"])
    assert np.median(before["translation"]) > 20 > 4 * np.median(after["translation"])
    assert before["point_error"] > 0.9 and after["point_error"] < 0.4

    order = torch.tensor([2, 0, 1])
    turned = predict(model, batch["images"][:, order])
    for name, value in out.items():
        largest = value.abs().max()
        assert (turned[name] - value[:, order]).abs().max() < 1e-5 * largest, name
        assert (turned[name] - value).abs().max() > 1e-2 * largest, name  # the views do differ


@pytest.mark.slow
def test_tiny_network_learns_and_compiles(make, scenes, tmp_path):
    """From scratch, on the sequences that it is scored on. Compiled blocks give the same losses."""
    more = [f"data.tartanair.test_root={scenes}", "data.augment=false", "val.samples.tartanair=8"]
    more += ["epochs=3", "lr=2e-3", "encoder_lr=2e-3", "validate_every=50"]
    args = make(tmp_path / "run", *more)
    run(*args, "max_steps=1")
    run(*args, "max_steps=300")
    start, end = metrics(tmp_path / "run")[1], metrics(tmp_path / "run")[300]
    assert end["val/auc@30"] > start["val/auc@30"] + 20
    assert end["val/point_error"] < 0.6 * start["val/point_error"]
    run(*make(tmp_path / "eager", "max_steps=2"))
    run(*make(tmp_path / "compiled", "max_steps=2", "compile=true"), timeout=600)
    eager, compiled = (metrics(tmp_path / name)[2]["loss/loss"] for name in ("eager", "compiled"))
    assert eager == pytest.approx(compiled, rel=1e-3)


def test_own_sequences_say_whether_their_lengths_are_metres(tmp_path):
    """Those that `convert` has made of photographs alone are not; an option wins."""
    section = {"root": write_folder(tmp_path / "room"), "metres": None}
    assert open_split("folder", section, "train").in_metres(0)
    (tmp_path / "colmap").mkdir()
    photographs = write_folder(tmp_path / "colmap" / "room")
    (photographs / "scene.json").write_text('{"metric": false}\n')
    section["root"] = photographs.parent
    assert not open_split("folder", section, "train").in_metres(0)
    assert open_split("folder", section | {"metres": True}, "train").in_metres(0)
