"""pi3/train.py: its three stages, Pi3X, sharding, clipping and wrong input, on generated scenes."""

import shutil
from unittest import mock

import golden
import numpy as np
import pytest
import torch
from boards import accumulated
from pi3_runs import JOINT, PI3X
from pi3_scenes import small_scenes
from repetitions import long_only, one_of
from runs import ROOT, call, checkpoint, difference, log_of, metrics, once, run, same_end, script
from tiny_pi3 import NARROW, NET
from torch import nn

import pi3.model
from common import config, data
from common.images import read_image
from common.log import Logger
from common.skips import Skips
from common.weights import read_weights
from pi3 import train
from pi3.dataset import Mixture
from pi3.nets.segformer import SegFormer
from pi3.readers import TartanAir

SMALL = [*NET, "batch_size=6", "val.samples.tartanair=0", "val.image_num=2", "log_every=1"]
SMALL += ["workers=0", "vis_every=0", "validate_every=0", "load_vggt=false", "data.check=false"]
FOUR = ("accumulation=4", "save_every=1", "keep_last=9", "max_steps=3", "freeze_encoder=true")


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


@pytest.fixture(scope="session")
def straight(make, tmp_path_factory):
    """Three steps of four micro-batches on one process: what other runs are compared with."""
    return once(tmp_path_factory, "pi3_straight", lambda folder: script(*make(folder, *FOUR)))


@pytest.mark.expensive
def test_three_stages_by_the_users_commands(make, tmp_path):
    """Recipes named as in the official commands, with official keys, each from the one before."""
    folder = {name: tmp_path / name for name in ("lowres", "highres", "conf")}

    def stage(name: str, *more, steps: int = 2) -> str:
        words = make(folder[name], f"name=pi3_{name}", "train.num_epoch=1", *more)
        words[1:3] = [f"train=train_pi3_{name}"]
        weights = ["data.weights.scannet=0", "data.weights.co3d=0"]
        samples = ["test_dataset.samples.scannet=0", "test_dataset.samples.co3d=0"]
        own = ["val.samples.tartanair=2", f"train.iters_per_epoch={steps}", "amp=off"]
        return script(*words, *weights, *samples, *own)

    output = stage("lowres")
    assert max(metrics(folder["lowres"])) == 2 and "AUC@30" in output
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
    assert "conf_init point_decoder" in output
    after = checkpoint(folder["conf"], 3)["model"]
    assert not difference({name: after[name] for name in before}, before)
    started = before["point_decoder.linear_out.weight"]
    assert not torch.equal(after["conf_decoder.linear_out.weight"], started)
    one, two = metrics(folder["conf"])[1], metrics(folder["conf"])[2]
    assert one["val/loss/confidence"] != two["val/loss/confidence"] > 0
    assert one["val/loss/points"] == two["val/loss/points"]  # what is frozen does not move


@pytest.mark.expensive
def test_a_run_in_bfloat16_validates_and_draws(make, tmp_path):
    more = ["train.max_img_per_gpu=4", "log.max_checkpoints=1", "val.samples.tartanair=3"]
    more += ["max_steps=3", "validate_every=1", "save_every=1", "vis_every=2", "amp=bf16"]
    assert "\n3 validation samples" in script(*make(tmp_path, *more))
    assert all("val/auc@30" in metrics(tmp_path)[step] for step in (1, 2, 3))
    assert not (tmp_path / "checkpoint/00000001.pt").exists()
    assert read_image(tmp_path / "vis/step_00000002/train_image_truth_depth.png").any()
    tags = accumulated(tmp_path / "tb").Tags()
    assert {"loss/normals", "val/auc@30"} <= set(tags["scalars"])
    assert "train/image_truth_depth" in tags["images"]


@pytest.mark.expensive
def test_a_network_that_gives_no_number_ends_no_run(make, tmp_path):
    """Here a step of this size broke it."""
    script(*make(tmp_path, "lr=1e30", "val.samples.tartanair=1", "max_steps=2", "validate_every=1"))
    assert metrics(tmp_path)[2]["val/point_error"] is None
    assert not list((tmp_path / "checkpoint").glob("best*.pt"))


def test_a_batch_above_clip_loss_gives_no_gradient(scenes, tmp_path):
    reader = TartanAir(scenes)
    sample = Mixture([reader], [1.0]).sample(reader, 0, 2, (56, 42), np.random.default_rng(0))
    batch = data.stack([sample | {"position": 0, "bad": []}])

    def step(*words) -> tuple[dict, float]:
        cfg = train.parse(["--config", str(ROOT / "pi3/configs/tiny.yaml"), *NET, *words])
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


@pytest.mark.expensive
def test_batches_above_clip_loss_are_named_early(make, straight, tmp_path):
    output = script(*make(tmp_path, "clip_loss=0.001", "max_steps=7"))
    assert "clip_loss" in output.partition("step 2/")[0] and "no gradient reaches" not in output
    assert "clip_loss" not in log_of(straight)


@pytest.mark.parametrize(
    "word, message",
    [
        ("data.tartanair.root=no/such", "no/such"),
        ("data.tartanair.root=null", "data.tartanair.root"),
        ("data.weights.scannet=1", "data.scannet.root"),
        ("parallel=dp", "parallel"),
        ("data.random_resolution=flase", "data.random_resolution"),
        ("init=no/such.pt", "no/such.pt"),
        ("model.dec_dim=40", "dec_dim 40"),
        ("keep_features=true", "--freeze_encoder"),
        ("keep_features=true freeze_encoder=true", "--data.augment false"),
        ("model.train_conf=true", "stage conf"),
        ("batch_size=1", "batch_size"),
        ("data.resolution=[50,42]", "multiples of 14"),
        ("train.max_img_per_gpus=3", "train.max_img_per_gpus"),
        ("train=lowres", "lowres.yaml"),
        ("checkpoint=77", "--checkpoint 77"),
        ("lr=1e30", "Easy/P000 (frames "),
    ],
)
def test_wrong_input_is_named(make, tmp_path, word, message):
    more = ["max_steps=9", "max_bad_steps=2", "encoder_lr=1e30", "sky.ckpt=null"]
    with pytest.raises((ValueError, OSError, RuntimeError)) as caught:
        call(train.main, *make(tmp_path / "bad", *more, *word.split())[1:])
    assert message in str(caught.value)


def test_all_that_is_missing_is_named_at_once(make, tmp_path):
    words = ["data.weights.scannet=1", "data.weights.co3d=1", "data.weights.folder=1"]
    words += ["init=ckpts/Pi3/model.safetensors", "model.train_conf=true", "sky.ckpt=ckpts/sky.pth"]
    error = script(*make(tmp_path, *words), code=2)
    for named in ("ckpts/Pi3/model.safetensors", "--init yyfz233/Pi3", "SegFormer"):
        assert named in error
    assert "--data.scannet.root FOLDER --data.co3d.root FOLDER --data.folder.root FOLDER" in error


@pytest.mark.expensive
@pytest.mark.parametrize(("first", "second"), one_of([(30, 4), (1, 1)], (30, 4)))
def test_a_later_stage_recomputes_at_least_the_default(first, second, make, tmp_path):
    kept = "model.num_dec_blk_not_to_checkpoint"
    stored = lambda name: config.find(config.read(tmp_path / name / "config.yaml"), kept)
    script(*make(tmp_path / "first", f"{kept}={first}", "max_steps=1"))
    script(*make(tmp_path / "second", f"init={tmp_path / 'first'}", "max_steps=1"))
    assert stored("second") == second
    for steps in (1, 2):  # its own value stays when it resumes
        script(
            *make(
                tmp_path / "own", f"init={tmp_path / 'first'}", f"{kept}=30", f"max_steps={steps}"
            )
        )
    assert stored("own") == 30 and list(metrics(tmp_path / "own")) == [1, 2]


@pytest.mark.expensive
def test_a_run_in_epochs_resumes_in_steps(make, tmp_path):
    words = make(tmp_path, "epochs=1", "iters_per_epoch=2", "max_steps=1")
    script(*words)
    assert "resumed at step 1" in script(*words, "max_steps=6", "--steps", 2)
    assert list(metrics(tmp_path)) == [1, 2]


@pytest.mark.expensive
def test_without_a_score_that_can_change_the_last_weights_count(make, tmp_path):
    """Only Pi3X's layers for known cameras train, and the validation gives it images alone."""
    words = [*PI3X, "lora=2", "lora_layers=['pose_inject_blk.*']", "max_steps=4"]
    output = script(*make(tmp_path, *words, "val.samples.tartanair=1", "validate_every=2"))
    assert "the final weights" in output and read_weights(tmp_path)[1]["step"] == 4


@pytest.mark.expensive
def test_a_run_that_lists_the_mask_token_among_its_parameters_resumes_exactly(make, tmp_path):
    """Nothing reads the mask token of a DINOv2 without registers. Up to 0.17 it was trainable."""

    def as_in_0_17(model, *arguments, freeze=pi3.model.freeze, **options):
        freeze(model, *arguments, **options)
        model.encoder.mask_token.requires_grad_(True)

    words = lambda name: make(tmp_path / name, "model.enc_registers=false", "steps=3")
    with mock.patch.object(pi3.model, "freeze", as_in_0_17):
        script(*words("begun"), "max_steps=1")
        script(*words("whole"))
    groups = checkpoint(tmp_path / "begun", 1, "optimizer")["optimizers"][0]["param_groups"]
    assert any("encoder.mask_token" in group["param_names"] for group in groups)
    assert "step 1/3" not in script(*words("begun"))
    assert not difference(*(checkpoint(tmp_path / it, 3)["model"] for it in ("begun", "whole")))


@pytest.mark.slow
def test_tiny_network_learns_and_compiles(make, scenes, tmp_path):
    """From scratch, on the sequences that it is scored on. Compiled blocks give the same losses."""
    more = [f"data.tartanair.test_root={scenes}", "data.augment=false", "val.samples.tartanair=8"]
    more += ["epochs=3", "lr=2e-3", "encoder_lr=2e-3", "validate_every=50", "val.on_training=true"]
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


# ------------------------------------------------------------------------------ several ranks


@pytest.mark.expensive
def test_two_ranks_train_an_encoder_with_an_unused_mask_token(make, tmp_path):
    run(*make(tmp_path, "model.enc_registers=false", "steps=3", "save_every=1"), ranks=2)
    assert ".encoder.cls_token" in difference(*(checkpoint(tmp_path, n)["model"] for n in (1, 3)))


TWO_MACHINES = """
import os, runpy
os.environ["LOCAL_WORLD_SIZE"] = "2"
runpy.run_path("pi3/train.py", run_name="__main__")
"""


@pytest.mark.expensive
@pytest.mark.parametrize("ranks", [2, *long_only(4)])
def test_sharded_ranks_give_the_losses_of_one(make, tmp_path, straight, ranks):
    """Four ranks play two machines. Resumed with validations, a run goes on as without them."""
    more = ("parallel=fsdp", f"accumulation={4 // ranks}", "max_steps=2")
    program, *words = make(tmp_path, *FOUR, *more)
    if ranks == 4:
        program = tmp_path / "train.py"
        program.write_text(TWO_MACHINES)
    run(program, *words, ranks=ranks)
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
    again = tmp_path / "again"
    shutil.copytree(tmp_path, again)
    more = [f"workspace={again}", "checkpoint=1", "val.samples.tartanair=3", "validate_every=1"]
    assert "resumed at step 1" in run(program, *words, *more, ranks=ranks)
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
    words = make(tmp_path, *FOUR, "accumulation=2")
    run(*words, f"parallel={first}", "max_steps=1", ranks=2)
    assert "resumed at step 1" in run(*words, f"parallel={then}", ranks=2)
    for key in ("loss/loss", "train/grad_norm"):  # which depend on the moments of step 1
        assert metrics(tmp_path)[3][key] == pytest.approx(metrics(straight)[3][key], rel=2e-4)


@pytest.mark.parametrize("parallel", ["fsdp", *long_only("ddp")])
@pytest.mark.expensive
def test_pi3x_trains_with_known_cameras_and_depth(make, tmp_path, parallel):
    """Also on several ranks, whose views are told different things."""
    whole = tmp_path / "whole"
    words = [*PI3X, "model.dec_depth=4", "max_steps=2", "save_every=2"]
    words += ["conditions.plain=0.2", "conditions.poses=0.7"]
    script(*make(whole, *words, "accumulation=2"))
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
    words = [f"init={whole}", "model.dec_depth=4", "max_steps=1", *JOINT]
    script(*make(tmp_path / "tuned", *words))
    assert metrics(tmp_path / "tuned")[1]["loss/metric"] > 0


# Rank 0 has more views than a head takes at a time, and rank 1 fewer
SHARDED = f"""
import copy
import torch
from common import dist
from pi3 import train
from pi3.model import Pi3, freeze

def main():
    dist.start(60)
    cfg = train.parse(["parallel=fsdp", "amp=off", "bf16_gradients=false"])
    scenes = [torch.rand(1, views, 3, 14, 28, generator=torch.manual_seed(1)) for views in (70, 3)]
    own = scenes[dist.rank()]
    for stage in (1, 3):
        torch.manual_seed(0)
        model = Pi3(train_conf=True, **{NARROW})
        freeze(model, all_but_conf=stage == 3)
        whole = copy.deepcopy(model)
        train.shard(model, cfg)
        assert train.is_sharded(model)
        with torch.no_grad():
            found, expected = model.eval()(own), whole.eval()(own)
        torch.testing.assert_close(found, expected, rtol=1e-3, atol=1e-4)
        print(f"stage {{stage}} validated")
    model.train()(own)["conf"].mean().backward()
    for scene in scenes:
        (whole.train()(scene)["conf"].mean() / 2).backward()
    found = {{n: p.grad.full_tensor() for n, p in model.named_parameters() if p.requires_grad}}
    expected = {{n: p.grad for n, p in whole.named_parameters() if p.requires_grad}}
    assert {{name.split(".")[0] for name in found}} == {{"conf_decoder", "conf_head"}}
    torch.testing.assert_close(found, expected, rtol=1e-3, atol=1e-5)
    print("stage 3 trained")

dist.run(main)
"""


@pytest.mark.expensive
@pytest.mark.torch_from("2.10")
def test_sharded_ranks_may_have_different_numbers_of_views(tmp_path):
    (tmp_path / "sharded.py").write_text(SHARDED)
    output = run(tmp_path / "sharded.py", ranks=2, timeout=120, PYTHONPATH=str(ROOT))
    for line in ("stage 1 validated", "stage 3 validated", "stage 3 trained"):
        assert output.count(line) == 2
