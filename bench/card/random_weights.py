"""Writes networks of the published sizes with random weights, for a recipe's `--init`.

python -m bench.card.random_weights pi3|mvdiff FOLDER
"""

import sys
from pathlib import Path

import torch

from mvdiff.nets.clip import CLIPVision
from mvdiff.nets.vae import AutoencoderKL
from mvdiff.weights import write_json, write_part
from pi3.model import Pi3


def write_pi3(out: Path) -> None:
    out.mkdir()
    torch.save({"model": Pi3().half().state_dict(), "config": {}}, out / "model.pt")


def write_mvdiff(out: Path) -> None:
    """Only the frozen networks."""
    # The constructors' defaults are the published sizes
    write_part(out, "vae", {"latent_channels": 4}, AutoencoderKL().half())
    write_part(out, "image_encoder", {"projection_dim": 768}, CLIPVision().half())
    write_json(out / "unet" / "config.json", {"cross_attention_dim": 768})
    write_json(out / "scheduler" / "scheduler_config.json", {"prediction_type": "epsilon"})


if __name__ == "__main__":
    write = {"pi3": write_pi3, "mvdiff": write_mvdiff}[sys.argv[1]]
    write(Path(sys.argv[2]))
