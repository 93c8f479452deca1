"""The comparison with and without refinement never scores a network without one of its inputs."""

import json

import pytest
import torch
from test_pi3_class import fit
from test_pi3_own import walk, write_sequence
from test_pi3_settings import quick_refinement  # noqa: F401 - a fixture
from test_pi3_train import WIDTHS

from pi3.model import Pi3


def with_input(forward):
    return lambda self, images, given=None, lidar=None: forward(self, images, given)


def with_switch(forward):
    return lambda self, images, given=None, verbose=False: forward(self, images, given)


@pytest.mark.expensive
@pytest.mark.parametrize("edit", [with_input, with_switch])
def test_an_input_that_infer_does_not_pass_leaves_the_comparison_out(edit, tmp_path, monkeypatch):
    write_sequence(tmp_path / "data/one", walk(8)[:4])
    write_sequence(tmp_path / "data/val/two", walk(8)[4:6])
    content = {"model": Pi3(**WIDTHS).state_dict(), "config": WIDTHS, "inference": {"refine": True}}
    torch.save(content, tmp_path / "init.pt")
    monkeypatch.setattr(Pi3, "forward", edit(Pi3.forward))
    said = fit(
        tmp_path / "data", tmp_path / "run", f"init={tmp_path}/init.pt", "val.samples.folder=1"
    )
    compared = json.loads((tmp_path / "run/progress.json").read_text())["compared"]
    assert bool(compared) == (edit is with_switch)
    assert ("without its input `lidar`" in said) == (edit is with_input)
