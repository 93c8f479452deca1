"""Pi3X's layers for conditions are loaded whole or not at all, once, and from the same weights."""

import copy
import pickle
import threading
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import numpy as np
import pytest
import torch
from numpy.testing import assert_equal
from repetitions import long_only
from runs import difference
from tiny_pi3 import X_SIZES, tiny_x

from pi3 import weights

IMAGES = list(np.random.default_rng(0).integers(0, 256, (2, 28, 42, 3), np.uint8))
K = np.float32([[30, 0, 21], [0, 30, 14], [0, 0, 1]])


def infer(model) -> dict:
    return model.infer(IMAGES, intrinsics=[K, K])


def save(state: dict, path) -> None:
    torch.save({"model": state, "config": X_SIZES | {"resolution": [42, 28]}}, path)


@pytest.fixture(scope="module")
def whole():
    return tiny_x()


@pytest.fixture
def file(whole, tmp_path):
    save(whole.state_dict(), tmp_path / "x.pt")
    return tmp_path / "x.pt"


@pytest.mark.expensive
def test_a_call_during_the_load_waits_for_it(whole, file):
    model, fit = weights.load_model(file), weights.fit_weights
    loading, answered = threading.Event(), threading.Event()

    def fit_late(*arguments, **options):
        loading.set()
        answered.wait(0.3)  # the layers exist, but have no weights yet
        return fit(*arguments, **options)

    with mock.patch.object(weights, "fit_weights", side_effect=fit_late) as fitted:
        with ThreadPoolExecutor(3) as pool:
            calls = [pool.submit(infer, model)]
            assert loading.wait(60)
            calls += [pool.submit(infer, model) for _ in range(2)]
            calls[1].add_done_callback(lambda _: answered.set())
    assert_equal([call.result() for call in calls], [infer(whole)] * 3)
    assert fitted.call_count == 1


@pytest.mark.expensive
def test_a_failed_load_leaves_nothing_and_is_tried_again(whole, file):
    model = weights.load_model(file)
    before = copy.deepcopy(model.state_dict())
    with mock.patch.object(weights, "fit_weights", side_effect=MemoryError):
        for _ in range(2):
            with pytest.raises(MemoryError):
                infer(model)
            assert not difference(model.state_dict(), before)
    assert_equal(infer(model), infer(whole))


@pytest.mark.expensive
@pytest.mark.parametrize("lost", ["ray_embed", *long_only("depth_emb")])
def test_a_file_without_one_of_them_fails_at_every_call(whole, file, lost):
    save({key: it for key, it in whole.state_dict().items() if not key.startswith(lost)}, file)
    model = weights.load_model(file)
    for _ in range(2):
        with pytest.raises(ValueError, match=r"x\.pt"):
            infer(model)
    assert_equal(model.infer(IMAGES), whole.infer(IMAGES))


@pytest.mark.expensive
def test_other_weights_in_the_file_are_refused_and_the_same_ones_are_taken(whole, file):
    model = weights.load_model(file)
    save({key: 1.001 * value for key, value in whole.state_dict().items()}, file)
    for _ in range(2):
        with pytest.raises(ValueError, match="changed"):
            infer(model)
    file.unlink()
    with pytest.raises(FileNotFoundError):
        infer(model)
    save(whole.state_dict(), file)
    assert_equal(infer(model), infer(whole))


@pytest.mark.expensive
def test_a_relative_name_survives_a_change_of_folder(whole, file, monkeypatch):
    monkeypatch.chdir(file.parent)
    model = weights.load_model(file.name)
    monkeypatch.chdir(file.parent.parent)
    assert_equal(infer(model), infer(whole))


@pytest.mark.expensive
@pytest.mark.parametrize("clone", [copy.deepcopy, lambda it: pickle.loads(pickle.dumps(it))])
def test_a_copy_loads_its_own_layers_and_then_needs_no_file(whole, file, clone):
    model = weights.load_model(file)
    early = clone(model)
    assert_equal(infer(early), infer(whole))
    assert model.depth_encoder is None
    file.write_bytes(bytes(file.stat().st_size))
    assert not difference(clone(early).state_dict(), whole.state_dict())
    assert_equal(infer(clone(early)), infer(whole))


def test_a_whole_state_dict_needs_no_file(whole, file):
    model = weights.load_model(file)
    file.unlink()
    model.load_state_dict(whole.state_dict())
    assert_equal(infer(model), infer(whole))
