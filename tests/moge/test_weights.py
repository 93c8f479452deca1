"""weights.py and tools/convert.py: our weights and the official ones, and wrong arguments."""

import re
from pathlib import Path

import pytest
import torch
from runs import script
from systems import tiny_data
from tiny_moge import V1, V2

from common.config import Config
from common.weights import read_weights
from moge import weights
from moge.options import parse
from moge.weights import adopt_arguments, build, load_model, load_weights


@pytest.fixture(params=["v1", "v2"])
def section(request):
    torch.manual_seed(0)
    return V1 if request.param == "v1" else V2


@pytest.mark.expensive
def test_ours_and_published_files_load_strictly(section, tmp_path, recwarn):
    """Published ones hold arguments that the official code has left behind, which is no news."""
    model = build(section)
    state = model.state_dict()
    path = tmp_path / "m.pt"
    for key in ("config", "model_config"):
        torch.save({key: section | {"some_old_key": 1}, "model": state}, path)
        again = load_model(path)
        (warning,) = recwarn
        assert "'some_old_key'" in str(warning.message)
        assert not again.training and again.version == model.version
        for name, value in again.state_dict().items():
            assert torch.equal(value, state[name]), name
    other = "v2" if model.version == "v1" else "v1"
    with pytest.raises(ValueError, match=f"MoGe {model.version}.* {other}"):
        load_model(path, version=other)
    name, _ = state.popitem()
    torch.save({"model_config": section, "model": state}, path)
    with pytest.raises(ValueError, match=f"{name} is missing"):
        load_model(path)
    torch.save({"model": state}, path)
    with pytest.raises(ValueError, match=r"m\.pt .* MoGe"):
        load_model(path)


def test_weights_to_start_from(tmp_path):
    model = build(V2)
    path = tmp_path / "m.pt"
    torch.save({"config": V2, "model": model.state_dict()}, path)
    less = Config({name: value for name, value in V2.items() if name != "normal_head"})
    less.remap_output = "linear"
    smaller = build(less)
    with pytest.raises(ValueError, match=r"normal_head\.\S+ is unexpected"):
        load_weights(smaller, path, less, [])
    lines = load_weights(smaller, path, less, ["normal_head.*"])
    assert any("WARNING" in line and "remap_output: exp -> linear" in line for line in lines)
    assert torch.equal(smaller.neck.input_blocks[0].weight, model.neck.input_blocks[0].weight)


def test_weights_of_the_other_version_are_refused_with_a_remedy(tmp_path):
    """As with `--init base --model.num_tokens_range ...`, which takes the default network, a v1."""
    path = tmp_path / "m.pt"
    torch.save({"config": V2, "model": build(V2).state_dict()}, path)
    with pytest.raises(ValueError, match=r"m\.pt .*MoGe v1 .*`model`"):
        load_weights(build(V1), path, V1, [])


def test_weights_of_moge3_are_named(tmp_path):
    model = build(V2)
    file = tmp_path / "model.pt"
    tensors = model.state_dict() | {"refiner.out.weight": torch.ones(2)}
    torch.save({"model_config": V2 | {"refiner": {"a": 1}}, "model": tensors}, file)
    for read in (
        lambda: load_model(file),
        lambda: load_weights(model, file, V2, []),
        lambda: adopt_arguments(parse(["--init", str(file)])),
    ):
        with pytest.raises(ValueError, match=r"model\.pt is MoGe-3"):
            read()
    assert "refiner" in "".join(load_weights(model, file, V2, ["refiner"]))
    output = script("moge/tools/convert.py", "-i", file, "-o", tmp_path / "out.pt", code=2)
    assert "model.pt is MoGe-3" in output


def test_older_names_and_wrong_values():
    older = {key: value for key, value in V1.items() if key != "num_tokens_range"}
    assert build(older | {"trained_area_range": [196000, 490000]}).num_tokens_range == (1000, 2500)
    wrong = [
        (V1, {"num_tokens_range": [50, 20]}, "num_tokens_range"),
        (V2, {"num_tokens_range": [48]}, "num_tokens_range"),
        (V2, {"num_tokens_range": [0, 10]}, "num_tokens_range"),
        (V1, {"remap_output": "square"}, "remap_output is 'square'"),
        (V1, {"encoder": "dinov2_vitx14"}, "no DINOv2 named 'dinov2_vitx14'"),
        (V1, {"dim_upsample": [48, 32]}, "multiples of 32"),
        (V2, {"neck": V2["neck"] | {"resamplers": "cubic"}}, "unknown resampler 'cubic'"),
        (V2, {"neck": V2["neck"] | {"dims_in": 3}}, "does not describe MoGe v2: .*'dims_in'"),
    ]
    for section, change, message in wrong:
        with pytest.raises(ValueError, match=message):
            build(section | change)


@pytest.mark.expensive
def test_one_changed_key_keeps_the_rest_of_the_architecture(tmp_path, tmp_path_factory):
    data = tiny_data(tmp_path_factory, "moge")
    words = "--init small --steps 1 --workers 0 --val null --data.replay 0 --data.check false"
    words += f" --data {data} --workspace {tmp_path} --model.num_tokens_range [20,20]"
    output = script("moge/train.py", "--config", "moge/configs/own.yaml", *words.split())
    (changed,) = re.findall("differs from the config's: (.*)", output)
    assert re.fullmatch(r"num_tokens_range: .* -> \[20, 20\]", changed)


def test_a_changed_key_may_be_nested_or_have_its_default_value(monkeypatch):
    stored = {"encoder": {"backbone": "b", "dim_out": 8}, "num_tokens_range": [4, 4], "neck": {}}
    monkeypatch.setattr(weights, "_read_supported", lambda *_: ({}, {"config": stored}))
    words = "--init any.pt model.encoder.dim_out=16 model.num_tokens_range=[1200,2500]"
    cfg = parse(words.split())
    weights.adopt_arguments(cfg)
    encoder = {"backbone": "b", "dim_out": 16}
    assert cfg.model == {"encoder": encoder, "num_tokens_range": [1200, 2500], "neck": {}}


def converted(folder: Path, arguments: dict, name: str = "out.pt") -> tuple[str, dict]:
    torch.save({"config": arguments, "model": {"a": torch.ones(2)}}, folder / "in.pt")
    output = script("moge/tools/convert.py", "-i", folder / "in.pt", "-o", folder / name)
    tensors, about = read_weights(folder / name)
    assert tensors["a"].tolist() == [1, 1]
    return output, weights.arguments_of(about, name)


@pytest.mark.parametrize("name", ["out.pt", "out.safetensors"])
def test_convert_writes_the_arguments_as_the_official_code_reads_them(name, tmp_path):
    neck = {"dim_res_blocks": 5 * [32], "resamplers": "nearest", "res_block_in_norm": 5 * ["none"]}
    encoder = {"backbone": "dinov2_vits14", "encoder_options": {"trained_blocks": 0}}
    output, arguments = converted(tmp_path, {"encoder": encoder, "neck": neck}, name)
    assert arguments["neck"] == neck | {"resamplers": 4 * ["nearest"], "res_block_in_norm": "none"}
    assert "WARNING" not in output

    neck["res_block_in_norm"][0] = "layer_norm"
    output, _ = converted(tmp_path, {"encoder": encoder, "neck": neck, "parts": 3}, name)
    assert "neck.res_block_in_norm" in output and "argument parts" in output
    output, _ = converted(tmp_path, {"encoder": "dinov2_vits14", "res_block_norm": "none"}, name)
    assert "res_block_norm none" in output


def test_convert_names_what_the_official_code_lacks(tmp_path):
    output = script("moge/tools/convert.py", "-i", "small", "-o", tmp_path / "small.pt")
    assert "they use encoder_options" in output
    assert "WARNING" not in converted(tmp_path, {"encoder": "dinov2_vitl14"})[0]
