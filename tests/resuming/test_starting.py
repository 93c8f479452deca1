"""The start of a training, with its downloads and compilation, may take longer than `timeout`."""

import pytest
import runs
from repetitions import one_of
from systems import NAMES, SYSTEMS, tiny_data

from common.log import Logger
from common.runtime import watch


@pytest.mark.parametrize("name", one_of(NAMES, "pi3"))
def test_the_watchdog_waits_for_the_first_step(name, tmp_path, tmp_path_factory, monkeypatch):
    """Also after the data and the validation set have been checked."""
    system = SYSTEMS[name]
    data = tiny_data(tmp_path_factory, name)
    marks = []

    def end(*_):
        raise SystemExit(3)

    monkeypatch.setattr(watch, "at", lambda *mark: marks.append(mark))
    monkeypatch.setattr(Logger, "begin", end)
    options = {"data.check": "true", "workers": 0}
    runs.script(*system.words(data, tmp_path, system.validate, options), code=3)
    assert marks == []
