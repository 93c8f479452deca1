"""train.py as users run it, on generated objects."""

import csv
import json
import shutil
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from fine_tunings import fine_tune
from mvdiff_runs import refused, small
from mvdiff_runs import renders as renders
from mvdiff_runs import trained as trained
from PIL import Image
from runs import ROOT, checkpoint, log_of, metrics, run, script
from short_runs import tiny as tiny
from systems import SYSTEMS, tiny_data
from tiny_mvdiff import built

from common import config, optim
from common.log import Logger
from common.skips import Skips
from mvdiff import train, weights
from mvdiff.loss import total_loss
from mvdiff.model import UNet
from mvdiff.training.noise import add_noise, draw_step, object_generators
from mvdiff.weights import TINY

# ------------------------------------------------------------------------------ whole runs


def image_variation(folder) -> None:
    """Weights as stage 1 starts from: no camera embedding, an input for the noisy latent alone."""
    shutil.copytree(TINY, folder)
    config = weights.read_config(folder, "unet") | {"block_out_channels": [16, 16, 16]}
    config |= {"in_channels": 12, "class_embed_type": None}
    torch.manual_seed(5)
    unet = UNet(**weights.unet_arguments(config))
    state = {k: v for k, v in unet.state_dict().items() if not k.startswith("class_embedding")}
    weights.write_part(folder, "unet", config, SimpleNamespace(state_dict=lambda: state))


@pytest.mark.expensive
def test_two_stages_evaluation_and_inference(renders, tmp_path):
    """Stage 1 from image-variation weights, stage 2 from its result; what a run leaves is read."""
    image_variation(tmp_path / "variation")
    one, two = tmp_path / "one", tmp_path / "two"
    epoch = "steps=null epochs=1 batch_size=2 save_every=0 validate_every=0"
    output = run(*small(renders, one, epoch, f"init={tmp_path}/variation", config="image"))
    assert "steps 0 to 2" in log_of(one)  # five objects, four a step: an epoch's last step counts
    assert (one / "checkpoint" / "00000002.pt").exists()
    for words in ("12 input channels", "4 tensors of", "class_embedding"):
        assert words in output
    assert metrics(one)[2]["train/lr_camera"] == 10 * metrics(one)[2]["train/lr"] > 0

    inputs = tmp_path / "inputs"
    inputs.mkdir()
    shutil.copy(renders / "000" / "00001" / "rgb_000_front.png", inputs / "owl.png")
    (one / "checkpoint/trained_on.json").unlink()  # stage 1 has held out nothing
    changes = f"init={one} val.objects=2 val.pictures={inputs} data.clip_resize=tensor_noaa"
    output = run(*small(renders, two, changes, config="joint"), ranks=2)
    assert "tensors of *_joint_mid.*" in output and "val 2/2  normal error" in output
    assert "for validation: " in output and "2 objects, normal/silhouette agreement" in output
    before, after = (weights.read_part(it / "pipeline", "unet") for it in (one, two))
    assert all(torch.equal(before[name], after[name]) for name in before)
    new = after.keys() - before.keys()
    assert new and all("joint_mid" in name for name in new)
    # From zero: they learn
    assert any(after[name].any() for name in new if "to_out.0.weight" in name)
    index = weights.read_json(two / "pipeline" / "model_index.json")
    assert all((two / "pipeline" / part).is_dir() for part in index if not part.startswith("_"))

    logged = metrics(two)[2]
    names = {"loss/loss", "loss/color", "loss/normal", "train/grad_norm", "val/psnr"}
    assert names <= logged.keys()
    shown = np.array(Image.open(two / "vis" / "step_00000002" / "val_samples.png"))
    # Two objects below captions, each with normals, colours and their truth, 2.5 times as large
    assert shown.shape == (2 * 20 + 2 * (20 + 320) + 4, 5 * 32 * 2.5, 3)
    assert (two / "vis" / "step_00000002" / "pictures_owl_cfg2.0.png").exists()

    # One process and one object at a time: the figures are those of the training's two processes.
    words = f"--checkpoint {two} --data {renders} --guidance 2 --steps 2 --baselines --batch 1"
    words += " --num_validation_samples 2 --variant fp16"
    shown = f"--out {tmp_path}/new/scores.csv --tb {tmp_path}/tb --pictures 1"
    output = script("mvdiff/eval.py", *words.split(), *shown.split(), "--picture_dir", tmp_path)
    script("mvdiff/eval.py", *words.split(), "--out", tmp_path / "scores.json")
    assert "truth, autoencoded" in output and "2 objects, 4 views of 32 x 32" in output
    scores = json.loads((tmp_path / "scores.json").read_text())
    assert list(scores)[:3] == ["input in every view", "ground truth, autoencoded", "guidance 2"]
    result = scores["guidance 2"]
    for key, value in result["mean"].items():
        assert logged[f"val/{key}"] == pytest.approx(value, rel=1e-3, abs=1e-3)
    with open(tmp_path / "new" / "scores.csv", newline="") as file:
        rows = list(csv.DictReader(file))
    assert len(rows) == 3 * 2 and rows[-1]["run"] == "guidance 2"
    assert float(rows[-1]["psnr"]) == result["objects"][1]["psnr"]
    assert (tmp_path / "guidance_2.png").exists() and list((tmp_path / "tb").iterdir())

    # A folder in which two files share a stem.
    Image.open(inputs / "owl.png").save(inputs / "owl.webp", lossless=True)
    words = f"--checkpoint {two}/pipeline --unet {two}/checkpoint/00000002.pt --steps 1"
    (inputs / "cut.png").write_bytes(b"")  # the others go on
    output = script(
        "mvdiff/infer.py", *words.split(), "--image", inputs, "--out", tmp_path / "a", code=2
    )
    assert "1 of " in output and "cut.png" in output
    made = sorted(path.name for path in (tmp_path / "a" / "owl.png").iterdir())
    assert len(made) == 9 and {"grid.png", "normals_000_back.png", "rgb_000_left.png"} <= set(made)
    assert len(list((tmp_path / "a" / "owl.webp").iterdir())) == 9


def test_a_config_with_the_keys_of_diffusers_trains_in_debug_mode(tmp_path):
    """On noise instead of data. The keys stand in a file and on the command line."""
    image_variation(tmp_path / "weights")
    keys = f"""pretrained_model_name_or_path: {tmp_path}/weights, output_dir: {tmp_path}/run,
        train_data_dir: nowhere, debug: true, resolution: 32, num_views: 2, center_crop: true,
        random_flip: false, train_batch_size: 2, gradient_accumulation_steps: 2,
        num_train_epochs: 100, max_train_steps: 5, learning_rate: 1.0e-4, scale_lr: false,
        lr_scheduler: constant, lr_warmup_steps: 500, adam_beta1: 0.9, use_8bit_adam: false,
        mixed_precision: 'no', allow_tf32: false, dataloader_num_workers: 0,
        checkpointing_steps: 150, checkpoints_total_limit: 5, resume_from_checkpoint: null,
        p_uncond: 0.1, input_pertubation: 0.1, noise_offset: 0.05, snr_gamma: null, use_ema: false,
        report_to: wandb, wandb_args: {{project: x}}, validation_epochs: 500, validation_steps: 100,
        validation_guidance_scale: 1.0, push_to_hub: false,
        enable_xformers_memory_efficient_attention: true"""
    (tmp_path / "user.yaml").write_text(f"{{{keys}}}")
    rules = ROOT / "mvdiff" / "configs" / "variation.yaml"
    words = ["mvdiff/train.py", "--config", rules, "--config_path", tmp_path / "user.yaml"]
    run(*words, "log_every=1", "--prediction_type=v_prediction", "--debug_distributed")
    assert "each of 4 samples" in log_of(tmp_path / "run")
    assert sorted(metrics(tmp_path / "run")) == [1, 2, 3, 4, 5]
    assert not (tmp_path / "run" / "checkpoint" / "00000005_ema.pt").exists()
    schedule = weights.read_config(tmp_path / "run", "scheduler")
    assert schedule["prediction_type"] == "v_prediction"


@pytest.mark.expensive
def test_the_loss_of_a_new_network_is_the_variance_of_the_noise(trained):
    """For both domains and every quarter of the time steps."""
    losses = {name: x for name, x in metrics(trained)[1].items() if name.startswith("loss/")}
    assert len(losses) >= 4 and list(losses.values()) == pytest.approx([1] * len(losses), abs=0.25)


@pytest.mark.expensive
def test_the_second_stage_starts_from_the_last_step(tiny, tmp_path):
    configs = ROOT / "mvdiff" / "configs"
    first = config.read(configs / "image.yaml").workspace
    quick = {"ema": False, "vis_every": 0}

    def stage(name: str, init: str, **options) -> str:
        recipe = tmp_path / "stage.yaml"
        recipe.write_text(json.dumps({"init": init}))
        _, _, base, *words = tiny.words("mvdiff", quick, options, {"workspace": name})
        files = ["--config", ROOT / base, "--config", recipe]
        return script(ROOT / "mvdiff" / "train.py", *files, *words, cwd=tmp_path)

    stage(first, str(ROOT / "mvdiff" / "tiny"), max_steps=2)
    best, last = (checkpoint(tmp_path / first, step)["model"] for step in (1, 2))
    shutil.copy(tmp_path / first / "checkpoint" / "00000001.pt", tmp_path / first / "best.pt")
    assert not best["conv_out.weight"].equal(last["conv_out.weight"])

    second = {"from_scratch": False, "trainable_modules": "[joint_mid]"}
    stage("new", config.read(configs / "joint.yaml").init, **second)
    new = checkpoint(tmp_path / "new", 1)["model"]
    assert new["conv_out.weight"].equal(last["conv_out.weight"])


@pytest.mark.expensive
def test_a_users_file_overrides_the_views_of_the_weights(tmp_path, tmp_path_factory):
    data = tiny_data(tmp_path_factory, "mvdiff")
    options = {"model.sparse_mv_attention": "true", "max_steps": 1, "workers": 0}
    options |= {"model.block_out_channels": "[16,16]", "model.layers_per_block": 1}
    script(*SYSTEMS["mvdiff"].words(data, tmp_path / "four", options))
    (tmp_path / "mine.yaml").write_text("{model: {num_views: 6}, validate_every: 0}")
    words = "--config", tmp_path / "mine.yaml"
    fine_tune(tmp_path_factory, "mvdiff", tmp_path / "run", *words, init=tmp_path / "four")
    assert checkpoint(tmp_path / "run", 1)["config"]["num_views"] == 6


# ------------------------------------------------------------------------------ one step


def settings(*words):
    """tiny.yaml with two views of 32 x 32 pixels, and its frozen networks."""
    few = ["--config", str(ROOT / "mvdiff/configs/tiny.yaml"), "--resolution=32", "--num_views=2"]
    few.append("--model.block_out_channels=16,16,16")
    cfg = train.parse([*few, f"--init={TINY}", *words])
    return cfg, weights.load_frozen(weights.weights_folders(cfg), cfg.prediction_type)


def encoded_batch(frozen) -> dict[str, torch.Tensor]:
    """Two objects of random frozen work, as the cache gives them."""
    g = torch.Generator().manual_seed(0)
    latent = (frozen.vae.latent_channels, 4, 4)
    return {
        "mean": torch.randn(2, 2, 2, *latent, generator=g),
        "std": torch.rand(2, 2, 2, *latent, generator=g),
        "condition_mean": torch.randn(2, *latent, generator=g),
        "condition_std": torch.rand(2, *latent, generator=g),
        "embedding": torch.randn(2, frozen.image_encoder.projection_dim, generator=g),
        "camera": torch.randn(2, 2, 2, 10, generator=g),
        "is_normal": torch.tensor([[True, False]] * 2),
        "position": torch.arange(2),
    }


def test_the_target_has_the_offset_of_the_noise_and_not_the_perturbation():
    words = ("--prediction_type=epsilon", "--noise_offset=0.1", "--input_perturbation=0.5")
    cfg, frozen = settings(*words, "--no-use_classifier_free_guidance")
    batch = encoded_batch(frozen)
    generators = object_generators(1, batch["position"], torch.device("cpu"))
    draws = draw_step(generators, batch["mean"], 1000, cfg.noise)
    out = add_noise(batch, draws, frozen.diffusion, cfg.noise)
    noise = draws["noise"] + 0.1 * draws["offset"]
    assert total_loss({"prediction": noise}, out, "epsilon", **cfg.loss)["loss"] == 0
    latents = batch["mean"] + batch["std"] * draws["target"]
    noisy = frozen.diffusion.add_noise(latents, noise + 0.5 * draws["perturbation"], out["t"])
    torch.testing.assert_close(out["noisy"], noisy)
    assert torch.equal(out["latent"][:, 0, 0], batch["condition_mean"])  # nothing is dropped


def stepper(cfg, frozen):
    """A UNet, its average and optimizer, and make_step(step) for a run of four steps."""
    unet, _ = built(cfg)
    ema, optimizer, log = optim.make_ema(unet), train.build_optimizer(unet, cfg), Logger("unused")
    parts = [optimizer], torch.amp.GradScaler("cpu", enabled=False), Skips(None, log)

    def make_step(step):
        train.train_step(unet, [encoded_batch(frozen)], *parts, step, 4, cfg, log, ema, frozen)

    return unet, ema, optimizer, make_step


@pytest.mark.expensive
def test_rates_and_averages_of_the_first_steps():
    """The first update has rate 0 and copies the weights; the averages follow by (1 + n) / (10 +
    n). Rates fall to 1e-7, also where they count for each object of a step.
    """
    words = ("--lr_scheduler=polynomial", "--warmup_steps=2", "--camera_lr=10", "--scale_lr=true")
    cfg, frozen = settings(*words)
    lr = 2 * cfg.lr
    torch.manual_seed(0)
    unet, ema, optimizer, make_step = stepper(cfg, frozen)
    averages = [p.clone() for p in ema.parameters()]
    rates = (0, lr / 2, lr, (lr + 1e-7) / 2)
    for step, (decay, rate) in enumerate(zip((0, 2 / 11, 3 / 12, 4 / 13), rates, strict=True)):
        before = [p.detach().clone() for p in unet.parameters()]
        make_step(step)
        assert [group["lr"] for group in optimizer.param_groups] == pytest.approx([rate, 10 * rate])
        moved = [not torch.equal(a, b) for a, b in zip(before, unet.parameters(), strict=True)]
        assert any(moved) == (step > 0)
        pairs = zip(averages, unet.parameters(), strict=True)
        averages = [decay * average + (1 - decay) * p.detach() for average, p in pairs]
        torch.testing.assert_close(list(ema.parameters()), averages, atol=1e-6, rtol=1e-4)


@pytest.mark.expensive
def test_in_16_bit_with_checkpointing_and_a_frozen_trunk():
    """The step that a GPU runs, on a CPU."""
    cfg, frozen = settings("--amp=bf16", "--checkpointing=true", "--trainable_modules=joint_mid")
    unet, _, _, make_step = stepper(cfg, frozen)
    before = {name: p.detach().clone() for name, p in unet.named_parameters()}
    frozen.cast(torch.bfloat16)
    for step in (1, 2, 3):
        make_step(step)
    for name, parameter in unet.named_parameters():
        moved = not torch.equal(parameter, before[name])
        assert parameter.isfinite().all() and (not moved or "joint_mid" in name)
        assert moved or "joint_mid" not in name


# ------------------------------------------------------------------------------ mistakes


@pytest.mark.parametrize(
    "arguments, message",
    [
        ("--learning_rat 1", "learning_rat"),
        ("--batch_size many", "'batch_size'"),
        ("--timestep_sharing view", "noise.timestep_sharing"),
        ("--lr_scheduler cos", "lr_scheduler"),
        ("--data.crop centre", "data.crop"),
        ("--data.augment null", "data.augment"),
        (f"--seed {2**64}", "seed"),
        ("--encoder_lr 1e-5", "encoder_lr"),
        ("--lr_scheduler constant", "--warmup_steps"),
        ("--trainable_modules joint_mid --camera_lr 3", "--camera_lr"),
        ("--ema false --ema_decay 0.5", "--ema_decay"),
        ("--val.objects 1 --val.select_by ssim", "val.select_by"),
        ("--bg_color mauve", "background 'mauve'"),
        ("--pred_type mix", "data.pred_type"),
        ("--condition_view front_left", "'front_left'"),
        ("--trainable_modules [joint_mid,joint_middle]", "'joint_middle'"),
        ("--val.objects 5", "val.objects"),
        ("--init nowhere", "nowhere"),
        ("--init null", "--init"),
        ("--data.root no/such/data", "no/such/data"),
        ("--val.pictures mvdiff/tiny/vae", "mvdiff/tiny/vae"),
        ("--checkpoint 77", "no step 77"),
        ("--noise.one_step true --prediction_type epsilon", "v_prediction"),
        ("--val.root DATA --val.objects 1", "DATA"),  # held-out objects would be trained on
        ("--from_scratch false", "mvdiff/tiny/unet"),
    ],
)
def test_a_mistake_gives_one_line_and_leaves_nothing(renders, tmp_path, arguments, message):
    arguments, message = (it.replace("DATA", str(renders)) for it in (arguments, message))
    assert message in refused(*small(renders, tmp_path / "bad"), *arguments.split())
    assert not (tmp_path / "bad").exists()
