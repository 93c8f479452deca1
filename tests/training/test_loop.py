"""Each of the five loops does what its options ask for: when it logs, saves, draws, validates and
ends, and what it gives to the network and the loss.

These runs compute one step at most, so that they can be long. Their options differ from the
defaults and from each other.
"""

import inspect
import json
import re
from copy import deepcopy
from importlib import import_module
from types import SimpleNamespace
from unittest import mock

import pytest
import runs
import torch
from boards import events_in
from labs import curve
from safetensors.torch import load_file
from short_runs import NARROW, Started, start
from short_runs import command as command
from systems import MOGE, NAMES, SYSTEMS
from torch import nn
from trivial_runs import steps_in

from common import checkpoint, config, data, dist
from common.validation import Validation

pytestmark = pytest.mark.expensive
every = pytest.mark.parametrize("name", NAMES)
SEED = 5


@pytest.fixture(autouse=True)
def complete_config(monkeypatch):
    """In every run here, `cfg` stays as it is from the line of train.py that says so."""
    seen = []

    def note(cfg, device, original=dist.set_backend):
        seen.append((cfg, config.plain(cfg)))
        return original(cfg, device)

    monkeypatch.setattr(dist, "set_backend", note)
    yield
    assert [config.plain(cfg) for cfg, _ in seen] == [before for _, before in seen]


@pytest.mark.rule
@every
def test_a_line_says_where_the_config_is_complete(name):
    text = (runs.ROOT / name / "train.py").read_text("utf-8")
    assert "`cfg` is complete and does not change\n    log.text(dist.set_backend(" in text


@pytest.fixture
def loop(name):
    return import_module(f"{name}.train")


@pytest.fixture
def words(name, command):
    return lambda options: command(name, NARROW.get(name, {}) | {"seed": SEED} | options)


@pytest.fixture
def spy(loop, monkeypatch):
    """spy(function of train.py, instead): a list that gets the arguments of its calls, by name.
    instead(arguments, call) answers them; call() would be the function's own answer.
    """

    def watch(function: str, instead=lambda given, call: call()) -> list[SimpleNamespace]:
        original = getattr(loop, function)
        calls = []

        def note(*arguments, **options):
            given = inspect.signature(original).bind(*arguments, **options)
            given.apply_defaults()
            calls.append(SimpleNamespace(**given.arguments))
            return instead(calls[-1], lambda: original(*arguments, **options))

        monkeypatch.setattr(loop, function, note)
        return calls

    return watch


def seed_of_step(step: int) -> int:
    dist.seed_step(SEED, step)
    return torch.initial_seed()


def up_to_the_network(net: nn.Module, step) -> SimpleNamespace:
    """Calls step() until it reaches the network. Returns that one's `inputs`, and the `dtype` of
    the autocast around it.
    """
    seen = SimpleNamespace()

    def note(_, inputs):
        seen.inputs = inputs
        seen.dtype = torch.is_autocast_enabled("cpu") and torch.get_autocast_dtype("cpu")
        raise Started

    with net.register_forward_pre_hook(note), pytest.raises(Started):
        step()
    return seen


# ------------------------------------------------------------------------------ what happens when

DRAWN = {
    "lbm": {},
    "stereo": {"num_vis_images": 1},
    "moge": {"num_vis_images": 1},
    "pi3": {},
    "mvdiff": {"val.train_objects": 1, "val.steps": 1, "val.drawn": 1},
}
PICTURE = {
    "lbm": "train_tracks.png",
    "stereo": "train_comparison.png",
    "moge": "train_comparison.png",
    "pi3": "train_image_truth_depth.png",
    "mvdiff": "*train_cfg2.0.png",
}
LOGGED = {  # beside the terms of the loss
    "lbm": r"train/grad_norm",
    "stereo": r"(train|metric)/.*epe",
    "moge": r"metric/.*\.delta",
    "pi3": r"train/clipped",
    "mvdiff": r"loss/.*normal",
}


@every
def test_everything_is_due_at_its_own_steps_until_patience_ends(
    name, loop, words, spy, tmp_path, monkeypatch
):
    """No step changes the weights, so the second validation is no better than the first."""
    run = tmp_path / "run"
    seeds, results, benchmarks, validations = [], [], set(), {}

    def note_seed(_, call):
        seeds.append(torch.initial_seed())
        return call()

    def step(given, call):
        seeds.append(torch.initial_seed())
        benchmarks.add(torch.backends.cudnn.benchmark)
        if results:
            given.skips.so_far += 1
        else:
            weights = deepcopy(given.net.state_dict())
            results.append(call())
            for network in filter(None, [given.net, vars(given).get("ema")]):
                network.load_state_dict(weights)
        return results[0]

    def validate(validation, step, original=Validation.run):
        validation.workspace.wait()
        validations[step] = steps_in(run)
        original(validation, step)

    def report(validation, step, original=Validation.report):
        """As if it had chosen other weights."""
        original(validation, step)
        best = checkpoint.read(run / "checkpoint/best.pt")
        best["model"] = {key: torch.ones_like(it) for key, it in best["model"].items()}
        checkpoint.write(run / "checkpoint/best.pt", best)

    monkeypatch.setattr(Validation, "run", validate)
    monkeypatch.setattr(Validation, "report", report)
    spy("build_model", note_seed)
    steps = spy("train_step", step)
    speed_ups = spy("for_training")
    monkeypatch.setattr(torch.backends.cudnn, "benchmark", False)  # whatever ran before
    drawings = spy("draw_samples") if name in ("stereo", "moge") else []
    batches = spy("draw_batch") if name in ("lbm", "pi3") else []
    samplings = spy("build_sampling") if name == "mvdiff" else []
    options = {"steps": 40, "max_steps": 30, "patience": 1, "accumulation": 2, "val.first": "true"}
    options |= {"log_every": 3, "save_every": 4, "vis_every": 5, "validate_every": 7}
    options = SYSTEMS[name].validate | {"val.drawn": 0} | DRAWN[name] | options
    assert runs.call(loop.main, *words(options)[1:]) == 0

    assert [(it.step, it.total_steps) for it in steps] == [(step, 40) for step in range(7)]
    assert seeds == [SEED, *map(seed_of_step, range(7))]
    assert validations == {0: [], 7: [4, 7]}  # the steps that were saved before them
    assert curve(run, "train/skipped") == {step: step - 1 for step in (3, 4, 6, 7)}
    assert any(re.fullmatch(LOGGED[name], tag) for tag in runs.metrics(run)[3])
    drawn = sorted(int(path.parent.name[5:]) for path in run.glob(f"vis/*/{PICTURE[name]}"))
    assert drawn == ([5, 7] if name == "mvdiff" else [5])  # it samples in validations too
    assert all(it.model is steps[0].ema for it in drawings + samplings)
    assert all(it.batch is steps[4].batches[-1] for it in batches)  # whose output the step returns

    (speed_up,) = speed_ups
    networks = (steps[0].net, steps[0].frozen) if name == "mvdiff" else steps[0].net
    assert speed_up.model == networks and speed_up.steps == 30
    assert speed_up.optimizers is steps[0].optimizers
    assert benchmarks == {name not in ("moge", "pi3")}  # the sizes of their batches vary
    log = runs.log_of(run)
    assert f"each of {'4 images' if name == 'pi3' else '2 samples'}" in log
    assert "precision: float32" in log and runs.parts_table(log) and "Early stopping" in log
    if name == "pi3":
        tags = {it.tag for event in events_in(run / "tb") for it in event.summary.value}
        assert "train/scene_VERTEX" in tags
    if name == "mvdiff":
        (exported,) = run.glob("pipeline/unet/*.safetensors")
        assert all((it == 1).all() for it in load_file(exported).values())


# Three samples a step, of the four that there are
LENGTHS = {
    "lbm": ({"epochs": 5}, 5),  # an epoch has only whole steps
    "stereo": ({"steps": 5}, 5),
    "moge": ({"steps": 5}, 5),
    "pi3": ({"epochs": 2, "iters_per_epoch": 3}, 6),
    "mvdiff": ({"epochs": 3, "steps": "null", "val.objects": 1, "validate_every": 0}, 6),
}

OF_WEIGHTS = {  # options that name initial weights, beside `init`
    "lbm": "resnet18",
    "stereo": "cnn_checkpoint",
    "moge": "backbone_weights",
    "pi3": "encoder_weights",
    "mvdiff": "parts.vae",
}


@every
def test_a_run_in_float16_has_a_loss_scale_and_ends_with_its_schedule(
    name, loop, words, spy, tmp_path, monkeypatch
):
    """As on a card without bfloat16. `max_steps` only shortens a run, and its last step is logged
    and saved. The drawing of step 4 fails, which ends nothing. A resume refuses other weights.
    """

    def step(given, call):
        if given.step == 0:
            assert up_to_the_network(given.net, call).dtype == torch.float16
            assert given.scaler.scale(torch.ones(())) > 1
            assert not torch.backends.cudnn.benchmark  # which `deterministic` rules out
        given.skips.so_far += 1
        return {"clipped": False}

    monkeypatch.setattr(torch.backends.cudnn, "benchmark", False)  # whatever ran before
    monkeypatch.setattr(dist, "autocast_dtype", lambda amp, _: {"fp16": torch.float16}[amp])
    steps = spy("train_step", step)
    for function in {"draw_batch", "draw_samples"} & vars(loop).keys():
        spy(function, lambda *_: 1 / 0)
    length, last = LENGTHS[name]
    options = {"max_steps": 99, "accumulation": 3, "log_every": 4, "save_every": 0}
    options |= {"amp": "fp16", "deterministic": "true"}
    options |= {"ema": "false"} if SYSTEMS[name].ema else {}
    options |= {} if name == "mvdiff" else {"vis_every": 4}
    assert runs.call(loop.main, *words(length | options)[1:]) == 0
    assert [(it.step, it.total_steps) for it in steps] == [(step, last) for step in range(last)]
    assert curve(tmp_path / "run", "train/skipped") == {4: 4, last: last}
    assert steps_in(tmp_path / "run") == [last]
    other = {OF_WEIGHTS[name]: tmp_path / "other.pt"}
    assert "cannot change" in runs.script(*words(length | options | other), code=2)
    if name == "mvdiff":
        assert torch.float16 in {it.dtype for it in steps[0].frozen.parameters()}
    if SYSTEMS[name].ema:  # which a longer run may add
        found = start(words(length | options | {"ema": "true", "steps": 9}))
        assert found.step == last
        assert runs.difference(found.ema.state_dict(), found.model.state_dict()) == []


# ------------------------------------------------------------------------------ what a step gets


def inputs_of(loop, found: SimpleNamespace, step: int = 0) -> tuple:
    """What the network of a started run gets of its first batch."""
    arguments = found.arguments | {"step": step}
    return up_to_the_network(found.model, lambda: loop.train_step(**arguments)).inputs


def trained(module: nn.Module) -> set[bool]:
    return {parameter.requires_grad for parameter in module.parameters()}


def rebuilt(loop, found: SimpleNamespace, **options) -> nn.Module:
    """The network of a started run, had it begun with these options."""
    cfg = deepcopy(found.cfg)
    cfg.update(options)
    model = loop.build_model(cfg, {}, found.log)
    loop.set_training_mode(model, cfg)
    return model


def normalises_by_batch(model: nn.Module) -> bool:
    return any(it.training for it in model.modules() if isinstance(it, nn.BatchNorm2d))


def channels_first(images: torch.Tensor) -> torch.Tensor:
    return images.movedim(-1, -3)


@pytest.mark.parametrize("name", ["lbm"])
def test_lbm_passes_on_its_clip_and_its_options(loop, words, spy):
    options = {"loss_after_query": "false", "train_visibility": "balanced"}
    options |= {"checkpointing": "true", "trained_stages": 1}
    found = start(words(options | {"model.visibility_threshold": 0.3}))
    batch = found.batches[0]
    expected = channels_first(batch["video"]), batch["queries"], batch["tracks"]
    assert runs.difference(inputs_of(loop, found), expected) == []
    balanced, losses = spy("with_balanced_visibility"), spy("total_loss")
    loop.train_step(**found.arguments)
    assert balanced[0].threshold == 0.3 and "visibility_weight" in losses[0].batch
    assert losses[0].weights == found.cfg.loss and losses[0].after_query is False
    backbone = found.model.backbone
    stages = backbone.layer1, backbone.layer2, backbone.layer3
    assert list(map(trained, stages)) == [{False}, {False}, {True}] and found.model.checkpointing

    for bn in ("train", None):
        model = rebuilt(loop, found, trained_stages=None, lora=2, bn=bn)
        assert normalises_by_batch(model) == (bn == "train")
    model = rebuilt(loop, found, trained_stages=None, backbone_lr=0)
    assert trained(model.backbone) == {False} and True in trained(model.transformer)
    assert not any(module.training for module in model.backbone.modules())


@pytest.mark.parametrize("name", ["stereo"])
def test_stereo_passes_on_its_pair_and_its_options(loop, words, spy, monkeypatch):
    found = start(words({"train_iters": 3, "freeze_encoder": "true"}))
    assert trained(found.model.feature.stem) == trained(found.model.feature.stages) == {False}
    pair = [channels_first(found.batches[0][f"{side}_image"]) for side in ("left", "right")]
    assert runs.difference(inputs_of(loop, found), (*pair, 3)) == []
    for bn in ("train", "frozen"):
        assert normalises_by_batch(rebuilt(loop, found, lora=2, bn=bn)) == (bn == "train")

    # Two GPUs share their batch statistics, for which they must recompute alike
    monkeypatch.setattr(dist, "world_size", lambda: 2)
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(nn.Module, "cuda", lambda module: module)
    spy("share_batch_norms", lambda *_: "shared")
    resumed = found.cfg, found.state(), found.log
    monkeypatch.setattr(dist, "gather", lambda own: [own, own])
    assert loop.build_model(*resumed) == "shared"
    monkeypatch.setattr(dist, "gather", lambda own: [own, not own])
    with pytest.raises(ValueError, match="checkpointing"):
        loop.build_model(*resumed)


@pytest.mark.parametrize("name", ["moge"])
def test_moge_passes_on_its_image_and_varies_the_tokens_after_the_first_steps(loop, words):
    """LoRA leaves out the block that never runs, for whose gradients DDP would wait."""
    model = json.dumps(MOGE | {"num_tokens_range": [12, 14], "intermediate_layers": [0]})
    found = start(words({"model": model, "low_resolution_training_steps": 20, "lora": 2}))
    assert list(map(trained, found.model.backbone.blocks)) == [{False, True}, {False}]
    inputs = [inputs_of(loop, found, step) for step in range(50)]
    assert inputs[0][0].equal(channels_first(found.batches[0]["image"]) / 255)
    later = [data.rng(SEED, step, 0, 1).integers(12, 15) for step in range(21, 50)]
    assert [tokens for _, tokens in inputs] == 21 * [12] + later and set(later) == {12, 13, 14}
    assert trained(rebuilt(loop, found, lora=None, freeze_encoder=True).backbone) == {False}


@pytest.mark.parametrize(("name", "factor"), [("stereo", 1 / 13), ("moge", 1 / 3)])
def test_a_later_part_of_a_schedule_counts_its_steps_as_in_the_official_code(loop, factor):
    """moge's counts from its own start, and stereo's from that of the run."""
    part = {"type": "LambdaLR", "params": {"lr_lambda": "1 / (1 + epoch)"}}
    schedule = {"type": "SequentialLR", "params": {"schedulers": [part, part], "milestones": [10]}}
    cfg = SimpleNamespace(lr_scheduler=schedule)
    assert loop.lr_factor(12, 100, {"initial_lr": 1.0}, cfg) == pytest.approx(factor)


@pytest.mark.parametrize("name", ["pi3"])
def test_pi3_passes_on_its_options(loop, words, spy):
    options = {"model.train_conf": "true", "conf_freeze": "false", "sky.ckpt": "null"}
    options |= {"conf_target": "exp", "cycle_momentum": "false", "betas": "[0.7,0.8]"}
    sky = SimpleNamespace(sky=lambda images, _: torch.ones_like(images[:, :, 0], dtype=torch.bool))
    spy("sky_network", lambda *_: sky)
    validations = spy("build_validation")
    found = start(words(options))
    losses = spy("total_loss")
    teacher = SimpleNamespace(predict=lambda *_: {}, loss=lambda *_: torch.tensor(1e3))
    with mock.patch.object(found.log, "add") as add, mock.patch.dict(found.cfg.loss, metric=0.5):
        loop.train_step(**found.arguments | {"teacher": teacher})
    logged = add.call_args_list[0].args[0]
    assert logged["loss/loss"] > logged["loss/preserved_scale"] == 500
    assert losses[0].weights == found.cfg.loss | {"metric": 0.5} and losses[0].conf_target == "exp"
    assert losses[0].batch["sky"].all() and validations[0].sky is sky
    assert {group["betas"] for group in found.optimizers[0].param_groups} == {(0.7, 0.8)}


@pytest.mark.parametrize("name", ["mvdiff"])
def test_mvdiff_passes_on_its_options(loop, words, spy):
    options = {"data.clean_normals": "true", "data.clip_resize": "tensor_noaa"}
    options |= {"prediction_type": "v_prediction", "loss.snr_gamma": 3, "loss.snr_rule": "paper"}
    found = start(words(options | {"betas": "[0.7,0.8]", "eps": 1e-5, "ema_decay": 0.9}))
    pictures, generators = spy("compose"), spy("object_generators")
    losses, each = spy("total_loss"), spy("sample_losses")
    found.skips.so_far = 3
    found.log.add_batch = mock.Mock()
    with mock.patch("common.optim.update_ema") as update_ema:
        loop.train_step(**found.arguments | {"step": 5})
    assert (pictures[0].clean_normals, pictures[0].clip_resize) == (True, "tensor_noaa")
    assert generators[0].seed == SEED and generators[0].positions.tolist() == [0]
    for given in (losses[0], each[0]):
        assert (given.prediction_type, given.snr_gamma, given.snr_rule) == (
            "v_prediction",
            3,
            "paper",
        )
    assert found.log.add_batch.call_args.args[3].shape == (1,)  # the loss of each object
    for group in found.optimizers[0].param_groups:
        assert (*group["betas"], group["eps"]) == (0.7, 0.8, 1e-5)
    assert update_ema.call_args.args[2] == 3 / 12  # the decay after two steps that were not skipped


# ------------------------------------------------------------------------------ under torchrun


class TestDistribute:
    @pytest.fixture(scope="class", autouse=True)
    @staticmethod
    def process_group():
        store = torch.distributed.HashStore()
        torch.distributed.init_process_group("gloo", store=store, rank=0, world_size=1)
        yield
        dist.finish()

    @every
    @pytest.mark.parametrize("bf16_gradients", [False, True])
    def test_gradients_travel_in_16_bits_on_request_and_need_no_copy(self, loop, bf16_gradients):
        layer = nn.Linear(1, 1)
        net = loop.distribute(layer, SimpleNamespace(bf16_gradients=bf16_gradients))
        x = torch.tensor([[0.1]])
        net(x).sum().backward()
        assert layer.weight.grad.equal(x.bfloat16().float() if bf16_gradients else x)
        assert len({it.grad.untyped_storage().data_ptr() for it in layer.parameters()}) == 1
