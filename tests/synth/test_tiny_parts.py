"""The autoencoder of mvdiff's included models."""

import pytest
import torch
import torch.nn.functional as F
from repetitions import one_of

from mvdiff.nets.vae import AutoencoderKL
from synth import tiny_parts


@pytest.mark.expensive
@pytest.mark.parametrize("widths", one_of([[8, 16, 32, 32], [8, 16, 64, 64]], [8, 16, 32, 32]))
def test_the_small_autoencoder_encodes_by_a_linear_map(widths):
    """Its latents are principal components of 8 x 8 pixels."""
    torch.manual_seed(0)
    vae = AutoencoderKL(
        latent_channels=6 * widths[-1] // 16,
        block_out_channels=widths,
        layers_per_block=1,
        norm_num_groups=widths[-1] // 16,
        scaling_factor=1.0,
    )
    images = F.interpolate(torch.rand(64, 3, 8, 8), size=(32, 32), mode="bilinear") * 2 - 1
    components = tiny_parts.principal_components(images, vae.latent_channels)
    tiny_parts.write_linear_encoder(vae, components)
    tiny_parts.start_decoder(vae, components)
    with torch.no_grad():
        latents, spread = vae.encode(images)
        started = vae.decode(latents)
    parts = components.parts * components.strength.sqrt().view(-1, 1, 1, 1)
    blocks = (
        torch.einsum("nkhw, kcyx -> nchywx", latents, parts) + components.mean[:, None, :, None]
    )
    halved = blocks.flatten(4, 5).flatten(2, 3)
    error = (halved - F.avg_pool2d(images, 2)).square().mean().sqrt()
    left_out = components.strength[-1]  # what follows is weaker
    assert error < left_out and spread.max() < 0.01
    colors = [F.avg_pool2d(x, 8).flatten() for x in (images, started)]
    assert torch.corrcoef(torch.stack(colors))[0, 1] > 0.9  # what the decoder starts from
