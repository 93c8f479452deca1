"""The five trainers, resumed with less than their first command. tests/common/test_run_omissions.py
has the rules in detail.
"""

import shlex
import shutil

import pytest
import runs
from repetitions import long_only, one_of, repetition
from systems import NAMES, SYSTEMS, tiny_data
from test_fine_tuning import DATA
from test_released import HERE, stored_run
from test_run import steps_in
from test_run_sequences import files_in

from common import config
from stereo import train as stereo_train
from stereo.command_line import warn_of_unused_iterations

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
def test_a_resume_needs_no_init(name, own, tmp_path):
    own("whole", "--init small max_steps=2")
    own("run", "--init small max_steps=1")
    before = files_in(tmp_path / "run")
    error = own("run", "max_steps=1", code=2).splitlines()[-1]
    assert "finished run" in error and "init" in error and files_in(tmp_path / "run") == before
    assert "resumed at step 1" in own("run", "max_steps=2")
    noted = (".record.options.init", ".record.replaced.init") if name == "mvdiff" else ()
    runs.same_end(tmp_path / "run", tmp_path / "whole", 2, but=runs.STARTED_FROM + noted)


@pytest.mark.parametrize("name", one_of(NAMES, "moge", "stereo"))
def test_included_weights_as_checkpoint_get_the_advice_of_init(name, own, tmp_path):
    assert "--init base" in own("run", "--checkpoint base", code=2).splitlines()[-1]
    assert "--init base" not in own("run", "--checkpoint bass", code=2)
    assert not (tmp_path / "run").exists()


@pytest.mark.parametrize("name", ["moge", *long_only("stereo")])
def test_a_resume_without_config_gets_a_command_that_works(name, tmp_path, tmp_path_factory):
    run = tmp_path / "it's a run"
    first = {"workers": 0, "max_steps": 1}
    words = SYSTEMS[name].words(tiny_data(tmp_path_factory, name), run, first)
    words = [word.replace("data.datasets.0.path=", "data=") for word in words]  # it needs a list
    runs.script(*words)
    before, recipe = files_in(run), config.read(run / "config.yaml")
    shorter = [words[0], "--checkpoint", "latest", *words[3:], "max_steps=2"]
    error = runs.script(*shorter, code=2).splitlines()[-1]
    assert error.startswith("error: ") and "--config" in error and files_in(run) == before
    runs.script(*shlex.split(error.rpartition(" python ")[2]))
    assert steps_in(run)[-1] == 2 and config.read(run / "config.yaml") == recipe | {"max_steps": 2}


@repetition
def test_a_released_run_keeps_its_retention(tmp_path):
    data = shutil.copytree(HERE / "data", tmp_path / "data")
    words = stored_run("d2b4151", "moge", data, tmp_path / "home")
    stored = tmp_path / "home/run/config.yaml"
    stored.write_text(stored.read_text().replace("keep_last: 3", "keep_last: 0"))
    runs.script(*words, "save_every=1", "max_steps=5")
    assert steps_in(stored.parent) == [2, 3, 4, 5]


@pytest.mark.parametrize("name", ["stereo"])
def test_stereo_warns_of_trained_iterations_that_its_weights_will_not_run(name, own):
    lines = own("run", "--init small max_steps=1 --train_iters 2").splitlines()
    assert any("WARNING" in line and "--val.iters 2" in line for line in lines)
    start = ["--config", f"{runs.ROOT}/stereo/configs/own.yaml", "--init", "small"]
    for words in ("", "--train_iters 2 --val.iters 1"):
        warn_of_unused_iterations(stereo_train.parse([*start, *words.split()]), pytest.fail)
