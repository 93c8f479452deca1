"""Checkpoints: what was saved survives kill -9, rot, a full disk and a newer format; nothing
half-written is ever taken.
"""

import errno
import mmap
import os
import resource
import shutil
import signal
import stat
import struct
import threading
import zipfile
from itertools import cycle
from pathlib import Path
from unittest import mock

import numpy as np
import pytest
import runs
import torch
from runs import ROOT
from trivial import parse
from trivial_runs import files_in, refusal, steps_in, weight_in
from trivial_runs import home as home
from trivial_runs import train as train

from common import checkpoint, migrate, optim, resume, watch
from common.weights import find_weights, fit_weights, read_weights
from moge import options as moge

FULL = OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


def state_at(step: int) -> dict:
    """A state whose every value tells the step; big enough to be written in several calls."""
    full = lambda value: torch.full((40, 50), float(value))
    return {
        "model": {"w": full(step), "h": torch.full((3,), step).bfloat16()},
        "ema": {"w": full(step + 0.25)},
        "about": {"config": {"size": [step, 2]}},
        "moments": {0: {"exp_avg": full(step + 0.5)}},
        "step": step,
        "lr": None,
    }


def saved(folder: Path, *steps: int) -> None:
    for step in steps:
        checkpoint.save(folder, state_at(step))


def newest(folder: Path, say=lambda line: None) -> dict:
    return checkpoint.load_newest(folder, say)


def same(a, b) -> bool:
    if isinstance(a, dict):
        return a.keys() == b.keys() and all(same(a[k], b[k]) for k in a)
    if isinstance(a, torch.Tensor):
        return torch.equal(a, b) and a.dtype == b.dtype
    return type(a) is type(b) and a == b


def holds(state: dict, step: int) -> bool:
    """True where state is exactly what was saved at that step."""
    expected = state_at(step) | {"format": checkpoint.FORMAT}
    expected["about"] |= {"step": step, "format": checkpoint.FORMAT}
    return same(state, expected)


def test_what_was_saved_is_loaded(tmp_path):
    assert newest(tmp_path / "none_yet") == {}
    saved(tmp_path, 1, 2, 3)
    assert holds(newest(tmp_path), 3) and holds(checkpoint.load(tmp_path, 2), 2)
    with pytest.raises(ValueError, match=r"00000007\.pt"):
        checkpoint.load(tmp_path, 7)
    checkpoint.save(tmp_path, state_at(3) | {"ema": None})  # the earlier average must not return
    assert not newest(tmp_path).get("ema")


def test_files_are_verified_once_a_machine_and_mapped(tmp_path, monkeypatch):
    """Every rank goes by what the first one of each machine has found."""
    saved(tmp_path, 1, 2)
    state = newest(tmp_path)
    assert "00000002_ema.pt" in Path("/proc/self/maps").read_text() and holds(state, 2)

    monkeypatch.setattr(checkpoint.dist, "is_first_on_machine", lambda: False)
    monkeypatch.setattr(zipfile.ZipFile, "testzip", lambda _: pytest.fail("verified again"))
    found = iter([[[1, 2], [1, 2]], ["it is damaged", None], [None, None]])
    monkeypatch.setattr(checkpoint.dist, "gather", lambda own: next(found))
    said = []
    assert holds(newest(tmp_path, said.append), 1) and "it is damaged" in said[0]


@pytest.mark.parametrize("value", [np.zeros(2), Path("x"), [0, {"rule": lambda: 0}]])
def test_what_would_not_load_again_is_refused_by_its_key(value):
    checkpoint.check_loadable(state_at(1))
    with pytest.raises(ValueError, match="'mine'"):
        checkpoint.check_loadable(state_at(1) | {"mine": value})


# ------------------------------------------------------------------------------ damage


def flip(path, at: float):
    data = bytearray(path.read_bytes())
    data[int(at * (len(data) - 1))] ^= 4
    path.write_bytes(data)


def newer(path):
    torch.save({**torch.load(path, weights_only=True), "format": checkpoint.FORMAT + 1}, path)


DAMAGE = {
    **{f"cut at {q}/4": lambda p, q=q: os.truncate(p, p.stat().st_size * q // 4) for q in range(4)},
    "cut by one byte": lambda p: os.truncate(p, p.stat().st_size - 1),
    **{f"flipped bit at {at}": lambda p, at=at: flip(p, at) for at in (0.0, 0.3, 0.5, 0.7, 1.0)},
    "zeros": lambda p: p.write_bytes(bytes(p.stat().st_size)),
    "gone": lambda p: p.unlink(),
}


HARMLESS = "flipped bit at 1.0"  # it belongs to the archive's frame, not to the data
FILES = ["00000003.pt", "00000003_optimizer.pt", "00000003_ema.pt"]
IN_PLACE = [damage for damage in DAMAGE if damage not in (HARMLESS, "gone")]
CASES = [*zip(IN_PLACE, cycle(FILES)), *(("gone", file) for file in FILES[1:])]


@pytest.mark.parametrize(("damage", "file"), CASES)
def test_damaged_newest_is_reported_and_the_one_before_used(tmp_path, damage, file):
    saved(tmp_path, 1, 2, 3)
    DAMAGE[damage](tmp_path / file)
    said = []
    assert holds(newest(tmp_path, said.append), 2) and file in said[0]
    with pytest.raises(ValueError, match=file):
        checkpoint.load(tmp_path, 3)


def test_without_its_weights_a_step_is_no_checkpoint(tmp_path):
    saved(tmp_path, 1, 2, 3)
    (tmp_path / FILES[0]).unlink()
    assert holds(newest(tmp_path), 2)


def test_a_bit_without_data_does_no_harm(tmp_path):
    saved(tmp_path, 1, 2, 3)
    for file in tmp_path.glob("00000003*"):
        DAMAGE[HARMLESS](file)
    assert holds(newest(tmp_path), 3)


@pytest.mark.expensive
def test_a_wrong_byte_anywhere_is_found_or_changes_nothing(tmp_path):
    """By the archive's own checksums, whose bytes count, too."""
    path = tmp_path / "weights.pt"
    value = {"w": torch.randn(40), "h": torch.randn(3).bfloat16(), "format": checkpoint.FORMAT}
    checkpoint.write(path, value)
    good = path.read_bytes()
    tensor = good.index(value["w"].numpy().tobytes())
    for place in range(len(good)):
        path.write_bytes(good[:place] + bytes([good[place] ^ 16]) + good[place + 1 :])
        try:
            loaded = checkpoint.read(path)
        except checkpoint.Damaged:
            continue
        assert same(loaded, value) and not tensor <= place < tensor + 160, place


@pytest.mark.parametrize("damage", ["cut at 2/4", "zeros", "gone"])
def test_a_damaged_latest_pt_is_written_again(train, damage):
    first = train(max_steps=4)
    DAMAGE[damage](Path("run/checkpoint/latest.pt"))
    assert train(max_steps=4).first_step == 4
    assert weight_in("run/checkpoint/latest.pt") == first.weights[4]


def test_a_damaged_step_is_trained_again_and_kept(train):
    first = train(max_steps=4)
    Path("run/checkpoint/00000004.pt").write_bytes(b"damaged")
    outcome = train(max_steps=4)
    assert outcome.weights == {step: first.weights[step] for step in (3, 4)}
    assert "00000004.pt" in outcome.output
    assert Path("run/earlier_1/checkpoint/00000004.pt").read_bytes() == b"damaged"


@pytest.mark.parametrize("pattern", ["0*.pt", "*_optimizer.pt"])
def test_all_damaged_is_an_error_not_a_fresh_start(train, pattern):
    train(max_steps=4)
    for path in Path("run/checkpoint").glob(pattern):
        path.write_bytes(b"")
    assert "--checkpoint none" in refusal(train)
    assert train(checkpoint="none").weights and steps_in("run/earlier_1") == [2, 4]


@pytest.mark.parametrize("start", ["latest", "2", "none", "other"])
@pytest.mark.parametrize("pattern", ["*.pt", "00000004*.pt"])
def test_a_newer_format_is_not_taken_for_damage(train, pattern, start):
    train(max_steps=4)
    for path in Path("run/checkpoint").glob(pattern):
        newer(path)
    assert "00000004.pt has format" in refusal(train, checkpoint=start)
    assert "00000004.pt has format" in refusal(train, checkpoint="run", workspace="new")


@pytest.mark.parametrize("start", ["latest", "none"])
@pytest.mark.parametrize("number", [errno.EACCES, errno.EIO, errno.ESTALE])
def test_a_file_that_cannot_be_read_is_not_taken_for_damage(train, number, start, monkeypatch):
    def opening(path, *arguments, **options):
        if str(path).endswith("00000004_optimizer.pt"):
            raise OSError(number, os.strerror(number), str(path))
        return archive(path, *arguments, **options)

    train(max_steps=4)
    before = files_in(Path("run"))
    archive = zipfile.ZipFile
    monkeypatch.setattr(zipfile, "ZipFile", opening)
    monkeypatch.setattr(watch, "retries", lambda seconds: iter(range(2)))
    outcome = train(checkpoint=start)
    assert "00000004_optimizer.pt" in outcome.failure and "damaged" not in outcome.output
    assert files_in(Path("run")) == before


# ------------------------------------------------------------------------------ kills and failures


def in_child(work) -> int:
    """Exit status of work() in a forked process; negative: the signal that ended it."""
    child = os.fork()
    if not child:
        try:
            work()
        finally:
            os._exit(9)
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])


@pytest.mark.expensive
@pytest.mark.parametrize("before", [1, pytest.param(0, marks=pytest.mark.slow)])
def test_kill_9_at_every_stage_of_a_save(tmp_path, before):
    """The process dies before its k-th call into the file system, or with half of a file written.

    The folder holds a checkpoint already, or none.
    """

    def work(folder, fatal):
        calls = 0

        def doomed(call, half=None):
            def wrapped(*args, **kwargs):
                nonlocal calls
                calls += 1
                if calls == fatal:
                    if half:
                        half(call, *args)
                    os.kill(os.getpid(), signal.SIGKILL)
                return call(*args, **kwargs)

            return wrapped

        def half_file(call, value, file):
            call(value, file)
            file.truncate(file.tell() // 2)

        torch.save = doomed(torch.save, half_file)
        originals = (os.replace, os.fsync, os.open, Path.unlink)
        os.replace, os.fsync, os.open, Path.unlink = map(doomed, originals)
        saved(folder, 2)
        checkpoint.prune(folder, 1, 0, 1)
        os._exit(0)

    loaded = []
    status = -signal.SIGKILL
    while status == -signal.SIGKILL:
        fatal = len(loaded) + 1
        folder = tmp_path / str(fatal)
        saved(folder, *range(1, 1 + before))
        status = in_child(lambda: work(folder, fatal))  # noqa: B023
        state = newest(folder) or {"step": 0}
        assert state["step"] == 0 or holds(state, state["step"]), f"stage {fatal}"
        loaded.append(state["step"])
        saved(folder, 3)
        assert holds(newest(folder), 3) and not list(folder.glob("*.tmp"))
    committed = loaded.index(2)
    assert status == 0 and committed > 10
    assert loaded == [before] * committed + [2] * (len(loaded) - committed)


def test_a_full_disk_keeps_the_earlier_checkpoint_and_leaves_no_half(tmp_path):
    """A limit on file sizes makes a write fail where a full disk would: in a file's middle."""
    saved(tmp_path, 1)
    before = files_in(tmp_path)

    def work():
        signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
        resource.setrlimit(resource.RLIMIT_FSIZE, (4096, resource.RLIM_INFINITY))
        with pytest.raises(OSError):
            saved(tmp_path, 2)
        os._exit(0)

    assert in_child(work) == 0 and files_in(tmp_path) == before


def fail_at(monkeypatch, *steps: int) -> None:
    """The disk is full when the weights of these steps are written, after their other files."""
    write = checkpoint.write

    def failing(path, content):
        if path.stem.isdigit() and int(path.stem) in steps:
            raise FULL
        write(path, content)

    monkeypatch.setattr(checkpoint, "write", failing)


def test_training_goes_on_after_a_failed_save(train, monkeypatch):
    fail_at(monkeypatch, 4, 6)
    kept = []
    outcome = train(keep_last=1, after_step=lambda step: kept.append(steps_in("run")))
    assert outcome.output.count("NOT saved") == 2 and not outcome.failure
    assert kept[7] == [2] and steps_in("run") == [8]
    assert not list(Path("run/checkpoint").glob("0000000[46]*"))


def test_a_failed_last_save_is_an_error(train, monkeypatch):
    fail_at(monkeypatch, 8)
    monkeypatch.setattr(watch, "retries", lambda seconds: iter(range(2)))
    outcome = train(keep_last=1)
    assert "step 8" in outcome.failure and "saved at step" not in outcome.output
    assert steps_in("run") == [6]


@pytest.mark.parametrize(("seconds", "kept"), [(10, [2, 3]), (np.inf, [2])])
def test_the_last_save_outlasts_an_outage_but_not_torchruns_patience(
    train, seconds, kept, monkeypatch
):
    """torchrun kills a stopped run after 30 seconds."""
    clock = mock.Mock(now=0.0, monotonic=lambda: clock.now)
    clock.sleep = lambda pause: setattr(clock, "now", clock.now + pause)
    save = checkpoint.save

    def failing(folder, state):
        if state["step"] == 3 and clock.now < seconds:
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        save(folder, state)

    monkeypatch.setattr(watch, "time", clock)
    monkeypatch.setattr(checkpoint, "save", failing)
    outcome = train(max_steps=3)
    assert steps_in("run") == kept and bool(outcome.failure) == (3 not in kept)
    assert 10 <= clock.now < 30


# ------------------------------------------------------------------------------ in the background


@pytest.fixture
def slow_disk(monkeypatch):
    """A save begins when this event is set, and takes a moment."""
    may_write = threading.Event()
    save = checkpoint.save

    def slowly(folder, state):
        assert may_write.wait(60)
        threading.Event().wait(0.1)
        save(folder, state)

    monkeypatch.setattr(checkpoint, "save", slowly)
    return may_write


@pytest.mark.parametrize("end", ["error", "signal"])
def test_a_background_save_has_its_own_step_and_ends_before_the_run(train, slow_disk, end):
    options = {"val__root": None, "save_every": 3}
    slow_disk.set()
    whole = train(**options, workspace="whole")
    slow_disk.clear()

    def after_step(step):
        if step == 5:  # two steps have changed the weight and its momentum meanwhile
            assert steps_in("run") == []
            slow_disk.set()
            if end == "error":
                raise ValueError("a bug")
            signal.raise_signal(signal.SIGTERM)

    outcome = train(**options, after_step=after_step)
    assert outcome.refusal == "a bug" or outcome.exit_code == 128 + signal.SIGTERM
    assert steps_in("run") == ([3] if end == "error" else [3, 5])
    assert weight_in("run:3") == whole.weights[3]
    assert train(**options, checkpoint=3).weights[8] == whole.weights[8]


def test_saved_is_printed_only_when_the_file_is_on_disk(train, slow_disk, monkeypatch):
    on_disk = []
    look = lambda line, _: "saved at step 2" in line and on_disk.append(steps_in("run"))
    monkeypatch.setattr("common.log._print", look)
    slow_disk.set()
    train(max_steps=2, val__root=None)
    assert on_disk == [[2]]


def test_a_loaded_run_does_not_depend_on_its_files(train):
    """They are mapped, and `cp` overwrites a file in place."""

    def overwrite(step):
        for path in Path("run/checkpoint").glob("00000002*.pt") if step == 2 else ():
            with open(path, "r+b") as file:
                file.write(bytes(path.stat().st_size))

    whole = train(workspace="whole")
    train(max_steps=2)
    assert train(after_step=overwrite).weights[8] == whole.weights[8]


# ------------------------------------------------------------------------------ retention


def test_keeps_the_last_and_every_nth(tmp_path):
    saved(tmp_path, *range(1, 12))
    checkpoint.prune(tmp_path, 0, 5, 1)
    assert len(checkpoint.steps_in(tmp_path)) == 11
    checkpoint.prune(tmp_path, 2, 5, 1)
    assert checkpoint.steps_in(tmp_path) == [5, 10, 11]
    assert len(list(tmp_path.iterdir())) == 3 * 3 + 1
    assert all(holds(checkpoint.load(tmp_path, step), step) for step in (5, 10, 11))


def test_checkpoints_before_validations_displace_no_others(train):
    options = {"epochs": 4, "save_every": 4, "validate_every": 1, "keep_last": 2}
    train(**options, max_steps=11)
    assert steps_in("run") == [4, 8, 10, 11]
    train(**options)
    assert steps_in("run") == [12, 15, 16]


def test_keep_last_removes_nothing_of_the_user_or_of_another_run(train):
    train(max_steps=4)
    train(checkpoint="none", lr=0.1, max_steps=2)
    earlier = files_in(Path("run/earlier_1"))
    names = ["00000002_merged.pt", "00000002.fp16.pt", "00000004_merged.pt", "2.pt"]
    for name in names:
        shutil.copy("a.pt", Path("run/checkpoint", name))
    train(lr=0.1, max_steps=4, keep_last=1)
    left = {path.name for path in Path("run/checkpoint").glob("[0-9]*")}
    assert left == {*names, "00000004.pt", "00000004_optimizer.pt"}
    assert files_in(Path("run/earlier_1")) == earlier


# ------------------------------------------------------------------------------ file systems


def refuse_fsync(monkeypatch, number: int, of_files: bool) -> None:
    def fsync(file):
        if of_files or stat.S_ISDIR(os.fstat(file).st_mode):
            raise OSError(number, os.strerror(number))

    monkeypatch.setattr(os, "fsync", fsync)


@pytest.mark.parametrize(("number", "of_files"), [(errno.EINVAL, False), (errno.ENOTSUP, True)])
def test_checkpoints_are_saved_without_fsync(number, of_files, tmp_path, monkeypatch):
    refuse_fsync(monkeypatch, number, of_files)
    saved(tmp_path, 1, 2)
    assert holds(newest(tmp_path), 2)


def test_a_failing_disk_is_an_error_and_leaves_no_half_checkpoint(tmp_path, monkeypatch):
    saved(tmp_path, 1)
    before = files_in(tmp_path)
    refuse_fsync(monkeypatch, errno.EIO, of_files=False)
    with pytest.raises(OSError):
        saved(tmp_path, 2)
    assert files_in(tmp_path) == before


def test_checkpoints_are_read_where_they_cannot_be_mapped(tmp_path, monkeypatch):
    saved(tmp_path, 1, 2)
    by_torch = RuntimeError("unable to mmap 1000 bytes from file <a.pt>: No such device (19)")
    monkeypatch.setattr(mmap, "mmap", mock.Mock(side_effect=OSError(errno.ENODEV, "No device")))
    monkeypatch.setattr(torch.UntypedStorage, "from_file", mock.Mock(side_effect=by_torch))
    assert holds(newest(tmp_path), 2)


# ------------------------------------------------------------------------------ stored runs


@pytest.mark.expensive
@pytest.mark.parametrize("version", ["8b84466", "f27ce82"])
@pytest.mark.parametrize("part", ["_ema", "_optimizer"])
def test_a_part_that_is_missing_from_a_released_run_is_found(tmp_path, version, part):
    stored = ROOT / "tests" / "released" / version / "moge" / "stored.tar.xz"
    shutil.unpack_archive(stored, tmp_path, filter="data")
    folder = tmp_path / "run" / "checkpoint"
    command = moge.parse(["--config", str(folder.with_name("config.yaml"))])
    command.workspace = str(folder.parent)
    assert resume.find_start(command, print)[0]["step"] == 2
    (folder / f"00000002{part}.pt").unlink()
    said = []
    with pytest.raises(checkpoint.Damaged) as error:
        resume.find_start(command, said.append)
    assert f"00000002{part}.pt" in "".join(said) + str(error.value)


def as_format_1(run: Path, step: int, **more) -> None:
    """Rewrites a checkpoint: its parameters have no names, and it has no record of its options."""
    weights, _, rest = checkpoint.files_of(run / "checkpoint", step)
    (optimizer,) = runs.checkpoint(run, step, "optimizer")["optimizers"]
    del optimizer["param_groups"][0]["param_names"]
    torch.save(runs.checkpoint(run, step) | {"format": 1}, weights)
    torch.save({"format": 1, "step": step, "optimizer": optimizer} | more, rest)


@pytest.mark.parametrize("options", [{}, {"checkpoint": "run", "workspace": "new"}])
def test_a_run_without_parameter_names_goes_on(train, options):
    whole = train(workspace="whole")
    train(max_steps=2)
    as_format_1(Path("run"), 2)
    assert train(**options).weights == {step: whole.weights[step] for step in range(3, 9)}


@pytest.mark.parametrize("sums", [[[9.0], [1.0]], {"loss/loss": [9.0, 1.0]}], ids=["0.1", "later"])
def test_a_run_with_old_log_sums_goes_on_and_logs_its_own_steps(train, sums):
    """Old checkpoints hold each rank's sums since the last log line. They tell of two ranks."""
    whole = train(2, workspace="whole")
    train(2, max_steps=2)
    as_format_1(Path("run"), 2, window=[sums, sums])
    assert train().weights == {step: whole.weights[step] for step in (3, 4)}
    losses = [runs.metrics(Path(run))[4]["loss/loss"] for run in ("run", "whole")]
    assert losses[0] == losses[1]


def test_a_released_run_keeps_its_retention(train):
    train(max_steps=5, save_every=1, keep_last=0)
    as_format_1(Path("run"), 5)
    train(max_steps=6, save_every=1)
    assert steps_in("run") == [1, 2, 3, 4, 5, 6]


def test_the_average_of_8b84466_is_completed_by_the_frozen_weights(tmp_path):
    state = {"model": {"trained": 1, "frozen": 2}, "ema": {"shadows": {"trained": 3}}}
    state |= {"about": {"format": 1}, "step": 2, "optimizer": {}}
    upgraded = migrate.upgrade(state, tmp_path / "checkpoint", parse(["workspace=run"], tmp_path))
    assert upgraded["ema"] == {"trained": 3, "frozen": 2}


# ------------------------------------------------------------------------------ optimizers


def stepped(model: torch.nn.Module, parameters, lr: float = 0.1) -> torch.optim.Optimizer:
    optimizer = torch.optim.AdamW(parameters, lr, fused=True)
    for parameter in model.parameters():
        parameter.grad = torch.randn_like(parameter)
    optimizer.step()
    return optimizer


def test_moments_follow_their_parameters_names_and_rates_the_config():
    model = torch.nn.Linear(2, 2)
    old = stepped(model, [model.weight, model.bias])
    new = stepped(model, [model.bias, model.weight], lr=0.5)
    optim.load_state_dicts(model, [new], optim.state_dicts(model, [old]))
    assert all(same(new.state[it], old.state[it]) for it in model.parameters())
    assert new.param_groups[0]["lr"] == 0.5
    with pytest.raises(ValueError, match="bias"):
        fewer = stepped(model, [model.weight])
        optim.load_state_dicts(model, [fewer], optim.state_dicts(model, [old]))
    with pytest.raises(ValueError, match=r"train\.py"):
        optim.load_state_dicts(model, [new, new], optim.state_dicts(model, [old]))


def test_optimizer_state_of_another_shape_is_refused():
    """A fused step would write beyond the end of the moments."""
    narrow, wide = (torch.nn.Linear(width, 1, bias=False) for width in (3, 4))
    states = optim.state_dicts(narrow, [stepped(narrow, narrow.parameters())])
    with pytest.raises(ValueError, match="weight"):
        optim.load_state_dicts(wide, [stepped(wide, wide.parameters())], states)


# ------------------------------------------------------------------------------ files of weights


def test_weights_in_every_wrapping(tmp_path):
    weights = {"a.weight": torch.randn(2, 3), "b": torch.arange(3)}
    for name, value in {
        "bare": weights,
        "model": {"model": weights, "epoch": 3},
        "state_dict": {"state_dict": {f"module.{k}": v for k, v in weights.items()}},
    }.items():
        torch.save(value, tmp_path / f"{name}.pt")
        assert same(read_weights(tmp_path / f"{name}.pt")[0], weights)
    assert read_weights(tmp_path / "model.pt")[1] == {"epoch": 3}
    from safetensors.torch import save_file

    save_file(weights, tmp_path / "w.safetensors")
    assert same(read_weights(tmp_path / "w.safetensors")[0], weights)


def test_weights_are_found_by_every_name(tmp_path):
    saved(tmp_path / "run" / "checkpoint", 1, 2)
    folder = tmp_path / "run" / "checkpoint"
    last, first = folder / "00000002_ema.pt", folder / "00000001_ema.pt"
    assert (
        find_weights(tmp_path / "run")
        == find_weights(folder)
        == find_weights(folder / "latest.pt")
        == last
    )
    assert find_weights(f"{tmp_path}/run:1") == first
    assert find_weights(folder / "00000001.pt") == folder / "00000001.pt"
    last.unlink()
    assert find_weights(tmp_path / "run") == folder / "00000002.pt"
    for name in (tmp_path / "nowhere", f"{tmp_path}/run:7", tmp_path):
        with pytest.raises(FileNotFoundError):
            find_weights(name)


class Touch:
    """Unpickled without restriction this would leave a file behind."""

    def __init__(self, path):
        self.path = path

    def __reduce__(self):
        return Path.touch, (self.path,)


def test_weights_beside_numpy_scalars_are_read(tmp_path):
    value = {"model": {"w": torch.ones(2)}, "epoch": np.float64(3), "step": np.int64(5)}
    torch.save(value, tmp_path / "new.pt")
    with (
        zipfile.ZipFile(tmp_path / "new.pt") as new,
        zipfile.ZipFile(tmp_path / "old.pt", "w") as old,
    ):
        for name in new.namelist():  # as numpy 1 wrote it
            old.writestr(
                name,
                new.read(name).replace(b"cnumpy._core.multiarray\n", b"cnumpy.core.multiarray\n"),
            )
    for name in ("new.pt", "old.pt"):
        assert read_weights(tmp_path / name)[0].keys() == {"w"}


def test_weights_that_lie_are_refused_by_name(tmp_path):
    marker = tmp_path / "marker"
    torch.save({"model": {"w": torch.ones(2)}, "args": Touch(marker)}, tmp_path / "code.pt")
    torch.save({"epoch": 3}, tmp_path / "empty.pt")
    (tmp_path / "noise.pt").write_bytes(np.random.default_rng(0).bytes(200))
    header = b'{"w":{"dtype":"F32","shape":[1000000,1000000],"data_offsets":[0,4000000000000]}}'
    (tmp_path / "huge.safetensors").write_bytes(
        struct.pack("<Q", len(header)) + header + b"\0" * 16
    )
    (tmp_path / "header.safetensors").write_bytes(struct.pack("<Q", 2**60) + b"{}")
    with zipfile.ZipFile(tmp_path / "zip.pt", "w") as file:
        file.writestr("archive/data.pkl", b"cos\nsystem\n(S'touch marker'\ntR.")
        file.writestr("archive/version", b"3")
    for path in sorted(tmp_path.iterdir()):
        with pytest.raises(ValueError, match=path.name):
            read_weights(path)
    with pytest.raises(FileNotFoundError, match=r"gone\.pt: no such file"):
        read_weights(tmp_path / "gone.pt")
    assert not marker.exists()


def test_a_checkpoint_cannot_run_code(tmp_path):
    saved(tmp_path, 1, 2)
    torch.save({"step": 2, "mine": Touch(tmp_path / "marker")}, tmp_path / "00000002_optimizer.pt")
    assert holds(newest(tmp_path), 1) and not (tmp_path / "marker").exists()


def test_weights_that_do_not_fit_are_reported_whole():
    module = torch.nn.ModuleDict({"a": torch.nn.Linear(2, 3), "b": torch.nn.Linear(3, 1)})
    good = {k: torch.full_like(v, 5) for k, v in module.state_dict().items()}
    before = {k: v.clone() for k, v in module.state_dict().items()}
    bad = {k: v for k, v in good.items() if k != "b.bias"}
    bad |= {"a.weight": torch.ones(3, 9), "old.scale": torch.ones(1)}
    names = ("b.bias is missing", "old.scale is unexpected", "a.weight is (3, 9), not (3, 2)")
    with pytest.raises(ValueError, match=r"do not match the model, 3 differences") as error:
        fit_weights(module, bad)
    assert all(name in str(error.value) for name in names)
    assert same(dict(module.state_dict()), before)
    with pytest.raises(ValueError, match="1 difference: old"):
        fit_weights(module, bad, allow=["a.*", "b.*"])
    assert sorted(fit_weights(module, bad, allow=["*"])) == sorted(names)
    expected = {**good, "a.weight": before["a.weight"], "b.bias": before["b.bias"]}
    assert same(dict(module.state_dict()), expected)
    assert fit_weights(module, good) == [] and same(dict(module.state_dict()), good)
