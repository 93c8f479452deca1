"""common/files/outputs.py: which files a command may replace, and what is left if it fails."""

import errno
import json
import os
import shutil
from contextlib import suppress
from pathlib import Path

import numpy as np
import pytest
import runs
import torch
from failing_disk import FAULTS, breakdowns
from repetitions import one_of

from common.errors import DiskFull
from common.files.outputs import InTheWay, Item, Outputs, check_file, content_of, locked
from common.tools.inference import write_points

ITEM = Item("a", ["a.txt", "maps/a.txt"])
MAPS = Item("maps", patterns=["maps/*.txt"])
USERS = "the user's"


def write(folder, item=ITEM, text="result", names=None, **options):
    outputs = Outputs(folder, "test", **options)
    outputs.check([item])
    with outputs.staging(item) as stage:
        for name in names or item.files:
            put(stage / name, text)
    return outputs


def write_maps(folder, *numbers, **options):
    return write(folder, MAPS, names=[f"maps/{number}.txt" for number in numbers], **options)


def put(path, text=USERS):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    return path


def content(folder) -> dict[str, str]:
    """All files but those in .written/."""
    found = {}
    for parent, folders, names in os.walk(folder, followlinks=True):
        folders[:] = set(folders) - {".written"}
        for name in names:
            path = Path(parent, name)
            found[path.relative_to(folder).as_posix()] = path.read_text()
    return found


def visible(folder) -> dict[str, str]:
    return {name: text for name, text in content(folder).items() if "/." not in f"/{name}"}


# ------------------------------------------------------------------------------ what is replaced


def test_only_own_files_are_replaced(tmp_path):
    put(tmp_path / "notes.txt")
    write(tmp_path)
    write(tmp_path, Item("b", ["b.txt"]))
    write(tmp_path, text="new")
    before = {"a.txt": "new", "maps/a.txt": "new", "b.txt": "result", "notes.txt": USERS}
    assert content(tmp_path) == before
    with pytest.raises(InTheWay, match=r"notes\.txt.*--out.*--overwrite"):
        write(tmp_path, Item("a", ["a.txt", "notes.txt"]))
    with pytest.raises(InTheWay, match=r"b\.txt"):  # of another item
        write(tmp_path, Item("a", ["b.txt"]))
    with pytest.raises(InTheWay, match=r"b\.txt"):
        Outputs(tmp_path, "other command").check([Item("b", ["b.txt"])])
    assert content(tmp_path) == before


def test_an_edited_result_is_the_users(tmp_path):
    write(tmp_path)
    put(tmp_path / "maps/a.txt", "edited")  # of the same size
    os.utime(tmp_path / "maps/a.txt", (1, 1))
    with pytest.raises(InTheWay, match=r"maps.a\.txt"):
        write(tmp_path)
    write(tmp_path, Item("a", ["a.txt"]))
    assert content(tmp_path)["maps/a.txt"] == "edited"


@pytest.mark.parametrize("record", [None, "", '{"files": {"a.t'], ids=["gone", "empty", "cut"])
def test_a_result_without_its_record_needs_overwrite_once(record, tmp_path):
    write(tmp_path)
    (path,) = tmp_path.glob(".written/*")
    path.unlink() if record is None else path.write_text(record)
    with pytest.raises(InTheWay, match="--overwrite"):
        write(tmp_path)  # although the files are just what it would write
    write(tmp_path, overwrite=True)
    write(tmp_path, text="new")
    aside = {f".set_aside/1/{name}": "result" for name in ITEM.files}
    assert content(tmp_path) == dict.fromkeys(ITEM.files, "new") | aside


def test_a_killed_command_of_0_22_claims_no_file_by_its_patterns(tmp_path):
    write_maps(tmp_path, 0)
    (path,) = tmp_path.glob(".written/*")
    record = json.loads(path.read_text()) | {"done": False, "patterns": MAPS.patterns}
    record["files"]["maps/7.txt"] = None  # it was still to be written
    path.write_text(json.dumps(record))
    for number in (7, 8):
        put(tmp_path / f"maps/{number}.txt")
    with pytest.raises(InTheWay, match=r"7\.txt"):
        write_maps(tmp_path, 0)
    write_maps(tmp_path, 0, overwrite=True)
    aside = {f".set_aside/1/maps/{number}.txt": USERS for number in (7, 8)}
    assert content(tmp_path) == {"maps/0.txt": "result"} | aside


def test_a_record_cannot_claim_a_file_outside_its_folder(tmp_path):
    write(tmp_path / "out")
    (tmp_path / "out/a.txt").rename(tmp_path / "a.txt")
    (path,) = tmp_path.glob("out/.written/*")
    path.write_text(path.read_text().replace('"a.txt"', '"../a.txt"'))
    with pytest.raises(ValueError, match=r"\.\./a\.txt"):
        write(tmp_path / "out")
    assert (tmp_path / "a.txt").exists()


def test_a_copy_is_a_result_folder_too(tmp_path):
    write(tmp_path / "out")
    shutil.copytree(tmp_path / "out", tmp_path / "copy", copy_function=shutil.copyfile)
    os.utime(tmp_path / "copy/a.txt", (1, 1))
    shutil.copytree(tmp_path / "out", tmp_path / "linked", copy_function=os.link)
    for name in ("copy", "linked"):
        write(tmp_path / name, text="new")
        assert set(content(tmp_path / name).values()) == {"new"}
    assert set(content(tmp_path / "out").values()) == {"result"}


@pytest.mark.parametrize("spelling", ["itself", "link", "hard link", "folder"])
def test_nothing_replaces_an_input(spelling, tmp_path):
    given = put(tmp_path / "out/maps/a.txt")
    if spelling == "folder":
        given = given.parent
    elif spelling != "itself":
        (os.symlink if spelling == "link" else os.link)(given, tmp_path / "input")
        given = tmp_path / "input"
    with pytest.raises(InTheWay, match="is an input"):
        write(tmp_path / "out", inputs=[given], overwrite=True)
    assert content(tmp_path / "out") == {"maps/a.txt": "the user's"}


def test_an_earlier_result_that_is_an_input_stays(tmp_path):
    write(tmp_path)
    for item in (ITEM, Item("a", ["b.txt"])):  # it would be replaced, or set aside
        with pytest.raises(InTheWay, match="is an input"):
            write(tmp_path, item, "new", inputs=[tmp_path / "a.txt"])
    assert content(tmp_path) == dict.fromkeys(ITEM.files, "result")


def test_results_in_the_input_folder_are_no_inputs(tmp_path):
    for text in ("result", "new"):
        write(tmp_path / "out", text=text, inputs=[tmp_path])
    assert content(tmp_path / "out") == dict.fromkeys(ITEM.files, "new")


@pytest.mark.parametrize("is_own", [True, False])
def test_no_io_error_makes_an_input_replaceable(is_own, tmp_path):
    if is_own:
        write(tmp_path)
    else:
        put(tmp_path / "a.txt")
    before = content(tmp_path)
    for disk in breakdowns(tmp_path, "I/O error", "all"):
        with disk.mounted(), suppress(InTheWay):
            write(tmp_path, text="new", inputs=[tmp_path / "a.txt"], overwrite=True)
        assert content(tmp_path) == before, disk.struck


def test_overwrite_replaces_a_link_and_not_its_target(tmp_path):
    original = put(tmp_path / "original.txt")
    (tmp_path / "out").mkdir()
    (tmp_path / "out/a.txt").symlink_to(original)
    write(tmp_path / "out", overwrite=True)
    assert original.read_text() == "the user's"


def test_another_source_of_the_same_name_is_refused(tmp_path):
    first, second = put(tmp_path / "old/one/clip/0.jpg"), put(tmp_path / "old/two/clip/0.jpg")
    write(tmp_path / "old/out", ITEM._replace(source=first.parent))
    with pytest.raises(InTheWay, match=r"one/clip.*two.clip"):
        write(tmp_path / "old/out", ITEM._replace(source=second.parent))
    new = shutil.copytree(tmp_path / "old", tmp_path / "new")
    write(new / "out", ITEM._replace(source=new / "one/clip"))
    moved = (new / "one").rename(tmp_path / "one")
    write(new / "out", ITEM._replace(source=moved / "clip"))
    write(new / "out", ITEM._replace(source=second.parent), "new", overwrite=True)
    assert set(content(new / "out").values()) == {"new"}


def test_a_source_is_recognised_by_its_content_wherever_it_lies(tmp_path):
    def write_from(source: Path):
        write(tmp_path / "out", ITEM._replace(source=source, content=content_of(source)))

    write_from(put(tmp_path / "one/a.jpg", "first"))
    write_from(put(tmp_path / "two/b.jpg", "first"))
    (tmp_path / "two/b.jpg").unlink()  # so by its name, the next one would be that one, moved
    with pytest.raises(InTheWay, match=r"two/b\.jpg"):
        write_from(put(tmp_path / "three/b.jpg", "other"))


def test_a_folder_that_cannot_be_written_is_refused_first(tmp_path):
    with pytest.raises(OSError, match=r"file/out .*/file "):
        Outputs(put(tmp_path / "file") / "out", "test").check([])
    Outputs(tmp_path / "new/out", "test").check([ITEM])
    assert not (tmp_path / "new").exists()


def test_each_item_costs_the_same_among_ten_times_as_many(tmp_path, monkeypatch):
    def calls(count: int) -> float:
        items = [Item(str(number), [f"{number}.txt"]) for number in range(count)]
        for item in items:
            write(tmp_path / str(count), item)
        inputs = [put(tmp_path / f"in/{number}") for number in range(count)]
        seen = []
        with monkeypatch.context() as patch:
            for name in ("stat", "lstat", "scandir"):
                call = getattr(os, name)
                patch.setattr(os, name, lambda *a, call=call, **k: seen.append(1) or call(*a, **k))
            Outputs(tmp_path / str(count), "test", inputs).check(items)
        return len(seen) / count

    assert 0 < calls(100) <= calls(10)


def test_a_single_file_is_no_input_and_no_checkpoint(tmp_path):
    weight = torch.nn.Parameter(torch.ones(1))
    torch.save({"model": {"weight": weight}}, tmp_path / "exported.pt")
    torch.save({"optimizer": torch.optim.SGD([weight]).state_dict()}, tmp_path / "model.pt")
    put(tmp_path / "checkpoint/latest.pt")
    check_file(tmp_path / "exported.pt", [tmp_path / "model.pt", None, "owner/name"])
    for name in ("model.pt", "checkpoint/latest.pt", "checkpoint/00000005_ema.pt"):
        with pytest.raises(InTheWay, match="is a run's checkpoint"):
            check_file(tmp_path / name, [])
    for given in (tmp_path / "exported.pt", tmp_path):
        with pytest.raises(InTheWay, match="is an input"):
            check_file(tmp_path / "exported.pt", [given])
    check_file(tmp_path / "exported.pt", [tmp_path], is_result=lambda path: True)
    check_file(tmp_path / "new.pt", [tmp_path])
    for unwritable in (tmp_path / "checkpoint", tmp_path / "model.pt/scores.json"):
        with pytest.raises(OSError, match=r"is a (folder|file)"):
            check_file(unwritable, [])


def test_an_earlier_result_takes_room_until_it_is_replaced(tmp_path, monkeypatch):
    items = [Item(name, [name]) for name in "abc"]
    for item in items:
        outputs = write(tmp_path, item, 100 * "x")
    usage = shutil.disk_usage(tmp_path)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage._replace(free=99))
    for some in (items[:1], items):
        with pytest.raises(OSError, match="use fewer"):
            outputs.check_space(some, 100 * len(some), "use fewer")
        outputs.check_space(some, 100 * len(some) - 1, "use fewer")
    shutil.rmtree(tmp_path / ".written")  # now they would be set aside
    with pytest.raises(OSError, match="use fewer"):
        outputs.check_space(items, 100, "use fewer")


def test_an_error_names_the_earlier_results_if_there_are_any(tmp_path):
    outputs = write_maps(tmp_path, 0)
    assert str(tmp_path / "maps") in outputs.with_earlier(MAPS, "no frames")
    assert outputs.with_earlier(ITEM, "no frames") == "no frames"


def test_errors_name_the_output_folder_and_not_the_hidden_one(tmp_path):
    outputs = Outputs(tmp_path, "test")
    with pytest.raises(ValueError) as caught, outputs.staging(ITEM) as stage:
        raise ValueError(f"{stage / 'a.txt'}")
    assert str(caught.value) == str(tmp_path / "a.txt")
    with pytest.raises(DiskFull, match="--out") as caught, outputs.staging(ITEM) as stage:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(stage / "a.txt"))
    assert str(tmp_path / "a.txt") in str(caught.value)


def test_a_folder_has_one_writer_and_keeps_no_trace_of_the_lock(tmp_path):
    with locked(tmp_path / "new/out"):
        with pytest.raises(ValueError, match=r"new.out"), locked(tmp_path / "new/out"):
            pass
    assert not list(tmp_path.iterdir())


def test_a_file_system_without_locks_works(tmp_path, monkeypatch, capsys):
    def unsupported(*_):
        raise OSError(errno.ENOLCK, "No locks available")

    monkeypatch.setattr("fcntl.flock", unsupported)
    with locked(tmp_path / "new/out"):
        assert "is not locked" in capsys.readouterr().err
    assert not list(tmp_path.iterdir())


def test_outputs_refuse_a_url_but_not_a_folder_with_a_colon(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(OSError, match=r"URL.*gs://"):
        Outputs("gs://bucket/results", "infer.py").check([])
    assert not os.listdir(tmp_path)
    Path("gs:").mkdir()
    for folder in ("gs:/results", "12:30/results", "runs/best:/results"):
        Outputs(folder, "infer.py").check([])


# ------------------------------------------------------------------------------ set aside


def test_overwrite_moves_each_commands_obstacles_to_a_folder_of_their_own(tmp_path, capsys):
    aside = {}
    for count in "12":
        for name in ("maps/0.txt", "maps/7.txt"):  # one is written, one would mix in
            put(tmp_path / name, f"{USERS} {count}")
            aside[f".set_aside/{count}/{name}"] = f"{USERS} {count}"
        write_maps(tmp_path, 0, overwrite=True)
        said = capsys.readouterr().out
        assert str(tmp_path / ".set_aside" / count) in said and "maps/7.txt" in said
    assert content(tmp_path) == {"maps/0.txt": "result", **aside}


@pytest.mark.parametrize("overwrite", [False, True])
def test_results_that_are_not_written_again_are_set_aside(overwrite, tmp_path):
    write(tmp_path)
    write(tmp_path, text="new", overwrite=overwrite)
    assert not (tmp_path / ".set_aside").exists()
    write(tmp_path, Item("a", ["a.txt"]), "last", overwrite=overwrite)
    assert content(tmp_path) == {"a.txt": "last", ".set_aside/1/maps/a.txt": "new"}
    assert not (tmp_path / "maps").exists()


def test_disposable_results_are_deleted(tmp_path):
    for name in ("1.txt", "2.txt"):
        write(tmp_path, Item("a", is_disposable=True), names=[name])
    assert content(tmp_path) == {"2.txt": "result"}


def test_keep_earlier_sets_aside_only_the_files_that_change(tmp_path):
    with write_maps(tmp_path, 0, 1).resuming(MAPS, keep_earlier=True) as stage:
        put(stage.folder / "maps/0.txt", "result")
        put(stage.folder / "maps/1.txt", "RESULT")
    aside = {".set_aside/1/maps/1.txt": "result"}
    assert content(tmp_path) == {"maps/0.txt": "result", "maps/1.txt": "RESULT"} | aside


def test_a_removed_result_is_set_aside_and_a_released_one_is_the_users(tmp_path):
    outputs = write(tmp_path)
    put(tmp_path / "a.txt", "edited by the user")
    outputs.remove(ITEM)
    assert content(tmp_path) == {"a.txt": "edited by the user", ".set_aside/1/maps/a.txt": "result"}
    assert not outputs.is_recorded(ITEM)
    write_maps(tmp_path, 0).release(MAPS)
    with pytest.raises(InTheWay, match=r"0\.txt"):
        write_maps(tmp_path, 0)


def test_the_refusal_counts_the_other_files_of_the_user(tmp_path):
    write_maps(tmp_path, 8, 9)
    for number in range(4):
        put(tmp_path / f"maps/{number}.txt")
    with pytest.raises(InTheWay, match=r"0\.txt.* 3 other.*--overwrite"):
        write_maps(tmp_path, 0)


def test_what_a_file_browser_leaves_is_not_in_the_way(tmp_path):
    item = Item("maps", ["maps/0.txt"], ["maps/*"])
    write(tmp_path, item)
    leftovers = {f"maps/{name}": USERS for name in (".DS_Store", "._0.txt", "Thumbs.db")}
    for name in leftovers:
        put(tmp_path / name)
    write(tmp_path, item, "new")
    assert content(tmp_path) == {"maps/0.txt": "new"} | leftovers


def test_a_users_folder_is_never_moved(tmp_path):
    put(tmp_path / "a.txt/notes.txt")
    with pytest.raises(InTheWay, match=r"a\.txt is a folder"):
        write(tmp_path, overwrite=True)
    assert content(tmp_path) == {"a.txt/notes.txt": USERS}


def test_a_users_files_behind_a_link_stay_where_they_are(tmp_path):
    original = put(tmp_path / "originals/7.txt")
    (tmp_path / "out").mkdir()
    (tmp_path / "out/maps").symlink_to(original.parent)
    with pytest.raises(InTheWay, match=r"out.maps is a link.*maps/7\.txt"):
        write_maps(tmp_path / "out", 0, overwrite=True)
    assert content(original.parent) == {"7.txt": USERS} and (tmp_path / "out/maps").is_symlink()

    original.unlink()
    for numbers in ([0, 1], [0]):
        write_maps(tmp_path / "out", *numbers, overwrite=True)
    assert content(original.parent) == {"0.txt": "result"}


def test_another_programs_event_file_stays(tmp_path):
    from torch.utils.tensorboard import SummaryWriter

    with SummaryWriter(tmp_path) as board:
        board.add_mesh("true_scene", torch.ones(1, 9, 3))
        board.add_scalar("loss", 1, 5)
    (log,) = tmp_path.iterdir()
    before = log.read_bytes()
    for _ in range(2):
        write_points(tmp_path, {"scene": (np.eye(3), np.eye(3, dtype=np.uint8), [np.eye(4)])})
    assert log.read_bytes() == before and not (tmp_path / ".set_aside").exists()
    assert len(list(tmp_path.glob("events.*.points"))) == 1


def test_overwrite_moves_nothing_if_the_result_fails(tmp_path):
    put(tmp_path / "a.txt")
    with pytest.raises(ValueError, match="no frames"):
        with Outputs(tmp_path, "test", overwrite=True).staging(ITEM):
            raise ValueError("no frames")
    assert content(tmp_path) == {"a.txt": USERS}


def test_a_file_that_appears_during_the_work_is_the_users(tmp_path):
    with pytest.raises(InTheWay, match=r"a\.txt"), Outputs(tmp_path, "test").staging(ITEM) as stage:
        put(stage / "a.txt", "result")
        put(tmp_path / "a.txt")
    assert content(tmp_path) == {"a.txt": USERS}


def test_earlier_files_may_be_deleted_while_the_new_ones_are_written(tmp_path):
    write_maps(tmp_path, 0, 1)
    with Outputs(tmp_path, "test").staging(MAPS) as stage:
        put(stage / "maps/0.txt", "new")
        shutil.rmtree(tmp_path / "maps")
    assert content(tmp_path) == {"maps/0.txt": "new"}


def test_a_result_is_refused_if_a_file_that_it_keeps_is_deleted_meanwhile(tmp_path):
    outputs = write_maps(tmp_path, 0, 1)
    with pytest.raises((OSError, ValueError), match=r"1\.txt"), outputs.resuming(MAPS) as stage:
        put(stage.folder / "maps/0.txt", "new")
        stage.kept.add("maps/1.txt")
        (tmp_path / "maps/1.txt").unlink()
    assert content(tmp_path) == {"maps/0.txt": "result"}


# ------------------------------------------------------------------------------ skipping, resuming


JOB = MAPS._replace(job="new")


def test_only_the_whole_and_unchanged_result_of_the_same_job_is_done(tmp_path):
    item = ITEM._replace(job="x")
    outputs = write(tmp_path / "out", item)
    assert outputs.is_done(item) and not outputs.is_done(item._replace(job="y"))
    for number, change in enumerate([Path.unlink, lambda path: put(path, "edited")]):
        copy = shutil.copytree(outputs.folder, tmp_path / str(number), copy_function=shutil.copy)
        assert Outputs(copy, "test").is_done(item)
        change(copy / "a.txt")
        assert not Outputs(copy, "test").is_done(item)
    outputs.forget_job(item)
    assert not outputs.is_done(item) and outputs.files_of(item) == set(item.files)
    assert not write(outputs.folder).is_done(ITEM)  # it names no job


def interrupt(folder, item=JOB, error=KeyboardInterrupt) -> Path:
    """Finishes the samples 0 and 1, and stops in the middle of 9. Returns the hidden folder."""
    with pytest.raises(BaseException, match="stop"):
        with Outputs(folder, "test").resuming(item) as stage:
            for number in "01":
                stage.add(number, [put(stage.folder / f"maps/{number}.txt", "new")], [int(number)])
            put(stage.folder / "maps/9.txt", "half")
            raise error("stop")
    return stage.folder


def found_again(folder, item=JOB) -> dict:
    with Outputs(folder, "test").resuming(item) as stage:
        assert sorted(content(stage.folder)) == [f"maps/{it}.txt" for it in stage.finished]
    return stage.finished


@pytest.mark.parametrize("error", [KeyboardInterrupt, OSError])
def test_the_same_job_continues_after_its_finished_samples(error, tmp_path):
    interrupt(tmp_path, error=error)
    assert content(tmp_path) == {} and found_again(tmp_path) == {"0": [0], "1": [1]}
    assert content(tmp_path) == {"maps/0.txt": "new", "maps/1.txt": "new"}
    assert [path.suffix for path in tmp_path.glob(".written/*")] == [".json"]


def test_another_job_starts_anew(tmp_path):
    interrupt(tmp_path)
    assert found_again(tmp_path, JOB._replace(job="other")) == {}


def test_a_sample_that_was_cut_short_is_written_again(tmp_path):
    put(interrupt(tmp_path) / "maps/0.txt", "")  # as after a power cut
    assert found_again(tmp_path) == {"1": [1]}


@pytest.mark.parametrize("item, error", [(JOB, ValueError), (MAPS, KeyboardInterrupt)])
def test_work_that_cannot_be_continued_leaves_nothing(item, error, tmp_path):
    interrupt(tmp_path, item, error)
    assert not [path for path in tmp_path.rglob("*") if path.is_file()]


KILLED = """
import os, sys
from common.files.outputs import Item, Outputs
with Outputs(sys.argv[1], "test").resuming(Item("maps", job="new")) as stage:
    (stage.folder / "maps").mkdir()
    for number in "01":
        (stage.folder / f"maps/{number}.txt").write_text("new")
    stage.add("0", [stage.folder / "maps/0.txt"])
    os._exit(9)
"""


def test_a_killed_process_shows_no_file_and_claims_none(tmp_path):
    runs.run("-c", KILLED, tmp_path, code=9)
    assert content(tmp_path) == {} and not Outputs(tmp_path, "test").is_done(JOB)
    users = put(tmp_path / "maps/1.txt")
    with pytest.raises(InTheWay, match=r"1\.txt"):
        found_again(tmp_path)
    users.unlink()
    assert found_again(tmp_path) == {"0": None}


# ------------------------------------------------------------------------------ every fault


EARLIER_JOB = MAPS._replace(job="old")
OLD = {"maps/0.txt": "old", "maps/1.txt": "old", "maps/2.txt": "old", "maps/same.txt": "same"}
NEW = {"maps/0.txt": "new", "maps/1.txt": "new", "maps/3.txt": "new", "maps/same.txt": "same"}


class Write:
    """A command that writes NEW, and the folder as that command finds it."""

    def __init__(self, case: str, home: Path):
        self.case = case
        self.folder = home / "out"
        self.precious = {"notes.txt": USERS}  # what must never be lost
        self.written = []  # the samples that the last command wrote itself
        if case != "first write":
            with Outputs(self.folder, "test").staging(EARLIER_JOB) as stage:
                for name, text in OLD.items():
                    put(stage / name, text)
        if case == "--overwrite":  # an edited result, a file to be written, one that would mix in
            self.precious |= {f"maps/{number}.txt": f"{USERS} {number}" for number in (1, 3, 7)}
        for name, text in self.precious.items():
            put(self.folder / name, text)
        if case != "first write":
            going = ("0", "1", "2") if case == "keep_earlier" else ("2",)
            self.precious |= {f"maps/{number}.txt": "old" for number in going}
        if case == "resumed":
            interrupt(self.folder)
        self.before = visible(self.folder)
        self.after = NEW | {"notes.txt": USERS}
        self._copy = shutil.copytree(self.folder, home / "before")

    def restore(self) -> None:
        shutil.rmtree(self.folder)
        shutil.copytree(self._copy, self.folder)

    def run(self) -> None:
        self.outputs = Outputs(self.folder, "test", overwrite=self.case == "--overwrite")
        self.written = []
        self.outputs.check([JOB])
        if self.outputs.is_done(JOB):
            return
        kept = self.outputs.files_of(JOB) & {"maps/same.txt"} if self.case == "resumed" else set()
        with self.outputs.resuming(JOB, keep_earlier=self.case == "keep_earlier") as stage:
            stage.kept.update(kept)
            for name in sorted(NEW.keys() - kept):
                if Path(name).stem not in stage.finished:
                    stage.add(Path(name).stem, [put(stage.folder / name, NEW[name])])
                    self.written.append(name)

    def harm(self, can_clean_up: bool) -> str:
        """What is wrong with the folder, or ""."""
        found, shown = content(self.folder), visible(self.folder)
        for name, text in self.precious.items():
            places = [name, *(f".set_aside/{number}/{name}" for number in (1, 2))]
            if text not in map(found.get, places):
                return f"{name} is lost"
        if not (shown.items() <= self.before.items() or shown.items() <= self.after.items()):
            return f"two results mix: {shown}"
        if can_clean_up and shown not in (self.before, self.after):
            return f"only a part of a result is there: {shown}"
        if shown != self.before and not self.outputs.has_written:
            return f"has_written is false for {shown}"
        outputs = Outputs(self.folder, "test")
        for item, whole in ((JOB, self.after), (EARLIER_JOB, self.before)):
            if outputs.is_done(item) and shown != whole:
                return f"the job {item.job!r} is done with {shown}"
        return ""

    def harm_of_rerun(self) -> str:
        try:
            self.run()
        except OSError as error:
            return f"the rerun fails: {error}"
        if visible(self.folder) != self.after or not self.outputs.is_done(JOB):
            return f"the rerun leaves {visible(self.folder)}"
        self.outputs.has_written = True  # if not this command, then the one before
        return self.harm(can_clean_up=True)


CASES = ["first write", "rewrite", "--overwrite", "keep_earlier", "resumed"]
EVERY_FAULT = [(case, fault) for case in CASES for fault in FAULTS]
RARE = ["Ctrl-C just after", "Ctrl-C twice", "outage"]
LONG = [(case, fault) for case, fault in EVERY_FAULT if fault in RARE and case != "--overwrite"]


@pytest.mark.parametrize(
    "case, fault", one_of(EVERY_FAULT, ("--overwrite", "kill"), ("resumed", "I/O error"), long=LONG)
)
def test_a_fault_at_any_operation_of_a_write_is_harmless(case, fault, tmp_path):
    command = Write(case, tmp_path)
    assert command.harm_of_rerun() == ""
    assert ("maps/0.txt" in command.written) == (case != "resumed")
    harms = []
    # Only an I/O error can be swallowed by a question to the disk, and so change its answer
    counted = "all" if fault == "I/O error" else "changes"
    for disk in breakdowns(command.folder, fault, counted, cuts_writes=True):
        command.restore()
        has_succeeded = False
        with disk.mounted():
            command.run()
            has_succeeded = True
        harm = command.harm(FAULTS[fault])
        if has_succeeded and visible(command.folder) != command.after:
            harm = "it has succeeded without its result"
        if harm := harm or command.harm_of_rerun():
            harms.append(f"{disk.number}, {disk.struck}: {harm}")
    assert not harms, "\n".join(harms[:5])


@pytest.mark.parametrize("fault", one_of(FAULTS, "full disk", long=RARE))
def test_a_fault_is_harmless_if_the_results_go_to_a_linked_folder_on_another_disk(
    fault, tmp_path, monkeypatch
):
    def across(move):
        def refusing(source, target):
            if (maps in Path(source).parents) != (maps in Path(target).parents):
                raise OSError(errno.EXDEV, os.strerror(errno.EXDEV))
            move(source, target)

        return refusing

    command = Write("rewrite", tmp_path)
    maps = command.folder / "maps"
    for name in ("rename", "replace"):
        monkeypatch.setattr(os, name, across(getattr(os, name)))
    monkeypatch.setattr(shutil, "_USE_CP_SENDFILE", False)  # so that a copy can be cut short
    monkeypatch.setattr(shutil, "_USE_CP_COPY_FILE_RANGE", False, raising=False)
    harms = []
    for disk in breakdowns(command.folder, fault, "changes", cuts_writes=True):
        command.restore()
        with disk.mounted():
            command.run()
        if harm := command.harm(can_clean_up=False) or command.harm_of_rerun():
            harms.append(f"{disk.number}, {disk.struck}: {harm}")
    assert not harms, "\n".join(harms[:5])
