"""user_data.py: a user's class, FILE.py:NAME, wherever moge takes the path of a data set."""

import shutil
import json
from pathlib import Path

import numpy as np
import pytest
import torch
from moge_runs import TINY, V1
from moge_runs import images as images
from repetitions import repetition
from runs import call, metrics, same_end, script
from torch.utils.data import default_collate

from moge import eval, loss, model, vis_data, weights
from moge.dataset import MoGeDataset, section_of
from moge.tools import data as tools
from moge.training.validation import read_sample

CLASSES = '''
import sqlite3
from pathlib import Path

import numpy as np
import torch

from moge.readers import read_instance, read_segmentation

ROOT = Path({root!r})
Path(__file__).with_name("imported").touch()


class Files:
    """The arrays of a folder."""

    def __init__(self, index=".index.txt"):
        self.names = (ROOT / index).read_text().split()

    def __len__(self):
        return len(self.names)

    def __getitem__(self, i):
        item = read_instance(ROOT / self.names[i])
        height, width = item["depth"].shape
        item["intrinsics"] = item["intrinsics"] * [[width], [height], [1]]
        item["intrinsics"][:2, 2] -= 0.5
        return item


class Labelled(Files):
    def __getitem__(self, i):
        item = super().__getitem__(i)
        ids, labels = read_segmentation(ROOT / self.names[i] / "segmentation.png")
        part = np.add.outer(np.arange(64) // 24, np.arange(80) // 30) % 2 == 1
        item["image"] = np.where(part[..., None], 255, 0 * item["image"])
        item |= dict(part=torch.from_numpy(part), twice=np.stack([2**40 * part, 7 * part], -1))
        return item | dict(segmentation=ids, labels=labels, number=i, text=f"text {{i}}")


class Segmented(Files):
    def __getitem__(self, i):
        ids, labels = read_segmentation(ROOT / self.names[i] / "segmentation.png")
        return super().__getitem__(i) | dict(segmentation=ids, labels=labels)


class Million(Files):
    def __len__(self):
        return 10**6

    def __getitem__(self, i):
        with open(Path(__file__).with_name("reads"), "a") as file:
            file.write(".")
        return super().__getitem__(i % 6)


class Broken(Files):
    def __getitem__(self, i):
        return super().__getitem__(100 if i == 2 else i)


class Database(Files):
    def __init__(self):
        super().__init__()
        self.connection = sqlite3.connect(":memory:")

    def __getitem__(self, i):
        self.connection.execute("select 1")  # fails in any other thread
        return super().__getitem__(i)


def held_out():
    return Files(".val.txt")


def held_out_labelled():
    return Labelled(".val.txt")


def Changed():
    return [(lambda item: item | {change})(Files()[0])]
'''


@pytest.fixture
def write(images, tmp_path):
    def write(change: str = "{}") -> Path:
        path = tmp_path / "my_data.py"
        path.write_text(CLASSES.format(root=str(images), change=change))
        return path

    return write


@pytest.fixture
def file(write):
    return write()


def train(workspace: Path, path: str | Path, *words: str, steps: int = 2) -> str:
    fixed = [f"data.datasets.0.path={path}", f"workspace={workspace}", f"max_steps={steps}"]
    return script(*TINY, *fixed, "workers=0", *words)


def held_out(path: str | Path) -> str:
    return f"val.datasets=[{{path: '{path}', split: .val.txt}}]"


def scores(out: Path, *words: str | Path) -> dict[str, float]:
    script("moge/eval.py", *words, "--out", out)
    (methods,) = json.loads(out.read_text())["results"].values()
    (result,) = methods.values()
    return {name: value for name, value in result.items() if name != "seconds"}


@pytest.mark.expensive
def test_a_class_is_scored_in_the_thread_that_made_it(file, images, tmp_path):
    words = "--checkpoint", "small", "--limit", 2, "--width", 16, "--height", 12, "--no_check"
    found = scores(tmp_path / "a.json", "--data", f"{file}:Database", *words)
    assert found == scores(tmp_path / "b.json", "--data", f"{file}:Files", *words)


@repetition  # of lbm: a class trains, validates and resumes as its files do
def test_a_class_gives_the_losses_and_scores_of_its_files(file, images, tmp_path):
    train(tmp_path / "files", images, held_out(images))
    output = train(tmp_path / "class", f"{file}:Files", held_out(f"{file}:held_out"))
    ours, theirs = metrics(tmp_path / "class"), metrics(tmp_path / "files")
    for step in (1, 2):
        tags = [tag for tag in theirs[step] if tag.startswith(("loss/", "val/"))]
        assert [ours[step][tag] for tag in tags] == [theirs[step][tag] for tag in tags]
    assert "val/depth_scale_invariant.rel" in tags and "are trained on" not in output

    words = ("--checkpoint", tmp_path / "class", "--segmentation", "--limit=2")
    words += ("--no_check", "--width=96", "--height=72")
    expected = scores(tmp_path / "a.json", *words, "--data", images, "--split", ".index.txt")
    assert scores(tmp_path / "b.json", *words, "--data", f"{file}:Segmented") == expected
    assert "local_points.rel" in expected


@pytest.mark.expensive
def test_extra_keys_follow_the_image_and_change_nothing_else(file):
    options = {"image_sizes": [[112, 84]], "image_augmentation": [], "roll": 20.0}
    labelled = MoGeDataset(f"{file}:Labelled", **options)
    plain = MoGeDataset(f"{file}:Files", **options)
    samples = [labelled.read((position, 112, 84)) for position in range(12)]
    for position, sample in enumerate(samples):
        other = plain.read((position, 112, 84))
        for key in ("depth", "normal", "intrinsics"):
            np.testing.assert_array_equal(sample[key], other[key])
        assert sample["path"] == f"{file}:Labelled[{sample['number']}]"
    entry = eval.open_set({"path": f"{file}:Labelled", "width": 100, "height": 90})
    samples += [read_sample(entry, "1", np.random.default_rng(seed)) for seed in range(3)]
    for sample in samples:
        part, twice = np.asarray(sample["part"]), np.asarray(sample["twice"])
        assert part.dtype == bool and (part == (sample["image"][..., 0] > 127)).mean() > 0.97
        np.testing.assert_array_equal(twice, part[..., None] * [2**40, 7], strict=True)
        assert sample["text"] == f"text {int(sample['number'])}"


def test_a_mixture_has_all_keys_in_a_loader_of_the_users(file, images, capsys):
    section = section_of(images, image_sizes=[[56, 42]])
    section["datasets"] += section_of(f"{file}:Segmented")["datasets"]
    dataset = MoGeDataset(section)
    batch = default_collate([dataset[0], dataset[-1]])
    assert batch["has_segmentation"].tolist() == [False, True]
    assert [bool(ids.int().any()) for ids in batch["segmentation"]] == [False, True]
    assert "'segmentation' of" in capsys.readouterr().out


@pytest.mark.expensive
@pytest.mark.usefixtures("copies_allowed")
def test_extra_keys_reach_loss_network_validation_and_drawing(file, images, tmp_path, monkeypatch):
    batches, inputs = [], []

    def noting_loss(out, truth):
        batches.append(truth)
        return {"loss": out["copy"].mean((1, 2))}

    def forward(self, image, num_tokens, part=None):
        inputs.append((self.training, part is not None and part.shape == image[:, 0].shape))
        copy = torch.zeros_like(image[:, 0]) if part is None else part.float()
        return original(self, image, num_tokens) | {"copy": copy}

    original = model.MoGeV1.forward
    monkeypatch.setitem(loss.LOSSES, "noting_loss", noting_loss)
    monkeypatch.setattr(model.MoGeV1, "forward", forward)
    monkeypatch.setattr(model.MoGeV1, "output_keys", ("copy",))
    words = ["loss.synthetic.mine={function: noting_loss, weight: 1}", "batch_size=4"]
    train(tmp_path / "unlisted", f"{file}:Labelled", *words, steps=1)
    assert inputs and not any(has_part for _, has_part in inputs)

    batches.clear()
    inputs.clear()
    monkeypatch.setattr(model.MoGeV1, "input_keys", ("part",))
    words += [held_out(f"{file}:held_out_labelled"), "vis_every=2", "num_vis_images=1"]
    words += ["data.replay=0.5", f"data.replay_from={images}"]
    output = train(tmp_path / "run", f"{file}:Labelled", *words)
    assert f"WARNING: 'part' of {file}:Labelled" in output
    assert inputs == 2 * [(True, True)] + 3 * [(False, True)]  # 1 drawn and 2 held-out images
    has_part = torch.cat([batch["has_part"] for batch in batches]).tolist()
    assert has_part == [text is not None for batch in batches for text in batch["text"]]
    assert set(has_part) == {False, True}
    given = np.load(tmp_path / "run/vis/gt/0000/further_part.npy")
    found = np.load(tmp_path / "run/vis/step_00000002/0000/further_copy.npy")
    assert given.any() and (given == found).all()

    with pytest.warns(UserWarning, match="'part'"):
        call(eval.main, "--checkpoint", tmp_path / "run", "--data", images, "--limit=1")
    with pytest.raises(TypeError, match="unexpected argument 'other'"):
        weights.build(V1).infer(np.zeros((42, 56, 3), np.uint8), other=given)


@pytest.mark.slow
def test_replay_keep_and_a_resume_with_other_workers(file, images, tmp_path):
    sets = [{"path": f"{file}:Broken", "label_type": "synthetic", "weight": 3}]
    sets += [{"path": str(images), "label_type": "synthetic"}]
    words = [f"data.datasets={json.dumps(sets)}", held_out(images), "val.first=true"]
    words += ["data.replay=0.3", f"data.replay_from={file}:Segmented", f"val.keep={file}:held_out"]
    words += ["batch_size=3", "max_bad_fraction=0.9", "validate_every=2", "data.check=true"]
    output = train(tmp_path / "whole", images, *words, steps=4)
    assert "Broken: 6 images, median depth" in output
    assert f"bad sample replaced: {file}:Broken[2]" in output and "IndexError" in output
    assert metrics(tmp_path / "whole")[0]["reference/depth_scale_invariant.rel"] > 0
    train(tmp_path / "parts", images, *words, "workers=1")
    train(tmp_path / "parts", images, *words, steps=4)
    same_end(tmp_path / "whole", tmp_path / "parts", 4)


@repetition  # of stereo: weights never import the class
def test_weights_and_runs_never_import_the_class(file, images, tmp_path):
    run = tmp_path / "run"
    train(run, f"{file}:Files", steps=1)
    # Another file, which this process has not imported
    for path in (run / "config.yaml", file):
        path.write_text(path.read_text().replace("my_data.py", "other.py"))
    file.rename(tmp_path / "other.py")
    (tmp_path / "imported").unlink()
    photo = images / "val/0000/image.jpg"
    script("moge/infer.py", photo, "--checkpoint", run, "--out", tmp_path / "out")
    script("moge/tools/convert.py", "-i", run, "-o", tmp_path / "model.pt")
    train(tmp_path / "next", images, f"init={run}", steps=1)
    assert not (tmp_path / "imported").exists()


@pytest.mark.expensive
def test_check_lists_what_training_then_excludes(file, tmp_path, capsys):
    words = ("--out", tmp_path / "check.png", "--exclude", tmp_path / "bad.txt", "--workers", 1)
    assert call(tools.main, "check", f"{file}:Broken", *words) == 1
    assert f"{file}:Broken[2]" in capsys.readouterr().out and (tmp_path / "check.png").exists()
    (source,) = MoGeDataset(f"{file}:Broken", exclude=tmp_path / "bad.txt").sources
    assert source.names.tolist() == [b"0", b"1", b"3", b"4", b"5"]


def test_what_needs_files_is_refused(file, tmp_path):
    name = f"{file}:Files"
    for main, words in [
        (tools.main, ("index", name)),
        (tools.main, ("pack", name, tmp_path / "out")),
        (tools.main, ("convert", name, tmp_path / "out")),
        (vis_data.main, (name,)),
        (eval.main, ("--benchmark", "moge2", "--checkpoint", "small", "--data", name)),
    ]:
        with pytest.raises(ValueError, match=r"my_data\.py:Files: .* files"):
            call(main, *words)
    with pytest.raises(ValueError, match=r"has no index file mine\.txt"):
        MoGeDataset(name, index="mine.txt")
    with pytest.raises(ValueError, match=r"has no file part\.png"):
        MoGeDataset(name, depth="part.png")


@pytest.mark.parametrize(
    "change, message",
    [
        ("dict(depth=None)", "'depth' is missing"),
        ("dict(image=item['image'].transpose(2, 0, 1))", "'image' is channels-first"),
        ("dict(image=item['image'] / 255)", "'image' has values in 0"),
        ("dict(depth=item['depth'][1:])", r"'depth' has shape \(63, 80\)"),
        ("dict(intrinsics=item['intrinsics'] / [[80], [64], [1]])", "'intrinsics' is normalised"),
        ("dict(intrinsics=item['intrinsics'].T)", r"'intrinsics' is \[\["),
        ("dict(points=item['image'])", "'points' is a reserved batch key"),
    ],
)
def test_a_mistake_is_found_when_the_class_is_opened(write, change, message):
    with pytest.raises(ValueError, match=rf"my_data\.py:Changed\[0\]: {message}.*, expected"):
        MoGeDataset(f"{write(change)}:Changed")


@pytest.mark.parametrize("valid, metric", [("valid", "metric"), ("valid_mask", "is_metric")])
def test_the_optional_keys(valid, metric, write):
    depth = "np.tile([2, 2, 0, -1, 2], (64, 16))"
    masks = f"sky=np.tile([1, 0, 0, 0, 0], (64, 16)), {valid}=np.tile([0, 0, 1, 1, 1], (64, 16))"
    file = write(f"dict(depth={depth}, {masks}, {metric}=True, normal=np.ones((64, 80, 3)))")
    dataset = MoGeDataset(f"{file}:Changed", normals=False)
    row = dataset.sources[0].instances.read("0")["depth"][0, :5]
    np.testing.assert_array_equal(row, [np.inf, np.nan, np.nan, np.nan, 2])
    sample = dataset.read((0, 56, 42))
    assert sample["is_metric"] and not {"sky", "valid", "metric", "normal"} & sample.keys()


@pytest.mark.slow
def test_a_million_items_open_without_being_read(file, tmp_path):
    other = shutil.copy(file, tmp_path / "other_data.py")
    words = (held_out(f"{other}:Million"), "val.images=2", "data.check=true")
    output = train(tmp_path / "run", f"{file}:Million", *words)
    assert "1000000 images, median depth" in output
    compared = 256 + 256  # held-out and trained items, to find those that are in both
    assert len((tmp_path / "reads").read_text()) < compared + 200
