"""Where weights come from."""

from pathlib import Path

import pytest
import torch

from common import provenance
from lbm.weights import file_of


@pytest.mark.parametrize("init", ["runs/lr1e-4--b8", "runs/v1.", "x" * 300, "/colleague/run"])
def test_initial_weights_that_cannot_be_looked_up_are_unknown(init, tmp_path, monkeypatch):
    stat = Path.stat

    def guarded(path, **options):
        if path.is_relative_to("/colleague"):
            raise PermissionError(13, "Permission denied", str(path))
        return stat(path, **options)

    monkeypatch.setattr(Path, "stat", guarded)
    torch.save({"model": {"a": torch.ones(1)}, "recipe": {"init": init}}, tmp_path / "model.pt")
    found = provenance.of_weights(tmp_path / "model.pt", file_of)
    assert [origin["license"] for origin in provenance.origins_in(found)] == ["unknown"]
