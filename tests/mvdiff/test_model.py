"""model.py and nets/ beyond their golden values: the UNet, the frozen networks, the sampler."""

import pytest
import torch
from repetitions import one_of
from tiny_mvdiff import CLIP, NUM_VIEWS, UNET, VAE, inputs, small_unet
from torch import nn

from mvdiff import loss
from mvdiff.model import Frozen, UNet, sample
from mvdiff.nets.camera import DOMAINS, camera_angles, camera_vectors
from mvdiff.nets.clip import CLIPVision
from mvdiff.nets.diffusion import Diffusion
from mvdiff.nets.vae import AutoencoderKL
from mvdiff.training.noise import draw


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


def test_merged_attention_equals_the_published_form(monkeypatch):
    """There keys and values are repeated for every view, and for both domains."""
    unet = small_unet()
    out = unet(**inputs())["prediction"]

    def over_views(block, x):
        objects = x.unflatten(0, (-1, NUM_VIEWS))
        every = objects.flatten(1, 2)[:, None].expand(-1, NUM_VIEWS, -1, -1).flatten(0, 1)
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
        given[name] = value.expand(-1, 2, NUM_VIEWS, *value.shape[3:])
    torch.testing.assert_close(unet(**given)["prediction"], out)


def test_one_domain_is_refused_by_cross_domain_attention():
    with pytest.raises(ValueError, match="cross-domain attention"):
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
    unet = UNet(**UNET | {"block_out_channels": (16, 32)})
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


# ------------------------------------------------------------------------------ sampling


def sample_views(unet, seeds, chosen=slice(None), guidance=2.0, eta=1.0, domains=DOMAINS, scale=1):
    """Latents of some of three objects, whose pictures count `scale` times."""
    g = torch.Generator().manual_seed(5)
    latent = scale * torch.randn(3, 4, 8, 8, generator=g)[chosen]
    embedding = scale * torch.randn(3, 16, generator=g)[chosen]
    vectors = camera_vectors(camera_angles("front", ("front", "back")), domains)
    camera = torch.from_numpy(vectors).expand(len(latent), -1, -1, -1)
    generators = [torch.Generator().manual_seed(seed) for seed in seeds]
    noise = lambda: draw(torch.randn, generators, len(domains), NUM_VIEWS, 4, 8, 8)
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
    pictures = torch.rand(3, 2, NUM_VIEWS, 3, 32, 32)
    frozen.encode(pictures, torch.rand(3, 3, 32, 32), torch.rand(3, 3, 28, 28))
    assert counts == {"vae": 3 * 2 * NUM_VIEWS + 3, "clip": 3}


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
