"""A user's mistake ends in one line and a bug in a traceback. A failing disk is neither."""

import errno
import os
import runpy

import pytest
import torch

from common import dist, errors
from common.files import disk


@pytest.mark.parametrize(
    ("file", "line", "said"),
    [
        ("lbm/options.py", "raise ValueError('lr is x')", "lr is x"),
        ("lbm/readers.py", "raise FileNotFoundError('a.png: no such file')", "a.png: no such file"),
        ("common/guard.py", "raise Failure('20 bad steps')", "20 bad steps"),
        # These may be mistakes in the command or in the code
        ("lbm/train.py", "raise ValueError('shapes differ')", "shapes differ (lbm/train.py:2)"),
        ("lbm/my_train.py", "raise ValueError('bad')", "bad (lbm/my_train.py:2)"),
        ("common/pretrained.py", "raise ValueError('name a file')", "name a file"),
        ("lbm/model.py", "raise ValueError('width is 3')", "width is 3 (lbm/model.py:2)"),
        ("lbm/nets/cells.py", "raise ValueError('no')", "no (lbm/nets/cells.py:2)"),
        ("lbm/draw.py", "open('a.png')", "No such file or directory: 'a.png' (lbm/draw.py:2)"),
        (
            "lbm/loss.py",
            "raise RuntimeError('pair.cc:561: Connection closed by peer [10.0.0.2]:24974')",
            "another process has exited: see its output; run the same command to resume",
        ),
        # These are mistakes in the code
        ("lbm/loss.py", "raise RuntimeError('wrong shape')", None),
        ("lbm/loss.py", "torch.ones(2) + torch.ones(3)", None),
        ("lbm/dataset.py", "int('word')", None),
        ("lbm/dataset.py", "{}['key']", None),
        (".venv/lib/python3/site-packages/torch/nn.py", "raise ValueError('wrong shape')", None),
    ],
)
def test_a_mistake_is_told_in_a_line_and_a_fault_with_its_place(
    file, line, said, tmp_path, monkeypatch, capsys
):
    monkeypatch.setattr(errors, "ROOT", tmp_path)
    for path, text in ((file, f"def work():\n    {line}\n"), ("main.py", "main = lambda: work()")):
        (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / path).write_text(text)
    names = {"torch": torch, "Failure": dist.Failure}
    names |= runpy.run_path(str(tmp_path / file), names)
    main = runpy.run_path(str(tmp_path / "main.py"), names)["main"]
    if said is None:
        with pytest.raises((RuntimeError, ValueError, KeyError)):
            dist.run(main)
        assert not capsys.readouterr().err
        return
    with pytest.raises(SystemExit, match="2"):
        dist.run(main)
    error = capsys.readouterr().err
    assert error.startswith("error: ") and error.endswith(f"{said}\n") and error.count("\n") == 1
    monkeypatch.setenv("TRACEBACK", "1")
    with pytest.raises((OSError, ValueError, RuntimeError)):
        dist.run(main)


def error_of(number: int) -> OSError:
    return OSError(number, os.strerror(number))


@pytest.mark.parametrize("name", ["EIO", "ESTALE", "ETIMEDOUT", "ENOTCONN"])
def test_an_error_of_the_disk_is_recognised_inside_other_errors(name):
    error = error_of(getattr(errno, name))
    with pytest.raises(OSError, match=r"pose\.txt") as wrapped, disk.blame("pose.txt"):
        raise error
    assert errors.is_io_error(error)
    assert errors.is_io_error(wrapped.value)


@pytest.mark.parametrize("error", [*map(error_of, (errno.ENOENT, errno.EACCES)), ValueError("bad")])
def test_other_errors_are_facts_about_the_data(error):
    faults = []
    with errors.skipping(faults):
        raise error
    assert len(faults) == 1 and not errors.is_io_error(error)
