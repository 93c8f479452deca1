"""Short runs of pi3/train.py on a user's sequences, and the samples that own.yaml draws."""

import json

import torch
from runs import ROOT, script
from tiny_pi3 import NET, X_WIDTHS

from common.tensors import save_safetensors
from pi3 import train
from pi3.dataset import open_data
from pi3.model import Pi3X

OPTIONS = """data.weights.tartanair=0 data.weights.folder=1 val.samples.tartanair=0
    val.samples.folder=2 val.image_num=2 data.resolution=[42,28] data.image_num_range=[2,2]
    batch_size=4 epochs=1 iters_per_epoch=3 vis_every=0 log_every=1 workers=0 data.check=false
    val.drawn=0 val.on_training=true"""
# Pi3X's confidence trains with the rest, and without a network for the sky
JOINT = ["conf_freeze=false", "sky.ckpt=null"]
PI3X = ["model.network=pi3x", "model.train_conf=true", *JOINT, "model.metric_dim=48"]
PI3X += ["model.metric_heads=3", "model.conv_widths=[16,16,16]"]


def fit(root, workspace, *more, code=0) -> str:
    """Train a tiny network for three steps, and return the output."""
    words = ["--config", ROOT / "pi3/configs/tiny.yaml", *NET, *OPTIONS.split()]
    words += [f"data.folder.root={root}", f"workspace={workspace}", *more]
    return script("pi3/train.py", *words, code=code)


def own(root, *words):
    """(config, training samples, validation samples) of own.yaml for the official weights."""
    words = ["--config", ROOT / "pi3/configs/own.yaml", "--data", root, *words]
    cfg = train.parse(list(map(str, words)))
    cfg.init, cfg.load_vggt = None, False  # nothing is downloaded
    samples, held_out = open_data(cfg)
    return cfg, samples, held_out["folder"]


def save_x(folder):
    """A file with a random Pi3X, in the format that is fastest to read."""
    torch.manual_seed(0)
    path = folder / "x.safetensors"
    save_safetensors(Pi3X(**X_WIDTHS).state_dict(), path, {"config": json.dumps(X_WIDTHS)})
    return path
