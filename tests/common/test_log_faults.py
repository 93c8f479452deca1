"""The logs continue after a full disk, and without a terminal."""

import json
import os
import stat

import pytest
import runs
from boards import accumulated

from common import draw
from common.resume import backups

START = """
import os, resource, sys
import numpy as np, torch
from common import config
from common.log import Logger
log = Logger(sys.argv[1])
cfg = config.Config({"batch_size": 1, "accumulation": 1})
log.take_folder()
config.save(cfg, log.folder / "config.yaml")
log.begin(cfg, torch.nn.Linear(2, 1), 1, 0, 30)
"""
FULL_DISK = """
usual = resource.getrlimit(resource.RLIMIT_FSIZE)
for step in range(1, 31):
    if step in (5, 20):  # there is room for a part of a line
        size = (log.folder / ("metrics.jsonl" if step == 5 else "log.txt")).stat().st_size
        resource.setrlimit(resource.RLIMIT_FSIZE, (size + 9, usual[1]))
    if step in (15, 25):
        resource.setrlimit(resource.RLIMIT_FSIZE, usual)
    log.scalars(step, {"loss": step})
    log.image(step, "x", np.zeros((4, 4, 3), np.uint8))
    log.text(f"line {step}")
log.finish()
"""
NO_READER = """
reader, writer = getattr(os, sys.argv[2])()
os.dup2(writer, 1)
os.dup2(writer, 2)
os.close(reader)
log.text("first")
log.warn("second")
log.finish()
print("from elsewhere", flush=True)
"""


def texts(folder) -> list[str]:
    return [line.split(" ", 2)[2] for line in (folder / "log.txt").read_text().splitlines()]


def test_logs_are_complete_after_the_disk_was_full_twice(tmp_path):
    runs.run("-c", START + FULL_DISK, tmp_path)
    steps = list(range(1, 31))
    rows = (tmp_path / "metrics.jsonl").read_text().splitlines()
    assert [json.loads(row)["loss"] for row in rows] == steps
    assert [text for text in texts(tmp_path) if "line" in text] == [f"line {n}" for n in steps]
    events = accumulated(tmp_path / "tb")
    assert [event.step for event in events.Scalars("loss")] == steps
    assert {4, 15, 19, 25, 30} <= {event.step for event in events.Images("x")}
    assert len(list((tmp_path / "tb").iterdir())) <= 4  # not one for each failed attempt


@pytest.mark.parametrize("kind", ["pipe", "openpty"])
def test_a_closed_pipe_or_terminal_loses_no_line(tmp_path, kind):
    runs.run("-c", START + NO_READER, tmp_path, kind)
    assert texts(tmp_path)[-3:-1] == ["first", "rank 0: second"]


def test_copies_of_read_only_files_follow_the_umask(tmp_path):
    (tmp_path / "pipeline" / "vae").mkdir(parents=True)
    files = ["config.yaml", "pipeline/vae/config.json"]
    for name in files:
        (tmp_path / name).touch(0o400)
    (tmp_path / "pipeline" / "vae").chmod(0o500)
    before = os.umask(0o002)
    try:
        backups.copy([tmp_path / "config.yaml", tmp_path / "pipeline"], tmp_path / "earlier_1")
    finally:
        os.umask(before)
    copies = [tmp_path / "earlier_1" / name for name in [*files, "pipeline/vae"]]
    assert [stat.S_IMODE(path.stat().st_mode) for path in copies] == [0o664, 0o664, 0o775]


def test_no_scenes_leave_earlier_points_alone(tmp_path):
    pose = [[1, 0, 0, 0], [0, 1, 0, 0], [0, 0, 1, 0], [0, 0, 0, 1]]
    draw.write_points(tmp_path, {"scene": ([[0, 0, 1]], [[9, 9, 9]], [pose])})
    draw.write_points(tmp_path, {})
    assert len(list(tmp_path.glob("*.points"))) == 1
