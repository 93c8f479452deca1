"""The commands of docs/training.md, in order, with one step for every hundred."""

import re
import shlex

import pytest
from runs import ROOT, log_of, readme_commands, script
from systems import SYSTEMS

PAGE = ROOT / "docs" / "training.md"
LBM = SYSTEMS["lbm"]


def shrunk(command: str) -> list[str]:
    command = re.sub(r"--(steps|checkpoint) (\d)\d\d\b", r"--\1 \2", command)
    command = re.sub(r"^torchrun .*?(?=lbm/)", "python ", command)
    words = shlex.split(command)[1:]
    if "synth" in words:
        return words + [f"--{key}={value}" for key, value in LBM.synth.items()]
    if "lbm/infer.py" in words:
        return [*words, "--max_frames", "2", "--no_video"]
    if "lbm/train.py" not in words:
        return words
    small = LBM.options | {"workers": 0, "save_every": 1, "data.check": "false", "val.drawn": 0}
    if "workspace/first" in words:  # it validates, as the page shows
        del small["val.root"]
    if "--steps" not in words:
        small["max_steps"] = 1
    if "--config" not in words:  # the published recipe, with a small network and batch
        words = [words[0], "--config", "lbm/configs/tiny.yaml", *words[1:]]
        small |= {"total_batch_size": 2, "batch_size": 2 if "--batch_size" in words else 1}
        small["max_steps"] = small["batch_size"]
    return words + [f"{key}={value}" for key, value in small.items()]


@pytest.mark.expensive
def test_the_commands_do_what_the_page_says(tmp_path):
    for folder in ("lbm", "demo"):
        (tmp_path / folder).symlink_to(ROOT / folder)
    (tmp_path / "data").mkdir()
    (tmp_path / "data/kubric_lbm").symlink_to("tiny/lbm/movi_f")
    (tmp_path / "mine.yaml").write_text(PAGE.read_text().split("```yaml\n")[1].split("```")[0])
    for command in readme_commands(PAGE):
        script(*shrunk(command), cwd=tmp_path)

    runs = tmp_path / "workspace"
    assert "lr changes from 0.001 to 0.0005" in log_of(runs / "first")
    assert (runs / "first/earlier_1/checkpoint/00000004.pt").exists()
    assert "resumed at step 4" in log_of(runs / "second")
    assert "resumed at step 1" in log_of(runs / "kubric")
    assert "resumed" not in log_of(runs / "third")
    for file in re.findall(r"(?m)^  (\w+\.\w+) ", PAGE.read_text()):
        assert (runs / "first" / file).exists()
    assert (tmp_path / "out/my_model/README.md").exists()
