"""MoGe-2 at its published size, with the real DINOv2-L, on small images.

It downloads 1.2 GB, and needs 11 GB of memory and 14 GB of disk space.
"""

import subprocess
import time

import numpy as np
import pytest
import runs
import torch
from safetensors import safe_open
from stress.long import state_of

ENCODER = "facebook/dinov2-large"
OPTIONS = """--config moge/configs/v2.json data.image_sizes=[[112,84]] data.check=false
    model.num_tokens_range=[48,48] batch_size=1 accumulation=1 ema=false workers=0 log_every=1
    vis_every=0 lr_scheduler.params.schedulers.0.params.lr_lambda=['1.0','1.0']""".split()


def peak_private_bytes(*words) -> float:
    """Run a script in a new process. Mapped files do not count, as the system can drop them."""
    env = {name: value for name, value in runs.ENV.items() if not name.startswith("MALLOC_")}
    peak = 0
    with subprocess.Popen(runs.command(*words), cwd=runs.ROOT, env=env) as process:
        while process.poll() is None:
            if state := state_of(process.pid):
                peak = max(peak, state["memory_mb"] * 2**20)
            time.sleep(0.01)
    assert process.returncode == 0
    return peak


@pytest.mark.slow
@pytest.mark.very_slow
@pytest.mark.timeout(3600)
def test_it_trains_saves_resumes_and_infers(tmp_path, tmp_path_factory, fetch):
    published = fetch(f"{ENCODER}/model.safetensors")
    scenes = "--scenes 6 --val_scenes 2 --size 64x80".split()
    data = runs.generated(tmp_path_factory, "moge", *scenes)
    sets = f"data.datasets=[{{path: {data}, label_type: synthetic, depth_unit: 1}}]"
    whole, resumed = tmp_path / "whole", tmp_path / "resumed"
    for workspace, steps in ((whole, 2), (resumed, 1), (resumed, 2)):
        words = [*OPTIONS, sets, f"workspace={workspace}", f"max_steps={steps}"]
        output = runs.run("moge/train.py", *words, timeout=900)
    assert "resumed at step 1" in output
    runs.same_end(resumed, whole, 2)

    # The encoder is the published one, moved by two steps of Adam at a learning rate of 1e-5
    weights = runs.checkpoint(resumed, 2)["model"]
    with safe_open(published, "pt") as file:
        for block in (0, 23):
            before = file.get_tensor(f"encoder.layer.{block}.mlp.fc1.weight")
            after = weights[f"encoder.backbone.blocks.{block}.mlp.fc1.weight"]
            assert (after - before).abs().max().item() == pytest.approx(2e-5, rel=0.05)
    assert all(torch.isfinite(tensor).all() for tensor in weights.values())

    shared = tmp_path / "model.pt"
    runs.run("moge/tools/convert.py", "-i", resumed, "-o", shared)
    words = [data / "val/0000/image.jpg", "--checkpoint", shared, "--out", tmp_path / "out"]
    peak = peak_private_bytes("moge/infer.py", *words)
    assert 1 < peak / shared.stat().st_size < 1.4
    assert np.load(tmp_path / "out/image/depth.npy").shape == (64, 80)
