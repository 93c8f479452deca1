"""plain.py on a user's own class of samples, from scratch and with --init."""

import re
import shlex
from importlib import import_module
from unittest import mock

import huggingface_hub
import numpy as np
import pytest
from repetitions import LARGEST, all_but
import torch
import yaml
from runs import ROOT
from test_plain import PLAIN, SYSTEMS, has_weights, load, losses, narrow, refusal, train

from moge.nets.geometry import depth_to_points
from mvdiff.nets.camera import camera_angles, camera_vectors

PAGE = (ROOT / "docs" / "copying.md").read_text()


def noise(rng, *shape):
    return rng.integers(256, size=(*shape, 3), dtype=np.uint8)


class Clips(PLAIN["lbm"].Samples):
    def __init__(self, root, size, frames, points, augment):
        self.size, self.shape = size, (frames, points)

    def __len__(self):
        return 2

    def load(self, index, rng):
        tracks = np.float32(rng.uniform(0, 30, (*self.shape, 2)))
        every = np.ones(self.shape, bool)
        sample = {"video": noise(rng, len(tracks), *self.size), "tracks": tracks}
        sample |= {"queries": np.insert(tracks[0], 0, 0, axis=1), "valid": every[0]}
        return sample | {"visible": every, "known": every}


class Pairs(PLAIN["stereo"].Samples):
    def __init__(self, root, size, augment):
        self.size = size

    def __len__(self):
        return 2

    def load(self, index, rng):
        left, disparity = noise(rng, *self.size), np.full(self.size, 4, np.float32)
        images = {"left_image": left, "right_image": np.roll(left, -4, 1)}
        return images | {"disparity": disparity, "disparity_mask": disparity > 0}


class Sequences(PLAIN["pi3"].Samples):
    def __init__(self, root, size, augment, windows):
        self.size = size

    def __len__(self):
        return 2

    def shape(self, index):
        return 64, 48

    def load(self, index, rng, views):
        return {
            "images": noise(rng, views, *self.size),
            "depth": np.ones((views, *self.size), np.float32),
            "intrinsics": np.float32([[[90, 0, 56], [0, 90, 42], [0, 0, 1]]] * views),
            "poses": np.float32([np.eye(4)] * views),
            "has_normals": False,
        }


class Objects(PLAIN["mvdiff"].Samples):
    def __init__(self, root, size, augment):
        self.size = size

    def __len__(self):
        return 2

    def load(self, index, rng, domains):
        pictures = np.float32(rng.uniform(-1, 1, (len(domains), 6, 3, self.size, self.size)))
        camera = camera_vectors(camera_angles("front"), domains)
        return {"pictures": pictures, "condition": pictures[-1, 0], "camera": camera}


def class_of_the_manual():
    names = {"__name__": "manual"}
    exec(re.findall(r"```python\n(.*?)```", PAGE, re.S)[1], names)
    return names["MySamples"]


OWN = dict(zip(SYSTEMS, [Clips, Pairs, class_of_the_manual(), Sequences, Objects], strict=True))


@pytest.fixture(scope="module", autouse=True)
def own_classes():
    with pytest.MonkeyPatch.context() as patch:
        for system, own in OWN.items():
            patch.setattr(PLAIN[system], "Samples", own)
        yield


@pytest.fixture(scope="module")
def data(tmp_path_factory):
    """For the manual's class: the plane 0.5 x + 0.3 y + z = 1."""
    folder = tmp_path_factory.mktemp("npz")
    y, x = np.indices((60, 100)) + 0.5
    depth = 1 / (0.5 * (x - 50) / 80 + 0.3 * (y - 30) / 80 + 1)
    np.savez(
        folder / "a.npz", image=noise(np.random.default_rng(0), 60, 100), depth=depth, focal=80
    )
    return folder


@pytest.fixture(scope="module")
def trained(data, tmp_path_factory):
    """trained(system): the folder of one step from scratch."""
    root = tmp_path_factory.mktemp("trained")

    def folder_of(system):
        if not (root / system).exists():
            assert losses(train(system, data, root / system, "--tiny", "--steps", 1).output)[0] > 0
        return root / system

    return folder_of


@pytest.mark.parametrize("size", [(40, 30), (90, 200)])
def test_the_class_of_the_manual_keeps_the_geometry(size, data):
    sample = OWN["moge"](data).load(0, None, size)
    points = depth_to_points(torch.tensor(sample["depth"]), torch.tensor(sample["intrinsics"]))
    assert sample["image"].shape == points.shape == (*size, 3)
    np.testing.assert_allclose(points.numpy()[4:-4, 4:-4] @ [0.5, 0.3, 1], 1, atol=5e-4)


@pytest.mark.expensive
@pytest.mark.parametrize("system", all_but(SYSTEMS, long=LARGEST))
def test_an_own_class_trains_and_fine_tunes(system, data, trained, tmp_path):
    words = data, tmp_path, "--tiny", "--steps", 1, "--init", trained(system)
    run = train(system, *words)
    assert losses(run.output)[0] > 0 and not has_weights(run.model, load(trained(system))["model"])
    resumed = train(system, *words).output
    assert not re.search("note:|WARNING", run.output + resumed)


@pytest.mark.expensive
@pytest.mark.parametrize("system", SYSTEMS)
def test_entries_of_fine_tune_apply_unless_an_option_is_given(system, data, trained, tmp_path):
    plain = PLAIN[system]
    size = {"lbm": (32, 64), "stereo": (64, 64), "pi3": (56, 56), "mvdiff": 32}.get(system)
    edits = {"steps": 1, "lr": 0.5, "augment": False} | ({"size": size} if size else {})
    words = data, tmp_path, "--tiny", "--init", trained(system), "--lr", 1e-6
    with mock.patch.dict(plain.FINE_TUNE, edits):
        with mock.patch.object(plain, "get_batch", wraps=plain.get_batch) as get_batch:
            output = train(system, *words).output
        assert not re.search("note:|s/step", train(system, *words).output)  # it has ended
        assert plain.initial_model(narrow(system))[1]["lr"] == plain.TINY["lr"]
    assert (edits | {"lr": 1e-6}).items() <= load(tmp_path)["recipe"].items()
    samples = get_batch.call_args.args[0]
    assert getattr(samples, "size", None) == size and not samples.augment
    assert ("3,136 pixels per image instead of 9,408" in output) == (system == "pi3")


def test_moge_fine_tunes_on_the_tokens_of_inference(data, tmp_path):
    plain = PLAIN["moge"]
    recipe = narrow("moge")
    config = recipe["model"] | {"num_tokens_range": (24, 26)}
    weights = plain.build_model(recipe).state_dict()
    torch.save({"model": weights, "config": config}, tmp_path / "model.pt")
    _, recipe = plain.initial_model(recipe | {"init": str(tmp_path)})
    batch = {"image": torch.zeros(1, 2, 2, 3)}
    counts = {plain._predict(lambda _, count: count, batch, recipe, step) for step in range(30)}
    assert counts == {24, 25, 26}


@pytest.mark.expensive
@pytest.mark.parametrize(("written", "used"), [(None, "v_prediction"), ("epsilon", "epsilon")])
def test_mvdiff_follows_its_prediction_type(written, used, trained):
    plain = PLAIN["mvdiff"]
    edits = {"init": str(trained("mvdiff")), "prediction_type": written}
    _, recipe = plain.initial_model(plain.PUBLISHED | edits)
    assert plain.load_frozen(recipe["init"], recipe)[0].diffusion.prediction_type == used


@pytest.mark.parametrize("system", SYSTEMS)
def test_the_warm_up_can_be_turned_off(system):
    recipe = PLAIN[system].PUBLISHED | {"warmup_steps": 0, "warmup": 0, "encoder_wait": 0}
    optimizer = mock.Mock(param_groups=[{"lr_scale": 1, "name": "encoder"}])
    PLAIN[system].set_lr(optimizer, 0, recipe)
    assert optimizer.param_groups[0]["lr"] == recipe["lr"]


@pytest.mark.parametrize("system", ["lbm", "moge", "pi3", "mvdiff"])
def test_short_names_are_those_of_the_other_scripts(system, data, tmp_path, monkeypatch):
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path))
    monkeypatch.setattr(huggingface_hub, "hf_hub_download", mock.Mock(side_effect=OSError))
    monkeypatch.chdir(tmp_path)
    for name, source, *_ in import_module(f"{system}.weights").NETWORKS:
        expected = (
            "x is a Pi3X" if name == "x" else f"{source.removesuffix('/lbm.pt')}: not on disk"
        )
        assert expected in refusal(system, data, "out", "--init", name)


@pytest.mark.expensive
@pytest.mark.parametrize("system", ["lbm", "moge", "pi3", "mvdiff"])
def test_official_weights_load(system, data, trained, tmp_path, monkeypatch):
    def download(repository, file):
        path = trained(system) / file.replace("lbm.pt", "model.pt")
        if not path.is_file():
            raise huggingface_hub.errors.EntryNotFoundError(file)
        return path

    expected = load(trained(system))["model"]
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path))
    monkeypatch.setattr(huggingface_hub, "hf_hub_download", download)
    monkeypatch.chdir(tmp_path)
    words = data, "official", "--tiny", "--steps", 1, "--lr", 0, "--init"
    model = train(system, *words, "official").model
    assert all(torch.equal(value, expected[name]) for name, value in model.named_parameters())
    full_name = import_module(f"{system}.weights").NETWORKS[0][1]
    for name in ("official", full_name):  # both resume the run
        output = train(system, *words, name).output
        assert f"'init': '{full_name}'" in output and "note:" not in output


def test_a_local_folder_wins_over_a_short_name(data, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert "download 23-51-11" in refusal("stereo", data, "out", "--init", "official")
    (tmp_path / "official").mkdir()
    for system in SYSTEMS:
        assert re.search(
            "official: .* not found", refusal(system, data, "out", "--init", "official")
        )


@pytest.mark.parametrize("name", ["base", "small"])
@pytest.mark.parametrize("system", SYSTEMS)
def test_an_included_model_is_referred_to_train_py(system, name, data, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    line = refusal(system, data, "out", "--tiny", "--init", name)
    assert re.search(rf"train\.py .*own\.yaml .*--init {name}", line)
    (tmp_path / name).mkdir()  # a local folder wins
    assert "not found" in refusal(system, data, "out", "--tiny", "--init", name)


def documented_fine_tunings(system, text):
    """The parsed options of each command in `text` that fine-tunes with plain.py."""
    commands = re.findall(
        rf"^python ({system}/plain\.py .*--init .*)", text.replace("\\\n", ""), re.M
    )
    found = []
    for command in commands:
        with mock.patch("sys.argv", shlex.split(command.removesuffix("fine-tune"))):
            found.append(PLAIN[system].parse_args())
    assert found
    return found


@pytest.mark.parametrize("system", SYSTEMS)
def test_the_documented_command_gives_steps_and_rate(system):
    (args,) = documented_fine_tunings(system, PLAIN[system].__doc__)
    assert args.init and args.steps and args.lr and args in documented_fine_tunings(system, PAGE)


@pytest.mark.parametrize("system", SYSTEMS)
def test_the_documented_commands_have_the_batch_of_own_yaml(system):
    plain = PLAIN[system]
    own = {}
    for name in ("default.yaml", "own.yaml"):
        own |= yaml.safe_load((ROOT / system / "configs" / name).read_text(encoding="utf-8"))
    for args in documented_fine_tunings(system, plain.__doc__ + PAGE):
        for key in ("batch_size", "accumulation"):
            assert (getattr(args, key) or (plain.PUBLISHED | plain.FINE_TUNE)[key]) == own[key], key


def share_of_rate(system, recipe, step):
    """The encoder's learning rate in a 1-based step, as a share of its peak."""
    optimizer = mock.Mock(param_groups=[{"lr_scale": 1, "name": "encoder"}])
    PLAIN[system].set_lr(optimizer, step - 1, recipe)
    return optimizer.param_groups[0]["lr"] / recipe["lr"]


@pytest.mark.expensive
@pytest.mark.parametrize(
    ("system", "steps", "first_at_peak"),
    [
        ("moge", 1200, 1),
        ("moge", 10_000, 1),
        ("moge", 10_001, 2001),
        ("stereo", 300, 20),
        ("stereo", 2000, 100),
        ("stereo", 200_000, 1000),
    ],
)
def test_only_a_long_fine_tuning_warms_up_slowly(system, steps, first_at_peak, trained):
    plain = PLAIN[system]
    _, recipe = plain.initial_model(
        plain.PUBLISHED | {"init": str(trained(system)), "steps": steps}
    )
    shares = [share_of_rate(system, recipe, step) for step in range(1, first_at_peak + 1)]
    assert shares[-1] == 1 and all(share < 1 for share in shares[:-1])


@pytest.mark.expensive
@pytest.mark.parametrize(
    ("system", "former"), [("moge", {"encoder_wait": 1000}), ("stereo", {"warmup_steps": 1000})]
)
def test_a_resumed_fine_tuning_keeps_its_schedule(system, former, data, trained, tmp_path):
    """Both with the long warm-up that 0.17 stored, and with a short one if the run is extended."""
    plain = PLAIN[system]
    words = data, tmp_path, "--init", trained(system), "--accumulation", 1, "--steps"
    train(system, *words, 1)
    saved = load(tmp_path)
    with mock.patch("sys.argv", ["plain.py", *map(str, words), "100000"]):
        assert share_of_rate(system, plain.choose_recipe(plain.parse_args(), saved), 20) == 1

    saved["recipe"] |= former
    torch.save(saved, tmp_path / "model.pt")
    run = train(system, *words, 2)
    assert former.items() <= load(tmp_path)["recipe"].items() and "note:" not in run.output
    assert min(group["lr"] for group in run.optimizer.param_groups) <= 0.002 * saved["recipe"]["lr"]


@pytest.mark.parametrize("dtype", [np.float32, np.uint16])
@pytest.mark.parametrize("size", [(30, 50), (120, 200)])
def test_the_class_of_the_manual_takes_zero_depth_as_unknown(size, dtype, tmp_path):
    stored = np.full((60, 100), 2, dtype)
    stored[:, :50] = 0
    np.savez(tmp_path / "a.npz", image=np.zeros((60, 100, 3), np.uint8), depth=stored, focal=80)
    hole, wall = np.hsplit(OWN["moge"](tmp_path).load(0, None, size)["depth"], 2)
    assert np.isnan(hole).all()
    np.testing.assert_allclose(wall, 2, rtol=1e-6)


def test_the_class_of_the_manual_refuses_an_empty_folder(tmp_path):
    assert f"{tmp_path}: no .npz" in refusal("moge", tmp_path, tmp_path / "out", "--tiny")


@pytest.mark.expensive
@pytest.mark.parametrize("system", SYSTEMS)
def test_initial_model_can_be_replaced(system, data, trained, tmp_path, monkeypatch):
    """By a function of one argument. FINE_TUNE needs none of its entries."""
    plain, init = PLAIN[system], trained(system)
    initial_model = plain.initial_model
    monkeypatch.setattr(plain, "initial_model", lambda recipe: initial_model(recipe))
    monkeypatch.setattr(plain, "FINE_TUNE", {})
    run = train(system, data, tmp_path, "--tiny", "--steps", 0, "--init", init)
    assert has_weights(run.model, load(init)["model"])
