"""Create a folder of initial weights for mvdiff, such as mvdiff/tiny, without any download.

python -m synth mvdiff data/tiny/vae --scenes 96 --size 64x64 --seed 100
python -m synth.tiny_parts --data data/tiny/vae --out weights/tiny --minutes 10

The autoencoder is a small version of the published architecture. Its encoder is a fixed linear map,
written into the weights: 2 x 2 average pooling, then PCA of each 4 x 4 block. Its decoder is
trained to invert the map on rendered objects on white. The image encoder is random. The UNet has no
weights here: it starts from scratch.
"""

import math
import time
from itertools import product
from pathlib import Path
from typing import NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from common import config, data, dist
from common.errors import plural
from common.files.outputs import Item, Outputs, add_overwrite
from mvdiff.augment import compose
from mvdiff.dataset import MultiViewDataset
from mvdiff.metrics import psnr
from mvdiff.nets.clip import CLIPVision
from mvdiff.nets.vae import AutoencoderKL
from mvdiff.readers import list_objects
from mvdiff.weights import TINY, arguments_of, read_config, write_json, write_part

# All but the width is as in the folder that is there
VAE, CLIP = read_config(TINY, "vae"), read_config(TINY, "image_encoder")
CARRIER = 30.0  # a constant beside the signals of a norm's group: the norm divides by a constant
_WRITTEN = [f"{part}/config.json" for part in ("image_encoder", "vae", "unet")]
_WRITTEN += ["image_encoder/model.safetensors", "vae/diffusion_pytorch_model.safetensors"]


class Components(NamedTuple):
    """What blocks of 4 x 4 means of 2 x 2 pixels are made of, most important first."""

    parts: Tensor  # (C, 3, 4, 4), orthonormal
    strength: Tensor  # (C,) standard deviation of each
    mean: Tensor  # (3, 4, 4)


def principal_components(images: Tensor, count: int) -> Components:
    """Of images (N, 3, H, W)."""
    blocks = F.unfold(F.avg_pool2d(images, 2), 4, stride=4).mT.flatten(0, 1)  # (blocks, 48)
    variance, parts = torch.linalg.eigh(torch.cov(blocks.T))  # the largest last
    parts = parts.T.flip(0)[:count].unflatten(1, (3, 4, 4))
    return Components(parts, variance.flip(0)[:count].sqrt(), blocks.mean(0).view(3, 4, 4))


@torch.no_grad()
def write_linear_encoder(vae: AutoencoderKL, components: Components) -> None:
    """Set the encoder's weights to the linear map of the module's docstring. Resnets add zero.
    Components are divided by the root of their strength: else noise hides the weak ones early.

    The last norm and silu would not be linear: so every signal s comes as a pair (s, -s), each
    group of 16 channels holds six pairs and two pairs (K, -K), whose size sets the norm's divisor,
    and silu(z) - silu(-z) = z.
    """
    encoder = vae.encoder
    for parameter in (*encoder.parameters(), *vae.quant_conv.parameters()):
        parameter.zero_()
    for module in encoder.modules():
        if isinstance(module, nn.GroupNorm):
            module.weight.fill_(1)
    for level in encoder.down_blocks:  # where the width changes
        shortcut = level.resnets[0].conv_shortcut
        if shortcut is not None:
            shortcut.weight.copy_(torch.eye(*shortcut.weight.shape[:2])[:, :, None, None])
    halve, spread, project = [level.downsamplers[0].conv for level in encoder.down_blocks[:3]]
    for c in range(3):
        encoder.conv_in.weight[c, c, 1, 1] = 1
        halve.weight[c, c, :2, :2] = 0.25
        for y, x in product(range(2), range(2)):  # each pixel of 2 x 2 to a channel
            spread.weight[4 * c + 2 * y + x, c, y, x] = 1

    gain = CARRIER / 2  # the standard deviation of a group: sqrt((4 K^2 + small) / 16)
    scaled = components.parts / components.strength.sqrt().view(-1, 1, 1, 1)
    for k, part in enumerate(scaled):
        # (3, 4 rows, 4 columns): of the pixel in its 2 x 2, which are now channels, and of those
        kernel = part.view(3, 2, 2, 2, 2).permute(0, 2, 4, 1, 3).reshape(12, 2, 2)
        offset = (part * components.mean).sum()
        plus = 16 * (k // 6) + 2 * (k % 6)
        for channel, sign in ((plus, 1), (plus + 1, -1)):
            project.weight[channel, :12, :2, :2] = sign * kernel
            project.bias[channel] = -sign * offset
            encoder.conv_out.weight[k, channel, 1, 1] = sign * gain
    for group in range(12, len(project.bias), 16):
        project.bias[group : group + 4] = CARRIER * torch.tensor([1.0, -1, 1, -1])
    count = vae.latent_channels
    vae.quant_conv.weight[:count, :count, 0, 0] = torch.eye(count)
    vae.quant_conv.bias[count:] = -12.0  # log variance


@torch.no_grad()
def start_decoder(vae: AutoencoderKL, components: Components) -> None:
    """Let the decoder begin with what is easy: the mean colour of every 8 x 8 pixels."""
    decoder = vae.decoder
    for name, parameter in decoder.named_parameters():
        if ".conv2." in name or ".to_out." in name:
            parameter.zero_()
    vae.post_quant_conv.weight.copy_(torch.eye(vae.latent_channels)[:, :, None, None])
    vae.post_quant_conv.bias.zero_()

    # Channels 0 to 2 hand the colours on, the others are free.
    convs = [level.upsamplers[0].conv for level in decoder.up_blocks[:3]]
    convs += [level.resnets[0].conv_shortcut for level in decoder.up_blocks]
    for conv in filter(None, convs):
        conv.weight[:3] = 0
        conv.bias[:3] = 0
        middle = conv.weight.shape[-1] // 2
        for c in range(3):
            conv.weight[c, c, middle, middle] = 1
    colors = components.parts.mean((2, 3)) * components.strength.sqrt()[:, None]
    decoder.conv_in.weight[:3] = 0
    decoder.conv_in.weight[:3, :, 1, 1] = colors.T
    decoder.conv_in.bias[:3] = components.mean.mean((1, 2))

    # (r, -r, g, -g), (b, -b, free, free): the first two groups of the last norm
    pairs = decoder.up_blocks[3].resnets[0].conv_shortcut
    pairs.weight[:6] = 0
    pairs.bias[:6] = 0
    decoder.conv_out.weight.mul_(0.1)
    decoder.conv_out.bias.zero_()
    for c in range(3):
        pairs.weight[2 * c, c] = 1
        pairs.weight[2 * c + 1, c] = -1
        decoder.conv_out.weight[c, 2 * c, 1, 1] = 0.95  # the norm's divisor on white
        decoder.conv_out.weight[c, 2 * c + 1, 1, 1] = -0.95


def read_images(root: str, names: list[str]) -> Tensor:
    """All views of objects in both domains, (N, 3, R, R) in [-1, 1]."""
    dataset = MultiViewDataset(
        root, names, resolution=VAE["sample_size"], clip_size=CLIP["image_size"], background="white"
    )
    batch = data.stack([dataset.read(position) for position in range(len(names))])
    return compose(batch, clean_normals=True)["targets"].flatten(0, 2)


def train_decoder(vae: AutoencoderKL, images: Tensor, minutes: float) -> None:
    """Absolute and squared error of decoded images; the rate falls along a cosine of the time."""
    highest = 2e-3
    decoder = [*vae.decoder.parameters(), *vae.post_quant_conv.parameters()]
    with torch.no_grad():
        latents, _ = vae.encode(images)
    optimizer = torch.optim.AdamW(decoder, weight_decay=0.0, fused=True)
    start = time.monotonic()
    step = 0
    while (done := (time.monotonic() - start) / (60 * minutes)) < 1:
        lr = highest * (0.02 + 0.98 * 0.5 * (1 + math.cos(math.pi * done)))
        optimizer.param_groups[0]["lr"] = lr * min(1.0, (step + 1) / 50)
        chosen = torch.randint(len(images), (8,))
        out = vae.decode(latents[chosen])
        loss = F.l1_loss(out, images[chosen]) + F.mse_loss(out, images[chosen])
        optimizer.zero_grad()
        loss.backward()
        nn.utils.clip_grad_norm_(decoder, 1.0)
        optimizer.step()
        if step % 100 == 0:
            print(f"step {step}  {done:.0%}  loss {loss.item():.4f}", flush=True)
        step += 1


def main() -> None:
    parser = config.parser(__doc__)
    parser.add_argument("--data", required=True, help="folder written by `python -m synth mvdiff`")
    parser.add_argument("--out", required=True, type=Path, help="output folder for the weights")
    parser.add_argument("--minutes", type=float, default=10)
    words = "channels of the autoencoder's first level; the latents have 1.5 times as many"
    parser.add_argument("--width", type=int, choices=[8, 16, 24, 32], default=8, help=words)
    add_overwrite(parser)
    args = parser.parse_args()
    outputs = Outputs(args.out, "synth.tiny_parts", [args.data], args.overwrite)
    item = Item("autoencoder", _WRITTEN)
    outputs.check([item])

    torch.manual_seed(0)
    image_encoder = CLIPVision(**arguments_of(CLIPVision, CLIP, "image_encoder"))
    groups = args.width // 4  # of every norm; a linear encoder needs 16 channels for 6 latents
    widths = [args.width, 2 * args.width, 4 * args.width, 4 * args.width]
    settings = VAE | {"block_out_channels": widths, "norm_num_groups": groups}
    settings |= {"latent_channels": 6 * groups, "scaling_factor": 1.0}
    vae = AutoencoderKL(**arguments_of(AutoencoderKL, settings, "vae"))
    names = list_objects(args.data)
    held_out = max(1, len(names) // 16)
    images = read_images(args.data, names[held_out:])
    unseen = read_images(args.data, names[:held_out])
    components = principal_components(images, vae.latent_channels)
    write_linear_encoder(vae, components)
    start_decoder(vae, components)
    train_decoder(vae, images, args.minutes)

    vae.half().float()  # what is stored
    with torch.no_grad():
        latents, _ = vae.encode(images[:512])
        decoded = vae.decode(vae.encode(unseen)[0])
    quality = psnr(decoded / 2 + 0.5, unseen / 2 + 0.5).mean().item()
    settings["scaling_factor"] = round(1 / latents.std().item(), 5)
    with outputs.staging(item) as stage:
        write_part(stage, "vae", settings, vae.half())
        write_part(stage, "image_encoder", CLIP, image_encoder.half())
        write_json(stage / "unet" / "config.json", read_config(TINY, "unet"))
    schedule = args.out / "scheduler" / "scheduler_config.json"
    if not schedule.exists():  # mvdiff/base has its own
        write_json(schedule, read_config(TINY, "scheduler"))
    print(f"{args.out}: PSNR {quality:.2f} dB on {plural(held_out, 'held-out object')}")


if __name__ == "__main__":
    dist.run(main)
