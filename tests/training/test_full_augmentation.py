"""plain.py --full_augmentation: it gives the samples of train.py, belongs to the run, and works in
a copied folder. Also labels that plain.py must not take literally: a unit of 0, and infinity.
"""

import shutil
import warnings
from importlib import import_module
from pathlib import Path
from unittest import mock

import cv2
import numpy as np
import pytest
import runs
import torch
from numpy.random import default_rng
from repetitions import one_of
from runs import ROOT
from test_plain import PLAIN, checkpoint_path, copy_alone, generated, load, losses, narrow, refusal
from test_plain import train
from torch.utils.data import default_collate

import lbm.dataset
import moge.dataset
import pi3.dataset
import stereo.dataset
from lbm.training import old_runs
from moge.readers import write_depth, write_instance

SYSTEMS = ("lbm", "stereo", "moge", "pi3")
FLAG = "--full_augmentation"
PUBLIC = ("tartanair", "scannet", "co3d")  # the data sets of pi3's default.yaml
expensive = pytest.mark.expensive
SEEDS = pytest.mark.parametrize(
    "seeds", [range(3), pytest.param(range(3, 30), marks=expensive)], ids=["few", "many"]
)


def picture(shape: tuple[int, int], seed: int = 0) -> np.ndarray:
    coarse = default_rng(seed).integers(0, 256, (12, 16, 3), np.uint8)
    return cv2.resize(coarse, shape[::-1], interpolation=cv2.INTER_CUBIC)


def slope(shape: tuple[int, int]) -> np.ndarray:
    """A map of values from 2 to 5."""
    rows, columns = np.indices(shape, np.float32)
    return 2 + rows / shape[0] + 2 * columns / shape[1]


def put_image(path: Path, pixels: np.ndarray) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    assert cv2.imwrite(str(path), pixels)


def write_clip(folder: Path, shape=(48, 80), frames=3, points=60, unknown=0.0, late=False) -> None:
    """unknown: the share of labels that are not annotated. late: frame 0 shows no point."""
    rng = default_rng(0)
    for number in range(frames):
        put_image(folder / f"frames/{number:03d}.png", picture(shape, number))
    coords = rng.uniform(0.1, 0.9, (points, 1, 2)) + rng.uniform(-0.1, 0.1, (points, frames, 2))
    hidden = rng.random((points, frames)) < 0.2
    known = rng.random((points, frames)) >= unknown
    hidden[0], known[0] = False, True  # both loaders may then begin with any frame
    hidden[:, 0] |= late
    labels = {"coords": np.float32(coords * shape[::-1]), "visibility": hidden, "known": known}
    np.save(folder / f"{folder.name}.npy", labels)


def write_pair(root: Path, disparity: np.ndarray) -> None:
    for seed, side in enumerate(("left", "right")):
        put_image(root / side / "rgb/0.png", picture(disparity.shape, seed))
    (root / "left/disparity").mkdir()
    np.save(root / "left/disparity/0.npy", disparity)


def write_view(folder: Path, depth: np.ndarray) -> None:
    folder.mkdir(parents=True)
    K = np.array([[0.9, 0, 0.48], [0, 1.2, 0.53], [0, 0, 1]])
    write_instance(folder, picture((72, 96)), slope((72, 96)), K)
    write_depth(folder / "depth.png", depth)
    with open(folder.parent / ".index.txt", "a") as index:
        index.write(f"{folder.name}\n")


def write_sequence(folder: Path, depth_shape=(72, 96), centre=(45.2, 37.4)) -> None:
    depth = np.uint16(1000 * slope(depth_shape))
    depth[10:15, 12:20] = 0
    (folder / "pose").mkdir(parents=True)
    for number in range(2):
        put_image(folder / f"color/{number}.jpg", picture((72, 96), number))
        put_image(folder / f"depth/{number}.png", depth + number)
        pose = np.eye(4)
        pose[0, 3] = number / 10
        np.savetxt(folder / f"pose/{number}.txt", pose)
    np.savetxt(folder / "intrinsics.txt", [[80, 82, *centre]])


def config_of(system: str, *words: str):
    return import_module(f"{system}.train").parse(list(words))


def kinds(sample: dict) -> dict:
    return {key: (np.asarray(it).dtype, np.shape(it)) for key, it in sample.items()}


def assert_same(ours: dict, theirs: dict, seed: int, rounded: tuple[str, ...] = ()) -> None:
    """rounded: the keys that the two loaders decode with different rounding."""
    assert kinds(ours) == kinds(theirs)
    for key in ours:
        tolerance = 1e-5 if key in rounded else 0
        np.testing.assert_allclose(ours[key], theirs[key], tolerance, err_msg=f"{key}, seed {seed}")


def only(sample: dict, keys: str) -> dict:
    return {key: sample[key] for key in keys.split()}


# ------------------------------------------------------------------------------ the samples

CLIPS = {
    "long, with large frames": {"frames": 7, "shape": (96, 120)},
    "small frames": {"shape": (24, 30)},
    "portrait": {"shape": (90, 50)},
    "few points": {"points": 5},
    "unknown labels": {"unknown": 0.4, "frames": 5},
}


@SEEDS
@pytest.mark.parametrize("case", CLIPS)
def test_lbm_gives_the_clips_of_train(case, seeds, tmp_path):
    write_clip(tmp_path / "set/a", **CLIPS[case])
    words = f"data.root={tmp_path / 'set'}", f"workspace={tmp_path / 'new'}"
    cfg = config_of("lbm", *words, "model.input_size=[32,64]", "data.frames=3", "data.points=24")
    theirs = lbm.dataset.open_data(cfg, check=False, resize=old_runs.resizes(cfg))
    ours = PLAIN["lbm"].Samples(tmp_path / "set", (32, 64), 3, 24, "full")
    for seed in seeds:
        assert_same(ours.load(0, default_rng(seed)), theirs.sample("a", default_rng(seed)), seed)


def disparities(case: str) -> np.ndarray:
    disparity = 8 * slope((40, 70) if case == "smaller than the crop" else (120, 200))
    if case == "partly unknown or too large":
        disparity = 8 * slope((80, 520))  # train.py drops what exceeds the width
        disparity[:, :60] = 0
        disparity[20:30] = np.inf
        disparity[35:55] = np.linspace(300, 500, 20)[:, None]
    if case == "labels on one side":  # crops are drawn again
        disparity[:, :125] = 0
    return disparity


PAIRS = ("large", "smaller than the crop", "partly unknown or too large", "labels on one side")


@SEEDS
@pytest.mark.parametrize("case", PAIRS)
def test_stereo_gives_the_crops_of_train(case, seeds, tmp_path):
    write_pair(tmp_path, disparities(case))
    theirs = stereo.dataset.open_data(config_of("stereo", f"data.datasets.0.path={tmp_path}"), 1)
    (source,) = theirs.sets
    limit = PLAIN["stereo"].PUBLISHED["model"]["max_disp"]
    ours = PLAIN["stereo"].Samples(tmp_path, (64, 96), limit, "full")
    for seed in seeds:
        expected = theirs.sample(source, source.pairs[0], (64, 96), default_rng(seed))
        expected = only(expected, "left_image right_image disparity disparity_mask")
        assert_same(ours.load(0, default_rng(seed)), expected, seed)


def depths(case: str) -> np.ndarray:
    depth = slope({"smaller": (36, 48), "larger": (144, 192)}.get(case, (72, 96)))
    if case == "holes and sky":
        depth[:25] = np.inf
        depth[40:50, 30:60] = np.nan
    if case == "far":  # it is clamped
        depth[:30] *= 5000
    return depth


@SEEDS
@pytest.mark.parametrize("case", ["holes and sky", "far", "smaller", "larger"])
def test_moge_gives_the_views_that_train_takes_of_megadepth(case, seeds, tmp_path):
    write_view(tmp_path / "a", depths(case))
    section = config_of("moge", "--config", str(ROOT / "moge/configs/v1.json")).data
    (entry,) = (dict(it) for it in section.datasets if it["name"] == "MegaDepth")
    section = section | {"datasets": [entry | {"path": str(tmp_path)}]}
    theirs = moge.dataset.MoGeDataset(section, normals=False)
    ours = PLAIN["moge"].Samples(tmp_path, augment="full")
    for seed in seeds:
        size = (42, 56) if seed % 2 else (60, 36)
        expected = theirs.view(theirs.sources[0], 0, size[::-1], default_rng(seed))
        expected = only(expected, "image depth intrinsics")
        assert_same(ours.load(0, default_rng(seed), size), expected, seed, ("depth",))


@SEEDS
@pytest.mark.parametrize("depth_shape", [(72, 96), (36, 48), (27, 36)], ids=str)
def test_pi3_gives_the_views_of_train(depth_shape, seeds, tmp_path):
    """Of the same frames: plain.py chooses them in its own way."""
    write_sequence(tmp_path / "a", depth_shape)
    unused = [f"{key}.{name}=0" for key in ("data.weights", "val.samples") for name in PUBLIC]
    words = f"data.folder.root={tmp_path}", "data.weights.folder=1", "load_vggt=false"
    theirs, _ = pi3.dataset.open_data(config_of("pi3", *unused, *words, "freeze_encoder=false"))
    ours = PLAIN["pi3"].Samples(tmp_path, (42, 56), augment="full")
    ours.choose = lambda files, rng, views: files
    for seed in seeds:
        rng = default_rng(seed)
        views = [
            theirs.view(theirs.readers[0], 0, number, (56, 42), False, rng) for number in (0, 1)
        ]
        expected = {key: np.stack([view[key] for view in views]) for key in views[0]}
        expected["poses"] = pi3.dataset.to_float32(expected["poses"])
        assert_same(ours.load(0, default_rng(seed), 2), expected, seed, ("depth",))


def test_the_published_sizes_are_those_of_train():
    """The tests above use smaller ones."""
    recipes = {system: PLAIN[system].PUBLISHED for system in SYSTEMS}
    cfg = config_of("lbm")
    expected = [tuple(cfg.model.input_size), cfg.data.frames, cfg.data.points]
    assert [recipes["lbm"][key] for key in ("size", "frames", "points")] == expected
    assert [list(recipes["stereo"]["size"][::-1])] == config_of("stereo").data.image_sizes
    assert list(recipes["pi3"]["size"][::-1]) == config_of("pi3").data.resolution
    data = config_of("moge", "--config", str(ROOT / "moge/configs/v1.json")).data
    assert list(recipes["moge"]["area"]) == data.area_range
    assert list(recipes["moge"]["aspect"]) == data.aspect_ratio_range


# ------------------------------------------------------------------------------ the run


@pytest.fixture(scope="module")
def system(request):
    return request.param


def each_system(*slow: str):
    """For a test that trains. slow: the systems that only `make test-long` runs it with."""
    cases = [
        pytest.param(it, marks=pytest.mark.slow if it in slow else expensive) for it in SYSTEMS
    ]
    return pytest.mark.parametrize("system", cases, indirect=True)


@pytest.fixture(scope="module")
def data(system, tmp_path_factory):
    return generated(tmp_path_factory, system)


def two_steps(system: str, data: Path, out: Path, *words) -> Path:
    """Trains into `out`. Beside it, `killed` is the run as it was after the first step."""
    save = PLAIN[system].save_checkpoint

    def save_and_copy(checkpoint, path):
        save(checkpoint, path)
        if checkpoint["step"] == 1:
            shutil.copytree(out, out.with_name("killed"))

    with mock.patch.object(PLAIN[system], "save_checkpoint", save_and_copy):
        train(system, data, out, "--tiny", "--steps", 2, *words)
    return out


@pytest.fixture(scope="module")
def full(system, data, tmp_path_factory):
    return two_steps(system, data, tmp_path_factory.mktemp("full") / "out", FLAG)


@pytest.fixture(scope="module")
def simple(system, data, tmp_path_factory):
    return two_steps(system, data, tmp_path_factory.mktemp("simple") / "out")


def halfway(out: Path, tmp_path: Path) -> Path:
    return shutil.copytree(out.with_name("killed"), tmp_path / "out")


@each_system("stereo")
def test_a_run_keeps_the_option(system, data, full, tmp_path):
    out = halfway(full, tmp_path)
    assert len(losses(train(system, data, out, "--tiny", "--steps", 2).output)) == 1
    assert load(out)["recipe"]["augment"] == "full"
    assert runs.difference(load(out), load(full)) == []
    assert "note:" not in train(system, data, out, "--tiny", "--steps", 2, FLAG).output


@each_system("stereo")
def test_the_default_is_the_simple_augmentation(system, full, simple):
    assert PLAIN[system].PUBLISHED["augment"] is True
    assert load(simple)["recipe"]["augment"] is True
    assert runs.difference(load(simple)["model"], load(full)["model"])


@each_system("stereo")
def test_a_run_that_began_without_the_option_refuses_it(system, data, simple, tmp_path):
    out = halfway(simple, tmp_path)
    line = refusal(system, data, out, "--tiny", "--steps", 2, FLAG)
    assert FLAG in line and str(out) in line
    train(system, data, out, "--tiny", "--steps", 2)
    assert runs.difference(load(out), load(simple)) == []


@each_system("lbm", "stereo", "moge")
def test_fine_tuning_takes_the_option(system, data, simple, tmp_path):
    augment = import_module(f"{system}.augment")
    name = "training_view" if system == "pi3" else "training_sample"
    with mock.patch.object(augment, name, wraps=getattr(augment, name)) as function:
        out = two_steps(system, data, tmp_path / "out", "--init", simple, FLAG)
    assert function.call_count >= 2
    assert only(load(out)["recipe"], "augment fine_tune") == {"augment": "full", "fine_tune": True}
    output = train(system, data, tmp_path / "killed", "--tiny", "--steps", 2).output
    assert np.isfinite(losses(output)).all()
    assert runs.difference(load(tmp_path / "killed"), load(out)) == []


@each_system("lbm", "stereo", "moge")
def test_fine_tuning_does_not_inherit_the_option(system, data, full, tmp_path):
    train(system, data, tmp_path, "--tiny", "--steps", 1, "--init", full)
    assert load(tmp_path)["recipe"]["augment"] is True


# ------------------------------------------------------------------------------ copies

WITHOUT_COMMON = 'sys.modules["common"] = None  # importing it fails\n'


def copy_with_augmentation(system: str, project: Path, lines: str = "") -> Path:
    script = copy_alone(system, project, WITHOUT_COMMON + lines)
    shutil.copy(ROOT / system / "augment.py", script.parent)
    if system == "moge":
        shutil.copytree(ROOT / "moge/formats", script.with_name("formats"))
    return script


@each_system("lbm", "stereo")
def test_a_copy_without_common_trains_alike(system, data, full, tmp_path):
    script = copy_with_augmentation(system, tmp_path)
    runs.run(script, data, tmp_path / "out", "--tiny", "--steps", 2, FLAG, cwd=tmp_path)
    assert runs.difference(load(tmp_path / "out")["model"], load(full)["model"]) == []


@each_system("lbm", "stereo", "moge")
def test_a_copy_trains_on_two_ranks_with_workers(system, data, tmp_path):
    script = copy_with_augmentation(system, tmp_path, 'TINY["workers"] = 1')
    words = data, tmp_path / "out", "--tiny", "--steps", 2, FLAG
    output = runs.run(script, *words, ranks=2, cwd=tmp_path)
    assert "2 processes" in output and np.isfinite(losses(output)).sum() == 2
    recipe = load(tmp_path / "out")["recipe"]
    assert only(recipe, "augment workers") == {"augment": "full", "workers": 1}


@each_system("stereo")
@pytest.mark.parametrize("state", ["new", "stored"])
def test_a_copy_names_what_it_lacks(state, system, data, full, tmp_path):
    script = copy_with_augmentation(system, tmp_path)
    words = [halfway(full, tmp_path)] if state == "stored" else [tmp_path / "out", FLAG]
    for name in ("augment.py", "formats") if system == "moge" else ("augment.py",):
        aside = script.with_name(name).rename(tmp_path / "aside")
        output = runs.run(script, data, *words, "--tiny", "--steps", 2, code=2, cwd=tmp_path)
        assert output.count("error:") == 1 and "Traceback" not in output
        assert str(script.with_name(name)) in output.splitlines()[-1]
        aside.rename(script.with_name(name))
    assert checkpoint_path(tmp_path / "out").exists() == (state == "stored")


# ------------------------------------------------------------------------------ the fall-back

FALLING_BACK = ("lbm", "moge", "pi3")


def write_both(system: str, root: Path) -> None:
    """The full augmentation can use `easy`, the first sample, but never or rarely `hard`."""
    if system == "lbm":
        write_clip(root / "easy")
        write_clip(root / "hard", late=True)
    elif system == "moge":
        write_view(root / "easy", slope((72, 96)))
        corner = np.full((72, 96), np.nan, np.float32)
        corner[:3, :3] = 3
        write_view(root / "hard", corner)
    else:
        write_sequence(root / "easy")
        write_sequence(root / "hard", centre=(48, 10))


def loader(system: str, root: Path, augment: bool | str = "full"):
    """A function of (index, seed) that loads a sample."""
    sizes = [(32, 64), 3, 24] if system == "lbm" else [(42, 56)]
    samples = PLAIN[system].Samples(root, *sizes, augment=augment)
    more = {"lbm": [], "moge": [(42, 56)], "pi3": [2]}[system]
    return lambda index, seed: samples.load(index, default_rng(seed), *more)


@pytest.mark.parametrize("name", FALLING_BACK)
def test_a_sample_that_falls_back_is_usable_and_reported_once(name, tmp_path):
    write_both(name, tmp_path)
    sample = loader(name, tmp_path)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        easy = [sample(0, seed) for seed in range(8)]
        assert not caught
        hard = [sample(1, seed) for seed in range(8)]
    assert [str(tmp_path / "hard") in str(it.message) for it in caught] == [True]
    assert all(kinds(it) == kinds(easy[0]) for it in hard)
    batch = {key: values[1:] for key, values in default_collate([easy[0], *hard]).items()}
    if name == "lbm":  # each point is queried where it is visible
        times = batch["queries"][..., 0].long()
        assert batch["valid"].all() and batch["visible"].gather(1, times[:, None]).all()
    elif name == "moge":  # the full augmentation fills an empty view with 1
        depth = batch["depth"]
        assert (depth.isnan() | ((depth - 3).abs() < 0.01)).all()
    else:
        assert (batch["depth"] > 0).float().mean() > 0.9


def test_a_clip_whose_points_no_crop_shows_falls_back(tmp_path):
    """The crops are centred on the mean of the points, which is far from each of them."""
    write_clip(tmp_path / "a", shape=(256, 64), points=2)
    coords = np.float32([[[32, 40]] * 3, [[32, 216]] * 3])
    np.save(tmp_path / "a/a.npy", {"coords": coords, "visibility": np.zeros((2, 3), bool)})
    samples = PLAIN["lbm"].Samples(tmp_path, (32, 64), 3, 24, "full")
    samples.whole_frame = True  # as in a fine-tuning
    with pytest.warns(UserWarning, match="simple augmentation"):
        found = [samples.load(0, default_rng(seed))["valid"].any() for seed in range(8)]
    assert all(found)


@expensive
@pytest.mark.parametrize("name", [pytest.param("lbm", marks=pytest.mark.slow), "moge", "pi3"])
def test_two_workers_report_the_fall_back_once(name, tmp_path):
    """Each worker meets such samples. The second is late, so that they do not meet them at once."""
    write_both(name, tmp_path / "set")
    lines = """
TINY["workers"] = 2
warnings.simplefilter("always", UserWarning)
def _warn_of_fallback(has_warned, *more, warn=_warn_of_fallback):
    worker = torch.utils.data.get_worker_info().id
    for _ in range(3000 * worker):
        if Path("met_0").exists():
            break
        time.sleep(0.01)
    warn(has_warned, *more)
    Path(f"met_{worker}").touch()
def get_batch(samples, *more, get=get_batch, load=Samples.load):
    samples.load = lambda index, *rest: load(samples, 1, *rest)
    return get(samples, *more)
"""
    script = copy_with_augmentation(name, tmp_path, lines)
    words = tmp_path / "set", tmp_path / "out", "--tiny", "--steps", 4, FLAG
    output = runs.run(script, *words, cwd=tmp_path)
    assert (tmp_path / "met_0").exists() and (tmp_path / "met_1").exists()
    assert output.count(str(tmp_path / "set/hard")) == 1


# ------------------------------------------------------------------------------ labels


@pytest.fixture(scope="module")
def fine_tune_moge_2(tmp_path_factory):
    """A function of (out, steps, *words) that returns the output and the last scale loss."""
    plain = PLAIN["moge"]
    stack = {"dim_in": [8, 8], "dim_res_blocks": [8, 8], "num_res_blocks": 0}
    stack |= {"resamplers": ["bilinear"], "res_block_in_norm": "none"}
    encoder = {"backbone": "dinov2_vits14", "intermediate_layers": 1, "dim_out": 8}
    config = {
        "encoder": encoder | {"encoder_options": narrow("moge")["model"]["encoder_options"]},
        "neck": stack | {"dim_in": [10, 2], "dim_out": None},
        "points_head": stack | {"dim_out": [None, 3]},
        "mask_head": stack | {"dim_out": [None, 1]},
        "scale_head": {"dims": [48, 1]},
        "remap_output": "exp",
        "num_tokens_range": [20, 30],
    }
    folder = tmp_path_factory.mktemp("moge_2")
    write_view(folder / "set/a", slope((72, 96)))
    torch.manual_seed(0)
    weights = plain.build_model({"model": config, "checkpointing": False}).state_dict()
    torch.save({"model": weights, "model_config": config}, folder / "model.pt")
    terms = []
    compute = plain.version_2_terms

    def noting(out, *more):
        scale = out["scale"].abs() + 0.1  # random weights may need a negative one, which is ignored
        terms.append(compute(out | {"scale": scale}, *more))
        return terms[-1]

    def fine_tune(out: Path, steps: int, *words) -> tuple[str, float]:
        terms.clear()
        words = "--tiny", "--init", folder / "model.pt", "--steps", steps, *words
        with mock.patch.object(plain, "version_2_terms", noting):
            output = train("moge", folder / "set", out, *words).output
        return output, terms[-1]["metric_scale"].sum().item()

    return fine_tune


@expensive
@pytest.mark.parametrize("place", one_of(["option", "recipe"], "option"))
def test_a_depth_unit_of_0_trains_no_scale(place, fine_tune_moge_2, tmp_path, monkeypatch):
    words = ["--depth_unit", 0] if place == "option" else []
    if place == "recipe":
        monkeypatch.setitem(PLAIN["moge"].TINY, "depth_unit", 0)
    for steps in (1, 2):
        assert fine_tune_moge_2(tmp_path, steps, *words)[1] == 0


@expensive
def test_a_run_that_stored_a_depth_unit_of_0_keeps_its_losses(fine_tune_moge_2, tmp_path):
    """Up to 0.19 it acted as 1."""
    fine_tune_moge_2(tmp_path / "one", 1, "--depth_unit", 1)
    out = shutil.copytree(tmp_path / "one", tmp_path / "zero")
    saved = load(out)
    saved["recipe"]["depth_unit"] = 0.0
    torch.save(saved, checkpoint_path(out))
    warned = lambda text: [it for it in text.splitlines() if "WARNING" in it and "depth_unit" in it]
    for steps, words in ((2, []), (3, ["--depth_unit", 0])):
        expected, scale_loss = fine_tune_moge_2(tmp_path / "one", steps)
        output, found = fine_tune_moge_2(out, steps, *words)
        assert found == scale_loss > 0 and losses(output) == losses(expected)
        assert not warned(expected)
        assert ["OUT" in line for line in warned(output)] == [True]


@expensive
@pytest.mark.parametrize("words", [[], [FLAG]], ids=["simple", "full"])
@pytest.mark.parametrize(("value", "count"), [(np.inf, 0), (500, 1)])
def test_only_finite_disparities_are_beyond_max_disp(value, count, words, tmp_path):
    disparity = slope((64, 96))
    disparity[20:44] = value
    write_pair(tmp_path / "set", disparity)
    words = tmp_path / "set", tmp_path / "out", "--tiny", "--steps", 1, *words
    output = train("stereo", *words).output
    assert sum("WARNING" in it and "max_disp" in it for it in output.splitlines()) == count
    assert np.isfinite(losses(output)).sum() == 1
