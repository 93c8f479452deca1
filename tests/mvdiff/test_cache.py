"""cache.py: a cache gives what the frozen networks say, and never an object's former views."""

import os
import pickle
import shutil

import numpy as np
import pytest
import torch
from mvdiff_runs import FRESH, small
from mvdiff_runs import renders as renders
from mvdiff_runs import trained as trained
from mvdiff_spheres import SIZE, write_object
from PIL import Image
from runs import ROOT, call, metrics, run

from common import data
from mvdiff import cache as caches
from mvdiff import train
from mvdiff.augment import compose
from mvdiff.cache import hash_weights
from mvdiff.dataset import MultiViewDataset, open_data
from mvdiff.tools import data as tools
from mvdiff.weights import PARTS, TINY, load_frozen

pytestmark = pytest.mark.expensive

NAMES = ["aaa0", "bbb1", "ccc2"]
OPTIONS = [f"--init={ROOT}/mvdiff/tiny", "--resolution=16", "--amp=off", "--bg_color=white"]
OPTIONS += ["--val.objects=0", "--val.train_objects=0", "--data.check=false"]


def write_cache(root, cache) -> None:
    assert call(tools.main, "cache", cache, f"--data={root}", *OPTIONS) == 0


def options(root, cache, *words: str):
    cached = [f"--latent_cache_dir={cache}"] if cache else []
    return train.parse([f"--data={root}", *cached, "--pred_type=joint", *OPTIONS, *words])


def opened(root, cache, *words: str) -> MultiViewDataset:
    return open_data(options(root, cache, *words), load_frozen(dict.fromkeys(PARTS, TINY)))[0]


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


def test_entries_are_what_the_networks_say(root, cache, tmp_path):
    """Only a validation needs the images."""
    frozen, live = load_frozen(dict.fromkeys(PARTS, TINY)), opened(root, None, "--pred_type=mix")
    batches = [data.stack([live.read(position)]) for position in range(4)]
    assert len({bool(batch["is_normal"]) for batch in batches}) == 2
    validated = options(root, cache, "--val.objects=1")
    dataset, held_out, _ = open_data(validated, frozen)
    assert [list(dataset.names), held_out.names] == [NAMES[:2], NAMES[2:]]
    shutil.rmtree(root)
    with pytest.raises(FileNotFoundError, match=r"renders: .*val\.objects"):
        open_data(validated, frozen)

    assert call(tools.main, "pack", cache, tmp_path / "packed") == 0
    for place in (cache, tmp_path / "packed"):
        dataset = opened(root, place, "--pred_type=mix")
        for position, batch in enumerate(batches):
            ours = dataset.read(position)
            assert np.array_equal(ours["camera"], batch["camera"][0])
            for name, value in frozen.encode(**compose(batch)).items():
                got = torch.from_numpy(ours[name])
                torch.testing.assert_close(got, value[0], atol=1e-4, rtol=1e-4)


def test_a_cache_goes_by_the_weights_and_the_settings(root, tmp_path):
    cache, frozen = tmp_path / "cache", load_frozen(dict.fromkeys(PARTS, TINY))
    write_cache(root, cache)
    cfg = options(root, cache)
    others = "--num_views=4 --clip_resize=tensor_noaa --amp=bf16 --resolution=64 --crop=center"
    others += f" --condition_view=left --data.clean_normals={not cfg.data.clean_normals}"
    for other in others.split():
        with pytest.raises(FileNotFoundError, match="no cache"):
            open_data(options(root, cache, other), frozen)
    for random in ("--augment_data", "--bg_color=random", "--crop=random"):
        with pytest.raises(ValueError, match=r"data\.augment"):
            open_data(options(root, cache, random), frozen)
    with pytest.raises(FileNotFoundError, match=r"aaa0_0\.5\.npz"):
        open_data(options(root, cache, "--bg_color=three_choices"), frozen)

    Image.new("L", (SIZE, SIZE), 255).save(root / "bbb/bbb1/mask_000_front_left.png")
    with pytest.raises(ValueError, match="bbb1"):
        open_data(cfg, frozen)
    with torch.no_grad():
        next(frozen.vae.encoder.parameters()).add_(1)
    with pytest.raises(FileNotFoundError, match="no cache"):
        open_data(cfg, frozen)


def latents(dataset: MultiViewDataset, names=NAMES) -> np.ndarray:
    return np.stack([dataset.load(name, np.random.default_rng(0))["mean"] for name in names])


def correct_normals(root, name: str) -> None:
    """Changes one view, and gives the file its former time."""
    file = root / name[:3] / name / "normals_000_left.png"
    before = file.stat()
    Image.fromarray(255 - np.asarray(Image.open(file))).save(file)
    os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))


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


def prepare(root, out):
    assert call(tools.main, "prepare", root, "--out", out, "--resolution", 16) == 0
    return out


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


def test_the_key_of_a_cache_ignores_the_order_of_modules():
    first, second = torch.nn.Linear(2, 2), torch.nn.Linear(2, 2)
    key = hash_weights(torch.nn.ModuleDict([("a", first), ("b", second)]))
    assert key == hash_weights(torch.nn.ModuleDict([("b", second), ("a", first)]))
    assert key != hash_weights(torch.nn.ModuleDict([("a", second), ("b", first)]))


@pytest.mark.expensive
def test_training_from_the_cache(renders, trained, tmp_path):
    """The same losses as without it, and without the images."""
    cache = tmp_path / "cache"
    make = ["cache", cache, *small(renders, "none", FRESH)[1:]]
    assert "entries: 5 written, 0 kept" in run("mvdiff/tools/data.py", *make, ranks=2)
    run(*small(tmp_path / "nowhere", tmp_path / "cached", f"latent_cache_dir={cache}", FRESH))
    live, cached = metrics(trained), metrics(tmp_path / "cached")
    for step in (1, 2):
        names = [name for name in live[step] if name.startswith("loss/")]
        assert len(names) >= 4
        for name in names:
            assert cached[step][name] == pytest.approx(live[step][name], rel=1e-4)
