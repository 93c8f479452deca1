"""options.py: official and older configs, and which source of a value wins."""

import json
import shutil

import pytest
from repetitions import one_of
from runs import ROOT, script
from short_runs import command as command
from short_runs import start
from systems import tiny_data

from common.config import flatten, read
from mvdiff import train, weights
from mvdiff.weights import TINY


def test_every_alias_means_an_option():
    configs = ROOT / "mvdiff" / "configs"
    options = flatten(read(configs / "default.yaml"))
    for name, key in flatten(read(configs / "aliases.yaml")).items():
        key = key.removesuffix("?") if isinstance(key, str) else None
        known = key is None or key in options or key.rpartition(".")[0] in options
        assert known and name not in options, name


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


def test_shipped_configs_are_those_of_the_recipes():
    """image.yaml and joint.yaml: the published recipe; variation.yaml: other rules for noise."""
    parse = lambda name: train.parse(["--config", f"{ROOT}/mvdiff/configs/{name}.yaml"])
    one, two, other = parse("image"), parse("joint"), parse("variation")
    for cfg in (one, two):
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


@pytest.mark.parametrize(("typed", "views"), [([], 4), (["model.num_views=6"], 6)])
def test_a_named_unet_config_wins_over_defaults(typed, views, tmp_path):
    named = weights.read_config(weights.TINY, "unet") | {"num_views": 4, "cd_attention_mid": True}
    weights.write_json(tmp_path / "config.json", named)
    words = [f"init={weights.TINY}", f"parts.unet_config={tmp_path}", "data.pred_type=joint"]
    cfg = train.parse([*words, *typed])
    train.complete(cfg)
    assert (cfg.model.num_views, cfg.model.cd_attention_mid) == (views, True)


# -------------------------------------------------------------------------- cross-domain attention


@pytest.fixture
def bare(command):
    """As `command`, but without tiny.yaml, which sets the domains and their attention."""

    def words(options: dict, file: dict | None = None) -> list[str]:
        usual = {"init": "mvdiff/tiny", "from_scratch": "true", "amp": "off", "accumulation": 1}
        found = command("mvdiff", usual | {"validate_every": 0} | options, file)
        return [found[0], *found[3:]]

    return words


STAGE_2 = {"unet_from_pretrained_kwargs": {"cd_attention_mid": True}}


@pytest.mark.expensive
@pytest.mark.parametrize(("file", "expected"), [(STAGE_2, "joint"), (None, "mix")])
def test_cross_domain_attention_implies_both_domains(file, expected, bare):
    found = start(bare({}, file))
    assert found.cfg.data.pred_type == expected
    assert found.model.joins_domains == (expected == "joint")


@pytest.mark.expensive
def test_a_pred_type_in_a_file_is_not_replaced(bare):
    output = script(*bare({}, STAGE_2 | {"pred_type": "mix"}), code=2)
    assert "data.pred_type" in output.splitlines()[-1]


@pytest.fixture
def unet_config(tmp_path) -> dict:
    """The option that names a UNet's config with cross-domain attention."""
    content = json.loads((ROOT / "mvdiff/tiny/unet/config.json").read_text())
    (tmp_path / "unet.json").write_text(json.dumps(content | {"cd_attention_mid": True}))
    return {"parts.unet_config": tmp_path / "unet.json"}


@pytest.mark.expensive
def test_a_new_run_takes_cross_domain_attention_from_a_unet_config(unet_config, bare):
    script(*bare(unet_config | {"max_steps": 1}))
    resumed = start(bare(unet_config))
    assert "resumed at step 1" in resumed.output
    assert resumed.model.joins_domains and resumed.cfg.data.pred_type == "joint"


@pytest.mark.expensive
@pytest.mark.parametrize("value", one_of([True, False], True))
def test_a_typed_value_overrules_a_unet_config(value, unet_config, bare):
    found = start(bare(unet_config | {"model.cd_attention_mid": json.dumps(value)}))
    assert found.model.joins_domains == value
    assert found.cfg.data.pred_type == ("joint" if value else "mix")


@pytest.mark.expensive
def test_colours_alone_need_no_cross_domain_attention(
    unet_config, bare, tmp_path, tmp_path_factory
):
    without_normals = shutil.ignore_patterns("normals*")
    shutil.copytree(tiny_data(tmp_path_factory, "mvdiff"), tmp_path / "rgb", ignore=without_normals)
    found = start(bare(unet_config | {"data.root": None, "data": tmp_path / "rgb"}, STAGE_2))
    assert found.cfg.data.pred_type == "color"
    assert not found.model.joins_domains
