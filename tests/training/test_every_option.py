"""An option that the user types acts or is refused, and acts in a config file too. Every trainable
parameter gets a gradient. See option_trials.py for the method.
"""

import json
import re
import shlex
import shutil
from fnmatch import fnmatchcase

import pytest
from option_trials import BASELINES, TRIALS, Bench
from repetitions import long_only
from runs import ROOT, section
from systems import NAMES

from common import config, resume
from common.weights import matches

pytestmark = pytest.mark.expensive


@pytest.fixture(scope="module")
def bench(tmp_path_factory) -> Bench:
    return Bench(tmp_path_factory)


@pytest.fixture
def words_of(fetch):
    """Returns a baseline's command, once the encoder that its weights need is downloaded."""

    def words(name: str) -> list[str]:
        if name.startswith(("moge", "pi3")) and "init=base" in BASELINES[name]:
            fetch("facebook/dinov2-small")
        return BASELINES[name]

    return words


def case(*values: str, in_ci: bool):
    return pytest.param(*values, marks=[] if in_ci else [pytest.mark.slow])


# ------------------------------------------------------------------------------ the listed trials

# Trials that may have a wrong verdict, by that verdict and the reason
EXCEPTIONS = {
    ("SILENT", "the generated data has nothing that it acts on"): [
        "lbm-tiny data.late_points=true",
        "moge-small loss.sfm.mask_l2.weight=0",
        "moge-default-losses loss.sfm.mask.weight=0",
    ],
    ("SILENT", "with 32 channels, both norms have one group; it acts in moge-small"): [
        "moge-tiny model.res_block_norm=layer_norm",
    ],
    ("SILENT", "it is idle by its definition in default.yaml"): [
        "mvdiff-stage1 loss.snr_rule=paper",
        "mvdiff-stage1 noise.timestep_sharing=object",
        "mvdiff-tiny lr_scheduler=cosine_with_restarts",
    ],
    ("SILENT", "it turns off what the run does not use anyway"): [
        "pi3-small load_vggt=false",
        "moge-no-normals loss.synthetic.normal.function=edge_loss",  # of a term with weight 0
        "mvdiff-base loss.snr_gamma=null",
    ],
    ("UNUSED", "a single frame has no memory, and the run names its layers"): [
        "lbm-tiny data.frames=1"
    ],
    ("UNUSED", "heads without layers are no useful network"): ["pi3-x model.head_depth=0"],
}
EXPECTED = {trial: verdict for (verdict, _), trials in EXCEPTIONS.items() for trial in trials}
LISTED = [case(name, it.lstrip("!"), in_ci=it[0] == "!") for name in TRIALS for it in TRIALS[name]]


@pytest.mark.parametrize(("name", "trial"), LISTED)
def test_a_trial_acts_or_is_refused(name, trial, bench, words_of):
    found = bench.verdicts(words_of(name), trial)
    right = EXPECTED.get(f"{name} {trial}", "acts refused").split()
    assert all(verdict in right for verdict, _ in found.values()), found


@pytest.mark.slow
@pytest.mark.parametrize("name", TRIALS)
def test_a_baseline_repeats_itself(name, bench, words_of):
    """Otherwise every option would seem to act."""
    words = words_of(name)
    assert bench.train(words).digests == bench.baseline(words).digests


@pytest.mark.parametrize("kind", ["loss", "augmentation", "network"])
@pytest.mark.parametrize("name", NAMES)
def test_the_manuals_ablations_act(name, kind, bench):
    row = rf"\| {name} \|(?P<loss>.*)\|(?P<augmentation>.*)\|(?P<network>.*)\|"
    trials = re.findall(r"`(.*?)`", re.search(row, section("changing", "Ablations"))[kind])
    words = BASELINES.get(f"{name}-manual-{kind}", BASELINES[f"{name}-manual"])
    assert trials
    for trial in trials:
        found = bench.verdicts(words, "=".join(shlex.split(trial)).removeprefix("--"))
        assert {verdict for verdict, _ in found.values()} == {"acts"}, found


# ------------------------------------------------------------------------------ gradients

# The listed trials check more: each network option, optional head and loss weight of 0
FREEZING = {
    "lbm": "freeze_encoder=true freeze_encoder=false trained_stages=1",
    "stereo": "freeze_encoder=true",
    "moge": "freeze_encoder=true freeze_encoder=false",
    "pi3": "freeze_encoder=true freeze_encoder=false model.train_conf=true",
    "mvdiff": "trainable_modules=[joint_mid]",
}
NETWORKS = [case(name, "", in_ci=name.endswith("tiny")) for name in TRIALS]
NETWORKS += [case("stereo-base", "", in_ci=False), case("stereo-base", "lora=2", in_ci=False)]
NETWORKS += [case("mvdiff-base", "lora=2", in_ci=False)]
NETWORKS += [
    case(f"{name}-{size}", option, in_ci=False)
    for name in NAMES
    for size in ("small", "base")
    for option in FREEZING[name].split()
]
NETWORKS += [
    case("pi3-x", "model.enc_registers=false", in_ci=True),
    case("pi3-x", "model.enc_registers=false freeze_encoder=true", in_ci=True),
]


@pytest.mark.parametrize(("name", "options"), NETWORKS)
def test_every_trainable_parameter_gets_a_gradient(name, options, bench, words_of):
    assert not bench.baseline(words_of(name) + options.split(), 1 if options else 2).unused


# ------------------------------------------------------------------------------ all of own.yaml


@pytest.mark.parametrize("preset", ["small", *long_only("base")])
@pytest.mark.parametrize("name", ["mvdiff", *long_only("lbm", "stereo", "moge", "pi3")])
def test_a_copied_own_yaml_and_a_runs_config_train_as_own_yaml(name, preset, bench, words_of):
    words, own = words_of(f"{name}-{preset}"), f"{name}/configs/own.yaml"
    usual = bench.train(words)
    run = shutil.copytree(bench.folder / "run", bench.folder / f"{name}-{preset}")
    assert len(usual.digests) == 2
    assert bench.train([words[0], f"config={run}/config.yaml"]) == usual
    copy = shutil.copy(ROOT / own, bench.folder)
    assert bench.train([word.replace(own, copy) for word in words]) == usual


COMMON = "init=small data=DATA data.replay=0"
SHORT = {
    "lbm": "batch_size=1 data.frames=2 data.points=16 model.input_size=[64,64]",
    "stereo": "batch_size=1 train_iters=2 data.image_sizes=[[64,64]]",
    "moge": "batch_size=1 data.image_sizes=[[56,42]]",
    "pi3": "batch_size=3 data.resolution=[42,28] data.image_num_range=[2,2]",
    "mvdiff": "batch_size=1 val.objects=0 data.resolution=32 noise.drop_rate=0.3",
}
# Options that are not tried, by the reason
NOT_TRIED = {
    "they describe the network or its initial weights": "model* init* parts from_scratch allow_ra*"
    " resnet18 *_checkpoint *_weights *vggt* sky.ckpt",
    "they select files, or say how these are stored": "data.root data.datasets data.exclude"
    " data.weights data.*.* data.*_list data.max_objects data.cache data.replay* data.crop debug",
    "they matter on a GPU or with several ranks": "amp allow_tf32 bf16_gradients deterministic"
    " cuda_graphs parallel",
    "they are not meant to change the result": "validation num_vis_images max_steps_per_run"
    " auto_resume ckpt_interval keep_features",
    "they name code, whose other options would have to change too": "*.function *.include"
    " *.exclude lr_scheduler.type loss.invalid data.pred_type",
    "they only matter for crops with too few labels": "data.min_points data.min_valid",
    "they need other shapes or late points": "data.whole_frame"
    " data.match_aspect data.late_points data.stretch_above",
    "they need views without depth or overlap, or a sensor's depth": "data.overlap"
    " data.still_cameras data.empty_views data.rough_normals",
    "with `steps`, it only sets how often pi3 validates and saves": "iters_per_epoch",
    "the test turns it on and off itself": "lora",
}
# For the others, a switch is flipped and a number is halved
VALUES = {
    "steps": 300, "batch_size": 4, "accumulation": 2, "total_batch_size": 6, "seed": 5,
    "grad_clip": 1e-6, "clip_loss": 1e-6, "*weight_decay": 0.9, "betas": [0.5, 0.9], "eps": 1e-3,
    "ema_decay": 0.01, "warmup_steps": 1, "lr_scheduler": "constant", "*lr_lambda": "1/3",
    "optimizer.type": "SGD", "bn": "train", "trained_stages": 1, "amp_dtype": "bf16",
    "train_visibility": False, "lora_layers": ["*1*"], "trainable_modules": ["joint_mid"],
    "preserve": ["mask"], "low_resolution_training_steps": 5, "conf_target": "exp",
    "conf_init": "point_decoder", "prediction_type": "epsilon", "data.frames": 3,
    "data.max_stride": 5, "data.image_sizes": [[96, 64]], "data.area_range": [4000, 5000],
    "data.pixel_count_range": [4000, 5000], "data.aspect_ratio_range": [1.0, 1.2],
    "data.image_augmentation": [], "data.stereo_augmentation": True, "data.jitter": "raft",
    "*flip_probability": 1.0, "data.max_disparity": 8, "data.clamp_max_depth": 1.1,
    "data.fov_range_absolute": [10, 20], "data.fov_range_relative": [0.2, 0.3], "data.roll": 20,
    "data.interpolation": "cubic", "data.samples": 1, "data.image_num_range": [3, 3],
    "data.num_resolution": 2, "data.resolution": [56, 28], "data.condition_view": "back",
    "data.background": "black", "data.clip_resize": "tensor_noaa", "noise.offset": 0.1,
    "noise.perturbation": 0.1, "noise.timestep_sharing": "row", "noise.cond_latent": "sample",
    "noise.drop_rate": 0.0, "noise.drop_rule": "both", "noise.drop_type": "drop_independent",
    "loss.snr_gamma": 0.01, "loss.snr_rule": "paper",
}  # fmt: skip
# Options that need more than the smallest run to show
WITH = {"scale_lr": ["batch_size=2"], "data.clip_resize": ["data.resolution=64"]}
WITH["loss.sfm.mask_l2.weight"] = ["preserve=[]"]  # without sky in view, the mask is distilled
REFUSED = {"stereo data.area_range", "pi3 preserve"}
REFUSED_WITH_LORA = {"moge freeze_encoder", "mvdiff trainable_modules"}


def another(name: str, key: str, value, lora: int | None):
    if (name, key) == ("mvdiff", "data.resolution"):
        return 64
    if (name, key, lora) == ("lbm", "bn", None):
        return "frozen"
    for pattern, special in VALUES.items():
        if fnmatchcase(key, pattern):
            return special
    return not value if isinstance(value, bool | None) else type(value)(value / 2)


@pytest.mark.slow
@pytest.mark.parametrize("lora", [None, 2])
@pytest.mark.parametrize("name", NAMES)
def test_every_option_acts_or_is_refused(name, lora, bench, tmp_path):
    """Takes its trials from the config, so that it also tries an option that is added later."""
    # Typed, these would exclude total_batch_size, and override a file's epochs
    (tmp_path / "short.yaml").write_text("accumulation: 1\nsteps: 3")
    words = [f"{name}.train", f"config={name}/configs/own.yaml", f"config={tmp_path}/short.yaml"]
    words += f"{COMMON} {SHORT[name]} lora={lora or 'null'}".split()
    assert bench.train(words).digests == bench.baseline(words).digests
    skipped = " ".join(NOT_TRIED.values()).split()
    skipped += ["data", "noise"] if lora else []  # LoRA does not change the batches
    schema = bench.parse(words).schema
    skipped += [*resume._FREE, *resume._ONE_LAUNCH, *schema.harmless, *schema.per_launch]
    options = config.flatten(config.plain(bench.parse(words)), lists=True)
    options = {key: value for key, value in options.items() if not matches(key, skipped)}
    if name != "mvdiff":
        options = {"encoder_lr": 1e-5, "freeze_encoder": False, "weight_decay": 0} | options
    refused = REFUSED | (REFUSED_WITH_LORA if lora else set())
    wrong = []
    for key, value in options.items():
        trial = f"{key}={json.dumps(another(name, key, value, lora))}"
        trial = trial if "[" in trial else trial.replace('"', "")
        found = bench.verdicts(words + WITH.get(key, []), trial)
        is_idle = "in a file" not in found
        right = ["refused"] if is_idle or f"{name} {key}" in refused else ["acts"]
        wrong += [f"{trial} {way}: {it}" for way, it in found.items() if it[0] not in right]
    assert not wrong, "\n".join(wrong)
