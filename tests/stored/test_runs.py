"""The promise of docs/compatibility.md: what released versions have stored opens, and goes on as it
would have there; their commands are accepted. tests/released/make.py wrote what is opened.
"""

import json
import shutil
from functools import partial
from importlib import import_module
from pathlib import Path
from unittest import mock

import numpy as np
import outputs
import pytest
import runs
import surface
import torch
from archives import BESIDE, INDEXES, LISTS, SYSTEMS, VERSIONS, all_stored, find_archive, since
from edits import Edited
from repetitions import long_only
from stored_runs import HERE, ROUNDING, check_third_step, stored_run

from common import dist, migrate
from common.checkpoint import FORMAT
from common.weights import find_weights, read_weights
from lbm.model import LBM
from moge.draw import normals_of
from pi3.model import Pi3
from stereo.model import FoundationStereo

# Widths that 8b84466 had no option for; make.py wrote them into its code
WIDTHS = {
    "lbm": ["model.embed_dim=8"],
    "stereo": ["model.cnn_dims=[8,8,8,8]", "model.cnn_depths=[1,1,1,1]"],
}


NETWORKS = {"lbm": LBM, "stereo": FoundationStereo, "pi3": Pi3}


NEWEST = VERSIONS[-1]
# The runs that CI resumes: every format, and the oldest and the newest version in all systems
RESUMED = {
    "8b84466": SYSTEMS,
    "4edcd63": ["pi3"],
    "9c32a4c": ["lbm", "pi3"],  # lbm's set has an index of that time
    "6f41629": ["moge"],
    "5285555": ["lbm"],
    "93241f1": ["mvdiff"],
    "d59a467": ["lbm"],
    "a23c528": ["moge"],
    "6f70d6e": ["mvdiff"],
    "663f4cf": ["mvdiff"],
    "9e30dd8": ["lbm"],
    "7339535": ["pi3"],
    NEWEST: SYSTEMS,
}


def of_versions(cases: list[tuple[str, str]], in_ci: dict):
    """Parametrize by `system` and `version`. CI runs {version: systems}, test-long the others."""
    kept = [(system, version) for version in in_ci for system in in_ci[version]]
    others = [case for case in cases if case not in kept]
    return pytest.mark.parametrize("system, version", [*kept, *long_only(*others)])


def start(script: str, *words) -> int:
    """Run a script in this process, as its command line would; returns its exit code."""
    module = import_module(script.removesuffix(".py").replace("/", "."))
    return runs.call(partial(dist.run, module.main), *words)


@pytest.fixture(scope="module")
def data(tmp_path_factory) -> Path:
    """The stored data sets, where lists of their content may be written beside them."""
    return shutil.copytree(HERE / "data", tmp_path_factory.mktemp("released") / "data")


@pytest.fixture
def moges_copies_allowed(system, request):
    """moge's stored runs validate on their training images. This keeps their scores under test."""
    if system == "moge":
        request.getfixturevalue("copies_allowed")


@pytest.mark.rule
def test_ci_resumes_a_run_of_every_format(tmp_path):
    formats = set()
    for version, (system, *_) in RESUMED.items():
        shutil.unpack_archive(HERE / version / system / "stored.tar.xz", tmp_path, filter="data")
        saved = torch.load(tmp_path / "run/checkpoint/00000002.pt", weights_only=True)
        formats.add(saved["format"])
    assert formats | {FORMAT} == set(range(1, FORMAT + 1))  # today's may not be released yet


@pytest.mark.rule
def test_nothing_is_stored_that_no_test_opens():
    """Tests open every archive that `all_stored` finds."""
    opened = {HERE / version / "indexes.tar.xz" for version in INDEXES}
    opened.add(HERE / LISTS / "lists.tar.xz")
    opened |= {HERE / "a23c528" / system / "own.yaml" for system in SYSTEMS}  # test_kept_recipes
    for name, others in BESIDE.items():
        for system, version in all_stored(f"{name}.tar.xz"):
            opened |= {HERE / version / system / it for it in (f"{name}.tar.xz", *others)}
    stored = {path for path in HERE.glob(7 * "[0-9a-f]" + "/**/*") if path.is_file()}
    assert stored - opened == set()


@pytest.mark.expensive
@of_versions(all_stored("stored.tar.xz"), RESUMED)
@pytest.mark.usefixtures("moges_copies_allowed")
def test_a_run_goes_on(version, system, data, tmp_path):
    """The same command continues as the run's own version did: with the same weights, moments, rate
    and samples, to the same losses.
    """
    home = tmp_path / "home"
    words = stored_run(version, system, data, home)
    run = home / "run"
    if version == "8b84466":
        words += WIDTHS.get(system, [])
    last = 5 if "save_every=null" in words else 4
    before = scores(run)
    runs.script(str(HERE / "first_step.py"), tmp_path / "next.json", *words, f"max_steps={last}")
    assert "resumed at step 2" in (run / "log.txt").read_text()
    started = json.loads((tmp_path / "next.json").read_text())
    expected = json.loads((home / "next.json").read_text())
    check_start(started, expected, 2 if version in since("08b5cf4") else 1)
    rows = runs.metrics(run)
    for step, loss in json.loads((home / "losses.json").read_text()).items():
        assert rows[int(step)]["loss/loss"] == pytest.approx(loss, rel=ROUNDING[step]), step
    assert (run / "checkpoint" / "00000004.pt").exists()  # null meant once an epoch, of two steps
    # make.py has rounded moge's best weights: if that changes their score, old ones are set aside
    if version in since("08b5cf4") and system == "moge" and (run / "earlier_1").exists():
        run = run / "earlier_1"
    elif "metrics have changed" in (home / "run/log.txt").read_text():
        assert system in ("moge", "pi3") and version not in since("92c7d28")  # 0.17 redefined them
        run = run / "earlier_1"
    assert before == {step: row for step, row in scores(run).items() if step in before}


@pytest.mark.expensive
@pytest.mark.parametrize("version", ["6f41629", "13f0513"])
def test_a_run_that_validates_only_on_copies_is_told_how_to_go_on(version, data, tmp_path):
    home = tmp_path / "home"
    words = [*stored_run(version, "moge", data, home), "max_steps=3"]
    stored = {path: path.read_bytes() for path in (home / "run").rglob("*") if path.is_file()}
    assert runs.script(*words, code=2).rstrip().endswith("--val null")
    assert all(path.read_bytes() == content for path, content in stored.items())

    assert "resumed at step 2" in runs.script(*words, "--val", "null")
    check_third_step(home)
    kept = {path.read_bytes() for path in (home / "run").rglob("*.pt")}
    assert all(content in kept for path, content in stored.items() if path.name == "best.pt")


def check_start(found: dict, expected: dict, steps_then: int) -> None:
    """Compare two files of first_step.py. steps_then: how many steps the stored one lists."""
    for key in ("positions", "pictures"):
        expected[key] = expected[key][: len(expected[key]) // steps_then]
    assert found.pop("pictures") == pytest.approx(expected.pop("pictures"), abs=0.01)
    assert found == expected


CRITIC = """
    critic = nn.Sequential(nn.Linear(2, 16), nn.ReLU(), nn.Linear(16, 1))
    critic_optimizer = torch.optim.AdamW(critic.parameters(), 1e-3, fused=True)
"""
LOAD_CRITIC = """
    critic.load_state_dict(saved["extra"]["critic"][0])
    critic_optimizer.load_state_dict(saved["extra"]["critic_optimizer"][0])
"""
SAVE_CRITIC = """
    "critic": critic.state_dict(),
    "critic_optimizer": critic_optimizer.state_dict(),
"""
CRITIC_STEP = """
    points = out["points"].detach().float()
    error = (points - batches[-1]["tracks"]).norm(dim=-1, keepdim=True)
    critic_loss = (critic(points) - error).abs().mean()
    critic_optimizer.zero_grad()
    critic_loss.backward()
    critic_optimizer.step()
    log.add({"train/critic_loss": critic_loss})
"""


@pytest.mark.expensive
@pytest.mark.parametrize("system, version", all_stored("extra.tar.xz"))
def test_a_second_network_goes_on(version, system, data, tmp_path, tmp_path_factory):
    """From `state.extra`, which is read as the changelog says, with its weights and moments."""
    home = tmp_path / "home"
    words = stored_run(version, system, data, home, "extra")
    trainer = Edited(system, tmp_path, tmp_path_factory)
    trainer.after("optimizers = [", CRITIC)
    trainer.before('step = saved["step"]', LOAD_CRITIC)
    trainer.before("step += 1", CRITIC_STEP)
    trainer.before('"step": step,', SAVE_CRITIC)
    first_step = HERE / "first_step.py"
    output = runs.run(first_step, tmp_path / "next.json", *words, "max_steps=4", cwd=tmp_path)
    assert "resumed at step 2" in output
    expected = json.loads((home / "extra.json").read_text())
    assert expected["next"]["second"]
    check_start(json.loads((tmp_path / "next.json").read_text()), expected["next"], 2)
    rows = runs.metrics(home / "run")
    for step, tolerance in ROUNDING.items():
        for name, loss in expected["losses"][step].items():
            assert rows[int(step)][name] == pytest.approx(loss, rel=tolerance), (step, name)
    assert not (home / "run" / "earlier_1").exists()


@pytest.mark.expensive
@pytest.mark.parametrize("system, version", all_stored("extra.tar.xz"))
def test_a_second_network_outlasts_a_resume_without_the_edit(version, system, data, tmp_path):
    home = tmp_path / "home"
    words = stored_run(version, system, data, home, "extra")
    stored = home / "run/checkpoint/00000002_optimizer.pt"
    before = stored.read_bytes()
    runs.script(*words, "max_steps=3", "keep_last=1", "save_every=1")
    assert not stored.exists()
    assert (home / "run/earlier_1/checkpoint" / stored.name).read_bytes() == before


@pytest.mark.expensive
@of_versions(all_stored("finished.tar.xz"), {"6f41629": ["lbm", "moge", "pi3"], NEWEST: ["pi3"]})
@pytest.mark.usefixtures("moges_copies_allowed")
def test_a_finished_run_reports_refuses_and_extends(version, system, data, tmp_path):
    """Those of moge and pi3 are fine-tunings, whose start weights are gone. If their metrics had
    another meaning, they are scored again once, and the old scores and best weights are kept.
    """
    home = tmp_path / "home"
    run = home / "run"
    words = stored_run(version, system, data, home, "finished")
    expected = json.loads((home / "finished.json").read_text())
    words += expected["words"].split()
    before = scores(run)
    weights = find_weights(run)
    content = weights.read_bytes()

    has_changed = "metrics have changed" in runs.script(*words)
    assert has_changed == ((version, system) == ("6f41629", "pi3"))  # 0.17 redefined its metrics
    if has_changed:
        assert scores(run / "earlier_1") == before
        assert (run / "earlier_1/checkpoint/best.pt").read_bytes() == content
        before, content = scores(run), weights.read_bytes()
    backups = set(run.glob("earlier_*"))
    assert bool(backups) == has_changed

    assert "already finished" in runs.script(*words)
    assert "seed has changed" in runs.script(*words, "seed=5", code=2)
    assert scores(run) == before
    assert find_weights(run) == weights and weights.read_bytes() == content

    assert "resumed at step 4" in runs.script(*words, expected["more"])
    rows = runs.metrics(run)
    for step, tolerance in zip(("5", "6"), ROUNDING.values(), strict=True):
        assert rows[int(step)]["train/lr"] == pytest.approx(expected["rates"][step])
        loss = expected["losses"][step]
        assert rows[int(step)]["loss/loss"] == pytest.approx(loss, rel=tolerance)
    assert before.items() <= scores(run).items()
    if before and version == "6f41629":  # today's main metric decides, which comes first
        errors = {int(step): next(iter(row["own"].values())) for step, row in scores(run).items()}
        expected["best"] = min(errors, key=errors.get)
    if before:
        assert read_weights(run)[1]["step"] == expected["best"]
    assert set(run.glob("earlier_*")) == backups


@pytest.mark.expensive
def test_a_released_run_keeps_its_epoch_with_fewer_clips(data, tmp_path):
    """Its log says that two epochs were four steps; a pass over one clip is one step."""
    home = tmp_path / "home"
    words = stored_run("6f41629", "lbm", data, home, "finished")
    expected = json.loads((home / "finished.json").read_text())
    (tmp_path / "exclude.txt").write_text("0001\n")
    runs.script(*words, "epochs=3", f"data.exclude={tmp_path}/exclude.txt")
    assert runs.metrics(home / "run")[6]["train/lr"] == pytest.approx(expected["rates"]["6"])


# One for each way in which a cache's key was computed
CACHES = dict.fromkeys(["9c32a4c", "776e621", "6f41629", NEWEST], ("mvdiff",))


@pytest.mark.expensive
@of_versions(all_stored("cache.tar.xz"), CACHES)
def test_a_latent_cache_is_found(version, system, data, tmp_path):
    """A run resumes from it, and `cache` keeps its entries."""
    home = tmp_path / "home"
    script, *words = stored_run(version, system, data, home)
    shutil.unpack_archive(find_archive(version, system, "cache"), home, filter="data")
    runs.script(script, *words, f"data.cache={home}/cache", "max_steps=3")
    check_third_step(home)
    output = runs.script("mvdiff/tools/data.py", "cache", home / "cache", *words)
    assert "entries: 0 written, 2 kept" in output
    assert len(list((home / "cache").iterdir())) == 1


# The losses to which the stored runs go on in their own versions, with `stereo_augmentation: true`
@pytest.mark.expensive
@pytest.mark.parametrize(
    ("version", "losses"),
    [("f27ce82", (66.336, 65.649)), ("776e621", (67.620, 67.167))],
)
def test_a_run_keeps_the_meaning_of_stereo_augmentation(version, losses, data, tmp_path):
    """Also at the second resume, whose checkpoint is of today."""
    home = tmp_path / "home"
    words = stored_run(version, "stereo", data, home)
    path = home / "run" / "config.yaml"
    switch = "stereo_augmentation: true"
    path.write_text(path.read_text().replace("stereo_augmentation: null", switch))
    for step, loss in enumerate(losses, 3):
        runs.script(*words, "data.stereo_augmentation=true", f"max_steps={step}")
        found = runs.metrics(home / "run")[step]["loss/loss"]
        assert found == pytest.approx(loss, rel=ROUNDING[str(step)])


def scores(run: Path) -> dict:
    """Those of the validations of a run that started from weights, by today's names."""
    path = run / "progress.json"
    if not path.exists():
        return {}
    return migrate.progress(json.loads(path.read_text()))["scores"]


RENAMED = {"--weights": "--checkpoint"}  # in the stored commands: mvdiff's option of 0.1
# The forms of weights that CI opens
WEIGHTS = {"8b84466": SYSTEMS, "4edcd63": ["lbm", "moge", "pi3"], NEWEST: SYSTEMS}


@pytest.mark.expensive
@of_versions(all_stored("stored.tar.xz"), WEIGHTS)
def test_weights_give_what_they_gave(version, system, data, tmp_path, monkeypatch):
    """A command of that version's infer.py finds the same numbers today: with the weights of a run,
    and with each other form of them that the version writes.
    """
    if system in NETWORKS:
        defaults = NETWORKS[system].__init__.__kwdefaults__
        for name, size in outputs.SIZES[system].items():
            monkeypatch.setitem(defaults, name, size)
    home = tmp_path / "home"
    shutil.unpack_archive(HERE / version / system / "stored.tar.xz", home, filter="data")
    commands = (HERE / version / system / "infer.txt").read_text().splitlines()
    for number, command in enumerate(commands):
        out = tmp_path / str(number)
        words = surface.filled(command.replace("{out}", str(out)), home, data, home / "run")
        words = [RENAMED.get(word, word) for word in words]
        assert start(*words) == 0
        found = outputs.numbers(out)
        if system == "moge" and version in VERSIONS[:4]:  # later normals of points are smoother
            found["normal"] = normals_of(found["points"])
        for name, expected in np.load(home / "outputs" / f"{number}.npz").items():
            limits = {"rtol": 1e-3, "atol": 1e-4}
            if expected.dtype == np.uint8:
                limits = {"atol": 1}  # rounded
            np.testing.assert_allclose(found[name] * 1.0, expected * 1.0, **limits, err_msg=command)


class Accepted(BaseException):
    """Ends a training where its command line has been read."""


def assert_accepted(system: str, *words) -> None:
    with mock.patch.object(dist, "local_device", side_effect=Accepted), pytest.raises(Accepted):
        start(f"{system}/train.py", *words)


@of_versions(all_stored("run.yaml"), {"8b84466": SYSTEMS, NEWEST: SYSTEMS})
def test_the_config_that_a_run_has_written_is_accepted(version, system):
    assert_accepted(system, "--config", HERE / version / system / "run.yaml")
