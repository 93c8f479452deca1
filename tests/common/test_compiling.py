"""What a run is told, and what it computes, when torch.compile gives up."""

import logging

import pytest
import torch
import torch._dynamo
import torch._functorch.config
from torch._dynamo.backends.common import aot_autograd
from torch.utils.checkpoint import checkpoint

from common.compiling import report_failures

pytestmark = pytest.mark.torch_from("2.14")  # older compilers lack the settings used here


@pytest.fixture
def lines():
    """The lines of the log. Dynamo is as before afterwards."""
    logger = logging.getLogger("torch._dynamo.convert_frame")
    filters = list(logger.filters)
    told = []
    torch.compiler.reset()
    with torch._dynamo.config.patch(suppress_errors=False, cache_size_limit=2):
        with torch._functorch.config.patch(force_non_lazy_backward_lowering=False):
            report_failures(told.append)
            yield told
    logger.filters = filters
    torch.compiler.reset()


def works(graph, inputs):
    return lambda *args: graph(*args)


def fails(graph, inputs):
    raise OSError("no compiler\nwas found\n\nand a page of advice")


def inner(x):
    return x.sin().exp()


def outer(x):
    return inner(x) * x


@pytest.mark.expensive
@pytest.mark.parametrize("forward, backward", [(fails, works), (works, fails)])
def test_a_failure_is_one_line_and_the_gradients_are_right(lines, forward, backward, capfd):
    backend = aot_autograd(fw_compiler=forward, bw_compiler=backward)
    x = torch.linspace(0, 1, 5, requires_grad=True)
    for function in (outer, inner, outer):
        (found,) = torch.autograd.grad(torch.compile(function, backend=backend)(x).sum(), x)
        assert torch.equal(found, torch.autograd.grad(function(x).sum(), x)[0])
    assert lines == ["compile: not used where it fails, OSError: no compiler was found"]
    assert "Traceback" not in capfd.readouterr().err


def test_the_parts_of_a_failed_region_are_not_tried_one_by_one(lines):
    tried = []
    torch.compile(outer, backend=lambda *args: tried.append(1) or fails(*args))(torch.ones(2))
    assert tried == [1] and len(lines) == 1


def test_checkpointing_recomputes_with_the_graph_that_ran_before_a_failure(lines):
    def only_vectors(graph, inputs):
        return (works if inputs[0].ndim == 1 else fails)(graph, inputs)

    backend = aot_autograd(fw_compiler=only_vectors, bw_compiler=works)
    compiled = torch.compile(outer, backend=backend, dynamic=False)
    x = torch.linspace(0, 1, 4, requires_grad=True)
    first = checkpoint(compiled, x, use_reentrant=False)
    second = checkpoint(compiled, first.view(2, 2), use_reentrant=False)
    expected = torch.autograd.grad(outer(outer(x)).sum(), x)
    torch.testing.assert_close(torch.autograd.grad(second.sum(), x), expected)
    assert len(lines) == 1


def test_the_limit_of_graphs_is_told_once(lines):
    compiled = torch.compile(outer, backend="eager", dynamic=False)
    for size in range(2, 7):
        assert torch.equal(compiled(torch.ones(size)), outer(torch.ones(size)))
        assert len(lines) == (size > 3)
    assert "'outer' in test_compiling.py:" in lines[0] and "limit of 2 graphs" in lines[0]


def test_a_mistake_in_the_network_is_still_an_exception(lines):
    with pytest.raises(RuntimeError, match="must match the size"):
        torch.compile(lambda x, y: x + y, backend="eager")(torch.ones(2), torch.ones(3))


def test_only_the_latest_run_of_a_process_is_told(lines):
    later = []
    report_failures(later.append)
    torch.compile(outer, backend=fails)(torch.ones(2))
    assert not lines and len(later) == 1
