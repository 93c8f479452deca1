"""An adapter's base may itself contain an adapter, which was exported in float16."""

import torch

from common.tools.publish import fault_of, probes_of


def test_a_second_adapter_needs_the_first_one_but_not_its_precision():
    torch.manual_seed(0)
    base, a, b = torch.randn(20, 64, 64), torch.randn(20, 8, 64), torch.randn(20, 64, 8) / 100
    named = lambda weights: {f"{i}.weight": it for i, it in enumerate(weights)}
    probes = probes_of(named(base + b @ a))
    assert fault_of(named(base + b.half().float() @ a.half().float()), {}, probes) == ""
    assert "different base weights" in fault_of(named(base), {}, probes)
