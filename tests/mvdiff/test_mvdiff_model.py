"""Multi-view diffusion: networks, weights folders and sampler beyond the golden values."""

import pickle
from types import SimpleNamespace

import pytest
import torch
from repetitions import one_of
from runs import ROOT
from torch import nn

from mvdiff import loss, metrics, train, weights
from mvdiff.model import Frozen, UNet, sample
from mvdiff.nets.attention import Attention
from mvdiff.nets.camera import DOMAINS, camera_angles, camera_vectors
from mvdiff.nets.clip import CLIPVision
from mvdiff.nets.diffusion import Diffusion
from mvdiff.nets.vae import AutoencoderKL
from mvdiff.training.noise import draw, draw_step
from mvdiff.training.pipeline import Pipeline
from mvdiff.training.validation import score_object

VIEWS = 2
SMALL = {"block_out_channels": (16, 32, 32, 32), "layers_per_block": 1, "norm_num_groups": 8}
SMALL |= {"cross_attention_dim": 16, "attention_head_dim": 4, "num_views": VIEWS}
VAE = {"block_out_channels": (8, 8, 16, 16), "layers_per_block": 1, "norm_num_groups": 4}
CLIP = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 1}
CLIP |= {"num_attention_heads": 2, "image_size": 28, "projection_dim": 16}


def small_unet(seed: int = 0, **changes) -> UNet:
    """A UNet all of whose layers matter: the zeroed outputs of the joint layers get values too."""
    torch.manual_seed(seed)
    unet = UNet(**SMALL | changes)
    for name, parameter in unet.named_parameters():
        if ".attn_joint_" in name and ".to_out." in name:
            nn.init.normal_(parameter, std=0.3)
    return unet


def inputs(objects: int = 2, domains: int = 2) -> dict[str, torch.Tensor]:
    """Random arguments of `UNet.forward`, each view with conditions of its own."""
    g = torch.Generator().manual_seed(1)
    shape = (objects, domains, VIEWS)
    return {
        "noisy": torch.randn(*shape, 4, 8, 8, generator=g),
        "t": torch.randint(1000, shape, generator=g),
        "latent": torch.randn(*shape, 4, 8, 8, generator=g),
        "tokens": torch.randn(*shape, 1, 16, generator=g),
        "camera": torch.randn(*shape, 10, generator=g),
    }


def leaves(module: nn.Module) -> set[str]:
    """Names of the modules that hold parameters themselves and no other modules."""
    is_leaf = lambda part: not list(part.children()) and list(part.parameters())
    return {name for name, part in module.named_modules() if is_leaf(part)}


def note_calls(network: nn.Module) -> set[str]:
    """A set that gains the name of each leaf module that runs."""
    called = set()
    for name in leaves(network):
        network.get_submodule(name).register_forward_hook(lambda *_, n=name: called.add(n))
    return called


# ------------------------------------------------------------------------------ plain modules


@pytest.mark.parametrize("checkpointing", [False, True])
def test_every_module_is_called(checkpointing):
    """So that LoRA, hooks, quantised layers and profilers by module take effect."""
    unet = small_unet(cd_attention_last=True, checkpointing=checkpointing)
    autoencoder, encoder = AutoencoderKL(**VAE), CLIPVision(**CLIP)
    runs = (
        (unet, lambda: unet(**inputs())),
        (autoencoder, lambda: autoencoder.decode(autoencoder.encode(torch.rand(1, 3, 32, 32))[0])),
        (encoder, lambda: encoder(torch.rand(1, 3, 28, 28))),
    )
    for network, run in runs:
        called = note_calls(network)
        run()
        assert called == leaves(network)


def test_replaced_layers_take_effect():
    class Shifted(nn.Linear):
        def forward(self, x):
            return super().forward(x) + 100

    unet = small_unet()
    before = unet(**inputs())["prediction"]
    for module in list(unet.modules()):
        if isinstance(module, Attention):
            module.to_v = Shifted(module.to_v.in_features, module.to_v.out_features, bias=False)
    assert (unet(**inputs())["prediction"] - before).abs().max() > 0.1


def built(cfg) -> tuple[UNet, Pipeline]:
    """The networks of a new run."""
    log = SimpleNamespace(text=print)
    pipeline = Pipeline(SimpleNamespace(cfg=cfg, folder=ROOT / "unused", origin=None, log=log), {})
    return train.build_model(cfg, {}, pipeline, log), pipeline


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


# ------------------------------------------------------------------------------ UNet


def test_merged_attention_equals_the_published_form(monkeypatch):
    """There keys and values are repeated for every view, and for both domains."""
    unet = small_unet()
    out = unet(**inputs())["prediction"]

    def over_views(block, x):
        objects = x.unflatten(0, (-1, VIEWS))
        every = objects.flatten(1, 2)[:, None].expand(-1, VIEWS, -1, -1).flatten(0, 1)
        return block.attn1(x, every)

    def over_domains(attention, x):
        return attention(x, torch.cat(x.chunk(2), 1).repeat(2, 1, 1))

    monkeypatch.setattr("mvdiff.nets.attention.TransformerBlock.over_views", over_views)
    monkeypatch.setattr("mvdiff.nets.attention.over_domains", over_domains)
    torch.testing.assert_close(unet(**inputs())["prediction"], out, atol=2e-5, rtol=1e-4)


def test_swapping_the_domains_swaps_the_output():
    unet = small_unet(cd_attention_last=True)
    swapped = {name: value.flip(1) for name, value in inputs().items()}
    out = unet(**inputs())["prediction"]
    torch.testing.assert_close(unet(**swapped)["prediction"].flip(1), out, atol=1e-5, rtol=1e-4)


@pytest.mark.expensive
@torch.no_grad()
def test_every_input_reaches_its_object_and_no_other():
    unet, given = small_unet(), inputs(objects=2)
    out = unet(**given)["prediction"]
    for name, value in given.items():
        changed = value.clone()
        changed[1, 0, 1] += 1  # one view in one domain of the second object
        other = unet(**given | {name: changed})["prediction"]
        moved = (other - out).abs().amax((-3, -2, -1)) > 1e-4
        assert moved[1].all() and not moved[0].any(), name


@torch.no_grad()
def test_conditions_may_be_shared():
    unet, given = small_unet(), inputs()
    for name in ("t", "latent", "tokens", "camera"):
        given[name] = given[name][:, :1, :1]
    out = unet(**given)["prediction"]
    for name in ("t", "latent", "tokens", "camera"):
        value = given[name]
        given[name] = value.expand(-1, 2, VIEWS, *value.shape[3:])
    torch.testing.assert_close(unet(**given)["prediction"], out)


def test_one_domain_is_refused_by_cross_domain_attention():
    with pytest.raises(ValueError, match="cross-domain attention needs both normals and colours"):
        small_unet()(**inputs(domains=1))
    assert small_unet(cd_attention_mid=False)(**inputs(domains=1))["prediction"].shape[1] == 1


def test_a_network_of_one_domain_does_not_see_the_flags():
    options = {"cd_attention_mid": False, "projection_class_embeddings_input_dim": 6}
    unet, given = small_unet(**options), inputs(domains=1)
    out = unet(**given)["prediction"]
    flags = given["camera"].clone()
    flags[..., [3, 4, 8, 9]] = 0
    assert torch.equal(unet(**given | {"camera": flags})["prediction"], out)


@pytest.mark.expensive
def test_checkpointing_changes_no_gradient():
    gradients = []
    for checkpointing in (False, True):
        unet = small_unet(checkpointing=checkpointing)
        unet(**inputs())["prediction"].square().mean().backward()
        gradients.append({name: p.grad for name, p in unet.named_parameters()})
    for name, gradient in gradients[0].items():
        assert torch.equal(gradient, gradients[1][name]), name


@pytest.mark.expensive
def test_it_learns():
    """A tiny network learns the noise of a few fixed views."""
    torch.manual_seed(0)
    unet = UNet(**SMALL | {"block_out_channels": (16, 32)})
    optimizer = torch.optim.AdamW(unet.parameters(), 1e-2)
    diffusion, given = Diffusion(), inputs(objects=1)
    given["t"] = torch.tensor([[[100, 100], [700, 700]]])
    noise = torch.randn_like(given["noisy"])
    batch = {"target": noise, "snr": diffusion.snr(given["t"])}
    given["noisy"] = diffusion.add_noise(given["noisy"], noise, given["t"])
    values = []
    for _ in range(25):
        losses = loss.total_loss(unet(**given), batch)
        optimizer.zero_grad()
        losses["loss"].backward()
        optimizer.step()
        values.append(losses["loss"].item())
    assert values[-1] < 0.2 * values[0]


def test_stage_2_trains_the_cross_domain_layers_only():
    unet = small_unet()
    weights.train_only(unet, ["joint_mid"])
    unet(**inputs())["prediction"].square().mean().backward()
    for name, parameter in unet.named_parameters():
        assert (parameter.grad is not None) == parameter.requires_grad == ("joint_mid" in name)
    with pytest.raises(ValueError, match="no module's name ends with 'joint_middle'"):
        weights.train_only(unet, ["joint_mid", "joint_middle"])


# ------------------------------------------------------------------------------ weights


def write_all(root) -> tuple[UNet, AutoencoderKL, CLIPVision]:
    unet, autoencoder, encoder = small_unet(), AutoencoderKL(**VAE), CLIPVision(**CLIP)
    weights.write_part(root, "unet", SMALL | {"cd_attention_mid": True}, unet)
    weights.write_part(root, "vae", VAE, autoencoder)
    weights.write_part(root, "image_encoder", CLIP | {"hidden_act": "quick_gelu"}, encoder)
    schedule = {"_class_name": "PNDMScheduler", "skip_prk_steps": True}
    weights.write_json(root / "scheduler" / "scheduler_config.json", schedule)
    return unet, autoencoder, encoder


def same(a: nn.Module, b: nn.Module) -> bool:
    a, b = a.state_dict(), b.state_dict()
    return a.keys() == b.keys() and all(torch.equal(a[name], b[name]) for name in a)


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
    assert small.guidance == 1 and UNet(**SMALL).guidance == 3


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
    config = SMALL | {"cd_attention_mid": True}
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
    state, config = unet.state_dict(), SMALL | {"cd_attention_mid": True}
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
    with pytest.raises(FileNotFoundError, match=r"vae: no .safetensors or .bin file"):
        weights.load_part(AutoencoderKL, tmp_path, "vae")
    with pytest.raises(FileNotFoundError, match=r"not a weights folder containing vae/"):
        weights.load_part(AutoencoderKL, tmp_path / "nowhere", "vae")
    (tmp_path / "unet" / "config.json").write_text("{")
    with pytest.raises(ValueError, match=r"config.json: not valid JSON"):
        weights.load_unet(tmp_path)


def write_state(root, config: dict, state: dict) -> None:
    """Weights that may fit no network."""
    weights.write_part(root, "unet", config, SimpleNamespace(state_dict=lambda: state))


@torch.no_grad()
def test_stage_2_starts_exactly_from_stage_1(tmp_path):
    stage1 = small_unet(cd_attention_mid=False)
    weights.write_part(tmp_path, "unet", SMALL, stage1)
    stage2 = UNet(**SMALL)
    lines = weights.initial_weights(stage2, tmp_path)
    assert "tensors of *_joint_mid.*" in lines[-1]
    assert torch.equal(stage1(**inputs())["prediction"], stage2(**inputs())["prediction"])


def test_image_variation_weights_start_a_multi_view_network(tmp_path):
    """They have no camera embedding, and an input for the noisy latent alone."""
    source = small_unet(in_channels=4, cd_attention_mid=False)
    state = source.state_dict()
    plain = {name: value for name, value in state.items() if "class_embedding" not in name}
    write_state(tmp_path, SMALL | {"in_channels": 4, "down_block_types": None}, plain)
    unet = UNet(**SMALL | {"cd_attention_mid": False})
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
        ({"time_embedding_type": "fourier"}, "time_embedding_type is 'fourier', only 'positional'"),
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


# ------------------------------------------------------------------------------ sampling


def sample_views(unet, seeds, chosen=slice(None), guidance=2.0, eta=1.0, domains=DOMAINS, scale=1):
    """Latents of some of three objects, whose pictures count `scale` times."""
    g = torch.Generator().manual_seed(5)
    latent = scale * torch.randn(3, 4, 8, 8, generator=g)[chosen]
    embedding = scale * torch.randn(3, 16, generator=g)[chosen]
    vectors = camera_vectors(camera_angles("front", ("front", "back")), domains)
    camera = torch.from_numpy(vectors).expand(len(latent), -1, -1, -1)
    generators = [torch.Generator().manual_seed(seed) for seed in seeds]
    noise = lambda: draw(torch.randn, generators, len(domains), VIEWS, 4, 8, 8)
    return sample(unet, Diffusion(), latent, embedding, camera, noise, 4, guidance, eta)


@pytest.mark.expensive
@pytest.mark.parametrize(
    "joint, domains",
    one_of([(True, DOMAINS), (False, DOMAINS), (False, ("color",))], (True, DOMAINS)),
)
def test_objects_of_a_batch_do_not_mix(joint, domains):
    """With guidance and noise they come out as each alone."""
    unet = small_unet(cd_attention_mid=joint).eval()
    together = sample_views(unet, [42, 43, 44], domains=domains)
    for i in range(3):
        alone = sample_views(unet, [42 + i], slice(i, i + 1), domains=domains)
        torch.testing.assert_close(alone[0], together[i], atol=2e-4, rtol=1e-3)


@pytest.mark.expensive
def test_guidance_extrapolates_from_the_prediction_without_picture():
    unet, one = small_unet().eval(), slice(0, 1)
    once = sample_views(unet, [1], one, guidance=1.0, eta=0.0)
    without = sample_views(unet, [1], one, guidance=1.0, eta=0.0, scale=0)
    assert (once - without).abs().max() > 0.1
    none = sample_views(unet, [1], one, guidance=0.0, eta=0.0)
    torch.testing.assert_close(none, without, atol=1e-4, rtol=1e-3)


def test_the_input_picture_is_encoded_once_per_object():
    frozen = Frozen(AutoencoderKL(**VAE), CLIPVision(**CLIP), Diffusion())
    counts = {"vae": 0, "clip": 0}
    for name, module in (("vae", frozen.vae.encoder), ("clip", frozen.image_encoder)):
        count = lambda module, args, out, n=name: counts.update({n: counts[n] + len(args[0])})
        module.register_forward_hook(count)
    pictures = torch.rand(3, 2, VIEWS, 3, 32, 32)
    frozen.encode(pictures, torch.rand(3, 3, 32, 32), torch.rand(3, 3, 28, 28))
    assert counts == {"vae": 3 * 2 * VIEWS + 3, "clip": 3}


def test_frozen_networks_in_16_bits_say_nearly_the_same():
    torch.manual_seed(0)
    frozen = Frozen(AutoencoderKL(**VAE), CLIPVision(**CLIP), Diffusion())
    pictures = torch.rand(3, 3, 32, 32), torch.rand(3, 3, 28, 28)
    exact = frozen.encode_condition(*pictures)
    rounded = frozen.cast(torch.bfloat16).encode_condition(*pictures)
    for name, limit in (("condition_mean", 0.03), ("embedding", 0.01)):
        error = (rounded[name] - exact[name]).norm() / exact[name].norm()
        assert 0 < error < limit and rounded[name].dtype == torch.float32, (name, error)


def test_schedules_that_cannot_be_sampled_are_refused():
    zero = {"rescale_betas_zero_snr": True, "timestep_spacing": "trailing"}
    with pytest.raises(ValueError, match="ends in pure noise"):
        Diffusion(**zero).timesteps(10)
    velocity, x = Diffusion(**zero, prediction_type="v_prediction"), torch.zeros(1, 4, 2, 2)
    assert velocity.step(x + 1, velocity.timesteps(10)[0], x, 10, 0.0, None).isfinite().all()
    for steps, message in ((0, "must be between 1 and 1000"), (1000, "start beyond the last")):
        with pytest.raises(ValueError, match=message):
            Diffusion().timesteps(steps)


def test_random_numbers_are_shared_as_asked():
    """And are the same whatever else is in the batch."""
    mean = torch.zeros(3, 2, VIEWS, 4, 8, 8)
    make = lambda *seeds: [torch.Generator().manual_seed(seed) for seed in seeds]
    shapes = {"row": (3, 2, VIEWS), "group": (3, 2, 1), "object": (3, 1, 1)}
    for sharing, shape in shapes.items():
        words = [f"--timestep_sharing={sharing}", "--noise_offset=0.1", "--cond_latent=sample"]
        cfg = train.parse([*words, "--input_perturbation=0.1"]).noise
        draws = draw_step(make(0, 1, 2), mean, 1000, cfg)
        assert draws["t"].shape == shape and len(draws["t"].unique()) == draws["t"].numel()
        alone = draw_step(make(1), mean[:1], 1000, cfg)
        assert len(draws) == 7
        assert all(torch.equal(alone[name][0], draws[name][1]) for name in draws)
        cfg.one_step = True
        last = draw_step(make(0, 1, 2), mean, 1000, cfg)
        assert last["t"].shape == shape and (last["t"] == 999).all()


# ------------------------------------------------------------------------------ metrics


def test_metrics_of_known_pictures():
    image = torch.rand(2, 3, 32, 32)
    assert (metrics.psnr(image, image) == 100).all()
    tenth = torch.full((2,), 20.0).double()
    torch.testing.assert_close(metrics.psnr(image, image + 0.1), tenth, atol=1e-4, rtol=0)
    torch.testing.assert_close(metrics.ssim(image, image), torch.ones(2).double())
    with pytest.raises(ValueError, match="smaller than SSIM's window"):
        metrics.ssim(image[..., :8, :8], image[..., :8, :8])

    normal = torch.tensor([0.0, 0.0, 1.0]).view(3, 1, 1).expand(3, 4, 4)
    tilted = torch.tensor([0.0, 0.5, 0.75**0.5]).view(3, 1, 1).expand(3, 4, 4)
    mask = torch.ones(4, 4, dtype=torch.bool)
    error = metrics.normal_error(3 * tilted, normal, mask)
    assert error["mean"] == pytest.approx(30, abs=1e-3)
    assert error["within_22.5"] == 0 and error["count"] == 16
    assert metrics.normal_error(0 * tilted, normal, mask)["mean"] == 90
    assert metrics.normal_error(tilted, normal, ~mask) is None


def test_foregrounds_and_empty_masks():
    picture = torch.ones(1, 3, 32, 32)
    picture[:, :, 8:16, 8:24] = 0.2
    picture[:, :, 30, 30] = 0  # a speck
    found = metrics.foreground(picture)
    assert found.sum() == 8 * 16 and found[0, 8:16, 8:24].all()
    half = found.clone()
    half[:, 8:12] = False
    assert metrics.mask_iou(found, half).item() == 0.5
    assert metrics.mask_iou(found & False, half & False).item() == 1

    views = picture.expand(1, 2, 3, 32, 32)
    masks = torch.cat((found, found & False))  # the second view shows nothing
    values = score_object(views, views, masks, [True], seen=0)
    assert values["empty_masks"] == 1 and values["within_22.5"] == 1
    assert values["normal_deg"] == pytest.approx(0, abs=1e-3)
