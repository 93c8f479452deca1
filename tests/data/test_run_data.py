"""The record of a run's data sets, common/run_data.py, in all five trainers."""

import pkgutil
import shutil
from collections import Counter

import pytest
from repetitions import one_of
from runs import ROOT, script
from systems import NAMES, SYSTEMS, tiny_data

from common.run_data import RunData

pytestmark = pytest.mark.expensive

# What lists the samples of a data set, and a set in the layout that replay and val.keep take
LISTERS = {
    "lbm": ("lbm.dataset.list_sequences", "movi_f"),
    "stereo": ("stereo.dataset.list_pairs", "train"),
    "moge": ("moge.user_data.FolderInstances.names", ""),
    "pi3": ("pi3.dataset.open_reader", ""),
    "mvdiff": ("mvdiff.dataset.list_objects", ""),
}


@pytest.mark.parametrize("name", one_of(NAMES, "moge", "pi3"))
def test_each_set_is_opened_once(name, tmp_path, tmp_path_factory, monkeypatch):
    system = SYSTEMS[name]
    data = tiny_data(tmp_path_factory, name)
    target, inner = LISTERS[name]
    other = ROOT / "tests/released/data/pi3" if name == "pi3" else data / inner
    roots = {
        key: shutil.copytree(other, tmp_path / key) for key in ("data.replay_from", "val.keep")
    }
    counts = Counter()
    compared = {}

    def count_calls(target):
        list_samples = pkgutil.resolve_name(target)

        def counting(*arguments, **options):
            counts.update(map(str, [arguments[0].root] if name == "moge" else arguments))
            return list_samples(*arguments, **options)

        monkeypatch.setattr(target, counting)

    def as_on_two_ranks(sets):
        compared.update({it.option: it.names() for it in sets.opened})
        return {}

    count_calls(target)
    if name == "moge":
        count_calls("moge.user_data.FolderInstances.training_names")
    monkeypatch.setattr(RunData, "names", as_on_two_ranks)
    monkeypatch.setattr("pi3.training.validation.REFERENCE", 1)
    options = {"data.replay": 0.5, "val.first": "true", "max_steps": 1, "workers": 0}
    script(*system.words(data, tmp_path / "run", system.one, system.validate, roots, options))
    assert [counts[str(root)] for root in roots.values()] == [1, 1]
    assert len(compared) >= 4 and all(len(compared[key]) for key in roots)


def test_replayed_samples_count_as_trained_on(tmp_path, tmp_path_factory):
    system = SYSTEMS["stereo"]
    data = tiny_data(tmp_path_factory, "stereo")
    options = {"data.replay": 0.5, "data.replay_from": data / "val", "max_steps": 1, "workers": 0}
    output = script(*system.words(data, tmp_path, system.one, system.validate, options), code=2)
    assert "trained on" in output and str(data / "val") in output
