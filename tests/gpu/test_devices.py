"""No tensor of a training step is made on a device by default: shown without a GPU, and so that it
will not fail on one.
"""

import forks
import pytest
from repetitions import one_of
from runs import checkpoint, difference, metrics
from systems import NAMES, SYSTEMS, tiny_data


@pytest.fixture
def train(name, tmp_path, tmp_path_factory):
    """Train with faults; returns the output."""
    system = SYSTEMS[name]
    data = tiny_data(tmp_path_factory, name)

    def train(workspace: str, options: dict, **faults) -> str:
        short = {"workers": 0, "save_every": 1, **options}
        words = system.words(data, tmp_path / workspace, system.one, short)
        return forks.start(*words, output=tmp_path / "output", faults=faults).end()

    return train


@pytest.mark.expensive
@pytest.mark.parametrize("name", one_of(NAMES, "pi3"))
def test_a_step_makes_its_tensors_where_its_inputs_are(name, train, tmp_path):
    """Forward, loss and backward come through with `meta` as the default device.

    The loss of the second step is not a number: it leaves weights, averages, moments and schedule
    as they were, and is told with its samples.
    """
    bad = {"rank": 0, "steps": [1]}
    output = train("run", {"max_steps": 3}, foreign_device=True, loss=bad)
    assert "non-finite loss or gradient at step 2, " in output
    for part in SYSTEMS[name].parts:
        first, second = (checkpoint(tmp_path / "run", step, part) for step in (1, 2))
        if part == "optimizer":
            places = difference(*(it["optimizers"][0]["state"] for it in (first, second)))
        else:
            places = difference(first["model"], second["model"])
        # Nothing reads num_batches_tracked
        assert [place for place in places if "num_batches_tracked" not in place] == [], part
        if part == "":
            assert difference(second["model"], checkpoint(tmp_path / "run", 3)["model"])
    rows = metrics(tmp_path / "run")
    assert rows[3]["train/skipped"] == 1 and rows[3]["train/lr"] == rows[2]["train/lr"]


@pytest.mark.slow
@pytest.mark.parametrize("name", NAMES)
def test_a_default_device_changes_no_bit(name, train, tmp_path):
    train("plain", {"max_steps": 2})
    train("foreign", {"max_steps": 2}, foreign_device=True)
    for part in SYSTEMS[name].parts:
        runs = (checkpoint(tmp_path / folder, 2, part) for folder in ("foreign", "plain"))
        assert [it for it in difference(*runs) if not it.startswith(".run.")] == []
    loss = lambda workspace: [row["loss/loss"] for row in metrics(tmp_path / workspace).values()]
    assert len(loss("plain")) == 2 and loss("foreign") == loss("plain")
