"""Data sets in folders, in shards and in an S3 store are read alike, and looked through once."""

import http.server
import importlib
import os
import shutil
import subprocess
import sys
import tempfile
import textwrap
import threading
from functools import partial
from types import SimpleNamespace
from unittest import mock

import forks
import fsspec
import numpy as np
import pytest
import runs
from repetitions import one_of
from stores import BUCKET, Store
from systems import NAMES, SYSTEMS, tiny_data

from common import data
from common.errors import is_io_error
from common.files import index, storage
from common.files import packed as shards
from common.files.packed import Lines
from common.tools import commands


@pytest.fixture(scope="module")
def store():
    store = Store()
    with mock.patch("botocore.retryhandler.delay_exponential", lambda **_: 0.01):  # else seconds
        yield store
    store.close()


@pytest.fixture
def address(store, monkeypatch, tmp_path):
    """A small data set in the store; its folder is tmp_path / "set"."""
    for key, value in store.env.items():
        monkeypatch.setenv(key, value)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "home"))
    monkeypatch.setattr(shards, "PACKED", {})
    monkeypatch.setattr(shards, "CACHE", {"folder": None, "bytes": 0.0})
    commands.pack(make_set(tmp_path / "set"), tmp_path / "packed")
    return store.upload(tmp_path / "packed", tmp_path.name)


FILES = {
    ".index.txt": b"a\n", "a.png": bytes(range(256)) * 5, "a/1.png": b"one", "a/b/2 é.png": b"",
    "a/b/3.png": b"three" * 999, "a0/4.png": b"four",
}  # fmt: skip


def make_set(folder):
    for name, content in FILES.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(content)
    np.save(folder / "a" / "matrix.npy", np.arange(12.0).reshape(3, 4))
    return folder


def everything(root) -> dict:
    """What the functions of storage.py say of a data set."""
    files, _ = storage.walk(root)
    said = {name: storage.read_bytes(root / name) for name in files}
    for folder in ("", "a", "a/b", "a0"):
        said[folder] = storage.list_kinds(root / folder)
    for name in ("a", "a/b", "a/1.png", "a.png", "b", "a/", "nothing.png"):
        said[name, "kind"] = storage.is_file(root / name), storage.is_dir(root / name)
    return said | {"matrix": storage.load_array(root / "a" / "matrix.npy").tolist()}


@pytest.mark.expensive
def test_packed_and_remote_sets_are_read_like_folders(address, tmp_path):
    folder = everything(storage.open_root(tmp_path / "set"))
    assert all(folder[name] == content for name, content in FILES.items())
    assert everything(storage.open_root(tmp_path / "packed")) == folder
    assert everything(storage.open_root(address)) == folder
    command = ["tar", "tf", tmp_path / "packed" / "00000.tar"]
    members = subprocess.run(command, capture_output=True, check=True)
    assert len(members.stdout.splitlines()) == len(FILES) + 1  # others can unpack it


def test_leftovers_of_other_systems_are_no_files(tmp_path):
    """What a Mac leaves on a stick, Windows in a folder and a network drive beside it."""
    make_set(tmp_path / "set")
    before = everything(tmp_path / "set")
    leftovers = ("._a.png", ".DS_Store", "a/._1.png", "a/Thumbs.db", "@eaDir/a.png/x.jpg")
    for name in (*leftovers, "__MACOSX/a/._1.png"):
        (tmp_path / "set" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "set" / name).write_bytes(b"x")
    assert everything(tmp_path / "set") == before


def test_shards_end_at_their_size_and_are_complete(tmp_path, monkeypatch):
    monkeypatch.setattr(commands, "SHARD_BYTES", 2000)
    commands.pack(make_set(tmp_path / "set"), tmp_path / "packed")
    assert len(list((tmp_path / "packed").glob("*.tar"))) > 2
    assert everything(storage.open_root(tmp_path / "packed")) == everything(tmp_path / "set")
    with pytest.raises(ValueError, match="already contains a packed data set"):
        commands.pack(tmp_path / "set", tmp_path / "packed")
    with pytest.raises(FileNotFoundError, match="nowhere"):
        commands.pack(tmp_path / "nowhere", tmp_path / "other")


def test_a_store_that_fails_for_a_while_is_asked_again(address, store):
    root = storage.open_root(address)
    for faults in (["busy", "busy"], ["cut"], ["slow"]):
        store.faults = list(faults)
        assert storage.read_bytes(root / "a" / "b" / "3.png") == FILES["a/b/3.png"]
        assert not store.faults


def test_what_the_stores_own_client_gives_up_is_an_io_error(monkeypatch):
    client = SimpleNamespace(cat_file=mock.Mock(side_effect=ConnectionError("reset")))
    monkeypatch.setattr(fsspec.core, "url_to_fs", lambda address: (client, address))
    with pytest.raises(OSError, match=r"a\.png.*reset") as found:
        shards.fetch("s3://set/a.png", 0, 3)
    assert is_io_error(found.value)


def test_what_is_missing_is_named(address, store, tmp_path):
    root = storage.open_root(address)
    with pytest.raises(FileNotFoundError, match=rf"{address}/a/5\.png: no such file"):
        storage.read_bytes(root / "a" / "5.png")
    store.client.delete_object(Bucket=BUCKET, Key=f"{tmp_path.name}/00000.tar")
    with pytest.raises(FileNotFoundError, match=rf"{address}/00000\.tar"):
        storage.read_bytes(root / "a" / "1.png")
    with pytest.raises(FileNotFoundError, match=r"nothing: shards\.json not found"):
        storage.open_root(f"s3://{BUCKET}/nothing")
    shard = tmp_path / "packed" / "00000.tar"
    shard.write_bytes(shard.read_bytes()[:700])
    with pytest.raises(OSError, match=r"00000\.tar is truncated"):
        storage.read_bytes(storage.open_root(tmp_path / "packed") / "a" / "b" / "3.png")


def test_a_folder_in_a_store_that_denies_what_is_not_there(address, monkeypatch, tmp_path):
    """S3 without the right to list says "access denied" for a file that does not exist."""
    fetch = shards.fetch

    def denied(*words):
        try:
            return fetch(*words)
        except FileNotFoundError as error:
            raise PermissionError(str(error)) from None

    monkeypatch.setattr(shards, "fetch", denied)
    assert storage.read_bytes(storage.open_root(f"{address}/a") / "1.png") == b"one"


def test_a_server_without_byte_ranges_is_named_at_once(tmp_path):
    """When the data set is opened, not after whole shards have come."""
    commands.pack(make_set(tmp_path / "set"), tmp_path / "packed")
    handler = partial(http.server.SimpleHTTPRequestHandler, directory=tmp_path)
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        with pytest.raises(OSError, match="does not support HTTP range requests"):
            storage.open_root(f"http://127.0.0.1:{server.server_port}/packed")
        server.shutdown()


@pytest.mark.expensive
def test_the_cache_keeps_a_share_of_the_files(address, store, tmp_path):
    root = storage.open_root(address)
    everything(root)
    size = shards.PACKED[str(root)].bytes
    requests = {}
    for share in (0.0, 0.5, 1.0):
        shards.use_cache(tmp_path / "cache", share * size / 1e9)
        first = everything(root)
        before = store.requests
        assert everything(root) == first
        requests[share] = store.requests - before
    assert requests[0.0] == 7 > requests[0.5] > requests[1.0] == 0  # an empty file needs none


def test_lines_of_a_file(tmp_path):
    (tmp_path / "list.txt").write_text("head\nfirst\nzweitens é\n\nlast\n")
    lines = Lines(tmp_path / "list.txt", first=1)
    assert list(lines) == ["first", "zweitens é", "", "last"] and lines[-1] == "last"
    assert lines[::2] == ["first", ""] and lines[np.int64(1)] == "zweitens é"
    with pytest.raises(IndexError):
        lines[4]


def test_a_slow_set_is_looked_through_once_and_again_when_it_changed(tmp_path, monkeypatch):
    monkeypatch.setattr(index, "SLOW", 0)
    calls = []

    def find():
        calls.append(1)
        names = storage.list_folders(tmp_path)
        return names, [tmp_path, *(tmp_path / name for name in names)]

    (tmp_path / "a").mkdir()
    assert list(index.listed(tmp_path, "samples", find)) == ["a"]
    assert list(index.listed(tmp_path, "samples", find)) == ["a"] and len(calls) == 1
    (tmp_path / "b").mkdir()
    assert list(index.listed(tmp_path, "samples", find)) == ["a", "b"] and len(calls) == 2
    (tmp_path / "b" / "deeper.png").touch()
    index.listed(tmp_path, "samples", find)
    assert len(calls) == 3
    index.forget(tmp_path)
    index.listed(tmp_path, "samples", find)
    assert len(calls) == 4


@pytest.mark.parametrize("is_kept", [False, True])
def test_a_quick_set_is_listed_at_every_start_unless_it_keeps_an_index(is_kept, tmp_path):
    if is_kept:
        index.keep(tmp_path)
    assert list(index.listed(tmp_path, "samples", lambda: (["a"], []))) == ["a"]
    found = index.listed(tmp_path, "samples", lambda: (["a", "b"], []))
    assert list(found) == (["a"] if is_kept else ["a", "b"])


def test_only_a_new_version_number_discards_an_index(tmp_path):
    index.keep(tmp_path)
    listed = lambda line, version: index.listed(tmp_path, "samples", lambda: ([line], []), version)
    assert [listed(*it)[0] for it in zip("abcde", (1, 1, 2, 2, 1), strict=True)] == list("aacce")


def test_nothing_is_written_to_a_data_set_unasked(tmp_path, monkeypatch):
    """The list of samples is kept in the user's folder, or with `index` beside the data; that of an
    earlier version is still used.
    """
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "home"))
    root = tmp_path / "set"
    (root / "a").mkdir(parents=True)
    find = lambda: (storage.list_folders(root), [root])
    assert list(index.listed(root, "samples", find)) == ["a"]
    assert os.listdir(root) == ["a"] and len(list((tmp_path / "home").rglob("samples.txt"))) == 1
    index.keep(root)
    assert list(index.listed(root, "samples", find)) == ["a"]
    assert (root / ".index" / "samples.txt").exists()
    (tmp_path / "home" / "vision_data").rename(tmp_path / "gone")
    (tmp_path / "home" / "vision_data").write_text("")  # no folder can be made here
    shutil.rmtree(root / ".index")
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    assert list(index.listed(root, "samples", find)) == ["a"] and os.listdir(root) == ["a"]


def test_a_copy_of_a_set_is_looked_through_when_it_changes(tmp_path, monkeypatch):
    monkeypatch.setattr(index, "SLOW", 0)

    def samples(root):
        return list(index.listed(root, "samples", lambda: (storage.list_folders(root), [root])))

    for name in "ab":
        (tmp_path / "set" / name).mkdir(parents=True)
    assert samples(tmp_path / "set") == ["a", "b"]
    shutil.copytree(tmp_path / "set", tmp_path / "copy")
    (tmp_path / "copy" / "b").rmdir()
    assert samples(tmp_path / "copy") == ["a"] and samples(tmp_path / "set") == ["a", "b"]


def test_ranks_wait_for_the_one_that_looks(tmp_path):
    """Longer than the time-out of collectives."""
    script = tmp_path / "script.py"
    script.write_text(
        textwrap.dedent("""
        import sys, time
        from pathlib import Path
        from common import dist
        from common.files import index
        dist.start(timeout=1)
        root = Path(sys.argv[1])
        def find():
            time.sleep(1.3)
            open(root / "calls", "a").write("x")
            return ["a", "b"], []
        assert list(index.listed(root, "samples", find)) == ["a", "b"]
        dist.finish()
        """)
    )
    runs.run(script, tmp_path, ranks=2, PYTHONPATH=str(runs.ROOT))
    assert (tmp_path / "calls").read_text() == "x"


class Begun(Exception):
    """A training would begin now."""


@pytest.mark.expensive
@pytest.mark.parametrize("name", one_of(NAMES, "lbm"))
def test_samples_from_a_store_equal_those_from_a_folder(
    name, store, tmp_path, tmp_path_factory, monkeypatch
):
    """Bit for bit, for every trainer, though the store fails now and then."""
    folder = tiny_data(tmp_path_factory, name)
    commands.pack(folder, tmp_path / "packed")
    address = store.upload(tmp_path / "packed", f"samples-{name}")
    for key, value in {**store.env, "XDG_CACHE_HOME": str(tmp_path / "home")}.items():
        monkeypatch.setenv(key, value)
    monkeypatch.setattr(shards, "PACKED", {})

    def take(read, plan, *_):
        raise Begun(read(next(iter(plan))[0], 0))

    monkeypatch.setattr(data, "batches", take)
    train = importlib.import_module(f"{name}.train")
    samples = []
    for number, where in enumerate((folder, address)):
        if where == address:
            store.faults = ["busy", "cut", "slow"]
        words = SYSTEMS[name].words(where, tmp_path / str(number), SYSTEMS[name].one)
        monkeypatch.setattr(sys, "argv", words)
        with pytest.raises(Begun) as begun:
            train.main()
        samples.append(begun.value.args[0])
    assert store.faults == [] and len(samples[0]) >= 4
    samples[1]["path"] = samples[1]["path"].replace(address, str(folder))
    np.testing.assert_equal(samples[0], samples[1])


@pytest.mark.expensive
@pytest.mark.parametrize(
    "name", [pytest.param(n, marks=() if n == "pi3" else pytest.mark.slow) for n in NAMES]
)
def test_training_from_a_store_equals_training_from_a_folder(
    name, store, tmp_path, tmp_path_factory
):
    """Bit for bit, though the store fails now and then."""
    system = SYSTEMS[name]
    folder = tiny_data(tmp_path_factory, name)
    runs.run(f"{name}/tools/data.py", "pack", folder, tmp_path / "packed")
    address = store.upload(tmp_path / "packed", f"training-{name}")
    losses = {}
    for where in (folder, address):
        workspace = tmp_path / f"run{len(losses)}"
        words = system.words(where, workspace, system.one, {"max_steps": 2, "workers": 0})
        store.faults = ["busy", "cut", "slow"]
        environment = store.env | {"XDG_CACHE_HOME": str(tmp_path / "home")}
        forks.start(*words, output=tmp_path / "output", **environment).end()
        losses[where] = [row["loss/loss"] for row in runs.metrics(workspace).values()]
    assert store.faults == [] and len(losses[folder]) == 2
    assert losses[address] == losses[folder]


def test_text_files_need_no_torch_and_keep_their_umlauts(tmp_path):
    code = "import sys; from common.files import disk; print(sorted(sys.modules))"
    loaded = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True).stdout
    assert "'common.files.disk'" in loaded
    assert not {"'torch'", "'fsspec'", "'numpy'"} & set(loaded.strip("[]\n").split(", "))
    for encoding in ("utf-8", "utf-8-sig", "utf-16", "cp1252"):
        (tmp_path / encoding).write_bytes("küche\r\n".encode(encoding))
        assert storage.read_text(tmp_path / encoding) == "küche\n"
