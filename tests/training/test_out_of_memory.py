"""The line that a training adds to PyTorch's out-of-memory error."""

import json

import pytest
import runs
import torch
from runs import ROOT
from short_runs import tiny as tiny
from torch.nn.modules.module import register_module_forward_pre_hook

from pi3.model import Pi3

TEXT = "CUDA out of memory. Tried to allocate 2.00 GiB.\nSee the documentation"


@pytest.mark.expensive
def test_the_error_gains_one_last_line(tiny, tmp_path, monkeypatch):
    def fail(module, _):
        if isinstance(module, Pi3):
            raise torch.OutOfMemoryError(TEXT)

    monkeypatch.setenv("TORCHELASTIC_ERROR_FILE", str(tmp_path / "error.json"))
    words = tiny.words("pi3", {"vis_every": 0})
    with register_module_forward_pre_hook(fail), pytest.raises(torch.OutOfMemoryError) as raised:
        runs.script(*words)

    text, _, advice = str(raised.value).rpartition("\n")
    assert raised.type is torch.OutOfMemoryError and text == TEXT
    assert "## " + advice.split('"')[1] in (ROOT / "docs/planning.md").read_text()
    reported = json.loads((tmp_path / "error.json").read_text())["message"]["message"]
    assert reported.rstrip().endswith(f"OutOfMemoryError: {TEXT}\n{advice}")
