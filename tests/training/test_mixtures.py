"""Several training or validation sets, and a stage that starts from another run."""

import json
import re
import shutil
from collections import Counter

import cv2
import pytest
from repetitions import LARGEST, all_but
from runs import ROOT, generated, metrics, script
from short_runs import Tiny
from systems import NAMES, SYSTEMS, tiny_data

import moge.train
import moge.weights
import stereo.train
from common import config
from stereo.dataset import StereoDataset, StereoSet, open_data, training_data


@pytest.fixture
def tiny(tmp_path, tmp_path_factory):
    return Tiny(tmp_path, tmp_path_factory)


def entries(name, *weights, **last):
    """`data.datasets` with sets a, b, ... on the tiny data. last: more keys for the last one."""
    entry = {"path": "{data}/train"}
    if name == "moge":
        entry = {"path": "{data}", "index": ".train.txt", "label_type": "synthetic"}
    sets = [entry | {"name": "abc"[i], "weight": weight} for i, weight in enumerate(weights)]
    sets[-1] |= last
    return {"data.datasets": json.dumps(sets)}


def without_labels(source, folder, files="*"):
    shutil.copytree(source, folder)
    for path in folder.glob(f"*/disparity/{files}.png"):
        cv2.imwrite(str(path), 0 * cv2.imread(str(path), -1))
    return str(folder)


@pytest.mark.expensive
@pytest.mark.parametrize("name, size", [("stereo", "4 pairs"), ("moge", "4 images")])
def test_shares_are_printed_and_an_unused_set_of_a_file_need_not_exist(name, size, tiny, tmp_path):
    sets = entries(name, 1.5, "0.5", 0, path=str(tmp_path / "missing"))
    listed = json.loads(sets["data.datasets"].replace("{data}", str(tiny.data(name))))
    (tmp_path / "sets.json").write_text(json.dumps({"data": {"datasets": listed}}))
    in_file = {"config": tmp_path / "sets.json"}
    error = tiny.train(name, in_file, {"data.datasets.2.path": "mine"}, code=2).splitlines()[-1]
    assert "data.datasets.2.weight" in error
    output = tiny.start(name, in_file)
    assert f"training set a: {size}, 75 % of the samples" in output
    assert f"training set b: {size}, 25 % of the samples" in output


@pytest.mark.expensive
def test_pi3_prints_shares_and_refuses_a_root_without_weight(tiny, tmp_path_factory):
    own = generated(
        tmp_path_factory, "pi3", *"--scenes 1 --frames 2 --size 48x64 --fov 60 70".split()
    )
    options = {"data.folder.root": own, "data.weights.folder": 1}
    options["data.weights.tartanair"] = 7999
    error = tiny.train("pi3", options, {"data.co3d.root": "mine"}, code=2).splitlines()[-1]
    assert "data.co3d.root" in error and "data.weights.co3d" in error
    output = tiny.train("pi3", options)
    assert "training set folder: 1 sequence, 0.0125 % of the samples" in output


@pytest.mark.parametrize(
    "name, weights, fault",
    [
        ("stereo", (1, "sqrt"), "data.datasets.1.weight is 'sqrt'"),
        ("stereo", (1, -1), "data.datasets.1.weight is -1"),
        ("stereo", (1, [1]), "data.datasets.1.weight is [1]"),
        ("stereo", (0, 0), "no data set has a weight above 0"),
        ("moge", (1, "pairs"), "data.datasets.1.weight is 'pairs'"),
        ("moge", (1, None), "data.datasets.1.weight is empty"),
        ("pi3", (), "no data set has a weight above 0"),
    ],
)
def test_a_wrong_weight_gets_one_line(name, weights, fault, tiny):
    options = entries(name, *weights) if weights else {"data.weights.tartanair": 0}
    assert f"error: {fault}" in tiny.train(name, options, code=2)


@pytest.mark.parametrize("name", ["stereo", "moge"])
@pytest.mark.parametrize("path", ["mine", 2026])
def test_a_bare_path_in_the_list_gets_one_line(name, path, tiny):
    output = tiny.train(name, {"data.datasets": f"[{path}]"}, code=2)
    assert f"error: data.datasets.0 is {path!r}: write {{path: FOLDER}}" in output


def test_sets_keep_their_numbers_after_a_missing_one(tmp_path, tmp_path_factory):
    options = entries("stereo", 0, 1)
    options["data.datasets"] = options["data.datasets"].replace("/train", "/missing", 1)
    _, *words = SYSTEMS["stereo"].words(tiny_data(tmp_path_factory, "stereo"), tmp_path, options)
    cfg = stereo.train.parse(words)
    assert [it.option for it in training_data(open_data(cfg, 1), cfg).opened] == ["data.datasets.1"]


def test_a_pair_without_labels_is_replaced_from_its_own_set(tmp_path, tmp_path_factory, capsys):
    whole = tiny_data(tmp_path_factory, "stereo") / "train"
    half = without_labels(whole, tmp_path / "half", "000[01]")

    def sets_drawn(path):
        sets = [StereoSet(str(whole), "a", weight=1), StereoSet(path, "half", weight=1)]
        dataset = StereoDataset(sets, image_sizes=[[64, 64]])
        return Counter(dataset.read(position)["set"] for position in range(30))

    assert sets_drawn(half) == sets_drawn(str(whole))
    assert "half: some pairs have hardly any ground truth" in capsys.readouterr().out


@pytest.mark.expensive
def test_a_sparse_set_beside_a_dense_one_can_have_its_own_loss(tiny):
    options = entries("stereo", 1, 1, sparse=True, label_type="lidar")
    options["loss.lidar"] = "{l1: {function: foundation_stereo_loss, weight: 1}}"
    tiny.train("stereo", options, {"accumulation": 8})
    row = metrics(tiny.workspace)[1]
    for term in ("l1", "sequence"):
        (value,) = [it for tag, it in row.items() if tag.startswith("loss/") and tag.endswith(term)]
        assert value > 0


@pytest.mark.expensive
def test_validation_sets_have_rows_and_one_without_labels_is_left_out(tiny, tmp_path):
    data = tiny.data("stereo")
    other = generated(
        tiny.factory, "stereo", *"--scenes 0 --val_scenes 2 --size 64x96 --seed 9".split()
    )
    paths = {"a": data / "val", "b": other / "val"}
    paths["empty"] = without_labels(data / "val", tmp_path / "empty")
    sets = json.dumps([{"name": name, "path": str(path)} for name, path in paths.items()])
    output = tiny.train("stereo", {"val.datasets": sets, "val.first": True})
    assert "EPE on empty" not in output
    row = metrics(tiny.workspace)[1]
    assert row["val/epe"] == pytest.approx((row["val/a/epe"] + row["val/b/epe"]) / 2)
    for name in "ab":
        (cells,) = re.findall(rf"^EPE on {name} \(px\) ↓ (.*)", output, re.MULTILINE)
        shown = [float(cell) for cell in cells.split() if "%" not in cell]
        assert metrics(tiny.workspace)[0][f"val/{name}/epe"] == pytest.approx(shown[0], rel=1e-3)
    assert (tmp_path / "run/checkpoint/best.pt").is_file()


@pytest.mark.expensive
@pytest.mark.parametrize("name", all_but(NAMES, long=LARGEST))
def test_init_from_a_run_names_its_step(name, tiny):
    first = tiny.first(name)
    output = tiny.start(name, {"init": first}, {"from_scratch": False} if name == "mvdiff" else {})
    assert f" from {first}, step 1" in output


@pytest.mark.expensive
def test_one_changed_key_keeps_the_rest_of_moges_architecture(tmp_path, tmp_path_factory):
    data = tiny_data(tmp_path_factory, "moge")
    words = "--init small --steps 1 --workers 0 --val null --data.replay 0 --data.check false"
    words += f" --data {data} --workspace {tmp_path} --model.num_tokens_range [20,20]"
    output = script("moge/train.py", "--config", "moge/configs/own.yaml", *words.split())
    (changed,) = re.findall("differs from the config's: (.*)", output)
    assert re.fullmatch(r"num_tokens_range: .* -> \[20, 20\]", changed)


def test_a_changed_key_may_be_nested_or_have_its_default_value(monkeypatch):
    stored = {"encoder": {"backbone": "b", "dim_out": 8}, "num_tokens_range": [4, 4], "neck": {}}
    monkeypatch.setattr(moge.weights, "_read_supported", lambda *_: ({}, {"config": stored}))
    words = "--init any.pt model.encoder.dim_out=16 model.num_tokens_range=[1200,2500]"
    cfg = moge.train.parse(words.split())
    moge.weights.adopt_arguments(cfg)
    encoder = {"backbone": "b", "dim_out": 16}
    assert cfg.model == {"encoder": encoder, "num_tokens_range": [1200, 2500], "neck": {}}


EMPTY = {
    "lbm": "workspace data.root model.input_size",
    "stereo": "workspace model.hidden_dims data.image_augmentation",
    "moge": "workspace data.image_augmentation data.fov_range_relative",
    "pi3": "betas data.image_num_range",
    "mvdiff": "workspace data.root betas val.guidance",
}


@pytest.mark.parametrize("name", NAMES)
def test_an_empty_option_gets_one_line(name, tiny):
    for key in [*EMPTY[name].split(), "lora_layers"]:
        output = tiny.train(name, {"lora": 2, key: "null"}, code=2)
        assert f"error: '{key}' is empty: set " in output


@pytest.mark.expensive
@pytest.mark.parametrize("name", ["stereo", "moge"])
def test_an_option_may_be_empty_if_every_set_has_its_own(name, tiny, tmp_path):
    (tmp_path / "mine.yaml").write_text("data: {image_augmentation: null}")
    options = entries(name, 1, image_augmentation=["jittering"])
    tiny.train(name, options, {"config": tmp_path / "mine.yaml"})
    assert 1 in metrics(tiny.workspace)


@pytest.mark.expensive
def test_lbms_inference_takes_a_config_without_training_data(tmp_path):
    options = config.read(ROOT / "lbm/configs/small.yaml") | {"data": {"root": None}}
    (tmp_path / "mine.json").write_text(json.dumps(options))
    words = f"demo/clip --grid 2 --no_video --checkpoint small --config {tmp_path}/mine.json"
    assert "4 points tracked" in script("lbm/infer.py", *words.split(), "--out", tmp_path / "out")
