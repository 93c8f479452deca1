"""Every command keeps the rule of common/files/outputs.py. A new script or subcommand fails
`test_every_command_is_listed` until it is in a table of tests/support/writing_commands.py.
"""

import json
import os
import re
import shutil
import sys
from pathlib import Path

import cv2
import numpy as np
import pi3_downloads
import pytest
import runs
import stereo_trees
import torch
from archives import all_stored, stored_by
from repetitions import long_only, one_of, repetition
from runs import ROOT
from videos import moving
from writing_commands import COLLAGE, FILES, FOLDERS, MOGE, OWN_RULE, PI3, RELEASED, SETS
from writing_commands import SLOW_FOLDERS, SMALL, WEIGHTS, files_in, label, name_of
from writing_commands import home as home
from writing_commands import start as start

from common.files.images import read_image, write_image
from common.files.outputs import Outputs
from lbm.readers import load_frames, load_pickle, load_tracks

pytestmark = pytest.mark.usefixtures("run_opencv_once")


def without(commands, pattern: str) -> list[str]:
    return [each for each in commands if not re.search(pattern, each)]


def in_ci(commands, but: str) -> list:
    """Parameters for the commands. Those that match a pattern are left to `make test-long`."""
    return [*without(commands, but), *long_only(*filter(re.compile(but).search, commands))]


def commands_of(script: str) -> list[str]:
    """The commands that a script's --help lists."""
    package = script.removesuffix("/__main__.py")
    words = [script] if package == script else ["-m", package.replace("/", ".")]
    listed = re.search(r"\{([\w,]+)\}\s+\.\.\.", runs.script(*words, "--help"))
    return listed[1].split(",") if listed else []


@pytest.mark.rule
def test_every_command_is_listed():
    found = set()
    for folder in (*SETS, "synth"):
        for path in (ROOT / folder).rglob("*.py"):
            if '__name__ == "__main__"' in path.read_text():
                script = path.relative_to(ROOT).as_posix()
                has_commands = path.name in ("data.py", "__main__.py")
                commands = commands_of(script) if has_commands else []
                found |= {f"{script} {name}" for name in commands} or {script}
    found.discard("synth/__init__.py")
    assert found == set(map(name_of, [*FOLDERS, *SLOW_FOLDERS, *OWN_RULE, *FILES, *WEIGHTS]))


def one_of_each_kind(names) -> list[str]:
    return list(
        {re.sub(r"\d+|_(front|back|left|right)", "", name): name for name in names}.values()
    )


def recorded(folder: Path) -> set[str]:
    names = set()
    for record in folder.rglob(f".written/{24 * '[0-9a-f]'}.json"):
        below = record.parents[1].relative_to(folder)
        names |= {(below / name).as_posix() for name in json.loads(record.read_text())["files"]}
    return names


# Lists that a command adds to, and files with a fixed content or a name that nobody else uses
SHARED = re.compile(
    r"\.(index|train|val)\.txt|scene\.json|tb/.*\.points|\.image_ids\.json"
    r"|scheduler/scheduler_config\.json"  # tiny_parts.py writes it only if it is missing
)


def names_like(name: str) -> set[str]:
    """Names of a user's files: with a suffix, with another number, and in another folder."""
    path = Path(name)
    names = {path.with_stem(f"{path.stem}_mine").as_posix(), f"mine/{name}", f"val/{name}"}
    names.add(name.replace("/", "_mine/", 1))
    for number in re.finditer(r"\d+", name):
        names.add(name[: number.start()] + "77".zfill(len(number[0])) + name[number.end() :])
    return names


def plant(out: Path, results: dict[str, bytes]) -> dict[str, bytes]:
    """Adds files that are named like the results, and begin like them. No two are equal."""
    planted = {"notes.md": b"stays"}
    for result in one_of_each_kind(results):
        for name in names_like(result) - results.keys():
            # A point cloud for TensorBoard is replaced by tag, whose hash ends its name
            if not (name.startswith("tb/") and name.split(".")[-2:] == result.split(".")[-2:]):
                planted[name] = results[result] + f"the user's {name}".encode()
    for name, content in planted.items():
        stereo_trees.put(out / name, content)
    return planted


def assert_kept(planted: dict[str, bytes], out: Path, output: str) -> None:
    """Each file is in its place but no part of the result, or set aside with a message."""
    after = files_in(out)
    kept = {(re.sub(r"\.set_aside/\d+/", "", name), content) for name, content in after.items()}
    assert [name for name in planted if (name, planted[name]) not in kept] == [], output
    assert not planted.keys() & recorded(out), output
    assert planted.keys() <= after.keys() or ".set_aside" in output
    assert "notes.md" in after


@pytest.mark.expensive
@pytest.mark.parametrize(
    "command", in_ci(FOLDERS + SLOW_FOLDERS, "--pan|--pub|tiny_parts"), ids=label
)
def test_a_command_replaces_its_own_files_only(command, start, tmp_path, monkeypatch):
    monkeypatch.setattr(Outputs, "release", lambda *_: None)  # as if `pack` was interrupted
    out = tmp_path / "first"
    code, output = start(command, out=out)
    written = files_in(out)
    assert code in (0, 1) and written, output  # 1: the data check doubts such made-up data
    own = recorded(out)
    assert own and all(SHARED.fullmatch(name) for name in written.keys() - own)

    out = shutil.copytree(out, tmp_path / "copy", copy_function=shutil.copyfile)
    if " pack " in command:  # a complete one is never replaced
        (out / "shards.json").unlink()
        own.discard("shards.json")
    own -= {"README.md", "LICENSE"}  # if edited, they are kept and stop nothing
    for name in one_of_each_kind(name for name in own if not name.startswith("tb/")):
        (out / name).write_bytes(b"the user's")
        before = files_in(out)
        code, output = start(command, out=out)
        assert code == 2 and f"{out / name} was not written by" in output, (name, output)
        assert "weights:" not in output or "mvdiff" in command  # before the network is loaded
        assert files_in(out) == before
        (out / name).write_bytes(written[name])
    (out / name).write_bytes(b"the user's")
    planted = plant(out, written)
    code, output = start(command, "--overwrite", out=out)
    assert code in (0, 1) and (out / name).read_bytes() != b"the user's", output
    assert b"the user's" in [
        it.read_bytes() for it in out.glob(f"**/.set_aside/**/{Path(name).name}")
    ]
    assert_kept(planted, out, output)


@pytest.mark.slow
@pytest.mark.parametrize("command", FOLDERS, ids=label)
def test_a_users_files_are_kept_with_or_without_a_record(command, start, tmp_path, monkeypatch):
    monkeypatch.setattr(Outputs, "release", lambda *_: None)  # as if `pack` was interrupted
    first = tmp_path / "first"
    assert start(command, out=first)[0] in (0, 1)
    written = files_in(first)
    (first / "shards.json").unlink(missing_ok=True)
    for case, left_out in {"whole": [], "copied": [".written"], "foreign": ["*"]}.items():
        out = shutil.copytree(first, tmp_path / case, ignore=shutil.ignore_patterns(*left_out))
        planted = plant(out, written)
        code, output = start(command, out=out)
        assert_kept(planted, out, output)
        if code == 2:
            code, more = start(command, "--overwrite", out=out)
            output += more
            assert_kept(planted, out, output)
        assert code in (0, 1), (case, output)


def aim_at(layouts: list[Path], command: str, start, tmp_path: Path) -> None:
    for layout in layouts:
        out = shutil.copytree(layout, tmp_path / layout.name)
        _, output = start(command, out=out)
        after = files_in(out)
        for name, content in files_in(layout).items():
            if re.fullmatch(r"\.(index|train|val)\.txt", name):  # moge's convert adds to these
                assert set(content.split()) <= set(after[name].split()), (layout.name, output)
            else:
                assert after.get(name) == content, (layout.name, name, output)
        shutil.rmtree(out)


# test_data_of_every_layout_stay has the scripts' other modes
ONE_MODE = without(FOLDERS, "--panorama|--published|^(moge|pi3).*mp4")


@pytest.mark.parametrize(
    "command",
    one_of(ONE_MODE, *filter(re.compile("data.py|--colmap").search, ONE_MODE)),
    ids=label,
)
def test_data_of_its_own_system_stay(command, start, home, tmp_path):
    system = command.removeprefix(f"{COLLAGE} ").replace(" ", "/").partition("/")[0]
    layouts = [*home.glob(f"layouts/{system}*"), *home.glob("layouts/pi3-*")]
    if "eval.py" not in command:
        aim_at(sorted(set(layouts)), command, start, tmp_path)
    else:
        aim_at([home / "layouts/moge"], command, start, tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("command", [*FOLDERS, *SLOW_FOLDERS, *OWN_RULE], ids=label)
def test_data_of_every_layout_stay(command, start, home, tmp_path):
    aim_at(sorted(home.glob("layouts/*")), command, start, tmp_path)


@pytest.mark.parametrize("command", FILES, ids=lambda it: f"{name_of(it)} {it.split()[-2]}")
def test_no_file_of_the_data_is_an_output(command, start, home, tmp_path):
    read = shutil.copytree(home / "data" / FILES[command], tmp_path / "data")
    before = files_in(read)
    names = [name for name in before if name.endswith(".png") or "mesh.py" not in command]
    for name in one_of_each_kind(name for name in names if before[name]):
        code, output = start(command, read=read, file=read / name)
        assert code == 2 and "an input" in output, (name, output)
    assert files_in(read) == before


@pytest.mark.parametrize("command", WEIGHTS, ids=lambda it: f"{name_of(it)} {it.split()[-1]}")
def test_no_weights_that_are_read_and_no_checkpoint_are_an_output(command, start, tmp_path):
    system = command.partition("/")[0]
    shutil.unpack_archive(RELEASED / "5285555" / system / "stored.tar.xz", tmp_path, filter="data")
    run = tmp_path / "run"
    exported = Path(shutil.copy(run / "checkpoint/00000002.pt", tmp_path / "exported.pt"))
    before = files_in(tmp_path)
    for file in (exported, *run.glob("checkpoint/*")):
        code, output = start(command, read=exported, file=file)
        assert code == 2 and re.search("is an input|is a run's checkpoint", output), output
    assert files_in(tmp_path) == before


# 5285555 recorded no file, and these did not record tapvid_davis.pkl
UNRECORDED_VIDEOS = [("lbm", "93241f1"), ("lbm", "08b5cf4")]
RESULTS = [(system, "5285555") for system in SETS]
RESULTS += [(it, stored_by(it, "results.tar.xz")[-1]) for it in ("lbm", "stereo", "pi3")]
RESULTS += long_only(*(case for case in all_stored("results.tar.xz") if case not in RESULTS))


@pytest.mark.expensive
@pytest.mark.parametrize("system, version", RESULTS)
def test_folders_of_a_released_version_are_written_again(system, version, start, home, tmp_path):
    stored = RELEASED / version / system
    paths = {"home": tmp_path / "home", "data": shutil.copytree(home / "data", tmp_path / "data")}
    shutil.unpack_archive(stored / "results.tar.xz", paths["home"], filter="data")
    before = {name for name in files_in(paths["home"]) if "/tb/" not in name}
    for command in (stored / "results.txt").read_text().splitlines():
        if (system, version) == ("lbm", "5285555"):  # that version refused its own labels, too
            command = command.removesuffix(" --labels {home}/labels")
        code, output = start(command, **paths)
        if code == 2 and (version == "5285555" or (system, version) in UNRECORDED_VIDEOS):
            assert "--overwrite" in output
            code, output = start(command, "--overwrite", **paths)
        assert code in (0, 1), output
    assert before <= files_in(paths["home"]).keys()
    scenes = {"stereo": 3, "moge": 3, "pi3": 1}.get(system, 0)
    shared = bool(scenes) and version == "93241f1"  # its one file for all scenes stays
    assert len(list(tmp_path.glob("home/out/tb/events*.points"))) == scenes + shared


# ------------------------------------------------------------------------------ nothing lost


# Options that pass the parser, and fail later
WRONG = {
    "lbm/infer.py": "--points {in}/K.txt",
    "stereo/infer.py": "--intrinsics {in}/lbm.yaml",
    "moge/infer.py": "--version v2",
    "pi3/infer.py": "--conditions {in}/train",
    "mvdiff/infer.py": "--bg_color plaid",
    "lbm/tools/data.py convert": "--frames 99",
    "moge/tools/data.py convert": "--distance",
    "pi3/tools/data.py convert": "--stride 99",
    "stereo/tools/data.py convert": "--codec pfm",
}
AGAIN = without(FOLDERS, " pack ")  # that refuses to run again
WATCHERS = []  # of the files that Python opens; an audit hook cannot be removed


def watch(event: str, arguments: tuple) -> None:
    if WATCHERS and event == "open" and arguments[2] & (os.O_WRONLY | os.O_RDWR):
        WATCHERS[0](str(arguments[0]))


@pytest.fixture(scope="module")
def audited():
    sys.addaudithook(watch)


def assert_nothing_lost(before: dict[str, bytes], folder: Path, output: str) -> None:
    after = files_in(folder)
    lost = [name for name in before if after.get(name) != before[name]]
    renewed = [name for name in after.keys() - before.keys() if name.startswith("tb/")]
    assert [name for name in lost if not name.startswith("tb/")] == [], output
    assert len(lost) == len(renewed), output  # event files are named after their time


def set_aside_in(folder: Path) -> dict[str, bytes]:
    """The files that have been set aside, by their former names."""
    files = files_in(folder).items()
    return {re.sub(r"\.set_aside/\d+/", "", name): it for name, it in files if ".set_aside" in name}


@pytest.mark.expensive
@pytest.mark.parametrize("command", in_ci(AGAIN, "--panorama|--dump_g|mp4 --labels"), ids=label)
def test_a_rerun_that_fails_leaves_the_earlier_files(command, start, home, tmp_path, audited):
    out = tmp_path / "out"
    paths = {name: shutil.copytree(home / name, tmp_path / name) for name in ("in", "data")}
    paths["out"] = out
    assert start(command, **paths)[0] in (0, 1)
    before = files_in(out)
    is_infer = "infer.py" in command

    code, output = start(f"{command} {WRONG.get(name_of(command), '--no_such_option')}", **paths)
    assert code in (1, 2), output
    assert_nothing_lost(before, out, output)

    def interrupt(path: str) -> None:
        """Ctrl-C while a result is written. The folder is also looked at as a kill leaves it."""
        if path.startswith(str(out)) and any(Path(it).name in Path(path).name for it in before):
            killed.append(files_in(out))
            raise KeyboardInterrupt

    killed = []
    images = [path for path in tmp_path.glob("[id]*/**/*") if path.suffix in (".png", ".jpg")]
    for image in images:
        image.touch()  # so that `prepare` has work to do
    # Otherwise these skip a source with the same images, and refuse one with other images
    forced = f"{command} --overwrite" if re.search("data.py convert|rgbd", command) else command
    WATCHERS.append(interrupt)
    try:
        code, output = start(forced, **paths)
        assert code == 130, output
    except KeyboardInterrupt:
        assert not is_infer
    finally:
        WATCHERS.clear()
    assert before.items() <= killed[0].items()
    assert_nothing_lost(before, out, output)

    # The last image of each folder, and then all inputs
    last = {path.parent: path for path in sorted(images)}.values()
    for damaged in (last, [*images, tmp_path / "in/0000.mp4"]):
        if COLLAGE in command and damaged is last:  # it succeeds with any other image
            continue
        for path in damaged:
            path.write_bytes(b"damaged")
        code, output = start(command if damaged is last else forced, **paths)
        if damaged is last and not is_infer:  # a set goes on without its damaged samples
            found = files_in(out).items() | set_aside_in(out).items()
            samples = {it for it in before.items() if it[0].endswith((".png", ".jpg", ".npy"))}
            assert samples <= found, output
            before = files_in(out)
        assert_nothing_lost(before, out, output)
    if is_infer or re.search("data.py (convert|prepare)", command):
        assert code in (1, 2), output
    if is_infer or re.search("(lbm|moge|pi3|mvdiff)/tools/data.py convert", command):
        assert "from an earlier run" in output, output
    assert ".written" not in output and not list(out.rglob("*.new"))


# The options of a first and a second command, and the files that the second does not write
FORMATS = {
    f"lbm/infer.py {{in}}/0000.mp4 {SMALL} --grid 2":
        ("--csv", "--no_video", "tracks.csv tracks.mp4"),
    f"stereo/infer.py {{in}}/left/0.png {{in}}/right/0.png {SMALL} --iters 1":
        ("--intrinsics {in}/K.txt", "--format png", "0.pfm 0.ply 0_depth.npy"),
    f"moge/infer.py {{in}}/left/0.png {MOGE}":
        ("--glb", "--no_ply", "0/mesh.glb 0/pointcloud.ply"),
    f"moge/infer.py {{in}}/0000.mp4 {MOGE}":
        ("", "--no_maps", "0000/depth/000000.npy 0000/depth/000001.npy"),
    f"mvdiff/infer.py {{in}}/00000.png {SMALL} --steps 1": ("--mesh", "", "00000/mesh.ply"),
}  # fmt: skip


@pytest.mark.expensive
@pytest.mark.parametrize("command", FORMATS, ids=label)
def test_formats_that_are_not_written_again_are_set_aside(command, start, tmp_path, monkeypatch):
    first, second, stale = FORMATS[command]
    out = tmp_path / "out"
    monkeypatch.setattr("mvdiff.infer.add_mesh", lambda to, _: (to / "mesh.ply").write_text("a"))
    for _ in range(2):
        assert start(f"{command} --out out {first}")[0] == 0
    before = files_in(out)
    assert set_aside_in(out) == {}
    code, output = start(f"{command} --out out {second}")
    assert code == 0 and "out/.set_aside/1" in output and ".written" not in output, output
    assert set_aside_in(out) == {name: before[name] for name in stale.split()}
    assert not files_in(out).keys() & set(stale.split())


@pytest.mark.expensive
@pytest.mark.parametrize("order", one_of([1, -1], 1))
def test_an_image_and_a_video_of_one_name_lose_no_result(order, start, tmp_path):
    contents = set()
    for words in 2 * ["{in}/0000.mp4 --fov_x 50", "{in}/left/0000.png --glb"][::order]:
        assert start(f"moge/infer.py {MOGE} {words} --out out --overwrite")[0] == 0
        found = files_in(tmp_path / "out")
        assert contents <= set(found.values())
        contents = {it for name, it in found.items() if not name.endswith("fov.json")}
        contents -= {it for name, it in found.items() if name.startswith("tb/")}


def test_a_video_that_fails_keeps_its_clips_and_stays_held_out(start, tmp_path):
    for name in "abc":
        write_clip(tmp_path / "clips" / name, 4)
    command = "lbm/tools/data.py convert clips out --frames 2 --val 1"
    start(command)
    before = files_in(tmp_path / "out")
    for name in "ac":
        (tmp_path / "clips" / name / "frames/1.png").write_bytes(b"damaged")
    assert "from an earlier run" in start(command)[1]
    assert files_in(tmp_path / "out") == before
    assert list(load_pickle(tmp_path / "out/tapvid_davis.pkl")) == ["c"]


@pytest.mark.expensive
@pytest.mark.parametrize(
    "command",
    [
        "moge/tools/data.py convert rooms/a out",
        pytest.param("pi3/tools/data.py convert rooms/a out", marks=repetition),
        f"pi3/infer.py rooms/a/color {PI3} --out out",
        pytest.param(f"lbm/infer.py rooms/a/color {SMALL} --grid 2 --out out", marks=repetition),
    ],
    ids=name_of,
)
def test_a_damaged_frame_is_named_and_loses_no_earlier_result(command, start, tmp_path):
    write_rooms(tmp_path / "rooms")
    start(command)
    before = files_in(tmp_path / "out")
    (tmp_path / "rooms/a/color/2.png").write_bytes(b"damaged")
    code, output = start(command)
    assert "2.png" in output and (code or "infer.py" in command), output
    found = files_in(tmp_path / "out").items() | set_aside_in(tmp_path / "out").items()
    of_frame = {it for it in before.items() if re.search(r"/0*2\b", it[0])}
    assert of_frame <= found and (of_frame or "lbm" in command), output


# ------------------------------------------------------------------------------ nothing stale


def data_in(folder: Path) -> dict[str, bytes]:
    files = files_in(folder).items()
    return {name: it for name, it in files if not re.search(r"\.(index|set_aside)/", name)}


def write_clip(folder: Path, count: int) -> None:
    """Its images depend on the folder's name."""
    for number, frame in enumerate(moving(count, 32, 48)):
        write_image(folder / f"frames/{number}.png", frame ^ ord(folder.name[0]) % 8)
    tracks = np.full((count, 4, 2), 10.0)
    names = [f"{number}.png" for number in range(count)]
    np.savez(folder / "tracks.npz", frames=names, tracks=tracks, visible=np.ones((count, 4), bool))


def write_rooms(folder: Path) -> None:
    for room in "ab":
        for number, frame in enumerate(moving(8, 32, 48)):
            write_image(folder / f"{room}/color/{number}.png", frame)
            depth = np.float32(frame[..., 0] / 99 + 1)
            stereo_trees.put(folder / f"{room}/depth/{number}.npy", depth)
            pose = np.eye(4) + 0.1 * number * np.eye(4, k=3)
            pi3_downloads.put(folder / f"{room}/pose/{number}.txt", pi3_downloads.words(pose))
        (folder / room / "intrinsics.txt").write_text("50 50 23.5 15.5\n")


OPTIONS = {
    "lbm/tools/data.py convert {source}/clip {out} --frames 3":
        ["--stride 2", "--val 1", "--stride 3"],
    "lbm/tools/data.py prepare {data}/lbm/movi_f --out {out}": ["", "--quality 90", ""],
    "moge/tools/data.py convert {source}/rooms {out}": ["", "--stride 2 --val 2", "--stride 3"],
    "pi3/tools/data.py convert {source}/rooms {out}": ["", "--stride 2 --val 1", "--stride 3"],
    "pi3/tools/data.py convert {source}/rooms/a {out}": ["--val 1", "--stride 2"],
    "stereo/tools/data.py convert {data}/stereo/train {out}": ["", "--val 1", ""],
    "mvdiff/tools/data.py prepare {data}/mvdiff --out {out}": ["--resolution 16", "--resolution 8"],
}  # fmt: skip


@pytest.mark.expensive
@pytest.mark.parametrize("command", OPTIONS, ids=name_of)
def test_a_data_set_does_not_depend_on_what_was_there(command, start, tmp_path):
    write_clip(tmp_path / "clip", 12)
    write_rooms(tmp_path / "rooms")
    for number, options in enumerate(OPTIONS[command]):
        for out in (tmp_path / "again", tmp_path / str(number)):
            code, output = start(f"{command} {options}", source=tmp_path, out=out)
            assert code in (0, 1), output
        assert data_in(tmp_path / "again") == data_in(out) != {}
        folders = [{it.name for it in root.glob("[!.]*/*")} for root in (tmp_path / "again", out)]
        assert folders[0] == folders[1]


@pytest.mark.expensive
@pytest.mark.parametrize("command", without(OPTIONS, "rooms/a"), ids=name_of)
def test_a_second_source_with_the_same_names_is_refused(command, start, home, tmp_path):
    for source in (tmp_path / "one", tmp_path / "two"):
        shutil.copytree(home / "data", source)
        write_clip(source / "clip", 12)
        write_rooms(source / "rooms")
        for image in source.rglob("*.[pj][np]g") if source.name == "two" else ():
            if re.search("frames|color|rgb", str(image.relative_to(source))):
                pixels = cv2.imread(str(image), cv2.IMREAD_UNCHANGED)
                pixels[..., :3] ^= 1
                cv2.imwrite(str(image), pixels)
        before = files_in(tmp_path / "out")
        code, output = start(command, source=source, data=source, out=tmp_path / "out")
    assert code == 2 and str(tmp_path / "two") in output and "--overwrite" in output, output
    assert files_in(tmp_path / "out") == before


def test_no_video_is_both_trained_on_and_held_out(start, tmp_path):
    for name, options in {"a": "", "b": "--val 1", "c": ""}.items():
        write_clip(tmp_path / name, 6)
        start(f"lbm/tools/data.py convert {name} out --frames 2 {options}")
        held_out = list(load_pickle(tmp_path / "out/tapvid_davis.pkl"))
        assert held_out == (["a"] if name == "a" else ["b_end"])
    assert {path.name[0] for path in (tmp_path / "out/kubric").iterdir()} == set("abc")


def test_prepare_follows_the_originals_and_keeps_the_only_copy(start, tmp_path):
    write_clip(tmp_path / "clip", 2)
    start("lbm/tools/data.py convert clip out --frames 2")
    folder = tmp_path / "out/kubric/clip_0000"
    prepare = "lbm/tools/data.py prepare out/kubric"
    assert start(prepare)[0] == 0
    np.save(
        folder / "clip_0000.npy", {"coords": np.full((4, 2, 2), 7), "visibility": np.zeros((4, 2))}
    )
    write_image(folder / "frames/001.png", np.full((32, 48, 3), 9, np.uint8))
    assert start(prepare)[0] == 0
    assert load_tracks(folder)[0].mean() == 7 and load_frames(folder, 2)[1].mean() == 9
    shutil.rmtree(folder / "frames")
    (folder / "clip_0000.npy").unlink()
    before = files_in(folder)
    del before[".prepared.json"]  # which lists the originals
    for options in ("", "--quality 90 --overwrite"):
        assert start(f"{prepare} {options}")[0] == 0
        assert before.items() <= files_in(folder).items()


def test_frames_that_prepare_did_not_write_are_set_aside_with_their_clip(start, tmp_path):
    write_clip(tmp_path / "clip", 2)
    command = "lbm/tools/data.py convert clip out --frames 2"
    start(command)
    folder = tmp_path / "out/kubric/clip_0000"
    np.save(folder / "frames.npy", np.full((2, 32, 48, 3), 7, np.uint8))
    assert start(command, "--overwrite")[0] in (0, 1)
    assert np.array_equal(load_frames(folder, 2)[1], read_image(tmp_path / "clip/frames/1.png"))
    assert np.load(tmp_path / "out/kubric/.set_aside/1/clip_0000/frames.npy").mean() == 7


def test_a_curated_index_stays(start, home, tmp_path):
    root = shutil.copytree(home / "data/moge", tmp_path / "set")
    index = root / ".index.txt"
    index.write_text("train/0001\n")
    code, output = start("moge/tools/data.py index set")
    assert code == 2 and "--overwrite" in output and index.read_text() == "train/0001\n"
    assert start("moge/tools/data.py index set --overwrite")[0] == 0
    shutil.copytree(root / "train/0000", root / "train/0002")  # with the times of the original
    assert start("moge/tools/data.py index set")[0] == 0 and len(index.read_text().split()) == 3


@pytest.mark.expensive
def test_check_writes_into_its_data_set_again(start, home, tmp_path):
    shutil.copytree(home / "data/stereo/train", tmp_path / "set")
    check = "stereo/tools/data.py check set --out set/look.png --exclude set/bad.txt --workers 1"
    score = f"stereo/eval.py --data set {SMALL} --iters 1 --no_check --out set/a.json"
    for _ in range(2):
        assert start(check)[0] in (0, 1) and start(score)[0] == 0
    assert read_image(tmp_path / "set/look.png").any()


@pytest.mark.expensive
def test_an_export_does_not_hide_a_run(start, tmp_path):
    shutil.unpack_archive(RELEASED / "5285555/pi3/stored.tar.xz", tmp_path, filter="data")
    assert start("pi3/tools/convert.py -i run -o run/model.safetensors")[0] == 0
    (tmp_path / "run/model.safetensors").write_bytes(b"not read")
    assert start("pi3/tools/convert.py -i run -o again.safetensors")[0] == 0
    shutil.unpack_archive(
        RELEASED / "5285555/mvdiff/stored.tar.xz", tmp_path / "mvdiff", filter="data"
    )
    code, output = start("mvdiff/tools/convert.py -i small -o mvdiff/run")
    assert code == 2 and "contains a run's checkpoints" in output


@pytest.mark.expensive
def test_old_views_and_meshes_go(start, tmp_path):
    command = f"mvdiff/infer.py {{in}}/00000.png {SMALL} --steps 1 --out out"
    with pytest.MonkeyPatch.context() as patch:
        mesh = lambda folder, _: (folder / "mesh.ply").write_text("of the first views")
        patch.setattr("mvdiff.infer.add_mesh", mesh)
        assert start(command, "--mesh")[0] == 0 and (tmp_path / "out/00000/mesh.ply").exists()
        colours = lambda batch: torch.zeros(1, 1, 6, *batch["condition"].shape[1:])
        patch.setattr("mvdiff.infer.sampler", lambda *_: colours)  # of a model of one domain
        assert start(command, "--domain", "color")[0] == 0
    kinds = {name.partition("_")[0] for name in files_in(tmp_path / "out/00000")}
    assert kinds == {"rgb", "grid.png"}
