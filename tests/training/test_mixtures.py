"""Several training or validation sets: their shares, losses and scores."""

import json
import re
import shutil
from collections import Counter

import cv2
import pytest
from repetitions import one_of
from runs import generated, metrics
from short_runs import tiny as tiny

import stereo.train
from stereo.dataset import StereoDataset, StereoSet, open_data, training_data


def entries(name, *weights, **last):
    """`data.datasets` with sets a, b, ... on the tiny data. last: more keys for the last one."""
    entry = {"path": "{data}/train"}
    if name == "moge":
        entry = {"path": "{data}", "index": ".train.txt", "label_type": "synthetic"}
    sets = [entry | {"name": "abc"[i], "weight": weight} for i, weight in enumerate(weights)]
    sets[-1] |= last
    return {"data.datasets": json.dumps(sets)}


def shares(output: str) -> list[tuple[str, str, str]]:
    """The name, the size and the percentage that a run prints for each training set."""
    return re.findall(r"training set (\w+): (\d+ \w+), ([\d.]+) %", output)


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
    assert shares(tiny.start(name, in_file)) == [("a", size, "75"), ("b", size, "25")]


@pytest.mark.expensive
def test_pi3_prints_shares_and_refuses_a_root_without_weight(tiny):
    own = generated(tiny.factory, "pi3", *"--scenes 1 --frames 2 --size 48x64 --fov 60 70".split())
    options = {"data.folder.root": own, "data.weights.folder": 1}
    options["data.weights.tartanair"] = 7999
    error = tiny.train("pi3", options, {"data.co3d.root": "mine"}, code=2).splitlines()[-1]
    assert "data.co3d.root" in error and "data.weights.co3d" in error
    assert ("folder", "1 sequence", "0.0125") in shares(tiny.train("pi3", options))


@pytest.mark.parametrize(
    "name, options, named",
    [
        ("stereo", entries("stereo", 1, "sqrt"), "data.datasets.1.weight is 'sqrt'"),
        ("stereo", entries("stereo", 1, -1), "data.datasets.1.weight is -1"),
        ("stereo", entries("stereo", 1, [1]), "data.datasets.1.weight is [1]"),
        ("stereo", entries("stereo", 0, 0), "--data.datasets.1.weight 1"),
        ("stereo", {"data.datasets": "[mine]"}, "data.datasets.0 is 'mine'"),
        ("stereo", {"data.datasets": "[2026]"}, "data.datasets.0 is 2026"),
        ("moge", entries("moge", 1, "pairs"), "data.datasets.1.weight is 'pairs'"),
        ("moge", entries("moge", 1, None), "data.datasets.1.weight is empty"),
        ("moge", {"data.datasets": "[mine]"}, "data.datasets.0 is 'mine'"),
        ("moge", {"data.datasets": "[2026]"}, "data.datasets.0 is 2026"),
        ("pi3", {"data.weights.tartanair": 0}, "data.weights."),
    ],
)
def test_a_wrong_weight_or_a_bare_path_is_refused(name, options, named, tiny):
    error = tiny.train(name, options, code=2).splitlines()[-1]
    assert error.startswith("error: ") and named in error


@pytest.mark.expensive
@pytest.mark.parametrize("name", one_of(["stereo", "moge"], "moge"))
def test_a_mixture_has_a_loss_for_each_set(name, tiny):
    options = {"data.replay": 0.3, "batch_size" if name == "moge" else "accumulation": 8}
    options["data.replay_from"] = "{data}" if name == "moge" else "{data}/train"
    twins = entries(name, 1, 1)["data.datasets"].replace('"b"', '"a"')
    tiny.train(name, options, {"data.datasets": twins})
    row = metrics(tiny.workspace)[1]
    losses = [row[f"loss_by_set/{part}"] for part in ("a_0", "a_1", "replay")]
    assert min(losses) < row["loss/loss"] < max(losses)


def test_sets_keep_their_numbers_after_a_missing_one(tiny):
    options = entries("stereo", 0, 1)
    options["data.datasets"] = options["data.datasets"].replace("/train", "/missing", 1)
    cfg = stereo.train.parse(tiny.words("stereo", options)[1:])
    assert [it.option for it in training_data(open_data(cfg, 1), cfg).opened] == ["data.datasets.1"]


def test_a_pair_without_labels_is_replaced_from_its_own_set(tiny, tmp_path, capsys):
    whole = tiny.data("stereo") / "train"
    half = without_labels(whole, tmp_path / "half", "000[01]")

    def sets_drawn(path):
        sets = [StereoSet(str(whole), "a", weight=1), StereoSet(path, "half", weight=1)]
        dataset = StereoDataset(sets, image_sizes=[[64, 64]])
        return Counter(dataset.read(position)["set"] for position in range(30))

    assert sets_drawn(half) == sets_drawn(str(whole))
    assert re.search(r"half: .* ground truth", capsys.readouterr().out)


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
    scenes = "--scenes 0 --val_scenes 2 --size 64x96 --seed 9"
    other = generated(tiny.factory, "stereo", *scenes.split())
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
@pytest.mark.parametrize("name", ["stereo", "moge"])
def test_an_option_may_be_empty_if_every_set_has_its_own(name, tiny, tmp_path):
    (tmp_path / "mine.yaml").write_text("data: {image_augmentation: null}")
    options = entries(name, 1, image_augmentation=["jittering"])
    tiny.train(name, options, {"config": tmp_path / "mine.yaml"})
    assert 1 in metrics(tiny.workspace)
