"""stereo/user_data.py: a user's data set class, FILE.py:NAME, and its further keys."""

import json
import shutil

import numpy as np
import pytest
from repetitions import repetition
from runs import metrics, run, same_end, script
from stereo_trees import put

from common import data
from common.files.images import read_image, write_image
from stereo import augment, loss, model
from stereo.dataset import AUGMENTATIONS, StereoDataset, StereoSet
from stereo.eval import predictor, score
from stereo.readers import list_pairs, read_further, read_truth
from stereo.weights import load_model

pytestmark = pytest.mark.usefixtures("run_opencv_once")

SOURCE = '''
import sqlite3

import cv2
import numpy as np
import torch

H, W = 72, 104


def texture(seed):
    coarse = np.random.default_rng(seed).integers(0, 256, (H // 3, W // 2, 3), np.uint8)
    return cv2.resize(coarse, (2 * W, H), interpolation=cv2.INTER_CUBIC)


class Pairs:
    """A box before a wall."""

    def __len__(self):
        return 4

    def view(self, i, is_right):
        far, near = 3 + i, 12 + i
        x = np.arange(W) + is_right * near
        box = np.zeros((H, W), bool)
        box[20:50] = (x >= 40) & (x < 70)
        wall = texture(i)[:, is_right * far :][:, :W]
        image = np.where(box[..., None], texture(9)[:, x], wall)
        return image, np.where(box, near, far).astype(np.float32)

    def __getitem__(self, i):
        (left, disparity), (right, of_right) = self.view(i, 0), self.view(i, 1)
        views = {"left_image": left, "right_image": right}
        return views | {"disparity": disparity, "right_disparity": of_right}


class Labelled(Pairs):
    def __getitem__(self, i):
        item = super().__getitem__(i)
        box = item["disparity"] > 10
        more = {"box": box, "depth": 1 / item["disparity"], "scene": i, "camera": "zed"}
        return {key: torch.from_numpy(value) for key, value in item.items()} | more


class Copies(Pairs):
    """With copies of the images, which must still be the images after any augmentation."""

    def __getitem__(self, i):
        item = super().__getitem__(i)
        left, right = item["left_image"], item["right_image"]
        item |= {"twin": left, "right_twin": right, "left_alone": left, "right_single": right}
        item |= {"known": np.ones((H, W), bool), "right_seen": np.ones((H, W), bool)}
        return item | {"own": item["disparity"]}


class Warped(Copies):
    def __getitem__(self, i):
        return super().__getitem__(i) | {"right_disparity": None}


class Lidar(Warped):
    def __getitem__(self, i):
        item = super().__getitem__(i)
        hit = np.random.default_rng(i).random((H, W)) < 0.1
        points = item["disparity"] + np.random.default_rng(i).uniform(0, 0.4, (H, W))
        points = np.where(hit, points, 0).astype(np.float32)
        return item | {"disparity": points, "own": points, "sparse": True}


class Masked(Pairs):
    def __getitem__(self, i):
        item = super().__getitem__(i)
        item["disparity"][0, :3] = np.nan, -1, np.inf
        counts = np.arange(H)[:, None] + np.zeros(W) < 60
        return item | {"disparity_mask": counts, "non_occluded": item["disparity"] > 10}


class Million(Pairs):
    reads = 0

    def __len__(self):
        return 10**6

    def __getitem__(self, i):
        Million.reads += 1
        assert Million.reads < 20
        return super().__getitem__(i % 4)


class Damaged(Pairs):
    def __getitem__(self, i):
        return super().__getitem__(i) if i != 1 else 1 / 0


class InDatabase(Pairs):
    def __init__(self):
        self.database = sqlite3.connect(":memory:")

    def __getitem__(self, i):
        (number,) = self.database.execute("SELECT ?", (int(i),)).fetchone()
        return super().__getitem__(number)


class HeldOut(Labelled):
    def view(self, i, is_right):
        return super().view(i + 4, is_right)


class Reference(Damaged):
    view = lambda self, i, is_right: Pairs().view(i + 8, is_right)


def changed(change):
    return [item | change(item) for item in map(Pairs().__getitem__, range(4))]


Missing = lambda: changed(lambda it: {"right_image": None})
First = lambda: changed(lambda it: {"left_image": it["left_image"].transpose(2, 0, 1)})
Unit = lambda: changed(lambda it: {"right_image": it["right_image"] / 255})
Smaller = lambda: changed(lambda it: {"disparity": it["disparity"][::2, ::2]})
Coded = lambda: changed(lambda it: {"disparity": 256 * it["disparity"]})
Reserved = lambda: changed(lambda it: {"label": 3})
Twins = lambda: changed(lambda it: {"a": it["disparity"], "right_a": it["disparity"] > 0})
MASKS = {"valid_mask": np.tri(H, W) > 0, "right_valid_mask": np.tri(H, W, 20) > 0}
Valid = lambda: changed(lambda it: MASKS | {"right_a": it["right_disparity"], "b": it["disparity"]})
Doubled = lambda: changed(lambda it: {"disparity": 2 * it["disparity"]})
'''


TRAIN = """stereo/train.py --config stereo/configs/tiny.yaml model.hidden_dims=[16,16,16]
    model.cnn_dims=[16,24,32,40] model.cnn_depths=[1,1,1,1] train_iters=1 val.iters=1 val.drawn=1
    val.datasets=[] data.image_sizes=[[64,64]] batch_size=2 log_every=1 vis_every=0 steps=2
    data.check=false workers=0 ema=false"""
MOVES = ["disparity_stretching", "flipping", "vertical_flipping", "misalignment"]


@pytest.fixture(scope="module")
def file(tmp_path_factory):
    path = tmp_path_factory.mktemp("own_class") / "my_data.py"
    path.write_text(SOURCE)
    return path


@pytest.fixture(scope="module")
def folder(file):
    """The arrays of `Pairs`, as files."""
    for pair in list_pairs(f"{file}:Pairs"):
        scene = file.parent / "files" / pair.name
        write_image(scene / "left.png", pair.arrays.left)
        write_image(scene / "right.png", pair.arrays.right)
        for side, disparity in pair.arrays.disparities.items():
            put(scene / f"disp_{side}.npy", disparity)
    return file.parent / "files"


def train(path, workspace, *more, code=0) -> str:
    places = f"data.datasets.0.path={path}", f"workspace={workspace}"
    return script(*TRAIN.split(), *places, *more, code=code)


def crops(path, count, size=(64, 64), **options) -> list[dict]:
    dataset = StereoDataset([StereoSet(str(path), **options)], image_sizes=[size])
    return [dataset.read(position) for position in range(count)]


@pytest.mark.expensive
@pytest.mark.parametrize("options", [{}, {"sparse": True}, {"x_offset": 3}, {"exclude": ["2"]}])
def test_a_class_gives_the_samples_of_files_with_or_without_further_keys(options, file, folder):
    options = options | {"image_augmentation": AUGMENTATIONS}
    wanted = crops(folder, 12, **options)
    for name in ("Pairs", "Labelled"):
        for sample, other in zip(crops(f"{file}:{name}", 12, **options), wanted, strict=True):
            for key in ("left_image", "right_image", "disparity", "disparity_mask"):
                assert np.array_equal(sample[key], other[key])


@pytest.mark.expensive
def test_the_same_run_as_from_files_whose_weights_never_import_the_class(file, folder, tmp_path):
    """Resumed with workers."""
    source, workspace = tmp_path / "gone.py", tmp_path / "class"
    shutil.copy(file, source)
    augmented = f"data.image_augmentation=[{','.join(AUGMENTATIONS)}]"
    train(folder, tmp_path / "files", augmented)
    output = train(f"{source}:Labelled", workspace, augmented, "max_steps=1")
    assert "box, depth, scene, camera" in output
    train(f"{source}:Labelled", workspace, augmented, "workers=2")
    same_end(workspace, tmp_path / "files", 2, but=(".run",))

    source.write_text(f"open({str(tmp_path / 'imported')!r}, 'w')")
    images = folder / "0/left.png", folder / "0/right.png"
    script("stereo/infer.py", *images, "--checkpoint", workspace, "--out", tmp_path / "out")
    train(folder, tmp_path / "next", f"init={workspace}", "steps=1")
    assert (tmp_path / "out/left.pfm").exists() and not (tmp_path / "imported").exists()


@pytest.mark.slow
def test_two_ranks_with_a_class_in_every_place(file, tmp_path):
    path = f"{file}:Labelled"
    words = [f"{key}={path}" for key in ("data.datasets.0.path", "data.replay_from")]
    words += [f"val.keep={file}:HeldOut"]
    words += [f"val.datasets=[{{path: '{file}:HeldOut'}}]", f"workspace={tmp_path}"]
    run(*TRAIN.split(), *words, "data.replay=0.5", "val.first=true", "workers=1", ranks=2)
    assert {"val/epe", "reference/epe", "loss/loss"} <= metrics(tmp_path)[2].keys()


@pytest.mark.parametrize("name", ["Copies", "Warped", "Lidar"])
def test_maps_follow_their_views(name, file, monkeypatch):
    """The images are cut by the nearest pixel here, so that they equal their copies."""
    cut = lambda image, matrix, crop: augment.cv2.warpAffine(image, matrix, crop[::-1], flags=16)
    monkeypatch.setattr(augment, "cut_image", cut)
    moves = [*MOVES, "right_perturbation"]
    least = 0.9 if name == "Lidar" else 0.98  # between its points, edges are a guess
    carried = 0
    for sample in crops(f"{file}:{name}", 16, image_augmentation=moves, flip_from_warp=True):
        is_equal = lambda key, image, sample=sample: (sample[key] == sample[image]).all(-1)
        assert sample["known"].dtype == bool and sample["twin"].dtype == np.uint8
        assert is_equal("twin", "left_image").mean() > 0.95
        assert is_equal("right_twin", "right_image").mean() > 0.95
        for key, mask in (("left_alone", "known"), ("right_single", "right_seen")):
            image = f"{key.split('_')[0]}_image"
            assert is_equal(key, image)[sample[mask]].mean() > least
            assert sample[mask].mean() > 0.7 and not sample[key][~sample[mask]].any()
        carried += not sample["known"].all()
    assert carried >= 4


@pytest.mark.parametrize("name", ["Warped", "Lidar"])
def test_a_map_keeps_the_very_points_of_the_disparities(name, file):
    for sample in crops(f"{file}:{name}", 24, image_augmentation=MOVES, flip_from_warp=True):
        mask = sample["disparity_mask"]
        stretch = sample["disparity"][mask] / sample["own"][mask]
        assert np.ptp(stretch) < 1e-5


def test_each_view_has_its_mask_and_only_the_right_one_moves(file):
    whole = list_pairs(f"{file}:Pairs")[0].arrays.disparities
    pair = list_pairs(f"{file}:Valid", x_offset=3)[0]
    moved = lambda values: np.pad(values[:, 3:], ((0, 0), (0, 3)))
    assert np.array_equal(read_truth(pair), np.tril(whole["left"] + 3))
    assert np.array_equal(read_truth(pair, "right"), moved(np.tril(whole["right"] + 3, 20)))
    maps, _ = read_further(pair)
    assert np.array_equal([maps["b"], maps["right_a"]], [whole["left"], moved(whole["right"])])


@repetition
@pytest.mark.usefixtures("copies_allowed")
def test_replay_and_validation_keep_further_keys(file, folder, tmp_path, monkeypatch):
    seen = []

    def box_loss(out, truth, mask):
        batch = out["batch"]
        seen.append(batch)
        assert batch["left_image"].shape[1:] == (*batch["box"].shape[1:], 3)
        return (out["preds"][-1][:, 0] - truth).abs()[batch["box"]].sum()

    monkeypatch.setitem(loss.FUNCTIONS, "box_loss", box_loss)
    output = train(
        folder,
        tmp_path,
        f"data.datasets=[{{path: '{file}:Labelled', weight: 2}}, {{path: '{folder}', weight: 1}}]",
        *f"data.replay=0.3 data.replay_from={file}:Damaged max_bad_fraction=1".split(),
        f"val.datasets=[{{path: '{file}:Masked', mask: noc}}]",
        *f"val.keep={file}:Reference val.first=true val.pairs=1 batch_size=6".split(),
        *"loss.stereo.box.function=box_loss vis_every=2 num_vis_images=3".split(),
    )
    assert output.count("WARNING: 'box' of") == 1
    assert f"skipped a validation pair: {file}:Reference[1]: " in output
    sources = set()
    for batch in seen[-2:]:
        for path, has_box, box in zip(batch["path"], batch["has_box"], batch["box"], strict=True):
            assert bool(has_box) == ("Labelled" in path) == bool(box.any())
            sources.add(path.rpartition(":")[2][:4])
    assert {"Labe", "Dama", str(folder)[:4]} == sources
    assert {"val/epe", "reference/epe", "loss/box"} <= metrics(tmp_path)[2].keys()
    drawn = list(tmp_path.glob("vis/gt/*/further_box.png"))
    assert drawn and len(np.unique(read_image(drawn[0]).reshape(-1, 3), axis=0)) == 2


@pytest.mark.expensive
@pytest.mark.parametrize("part", ["batch", "out"])
def test_a_key_that_a_loss_lacks_is_named(part, file, tmp_path, monkeypatch):
    function = lambda out, truth, mask: (out["batch"] if part == "batch" else out)["boxes"]
    monkeypatch.setitem(loss.FUNCTIONS, "mine", function)
    output = train(f"{file}:Labelled", tmp_path, "loss.stereo.edge.function=mine", code=2)
    assert "error: loss.stereo.edge reads 'boxes'" in output and "box, depth" in output
    assert not list(tmp_path.glob("checkpoint/0*.pt"))


@repetition
@pytest.mark.usefixtures("copies_allowed")
def test_a_further_input_reaches_the_network_everywhere(file, tmp_path, monkeypatch):
    forward = model.FoundationStereo.forward
    calls = []

    def with_box(self, left, right, iters, init_disp=None, every_iteration=None, box=None):
        calls.append((self.training, left.shape[-2:], box))
        return forward(self, left, right, iters, init_disp, every_iteration)

    monkeypatch.setattr(model.FoundationStereo, "forward", with_box)
    held_out = f"val.datasets=[{{path: '{file}:HeldOut'}}, {{path: '{file}:Pairs'}}]"
    more = "steps=1 val.pairs=1 vis_every=1 num_vis_images=1".split()
    output = train(f"{file}:Labelled", tmp_path, held_out, *more)
    assert "Pairs has no 'box'" in output
    trained, drawn, validated, lacking = calls
    assert trained[0] and trained[2].shape == (2, 64, 64) and drawn[2].shape == (1, 64, 64)
    assert validated[2].nonzero()[[0, -1]].tolist() == [[0, 32, 52], [0, 61, 81]]  # padded by 12
    assert lacking[2] is None

    calls.clear()
    arrays = list_pairs(f"{file}:Labelled")[0].arrays
    run = predictor(load_model(tmp_path), 1, coarse_to_fine=True, scale=0.5)
    run(arrays.left, arrays.right, further=arrays.maps)
    assert [box.shape[1:] for _, _, box in calls] == [size for _, size, _ in calls]
    assert [int(box.sum()) for _, _, box in calls] == [pytest.approx(56, abs=8), 15 * 15]


@repetition
def test_eval_scores_a_class_as_its_files(file, folder, tmp_path):
    def scores(path, *more) -> dict:
        words = "stereo/eval.py --checkpoint small --iters 1 --limit 2 --no_check --scale 0.4"
        script(*words.split(), "--data", path, "--out", tmp_path / "out.json", *more)
        return json.loads((tmp_path / "out.json").read_text())["small"]

    assert scores(f"{file}:Labelled")["per_pair"] == scores(folder)["per_pair"]
    assert scores(f"{file}:Masked")["pixels"] == 2 * (60 * 104 - 3)
    assert scores(f"{file}:Masked", "--mask", "noc")["pixels"] == 2 * 30 * 30


@repetition
def test_check_of_a_class(file, tmp_path):
    def check(name, code) -> str:
        words = "--out", tmp_path / "check.png", "--exclude", tmp_path / f"{name}.txt"
        return script("stereo/tools/data.py", "check", f"{file}:{name}", *words, code=code)

    output = check("Damaged", 1)
    assert "1 problem in 4 pairs" in output and "my_data.py:" in output and "Damaged[1]" in output
    kept = list_pairs(f"{file}:Damaged", exclude=str(tmp_path / "Damaged.txt"))
    assert [pair.name for pair in kept] == ["0", "2", "3"]
    assert (read_truth(kept[1]) == np.where(read_truth(kept[1]) > 10, 14, 5)).all()
    with pytest.raises(ValueError, match=r"Doubled\[.\]: .* not in pixels.*div:2"):
        StereoSet(f"{file}:Doubled").check()


@pytest.mark.parametrize(
    "name, message",
    [
        ("Missing", "'right_image'"),
        ("First", "'left_image' is channels-first"),
        ("Unit", "'right_image' .*0..1"),
        ("Smaller", r"'disparity' .*\(36, 52\)"),
        ("Coded", "'disparity' .*768"),
        ("Reserved", "'label'"),
        ("Twins", "'a' .*'right_a'"),
    ],
)
def test_mistakes_show_when_the_set_is_opened(name, message, file):
    with pytest.raises(ValueError, match=rf"my_data.py:{name}\[0\]: {message}"):
        StereoSet(f"{file}:{name}")


@pytest.mark.parametrize(
    "command, message",
    [
        ("tools/data.py convert {} {out}", "`convert`"),
        ("tools/data.py pack {} {out}", "`pack`"),
        ("tools/data.py index {}", "`index`"),
        ("tools/data.py check {} --codec div:2", "`codec`"),
        ("eval.py --data {} --checkpoint small --benchmark eth3d", "--benchmark"),
    ],
)
def test_what_needs_files_is_refused(command, message, file, tmp_path):
    words = command.format(f"{file}:Pairs", out=tmp_path / "out").split()
    assert message in script(f"stereo/{words[0]}", *words[1:], code=2)
    assert not (tmp_path / "out").exists()


def test_a_million_items_are_not_read(file):
    dataset = StereoDataset(f"{file}:Million", image_sizes=[[64, 64]])
    assert "1000000 pairs" in str(dataset.sets[0])
    assert data.stack([dataset.read(0)])["disparity"].shape == (1, 64, 64)
    assert dataset[999_999]["left_image"].shape == (3, 64, 64)


def test_a_class_that_is_bound_to_its_thread_is_scored(file):
    scored = score(lambda left, right, truth: truth + 1, list_pairs(f"{file}:InDatabase"))
    assert [row["epe"] for row in scored["per_pair"]] == [1, 1, 1, 1]
