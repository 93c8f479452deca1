"""loss.py and training/noise.py: a step's random numbers, and each object's loss."""

import torch
from tiny_mvdiff import NUM_VIEWS

from mvdiff import loss, train
from mvdiff.training.noise import draw_step


def test_random_numbers_are_shared_as_asked():
    """And are the same whatever else is in the batch."""
    mean = torch.zeros(3, 2, NUM_VIEWS, 4, 8, 8)
    make = lambda *seeds: [torch.Generator().manual_seed(seed) for seed in seeds]
    shapes = {"row": (3, 2, NUM_VIEWS), "group": (3, 2, 1), "object": (3, 1, 1)}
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


def test_each_object_has_its_weighted_loss():
    target = torch.tensor([1.0, 2.0]).view(2, 1, 1, 1, 1, 1)
    batch = {"target": target, "snr": torch.tensor([1.0, 10.0]).view(2, 1, 1)}
    each = loss.sample_losses({"prediction": 0 * target}, batch, snr_gamma=5)
    assert each.tolist() == [1, 2]
