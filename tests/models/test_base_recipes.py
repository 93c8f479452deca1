"""configs/base.sh of each system, with a `python` that only notes what it is asked for."""

import importlib
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
# The shell starts Python, because a path after #! cannot contain a space
NOTE = f"""#!/bin/sh
"exec" "{sys.executable}" "$0" "$@"
import json, os, sys
with open("calls", "a") as file:
    print(json.dumps(sys.argv[1:]), file=file)
if "synth.collage" in sys.argv:
    os.makedirs(sys.argv[4])
"""


@pytest.mark.parametrize("system", ["lbm", "stereo", "moge", "pi3", "mvdiff"])
def test_each_step_has_what_it_starts_from(system, tmp_path):
    python = tmp_path / "bin" / "python"
    python.parent.mkdir()
    python.write_text(NOTE)
    python.chmod(0o755)
    environment = os.environ | {"PATH": f"{python.parent}:{os.environ['PATH']}"}
    script = ROOT / system / "configs" / "base.sh"
    subprocess.run(["bash", script, "photos"], cwd=tmp_path, env=environment, check=True)
    calls = [json.loads(line) for line in (tmp_path / "calls").read_text().splitlines()]

    train = importlib.import_module(f"{system}.train")
    made = [word for call in calls for word in call if word.startswith("data/base/")]
    runs = ["small", "mvdiff/base", None]  # what is there before
    for call in calls:
        if call[0] != f"{system}/train.py":
            continue
        words = [str(ROOT / word) if word.endswith(".yaml") else word for word in call[1:]]
        cfg = train.parse(words)
        assert cfg.init in runs
        assert cfg.workspace not in runs
        runs.append(cfg.workspace)
        for place in data_of(cfg):
            assert any(f"{place}/".startswith(f"{name.removesuffix('.part')}/") for name in made)
    assert len(runs) > 3 and calls[-1][0] in ("-c", "-")
    assert runs[-1] in (calls[-1][1] if calls[-1][0] == "-c" else script.read_text())


@pytest.mark.parametrize("system", ["stereo", "moge", "pi3"])
def test_rooms_are_rendered_first_and_in_their_own_environment(system, tmp_path):
    for folder, code in (("bin", 3), ("rooms_env/bin", 0)):  # the main Python ends the script
        python = tmp_path / folder / "python"
        python.parent.mkdir(parents=True)
        python.write_text(f'#!/bin/sh\necho "$@" >> {folder}/calls\nexit {code}\n')
        python.chmod(0o755)
    environment = os.environ | {"PATH": f"{tmp_path / 'bin'}:{os.environ['PATH']}"}
    script = ROOT / system / "configs" / "base.sh"
    assert subprocess.call(["bash", script, "photos"], cwd=tmp_path, env=environment) == 3
    rendered = (tmp_path / "rooms_env" / "bin" / "calls").read_text().count("-m synth rooms")
    assert rendered == script.read_text().count("-m synth rooms") > 0


def data_of(value) -> list[str]:
    """Places under data/base that a configuration names."""
    if isinstance(value, dict):
        value = list(value.values())
    if isinstance(value, list):
        return [place for item in value for place in data_of(item)]
    return [value] if isinstance(value, str) and value.startswith("data/base/") else []
