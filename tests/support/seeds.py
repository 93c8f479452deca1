"""Makes a test's random numbers independent of the tests that ran before it in its process."""

import random
import zlib
from contextlib import contextmanager

import torch


def seed_from(name):
    """Each name gives another seed, so a test and its fixtures draw different numbers."""
    seed = zlib.crc32(name.encode())
    random.seed(seed)
    torch.default_generator.manual_seed(seed)


@contextmanager
def seeded(name):
    """Seeds the global generators for a block, and restores them afterwards."""
    before = random.getstate(), torch.get_rng_state()
    seed_from(name)
    try:
        yield
    finally:
        random.setstate(before[0])
        torch.set_rng_state(before[1])
