"""Training steps of the published recipes on the GPU's code path, without a GPU; plans and their
tables.
"""

import json
import math
import re
import signal
import subprocess
import time
from contextlib import suppress
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
from runs import call, readme_commands, run

from bench import gpu, plan, recipes
from bench.imagined_gpu import GPUS, SHARES
from bench.recipes import RECIPES, SMALL, configured_step, read_config
from moge.loss import total_loss
from moge.nets import alignment
from moge.nets.geometry import depth_to_points
from synth import world
from synth.scene import render

# {recipe: (options that leave few operators, what a step may then hold in GiB)}
TINY_LOSS = {
    "global": {
        "function": "affine_invariant_global_loss",
        "weight": 1,
        "params": {"align_resolution": 32},
    },
    "patch_64": {
        "function": "affine_invariant_local_loss",
        "weight": 1,
        "params": {
            "level": 64,
            "align_resolution": 4,
            "num_patches": 4096,
            "anchor_sampling": "uniform",
        },
    },
    "normal": {"function": "normal_loss", "weight": 1},
    "mask_l2": {"function": "mask_l2_loss", "weight": 1},
}
TINY = {
    "lbm": ("data.frames=2 model.num_layers=2", 1.7),
    "stereo": (
        "train_iters=1 ema=false model.vit_size=null model.cnn_depths=[1,1,1,1]"
        " model.n_gru_layers=2 checkpointing=false",
        20,
    ),
    "moge-v1": (
        "accumulation=1 model.encoder=dinov2_vits14 model.encoder_options.depth=1"
        " model.intermediate_layers=1 model.num_res_blocks=1 loss.synthetic="
        + json.dumps(TINY_LOSS, separators=(",", ":")),
        2.2,
    ),
    "pi3-highres": ("model.enc_depth=1 model.dec_depth=2 model.head_depth=1 parallel=fsdp", 11),
    "mvdiff-joint": (
        "batch_size=1 accumulation=1 model.layers_per_block=1 model.block_out_channels=[32,32]"
        " warmup_steps=null",
        2.0,
    ),
}

# The same of the recipes in small, and as published
SHORT = {
    "lbm": 1.8, "stereo": 10, "moge-v1": 3.1, "moge-v2": 5.7, "pi3-lowres": 9, "pi3-highres": 15,
    "pi3-conf": 8, "mvdiff-image": 15, "mvdiff-joint": 7.5,
}  # fmt: skip
FULL = {
    "lbm": 14.4, "stereo": 12, "moge-v1": 11, "moge-v2": 12, "pi3-lowres": 24, "pi3-highres": 36,
    "pi3-conf": 24, "mvdiff-image": 31, "mvdiff-joint": 26,
}  # fmt: skip

MOST = {"lbm": (29000, 0), "moge-v1": (7700, 16), "stereo": (24000, 0)}  # launches and waits

# {where and how the host may wait for the device in a training step: why}
WAITS = {
    "moge/nets/alignment.py candidates: nonzero": "only points with a weight can be anchors",
    "moge/nets/alignment.py survivors: nonzero": "few anchors are left to be solved exactly",
    "pi3/nets/geometry.py nearest_rotation: _linalg_svd": "PyTorch checks that it has converged",
}

# {kernel above 64 MB that leaves a few of the 132 multiprocessors idle: why}. So many blocks still
# reach the memory's bandwidth
NARROW = {
    r"\(1, 128, 160, 368\), batch_norm_backward_kernel: .* on 128 blocks": "an instance norm",
    r"solve_scale: cumsum.* on 1[12]\d blocks": "moge's data decides on the number of rows",
    r"GatherBackward0: scatter_add \(3, 2, ": "it writes a few samples of the patches counted",
}


@pytest.mark.expensive
def test_tiny_steps(tmp_path):
    """Each system as one of eight processes. Without this, `test_devices` finds tensors on a wrong
    device.
    """
    words = []
    for recipe, (options, _) in TINY.items():
        words += [recipe, *options.split()]
    rows = steps(tmp_path, *words, "--ranks", 8)
    assert [row["recipe"] for row in rows] == list(TINY)
    for row in rows:
        check(row, TINY[row["recipe"]][1])
        if row["recipe"] == "pi3-highres":
            assert row["wait_count"] == 1


@pytest.mark.slow
def test_short_steps(tmp_path):
    """Every recipe as one of eight processes."""
    words = []
    for recipe in RECIPES:
        words += [recipe, *SMALL[recipe].split()]
    for row in steps(tmp_path, *words, "--ranks", 8):
        check(row, SHORT[row["recipe"]])


@pytest.mark.slow
@pytest.mark.parametrize("recipe", RECIPES)
def test_published_steps(recipe, tmp_path):
    """Also that no kernel moves more than 64 MB on fewer blocks than there are multiprocessors."""
    for row in steps(tmp_path, recipe, "--estimate"):
        check(row, FULL[recipe])
        check_grids(row)
        launches, waits = MOST.get(recipe, (math.inf, 16))
        assert row["kernels"] <= launches and row["wait_count"] <= waits


@pytest.mark.slow
def test_shared_batch_norms_use_the_whole_gpu(tmp_path):
    """They have other kernels than those of a single process. The cost volume is as published."""
    (row,) = steps(tmp_path, "stereo", *SMALL["stereo"].split(), "--ranks", 8, "--estimate")
    check_grids(row)


def steps(folder, *words, timeout: float = 800) -> list[dict]:
    """Figures of steps on an imagined GPU. An error of device, dtype or operator ends them."""
    words = [*words, "--out", folder / "figures.json"]
    output = run("bench/bench.py", *words, timeout=timeout)
    assert "simulated H100" in output and "compile: not used" not in output
    return json.loads((folder / "figures.json").read_text())["rows"]


def check_grids(row: dict) -> None:
    is_known = lambda kernel: any(re.search(pattern, kernel) for pattern in NARROW)
    assert not [kernel for kernel in row["narrow"] if not is_known(kernel)]


def check(row: dict, memory: float) -> None:
    """No wait for the device but those known, and no more memory than there was."""
    waits = {re.sub(r":\d+ ", " ", wait) for wait in row["waits"]}
    assert waits <= set(WAITS), row["waits"]
    assert memory / 2 < row["peak_gib"] < memory, row


# ------------------------------------------------------------------------------ plans


@pytest.mark.rule
def test_figures_in_the_manual_are_those_of_the_plans():
    plans = plan.read_plans()
    assert plans.keys() == RECIPES.keys()
    assert plan.PAGE.read_text() == plan.document(plans), "run python bench/plan.py --table"
    launches = plan._launch_table(plans).splitlines()
    assert [line.split(" | ")[0] for line in launches[2:]] == [f"| {name}" for name in plans]


def counted(gigabytes: float, update: float = 0, **more) -> SimpleNamespace:
    """A probe whose passes, and whose update of the weights, peak at so many GB."""
    peak = max(gigabytes, update) * 2**30
    return SimpleNamespace(peak=peak, peak_of_passes=gigabytes * 2**30, **more)


def count_with(monkeypatch, gigabytes, update: float = 0) -> None:
    """The planner counts gigabytes(cfg) for a step without kernels."""
    counts = {"work": [], "waits": {}, "summary": lambda: {"host_ms": 50}}
    imagine = lambda system, cfg, ranks: (counted(gigabytes(cfg), update, **counts), None)
    monkeypatch.setattr(plan, "imagine", imagine)


@pytest.mark.parametrize("update", [17, 16.9, 16.5])
def test_the_largest_batch_where_small_ones_peak_in_the_update(update, monkeypatch):
    """As in mvdiff's own.yaml. The update needs the same for any batch, which hides a sample's."""
    count_with(monkeypatch, lambda cfg: 16 + 0.4 * cfg.batch_size, update)
    result = plan.plan("mvdiff", ["--config", "mvdiff/configs/own.yaml"], "h100", 1)
    way = result["checkpointing"]["true"]
    assert way["memory_gb"][0] == pytest.approx(plan.MEMORY[0] * max(16.8, update))
    fitting = int(((80 - plan.CONTEXT) / plan.MEMORY[1] - 16) / 0.4)
    assert fitting - 1 <= way["largest_batch"]["80"][0] <= fitting


@pytest.mark.parametrize("total", [[], ["total_batch_size=24"]])
def test_the_advised_batch_fits_with_the_gradients_that_accumulation_keeps(total, monkeypatch):
    """As in pi3's own.yaml. From the second micro-batch on, the gradients are in memory too."""
    count_with(monkeypatch, lambda cfg: 8 + cfg.batch_size + 2.5 * (cfg.accumulation > 1))
    words = ["--config", "pi3/configs/own.yaml", *total]
    result = plan.plan("pi3", words, "4090", 1)
    assert result["checkpointing"]["true"]["largest_batch"]["24"][0] == 6
    advised = re.findall(r"\w+=\w+", plan.advice(result))
    assert "batch_size=3" in advised
    followed = plan.plan("pi3", [*words, *advised], "4090", 1)
    assert followed["accumulation"] == 8 and plan.advice(followed).startswith("It fits.")


@pytest.mark.parametrize("command", readme_commands(plan.PAGE))
def test_the_commands_of_the_manual_give_a_plan(command, monkeypatch, capsys):
    """With a step of 2 GB in place of the counted one, which takes minutes."""
    count_with(monkeypatch, lambda cfg: 2 + (cfg.batch_size + cfg.data.get("frames", 0)) / 100)
    monkeypatch.setattr(plan, "start", lambda always: None)
    assert command.startswith("python bench/plan.py ")
    assert call(plan.main, *command.split()[2:]) == 0
    assert "It fits." in capsys.readouterr().out


def test_the_smallest_advised_batch_of_pi3_holds_a_sample():
    views = read_config("pi3", []).data.image_num_range[0]
    assert f"batch_size={views};" in plan.advice(planned("pi3", 200, 100))
    assert "batch_size=1;" in plan.advice(planned("lbm", 200, 100))


def test_plan(monkeypatch):
    """Counts of two small batches are continued to the configured one, here of 8 images."""

    def imagine(system, cfg, ranks):
        gigabytes = 1 + cfg.batch_size * (0.5 if cfg.checkpointing else 2)
        work = [(0.01 * cfg.batch_size * GPUS["h100"].bandwidth, 0, "half")]
        counts = {"waits": {"here": 3}, "summary": lambda: {"host_ms": 50}}
        return counted(gigabytes, work=work, **counts), None

    monkeypatch.setattr(plan, "imagine", imagine)
    words = ["--config", "pi3/configs/tiny.yaml", "batch_size=8"]
    result = plan.plan("pi3", words, "v100", 1)
    kept, again = (result["checkpointing"][way] for way in ("false", "true"))
    assert kept["memory_gb"] == pytest.approx([share * 17 for share in plan.MEMORY])
    assert again["memory_gb"] == pytest.approx([share * 5 for share in plan.MEMORY])
    slower = GPUS["h100"].bandwidth / GPUS["v100"].bandwidth
    assert kept["step_s_on"]["h100"][0] == pytest.approx(0.08)
    assert kept["step_s"][0] == pytest.approx(0.08 * slower)
    largest = (32 - plan.CONTEXT) / plan.MEMORY[1] - 1
    assert again["largest_batch"]["32"][0] == int(largest / 0.5)
    hours = result["steps"] * 0.08 * slower / 3600
    assert result["steps"] == 1000 and kept["gpu_hours"][0] == pytest.approx(hours)
    assert "needs a torch built for CUDA 12.6" in plan.screen(result)
    assert (kept["launches"], kept["waits"], kept["host_s"]) == (1, 3, [0.05, 0.2])
    assert "the bottleneck is the GPU" in plan.screen(result)
    # Small batches are bound by the host, whose time does not grow with them
    small = plan.plan("pi3", [*words, "batch_size=4"], "h100", 1)["checkpointing"]["false"]
    assert small["kernels_s"] == pytest.approx(0.04) and small["step_s"][0] == pytest.approx(0.05)
    assert plan.limit(small) == "the CPU (0.05 to 0.2 s)"
    borderline = {"host_s": [0.1, 0.4], "kernels_s": 0.2, "launches": 20000}
    assert plan.limit(borderline).endswith("(0.1 to 0.4 s) if a launch takes over 10 us")


def test_a_plan_with_compile_counts_the_generated_code(monkeypatch):
    def probe(launches):
        counts = {"waits": {}, "summary": lambda: {"host_ms": launches}}
        return counted(1, work=[(0, 0, "half")] * launches, **counts)

    sizes = []

    def imagine_compiled(system, cfg, ranks):
        sizes.append(cfg.batch_size)
        return probe(40), SimpleNamespace(graphs=2)

    monkeypatch.setattr(plan, "imagine", lambda _, cfg, ranks: (probe(100), None))
    monkeypatch.setattr(plan, "imagine_compiled", imagine_compiled)
    monkeypatch.setattr(plan, "largest_batch", lambda *_: 8)
    words = ["--config", "pi3/configs/tiny.yaml", "batch_size=8"]
    for option, launches, mode in (("false", 100, "Without"), ("true", 40, "With")):
        result = plan.plan("pi3", [*words, f"compile={option}"], "h100", 1)
        assert [way["launches"] for way in result["checkpointing"].values()] == [launches] * 2
        assert f"{mode} compile, the bottleneck is" in plan.screen(result)
    assert sizes == [8, 8]


@pytest.mark.slow
def test_plan_of_a_command_line():
    """A small network fits everywhere, and more memory is needed without checkpointing."""
    words = ["pi3", "--config", "pi3/configs/tiny.yaml", "--gpu", "v100", "--gpus", "1"]
    output = run("bench/plan.py", *words, "--json", timeout=800)
    result = json.loads(output[output.index("{") :])
    ways = result["checkpointing"]
    assert ways["true"]["memory_gb"][0] < ways["false"]["memory_gb"][0] < 1
    assert ways["true"]["largest_batch"]["32"][0] > result["batch_size"]
    assert result["steps"] == 1000 and 0 < ways["true"]["gpu_hours"][0] < 1


def test_a_plan_has_the_total_batch_size_on_any_number_of_gpus(monkeypatch):
    count_with(monkeypatch, lambda cfg: cfg.data.frames)
    for gpus, accumulation in ((1, 4), (2, 2), (4, 1)):
        result = plan.plan("lbm", ["total_batch_size=16"], "h100", gpus)
        assert (result["accumulation"], result["steps"]) == (accumulation, 103_050)
    with pytest.raises(ValueError, match="batch_size 2"):
        plan.plan("lbm", ["total_batch_size=16"], "h100", 8)
    assert "accumulation" not in plan.advice(planned("lbm", 60, 25) | {"total_batch_size": 16})
    assert "changes the training" in plan.advice(planned("pi3", 60, 25))


def test_a_plan_in_epochs_of_unknown_length_asks_for_steps():
    words = ["steps=null", "epochs=3"]
    with pytest.raises(ValueError, match="steps=N"):
        plan.steps_of("mvdiff", read_config("mvdiff", words), 1)
    assert plan.steps_of("mvdiff", read_config("mvdiff", [*words, "max_steps=7"]), 1) == 7


def planned(system: str, gigabytes: float, again: float) -> dict:
    """A plan for 4 samples a GPU that need so much without, and with, checkpointing."""
    ways = {}
    for way, need in (("false", gigabytes), ("true", again)):
        largest = {size: plan.largest_batch(size, 1, (need - 1) / 4, 1.5) for size in (24, 40, 80)}
        sizes = {str(size): [batch] * 2 for size, batch in largest.items()}
        ways[way] = {
            "memory_gb": [need, 1.5 * need],
            "largest_batch": sizes,
            "step_s": [1.0, 2.0],
            "gpu_hours": [1000.0, 4000.0],
        }
    return {
        "system": system,
        "gpu_gb": 24,
        "batch_size": 4,
        "accumulation": 1,
        "configured": "false",
        "checkpointing": ways,
    }


def test_advice():
    assert plan.advice(planned("lbm", 10, 3)) == "It fits."
    assert "Set checkpointing=true." in plan.advice(planned("lbm", 30, 3))
    assert "batch_size=2 accumulation=2" in plan.advice(planned("lbm", 60, 25))
    assert "data.frames" in plan.advice(planned("lbm", 200, 100))


@pytest.mark.parametrize(
    "need, answer",
    [
        (10, "It fits. It also fits with checkpointing=false, which is 1.25 times as fast."),
        (20, "It fits. It may also fit with checkpointing=false, which is 1.25 times as fast."),
        (30, "It fits."),
    ],
)
def test_advice_on_turning_checkpointing_off(need, answer):
    result = planned("stereo", need, 3) | {"configured": "true"}
    result["checkpointing"]["true"]["step_s"] = [1.25, 2.5]
    assert plan.advice(result) == answer
    card = {10: 24, 20: 40, 30: 80}[need]
    assert plan.without_checkpointing(result) == f"1.25 times as fast; fits {card} GB"


def test_the_frozen_networks_of_mvdiff_are_counted_in_the_dtype_of_the_training(monkeypatch):
    frozen = mock.MagicMock()
    parts = lambda *_: ({}, {}, {"frozen": frozen})
    monkeypatch.setitem(recipes.PARTS, "mvdiff", parts)
    monkeypatch.setattr("mvdiff.train.build_model", lambda *_, **__: torch.nn.Linear(1, 1))
    monkeypatch.setattr("mvdiff.train.build_optimizer", lambda *_: None)
    configured_step("mvdiff", read_config("mvdiff", ["amp=bf16"]), "cpu")
    frozen.cast.assert_called_once_with(torch.bfloat16)


@pytest.mark.slow
def test_the_shares_of_anchors_are_those_of_a_real_alignment(monkeypatch):
    """Fake tensors cannot tell how many anchors are left, so the planner is told."""
    rng = world.rng_of(3, 0, 30)
    path = world.random_path(rng)
    scene = world.make_scene(rng, path, moving=0, open_air=0)
    view = render(scene, world.make_camera((790, 790), math.radians(53), path.pose(0)))
    depth = torch.tensor(view["depth"]).float()[None]
    K = torch.tensor([[[1, 0, 0.5], [0, 1, 0.5], [0, 0, 1]]])
    torch.manual_seed(0)
    waves = lambda n: torch.nn.functional.interpolate(torch.randn(1, 1, n, n), 790, mode="bicubic")
    error = sum(waves(n)[0] * (4 / n) ** 0.7 for n in (4, 16, 64, 256))
    out = {"points": depth_to_points(depth * (0.05 * error).exp(), K)}
    shares, candidates = [], alignment.candidates

    def counted(points, target, weight, *options):
        fits, problem, anchor = candidates(points, target, weight, *options)
        usable = (weight > 0).sum().item()
        shares.append([usable / weight.numel(), len(problem) / usable])
        return fits, problem, anchor

    monkeypatch.setattr(alignment, "candidates", counted)
    monkeypatch.setattr(alignment, "ROUNDS", alignment.GPU_ROUNDS)
    terms = read_config("moge", []).loss.synthetic
    table = {"synthetic": {name: term for name, term in terms.items() if "params" in term}}
    total_loss(out, {"depth": depth, "intrinsics": K, "label_type": ["synthetic"]}, table)
    assert len(shares) == 4
    assert torch.tensor(shares).mean(0).tolist() == pytest.approx([*SHARES.values()], rel=0.3)


# ------------------------------------------------------------------------------ make gpu


def test_finished_parts_are_skipped_and_failed_ones_tried_again(tmp_path):
    calls = []

    def part(name: str) -> dict:
        calls.append(name)
        if calls.count("b") == 1 and name == "b":
            raise subprocess.CalledProcessError(1, "b", "Traceback\nout of memory")
        return {"measured": f"{name} went well"}

    parts = {name: partial(part, name) for name in ("a", "b", "c")}
    first = gpu.run(parts, tmp_path / "card.json")
    second = gpu.run(parts, tmp_path / "card.json")
    assert calls == ["a", "b", "c", "b"]
    assert "FAILED: out of memory" in first and "FAILED" not in second
    assert (tmp_path / "card.md").read_text() == second + "\n"


def test_a_measured_step_stands_beside_its_plan(monkeypatch):
    """Whose figures are those of the card at hand, counted before."""

    def python(*words: str) -> str:
        assert words[:2] == ("bench/bench.py", "lbm")
        Path(words[-1]).write_text(json.dumps({"rows": [{"step_s": 0.5, "peak_gib": 12.0}]}))
        return ""

    way = {"memory_gb": [11.0, 19.0], "step_s_on": {"h100": [0.3, 1.4], "h200": [0.25, 1.2]}}
    plans = {"lbm": {"configured": "false", "checkpointing": {"false": way}}}
    plans["lbm"]["estimate"] = {"kernels_s": 0.4}
    monkeypatch.setattr(gpu, "python", python)
    monkeypatch.setattr(gpu, "read_plans", lambda: plans)
    result = gpu.step_beside_plan("lbm", "nvidia-h200", small=False)
    assert result["measured"] == "0.50 s, 12.0 GB"
    assert result["planned"] == "0.25 to 1.2 s, 11 to 19 GB on h200"
    row = "| step lbm | 0.50 s, 12.0 GB | 0.40 s of eager kernels on h100 | 0.25 to 1.2 s, "
    assert row in gpu.table({"step lbm": result | {"minutes": 1}})


def test_a_card_is_known_by_its_name_and_memory():
    names = ("nvidia-a100-pcie-40gb", "nvidia-a100-sxm4-80gb", "nvidia-geforce-rtx-4090", "other")
    assert [gpu.card_of(name) for name in names] == ["a100-40", "a100-80", "4090", "h100"]


def test_a_command_that_takes_too_long_ends_with_its_workers(tmp_path, monkeypatch):
    script = """
import subprocess, sys
worker = subprocess.Popen(["sleep", "60"])
open(sys.argv[1], "w").write(str(worker.pid))
worker.wait()
"""
    monkeypatch.setattr(gpu, "LIMIT", 0.8)
    with pytest.raises(subprocess.TimeoutExpired):
        gpu.python("-c", script, str(tmp_path / "worker"))
    stat = Path("/proc", (tmp_path / "worker").read_text(), "stat")
    with suppress(OSError):  # it is gone
        while " Z " not in stat.read_text():  # nor killed
            time.sleep(0.01)


def test_a_built_step_can_be_stopped():
    """The handlers for a training's stop signal are not left behind."""
    cfg = read_config("lbm", ["--config", "lbm/configs/tiny.yaml"])
    configured_step("lbm", cfg, "cpu")
    assert signal.getsignal(signal.SIGTERM) == signal.SIG_DFL
