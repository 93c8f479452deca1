"""weights.py: folders of weights, older names, starts from other networks, and refusals."""

import pickle
from types import SimpleNamespace

import pytest
import torch
from PIL import Image
from repetitions import one_of
from runs import ROOT
from tiny_mvdiff import CLIP, UNET, VAE, built, inputs, small_unet
from torch import nn

from mvdiff import train, weights
from mvdiff.model import UNet
from mvdiff.nets.clip import CLIPVision
from mvdiff.nets.vae import AutoencoderKL
from mvdiff.weights import PARTS, TINY, load_frozen, read_json, start_pipeline


def write_all(root) -> tuple[UNet, AutoencoderKL, CLIPVision]:
    unet, autoencoder, encoder = small_unet(), AutoencoderKL(**VAE), CLIPVision(**CLIP)
    weights.write_part(root, "unet", UNET | {"cd_attention_mid": True}, unet)
    weights.write_part(root, "vae", VAE, autoencoder)
    weights.write_part(root, "image_encoder", CLIP | {"hidden_act": "quick_gelu"}, encoder)
    schedule = {"_class_name": "PNDMScheduler", "skip_prk_steps": True}
    weights.write_json(root / "scheduler" / "scheduler_config.json", schedule)
    return unet, autoencoder, encoder


def same(a: nn.Module, b: nn.Module) -> bool:
    a, b = a.state_dict(), b.state_dict()
    return a.keys() == b.keys() and all(torch.equal(a[name], b[name]) for name in a)


def write_state(root, config: dict, state: dict) -> None:
    """Weights that may fit no network."""
    weights.write_part(root, "unet", config, SimpleNamespace(state_dict=lambda: state))


@pytest.mark.parametrize("widths", ["32,64,64", "32,64"])
def test_a_unet_under_2_million_parameters_by_the_training_config(widths, tmp_path):
    """Number and widths of the levels are options of the training."""
    words = ["--config", str(ROOT / "mvdiff/configs/tiny.yaml")]
    words += ["--init", str(ROOT / "mvdiff/tiny"), "--model.block_out_channels", widths]
    unet, pipeline = built(train.parse(words))
    config = pipeline.unet_config
    assert sum(p.numel() for p in unet.parameters()) < 2e6
    attention = ["CrossAttnDownBlockMV2D"] * 2 + ["DownBlock2D"]
    assert config["down_block_types"] == attention[: len(widths.split(","))]
    assert config["up_block_types"][-1] == "CrossAttnUpBlockMV2D"
    assert len(config["up_block_types"]) == len(unet.up_blocks)
    weights.write_part(tmp_path, "unet", config, unet)  # and its config says so
    assert same(weights.load_unet(tmp_path), unet)


@pytest.mark.expensive
@pytest.mark.parametrize("half", one_of([False, True], True))
def test_torch_files_with_older_names_are_read(tmp_path, half):
    """In half precision they may be named so; the networks have full precision."""
    networks = write_all(tmp_path)
    for part in ("unet", "vae", "image_encoder"):
        file = weights.part_file(tmp_path, part)
        state = weights.read_part(tmp_path, part)
        if part == "vae":
            names = {"to_q": "query", "to_k": "key", "to_v": "value", "to_out.0": "proj_attn"}
            for new, old in names.items():
                state = {key.replace(f".{new}.", f".{old}."): v for key, v in state.items()}
        if part == "image_encoder":
            state["vision_model.embeddings.position_ids"] = torch.arange(5)[None]
        if half:
            state = {k: v.half() if v.is_floating_point() else v for k, v in state.items()}
        file.unlink()
        name = "pytorch_model" if part == "image_encoder" else "diffusion_pytorch_model"
        torch.save(state, tmp_path / part / f"{name}{'.fp16' * half}.bin")
    unet, frozen = weights.load_model(tmp_path)
    for got, want in zip((unet, frozen.vae, frozen.image_encoder), networks, strict=True):
        assert same(got, want.half().float() if half else want)
    assert same(weights.load_unet(tmp_path / "unet"), unet)  # a part's own folder will do


@pytest.mark.expensive
def test_a_training_may_start_from_the_small_network():
    cfg = train.parse(["--init=small", "--model.cd_attention_mid=true", "--data.pred_type=joint"])
    unet, pipeline = built(cfg)
    frozen = pipeline.frozen
    small, parts = weights.load_model("small")
    assert same(unet, small) and same(frozen, parts)
    assert frozen.diffusion.prediction_type == parts.diffusion.prediction_type == "v_prediction"
    assert small.guidance == 1 and UNet(**UNET).guidance == 3


@pytest.mark.expensive
def test_how_to_sample_is_stored_with_the_weights(tmp_path):
    cfg = train.parse(["--init=small", "--val.guidance=[1.0,2.0]"])
    frozen = weights.load_frozen(weights.folders_of("small"), "epsilon")
    tensors, unet_config, _ = weights.read_trained(weights.SMALL)
    stored = weights.stored_config(unet_config, cfg, frozen)
    torch.save({"model": tensors, "config": stored}, tmp_path / "unet.pt")
    unet, parts = weights.load_model("small", unet=tmp_path / "unet.pt")
    assert parts.diffusion.prediction_type == "epsilon" and unet.guidance == 2


@pytest.mark.expensive
def test_a_checkpoint_is_read_with_its_averaged_weights(tmp_path):
    """Also where its file is named, as `--unet RUN/checkpoint/STEP.pt`."""
    folder = tmp_path / "run" / "checkpoint"
    folder.mkdir(parents=True)
    config = UNET | {"cd_attention_mid": True}
    for seed, part in enumerate(("", "_ema")):
        content = {"model": small_unet(seed).state_dict(), "config": config, "step": 20}
        torch.save(content, folder / f"00000020{part}.pt")
    torch.save({"step": 20}, folder / "latest.pt")
    for name in ("run", "run:20", "run/checkpoint/00000020.pt"):
        read, *_ = weights.read_trained(tmp_path / name)
        assert all(torch.equal(read[key], value) for key, value in content["model"].items()), name
    best = folder.parents[1] / "begun" / "checkpoint" / "best.pt"  # stopped before a checkpoint
    best.parent.mkdir(parents=True)
    (folder / "00000020.pt").rename(best)
    assert weights.read_trained(tmp_path / "begun")[1] == config


@pytest.mark.expensive
def test_weights_that_do_not_fit_are_named(tmp_path, capsys):
    unet, _, _ = write_all(tmp_path)
    state, config = unet.state_dict(), UNET | {"cd_attention_mid": True}
    none = {name: value for name, value in state.items() if "_joint_" not in name}
    first = "mid_block.attentions.0.transformer_blocks.0.attn_joint_mid.to_q.weight"
    some = {name: value for name, value in state.items() if name != first}
    cases = (
        ({k: v for k, v in state.items() if k != "conv_out.bias"}, "conv_out.bias is missing"),
        (state | {"extra.weight": torch.zeros(1)}, "extra.weight is unexpected"),
        (state | {"conv_out.bias": torch.zeros(5)}, r"conv_out.bias is \(5,\), not \(4,\)"),
        (some, f"{first} is missing"),  # a new part must be missing as a whole
    )
    for wrong, message in cases:
        write_state(tmp_path, config, wrong)
        for read in (weights.load_unet, lambda root: weights.initial_weights(small_unet(), root)):
            with pytest.raises(ValueError, match=message):
                read(tmp_path)
    write_state(tmp_path, config, none)  # as in some releases
    assert not weights.load_unet(tmp_path).joins_domains
    assert "lacks the cross-domain layers" in capsys.readouterr().out
    weights.part_file(tmp_path, "vae").unlink()
    with pytest.raises(FileNotFoundError, match=r"vae: no \.safetensors"):
        weights.load_part(AutoencoderKL, tmp_path, "vae")
    with pytest.raises(FileNotFoundError, match=r"nowhere.*vae/"):
        weights.load_part(AutoencoderKL, tmp_path / "nowhere", "vae")
    (tmp_path / "unet" / "config.json").write_text("{")
    with pytest.raises(ValueError, match=r"config.json: not valid JSON"):
        weights.load_unet(tmp_path)


@torch.no_grad()
def test_stage_2_starts_exactly_from_stage_1(tmp_path):
    stage1 = small_unet(cd_attention_mid=False)
    weights.write_part(tmp_path, "unet", UNET, stage1)
    stage2 = UNet(**UNET)
    lines = weights.initial_weights(stage2, tmp_path)
    assert "tensors of *_joint_mid.*" in lines[-1]
    assert torch.equal(stage1(**inputs())["prediction"], stage2(**inputs())["prediction"])


def test_image_variation_weights_start_a_multi_view_network(tmp_path):
    """They have no camera embedding, and an input for the noisy latent alone."""
    source = small_unet(in_channels=4, cd_attention_mid=False)
    state = source.state_dict()
    plain = {name: value for name, value in state.items() if "class_embedding" not in name}
    write_state(tmp_path, UNET | {"in_channels": 4, "down_block_types": None}, plain)
    unet = UNet(**UNET | {"cd_attention_mid": False})
    lines = " ".join(weights.initial_weights(unet, tmp_path))
    assert "4 input channels" in lines and "4 tensors of" in lines and "class_embedding" in lines
    assert torch.equal(unet.conv_in.weight[:, :4], source.conv_in.weight)
    assert not unet.conv_in.weight[:, 4:].any()


class Evil:
    target = ""

    def __reduce__(self):
        return (open, (self.target, "w"))


def test_hostile_and_damaged_weights_are_refused_by_name(tmp_path):
    write_all(tmp_path)
    file = weights.part_file(tmp_path, "unet")
    good = file.read_bytes()
    for content in (good[:-2], good[:20], b"", (10**9).to_bytes(8, "little") + good[8:]):
        file.write_bytes(content)
        with pytest.raises(ValueError, match=f"cannot read weights from {file}"):
            weights.load_unet(tmp_path)
    file.unlink()
    file = file.with_suffix(".bin")
    Evil.target = str(tmp_path / "executed")
    torch.save({"conv_in.weight": Evil()}, file)
    with pytest.raises(ValueError, match=f"cannot read weights from {file}"):
        weights.load_unet(tmp_path)
    file.write_bytes(pickle.dumps(Evil(), protocol=2))
    with pytest.raises(ValueError, match=f"cannot read weights from {file}"):
        weights.load_unet(tmp_path)
    assert not (tmp_path / "executed").exists()


def test_unsupported_options_are_named():
    for config, message in (
        ({"time_embedding_type": "fourier"}, "time_embedding_type"),
        ({"addition_embed_type": "text"}, "addition_embed_type is 'text'"),
        ({"class_embed_type": "timestep"}, "class_embed_type"),
        ({"cross_attention_dim": [16, 32]}, "the entries must be equal"),
        ({"down_block_types": ["AttnDownBlock2D"]}, "block type AttnDownBlock2D"),
    ):
        with pytest.raises(ValueError, match=message):
            weights.unet_arguments(config)
    published = {"_class_name": "UNetMV2DConditionModel", "cross_domain_attention": False}
    published |= {"encoder_hid_dim": None, "mvcd_attention": True}
    published["joint_attention_twice"] = True  # older name of cd_attention_mid
    assert weights.unet_arguments(published)["cd_attention_mid"]


def test_a_pipeline_tells_other_programs_how_to_prepare_pictures_and_to_sample(tmp_path):
    roots = dict.fromkeys(PARTS, TINY)
    (tmp_path / "empty.json").write_text("{}")
    start_pipeline(tmp_path, roots | {"scheduler": tmp_path / "empty.json"}, load_frozen(roots), {})
    clip = read_json(tmp_path / "feature_extractor/preprocessor_config.json")
    assert len(clip) == 12 and clip["resample"] == Image.Resampling.BICUBIC
    assert clip["image_mean"] == [0.48145466, 0.4578275, 0.40821073]
    assert clip["image_std"] == [0.26862954, 0.26130258, 0.27577711]
    assert clip["rescale_factor"] == 1 / 255 and all(clip[key] for key in clip)
    ddim = {"clip_sample": False, "set_alpha_to_one": False, "steps_offset": 1}
    assert read_json(tmp_path / "scheduler/scheduler_config.json").items() >= ddim.items()
