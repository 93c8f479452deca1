"""A cache beside the objects that it was made from: it never gives an object's former views."""

import os
import pickle
import shutil

import numpy as np
import pytest
from PIL import Image
from runs import ROOT, call
from test_mvdiff_data import write_object

from mvdiff import cache as caches
from mvdiff import train
from mvdiff.dataset import MultiViewDataset, open_data
from mvdiff.tools import data as tools
from mvdiff.weights import PARTS, TINY, load_frozen

pytestmark = pytest.mark.expensive

NAMES = ["aaa0", "bbb1", "ccc2"]
OPTIONS = [f"--init={ROOT}/mvdiff/tiny", "--resolution=16", "--amp=off", "--bg_color=white"]
OPTIONS += ["--val.objects=0", "--val.train_objects=0", "--data.check=false"]


def write_cache(root, cache) -> None:
    assert call(tools.main, "cache", cache, f"--data={root}", *OPTIONS) == 0


def prepare(root, out):
    assert call(tools.main, "prepare", root, "--out", out, "--resolution", 16) == 0
    return out


def opened(root, cache) -> MultiViewDataset:
    cfg = train.parse([f"--data={root}", f"--data.cache={cache}", "--pred_type=joint", *OPTIONS])
    return open_data(cfg, load_frozen(dict.fromkeys(PARTS, TINY)))[0]


def latents(dataset: MultiViewDataset, names=NAMES) -> np.ndarray:
    return np.stack([dataset.load(name, np.random.default_rng(0))["mean"] for name in names])


def correct_normals(root, name: str) -> None:
    """Changes one view, and gives the file its former time."""
    file = root / name[:3] / name / "normals_000_left.png"
    before = file.stat()
    Image.fromarray(255 - np.asarray(Image.open(file))).save(file)
    os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))


def as_in_0_22(cache, read: str) -> None:
    """An entry had only the hash of its files, whose names were in a record of the cache."""
    for path in cache.glob("*/*.npz"):
        arrays = dict(np.load(path))
        np.savez(path, **arrays | {"files": arrays["files"][1:2]})
    (path.parent / ".written/copy").mkdir(parents=True)
    record = f'{{"sources": [{{"files": {{"{read}": [1, 2, 3]}}}}]}}'
    (path.parent / ".written/copy/sources.json").write_text(record)


@pytest.fixture
def root(tmp_path):
    for name in NAMES:
        write_object(tmp_path / "renders", name)
    return tmp_path / "renders"


@pytest.fixture(params=["today", "0.22"])
def cache(request, root, tmp_path):
    write_cache(root, tmp_path / "cache")
    if request.param == "0.22":
        as_in_0_22(tmp_path / "cache", "aaa/aaa0/rgb_000_front.png")
    return tmp_path / "cache"


def test_a_changed_object_is_refused_until_it_is_encoded_again(root, cache, tmp_path, capfd):
    before = latents(opened(root, cache))
    correct_normals(root, "bbb1")
    assert call(tools.main, "pack", cache, tmp_path / "packed") == 0
    for place in (cache, tmp_path / "packed"):
        with pytest.raises(ValueError, match="bbb1"):
            opened(root, place)
    write_cache(root, cache)
    assert "1 written, 2 kept" in capfd.readouterr().out
    is_same = (latents(opened(root, cache)) == before).reshape(3, -1).all(1)
    assert is_same.tolist() == [True, False, True]


def test_an_object_that_the_start_did_not_compare_is_refused_when_read(root, cache, monkeypatch):
    monkeypatch.setattr(caches, "_COMPARED", 1)
    correct_normals(root, "ccc2")
    dataset = pickle.loads(pickle.dumps(opened(root, cache)))  # as a spawned worker gets it
    assert len(latents(dataset, NAMES[:2])) == 2
    with pytest.raises(ValueError, match="ccc2"):
        latents(dataset, ["ccc2"])


def test_copied_packed_prepared_or_deleted_objects_have_not_changed(root, cache, tmp_path):
    expected = latents(opened(root, cache))
    copy = shutil.copytree(root, tmp_path / "copy", copy_function=shutil.copy)
    assert call(tools.main, "pack", root, tmp_path / "packed") == 0
    prepared = prepare(root, tmp_path / "prepared")
    shutil.rmtree(root / "aaa")
    (tmp_path / "empty").mkdir()
    for place in (copy, tmp_path / "packed", prepared, root, tmp_path / "empty", tmp_path / "no"):
        assert np.array_equal(latents(opened(place, cache)), expected)


def test_after_a_copy_cache_spares_training_the_reading_of_images(root, cache, monkeypatch, capfd):
    copy = shutil.copytree(root, root.with_name("copy"), copy_function=shutil.copy)
    write_cache(copy, cache)
    assert "0 written, 3 kept" in capfd.readouterr().out
    monkeypatch.setattr(caches, "hash_content", lambda files: pytest.fail(f"read {files}"))
    assert len(latents(opened(copy, cache))) == 3


@pytest.mark.parametrize("is_old", [False, True])
def test_a_cache_of_prepared_objects_notices_that_they_were_prepared_again(root, tmp_path, is_old):
    prepared, cache = prepare(root, tmp_path / "prepared"), tmp_path / "cache"
    write_cache(prepared, cache)
    if is_old:
        as_in_0_22(cache, "aaa0.npy")
    assert np.array_equal(latents(opened(prepared, cache)), latents(opened(root, cache)))
    correct_normals(root, "bbb1")
    for place in (root, prepare(root, prepared)):
        with pytest.raises(ValueError, match="bbb1"):
            opened(place, cache)
