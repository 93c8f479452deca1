"""common/files/outputs.py: which files a command may replace. test_writing_commands.py holds every
command to that rule.
"""

import errno
import os
import shutil
import time
from contextlib import suppress
from pathlib import Path

import numpy as np
import pytest
import runs
import torch

from common.tools.inference import write_points
from common.files.outputs import InTheWay, Item, Outputs, check_file
from common.files.disk import replacing

ITEM = Item("a", ["a.txt", "maps/a.txt"])


def write(folder, item=ITEM, text="result", names=None, **options):
    outputs = Outputs(folder, "test", **options)
    outputs.check([item])
    with outputs.staging(item) as stage:
        for name in names or item.files:
            put(stage / name, text)
    return outputs


def put(path, text="the user's"):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    return path


def content(folder) -> dict[str, str]:
    files = [path for path in folder.rglob("*") if path.is_file() and ".written" not in path.parts]
    return {path.relative_to(folder).as_posix(): path.read_text() for path in files}


def test_only_own_files_are_replaced(tmp_path):
    put(tmp_path / "notes.txt")
    write(tmp_path)
    write(tmp_path, Item("b", ["b.txt"]))
    write(tmp_path, Item("a", ["a.txt"]), "new")
    assert content(tmp_path) == {"a.txt": "new", "b.txt": "result", "notes.txt": "the user's"}
    assert not (tmp_path / "maps").exists()
    with pytest.raises(InTheWay, match=r"notes\.txt was not written by test.*--out.*--overwrite"):
        write(tmp_path, Item("a", ["a.txt", "notes.txt"]))
    with pytest.raises(InTheWay, match=r"b\.txt was not written by other"):
        Outputs(tmp_path, "other").check([Item("b", ["b.txt"])])
    assert content(tmp_path)["a.txt"] == "new"
    write(tmp_path, Item("a", ["notes.txt"]), overwrite=True)
    assert content(tmp_path) == {"b.txt": "result", "notes.txt": "result"}


def test_an_edited_result_is_the_users(tmp_path):
    write(tmp_path)
    put(tmp_path / "maps/a.txt", "edited")  # of the same size
    os.utime(tmp_path / "maps/a.txt", (1, 1))
    with pytest.raises(InTheWay, match="or has changed since"):
        write(tmp_path)
    write(tmp_path, Item("a", ["a.txt"]))
    assert content(tmp_path)["maps/a.txt"] == "edited"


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
    with pytest.raises(InTheWay, match="is an input"):
        write(tmp_path, inputs=[tmp_path / "a.txt"])
    write(tmp_path, Item("a", ["b.txt"]), inputs=[tmp_path / "a.txt"])
    assert set(content(tmp_path)) == {"a.txt", "b.txt"}


def test_overwrite_replaces_a_link_and_not_its_target(tmp_path):
    original = put(tmp_path / "original.txt")
    (tmp_path / "out").mkdir()
    (tmp_path / "out/a.txt").symlink_to(original)
    write(tmp_path / "out", overwrite=True)
    assert original.read_text() == "the user's"


KILLED = """
import os, sys
from pathlib import Path
from common.files.outputs import Item, Outputs
with Outputs(sys.argv[1], "test").writing(Item("a", ["a.txt"], ["[0-9].txt"], job="x")):
    for name in ("a.txt", "1.txt", "2.txt"):
        Path(sys.argv[1], name).write_text("half")
    os._exit(9)
"""


def test_a_killed_command_leaves_its_own_files(tmp_path):
    runs.run("-c", KILLED, tmp_path, code=9)
    item = Item("a", ["a.txt"], ["[0-9].txt"], job="x")
    assert Outputs(tmp_path, "test").progress(item) == "begun"
    outputs = write(tmp_path, item, names=["a.txt", "1.txt"])
    assert content(tmp_path) == {"a.txt": "result", "1.txt": "result"}
    assert outputs.progress(item) == "done" and outputs.progress(item._replace(job="y")) == ""
    (tmp_path / "1.txt").unlink()
    assert outputs.progress(item) == ""


def test_an_interrupted_command_does_not_claim_what_it_has_not_written(tmp_path):
    with pytest.raises(KeyboardInterrupt), Outputs(tmp_path, "test").writing(ITEM):
        put(tmp_path / "a.txt", "half")
        raise KeyboardInterrupt
    put(tmp_path / "maps/a.txt")
    with pytest.raises(InTheWay, match=r"maps.a\.txt"):
        write(tmp_path)


def test_what_a_killed_command_has_staged_is_dropped(tmp_path):
    write(tmp_path)
    (record,) = tmp_path.glob(".written/*")
    put(record.with_suffix(".new") / "half.txt")
    write(tmp_path)
    assert set(content(tmp_path)) == set(ITEM.files) and [*record.parent.iterdir()] == [record]


@pytest.mark.parametrize("error", [KeyboardInterrupt(), OSError(errno.EXDEV, "another disk")])
def test_all_new_files_arrive_once_the_first_has(error, tmp_path, monkeypatch):
    write(tmp_path)
    replace, errors = os.replace, [error]

    def failing(source, target):
        if target == tmp_path / "maps/a.txt" and errors:
            raise errors.pop()
        replace(source, target)

    monkeypatch.setattr(os, "replace", failing)
    with suppress(KeyboardInterrupt):
        write(tmp_path, text="new")
    assert not errors and content(tmp_path) == dict.fromkeys(ITEM.files, "new")


def test_another_source_of_the_same_name_is_refused(tmp_path):
    first, second = put(tmp_path / "old/one/clip/0.jpg"), put(tmp_path / "old/two/clip/0.jpg")
    write(tmp_path / "old/out", ITEM._replace(source=first.parent))
    with pytest.raises(InTheWay, match=r"was made from .*one/clip, not from .*two.clip"):
        write(tmp_path / "old/out", ITEM._replace(source=second.parent))
    new = shutil.copytree(tmp_path / "old", tmp_path / "new")
    write(new / "out", ITEM._replace(source=new / "one/clip"))
    moved = (new / "one").rename(tmp_path / "one")
    write(new / "out", ITEM._replace(source=moved / "clip"))
    write(new / "out", ITEM._replace(source=second.parent), "new", overwrite=True)
    assert set(content(new / "out").values()) == {"new"}


def test_a_folder_that_cannot_be_written_is_refused_first(tmp_path):
    with pytest.raises(OSError, match=r"out cannot be written \(.*file is a file\)"):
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


def test_a_single_file_is_replaced_once_it_is_complete(tmp_path):
    path = put(tmp_path / "model.onnx", "good")
    with pytest.raises(SystemExit), replacing(path) as new:
        put(new, "bad")
        raise SystemExit
    assert [file.name for file in tmp_path.iterdir()] == [path.name] and path.read_text() == "good"
    with replacing(path) as new:
        put(new, "better")
    assert content(tmp_path) == {"model.onnx": "better"}
    with replacing(Path(os.devnull)) as new:
        assert new == Path(os.devnull)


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


def convert(folder, text, error=None, faults=(), names=ITEM.files):
    lines = []
    with suppress(type(error) if error else ()):
        with Outputs(folder, "test", say=lines.append).converting(ITEM, faults) as place:
            put(place / names[0], text)
            if error:
                raise error
            for name in names[1:]:
                put(place / name, text)
    return lines


@pytest.mark.parametrize("error", [KeyboardInterrupt(), OSError(errno.ENOSPC, os.strerror(28))])
def test_a_stopped_first_conversion_keeps_what_is_done(error, tmp_path):
    (line,) = convert(tmp_path, "first", error)
    assert content(tmp_path) == {"a.txt": "first"} and "incomplete" in line
    convert(tmp_path, "whole")
    assert not convert(tmp_path, "later", error)
    assert content(tmp_path) == dict.fromkeys(ITEM.files, "whole")


def test_a_refused_first_conversion_leaves_nothing(tmp_path):
    convert(tmp_path, "first", ValueError("too few frames"))
    assert content(tmp_path) == {}


def test_a_first_conversion_records_its_faults(tmp_path):
    convert(tmp_path, "first", faults=["frame 3"])
    convert(tmp_path, "second", faults=["frame 4"], names=["a.txt"])
    assert content(tmp_path) == {"a.txt": "second"}


def test_an_earlier_result_takes_room_until_it_is_replaced(tmp_path, monkeypatch):
    items = [Item(name, [name]) for name in "abc"]
    for item in items:
        outputs = write(tmp_path, item, 100 * "x")
    usage = shutil.disk_usage(tmp_path)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage._replace(free=99))
    for some in (items[:1], items):
        with pytest.raises(OSError, match="the results need"):
            outputs.check_space(some, 100 * len(some), 100 * len(some), "")
        outputs.check_space(some, 100 * len(some) - 1, 100 * len(some) - 1, "")


def test_an_error_names_the_earlier_results_once_whatever_it_says(tmp_path):
    outputs = write(tmp_path)
    with pytest.raises(ValueError) as caught, outputs.staging(ITEM), outputs.staging(ITEM):
        raise ValueError("the frames are from an earlier run")
    said = f"the frames are from an earlier run; the results in {tmp_path} are from an earlier run"
    assert outputs.with_earlier(ITEM, str(caught.value)) == said


# ------------------------------------------------------------------------------ set aside

MAPS = Item("maps", patterns=["maps/*.txt"])
USERS = "the user's"


def write_maps(way, folder, *numbers, item=MAPS, **options) -> str:
    """Writes maps/NUMBER.txt through one of the context managers. Returns the messages."""
    lines = []
    with getattr(Outputs(folder, "test", say=lines.append, **options), way)(item) as place:
        for number in numbers:
            put((place or folder) / f"maps/{number}.txt", "result")
    return "\n".join(lines)


every_way = pytest.mark.parametrize("way", ["staging", "converting", "writing"])


@every_way
def test_overwrite_sets_aside_what_no_new_file_replaces(way, tmp_path):
    for count in "12":
        put(tmp_path / "maps/7.txt", f"the user's {count}")
        said = write_maps(way, tmp_path, 0, overwrite=True)
        assert f"1 file of unknown origin to {tmp_path / '.set_aside' / count}: maps/7.txt" in said
    aside = {f".set_aside/{count}/maps/7.txt": f"the user's {count}" for count in "12"}
    assert content(tmp_path) == {"maps/0.txt": "result", **aside}


@every_way
@pytest.mark.parametrize("overwrite", [False, True])
def test_own_stale_files_are_deleted(way, overwrite, tmp_path):
    write_maps(way, tmp_path, 0, 1)
    write_maps(way, tmp_path, 0, overwrite=overwrite)
    assert content(tmp_path) == {"maps/0.txt": "result"} and not (tmp_path / ".set_aside").exists()


@pytest.mark.parametrize(
    "count, others", [(1, ""), (2, "1 other such file"), (4, "3 other such files")]
)
def test_the_refusal_counts_the_other_files_of_the_user(count, others, tmp_path):
    write_maps("staging", tmp_path, 8, 9)
    for number in range(count):
        put(tmp_path / f"maps/{number}.txt")
    with pytest.raises(InTheWay, match=r"0\.txt was not written") as caught:
        write_maps("staging", tmp_path, 0)
    more = others and f"; at least {others} would be replaced too, or moved to .set_aside/"
    assert str(caught.value).endswith(f"replace it with --overwrite{more}")


@every_way
def test_a_users_files_behind_a_link_stay_where_they_are(way, tmp_path):
    original = put(tmp_path / "originals/7.txt")
    (tmp_path / "out").mkdir()
    (tmp_path / "out/maps").symlink_to(original.parent)
    with pytest.raises(InTheWay, match=r"out.maps is a link.*maps/7\.txt.*remove the link"):
        write_maps(way, tmp_path / "out", 0, overwrite=True)
    assert content(original.parent) == {"7.txt": USERS} and (tmp_path / "out/maps").is_symlink()

    original.unlink()
    for numbers in ([0, 1], [0]):
        write_maps(way, tmp_path / "out", *numbers, overwrite=True)
    assert content(original.parent) == {"0.txt": "result"}


@every_way
def test_a_copy_without_its_record_keeps_what_only_looks_like_a_result(way, tmp_path):
    put(tmp_path / "maps/0_retouched.txt")
    item = MAPS._replace(unrecorded=lambda: ["maps/0_retouched.txt"])
    write_maps(way, tmp_path, 0, item=item)
    assert content(tmp_path) == {"maps/0.txt": "result", ".set_aside/1/maps/0_retouched.txt": USERS}


def test_a_killed_conversion_claims_no_file_that_is_older_than_it(tmp_path):
    out = tmp_path / "killed"
    with Outputs(tmp_path / "running", "test").converting(MAPS) as place:
        put(place / "maps/1.txt", "half")
        shutil.copytree(place, out)  # as a kill leaves it
    yesterday = time.time() - 86400
    os.utime(put(out / "maps/7.txt"), (yesterday, yesterday))
    with pytest.raises(InTheWay, match=r"7\.txt was not written"):
        write_maps("converting", out, 0)
    write_maps("converting", out, 0, overwrite=True)
    assert content(out) == {"maps/0.txt": "result", ".set_aside/1/maps/7.txt": USERS}


def test_another_programs_event_file_is_set_aside(tmp_path, capsys):
    from torch.utils.tensorboard import SummaryWriter

    with SummaryWriter(tmp_path) as board:
        board.add_mesh("true_scene", torch.ones(1, 9, 3))
        board.add_scalar("loss", 1, 5)
    (log,) = tmp_path.iterdir()
    before = log.read_bytes()
    for _ in range(2):
        write_points(tmp_path, {"scene": (np.eye(3), np.eye(3, dtype=np.uint8), [np.eye(4)])})
    aside = {path.name: path.read_bytes() for path in tmp_path.glob(".set_aside/*/*")}
    assert aside == {log.name: before} and ".set_aside" in capsys.readouterr().out
    assert [path.suffix for path in tmp_path.glob("events.*")] == [".points"]


@pytest.mark.parametrize("origin", ["", "weights"])
def test_a_users_file_does_not_pass_for_an_optional_result(origin, tmp_path):
    item = Item("a", ["a.txt"], ["*.ply"], origins={"mesh.ply": origin})
    put(tmp_path / "mesh.ply")
    write(tmp_path, item, overwrite=True)
    assert content(tmp_path) == {"a.txt": "result", ".set_aside/1/mesh.ply": USERS}


def test_an_optional_result_that_is_not_asked_for_leaves_a_users_file_alone(tmp_path):
    put(tmp_path / "mesh.ply")
    for origin in ("weights", "other weights"):
        write(tmp_path, Item("a", ["a.txt"], origins={"mesh.ply": origin}), overwrite=True)
    assert content(tmp_path) == {"a.txt": "result", "mesh.ply": USERS}


def test_writing_that_fails_keeps_the_file_that_it_was_to_replace(tmp_path):
    put(tmp_path / "a.txt")
    with pytest.raises(ValueError, match="no frames"):
        with Outputs(tmp_path, "test", overwrite=True).writing(ITEM):
            raise ValueError("no frames")
    assert content(tmp_path) == {".set_aside/1/a.txt": USERS}


def test_earlier_files_may_be_deleted_while_the_new_ones_are_written(tmp_path):
    write_maps("staging", tmp_path, 0, 1)
    with Outputs(tmp_path, "test", overwrite=True).staging(MAPS) as stage:
        put(stage / "maps/0.txt", "new")
        shutil.rmtree(tmp_path / "maps")
    assert content(tmp_path) == {"maps/0.txt": "new"}


@pytest.mark.parametrize("way", ["writing", "staging"])
def test_a_file_that_was_set_aside_is_never_recorded(way, tmp_path, monkeypatch):
    """Otherwise the rerun after a kill would delete it, once the user has moved it back."""
    put(tmp_path / "maps/7.txt")
    recorded = set()
    write_record = Outputs._write

    def note(self, item, files, *arguments):
        recorded.update(files)
        write_record(self, item, files, *arguments)

    monkeypatch.setattr(Outputs, "_write", note)
    write_maps(way, tmp_path, 0, overwrite=True)
    assert recorded == {"maps/0.txt"}


def test_files_without_a_record_do_not_count_as_free_space(tmp_path, monkeypatch):
    write_maps("staging", tmp_path, 0)
    item = MAPS._replace(unrecorded=lambda: ["maps/0.txt"])
    usage = shutil.disk_usage(tmp_path)._replace(free=0)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    Outputs(tmp_path, "test").check_space([], 1, 1, "use fewer", [item])
    shutil.rmtree(tmp_path / ".written")
    with pytest.raises(OSError, match="use fewer"):
        Outputs(tmp_path, "test").check_space([], 1, 1, "use fewer", [item])
