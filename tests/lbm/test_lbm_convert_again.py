"""lbm's `tools/data.py convert` when it is interrupted, repeated, or meets hidden folders."""

from pathlib import Path

import numpy as np
import pytest

from common.images import write_image
from lbm.dataset import KubricDataset
from lbm.readers import list_sequences, load_pickle
from lbm.tools import data as tool


def write_videos(source: Path, *names: str) -> None:
    files = [f"{number}.png" for number in range(6)]
    for name in names:
        for file in files:
            write_image(source / name / "frames" / file, np.zeros((16, 16, 3), np.uint8))
        truth = {"tracks": np.full((6, 2, 2), 5.0), "visible": np.ones((6, 2), bool)}
        np.savez(source / name / "tracks.npz", frames=files, **truth)


def test_hidden_folders_are_no_data(tmp_path):
    write_videos(tmp_path / "in", "a", ".a")
    clips, _ = tool.convert(tmp_path / "in", tmp_path / "out", 6)
    assert clips == ["a_0000"]
    (tmp_path / "out/kubric/.trash/frames").mkdir(parents=True)
    assert len(KubricDataset(tmp_path / "out/kubric")) == 1


def test_an_interrupted_first_conversion_keeps_its_clips(tmp_path, monkeypatch, capsys):
    def write_two(folder, *clip, real=tool.write_sequence):
        if folder.name == "a_0004":
            raise KeyboardInterrupt
        real(folder, *clip)

    write_videos(tmp_path / "in", "a")
    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr(tool, "write_sequence", write_two)
        tool.convert(tmp_path / "in", tmp_path / "out", 2, 2)
    assert list(list_sequences(tmp_path / "out/kubric")) == ["a_0000", "a_0002"]
    assert "is incomplete, with 6 files of a" in capsys.readouterr().out
    assert tool.convert(tmp_path / "in", tmp_path / "out", 2, 2)[0][-1] == "a_0004"


@pytest.mark.parametrize("damaged", ["c/frames/3.png", "c/tracks.npz"])
def test_a_damaged_held_out_video_moves_no_other_one(tmp_path, damaged):
    write_videos(tmp_path / "in", "a", "b", "c")
    tool.convert(tmp_path / "in", tmp_path / "out", 6, val=1)
    (tmp_path / "in" / damaged).write_bytes(b"damaged")
    _, faults = tool.convert(tmp_path / "in", tmp_path / "out", 6, val=1)
    assert len(faults) == 1 and list(load_pickle(tmp_path / "out/tapvid_davis.pkl")) == ["c"]
    assert list(list_sequences(tmp_path / "out/kubric")) == ["a_0000", "b_0000"]
