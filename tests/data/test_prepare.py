"""Prepared sets, latents and packs. A copy that is used beside its originals never gives stale
data. Any other is a snapshot.
"""

import os
import shutil
from pathlib import Path

import numpy as np
import pytest
from PIL import Image
from runs import ROOT, script

from common.files import packed, storage
from common.files.disk import image_id
from common.images import write_image
from common.tools import commands
from lbm.prepared import frame_lister
from lbm.readers import list_sequences, load_frames, load_tracks
from mvdiff import train
from mvdiff.cache import first_images
from mvdiff.dataset import MultiViewDataset, open_data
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


def values_in(root: Path) -> tuple[float, float]:
    """What `change` changes: the tracks of a, and the second frame of b."""
    return load_tracks(root / "a")[0].mean(), load_frames(root / "b", 2)[1].mean()


def change(root: Path) -> None:
    """With an old time, as from unzip or rsync -t."""
    write_tracks(root / "a", 7)  # of the same size
    write_image(root / "b/frames/001.png", np.full((16, 16, 3), 9, np.uint8))
    for name in ("a/a.npy", "b/frames/001.png"):
        os.utime(root / name, (1e9, 1e9))


@pytest.mark.parametrize("out", ["clips", "prepared"])
def test_changed_clips_are_read_in_place_and_prepared_again(home, out):
    root, out = write_clips(home / "clips", "ab"), home / out
    words = LBM, "prepare", root, "--out", out, "--quality", 90
    script(*words)
    before = values_in(out)
    change(root)
    assert values_in(out) == ((7, 9) if out == root else before)
    script(*words)
    for name in "ab":
        shutil.rmtree(root / name / "frames")
        (root / name / f"{name}.npy").unlink()
    assert values_in(out) == (7, 9) and (out / "a/frames.jpg.npz").exists()


def test_copies_in_place_are_still_read_after_cp(home):
    script(LBM, "prepare", write_clips(home / "clips", "ab"), "--quality", 50)
    lossy = load_frames(home / "clips/b", 2)
    other = shutil.copytree(home / "clips", home / "other", copy_function=shutil.copyfile)
    assert np.array_equal(load_frames(other / "b", 2), lossy)
    assert not np.array_equal(load_frames(other / "b", 2, original=True), lossy)
    change(other)
    assert values_in(other) == (7, 9)


def test_a_copy_that_is_deleted_or_cannot_be_renewed_gives_way_to_its_originals(home):
    root = write_clips(home / "clips", "ab")
    script(LBM, "prepare", root)
    before = values_in(root)
    for name in ("a/a.npz", "b/frames.npy"):
        (root / name).unlink()
    assert values_in(root) == before
    (root / "a/frames/001.png").write_bytes(b"damaged")
    script(LBM, "prepare", root, code=1)
    with pytest.raises(ValueError, match=r"001\.png"):
        load_frames(root / "a", 2)


def test_in_place_originals_may_be_added_and_deleted(home):
    root = write_clips(home / "clips", "ab")
    script(LBM, "prepare", root)
    first = image_id(root / "a/frames/000.png")
    write_clips(root, "c")
    shutil.rmtree(root / "a/frames")
    assert list(list_sequences(root)) == ["a", "b", "c"] and len(load_frames(root / "a", 2)) == 2
    assert [frame_lister(root)(name)[0] for name in "ac"] == [first, root / "c/frames/000.png"]
    script(LBM, "prepare", root)
    assert [frame_lister(root)(name)[0] for name in "ac"] == [first, root / "c/frames/000.png"]


def test_each_source_of_one_folder_is_renewed_alone(home):
    for name in "ab":
        script(LBM, "prepare", write_clips(home / name, name), "--out", home / "prepared")
    write_tracks(home / "a/a", 7)
    script(LBM, "prepare", home / "a", "--out", home / "prepared")
    assert [load_tracks(home / "prepared" / name)[0].mean() for name in "ab"] == [7, 8]


# ------------------------------------------------------------------------------ snapshots


@pytest.fixture
def prepared(home):
    script(LBM, "prepare", write_clips(home / "clips", "ab"), "--out", home / "prepared")
    return home / "prepared"


def test_a_removed_clip_is_reported_and_its_copy_stays(home, prepared):
    shutil.rmtree(home / "clips/a")
    root = write_clips(home / "clips", "c")
    assert str(prepared / "a") in script(LBM, "prepare", root, "--out", prepared)
    assert list(list_sequences(prepared)) == ["a", "b", "c"]


def test_a_copy_needs_neither_its_source_nor_its_image_ids(home, prepared):
    before = values_in(home / "clips")
    (prepared / ".image_ids.json").unlink()  # as earlier versions left it
    assert frame_lister(prepared)("a") == [None]
    script(LBM, "prepare", home / "clips", "--out", prepared)
    assert frame_lister(prepared)("a") == list(map(image_id, sorted(home.glob("clips/a/frames/*"))))
    shutil.rmtree(home / "clips")
    assert list(list_sequences(prepared)) == ["a", "b"] and values_in(prepared) == before


@pytest.mark.parametrize("content", ["{", "[]", '{"a": "b"}'])
def test_damaged_image_ids_warn(prepared, content, capsys):
    (prepared / ".image_ids.json").write_text(content)
    assert frame_lister(prepared)("a") == [None]
    assert str(prepared) in capsys.readouterr().out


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


def test_a_pack_is_a_snapshot_that_knows_its_images(home, prepared):
    before = values_in(prepared)
    script(LBM, "pack", prepared, home / "pack")
    assert str(home) not in (home / "pack/shards.json").read_text()
    ids = list(map(image_id, sorted(home.glob("clips/a/frames/*"))))
    change(home / "clips")
    pack = storage.open_root(home / "pack")
    assert frame_lister(pack)("a") == ids
    assert values_in(pack) == before


def test_an_outdated_copy_in_place_is_not_packed(home):
    root = write_clips(home / "clips", "ab")
    script(LBM, "prepare", root)
    change(root)
    assert str(root / "a") in script(LBM, "pack", root, home / "pack", code=2)
    script(LBM, "prepare", root)
    script(LBM, "pack", root, home / "pack")
    assert values_in(storage.open_root(home / "pack")) == (7, 9)


@pytest.mark.parametrize("changed", ["name", "content"])
def test_a_pack_of_equal_size_is_another_version(home, changed):
    root = write_clips(home / "clips", "a")
    commands.pack(root, home / "pack")
    before = packed.Packed(home / "pack").version
    if changed == "name":
        (root / "a").rename(root / "b")
    else:
        write_tracks(root / "a", 7)
    shutil.rmtree(home / "pack")
    commands.pack(root, home / "pack")
    assert packed.Packed(home / "pack").version != before


# ------------------------------------------------------------------------------ mvdiff


def test_changed_renderings_are_prepared_again_and_removed_ones_are_set_aside(home):
    root, out = write_objects(home / "objects", "abc"), home / "prepared"
    words = [MVDIFF, "prepare", root, "--out", out, "--resolution", 16, "--num_views", 4]
    script(*words)
    content = (out / "a.npy").read_bytes()
    shutil.rmtree(root / "a")
    write_objects(root, "cd", seed=100)
    assert script(*words).count(str(out / ".set_aside/1")) == 1
    dataset = MultiViewDataset(str(out), resolution=16, num_views=4)
    ids = [image_id(root / name / "rgb_000_front.png") for name in "bcd"]
    assert list(dataset.names) == [*"bcd"] and list(first_images(dataset.source, "bcd")) == ids

    assert ".set_aside" not in script(*words)
    shutil.rmtree(root / "b")
    assert str(out / ".set_aside/2") in script(*words, "--overwrite")
    kept = sorted(out.glob(".set_aside/*/*"))
    assert [it.name for it in kept] == ["a.npy", "b.npy"] and kept[0].read_bytes() == content
    assert list(MultiViewDataset(str(out), resolution=16, num_views=4).names) == ["c", "d"]


@pytest.mark.expensive
def test_latents_of_changed_objects_are_refused_until_they_are_renewed(home):
    root, cache = write_objects(home / "objects", "ab"), home / "latents"
    (home / "options.yaml").write_text("seed: 3\n")
    words = ["cache", "latents", "--config", "options.yaml", *OPTIONS]
    script(ROOT / MVDIFF, *words, "data.root=objects", cwd=home)
    moved = shutil.copytree(root, home / "moved", copy_function=shutil.copyfile)
    assert list(open_cached(moved, cache).names) == ["a", "b"]
    write_objects(moved, "a", seed=100)
    with pytest.raises(ValueError, match=r"moved: a\b"):
        open_cached(moved, cache)
    assert "1 written, 1 kept" in script(ROOT / MVDIFF, *words, "data.root=moved", cwd=home)
    dataset = open_cached(moved, cache)
    ids = [image_id(moved / name / "rgb_000_front.png") for name in "ab"]
    assert list(dataset.names) == ["a", "b"] and list(first_images(dataset.cache, "ab")) == ids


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
            assert list(open_cached(root, place).names) == ["a", "b"]
        for root in (lamps, namesakes, home / "renamed"):
            with pytest.raises(ValueError, match=root.name):
                open_cached(root, place)

    (key,) = cache.iterdir()
    (key / ".image_ids.json").unlink()  # as earlier versions left it
    assert list(open_cached(chairs, cache).names) == ["a", "b"]
    for root in (lamps, namesakes):
        with pytest.raises(ValueError, match=root.name):
            open_cached(root, cache)
