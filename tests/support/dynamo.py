"""For tests of torch.compile: a fresh compiler, and a count of its graphs."""

import logging
from contextlib import contextmanager

import pytest
import torch
import torch._dynamo
import torch._functorch.config


@pytest.fixture
def fresh_compiler():
    """Dynamo starts without graphs, and has its earlier settings afterwards."""
    logger = logging.getLogger("torch._dynamo.convert_frame")
    filters = list(logger.filters)
    torch.compiler.reset()
    with torch._dynamo.config.patch(suppress_errors=False, cache_size_limit=8):
        with torch._functorch.config.patch(force_non_lazy_backward_lowering=False):
            yield
    logger.filters = filters
    torch.compiler.reset()


@contextmanager
def counting():
    """Yields the list of the graphs that are traced inside the block. They run eagerly."""
    graphs = []

    def backend(graph, inputs, **options):
        graphs.append(graph)
        return graph.forward

    with torch.compiler.set_stance(force_backend=backend):
        yield graphs


def assert_agree(found: dict, expected: dict, tolerance: float = 1e-3) -> None:
    """Each tensor by its norm. Some gradients are zero but for rounding."""
    assert found.keys() == expected.keys()
    for name, value in expected.items():
        assert (found[name] - value).norm() <= tolerance * (value.norm() + 0.01), name
