"""Replay data: its scenes are generated once for a user, whatever else runs or has failed, and
are mixed into the new data.
"""

import os
import shutil
import tempfile
import time
from pathlib import Path
from types import SimpleNamespace

import forks
import pytest
import runs

from common import config
from common.log import Logger
from common.replay import reference_set, with_replay
from common.run_data import RunData
from synth import moge

OPTIONS = "--scenes 0 --val_scenes 3 --size 16x16"
# Prints where a run finds its scenes. The argument "apart" gives each rank a machine of its own.
FIND = f"""
import os, sys
from common import config, dist
from common.log import Logger
from common.replay import reference_set

def main():
    dist.start()
    if "apart" in sys.argv:
        os.environ["XDG_CACHE_HOME"] += f"/{{dist.rank()}}"
        os.environ["LOCAL_RANK"] = "0"
    cfg = config.Config({{"val": {{"keep": "generated"}}}})
    folder = reference_set(cfg, Logger(sys.argv[1]), "moge", "{OPTIONS}", lambda path, _: path)
    sys.stdout.write(f"found {{len(list(folder.rglob('image.jpg')))}} in {{folder}}\\n")

dist.run(main)
"""


@pytest.fixture(autouse=True)
def cache(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    return tmp_path / "cache" / "vision_data" / "scenes"


@pytest.fixture
def rendered(monkeypatch):
    """The names of the scenes that are written."""
    names = []
    write = moge.write_instance

    def noting(folder, view):
        write(folder, view)
        names.append(folder.name.partition(".")[0])

    monkeypatch.setattr(moge, "write_instance", noting)
    return names


def find(workspace: Path, options: str = OPTIONS, keep: str | None = "generated") -> Path | None:
    cfg = config.Config({"val": {"keep": keep}})
    return reference_set(cfg, Logger(workspace), "moge", options, lambda folder, _: folder)


def files(folder: Path) -> dict[Path, bytes]:
    found = [path for path in folder.rglob("*") if path.is_file() and path.name != "done"]
    return {path.relative_to(folder): path.read_bytes() for path in found}


def test_scenes_are_generated_on_demand(tmp_path, monkeypatch):
    log = Logger(tmp_path)
    options = "--scenes 0 --val_scenes 1 --size 16x16"
    found = lambda **changes: reference_set(
        config.Config({"val": {"keep": "auto"}, "init": "small"} | changes),
        log,
        "moge",
        options,
        lambda folder, generated: (str(folder), generated),
    )
    assert found(init="model.pt") is None  # whose scenes it never saw
    assert found(val={"keep": "mine"}) == ("mine", False)
    folder, is_generated = found()
    assert is_generated and Path(folder, ".val.txt").read_text() == "val/0000\n"
    assert f"generated scenes to score: {folder}" in log.early_lines
    monkeypatch.setattr("common.replay.util.find_spec", lambda name: None)
    assert found() is None
    assert "`synth`" in log.early_lines[-1]


def test_a_share_of_the_samples_is_old_and_the_same_every_time(tmp_path):
    def replayed(share):
        cfg = config.Config({"data": {"replay": share, "replay_from": "old"}, "seed": 1})
        old = SimpleNamespace(read=lambda *key: {"set_of": "old", "key": key})
        new = SimpleNamespace(read=lambda *key: {"set_of": "new", "key": key})
        return with_replay(new, cfg, Logger(tmp_path), "moge", "", lambda *_: old)

    read = replayed(0.3)
    samples = [read((position, 64), 2) for position in range(1000)]
    kinds = [sample["set_of"] for sample in samples]
    assert samples[7]["key"] == ((7, 64), 2)
    assert 270 < kinds.count("old") < 330
    assert {(it["set_of"], it["set"]) for it in samples} == {("old", "replay"), ("new", "own")}
    assert samples == [read((position, 64), 2) for position in range(1000)]
    assert [read(position)["set_of"] for position in range(1000)] == kinds
    with pytest.raises(ValueError, match=r"data.replay.*50"):
        replayed(50)


@pytest.mark.expensive
def test_a_second_workspace_generates_nothing(tmp_path, cache, rendered, capsys):
    first = find(tmp_path / "a")
    assert first.parent == cache and len(rendered) == 3
    assert "--data.replay 0 --val.keep off" in capsys.readouterr().out
    assert find(tmp_path / "b") == first and len(rendered) == 3
    assert capsys.readouterr().out == ""
    assert [path.name for path in files(tmp_path / "a")] == ["generated_scenes.json"]
    runs.script("-m", "synth", "moge", tmp_path / "direct", *OPTIONS.split())
    assert files(first) == files(tmp_path / "direct")


def test_other_options_give_other_scenes(tmp_path):
    assert files(find(tmp_path)) != files(find(tmp_path, f"{OPTIONS} --seed 1"))


@pytest.mark.expensive
def test_another_version_of_synth_gives_other_scenes(tmp_path):
    copy = tmp_path / "copy"
    for name in ("common", "synth"):
        shutil.copytree(runs.ROOT / name, copy / name)
    (copy / "find.py").write_text(FIND)
    same = find(tmp_path)
    assert f"found 3 in {same}\n" in runs.run("find.py", "run", cwd=copy)
    writer = copy / "synth" / "moge.py"
    writer.write_text(writer.read_text().replace('("val", 21,', '("val", 22,'))
    other = Path(runs.run("find.py", "new", cwd=copy).rpartition("found 3 in ")[2].strip())
    assert files(other).keys() == files(same).keys() and files(other) != files(same)


@pytest.mark.expensive
@pytest.mark.parametrize("version", ["0.12", "current"])
def test_a_workspace_keeps_its_scenes_when_synth_changes(version, tmp_path, monkeypatch, capsys):
    workspace = tmp_path / "run"
    first = find(workspace)
    if version == "0.12":
        shutil.rmtree(workspace / "source")
        lines = [f"to score: /old/moge_{16 * '0'}", f"to score: /moved/{first.name}"]
        lines += [f"to mix in: /moved/moge_{16 * '1'}"]
        text = "".join(f"2026-01-01 12:00:00 generated scenes {line}\n" for line in lines)
        (workspace / "log.txt").write_text(text)
    monkeypatch.setattr("common.replay._digest", lambda options: f"{len(options):016}")
    assert find(workspace) == find(workspace) == first
    assert "keeps the scenes" in capsys.readouterr().out
    edited = find(tmp_path / "new")
    assert edited != first

    shutil.rmtree(first)
    assert find(workspace) == edited
    assert f"WARNING: {first} no longer exists" in capsys.readouterr().out
    assert find(workspace, f"{OPTIONS} --seed 1") not in (first, edited)


def test_a_workspace_of_an_earlier_version_keeps_its_scenes(tmp_path, cache, rendered):
    (tmp_path / "generated").mkdir()
    (tmp_path / "generated" / "done").touch()
    assert find(tmp_path) == tmp_path / "generated"
    assert not rendered and not cache.exists()


def test_an_interrupted_generation_is_completed(tmp_path, rendered, monkeypatch):
    write = moge.write_instance

    def until_the_second(folder, view):
        if rendered:
            raise KeyboardInterrupt
        write(folder, view)

    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr(moge, "write_instance", until_the_second)
        find(tmp_path / "a")
    assert len((find(tmp_path / "b") / ".val.txt").read_text().split()) == 3
    assert rendered == ["val_0000", "val_0001", "val_0002"]


def test_a_run_waits_for_another_that_generates(tmp_path, cache, monkeypatch):
    (tmp_path / "find.py").write_text(FIND)
    write = moge.write_instance
    others = []

    def after_the_other_has_begun(folder, view):
        if not others:
            words = [tmp_path / "find.py", tmp_path / "b"]
            others.append(forks.start(*words, output=tmp_path / "out", PYTHONPATH=str(runs.ROOT)))
            deadline = time.monotonic() + 60
            while "Generating replay scenes" not in others[0].output():
                assert time.monotonic() < deadline, others[0].output()
                assert others[0].running(wait=0.05), others[0].output()
            assert others[0].running(wait=1), others[0].output()
        write(folder, view)

    monkeypatch.setattr(moge, "write_instance", after_the_other_has_begun)
    folder = find(tmp_path / "a")
    assert f"found 3 in {folder}" in others[0].end(0, 120)


@pytest.mark.expensive
@pytest.mark.parametrize("machines", ["shared", "apart"])
def test_every_rank_finds_them(machines, tmp_path):
    (tmp_path / "find.py").write_text(FIND)
    words = [tmp_path / "find.py", tmp_path / "run", machines]
    output = runs.run(*words, ranks=2, PYTHONPATH=str(runs.ROOT))
    assert output.count("found 3 in") == 2
    copies = 1 if machines == "shared" else 2
    assert output.count("Generating replay scenes") == len(list(tmp_path.rglob("done"))) == copies


def test_a_cache_that_cannot_be_written_is_replaced_with_a_warning(tmp_path, monkeypatch, capsys):
    (tmp_path / "cache").write_text("no folder")
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    temporary = tmp_path / f"vision_data_{os.getuid()}"
    assert find(tmp_path / "run").is_relative_to(temporary)
    warning = f"WARNING: cannot write to {tmp_path / 'cache'}, so the cache is in {temporary}"
    assert warning in capsys.readouterr().out


def test_a_failed_write_names_the_remedy(tmp_path, cache):
    cache.parent.mkdir(parents=True)
    cache.write_text("no folder")
    with pytest.raises(OSError, match="XDG_CACHE_HOME"):
        find(tmp_path)


def test_val_keep_null_means_off(tmp_path):
    cfg = config.Config({"val": {"keep": None, "first": True}})
    sets = RunData(cfg)
    sets.hold_out(["held out"], lambda _: [], ("moge", OPTIONS, lambda *_: "opened"))
    assert sets.reference is None and find(tmp_path, keep=None) is None


def test_replay_from_null_is_refused():
    sets = RunData(config.Config({"data": {"replay": 0.5, "replay_from": None}}))
    with pytest.raises(ValueError, match=r"data\.replay_from"):
        sets.train_on("data", print, lambda _: [], ("moge", OPTIONS, lambda *_: "opened"))
