"""Checkpoints: what was saved survives kill -9, damage, a full disk and a newer format. Nothing
half-written is ever taken.
"""

import errno
import os
import resource
import shutil
import signal
import stat
import zipfile
from itertools import cycle
from pathlib import Path

import numpy as np
import pytest
import torch
from trivial_runs import files_in, refusal, steps_in, weight_in
from trivial_runs import home as home
from trivial_runs import train as train

from common import checkpoint, watch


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


def test_a_step_exists_with_its_weights_and_survives_a_flipped_bit_outside_its_data(tmp_path):
    saved(tmp_path, 1, 2, 3)
    for file in FILES:
        DAMAGE[HARMLESS](tmp_path / file)
    assert holds(newest(tmp_path), 3)
    (tmp_path / FILES[0]).unlink()
    assert holds(newest(tmp_path), 2)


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


def test_a_checkpoint_cannot_run_code(tmp_path):
    class Touch:
        def __reduce__(self):
            return Path.touch, (tmp_path / "marker",)

    saved(tmp_path, 1, 2)
    torch.save({"step": 2, "mine": Touch()}, tmp_path / "00000002_optimizer.pt")
    assert holds(newest(tmp_path), 1) and not (tmp_path / "marker").exists()


@pytest.mark.parametrize("damage", ["cut at 2/4", "zeros", "gone"])
def test_a_damaged_latest_pt_is_written_again(train, damage):
    first = train(max_steps=4)
    DAMAGE[damage](Path("run/checkpoint/latest.pt"))
    assert train(max_steps=4).first_step == 4
    assert weight_in("run/checkpoint/latest.pt") == first.weights[4]


def test_a_stale_latest_pt_does_not_hide_the_newest_complete_checkpoint(train):
    """As after a sync that has not copied all files yet."""
    train(save_every=1, max_steps=1)
    stale = shutil.copy("run/checkpoint/latest.pt", "latest.pt")
    train(save_every=1, max_steps=4)
    Path("run/checkpoint/00000004_optimizer.pt").unlink()
    for newest_step in (3, 4):
        shutil.copy(stale, "run/checkpoint")
        assert train(save_every=1, max_steps=newest_step + 1).first_step == newest_step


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
    assert steps_in("run") == [8, 11]
    train(**options)
    assert steps_in("run") == [12, 16]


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


def test_a_file_is_on_the_disk_before_it_gets_its_name(tmp_path, monkeypatch):
    """Otherwise a power cut could leave an empty file under that name."""
    path = tmp_path / "a.pt"
    synced = []
    monkeypatch.setattr(os, "fsync", lambda file: synced.append((os.fstat(file), path.exists())))
    checkpoint.write(path, state_at(1))
    (file, was_named), (folder, is_named) = synced
    assert file.st_size == path.stat().st_size and not was_named
    assert stat.S_ISDIR(folder.st_mode) and is_named
