"""What a run from weights that are marked for refinement stores about it."""

import pytest
import torch
from runs import checkpoint, once, script
from systems import SYSTEMS, tiny_data

from common.weights import read_weights


@pytest.mark.expensive
@pytest.mark.parametrize("name, refines", [("lbm", False), ("stereo", False), ("pi3", True)])
def test_only_pi3_inherits_refinement(name, refines, tmp_path, tmp_path_factory):
    """In lbm and stereo it can undo what a fine-tuning has learned."""
    system, data = SYSTEMS[name], tiny_data(tmp_path_factory, name)
    train = lambda folder: script(*system.words(data, folder, {"max_steps": 1, "workers": 0}))
    first = once(tmp_path_factory, f"before_refinement_{name}", train)
    torch.save(checkpoint(first, 1) | {"inference": {"refine": True}}, tmp_path / "init.pt")
    options = {"init": tmp_path / "init.pt", "max_steps": 2, "workers": 0}
    output = script(*system.words(data, tmp_path / "run", system.validate, options))
    inference = read_weights(tmp_path / "run")[1].get("inference", {})
    assert bool(inference.get("refine")) == refines
    assert ("--no-refine" in output) == refines  # validation has scored the network alone
