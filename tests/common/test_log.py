"""The logs: each step is in them once, they count what they say, and they end no run."""

import errno
import json
import re
import time
from pathlib import Path

import numpy as np
import pytest
import runs
import torch
import trivial
from boards import accumulated, logged
from tensorboard.util import tensor_util
from trivial_runs import home as home
from trivial_runs import steps_in
from trivial_runs import train as train

from common import log
from common.files import images as io
from common.log import Logger, due
from common.tools.inference import write_points


def lines(folder) -> list[dict]:
    return [json.loads(line) for line in (folder / "metrics.jsonl").read_text().splitlines()]


def started(folder: Path, step: int = 0, last_step: int = 10, samples: int = 1, **more) -> Logger:
    """A log whose training has begun."""
    logger = Logger(folder, **more)
    logger.open(trivial.parse(["workspace=run"], folder), step, last_step, samples)
    return logger


def optimizers() -> list[torch.optim.Optimizer]:
    groups = [{"params": [torch.zeros(1)]}, {"params": [torch.zeros(1)], "name": "head", "lr": 2.0}]
    return [torch.optim.SGD(groups, 1e-4)]


def texts(folder: Path) -> list[str]:
    return [line.split(" ", 2)[2] for line in (folder / "log.txt").read_text().splitlines()]


def test_scalars_and_images_read_back_by_tensorboard(tmp_path):
    logger = started(tmp_path)
    picture = np.random.default_rng(0).integers(0, 256, (6, 9, 3), dtype=np.uint8)
    for step in (1, 2, 3):
        logger.scalars(step, {"loss/total": 1 / 3 / step, "val/aj": step})
    logger.image(3, "val/tracks", picture)
    logger.__exit__()
    assert lines(tmp_path) == [{"step": s, "loss/total": 1 / 3 / s, "val/aj": s} for s in (1, 2, 3)]
    events = accumulated(tmp_path / "tb")
    assert [(e.step, e.value) for e in events.Scalars("loss/total")] == [
        (s, float(np.float32(1 / 3 / s))) for s in (1, 2, 3)
    ]
    (tmp_path / "tb.png").write_bytes(events.Images("val/tracks")[0].encoded_image_string)
    assert (io.read_image(tmp_path / "tb.png") == picture).all()
    assert (io.read_image(tmp_path / "vis" / "step_00000003" / "val_tracks.png") == picture).all()
    assert b"batch_size" in events.Tensors("config/text_summary")[0].tensor_proto.string_val[0]


@pytest.mark.expensive
def test_points_and_cameras_read_back_by_tensorboard(tmp_path, capsys):
    """A wall 2 m ahead of two cameras turned upside down: shown upright, from the first one."""
    x, y = np.meshgrid(np.linspace(-1, 1, 300), np.linspace(-1, 1, 300))
    points = np.stack([x, y, np.full_like(x, 2)], -1).reshape(-1, 3)
    points[5] = np.nan
    colours = np.uint8((points[:, 1:2] > 0) * [200, 100, 50])  # the lower half
    pose = np.diag([-1.0, -1, 1, 1])
    scene = (points @ pose[:3, :3].T, colours, [pose, pose])
    logger = started(tmp_path)
    logger.points(3, "train/scene", *scene)
    logger.points(4, "train/nothing", np.full((9, 3), np.nan), np.zeros((9, 3)), [pose])
    logger.__exit__()
    write_points(tmp_path / "look" / "tb", {"scene": scene})
    assert f"tensorboard --logdir {tmp_path / 'look' / 'tb'}" in capsys.readouterr().out

    events = accumulated(tmp_path / "tb")
    assert not any("nothing" in tag for tag in events.Tags()["tensors"])
    event = events.Tensors("train/scene_VERTEX")[0]
    shown = tensor_util.make_ndarray(event.tensor_proto)[0]
    colours = tensor_util.make_ndarray(events.Tensors("train/scene_COLOR")[0].tensor_proto)[0]
    assert event.step == 3 and 20_000 < len(shown) < 42_000 and np.isfinite(shown).all()
    wall = colours[:, 2] == 50
    assert 0.4 < wall.mean() < 0.6 and shown[wall, 1].max() < 0.05  # y is up
    assert len(np.unique(colours, axis=0)) == 4  # both halves, the first camera, the other
    red = (colours == [255, 40, 40]).all(1)
    assert shown[red, 2].max() > shown[wall, 2].max() + 1  # between the wall and the viewer
    copy = accumulated(tmp_path / "look" / "tb")
    assert "scene_VERTEX" in copy.Tags()["tensors"]


def test_resumed_run_drops_what_comes_after(tmp_path):
    first = started(tmp_path)
    for step in range(2, 12, 2):
        first.scalars(step, {"loss": step})
    first.__exit__()
    with open(tmp_path / "metrics.jsonl", "a") as file:
        file.write('{"step": 12, "lo')  # killed while writing
    (older,) = tmp_path.glob("tb/*[0-9]")
    second = started(tmp_path, 5)  # from the checkpoint of step 5
    for step in (6, 8):
        second.scalars(step, {"loss": -step})
    second.scalars(8, {"val": 1})
    second.__exit__()
    want = [(2, 2), (4, 4), (6, -6), (8, -8)]
    assert [(row["step"], row["loss"]) for row in lines(tmp_path) if "loss" in row] == want
    assert lines(tmp_path)[-1] == {"step": 8, "val": 1}
    for file in list(tmp_path.glob("tb/*[0-9]")):  # names that sort in the wrong order
        process = 9999 if file == older else 10000
        file.rename(file.with_name(f"events.out.tfevents.1800000000.host.{process}.0"))
    assert [(e.step, e.value) for e in accumulated(tmp_path / "tb").Scalars("loss")] == want


@pytest.mark.parametrize(
    "options", [{}, {"checkpoint": 2, "lr": 0.1}], ids=["resume", "going back"]
)
def test_each_step_is_logged_once_with_all_tags(train, options):
    first = train(log_every=1, kill_after=5, real=["board"])
    second = train(log_every=1, real=["board"], **options)
    weights = sorted((first.weights | second.weights).items())
    events = accumulated(Path("run/tb"))
    assert [(it.step, it.value) for it in events.Scalars("weight")] == weights
    if options:  # also for TensorBoard's default loader, which purges nothing
        assert logged(Path("run"), "weight") == weights
    tags = "loss/loss train/lr train/skipped train/bad_samples mem/peak_gb time/step time/data"
    tags += " time/samples_per_s time/validation time/saving time/drawing"
    steps = dict.fromkeys(tags.split(), range(1, 9))
    steps |= dict.fromkeys(["val/error", "val/size", "best/error"], range(2, 9, 2))
    for tag, expected in steps.items():
        assert [row["step"] for row in lines(Path("run")) if tag in row] == list(expected), tag
        assert [it.step for it in events.Scalars(tag)] == list(expected), tag


def test_other_ranks_write_nothing(tmp_path, monkeypatch, capsys):
    cfg = trivial.parse(["workspace=run"], tmp_path)
    monkeypatch.setattr(log, "rank", lambda: 1)
    with Logger(tmp_path / "run") as logger:
        logger.open(cfg, 0, 9, 1)
        logger.scalars(1, {"loss": 1})
        logger.text("x")
        logger.image(1, "x", np.zeros((2, 2, 3), np.uint8))
        logger.write(1, optimizers(), 0)
    assert not (tmp_path / "run").exists() and not capsys.readouterr().out


def test_early_lines_are_written_only_once_the_training_starts(tmp_path, capsys):
    with Logger(tmp_path / "run") as logger:
        logger.text("early")
        assert capsys.readouterr().out == "early\n" and not (tmp_path / "run").exists()
        logger.open(trivial.parse(["workspace=run"], tmp_path), 0, 9, 1)
        logger.text("late")
    assert texts(tmp_path / "run")[::2] == ["early", "late"]


def test_due_is_every_so_many_steps_or_never():
    assert [step for step in range(1, 8) if due(step, 3)] == [3, 6] and not due(6, 0)
    assert not due(6, None)


# ------------------------------------------------------------------------------ the figures


def test_means_leave_out_what_is_not_finite_and_json_has_null(tmp_path):
    with started(tmp_path) as logger:
        logger.add({"loss": torch.tensor([1.0, 4.0, torch.nan]), "rare": torch.tensor(torch.nan)})
        logger.add({"loss": torch.tensor([torch.inf, -torch.inf, 4.0])})
        logger.write(1, optimizers(), 0)
        logger.add({"loss": torch.tensor(7.0)})
        logger.write(2, optimizers(), 0)
        logger.scalars(2, {"val": torch.nan, "other": torch.inf})
    first, second, third = lines(tmp_path)
    assert (first["loss"], second["loss"]) == (3, 7) and "rare" not in first
    assert third == {"step": 2, "val": None, "other": None}


def test_throughput_counts_training_alone(tmp_path, monkeypatch, capsys):
    clock = [0.0]
    monkeypatch.setattr(time, "perf_counter", lambda: clock[0])
    with started(tmp_path, 100, 1000, samples=4) as logger:
        for pause in ("validation", "saving", "drawing"):
            with logger.timed(pause):
                clock[0] += 100
        clock[0] += 20
        logger.waited += 5
        logger.bad_sample("a.png")
        logger.add({"loss/loss": torch.tensor(0.25)})
        logger.write(110, optimizers(), 2)
        line = capsys.readouterr().out.splitlines()[-1]
        clock[0] += 1
        logger.write(111, optimizers(), 2)
    first, second = lines(tmp_path)
    expected = {"time/step": 2, "time/data": 0.5, "time/samples_per_s": 2, "time/validation": 100}
    expected |= {"train/lr": 1e-4, "train/lr_head": 2, "train/skipped": 2, "train/bad_samples": 1}
    assert first.items() >= expected.items() and 0.01 < first["mem/peak_gb"] < 100
    assert (second["time/step"], second["time/data"], second["time/validation"]) == (1, 0, 0)
    pattern = r"step 110/1000  loss 0.25  lr 0.0001  2 s/step  data wait 25%  .* GB  ETA 29:40"
    assert re.fullmatch(pattern, line)


def test_the_speed_of_pi3_counts_the_images_and_not_their_limit(tmp_path):
    with started(tmp_path, samples=8, unit="image") as logger:
        for step, (samples, views) in enumerate([(2, 3), (1, 5)]):
            images = torch.zeros(samples, views, 3, 2, 2, dtype=torch.uint8)
            logger.add_batch(step, {"images": images, "path": ["a"] * samples}, torch.tensor(1.0))
            logger.write(step + 1, optimizers(), 0)
    counted = [it["time/samples_per_s"] * it["time/step"] for it in lines(tmp_path)]
    assert counted == pytest.approx([6, 5])


@pytest.mark.parametrize(("loss", "shown"), [(9.0, 9.0), (torch.nan, None)])
def test_the_worst_batch_and_the_sets_are_those_of_all_ranks(loss, shown, tmp_path, monkeypatch):
    sent = []
    monkeypatch.setattr(log, "gather", lambda value: sent.append(value) or sent[::-1])
    for rank, losses in ((1, [loss, 1.0]), (0, [2.0, 3.0])):
        monkeypatch.setattr(log, "rank", lambda rank=rank: rank)
        with started(tmp_path) as logger:
            for step, value in enumerate(losses):
                batch = {"path": [f"{rank}/{step}.png"], "set": ["own", "replay"][step : step + 1]}
                logger.add_batch(step, batch, torch.tensor(value))
                logger.add({"loss/loss": torch.tensor(value)})
            logger.write(2, optimizers(), 0)
    (row,) = lines(tmp_path)
    assert row["worst_batch"] == {"step": 1, "rank": 1, "loss": shown, "samples": ["1/0.png"]}
    assert row["loss_max"] == shown and row["loss/loss"] == (3.75 if shown else 2)
    assert (row["loss_by_set/own"], row["loss_by_set/replay"]) == (5.5 if shown else 2, 2)


def test_a_mixed_batch_counts_for_its_sets_only_with_the_loss_of_each_sample(tmp_path):
    batch = {"path": ["a", "b"], "set": ["own", "replay"]}
    with started(tmp_path) as logger:
        logger.add_batch(0, batch, torch.tensor(50.0))
        logger.add_batch(0, batch, torch.tensor(2.0), torch.tensor([1.0, 3.0]))
        logger.write(1, optimizers(), 0)
    (row,) = lines(tmp_path)
    assert (row["loss_by_set/own"], row["loss_by_set/replay"]) == (1, 3)


# ------------------------------------------------------------------------------ faults

START = """
import os, resource, sys
from pathlib import Path
import numpy as np
from common.log import Logger
from lbm.options import parse
log = Logger(sys.argv[1])
log.open(parse([]), 0, 30, 1)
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
log.__exit__()
"""
NO_READER = """
reader, writer = getattr(os, sys.argv[2])()
os.dup2(writer, 1)
os.dup2(writer, 2)
os.close(reader)
log.text("first")
log.warn("second")
log.__exit__()
print("from elsewhere", flush=True)
"""


def test_logs_go_on_after_the_disk_was_full_twice(tmp_path):
    runs.run("-c", START + FULL_DISK, tmp_path)
    with_room = {*range(1, 5), *range(15, 20), *range(25, 31)}
    assert [row["loss"] for row in lines(tmp_path)] == [*range(1, 31)]
    assert {f"line {step}" for step in range(1, 31)} <= set(texts(tmp_path))
    events = accumulated(tmp_path / "tb")
    assert with_room <= {event.step for event in events.Scalars("loss")}
    assert {4, 15, 19, 25, 30} <= {event.step for event in events.Images("x")}


@pytest.mark.parametrize("kind", ["pipe", "openpty"])
def test_a_closed_pipe_or_terminal_loses_no_line(tmp_path, kind):
    runs.run("-c", START + NO_READER, tmp_path, kind)
    assert texts(tmp_path)[-2:] == ["first", "rank 0: second"]


def test_a_workspace_that_cannot_be_appended_to_is_named_once(train, monkeypatch, capsys):
    def without_append(path, mode="r", **options):
        if mode in ("a", "ab"):
            raise OSError(errno.ENOTSUP, "Operation not supported")
        return open(path, mode, **options)

    monkeypatch.setattr(log, "open", without_append, raising=False)
    output = train().output + capsys.readouterr().err
    assert output.count("ERROR: cannot log in run") == 1 and steps_in("run")[-1] == 8


def test_plain_numbers_and_the_rate_that_was_used_are_logged(tmp_path):
    used = optimizers()
    with started(tmp_path) as logger:
        for value in (0.1, 2, np.float32(4), torch.tensor(1.9, dtype=torch.float64)):
            logger.add({"mine": value})
        logger.note_rates(used)
        used[0].param_groups[1]["lr"] = 1.0  # as by a scheduler, for the next step
        logger.write(1, used, 0)
    (row,) = lines(tmp_path)
    assert (row["mine"], row["train/lr_head"]) == (pytest.approx(2.0, rel=1e-12), 2.0)
