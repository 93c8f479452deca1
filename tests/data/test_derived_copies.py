"""Derived copies know their source: prepared sets, latents, packs and `--labels`."""

import shlex
import shutil
from pathlib import Path

import numpy as np
import pytest
from PIL import Image
from repetitions import one_of
from runs import ROOT, run, script

from common.files import copies
from common.files import disk
from common.files import packed
from common.tools import commands
from common.files import storage
from common.files.disk import image_id
from common.images import write_image
from lbm.formats.prepared import first_images as first_frames
from lbm.readers import list_sequences, load_frames, load_tracks
from mvdiff import train
from mvdiff.dataset import MultiViewDataset, open_data
from mvdiff.formats.sources import check_cache, first_images
from mvdiff.nets.camera import AZIMUTHS
from mvdiff.weights import load_frozen, weights_folders

LBM, MVDIFF = "lbm/tools/data.py", "mvdiff/tools/data.py"
OPTIONS = ["--init", ROOT / "mvdiff/tiny", "--resolution=16", "--amp=off", "--bg_color=white"]
OPTIONS += ["val.objects=0", "val.train_objects=0", "data.check=false"]


def noise(seed: int, channels: int = 3) -> np.ndarray:
    return np.random.default_rng(seed).integers(0, 256, (16, 16, channels), np.uint8)


def write_tracks(folder: Path, value: float) -> None:
    tracks = {"coords": np.full((4, 2, 2), value, "f4"), "visibility": np.zeros((4, 2), bool)}
    np.save(folder / f"{folder.name}.npy", tracks)


def write_clips(root: Path, names: str) -> Path:
    for name in names:
        for t in range(2):
            write_image(root / name / f"frames/{t:03d}.png", noise(2 * ord(name) + t))
        write_tracks(root / name, 8)
    return root


def write_objects(root: Path, names: str, seed: int = 0) -> Path:
    for name in names:
        (root / name).mkdir(parents=True, exist_ok=True)
        image = Image.fromarray(noise(ord(name) + seed, 4))
        for view in AZIMUTHS:
            for kind in ("rgb", "normals"):
                image.save(root / name / f"{kind}_000_{view}.png")
    return root


def said(open_data, *arguments) -> str:
    """What a new process prints about copies when it opens a data set."""
    copies.checked.clear()
    copies.printed.clear()
    packed.PACKED.clear()
    open_data(*arguments)
    return "\n".join(copies.printed)


def paste(warning: str) -> str:
    return script(*shlex.split(warning.rpartition(": python ")[2]))


def open_cached(root: Path | None, cache: Path, *more: str) -> MultiViewDataset:
    words = [*OPTIONS, "--data.cache", cache, *(["--data", root] if root else []), *more]
    cfg = train.parse(list(map(str, words)))
    return open_data(cfg, load_frozen(weights_folders(cfg)))[0]


@pytest.fixture
def home(tmp_path):
    """A folder whose name needs quoting."""
    yield tmp_path / "it's week 2"
    packed.PACKED.clear()


# ------------------------------------------------------------------------------ lbm


@pytest.mark.parametrize("out", ["clips", "prepared"])
def test_changed_clips_get_a_command_that_renews_them(home, out):
    root, out = write_clips(home / "clips", "ab"), home / out
    script(LBM, "prepare", root, "--out", out, "--quality", 90)
    assert said(list_sequences, out) == ""
    write_tracks(root / "a", 7)  # of the same size
    write_image(root / "b/frames/001.png", np.full((16, 16, 3), 9, np.uint8))
    warning = said(list_sequences, out)
    assert "WARNING" in warning and "2 files changed (such as a/a.npy)" in warning
    assert "WARNING" not in paste(warning)
    assert load_tracks(out / "a")[0].mean() == 7 and load_frames(out / "b", 2)[1].mean() == 9
    assert (out / "a/frames.jpg.npz").exists() and said(list_sequences, out) == ""


@pytest.mark.expensive
@pytest.mark.parametrize("ranks", [0, pytest.param(2, marks=pytest.mark.slow)])
def test_the_warning_is_in_the_log_once(home, ranks):
    root = write_clips(home / "clips", "ab")
    script(LBM, "prepare", root)
    write_tracks(root / "a", 7)
    words = "--config lbm/configs/tiny.yaml --val null --max_steps 1 --workers 0 --vis_every 0"
    words += " data.frames=2 data.check=false data.augment=false"
    words = ["lbm/train.py", *words.split(), "--data", root, "--workspace", home / "run"]
    output = run(*words, ranks=ranks) if ranks else script(*words)
    assert output.count("outdated copies") == 1
    assert (home / "run/log.txt").read_text().count("outdated copies") == 1


def test_in_place_originals_may_be_added_and_deleted(home):
    root = write_clips(home / "clips", "ab")
    script(LBM, "prepare", root)
    first = image_id(root / "a/frames/000.png")
    write_clips(root, "c")
    shutil.rmtree(root / "a/frames")
    assert said(list_sequences, root) == ""
    assert list(first_frames(root, "ac")) == [first, root / "c/frames/000.png"]
    script(LBM, "prepare", root)
    assert list(first_frames(root, "ac")) == [first, image_id(root / "c/frames/000.png")]


def test_a_deleted_copy_is_not_outdated(home):
    root = write_clips(home / "clips", "ab")
    script(LBM, "prepare", root)
    for name in ("a.npz", "frames.npy"):  # as `convert` does when it replaces a clip
        (root / "a" / name).unlink()
    write_tracks(root / "a", 7)
    assert said(list_sequences, root) == ""


def test_a_removed_clip_is_reported_and_its_copy_stays(home):
    root, out = write_clips(home / "clips", "ab"), home / "prepared"
    script(LBM, "prepare", root, "--out", out)
    shutil.rmtree(root / "a")
    write_clips(root, "c")
    warning = said(list_sequences, out)
    assert "3 files added" in warning and "3 files removed" in warning
    assert f"unless you delete them: {out / 'a'}" in paste(warning)
    assert list(list_sequences(out)) == ["a", "b", "c"]


def test_a_clip_that_cannot_be_renewed_stays_outdated(home):
    root = write_clips(home / "clips", "ab")
    script(LBM, "prepare", root)
    (root / "a/frames/001.png").write_bytes(b"damaged")
    script(LBM, "prepare", root, code=1)
    assert "a/frames/001.png changed" in said(list_sequences, root)


def test_each_source_of_one_folder_is_followed(home):
    for name in "ab":
        script(LBM, "prepare", write_clips(home / name, name), "--out", home / "prepared")
    write_tracks(home / "a/a", 7)
    paste(said(list_sequences, home / "prepared"))
    assert load_tracks(home / "prepared/a")[0].mean() == 7


# ------------------------------------------------------------------------------ the check


@pytest.fixture
def prepared(home):
    script(LBM, "prepare", write_clips(home / "clips", "ab"), "--out", home / "prepared")
    return home / "prepared"


def test_files_are_read_only_once_and_only_if_their_time_differs(home, prepared, monkeypatch):
    read = []
    checksum = disk.checksum
    monkeypatch.setattr(disk, "checksum", lambda path: read.append(path) or checksum(path))
    assert said(list_sequences, prepared) == "" and read == []
    other = shutil.copytree(home, home.with_name("other"), copy_function=shutil.copyfile)
    for _ in range(2):
        assert said(list_sequences, other / "prepared") == "" and len(read) == 6
    write_tracks(other / "clips/a", 7)
    assert f"copy of {other / 'clips'}: a/a.npy changed" in said(list_sequences, other / "prepared")
    assert said(list_sequences, prepared) == ""


def test_a_copy_needs_neither_its_source_nor_a_record(home, prepared):
    shutil.rmtree(prepared / ".written/copy")  # as earlier versions left it
    (prepared / ".image_ids.json").unlink()
    assert said(list_sequences, prepared) == "" and list(first_frames(prepared, "a")) == [None]
    script(LBM, "prepare", home / "clips", "--out", prepared)
    assert list(first_frames(prepared, "a")) == [image_id(home / "clips/a/frames/000.png")]
    shutil.rmtree(home / "clips")
    assert said(list_sequences, prepared) == ""


@pytest.mark.parametrize("content", ["{", "[]", '{"sources": [{}]}', '{"sources": 1}'])
def test_a_damaged_record_warns_and_is_replaced(home, prepared, content):
    (prepared / ".written/copy/sources.json").write_text(content)
    assert "WARNING: cannot check whether" in said(list_sequences, prepared)
    script(LBM, "prepare", home / "clips", "--out", prepared)
    assert said(list_sequences, prepared) == ""


@pytest.mark.parametrize("content", ["{", "[]", '{"a": "b"}'])
def test_damaged_image_ids_warn(prepared, content, capsys):
    (prepared / ".image_ids.json").write_text(content)
    assert list(first_frames(prepared, "a")) == [None]
    assert "cannot tell which images it was made from" in capsys.readouterr().out


def test_a_record_that_cannot_be_written_warns(home, prepared):
    shutil.rmtree(prepared / ".written/copy")
    (prepared / ".written/copy").touch()
    assert "cannot record its source" in script(LBM, "prepare", home / "clips", "--out", prepared)


def test_large_sources_are_skipped_with_a_line(home, prepared, monkeypatch):
    monkeypatch.setattr(copies, "MAX_FILES", 5)
    assert said(list_sequences, prepared).endswith("which has more than 5 files")
    script(LBM, "prepare", home / "clips", "--out", prepared)
    monkeypatch.setattr(copies, "_stamps", None)  # the source is not even listed
    assert said(list_sequences, prepared).endswith("which has more than 5 files")


@pytest.mark.parametrize("tool", [LBM, MVDIFF])
def test_prepare_accepts_a_renamed_source_but_no_other(home, tool):
    write = write_clips if tool == LBM else write_objects
    options = ["--out", home / "prepared", *["--resolution", 16] * (tool == MVDIFF)]
    script(tool, "prepare", write(home / "old", "a"), *options)
    (home / "old").rename(home / "new")
    script(tool, "prepare", home / "new", *options)
    shutil.rmtree(home / "new")
    other = write(home / "other", "a")
    for image in other.rglob("*.png"):
        write_image(image, noise(0, 4))
    assert "was made from" in script(tool, "prepare", other, *options, code=2)


# ------------------------------------------------------------------------------ packs


def test_a_pack_follows_its_source_and_the_source_of_that(home, prepared):
    script(LBM, "pack", prepared, home / "pack")
    assert said(list_sequences, home / "pack") == ""
    assert str(home) not in (home / "pack/shards.json").read_text()
    assert list(first_frames(home / "pack", "a")) == [image_id(home / "clips/a/frames/000.png")]
    write_tracks(home / "clips/a", 7)
    paste(said(list_sequences, home / "pack"))
    warning = said(list_sequences, home / "pack")
    assert "a/a.npz changed. Create a new copy" in warning
    paste(warning)
    assert said(list_sequences, home / "pack_2") == ""
    assert load_tracks(home / "pack_2/a")[0].mean() == 7


def test_a_moved_pack_is_not_compared_with_its_new_neighbours(home):
    root = write_clips(home / "clips", "a")
    commands.pack(root, root / "pack")
    node = write_clips(home / "node", "z")
    assert said(list_sequences, (root / "pack").rename(node / "pack")) == ""


@pytest.mark.parametrize("version", ["new", "0.14"])
def test_jobs_that_copy_a_pack_with_its_source_do_not_read_the_source(home, version, monkeypatch):
    root = write_clips(home / "store/clips", "ab")
    with monkeypatch.context() as patch:
        for module in (copies, disk) if version == "0.14" else ():  # it recorded inodes
            patch.setattr(module, "stamp", lambda path, *_, real=module.stamp, **__: real(path))
        commands.pack(root, home / "store/pack")
    read = []
    checksum = disk.checksum
    monkeypatch.setattr(disk, "checksum", lambda path: read.append(path) or checksum(path))
    assert said(list_sequences, home / "store/pack") == "" and read == []
    for _ in range(3):
        shutil.rmtree(home / "node", ignore_errors=True)
        node = shutil.copytree(home / "store", home / "node")
        assert said(list_sequences, node / "pack") == ""
        assert len(read) == (6 if version == "0.14" else 0)
    write_tracks(node / "clips/a", 7)
    assert "a/a.npy changed" in said(list_sequences, node / "pack")


@pytest.mark.parametrize("change", ["name", "content"])
def test_a_pack_of_equal_size_is_another_version(home, change, monkeypatch):
    monkeypatch.setattr(copies, "MAX_FILES", 0)
    root = write_clips(home / "clips", "a")
    commands.pack(root, home / "pack")
    before = packed.Packed(home / "pack").version
    if change == "name":
        (root / "a").rename(root / "b")
    else:
        write_tracks(root / "a", 7)
    shutil.rmtree(home / "pack")
    commands.pack(root, home / "pack")
    assert packed.Packed(home / "pack").version != before


# ------------------------------------------------------------------------------ mvdiff


def test_prepared_objects_follow_their_renderings(home):
    root, out = write_objects(home / "objects", "ab"), home / "prepared"
    script(MVDIFF, "prepare", root, "--out", out, "--resolution", 16, "--num_views", 4)
    shutil.rmtree(root / "a")
    write_objects(root, "bc", seed=100)
    paste(said(storage.open_root, out))
    assert said(storage.open_root, out) == ""
    dataset = MultiViewDataset(str(out), resolution=16, num_views=4)
    ids = [image_id(root / name / "rgb_000_front.png") for name in "bc"]
    assert list(dataset.names) == ["b", "c"] and list(first_images(dataset.source, "bc")) == ids


def test_prepared_objects_whose_renderings_are_gone_are_set_aside(home):
    root, out = write_objects(home / "objects", "abcd"), home / "prepared"
    words = [MVDIFF, "prepare", root, "--out", out, "--resolution", 16, "--num_views", 4]
    script(*words)
    content = (out / "a.npy").read_bytes()
    shutil.rmtree(root / "a")
    assert script(*words).count(str(out / ".set_aside/1")) == 1
    assert ".set_aside" not in script(*words)
    shutil.rmtree(root / "b")
    assert ".set_aside" not in script(*words, "--overwrite")
    (kept,) = out.glob(".set_aside/*/*")
    assert kept.name == "a.npy" and kept.read_bytes() == content
    assert list(MultiViewDataset(str(out), resolution=16, num_views=4).names) == ["c", "d"]


@pytest.mark.expensive
def test_latents_follow_their_objects_from_any_directory(home):
    root, cache = write_objects(home / "objects", "ab"), home / "latents"
    (home / "options.yaml").write_text("seed: 3\n")
    words = ["cache", "latents", "--config", "options.yaml", *OPTIONS, "data.root=objects"]
    script(ROOT / MVDIFF, *words, cwd=home)
    assert said(open_cached, root, cache) == ""
    shutil.rmtree(root / "a")
    write_objects(root, "c")
    moved = root.rename(home / "moved")
    assert "entries: 1 written, 1 kept" in paste(said(open_cached, moved, cache))
    assert said(open_cached, moved, cache) == ""
    dataset = open_cached(moved, cache)
    ids = [image_id(moved / name / "rgb_000_front.png") for name in "bc"]
    assert list(dataset.names) == ["b", "c"] and list(first_images(dataset.cache, "bc")) == ids


@pytest.mark.expensive
def test_latents_of_other_objects_are_refused_only_on_proof(home, monkeypatch):
    chairs, cache = write_objects(home / "chairs", "ab"), home / "latents"
    script(MVDIFF, "cache", cache, *OPTIONS, "--data", chairs)
    script(MVDIFF, "pack", cache, home / "pack")
    script(MVDIFF, "prepare", chairs, "--out", home / "prepared", "--resolution", 16)
    lamps = write_objects(home / "lamps", "xy")
    namesakes = write_objects(home / "namesakes", "ab", seed=100)
    shutil.copytree(chairs / "b", home / "renamed/z")
    monkeypatch.chdir(home)
    shutil.copytree(lamps, "data/mvdiff")  # the default of data.root
    for place in (cache, home / "pack"):
        for root in (chairs, home / "prepared", home / "nowhere", None):
            assert said(open_cached, root, place) == ""
        open_cached(home / "renamed", place)
        for root in (lamps, namesakes):
            with pytest.raises(ValueError, match="was made from different objects than"):
                open_cached(root, place)

    cached = open_cached(chairs, cache)
    assert "chairs, not mine.py:Lamps" in said(check_cache, cached.cache, "mine.py:Lamps", "ab")

    (key,) = cache.iterdir()
    shutil.rmtree(key / ".written")  # as earlier versions left it
    (key / ".image_ids.json").unlink()
    assert said(open_cached, chairs, cache) == ""
    assert "judging by their names" in said(open_cached, lamps, cache)


# ------------------------------------------------------------------------------ labels

LABELS = {
    "lbm": "{0}/left --grid 2 --no_video",
    "moge": "{0}/left --num_tokens 16 --fov_x 60",
    "stereo": "{0}/left {0}/right --iters 1 --scale 1",
}


@pytest.mark.expensive
@pytest.mark.parametrize("system", one_of(LABELS, "moge"))
def test_labels_of_other_images_with_the_same_names_are_refused(tmp_path, system):
    def label(name: str, code: int = 0) -> str:
        words = [*LABELS[system].format(tmp_path / name).split(), "--checkpoint", "small"]
        words += ["--out", tmp_path / "out", "--labels", tmp_path / "labels"]
        return script(f"{system}/infer.py", *words, code=code)

    def labels() -> dict[Path, bytes]:
        return {it: it.read_bytes() for it in (tmp_path / "labels").rglob("*") if it.is_file()}

    for seed, name in enumerate(["week1", "week2"]):
        for file in ("left/0.png", "left/1.png", "right/0.png", "right/1.png"):
            write_image(tmp_path / name / file, np.tile(noise(seed), (2, 4, 1)))
    label("week1")
    shutil.copytree(tmp_path / "week1", tmp_path / "copy")
    label("copy")
    shutil.rmtree(tmp_path / "copy")
    before = labels()
    assert "was made from" in label("week2", code=2)
    assert labels() == before
