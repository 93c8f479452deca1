"""Generated objects, and very short runs of mvdiff on them."""

import pytest
from runs import generated, once, run, script

SMALL = """data.resolution=32 data.max_objects=null model.num_views=4 val.objects=0 val.steps=2
    model.block_out_channels=16,16,16 val.train_objects=0 val.guidance=[2.0] val.first=false
    steps=2 batch_size=1 warmup_steps=1 workers=0 log_every=1 amp=off"""
FRESH = "loss.snr_gamma=null prediction_type=epsilon"


@pytest.fixture(scope="session")
def renders(tmp_path_factory):
    return generated(tmp_path_factory, "mvdiff", "--scenes", "5", "--size", "32x32")


def small(data, workspace, *changes: str, config: str = "tiny") -> list[str]:
    """The command of a small run. changes: texts of key=value, which replace those of SMALL."""
    words = " ".join([SMALL, f"data.root={data} workspace={workspace}", *changes]).split()
    options = dict(word.split("=", 1) for word in words)
    typed = [f"--{key}={value}" for key, value in options.items()]
    return ["mvdiff/train.py", "--config", f"mvdiff/configs/{config}.yaml", *typed]


@pytest.fixture(scope="session")
def trained(renders, tmp_path_factory):
    """A run of two steps; its network starts at random and weighs all time steps alike."""

    make = lambda folder: run(*small(renders, folder, FRESH))
    return once(tmp_path_factory, "mvdiff_trained", make)


def refused(*words) -> str:
    """The one line with which a script refuses a command."""
    output = script(*words, code=2)
    assert "error: " in output.splitlines()[-1] and "Traceback" not in output
    return output.splitlines()[-1]
