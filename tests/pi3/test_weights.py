"""pi3/weights.py and tools/convert.py: weights from elsewhere, stored settings, and Pi3X's layers
for conditions, which are loaded whole or not at all, once, and from the same weights.
"""

import copy
import json
import pickle
import threading
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import numpy as np
import pytest
import torch
from numpy.testing import assert_equal
from repetitions import long_only
from runs import ROOT, difference, script
from tiny_pi3 import SIZES, WIDTHS, X_SIZES, images, tiny, tiny_x
from torch import Tensor, nn

from common import config, hub
from common.origins import origins_of
from common.tensors import read_metadata
from common.weights import read_weights
from pi3 import weights
from pi3.model import Pi3, Pi3X
from pi3.nets.dinov2 import DINOv2
from pi3.nets.segformer import SegFormer
from pi3.options import parse
from pi3.tools import convert
from pi3.weights import initial_weights, load_model, load_segformer, load_vggt, load_weights
from pi3.weights import missing_weights

STORED = {"refine": True, "edge": "none"}
IMAGES = list(np.random.default_rng(0).integers(0, 256, (2, 28, 42, 3), np.uint8))
K = np.float32([[30, 0, 21], [0, 30, 14], [0, 0, 1]])


def test_the_encoder_can_start_from_dinov2(tmp_path):
    encoder = DINOv2(56, 14, 48, 1, 3)
    torch.save(encoder.state_dict(), tmp_path / "dinov2.pt")
    words = f"encoder_weights={tmp_path / 'dinov2.pt'} load_vggt=false"
    cfg = parse(words.split())
    model = tiny(enc_registers=False, dec_dim=24)
    initial_weights(model, cfg)
    assert origins_of(model).sources == {"encoder": str(tmp_path / "dinov2.pt")}
    assert not difference(model.encoder.state_dict(), encoder.state_dict())


def vggt_weights(model: Pi3) -> dict[str, Tensor]:
    """Like VGGT's: five blocks of each kind, of which three are used, and parts of its own."""
    tensors = {}
    for name, value in model.encoder.state_dict().items():
        tensors[f"aggregator.patch_embed.{name}"] = torch.randn_like(value)
    for kind in ("frame", "global"):
        for number in range(5):
            for name, value in model.decoder[0].state_dict().items():
                name = f"aggregator.{kind}_blocks.{number}.{name}"
                tensors[name] = torch.randn_like(value)
    tensors["aggregator.patch_embed.mask_token"] = torch.zeros(1, 48)
    tensors["aggregator.camera_token"] = torch.zeros(1, 2, 1, 48)
    return tensors


def test_vggt_blocks_take_turns(tmp_path):
    model = tiny()
    tensors = vggt_weights(model)
    heads = copy.deepcopy(model.point_decoder.state_dict())
    torch.save(tensors, tmp_path / "vggt.pt")
    load_vggt(model, tmp_path / "vggt.pt")
    for number in range(3):
        name = f"blocks.{number}.attn.qkv.weight"
        within = model.decoder[2 * number].attn.qkv.weight
        over = model.decoder[2 * number + 1].attn.qkv.weight
        assert torch.equal(within, tensors[f"aggregator.frame_{name}"])
        assert torch.equal(over, tensors[f"aggregator.global_{name}"])
    assert torch.equal(model.encoder.pos_embed, tensors["aggregator.patch_embed.pos_embed"])
    assert not difference(model.point_decoder.state_dict(), heads)
    del tensors["aggregator.global_blocks.2.ls1.gamma"]
    torch.save(tensors, tmp_path / "vggt.pt")
    with pytest.raises(ValueError, match=r"decoder\.5\.ls1\.gamma is missing"):
        load_vggt(model, tmp_path / "vggt.pt")


def test_vggt_is_fetched_unless_a_file_is_given(tmp_path, monkeypatch, capsys):
    model = tiny()
    torch.save(vggt_weights(model), tmp_path / "vggt.pt")
    monkeypatch.setattr(hub, "download", lambda *_: tmp_path / "vggt.pt")
    cfg = parse(["workspace=none"])
    assert missing_weights(cfg) == []
    assert "facebook/VGGT-1B" in initial_weights(model, cfg)[0]
    assert "5 GB; terms: https" in capsys.readouterr().out
    cfg.vggt_path = "no/such.pt"
    assert "no/such.pt" in missing_weights(cfg)[0]


def test_only_the_confidence_head_may_be_missing(tmp_path):
    source = tiny()
    path = tmp_path / "weights.pt"
    torch.save(source.state_dict(), path)
    model = tiny(train_conf=True)
    before = copy.deepcopy(model.conf_decoder.state_dict())
    assert "confidence head" in load_weights(model, path)[1]
    assert not difference(model.conf_decoder.state_dict(), before)
    load_weights(model, path, conf_init="point_decoder")
    started = model.conf_decoder.projects.weight
    assert torch.equal(started, source.point_decoder.projects.weight)
    torch.save(model.state_dict(), path)
    load_weights(source, path)  # a model without the head ignores it
    tensors = source.state_dict()
    del tensors["register_token"]
    torch.save(tensors, path)
    with pytest.raises(ValueError, match="register_token is missing"):
        load_weights(model, path)


@pytest.mark.expensive
def test_a_checkpoint_loads_with_its_sizes_and_that_of_its_images(tmp_path):
    assert load_model("small").resolution == (112, 84)
    model = tiny(train_conf=True).eval()
    folder = tmp_path / "run" / "checkpoint"
    folder.mkdir(parents=True)
    content = {"model": model.state_dict(), "config": SIZES | {"resolution": [42, 28]}}
    torch.save(content, folder / "00000001.pt")
    torch.save({"step": 1}, folder / "latest.pt")
    loaded = load_model(folder.parent)
    assert loaded.resolution == (42, 28) and not loaded.training
    with torch.no_grad():
        assert not difference(loaded(images()), model(images()))
    torch.save(content | {"config": SIZES}, folder / "00000001.pt")  # of an earlier version
    assert load_model(folder.parent).resolution is None
    for section in ("data", "train"):
        written = {"data": {}} | {section: {"resolution": [56, 42]}}
        config.save(written, folder.parent / "config.yaml")
        assert load_model(folder.parent).resolution == (56, 42)


@pytest.mark.expensive
def test_segformer_file(tmp_path):
    path = tmp_path / "segformer.b0.512x512.ade.160k.pth"
    torch.manual_seed(0)
    model = SegFormer()
    with torch.no_grad():
        model.decode_head.linear_pred.bias[2] += 0.2
    torch.save({"meta": {"epoch": 1}, "state_dict": model.state_dict()}, path)
    loaded = load_segformer(path)
    x = torch.rand(2, 5, 3, 32, 48)
    sky = loaded.sky(x)
    assert sky.shape == (2, 5, 32, 48) and 0 < sky.sum() < sky.numel()
    assert torch.equal(sky[1:], loaded.sky(x[1:]))
    assert not torch.equal(sky, loaded.sky(x, normalize=False))
    assert not nn.Sequential(loaded).train()[0].training
    assert read_weights(path)[1]["meta"] == {"epoch": 1}


@pytest.mark.expensive
def test_pi3x_starts_from_pi3(tmp_path):
    source = tiny(train_conf=True)
    torch.save(source.state_dict(), tmp_path / "pi3.pt")
    model = tiny_x()
    assert "initialised from Pi3" in load_weights(model, tmp_path / "pi3.pt")[1]
    for name, value in source.state_dict().items():
        if not name.startswith(("point_head", "conf_head")):
            assert torch.equal(model.state_dict()[name], value), name
    copied = "blocks.0.attn.qkv.weight"
    assert model.depth_encoder.get_parameter(copied).equal(source.encoder.get_parameter(copied))
    plain = model.infer(IMAGES)["points"]
    known = model.infer(IMAGES, depths=np.ones((2, 28, 42)), given_unit=False)["points"]
    assert np.array_equal(known, plain)  # depth adds nothing at first


def test_base_has_its_settings_in_its_file():
    assert json.loads(read_metadata(ROOT / "pi3/base.safetensors")["inference"]) == STORED
    assert load_model("small").inference_settings == {} == Pi3(**WIDTHS).inference_settings


@pytest.mark.expensive
@pytest.mark.parametrize("name", ["a.pt", "a.safetensors"])
def test_converted_weights_have_the_format_of_their_suffix_and_their_settings(tmp_path, name):
    state = Pi3(**WIDTHS).state_dict()
    torch.save({"model": state, "config": WIDTHS, "inference": STORED}, tmp_path / "in.pt")
    output = script("pi3/tools/convert.py", "-i", tmp_path / "in.pt", "-o", tmp_path / name)
    assert "enc_dim" in output  # in which the official network differs
    model = load_model(tmp_path / name)
    assert model.inference_settings == STORED
    torch.testing.assert_close(model.state_dict(), state)


def test_convert_has_a_line_for_every_argument_that_the_official_code_lacks():
    pi3 = dict.fromkeys(["conf_head.proj.weight"])
    x = dict.fromkeys([*pi3, "metric_token", "depth_encoder.norm.weight"])
    lines = lambda tensors, **config: "\n".join(convert._differences(tensors, config, {}))
    assert lines(pi3) == lines(x, conv_widths=[256, 128, 64], network="pi3x") == ""
    assert lines(pi3, metric_dim=1, checkpointing=False, rope_angles="activation") == ""
    assert "without a confidence head" in lines({})
    assert "global point head" in lines(pi3 | {"global_point_head.proj.weight": None})
    assert "layers for conditions" in lines(pi3 | {"metric_token": None})
    assert 'pos_type="rope50"' in lines(pi3, rope_base=50.0)
    assert "in float32" in lines(pi3, rope_angles="float32")
    assert "PIXEL_LIMIT=50176" in lines(pi3, resolution=[224, 224])
    arguments = convert._defaults(Pi3) | convert._defaults(Pi3X)
    for key in arguments.keys() - {*convert._TRAINING, *convert._NAMED}:
        assert lines(x, **{key: "other"}).endswith(f"differs in {key}")


# ------------------------------------------------------------------------ layers for conditions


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
def test_they_are_loaded_when_needed_also_after_a_change_of_folder(whole, file, monkeypatch):
    monkeypatch.chdir(file.parent)
    model = load_model(file.name)
    monkeypatch.chdir(file.parent.parent)
    assert_equal(model.infer(IMAGES), whole.infer(IMAGES))
    assert len(model.state_dict()) < len(whole.state_dict())
    assert_equal(infer(model), infer(whole))
    assert not difference(model.state_dict(), whole.state_dict())


@pytest.mark.expensive
def test_a_call_during_the_load_waits_for_it(whole, file):
    model, fit = load_model(file), weights.fit_weights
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
    model = load_model(file)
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
    model = load_model(file)
    for _ in range(2):
        with pytest.raises(ValueError, match=r"x\.pt"):
            infer(model)
    assert_equal(model.infer(IMAGES), whole.infer(IMAGES))


@pytest.mark.expensive
def test_other_weights_in_the_file_are_refused_and_the_same_ones_are_taken(whole, file):
    model = load_model(file)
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
@pytest.mark.parametrize("clone", [copy.deepcopy, lambda it: pickle.loads(pickle.dumps(it))])
def test_a_copy_loads_its_own_layers_and_then_needs_no_file(whole, file, clone):
    model = load_model(file)
    early = clone(model)
    assert_equal(infer(early), infer(whole))
    assert model.depth_encoder is None
    file.write_bytes(bytes(file.stat().st_size))
    assert not difference(clone(early).state_dict(), whole.state_dict())
    assert_equal(infer(clone(early)), infer(whole))


def test_a_whole_state_dict_needs_no_file(whole, file):
    model = load_model(file)
    file.unlink()
    model.load_state_dict(whole.state_dict())
    assert_equal(infer(model), infer(whole))
