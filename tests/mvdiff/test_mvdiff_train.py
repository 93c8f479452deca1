"""mvdiff/train.py, eval.py, infer.py and tools/data.py as users run them, on generated objects."""

import csv
import json
import shutil
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest
import torch
import yaml
from PIL import Image
from runs import ROOT, call, generated, log_of, metrics, once, run
from test_mvdiff_model import built

from common import dist, optim
from common.log import Logger
from common.skips import Skips
from mvdiff import eval as evaluation
from mvdiff import infer, train, weights
from mvdiff.loss import total_loss
from mvdiff.model import UNet
from mvdiff.tools import data as tools
from mvdiff.training.noise import add_noise, draw_step, object_generators

TINY = str(ROOT / "mvdiff" / "tiny")
# fmt: off
SMALL = {
    "data.resolution": 32, "data.max_objects": "null", "model.num_views": 4,
    "model.block_out_channels": "16,16,16", "val.objects": 0, "val.train_objects": 0,
    "val.steps": 2, "val.guidance": "[2.0]", "val.first": "false", "steps": 2, "batch_size": 1,
    "warmup_steps": 1, "workers": 0, "log_every": 1, "amp": "off",
}
# fmt: on
FRESH = {"loss__snr_gamma": "null", "prediction_type": "epsilon"}


@pytest.fixture(scope="session")
def renders(tmp_path_factory):
    return generated(tmp_path_factory, "mvdiff", "--scenes", "5", "--size", "32x32")


def small(renders, workspace, config: str = "tiny", **changes) -> list[str]:
    """Arguments of a small run; names with two underscores stand for dotted ones."""
    values = SMALL | {"data.root": renders, "workspace": workspace}
    values |= {name.replace("__", "."): value for name, value in changes.items()}
    options = [f"--{name}={value}" for name, value in values.items()]
    return ["mvdiff/train.py", "--config", f"mvdiff/configs/{config}.yaml", *options]


@pytest.fixture(scope="session")
def trained(renders, tmp_path_factory):
    """A run of two steps; its network starts at random and weighs all time steps alike."""

    def make(folder):
        run(*small(renders, folder, **FRESH))

    return once(tmp_path_factory, "mvdiff_trained", make)


@pytest.fixture
def script(monkeypatch, capsys):
    """Run the main() of a script with these words in this process; its output."""
    monkeypatch.chdir(ROOT)

    def script(main, *words, code: int = 0) -> str:
        try:
            assert call(partial(dist.run, main), *words) == code
        finally:
            dist.finish()
        output = capsys.readouterr()
        return output.out + output.err

    return script


@pytest.fixture
def refused(script):
    """The same for a mistake: the line that tells it."""

    def refused(main, *words) -> str:
        output = script(main, *words, code=2)
        assert "error: " in output.splitlines()[-1] and "Traceback" not in output
        return output.splitlines()[-1]

    return refused


def image_variation(folder) -> None:
    """Weights as stage 1 starts from: no camera embedding, an input for the noisy latent alone."""
    shutil.copytree(TINY, folder)
    config = weights.read_config(folder, "unet") | {"block_out_channels": [16, 16, 16]}
    config |= {"in_channels": 12, "class_embed_type": None}
    torch.manual_seed(5)
    unet = UNet(**weights.unet_arguments(config))
    state = {k: v for k, v in unet.state_dict().items() if not k.startswith("class_embedding")}
    weights.write_part(folder, "unet", config, SimpleNamespace(state_dict=lambda: state))


# ------------------------------------------------------------------------------ whole runs


@pytest.mark.expensive
def test_two_stages_evaluation_and_inference(renders, tmp_path, script):
    """Stage 1 from image-variation weights, stage 2 from its result; what a run leaves is read."""
    image_variation(tmp_path / "variation")
    one, two = tmp_path / "one", tmp_path / "two"
    epoch = {"steps": "null", "epochs": 1, "batch_size": 2, "save_every": 0, "validate_every": 0}
    output = run(*small(renders, one, "image", init=tmp_path / "variation", **epoch))
    assert "steps 0 to 2" in log_of(one)  # five objects, four a step: an epoch's last step counts
    assert (one / "checkpoint" / "00000002.pt").exists()
    for words in ("12 input channels", "4 tensors of", "class_embedding"):
        assert words in output
    assert metrics(one)[2]["train/lr_camera"] == 10 * metrics(one)[2]["train/lr"] > 0

    inputs = tmp_path / "inputs"
    inputs.mkdir()
    shutil.copy(renders / "000" / "00001" / "rgb_000_front.png", inputs / "owl.png")
    changes = {"init": one, "val__objects": 2, "val__pictures": inputs}
    changes["data__clip_resize"] = "tensor_noaa"
    output = run(*small(renders, two, "joint", **changes), ranks=2)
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
    output = script(evaluation.main, *words.split(), *shown.split(), "--picture_dir", tmp_path)
    script(evaluation.main, *words.split(), "--out", tmp_path / "scores.json")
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
    output = script(infer.main, *words.split(), "--image", inputs, "--out", tmp_path / "a", code=2)
    assert "1 of " in output and "cut.png" in output
    published = ("--published", "--out", tmp_path / "b")
    script(infer.main, *words.split(), inputs / "owl.png", *published)
    made = sorted(path.name for path in (tmp_path / "a" / "owl.png").iterdir())
    assert len(made) == 9 and {"grid.png", "normals_000_back.png", "rgb_000_left.png"} <= set(made)
    assert len(list((tmp_path / "a" / "owl.webp").iterdir())) == 9
    published = tmp_path / "b" / "cropsize-24-cfg2.0" / "owl"
    modes = {"rgb_000_left.png": "RGB", "normals/normals_000_left.png": "RGB"}
    modes |= {"masked_colors/rgb_000_left.png": "RGBA", "normals_000_left.png": "RGBA"}
    assert {name: Image.open(published / name).mode for name in modes} == modes


@pytest.mark.expensive
def test_training_from_the_cache(renders, trained, tmp_path, script):
    """The same losses as without it, and without the pictures; changed ones are noticed."""
    home, cache = tmp_path / "data", tmp_path / "cache"
    shutil.copytree(renders, home)
    make = ["cache", cache, *small(home, "none", **FRESH)[1:]]
    assert "entries: 5 written, 0 kept" in run("mvdiff/tools/data.py", *make, ranks=2)
    run(*small(tmp_path / "nowhere", tmp_path / "cached", latent_cache_dir=cache, **FRESH))
    live, cached = metrics(trained), metrics(tmp_path / "cached")
    for step in (1, 2):
        names = [name for name in live[step] if name.startswith("loss/")]
        assert len(names) >= 4
        for name in names:
            assert cached[step][name] == pytest.approx(live[step][name], rel=1e-4)
    changed = home / "000" / "00002" / "rgb_000_right.png"
    Image.open(changed).rotate(90).save(changed)
    assert "entries: 1 written, 4 kept" in script(tools.main, *make)


def test_the_users_document_in_debug_mode(tmp_path):
    """Its own keys and values, noise instead of data, in a file and on the command line."""
    image_variation(tmp_path / "weights")
    # fmt: off
    keys = {
        "pretrained_model_name_or_path": str(tmp_path / "weights"),
        "output_dir": str(tmp_path / "run"), "train_data_dir": "nowhere", "debug": True,
        "resolution": 32, "num_views": 2, "center_crop": True, "random_flip": False,
        "train_batch_size": 2, "gradient_accumulation_steps": 2, "num_train_epochs": 100,
        "max_train_steps": 5, "learning_rate": 1e-4, "scale_lr": False, "lr_scheduler": "constant",
        "lr_warmup_steps": 500, "adam_beta1": 0.9, "use_8bit_adam": False, "mixed_precision": "no",
        "allow_tf32": False, "dataloader_num_workers": 0, "checkpointing_steps": 150,
        "checkpoints_total_limit": 5, "resume_from_checkpoint": None, "p_uncond": 0.1,
        "input_pertubation": 0.1, "noise_offset": 0.05, "snr_gamma": None, "use_ema": False,
        "report_to": "wandb", "wandb_args": {"project": "x"}, "validation_epochs": 500,
        "validation_steps": 100, "validation_guidance_scale": 1.0, "push_to_hub": False,
        "enable_xformers_memory_efficient_attention": True,
    }
    # fmt: on
    (tmp_path / "user.yaml").write_text(yaml.safe_dump(keys))
    rules = ROOT / "mvdiff" / "configs" / "variation.yaml"
    words = ["mvdiff/train.py", "--config", rules, "--config_path", tmp_path / "user.yaml"]
    run(*words, "log_every=1", "--prediction_type=v_prediction", "--debug_distributed")
    assert "each of 4 samples" in log_of(tmp_path / "run")
    assert sorted(metrics(tmp_path / "run")) == [1, 2, 3, 4, 5]
    assert not (tmp_path / "run" / "checkpoint" / "00000005_ema.pt").exists()
    schedule = weights.read_config(tmp_path / "run", "scheduler")
    assert schedule["prediction_type"] == "v_prediction"


def test_an_official_wonder3d_file_is_read(tmp_path):
    """Its sections and keys mean what they mean there, or nothing."""
    data_keys = """ {
      root_dir: renders, num_views: 4, groups_num: 1, bg_color: gray, img_wh: [256, 256],
      object_list: names.json, invalid_list: bad.json, validation: false,
      num_validation_samples: 16, read_normal: true, read_mask: true, mix_color_normal: true,
      suffix: png, subscene_tag: 3}"""
    text = f"""
    pretrained_model_name_or_path: lambdalabs/sd-image-variations-diffusers
    pretrained_unet_path: null
    revision: null
    train_dataset:{data_keys}
    validation_dataset:{data_keys.replace("gray", "white")}
    validation_train_dataset:{data_keys}
    output_dir: outputs/mix
    train_batch_size: 32
    max_train_steps: 30000
    gradient_accumulation_steps: 2
    gradient_checkpointing: true
    learning_rate: 1.e-4
    snr_gamma: 5.0
    mixed_precision: fp16
    checkpoints_total_limit: 20
    resume_from_checkpoint: latest
    validation_sanity_check: true
    condition_drop_rate: 0.05
    scale_input_latents: true
    pipe_kwargs: {{camera_embedding_type: e_de_da_sincos, num_views: 4}}
    pipe_validation_kwargs: {{eta: 0.5}}
    validation_guidance_scales: [1.0, 3.0]
    unet_from_pretrained_kwargs:
      camera_embedding_type: e_de_da_sincos
      projection_class_embeddings_input_dim: 10
      cd_attention_mid: true
      num_views: 4
      sample_size: 32
      zero_init_conv_in: true
      zero_init_camera_projection: false
    num_views: 4
    camera_embedding_type: e_de_da_sincos
    drop_type: drop_as_a_whole
    last_global_step: 0
    trainable_modules: [joint_mid]
    """
    (tmp_path / "mix.yaml").write_text(text)
    cfg = train.parse(["--config", str(tmp_path / "mix.yaml")])
    assert (cfg.data.root, cfg.data.object_list) == ("renders", "names.json")
    assert cfg.data.background == "gray"
    assert (cfg.model.num_views, cfg.model.cd_attention_mid, cfg.val.objects) == (4, True, 16)
    assert (cfg.steps, cfg.batch_size, cfg.accumulation, cfg.amp) == (30000, 32, 2, "fp16")
    assert (cfg.val.eta, cfg.val.first, cfg.trainable_modules) == (0.5, True, ["joint_mid"])
    assert (cfg.workspace, cfg.keep_last) == ("outputs/mix", 20)
    assert cfg.data.pred_type == "joint"  # which cross-domain attention needs


def test_the_config_of_a_run_of_version_8b84466_is_read(tmp_path):
    """There null under a second name meant the first one."""
    text = """
    train_data_dir: renders
    num_views: 4
    row_order: normal_first
    variant: null
    unet_from_pretrained_kwargs: {num_views: null, sample_size: null, mvcd_attention: false}
    trainable_modules: null
    vae_chunk: null
    validation_crop_size: -1
    validation_guidance_scales: [1.0, 2.0]
    validation_guidance_scale: null
    vis_every: null
    keep_last: 20
    pipe_validation_kwargs: {}
    pipe_kwargs: {}
    """
    (tmp_path / "config.yaml").write_text(text)
    cfg = train.parse(["--config", str(tmp_path / "config.yaml")])
    assert (cfg.data.root, cfg.model.num_views, cfg.val.guidance) == ("renders", 4, [1, 2])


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


def stepper(cfg, frozen):
    """A UNet, its average and optimizer, and make_step(step) for a run of four steps."""
    unet, _ = built(cfg)
    ema, optimizer, log = optim.make_ema(unet), train.build_optimizer(unet, cfg), Logger("unused")
    parts = [optimizer], torch.amp.GradScaler("cpu", enabled=False), Skips(None, log)

    def make_step(step):
        train.train_step(unet, [encoded_batch(frozen)], *parts, step, 4, cfg, log, ema, frozen)

    return unet, ema, optimizer, make_step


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
def test_a_fresh_network_errs_by_the_noises_power(trained):
    """For both domains and every quarter of the time steps."""
    losses = {name: x for name, x in metrics(trained)[1].items() if name.startswith("loss/")}
    assert len(losses) >= 4 and list(losses.values()) == pytest.approx([1] * len(losses), abs=0.25)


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
        ("--learning_rat 1", "did you mean"),
        ("--batch_size many", "'batch_size' must be of type int"),
        ("--timestep_sharing view", "noise.timestep_sharing must be one of group"),
        ("--lr_scheduler cos", "lr_scheduler must be one of constant"),
        ("--data.crop centre", "data.crop must be one of center"),
        ("--data.augment null", "data.augment"),
        (f"--seed {2**64}", "seed"),
        ("--encoder_lr 1e-5", "encoder_lr"),
        ("--lr_scheduler constant", "--warmup_steps has no effect"),
        ("--trainable_modules joint_mid --camera_lr 3", "--camera_lr has no effect"),
        ("--ema false --ema_decay 0.5", "--ema_decay has no effect"),
        ("--val.objects 1 --val.select_by ssim", "val.select_by"),
        ("--bg_color mauve", "background 'mauve' is not white"),
        ("--pred_type mix", "set data.pred_type to joint (now mix)"),
        ("--condition_view front_left", "'front_left' is not one of the views"),
        ("--trainable_modules joint_middle", "no module's name ends with 'joint_middle'"),
        ("--val.objects 5", "all 5 objects would be held out: lower val.objects"),
        ("--init nowhere", "nowhere: not a weights folder containing"),
        ("--init null", "no weights for unet: pass --init with"),
        ("--data.root no/such/data", "no/such/data: no such folder of renderings"),
        ("--val.pictures mvdiff/tiny/vae", "mvdiff/tiny/vae: no images found ("),
        ("--checkpoint 77", "no step 77"),
        (
            "--noise.one_step true --prediction_type epsilon",
            "unless prediction_type is v_prediction",
        ),
        ("--from_scratch false", "mvdiff/tiny/unet: no .safetensors or .bin file with weights"),
    ],
)
def test_a_mistake_gives_one_line_and_leaves_nothing(
    renders, tmp_path, refused, arguments, message
):
    words = small(renders, tmp_path / "bad")[1:]
    assert message in refused(train.main, *words, *arguments.split())
    assert not (tmp_path / "bad").exists()


@pytest.mark.expensive
@pytest.mark.parametrize(
    "arguments, message",
    [
        ("--condition_view front_left", "'front_left' is not one of the views"),
        ("--steps 1001", "1001 sampling steps"),
        ("--domain color", "cross-domain attention needs both normals and colours"),
        ("--unet RUN/checkpoint/00000002_optimizer.pt", "00000002_optimizer.pt"),
        ("--unet nowhere", "nowhere: not a weights folder containing unet/"),
        ("--out RUN/config.yaml/x.json", "config.yaml"),
        ("--limit 0", "must be at least 1"),
    ],
)
def test_an_evaluation_that_cannot_be_is_told_in_one_line(
    renders, trained, refused, arguments, message
):
    words = f"--checkpoint RUN --data {renders} --steps 2 {arguments}".replace("RUN", str(trained))
    assert message in refused(evaluation.main, *words.split())


@pytest.mark.expensive
def test_objects_that_cannot_be_read_are_told(renders, trained, tmp_path, script, refused):
    home = tmp_path / "data"
    shutil.copytree(renders, home)
    (home / "000" / "00001" / "normals_000_back.png").unlink()
    (home / "000" / "00003" / "mask_000_front.png").write_bytes(b"")
    words = f"check {home} --out {tmp_path}/check.png --resolution 32"
    output = script(tools.main, *words.split(), code=1)
    assert "normals_000_back.png: no such file" in output
    assert "mask_000_front.png" in output and "2 of 5 objects cannot be used" in output
    words = f"--checkpoint {trained} --data {home} --steps 1 --guidance 1".split()
    output = script(evaluation.main, *words)
    assert output.count("skipped an object") == 2 and "3 objects, 4 views" in output
    for picture in home.glob("*/*/rgb_*.png"):
        picture.write_bytes(b"")
    assert "no object could be read" in refused(evaluation.main, *words)


@pytest.mark.expensive
def test_truth_that_does_not_fit_together_is_not_scored(renders, trained, tmp_path, refused):
    """Neither by eval.py nor by a training."""
    home = tmp_path / "data"
    shutil.copytree(renders, home)
    for picture in home.glob("*/*/normals_*.png"):
        normals = np.array(Image.open(picture))
        normals[..., 1] = 255 - normals[..., 1]
        Image.fromarray(normals).save(picture)
    line = refused(evaluation.main, "--checkpoint", trained, "--data", home)
    assert "y points down" in line and "--no_check skips this check" in line
    words = small(renders, tmp_path / "run", val__root=home, val__objects=2)[1:]
    assert "y points down" in refused(train.main, *words)


def test_shipped_configs_are_those_of_the_recipes():
    """image.yaml and joint.yaml: the published recipe; variation.yaml: the document's rules."""
    read = lambda name: train.parse(["--config", str(ROOT / "mvdiff" / "configs" / f"{name}.yaml")])
    one, two, other = read("image"), read("joint"), read("variation")
    for cfg, steps, lr in ((one, 30000, 1e-4), (two, 20000, 5e-5)):
        assert (cfg.steps, cfg.lr, cfg.batch_size, cfg.accumulation) == (steps, lr, 32, 2)
        assert (cfg.loss.snr_gamma, cfg.noise.drop_rate, cfg.ema) == (5.0, 0.05, True)
        assert cfg.noise.timestep_sharing == "group"
    assert (one.data.pred_type, one.trainable_modules) == ("mix", [])
    assert (two.data.pred_type, two.trainable_modules) == ("joint", ["joint_mid"])
    assert two.model.cd_attention_mid and two.init == f"{one.workspace}/checkpoint/latest.pt"
    rules = other.noise
    assert (rules.timestep_sharing, rules.drop_rule, rules.cond_latent) == ("row", "both", "sample")


@pytest.mark.parametrize("init, lr", [("official", 2e-4), ("small", 1e-3), ("base", 1e-3)])
def test_lora_gets_a_rate_of_its_own(init, lr):
    words = ["--config", str(ROOT / "mvdiff/configs/own.yaml"), "--init", init, "--lora", "4"]
    assert train.parse(words).lr == lr
    assert train.parse([*words, "--lr", "3e-5"]).lr == 3e-5


def test_a_value_in_a_file_of_the_user_acts_like_a_typed_one(tmp_path):
    """It merges with its section, and wins over the initial weights, although it is the default."""
    source = weights.read_config(weights.TINY, "unet") | {"num_views": 4}
    shutil.copytree(TINY, tmp_path / "init")
    weights.write_json(tmp_path / "init/unet/config.json", source)
    (tmp_path / "mine.yaml").write_text("model: {num_views: 6}")
    words = ["--config", str(ROOT / "mvdiff/configs/joint.yaml"), f"init={tmp_path / 'init'}"]
    models = []
    for more in ([], ["--config", str(tmp_path / "mine.yaml")], ["model.num_views=6"]):
        cfg = train.parse([*words, *more])
        train.complete(cfg)
        models.append(cfg.model)
    assert [it.num_views for it in models] == [4, 6, 6] and models[1] == models[2]


def test_held_out_objects_are_not_trained_on(renders, tmp_path, refused):
    words = small(renders, tmp_path / "run", val__root=renders, val__objects=1)[1:]
    assert str(renders) in refused(train.main, *words)
    assert not (tmp_path / "run").exists()
