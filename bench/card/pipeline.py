"""Writes mvdiff's frozen networks in their published sizes, with random weights, for `--init`.

python -m bench.card.pipeline FOLDER
"""

import sys
from pathlib import Path

from mvdiff.nets.clip import CLIPVision
from mvdiff.nets.vae import AutoencoderKL
from mvdiff.weights import write_json, write_part

if __name__ == "__main__":
    out = Path(sys.argv[1])
    # The constructors' defaults are the published sizes
    write_part(out, "vae", {"latent_channels": 4}, AutoencoderKL().half())
    write_part(out, "image_encoder", {"projection_dim": 768}, CLIPVision().half())
    write_json(out / "unet" / "config.json", {"cross_attention_dim": 768})
    write_json(out / "scheduler" / "scheduler_config.json", {"prediction_type": "epsilon"})
