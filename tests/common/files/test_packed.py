"""common/files/packed.py: data sets in folders, in shards and in an S3 store are read alike."""

import http.server
import importlib
import subprocess
import sys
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
from common.files import packed as shards
from common.files import storage
from common.files.disk import write_bytes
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


FILES = {".index.txt": b"a\n", "a.png": bytes(range(256)) * 5, "a/1.png": b"one"}
FILES |= {"a/b/2 é.png": b"", "a/b/3.png": b"three" * 999, "a0/4.png": b"four"}


def make_set(folder):
    for name, content in FILES.items():
        write_bytes(folder / name, content)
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
        write_bytes(tmp_path / "set" / name, b"x")
    assert everything(tmp_path / "set") == before


def test_shards_end_at_their_size_and_are_complete(tmp_path, monkeypatch):
    monkeypatch.setattr(commands, "SHARD_BYTES", 2000)
    commands.pack(make_set(tmp_path / "set"), tmp_path / "packed")
    assert len(list((tmp_path / "packed").glob("*.tar"))) > 2
    others = [path.name for path in (tmp_path / "packed").iterdir() if path.suffix != ".tar"]
    assert sorted(others) == ["files.txt", "shards.json"]  # no record of outputs.py
    assert everything(storage.open_root(tmp_path / "packed")) == everything(tmp_path / "set")
    with pytest.raises(ValueError, match="packed data set"):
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
        with pytest.raises(OSError, match="range requests"):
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


@pytest.mark.parametrize("piece", [1, 7, 300, 2**20])
def test_lines_are_the_same_in_pieces_of_any_size(piece, tmp_path, monkeypatch):
    monkeypatch.setattr(shards, "_PIECE", piece)
    long = "é" * 700
    written = ["a\tb\tc", "", f"{long}\t{long}\t{long}x", "é\u2028\r", f"d\t{long}\te"]
    write_bytes(tmp_path / "list.txt", "".join(f"{it}\n" for it in ["head", *written]).encode())
    found = shards.Lines(tmp_path / "list.txt", first=1)
    assert list(found) == found[:] == written
    assert found[-1] == found[np.int64(4)] == written[4] and found[::2] == written[::2]
    with pytest.raises(IndexError):
        found[5]
    ends = [(line.split("\t")[0], line.split("\t")[-1]) for line in written]
    assert [found.outer_fields(number) for number in range(5)] == ends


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
