"""Programs as users have written them against released versions: see tests/released/programs.

With CHECKOUT=FOLDER in the environment they run on that checkout, to see what a version could do.
"""

import os
import shutil
import subprocess
import zipfile
from pathlib import Path

import pytest
import torch
import runs
from repetitions import LARGEST, all_but, repetition
from systems import SYSTEMS, tiny_data
from test_released import stored_run

from common.weights import read_tensors
from moge.weights import build

PROGRAMS = runs.ROOT / "tests" / "released" / "programs"
SHORT = {"workers": 0, "vis_every": 0, "accumulation": 1}
CHECKOUT = Path(os.environ.get("CHECKOUT", runs.ROOT))


def python(*words, cwd: Path = CHECKOUT, **options) -> str:
    if "CHECKOUT" not in os.environ:
        return runs.run(*words, cwd=cwd, **options)
    command = runs.command(*words, **options)
    return subprocess.check_output(command, cwd=cwd, env=runs.ENV, text=True)


@pytest.mark.expensive
@pytest.mark.parametrize("name", all_but(SYSTEMS, long=LARGEST))
def test_a_subclass_with_its_own_read(name, tmp_path, tmp_path_factory):
    options = SHORT | {"batch_size": 4, "max_steps": 2}
    _, *words = SYSTEMS[name].words(tiny_data(tmp_path_factory, name), tmp_path, options)
    output = python(PROGRAMS / "subclass.py", name, *words)
    assert runs.metrics(tmp_path)[2]["train/bad_samples"] == 0, output
    assert "missing in some training samples" not in output


SCRIPTED = ["scripted.py"] if hasattr(torch.jit, "script") else []  # removed in PyTorch 2.16


@pytest.mark.expensive
@pytest.mark.parametrize("program", [*SCRIPTED, "compiled.py"])
def test_losses_are_scripted_and_compiled(program):
    python(PROGRAMS / program)  # which compares them with the eager losses


@pytest.mark.expensive
def test_a_strict_reader_of_the_metrics(tmp_path, tmp_path_factory):
    """A run that resumes without validation has no best score any more."""
    system = SYSTEMS["moge"]
    data = tiny_data(tmp_path_factory, "moge")
    python(*system.words(data, tmp_path, SHORT, system.validate, {"max_steps": 2}))
    for steps in (3, 4):
        python(*system.words(data, tmp_path, SHORT, {"max_steps": steps}))
    steps = python(PROGRAMS / "strict_json.py", tmp_path / "metrics.jsonl").split()
    assert set(steps) == {"1", "2", "3", "4"}


# ------------------------------------------------------------------------------ broken by 0.10
# A program asserts what it expects, and `python` that it ends with 0


@pytest.fixture
def one_step(tmp_path, tmp_path_factory):
    """A function that gives the command of a system's first step, into tmp_path/run."""

    def words(name: str, *options: dict) -> list[str]:
        data = tiny_data(tmp_path_factory, name)
        return SYSTEMS[name].words(data, tmp_path / "run", SHORT, {"max_steps": 1}, *options)

    return words


@pytest.mark.parametrize("program", ["lora_batch_norm.py", "saved_unet.py", "own_tensors.py"])
def test_a_program_of_0_9(program):
    python(PROGRAMS / program)


def test_replaced_readers_are_called(tmp_path_factory):
    python(PROGRAMS / "own_reader.py", tiny_data(tmp_path_factory, "moge"))


@pytest.mark.expensive
def test_a_layer_outside_autocast(tmp_path_factory):
    videos = tiny_data(tmp_path_factory, "lbm") / "tapvid_davis.pkl"
    options = "--checkpoint small --device cpu --amp bf16 --no_check".split()
    python(PROGRAMS / "float32_layer.py", "--data", videos, *options)


@pytest.mark.expensive
def test_the_published_guidance(one_step, tmp_path, tmp_path_factory):
    python(*one_step("mvdiff", SYSTEMS["mvdiff"].validate, {"val.guidance": "[1.0,3.0]"}))
    data = tiny_data(tmp_path_factory, "mvdiff")
    python(PROGRAMS / "published_guidance.py", tmp_path / "run", data, tmp_path / "out")


@pytest.mark.expensive
@pytest.mark.parametrize("options", [{}, {"ranks": 2}], ids=["one", "two"])
def test_private_settings_of_a_host_project(options, one_step, tmp_path):
    python(PROGRAMS / "host_project.py", tmp_path / "host", *one_step("moge")[1:], **options)
    kept = [name for path in tmp_path.rglob("*.zip") for name in zipfile.ZipFile(path).namelist()]
    assert 1 in runs.metrics(tmp_path / "run") and "mine/local_settings.py" not in kept


@pytest.mark.expensive
@pytest.mark.parametrize("name, program", [("moge", "seed_by_rank.py"), ("pi3", "large_index.py")])
def test_a_program_on_two_ranks(name, program, one_step, tmp_path):
    python(PROGRAMS / program, *one_step(name)[1:], ranks=2)
    assert 1 in runs.metrics(tmp_path / "run")


def resumed(name: str, folder: Path, *options) -> str:
    """The weights of a run of the format of 0.9 that has been resumed twice."""
    data = shutil.copytree(PROGRAMS.with_name("data"), folder / "data")
    words = stored_run("08b5cf4", name, data, folder / "home")
    for steps in (3, 4):
        python(*words, *options, f"max_steps={steps}")
    return f"{folder}/home/run:4"


def memory_size(weights, *options) -> int:
    words = ["--checkpoint", weights, "--data", "unused", "--no_check", *options]
    return int(python(PROGRAMS / "memory_size.py", *words).split()[-1])


@repetition  # of test_a_resumed_lbm_run_keeps_its_memory, with another trainer
def test_a_resumed_stereo_run_keeps_its_iterations(tmp_path):
    python(PROGRAMS / "iterations.py", resumed("stereo", tmp_path), tmp_path / "a.onnx")


@pytest.mark.expensive
def test_a_resumed_lbm_run_keeps_its_memory(tmp_path, tmp_path_factory):
    videos = tiny_data(tmp_path_factory, "lbm") / "tapvid_davis.pkl"
    assert memory_size(resumed("lbm", tmp_path, f"val.root={videos}", "val.memory_size=2")) == 20


@pytest.mark.expensive
def test_an_export_has_16_iterations(one_step, tmp_path):
    python(*one_step("stereo", {"val.iters": 32}))
    python(PROGRAMS / "iterations.py", tmp_path / "run", tmp_path / "a.onnx")


@pytest.mark.expensive
def test_a_named_set_has_its_published_memory(one_step, tmp_path):
    python(*one_step("lbm", SYSTEMS["lbm"].validate))
    assert memory_size(tmp_path / "run", "--dataset", "kinetics") == 36


# ------------------------------------------------------------------------------ programs of 0.10


@pytest.mark.expensive
def test_training_leaves_the_attributes_of_a_model_alone(one_step):
    python(PROGRAMS / "own_attributes.py", *one_step("lbm")[1:])


# ------------------------------------------------------------------------------ broken by 0.11

OWN = "workers=0 data.check=false data.replay=0 val.keep=off amp=off batch_size=1 accumulation=1"


@pytest.fixture
def second_stage(tmp_path, tmp_path_factory):
    """A function that gives the options of a step from moge's `base`, with a tiny encoder."""

    def words(trained_blocks: int | None = 0, normals: bool = False) -> list[str]:
        weights, about = read_tensors(runs.ROOT / "moge" / "base.safetensors")
        model = about["config"] | {"num_tokens_range": [12, 12]}
        sizes = {"embed_dim": 48, "depth": 3, "num_heads": 2, "trained_blocks": trained_blocks}
        model["encoder"] |= {"intermediate_layers": [0, 1, 2], "encoder_options": sizes}
        if normals:
            model["normal_head"] = model["points_head"]
        torch.manual_seed(0)
        state = build(model).state_dict()
        state |= {key: value for key, value in weights.items() if not key.startswith("encoder.")}
        torch.save({"model": state, "config": model}, tmp_path / "first.pt")
        options = f"""--config moge/configs/own.yaml {OWN} init={tmp_path}/first.pt steps=1
            data.datasets.0.path={tiny_data(tmp_path_factory, "moge")} val.datasets=[]
            data.image_sizes=[[56,42]] ema=false workspace={tmp_path}/run"""
        return options.split()

    return words


def beside_a_copy(program: str, version: str, name: str, folder: Path, *words: str) -> None:
    """Run a program in a project that has a released train.py as NAME/my_train.py."""
    for part in (name, "common"):
        shutil.copytree(CHECKOUT / part, folder / part, ignore=shutil.ignore_patterns("base.*"))
    shutil.copy(PROGRAMS.parent / version / name / "train.py.txt", folder / name / "my_train.py")
    python(shutil.copy(PROGRAMS / program, folder), *words, cwd=folder)


@pytest.mark.expensive
def test_an_edited_forward_beside_a_teacher(second_stage):
    indoors = f"data.datasets.0.path={PROGRAMS}/copy_with_mask.py:Masked"  # no image has sky
    assert "distilling mask" in python(PROGRAMS / "edited_forward.py", *second_stage(), indoors)


@pytest.mark.expensive
def test_the_encoders_rate_in_a_second_stage(second_stage, tmp_path):
    output = python(PROGRAMS / "second_stage_rate.py", *second_stage(trained_blocks=None))
    assert "config preset: base" in runs.log_of(tmp_path / "run")
    assert "decoder's learning rate" not in output


@pytest.mark.expensive
def test_the_normals_in_a_second_stage(second_stage, tmp_path):
    output = python(PROGRAMS / "second_stage_normals.py", *second_stage(normals=True))
    assert "config preset: base" in runs.log_of(tmp_path / "run")
    assert "no loss for label type" not in output


@pytest.mark.expensive
def test_each_worker_has_its_own_generator(one_step):
    python(PROGRAMS / "own_generator.py", *one_step("moge", {"max_steps": 4})[1:])


@pytest.mark.expensive
def test_a_copy_of_train_resumes_without_valid_mask(tmp_path):
    data = shutil.copytree(PROGRAMS.with_name("data"), tmp_path / "data")
    _, *words = stored_run("d59a467", "moge", data, tmp_path / "home")
    beside_a_copy("copy_with_mask.py", "d59a467", "moge", tmp_path, *words, "max_steps=3")


@pytest.mark.slow
def test_the_resnet_of_base_is_unfrozen(tmp_path, tmp_path_factory):
    options = f"""--config lbm/configs/own.yaml {OWN} --data {tiny_data(tmp_path_factory, "lbm")}
        --val null data.frames=2 data.points=8 data.min_points=4 model.input_size=[64,64] steps=3"""
    python(PROGRAMS / "unfrozen_resnet.py", *options.split(), f"workspace={tmp_path}")


def test_encoder_lr_sets_the_whole_second_group():
    python(PROGRAMS / "wider_encoder_group.py")


@pytest.mark.expensive
@pytest.mark.parametrize(
    "version, name",
    [
        ("d59a467", "lbm"),
        pytest.param("d59a467", "pi3", marks=pytest.mark.slow),
        pytest.param("6f41629", "lbm", marks=pytest.mark.slow),
    ],
)
def test_a_copy_of_train_says_that_it_ignores_steps(version, name, one_step, tmp_path):
    beside_a_copy("copy_with_steps.py", version, name, tmp_path, name, *one_step(name)[1:])


@pytest.fixture
def refined(one_step, tmp_path):
    """A function that gives the command of a validated step from weights that are refined."""

    def words(name: str) -> list[str]:
        python(*one_step(name, {"workspace": tmp_path / "first"}))
        weights = runs.checkpoint(tmp_path / "first", 1)
        torch.save(weights | {"inference": {"refine": True, "iters": 2}}, tmp_path / "init.pt")
        options = {"init": tmp_path / "init.pt", "val.first": "true", "val.keep": "off"}
        return one_step(name, SYSTEMS[name].validate, options, {"max_steps": 2})

    return words


@pytest.mark.slow
def test_a_fine_tuning_on_nodes_without_a_shared_workspace(refined, tmp_path):
    python(PROGRAMS / "two_nodes.py", tmp_path, *refined("stereo"))


@pytest.mark.slow
def test_a_fine_tuning_of_pi3_with_a_required_input(refined):
    python(PROGRAMS / "required_input.py", *refined("pi3")[1:])


@pytest.mark.slow
def test_moved_checkpoints_keep_their_recipe(tmp_path, tmp_path_factory):
    options = f"""--config stereo/configs/own.yaml init=base --val null train_iters=1 workers=0
        --data {tiny_data(tmp_path_factory, "stereo")} data.check=false data.replay=0"""
    python(PROGRAMS / "moved_checkpoints.py", tmp_path, *options.split())
