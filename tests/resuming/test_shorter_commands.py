"""The five trainers, resumed with less than their first command. tests/common/test_workspace.py has
the rules in detail.
"""

import pytest
import runs
from fine_tunings import DATA
from repetitions import long_only, one_of
from systems import NAMES, tiny_data
from trivial_runs import files_in

pytestmark = pytest.mark.expensive

SHORT = "workers=0 log_every=1 batch_size=1 accumulation=1 data.check=false data.replay=0"
SIZES = {
    "lbm": "model.input_size=[64,64]",
    "stereo": "data.image_sizes=[[64,64]]",
    "moge": "data.image_sizes=[[56,42]]",
    "pi3": "batch_size=2",
    "mvdiff": "data.resolution=32",
}


@pytest.fixture
def own(name, tmp_path, tmp_path_factory):
    """Runs own.yaml in a workspace, without validation."""
    data = DATA[name].replace("{}", str(tiny_data(tmp_path_factory, name)))
    data = [word for word in data.split() if not word.startswith("val.")]
    words = [f"{name}/train.py", "--config", f"{name}/configs/own.yaml", *data, *SHORT.split()]
    words += [SIZES[name]]
    words += ["val.objects=0"] if name == "mvdiff" else ["--val", "null"]

    def train(workspace: str, more: str, code: int = 0) -> str:
        return runs.script(*words, "--workspace", tmp_path / workspace, *more.split(), code=code)

    return train


@pytest.mark.parametrize("name", ["lbm", *long_only("moge", "pi3", "stereo", "mvdiff")])
def test_a_resume_without_init_is_told_to_pass_it(name, own, tmp_path):
    own("run", "--init small max_steps=1")
    before = files_in(tmp_path / "run")
    assert "--init small" in own("run", "max_steps=2", code=2).splitlines()[-1]
    assert files_in(tmp_path / "run") == before
    assert "resumed at step 1" in own("run", "--init small max_steps=2")


@pytest.mark.parametrize("name", one_of(NAMES, "moge", "stereo"))
def test_included_weights_as_checkpoint_get_the_advice_of_init(name, own, tmp_path):
    assert "--init base" in own("run", "--checkpoint base", code=2).splitlines()[-1]
    assert not (tmp_path / "run").exists()
