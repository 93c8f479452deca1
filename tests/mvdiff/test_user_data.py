"""user_data.py: a user's class, FILE.py:NAME, wherever mvdiff takes a folder of objects."""

import json
import shlex

import numpy as np
import pytest
import torch
from mvdiff_runs import renders as renders
from mvdiff_runs import small
from repetitions import repetition
from runs import ROOT, generated, log_of, metrics, run, script
from torch.utils.data import DataLoader

from mvdiff import loss, train, weights
from mvdiff.baselines import repeat_input
from mvdiff.dataset import MultiViewDataset, open_data
from mvdiff.options import parse
from mvdiff.training import sets
from mvdiff.training.noise import noisy_batch
from mvdiff.training.split import split_objects
from mvdiff.training.validation import evaluate
from mvdiff.weights import load_frozen, weights_folders

SOURCE = """
import sqlite3
from pathlib import Path

import numpy as np
import torch
from PIL import Image

VIEWS = ("front", "front_right", "right", "back", "left", "front_left")
with open(Path(__file__).with_name("imported"), "a") as file:
    file.write("x")


class Objects:
    def __init__(self):
        self.folders = sorted(Path(RENDERS).glob("000/*"))

    def __len__(self):
        return len(self.folders)

    def __getitem__(self, i):
        item = {}
        for key, kind in (("color", "rgb"), ("normal", "normals"), ("mask", "mask")):
            files = [self.folders[i % 5] / f"{kind}_000_{view}.png" for view in VIEWS]
            item[key] = np.stack([np.asarray(Image.open(file)) for file in files])
        return self.change(item, i)

    def change(self, item, i):
        return item


def changed(change):
    return type("Changed", (Objects,), {"change": lambda self, item, i: change(item, i)})


def without(key):
    return changed(lambda item, i: {name: item[name] for name in item if name != key})


def replaced(key, function):
    return changed(lambda item, i: item | {key: function(item[key])})


Labelled = changed(lambda item, i: item | {"label": torch.tensor([i + 1.0]), "text": f"no. {i}"})
Named = changed(lambda item, i: item | {"name": f"chair{i}"})
Colours = without("normal")
Vectors = replaced("normal", lambda it: torch.tensor(it[..., :3] / 127.5 - 1))
Dented = replaced("normal", lambda it: np.concatenate([it[:5], it[5:] // 2]))
Bools = replaced("mask", lambda it: it > 0)
Four = changed(lambda item, i: {key: item[key][[0, 2, 3, 4]] for key in item})
Alpha = changed(lambda item, i: {"color": item["color"], "normal": item["normal"][..., :3]})
NoColours = without("color")
First = replaced("color", lambda it: it.transpose(0, 3, 1, 2))
Unit = replaced("color", lambda it: it / 255)
Smaller = replaced("normal", lambda it: it[:, ::2, ::2])
Three = changed(lambda item, i: {key: item[key][:3] for key in item})
Wide = changed(lambda item, i: {key: item[key][:, 4:] for key in item})
Opaque = changed(lambda item, i: {"color": item["color"][..., :3], "normal": item["normal"]})
Reserved = changed(lambda item, i: item | {"camera": np.eye(4)})
Failing = changed(lambda item, i: 1 / 0)
OneBad = changed(lambda item, i: item if i != 2 else 1 / 0)


class Database(Objects):
    def __init__(self):
        super().__init__()
        self.connection = sqlite3.connect(":memory:")

    def change(self, item, i):
        self.connection.execute("select 1")  # fails in any other thread
        return item


class Million(Objects):
    def __len__(self):
        return 10**6

    def change(self, item, i):
        with open(Path(__file__).with_name("reads"), "a") as file:
            file.write("x")
        return item
"""
VALIDATED = "val.objects=2 val.steps=1 val.guidance=[1.0] validate_every=2 ema=false"


@pytest.fixture
def mine(renders, tmp_path):
    """The user's file, whose classes give the arrays of the renderings."""
    file = tmp_path / "my_data.py"
    file.write_text(f"RENDERS = {str(renders)!r}\n{SOURCE}")
    return file


@pytest.mark.parametrize(
    "name, options",
    [
        ("Objects", {"resolution": 24, "augment": True, "pred_type": "mix"}),
        ("Objects", {"resolution": 20, "crop": "random", "background": "random"}),
        ("Vectors", {}),
        ("Bools", {}),
        ("Four", {"num_views": 4}),
        ("Objects", {"num_views": 4}),
        ("Colours", {"pred_type": "color"}),
    ],
)
def test_samples_are_those_of_the_files(renders, mine, name, options):
    options = {"resolution": 32, "clip_size": 16} | options
    own, files = MultiViewDataset(f"{mine}:{name}", **options), MultiViewDataset(renders, **options)
    for position in range(6):
        sample, expected = own.read(position), files.read(position)
        assert sample.pop("path") == own.path_of(position)
        assert sample.keys() == expected.keys()
        assert all(np.array_equal(sample[key], expected[key]) for key in sample)


def test_normals_without_a_mask_take_the_alpha_of_the_colours(mine):
    normals, colors = MultiViewDataset(f"{mine}:Alpha", resolution=24).read(0)["rgba"]
    assert np.array_equal(normals[..., 3], colors[..., 3])
    assert colors[..., 3].min() == 0 and colors[..., 3].max() == 255


@pytest.mark.expensive
def test_a_cache_of_a_class_is_refused_once_its_items_differ(mine, tmp_path):
    options = f"data.cache={tmp_path}/cache model.num_views=6"
    words = lambda name: small(f"{mine}:{name}", "none", options)[1:]
    script("mvdiff/tools/data.py", "cache", tmp_path / "cache", *words("Objects"))
    configs = {name: parse(list(map(str, words(name)))) for name in ("Bools", "Dented")}
    frozen = load_frozen(weights_folders(configs["Bools"]))
    with pytest.raises(ValueError, match="Dented"):
        open_data(configs["Dented"], frozen)
    assert len(open_data(configs["Bools"], frozen)[0]) == 5
    mine.unlink()
    assert len(open_data(configs["Dented"], frozen)[0]) == 5


def scores(workspace) -> dict:
    """The losses and the validation scores of each step."""
    of_row = lambda row: {key: row[key] for key in row if key.startswith(("loss/", "val/"))}
    return {step: of_row(row) for step, row in metrics(workspace).items()}


@repetition  # of lbm: a class trains, validates and resumes as its files do
def test_a_run_is_that_of_the_files_and_its_weights_never_import_the_class(renders, mine, tmp_path):
    options = f"{VALIDATED} data.augment=true"
    script(*small(renders, tmp_path / "files", options))
    home = tmp_path / "class"
    output = script(*small(f"{mine}:Objects", home, "workers=2", options))
    assert "my_data.py:Objects: 3 objects, normal/silhouette agreement" in output
    expected, found = scores(tmp_path / "files"), scores(home)
    assert "val/normal_deg" in expected[2] and "loss/loss" in expected[2]
    assert found == expected

    words = shlex.split(log_of(home).partition("Evaluate: python ")[2].splitlines()[0])
    assert words[3:7] == ["--data", f"{mine}:Objects", "--num_validation_samples", "2"]
    script(*words, "--out", tmp_path / "scores.json")
    mean = json.loads((tmp_path / "scores.json").read_text())["guidance 1"]["mean"]
    assert mean["normal_deg"] == pytest.approx(found[2]["val/normal_deg"], rel=1e-5)

    mine.unlink()
    (tmp_path / "imported").unlink()
    script("mvdiff/infer.py", "demo/object.png", "--checkpoint", home, "--out", tmp_path / "views")
    script("mvdiff/tools/convert.py", "-i", home, "-o", tmp_path / "released")
    assert not (tmp_path / "imported").exists()


@pytest.fixture(scope="module")
def others(tmp_path_factory):
    return generated(tmp_path_factory, "mvdiff", "--scenes", "5", "--size", "32x32", "--seed", "7")


@repetition  # of moge: extra keys reach the loss, the network and the validation
def test_extra_keys_reach_the_loss_and_all_sampling(renders, others, mine, tmp_path, monkeypatch):
    """Also where objects of a folder are replayed, and with a class for `val.keep`."""
    trained, sampled = [], []
    total_loss, sampler = loss.total_loss, sets.sampler

    def noting_loss(out, batch, *arguments, **options):
        trained.extend(zip(batch["path"], batch["label"], batch["has_label"], strict=True))
        return total_loss(out, batch, *arguments, **options)

    def noting_sampler(*arguments):
        def generate(batch):
            sampled.append((batch["label"].flatten().tolist(), batch["text"]))
            return sampler(*arguments)(batch)

        return generate

    monkeypatch.setattr(loss, "total_loss", noting_loss)
    monkeypatch.setattr(sets, "sampler", noting_sampler)
    root = f"{mine}:Labelled"
    kept = mine.with_name("kept.py")
    kept.write_text(mine.read_text().replace(str(renders), str(others)))
    options = f"""data.replay=0.5 data.replay_from={renders} val.keep={kept}:Labelled
        val.first=true val.train_objects=1 vis_every=1 batch_size=4"""
    output = script(*small(root, tmp_path / "run", VALIDATED, options))
    assert "'label' of" in output and "has_label" in output
    assert {bool(has_label) for *_, has_label in trained} == {True, False}
    for path, label, has_label in trained:
        assert has_label == path.startswith(root)
        assert label == (int(path[-2]) + 1 if has_label else 0)
    assert ([4, 5], ["no. 3", "no. 4"]) in sampled  # held out
    assert ([1], ["no. 0"]) in sampled  # trained on
    assert any(labels == [1, 2, 3, 4] for labels, _ in sampled)  # val.keep


@pytest.mark.slow  # CI has this for lbm
@pytest.mark.parametrize("key", ["data.replay_from", "val.root"])
def test_a_class_is_replayed_or_validates_a_run_on_files(key, renders, others, mine, tmp_path):
    replay = 0.5 if key == "data.replay_from" else 0
    options = f"{VALIDATED} batch_size=3 steps=1 data.replay={replay}"
    for name, other in (("files", renders), ("class", f"{mine}:Named")):
        script(*small(others, tmp_path / name, options, f"{key}={other}"))
    assert scores(tmp_path / "class") == scores(tmp_path / "files")


@pytest.mark.expensive
def test_extra_keys_reach_a_users_own_loop(mine):
    dataset = MultiViewDataset(f"{mine}:Labelled", names=["3", "1"], resolution=32)
    dataset.set_epoch(0)
    batch = next(iter(DataLoader(dataset, 2)))
    assert len(batch) == 9 + 2
    noisy = noisy_batch(batch, weights.load_frozen(weights.folders_of("small")))
    assert sorted(noisy["label"].flatten().tolist()) == [2, 4]
    assert sorted(noisy["text"]) == ["no. 1", "no. 3"]


@pytest.mark.parametrize(
    "name, message",
    [
        ("NoColours", "[0]: 'color' is missing (it has normal, mask)"),
        ("Colours", "[0]: 'normal' is missing"),
        ("First", "[0]: 'color' is channels-first"),
        ("Unit", "[0]: 'color' has values in 0..1"),
        ("Smaller", "[0]: 'normal' has shape (6, 16, 16,"),
        ("Three", "[0]: 'color' has 3 views, expected 4"),
        ("Wide", "[0]: 'color' is 32 x 28"),
        ("Opaque", "[0]: 'color' has no transparent pixel"),
        ("Reserved", "[0]: 'camera' is a reserved batch key"),
        ("Failing", "ZeroDivisionError"),
    ],
)
def test_a_mistake_ends_in_one_line_before_the_first_step(mine, tmp_path, name, message):
    words = small(f"{mine}:{name}", tmp_path / "run", "data.check=false")
    line = script(*words, code=2).splitlines()[-1]
    assert line.startswith(f"error: {mine}:{name}") and message in line
    assert not (tmp_path / "run").exists()


@repetition  # of pi3: a broken sequence is replaced and left out
def test_a_bad_item_is_listed_replaced_and_left_out(mine, tmp_path, monkeypatch):
    root, bad = f"{mine}:OneBad", tmp_path / "bad.json"
    words = ["--resolution", 32, "--workers", 1, "--out", tmp_path / "check.png", "--exclude", bad]
    output = script("mvdiff/tools/data.py", "check", root, *words, code=1)
    assert "1 of 5 objects" in output and json.loads(bad.read_text()) == ["2"]
    assert (tmp_path / "check.png").exists()
    options = "steps=1 batch_size=5 data.check=false ema=false max_bad_fraction=0.5"
    output = script(*small(root, tmp_path / "all", options))
    assert f"bad sample replaced: {root}[2]" in output
    cfg = train.parse(small(root, tmp_path / "good", f"data.invalid_list={bad}")[1:])
    assert list(split_objects(cfg)[0]) == ["0", "1", "3", "4"]

    monkeypatch.delattr("common.files.storage.wait_for")  # there is no folder to wait for
    words = ["--checkpoint", tmp_path / "all", "--data", root, "--steps", 1, "--guidance", 1]
    output = script("mvdiff/eval.py", *words)
    assert f"skipped an object: {root}[2]" in output and "4 objects, 4 views" in output


def test_a_class_is_scored_in_the_thread_that_made_it(mine):
    dataset = MultiViewDataset(f"{mine}:Database", resolution=16)
    result = evaluate(repeat_input, dataset, torch.device("cpu"), batch_size=2)
    assert [row["index"] for row in result["objects"]] == list(range(len(dataset)))


@pytest.mark.slow
def test_a_cache_of_a_class_trains_alike_and_says_what_it_lacks(mine, tmp_path):
    root = f"{mine}:Labelled"
    make = ["mvdiff/tools/data.py", "cache", tmp_path / "cache", *small(root, "none")[1:]]
    output = script(*make)
    assert "entries: 5 written" in output and "label, text" in output
    assert "entries: 0 written, 5 kept" in script(*make)
    script(*small(root, tmp_path / "live", "steps=1"))
    script(*small(root, tmp_path / "cached", f"steps=1 data.cache={tmp_path}/cache"))
    live, cached = (metrics(tmp_path / name)[1]["loss/loss"] for name in ("live", "cached"))
    assert cached == pytest.approx(live, rel=1e-4)


@pytest.mark.parametrize("words", ["prepare ROOT --out OUT", "pack ROOT OUT", "convert ROOT OUT"])
def test_commands_for_files_refuse_a_class(mine, tmp_path, words):
    words = words.replace("ROOT", f"{mine}:Objects").replace("OUT", str(tmp_path / "out"))
    output = script(ROOT / "mvdiff/tools/data.py", *words.split(), code=2)
    assert f"{mine}:Objects" in output and not (tmp_path / "out").exists()


@pytest.mark.slow
def test_a_run_on_a_million_items_reads_few(mine, tmp_path):
    script(*small(f"{mine}:Million", tmp_path / "run", VALIDATED))
    assert len((tmp_path / "reads").read_text()) < 80


@pytest.mark.slow
def test_two_ranks_train_on_a_class_as_one_does_on_the_files(renders, mine, tmp_path):
    script(*small(renders, tmp_path / "one", "batch_size=2", VALIDATED))
    run(*small(f"{mine}:Objects", tmp_path / "two", "workers=1", VALIDATED), ranks=2)
    one, two = metrics(tmp_path / "one")[2], metrics(tmp_path / "two")[2]
    for key in ("loss/loss", "val/normal_deg"):
        assert two[key] == pytest.approx(one[key], rel=1e-3)
