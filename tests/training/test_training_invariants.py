"""What holds for every train.py: its step is the textbook one, its ranks share the
work, its validation scores the weights that it keeps, and its labels fit its images.

Every case is named after its loop: `-k lbm` checks that folder's.
"""

from functools import partial
from itertools import islice, pairwise, product

import numpy as np
import painted_scenes as scenes
import pytest
import runs
import torch
from five_loops import CLIP, EMA_DECAY, LOOPS, LR, SLOW, TIMEOUT, WEIGHT_DECAY, watched
from painted_scenes import SAMPLES, SKY, UNKNOWN, WRONG, Origin, is_nearby, moved
from repetitions import all_but, one_of, repetition
from safetensors.numpy import load_file
from scipy.ndimage import binary_erosion
from short_runs import parse
from watched_training import HEAD_GRADIENT, HEAD_LR, LOSS_SCALE, digest

import lbm.augment
import lbm.dataset
import moge.augment
import moge.dataset
import mvdiff.dataset
import pi3.augment
import pi3.dataset
import stereo.augment
import stereo.dataset
from common import data, dist
from mvdiff.augment import compose
from mvdiff.nets import clip
from mvdiff.nets.camera import camera_angles, camera_vectors

WITH_EMA = [name for name, loop in LOOPS.items() if loop.ema]
BY_EPOCHS = [name for name in LOOPS if name != "pi3.train"]  # pi3 draws with replacement
# `make test` leaves the slower runs to `make test-rest`
SLOWER = ("stereo.train", "mvdiff.train")
STEPPED = all_but(LOOPS, *SLOWER)


@pytest.fixture
def run(name, tmp_path_factory):
    """run(kind, rank=0): a watched run of the test's loop, see five_loops.py."""
    return partial(watched, tmp_path_factory, name)


def tiny_config(system: str, words: str):
    return parse(system, "--config", runs.ROOT / system / "configs/tiny.yaml", *words.split())


def norm(arrays: dict) -> float:
    return float(np.linalg.norm([np.linalg.norm(array) for array in arrays.values()]))


def differing(first: dict, second: dict) -> list[str]:
    """The names of the arrays that are not exactly the same in both."""
    assert first.keys() == second.keys()
    return [key for key in first if not np.array_equal(first[key], second[key])]


def mean_gradient(batches: list[dict]) -> dict:
    """The mean of the gradients of some micro-batches' losses, whatever the loop did to these."""
    mean = {}
    for batch in batches:
        for key, gradient in batch["gradients"].items():
            mean[key] = mean.get(key, 0) + gradient / batch["factor"] / len(batches)
    return mean


def assert_same_gradient(found: dict, expected: dict) -> None:
    """For each parameter, up to the rounding of sums."""
    assert found.keys() == expected.keys()
    rounding = 1e-6 * norm(expected)
    for key, gradient in expected.items():
        error = np.linalg.norm(found[key] - gradient)
        assert error <= 1e-3 * np.linalg.norm(gradient) + rounding, key


def assert_averaged(run, decays: tuple) -> None:
    """The buffers are averaged too."""
    average = run.steps[0]["before"]
    for number, (step, decay) in enumerate(zip(run.steps, decays, strict=True), 1):
        expected = dict(step["after"])
        for key, value in step["after"].items():
            if value.dtype.kind == "f":
                expected[key] = decay * average[key] + (1 - decay) * value
        average = run.kept(number)
        assert average.keys() == expected.keys()
        for key, value in expected.items():
            assert (abs(average[key] - value) <= 1e-6 * (1 + abs(value))).all(), (number, key)


# ------------------------------------------------------------------------------ the step


@pytest.mark.expensive
class TestStep:
    """Three steps of two micro-batches under a loss scale. `make smoke` runs these."""

    @pytest.mark.parametrize("name", STEPPED)
    def test_gradients_are_cleared_once_a_step(self, run):
        for step in run("accumulated").steps:
            assert [batch["is_cleared"] for batch in step["batches"]] == [True, False]

    @pytest.mark.parametrize("name", STEPPED)
    def test_every_micro_batch_is_new_and_counts_half(self, run):
        batches = [batch for step in run("accumulated").steps for batch in step["batches"]]
        assert [batch["factor"] for batch in batches] == 6 * [LOSS_SCALE / 2]
        assert len({batch["inputs"][0] for batch in batches}) == 6
        assert len({(*batch["items"], batch["images"]) for batch in batches}) == 6

    @pytest.mark.parametrize("name", all_but(BY_EPOCHS, *SLOWER))
    def test_each_epoch_takes_every_item_in_an_order_of_its_own(self, run):
        """The tiny data sets have four items."""
        steps = run("accumulated").steps
        items = [batch["items"][0] for step in steps for batch in step["batches"]]
        assert len(set(items[:4])) == 4 and items[4:] != items[:2]

    @pytest.mark.parametrize("name", STEPPED)
    def test_the_mean_gradient_is_unscaled_and_then_clipped(self, run):
        """The log has its length before that."""
        rows = runs.metrics(run("accumulated").workspace)
        for number, step in enumerate(run("accumulated").steps, 1):
            mean = mean_gradient(step["batches"])
            assert norm(mean) > 2 * CLIP
            length = norm(mean | {"head": HEAD_GRADIENT})
            assert rows[number]["train/grad_norm"] == pytest.approx(length, rel=1e-3)
            clipped = {key: gradient * CLIP / length for key, gradient in mean.items()}
            (update,) = step["updates"]
            assert_same_gradient(update["gradients"], clipped)

    @pytest.mark.parametrize("name", STEPPED)
    def test_a_second_network_is_treated_like_the_first(self, name, run):
        """Its gradient is cleared, unscaled and clipped with the other, its rate follows the
        schedule, and its optimizer is saved.
        """
        accumulated = run("accumulated")
        for step, factor in zip(accumulated.steps, LOOPS[name].schedule, strict=True):
            length = norm(mean_gradient(step["batches"]) | {"head": HEAD_GRADIENT})
            (update,) = step["head_updates"]
            expected = HEAD_GRADIENT * CLIP / length, HEAD_LR * factor
            assert update == pytest.approx(expected, rel=1e-3)
        assert len(runs.checkpoint(accumulated.workspace, 3, "optimizer")["optimizers"]) == 2

    @pytest.mark.parametrize("name", STEPPED)
    def test_a_large_batch_gives_the_mean_of_its_micro_batches(self, name, run):
        """Here without clipping. The batch holds one sample twice: of different samples, the batch
        norms and the means over valid pixels would differ from those of micro-batches.
        """
        first, second = run("accumulated").steps[0]["batches"]
        (step,) = run("large_batch").steps
        assert step["batches"][0]["loss"] == pytest.approx(first["loss"], rel=1e-3)
        expected = mean_gradient([first])
        if name.startswith("stereo"):
            # A random cost volume amplifies rounding: its gradient differs by up to 14 % between
            # two convolution kernels. The loss above covers the term that trains it.
            expected = {key: it for key, it in expected.items() if key.startswith("update_block.")}
        found = step["updates"][0]["gradients"]
        error = {key: found[key] - gradient for key, gradient in expected.items()}
        assert norm(error) < 0.01 * norm(expected)  # rounding takes a few ReLUs over their kink
        assert step["batches"][0]["items"] == first["items"] + second["items"]

    @pytest.mark.parametrize("name", STEPPED)
    def test_each_parameter_gets_its_rate_momentum_and_decay(self, name, run):
        loop = LOOPS[name]
        for number, step in enumerate(run("accumulated").steps):
            (update,) = step["updates"]
            slow = [key for key in update["rates"] if key.startswith(loop.slow)]
            assert slow
            rates = dict.fromkeys(update["rates"], LR * loop.schedule[number])
            rates |= dict.fromkeys(slow, SLOW * LR * (loop.slow_schedule or loop.schedule)[number])
            assert update["rates"] == pytest.approx(rates, rel=1e-3)
            for momentum in update["momenta"]:
                assert momentum == pytest.approx(loop.momenta[number], rel=1e-3)
            for key, decay in update["decays"].items():
                decays = loop.decays_vectors or step["before"][key].ndim > 1
                assert decay == (WEIGHT_DECAY if decays else 0), key

    @pytest.mark.parametrize("name", STEPPED)
    def test_only_the_optimizer_and_the_batch_norms_change_the_network(self, name, run):
        frozen = LOOPS[name].frozen
        is_frozen = lambda key: bool(frozen) and key.startswith(frozen)
        steps = run("accumulated").steps
        first = steps[0]["before"]
        last = steps[-1]["after"]
        for step, following in pairwise(steps):
            assert differing(step["after"], following["before"]) == []
        for step in steps:
            for batch in step["batches"]:
                assert all(map(is_frozen, batch["in_eval_mode"]))
        gradients = steps[-1]["updates"][0]["gradients"]
        for key in first:
            is_changed = not np.array_equal(first[key], last[key])
            if ".running_" in key:
                has_run = last[key.rpartition(".")[0] + ".num_batches_tracked"] > 0
                assert is_changed == has_run and not (is_changed and is_frozen(key)), key
            elif key in gradients and abs(gradients[key]).max() > 1e-7:  # well above Adam's eps
                assert is_changed, key

    @pytest.mark.parametrize("name", STEPPED)
    def test_the_kept_weights_follow_the_formula_of_the_ema(self, name, run):
        """A loop without an EMA keeps the newest weights, as with a decay of 0."""
        assert_averaged(run("accumulated"), LOOPS[name].ema or (0, 0, 0))


# ------------------------------------------------------------------------------ two ranks


class TestTwoRanks:
    """Two steps of two micro-batches on each rank, without clipping. The run is stopped and resumed
    between them.
    """

    @pytest.mark.expensive
    @pytest.mark.parametrize("name", one_of(LOOPS, "moge.train"))
    def test_they_read_different_samples_and_draw_different_numbers(self, run):
        ranks = [run("two_ranks", rank).steps for rank in (0, 1)]
        batches = [[batch for step in steps for batch in step["batches"]] for steps in ranks]
        items = [[batch["items"] for batch in own] for own in batches]
        assert items[0] != items[1]
        assert items[0][::2] + items[1][::2] != items[0][1::2] + items[1][1::2]
        assert len({(*batch["items"], batch["images"]) for own in batches for batch in own}) == 8
        assert len({step["random"] for steps in ranks for step in steps}) == 4

    @pytest.mark.parametrize("name", LOOPS)
    def test_they_step_by_the_mean_of_all_micro_batches_to_equal_weights(self, run):
        """`make test` runs this for all five, whatever it costs."""
        for steps in zip(run("two_ranks", 0).steps, run("two_ranks", 1).steps, strict=True):
            mean = mean_gradient(steps[0]["batches"] + steps[1]["batches"])
            updates = [step["updates"][0] for step in steps]
            assert_same_gradient(updates[0]["gradients"], mean)
            assert differing(updates[0]["gradients"], updates[1]["gradients"]) == []
            unequal = differing(steps[0]["after"], steps[1]["after"])
            assert [key for key in unequal if ".running_" not in key] == []  # each has its own

    @pytest.mark.parametrize("name", LOOPS)
    def test_they_exchange_gradients_only_after_the_last_micro_batch(self, run):
        for rank in (0, 1):
            for step in run("two_ranks", rank).steps:
                assert [batch["exchanges"] > 0 for batch in step["batches"]] == [False, True]

    @pytest.mark.parametrize("name", LOOPS)
    def test_they_wait_for_each_other_as_long_as_asked(self, run):
        assert run("two_ranks").timeouts == [TIMEOUT]

    @pytest.mark.parametrize("name", LOOPS)
    def test_both_go_on_where_they_were(self, name, run):
        """With the weights, moments and samples that follow, and without the loaded checkpoint."""
        first = run("two_ranks")
        log = runs.log_of(first.workspace)
        assert "resumed at step 1" in log and runs.parts_table(log)[0][3] == "loaded from step 1"
        stride = pi3.dataset.STEP_STRIDE if name == "pi3.train" else 4
        for rank in (0, 1):
            steps = run("two_ranks", rank).steps
            assert differing(steps[1]["before"], first.steps[0]["after"]) == []
            assert not steps[1]["holds_checkpoint"]
            positions = [batch["positions"] for step in steps for batch in step["batches"]]
            assert positions == [[rank + it] for it in (0, 2, stride, stride + 2)]
        for step in (1, 2):
            saved = runs.checkpoint(first.workspace, step, "optimizer")
            assert (saved["step"], saved["skipped"]) == (step, 0)
            assert saved.get("position") == (4 * step if name in BY_EPOCHS else None)
            assert {it["step"].item() for it in saved["optimizers"][0]["state"].values()} == {step}
        before, after = (runs.checkpoint(first.workspace, step) for step in (1, 2))
        assert runs.difference(before, after | {"model": before["model"], "step": 1}) == []

    @pytest.mark.expensive
    @pytest.mark.parametrize("name", one_of(LOOPS, "moge.train"))
    def test_the_first_begins_as_a_single_process_does(self, run):
        alone = run("accumulated").steps[0]["batches"][0]
        first = run("two_ranks").steps[0]["batches"][0]
        assert first["factor"] == alone["factor"]
        assert_same_gradient(first["gradients"], alone["gradients"])

    @pytest.mark.parametrize("name", one_of(["mvdiff.train"]))
    def test_every_micro_batch_has_time_steps_of_its_own(self, run):
        steps = run("two_ranks", 0).steps + run("two_ranks", 1).steps
        assert len({batch["inputs"][1] for step in steps for batch in step["batches"]}) == 8

    @pytest.mark.parametrize("name", LOOPS)
    def test_larger_batches_do_not_overlap(self, name, monkeypatch):
        """The runs have one sample in each. Here are the plans for three."""
        system = LOOPS[name].system
        words = f"batch_size={3 * LOOPS[name].batch_size} accumulation=2"
        words += " data.image_num_range=[2,2]" if system == "pi3" else ""
        cfg = tiny_config(system, words)
        monkeypatch.setattr(dist, "world_size", lambda: 2)
        keys = set()
        for rank in (0, 1):
            monkeypatch.setattr(dist, "rank", lambda rank=rank: rank)
            plan = pi3.dataset.plan(cfg, 0) if system == "pi3" else data.plan(cfg, 0)
            keys.update(*islice(plan, 4))
        assert len(keys) == 2 * 2 * 2 * 3

    @pytest.mark.parametrize("name", one_of(WITH_EMA, "moge.train"))
    def test_they_keep_the_average(self, name, run):
        """Here without `ema_warmup`, where that is an option."""
        first, second, _ = LOOPS[name].ema
        second = EMA_DECAY if "ema_warmup" in LOOPS[name].options else second
        assert_averaged(run("two_ranks"), (first, second))

    @pytest.mark.parametrize("name", one_of(LOOPS, "moge.train"))
    def test_both_validate_the_weights_that_the_first_keeps(self, run):
        _, best = run("two_ranks").best()
        for rank in (0, 1):
            weights = run("two_ranks", rank).validations[2]["weights"]
            assert weights == list(map(digest, best.values()))


# ------------------------------------------------------------------------------ validation

DECIDING = {  # the score that chooses the best weights
    "lbm.train": ("val/aj", max),
    "stereo.train": ("val/epe", min),
    "moge.train": ("val/depth_scale_invariant.rel", min),
    "pi3.train": ("val/point_error", min),
    "mvdiff.train": ("val/normal_deg", min),
}
VALIDATED = [(name, "validated") for name in LOOPS]
VALIDATED += [(name, "validated_without_ema") for name in WITH_EMA]


@pytest.mark.parametrize(("name", "kind"), one_of(VALIDATED, ("lbm.train", "validated")))
@pytest.mark.expensive
class TestValidation:
    """After the second and the third step."""

    def test_it_scores_the_weights_that_are_kept(self, kind, run):
        validated = run(kind)
        assert list(validated.validations) == [2, 3]
        saved = {number: validated.kept(number) for number in (2, 3)}
        everything = [*saved.values(), *(step["after"] for step in validated.steps[1:])]
        known = {digest(value) for weights in everything for value in weights.values()}
        known -= set(map(digest, validated.steps[0]["before"].values()))  # frozen nets have 1s too
        for number, validation in validated.validations.items():
            kept = set(map(digest, saved[number].values()))
            assert validation["used"] & known <= kept
            assert len(validation["used"] & kept) > 0.9 * len(kept)  # a few are in no submodule
            assert validation["in_train_mode"] == set()

    def test_the_best_weights_are_those_of_the_best_score(self, name, kind, run):
        validated = run(kind)
        tag, choose = DECIDING[name]
        rows = runs.metrics(validated.workspace)
        step, best = validated.best()
        assert rows[step][tag] == choose(rows[2][tag], rows[3][tag])
        assert differing(best, validated.kept(step)) == []
        if name == "mvdiff.train":
            (file,) = validated.workspace.glob("pipeline/unet/*.safetensors")
            assert differing(load_file(file), best) == []

    def test_it_does_not_change_the_training(self, kind, run):
        """Nor does drawing: the same samples, modes, random numbers and weights."""
        validated = run(kind)
        undisturbed = run("accumulated")
        for found, expected in zip(validated.steps, undisturbed.steps, strict=True):
            assert found["random"] == expected["random"]
            for key in ("inputs", "in_eval_mode"):
                both = zip(found["batches"], expected["batches"], strict=True)
                assert all(mine[key] == theirs[key] for mine, theirs in both)
            assert differing(found["after"], expected["after"]) == []
        if kind == "validated":
            assert differing(validated.kept(3), undisturbed.kept(3)) == []


# ------------------------------------------------------------------------------ labels
# Changes of colour are off, as the colours tell each pixel's place: see painted_scenes.py

EXACT = 0.2  # pixels: how exactly colours of 8 bits tell a place


@pytest.fixture
def scene(tmp_path_factory, monkeypatch):
    """scene(system): the folder of its painted scene."""
    monkeypatch.setattr(stereo.augment, "change_colours", unchanged)
    monkeypatch.setattr(stereo.augment, "erase", unchanged)
    monkeypatch.setattr(moge.augment, "augment_colors", unchanged)
    monkeypatch.setattr(pi3.dataset, "photometric", unchanged)
    return lambda it: runs.once(tmp_path_factory, f"painted_{it}", getattr(scenes, f"write_{it}"))


def unchanged(image, *_):
    return image


def assert_augmented(origins: list[Origin], mirrors: bool) -> None:
    """The images are views of their frames, and of different sizes."""
    assert max(origin.misfit for origin in origins) < 1
    assert np.ptp([origin.step[0] for origin in origins]) > 0.05
    assert {origin.is_mirrored for origin in origins} == {False, mirrors}


def check_tracks(sample: dict, tolerance: float, covered: np.ndarray) -> Origin:
    """covered (T, H, W): the occluders in the whole frames. Like the other checks it asserts that
    the labels are those of the scene, and returns the origin of an image.
    """
    origins = [Origin(frame) for frame in sample["video"]]
    times = [origin.number for origin in origins]
    assert set(np.diff(times)) in ({1}, {2})
    valid = sample["valid"]
    assert valid.sum() > 10 and not sample["visible"][:, ~valid].any()
    tracks = sample["tracks"][:, valid]
    visible = sample["visible"][:, valid]

    true = [
        moved(scenes.TRACKS[origin.number] - 0.5, np.linalg.inv(origin.homography)) + 0.5
        for origin in origins
    ]
    errors = abs(tracks[:, :, None] - np.array(true)[:, None]).max((0, 3))  # to each true track
    points = errors.argmin(1)
    assert errors.min(1).max() < tolerance

    height, width = sample["video"].shape[1:3]
    expected = scenes.VISIBLE[times][:, points]
    expected &= ((tracks >= 0) & (tracks < (width, height))).all(-1)
    size = np.array(covered.shape[:0:-1])
    places = scenes.TRACKS[times][:, points] * size / (scenes.WIDTH, scenes.HEIGHT)
    x, y = places.astype(int).clip(0, size - 1).transpose(2, 0, 1)
    expected &= ~covered[np.arange(len(times))[:, None], y, x]
    assert np.array_equal(visible, expected)
    assert np.array_equal(sample["known"][:, valid], scenes.KNOWN[times][:, points])

    queries = sample["queries"][valid]
    queried = queries[:, 0].astype(int), np.arange(len(queries))
    assert visible[queried].all() and np.array_equal(queries[:, 1:], tracks[queried])
    return origins[0]


def check_disparity(sample: dict, misaligned: float = 0, is_dense: bool = True) -> Origin:
    """Each label leads to the pixel of the other image that shows the same point. misaligned: by
    how many rows it may miss. is_dense: every pixel that has a disparity in the scene has a label.
    """
    left = Origin(sample["left_image"])
    right = Origin(sample["right_image"])
    assert (left.number, right.number) == ((1, 0) if left.is_mirrored else (0, 1))
    matches = left.pixels - sample["disparity"][..., None] * [1, 0]
    shift = left.places - moved(matches, right.homography)
    disparity = -shift[..., 0] if left.is_mirrored else shift[..., 0]

    mask = sample["disparity_mask"]
    kinds = np.where(mask, WRONG, UNKNOWN)
    for kind, value in scenes.DISPARITIES.items():
        kinds[mask & (abs(disparity - value) < 0.25)] = kind
    is_right = is_nearby(kinds, scenes.stereo_surfaces(left.number), left.places, EXACT)
    assert is_right[mask | is_dense].all() and mask.mean() > 0.3
    assert abs(shift[..., 1]).max() < 0.25 + misaligned * left.step[1]
    return left


def check_points(points: np.ndarray, origin: Origin, truth: np.ndarray, reach: float) -> np.ndarray:
    """points (H, W, 3): in the frame's camera; NaN where unknown, infinite for sky. Each lies on a
    surface that its pixel shows, not between two. Returns what kind each is.
    """
    kinds = np.where(np.isnan(points).all(-1), UNKNOWN, WRONG)
    kinds[np.isinf(points).all(-1)] = SKY
    finite = np.nan_to_num(points, posinf=0, neginf=0)
    for kind, plane in scenes.PLANES.items():
        kinds[abs(finite @ plane - 1) < 0.005] = kind  # a pixel aside, the depth differs by 0.002
    assert is_nearby(kinds, truth, origin.places, reach).all()
    return kinds


def check_rays(directions: np.ndarray, origin: Origin, reach: float) -> None:
    """The directions (H, W, 3) of the pixels, in the frame's camera, lead to what these show."""
    seen = moved(directions[..., :2] / directions[..., 2:], scenes.camera(origin.number))
    error = seen - origin.places
    assert abs(error).max() < reach
    assert abs(error.mean((0, 1))).max() < 0.1  # OpenCV resizes colours 0.06 pixels too low


def turn_between(rays: np.ndarray, others: np.ndarray) -> np.ndarray:
    """The orthogonal matrix for which rays @ matrix point most nearly as the others do."""
    units = [it / np.linalg.norm(it, axis=-1, keepdims=True) for it in (rays, others)]
    U, _, V = np.linalg.svd(units[0].reshape(-1, 3).T @ units[1].reshape(-1, 3))
    return U @ V


def check_moge(sample: dict, reach: float) -> Origin:
    """The view's camera is the frame's, perhaps mirrored or turned."""
    origin = Origin(sample["image"], is_turned=True)
    depth = sample["depth"]
    height, width = depth.shape
    rays = scenes.rays((origin.pixels + 0.5) / (width, height), sample["intrinsics"])
    turn = turn_between(rays, scenes.rays(origin.places, scenes.camera(origin.number)))
    check_rays(rays @ turn, origin, EXACT)
    assert np.allclose(sample["intrinsics"][:2, 2], 0.5, atol=0.02)  # as the network assumes

    truth = scenes.surfaces(origin.number)
    kinds = check_points(rays @ turn * depth[..., None], origin, truth, reach)
    assert np.array_equal(sample["depth_mask_inf"], kinds == SKY)
    assert np.array_equal(sample["depth_mask_fin"], kinds != SKY)
    normals = sample["normal"].astype(float) @ turn
    for kind, plane in scenes.PLANES.items():
        # Within two pixels of an edge, a normal is made of both surfaces
        inner = binary_erosion(truth == kind, np.ones((5, 5)))
        is_inner = is_nearby(np.ones(kinds.shape, bool), inner, origin.places, 0)
        errors = normals[is_inner] + plane / np.linalg.norm(plane)
        assert (abs(errors) < 0.02).all()
    return origin


def check_pi3(sample: dict, slack: float = 0) -> Origin:
    """slack: by how many pixels of the view its depth and its rays may be off."""
    views = (sample[key] for key in ("images", "depth", "intrinsics", "poses"))
    for image, depth, K, pose in zip(*views, strict=True):
        origin = Origin(image)
        reach = EXACT + slack * origin.step.max()
        rays = scenes.rays(origin.pixels, K)
        check_rays(rays, origin, reach)
        points = rays * np.where(depth == 0, np.nan, depth)[..., None]
        check_points(points, origin, scenes.surfaces(origin.number, sky=UNKNOWN), reach)
        assert np.allclose(pose, scenes.pose(origin.number), atol=1e-6)
    return origin


def check_views(targets: np.ndarray, condition: np.ndarray, camera: np.ndarray) -> tuple:
    """targets (D, V, 3, S, S) show the object in the input image's window, on its background, with
    normals in its camera's axes. Returns the input's view, window and background, and the domains.
    """
    background = condition[:, 0, 0]
    whole = {view: scenes.balls(view) for view in scenes.AZIMUTHS}

    def picture(view: str, left: int, axes: str = "front") -> np.ndarray:
        normals, mask = (it[:, left : left + scenes.SIDE] for it in whole[view])
        values = np.where(mask[..., None], normals @ scenes.axes_of(axes), background)
        return values.transpose(2, 0, 1)

    inputs = product(scenes.AZIMUTHS, range(scenes.MARGIN + 1))
    given, left = min(inputs, key=lambda it: abs(picture(*it) - condition).max())
    assert abs(picture(given, left) - condition).max() < 0.01
    domains = tuple("normal" if vectors[0, 3] else "color" for vectors in camera)
    assert np.array_equal(camera, camera_vectors(camera_angles(given), domains))
    for domain, views in zip(domains, targets, strict=True):
        axes = given if domain == "normal" else "front"
        expected = [picture(view, left, axes) for view in scenes.AZIMUTHS]
        assert abs(views - expected).max() < 0.01  # 8 bits
    return given, left, background[0], domains


def lbm_colours(image: np.ndarray, rng) -> np.ndarray:
    """Of a clip's first frame, which gets no occluders."""
    lbm.augment.photometric(image[None], np.zeros((1, 0, 2)), np.zeros((1, 0), bool), rng)
    return image


def moge_colours(image: np.ndarray, rng) -> np.ndarray:
    depth = np.ones(image.shape[:2], np.float32)
    return moge.augment.augment_colors(image, depth, moge.augment.AUGMENTATIONS, rng)


COLOUR_CHANGES = {
    "lbm.augment": lbm_colours,
    "stereo.augment": lambda image, rng: stereo.augment.jitter(image, 0 * image, rng, "raft")[0],
    "moge.augment": moge_colours,
    "pi3.augment": pi3.augment.photometric,
}


class TestLabels:
    """With augmentation, at the worst pixel."""

    @pytest.mark.parametrize(
        "options",
        [
            "data.resize=false data.max_stride=2 data.min_points=60",
            "data.resize=true data.late_points=true",
            pytest.param(
                "data.resize=true data.whole_frame=true model.input_size=[64,32]", marks=repetition
            ),
        ],
        ids=["crop", "resized", "stretched"],
    )
    def test_lbm_dataset(self, options, scene, monkeypatch):
        covered = []

        def occlude_noise(frames, *arguments):
            """The frames keep their colours, and the points are hidden as ever."""
            noise = np.random.default_rng(0).integers(0, 256, frames.shape, np.uint8)
            occluded = noise.copy()
            lbm.augment.photometric(occluded, *arguments)
            covered.append((occluded != noise).any(-1))

        monkeypatch.setattr(lbm.dataset, "photometric", occlude_noise)
        monkeypatch.setattr(lbm.augment, "colour_jitter", unchanged)
        monkeypatch.setattr(lbm.augment.cv2, "GaussianBlur", unchanged)
        words = f"data.root={scene('lbm')} data.augment=true data.aug_scale=0.25"
        words += f" data.frames=3 data.points=60 model.input_size=[64,64] {options}"
        dataset = lbm.dataset.open_data(tiny_config("lbm", words), check=False)
        origins = []
        for position in range(SAMPLES):
            sample = dataset.read(position)
            # The published zoom is up to half a pixel off: see `draw_view`
            origins.append(check_tracks(sample, 0.5 + EXACT, covered[-1]))
        assert_augmented(origins, mirrors=True)
        assert np.mean(covered) > 0.02

    @pytest.mark.parametrize(
        ("folder", "sparse", "more", "misaligned"),
        [
            ("both", False, "jittering,eraser", 0),
            ("both", False, "misalignment,right_perturbation", 3.3),
            ("left", False, "", 0),  # the right view's labels are warped, and have gaps
            ("both", True, "", 0),
        ],
        ids=["dense", "misaligned", "warped", "sparse"],
    )
    def test_stereo_dataset(self, folder, sparse, more, misaligned, scene):
        words = f"data.image_sizes=[[64,64]] data.image_augmentation=[{more}]"
        cfg = tiny_config("stereo", f"{words} data.stereo_augmentation=true")
        entries = [{"path": str(scene("stereo") / folder), "sparse": sparse}]
        dataset = stereo.dataset.open_data(cfg, 1, entries)
        is_dense = folder == "both" and not sparse
        samples = map(dataset.read, range(SAMPLES))
        origins = [check_disparity(it, misaligned, is_dense) for it in samples]
        assert_augmented(origins, mirrors=True)

    def test_stereo_masks_what_is_beyond_its_range(self, scene):
        root = scene("stereo") / "left"
        cfg = tiny_config("stereo", "data.image_sizes=[[64,64]] data.max_disparity=8")
        dataset = stereo.dataset.open_data(cfg, 1, [{"path": str(root)}])
        sample = dataset.read(0)
        check_disparity(sample, is_dense=False)
        assert sample["disparity"][sample["disparity_mask"]].max() < 8

    @pytest.mark.expensive
    @pytest.mark.parametrize(
        ("size", "reach"),
        # Depth that is shrunk first may be a pixel of the view off
        [((140, 105), EXACT), pytest.param((42, 56), 1.6, marks=repetition)],
        ids=["enlarged", "shrunk"],
    )
    def test_moge_dataset(self, size, reach, scene):
        section = tiny_config("moge", "data.roll=10").data
        section["datasets"][0] |= {"path": str(scene("moge")), "depth_unit": 0.5}
        dataset = moge.dataset.MoGeDataset(section)
        origins = []
        for position in range(SAMPLES):
            sample = dataset.read((position, *size))
            assert sample["is_metric"]
            sample["depth"] /= 0.5
            origins.append(check_moge(sample, reach))
        assert_augmented(origins, mirrors=True)

    @pytest.mark.expensive
    @pytest.mark.parametrize("whole_frame", one_of([False, True], False))
    def test_pi3_dataset(self, whole_frame, scene):
        words = f"data.folder.root={scene('pi3')} data.weights.folder=1 data.weights.tartanair=0"
        words += f" val.samples.tartanair=0 data.whole_frame={whole_frame}"
        dataset, _ = pi3.dataset.open_data(tiny_config("pi3", words))
        origins = []
        for position in range(SAMPLES):
            sample = dataset.read((position, 2, 56, 56))
            # As in the official crop, depth is taken at a pixel's corner, and K ignores that the
            # resized image has whole pixels
            origins.append(check_pi3(sample, slack=0.5))
            truth = pi3.dataset.unpack(data.stack([sample]))
            rays = scenes.rays(origins[-1].pixels, sample["intrinsics"][-1])
            points = rays * sample["depth"][-1, ..., None]
            assert np.allclose(truth["local_points"][0, -1], points, atol=1e-5)
            assert np.array_equal(truth["mask"][0], sample["depth"] > 0)
        assert_augmented(origins, mirrors=False)

    @pytest.mark.parametrize(
        ("folder", "options", "domains"),
        [
            ("wide", "data.crop=random", 1),
            pytest.param("square", "data.pred_type=mix", 2, marks=repetition),
        ],
        ids=["joint", "mix"],
    )
    def test_mvdiff_dataset(self, folder, options, domains, scene):
        words = f"data.augment=true data.background=random data.resolution={scenes.SIDE} {options}"
        root = str(scene("mvdiff") / folder)
        cfg = tiny_config("mvdiff", words)
        dataset = mvdiff.dataset.open_objects(cfg, scenes.SIDE, root, ["balls"])
        draws = []
        for position in range(SAMPLES):
            batch = data.stack([dataset.read(position)])
            pictures = compose(batch)
            labels = pictures["targets"], pictures["condition"], batch["camera"]
            draws.append(check_views(*(it[0].numpy() for it in labels)))
            expected = clip.normalise(pictures["condition"] / 2 + 0.5)
            assert torch.allclose(pictures["clip"], expected, atol=0.02)
        views, windows, backgrounds, found = map(set, zip(*draws, strict=True))
        assert len(views) > 3 and len(backgrounds) > 3 and len(found) == domains
        assert (len(windows) > 3) == (folder == "wide")

    @pytest.mark.usefixtures("scene")
    @pytest.mark.parametrize("system", ["stereo", "moge", "pi3"])
    def test_extra_maps_follow_their_image(self, system):
        path = f"{scenes.__file__}:{system}_items"
        if system == "stereo":
            sets = [stereo.dataset.StereoSet(path, stereo_augmentation=True)]
            dataset = stereo.dataset.StereoDataset(sets, image_sizes=[[64, 64]])
            pairs = [(it["left_image"], it["place"]) for it in map(dataset.read, range(6))]
        elif system == "moge":
            dataset = moge.dataset.MoGeDataset(path, normals=False, fov_range_relative=[0.5, 0.8])
            samples = [dataset.read((position, 56, 42)) for position in range(6)]
            pairs = [(it["image"], it["place"]) for it in samples]
        else:
            sample = pi3.dataset.Mixture(path).read((0, 2, 112, 84))
            pairs = zip(sample["images"], sample["place"], strict=True)
        for image, places in pairs:
            origin = Origin(image, is_turned=system == "moge")
            slack = 0.5 * origin.step.max() if system == "pi3" else 0  # see `test_pi3_dataset`
            assert abs(places - origin.places).max() < 0.5 + EXACT + slack

    @pytest.mark.parametrize("name", COLOUR_CHANGES)
    def test_changes_of_colour_move_nothing(self, name):
        """They are off in the tests above. A bright rectangle keeps its centre."""
        image = np.full((64, 96, 3), 60, np.uint8)
        image[10:30, 20:50] = 160
        for seed in range(SAMPLES):
            changed = COLOUR_CHANGES[name](image.copy(), np.random.default_rng(seed))
            grey = changed.mean(-1)
            contrast = (grey - np.median(grey)) / np.ptp(grey)
            weights = np.where(contrast > 0.2, contrast, 0)  # above the noise
            centre = [np.average(axis, weights=weights) for axis in np.indices(grey.shape)]
            assert centre == pytest.approx([19.5, 34.5], abs=0.5)
