"""bench/plan.py: memory, time and advice, from stand-ins for the counted steps."""

import json
import re
from types import SimpleNamespace

import pytest
from runs import call, readme_commands, run

from bench import plan
from bench.imagined_gpu import GPUS
from bench.recipes import RECIPES, read_config, recipe_words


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
    assert "CUDA 12.6" in plan.screen(result)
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


def test_the_smallest_advised_batch_of_pi3_holds_a_sample():
    views = read_config("pi3", []).data.image_num_range[0]
    assert f"batch_size={views};" in plan.advice(planned("pi3", 200, 100))
    assert "batch_size=1;" in plan.advice(planned("lbm", 200, 100))


@pytest.mark.parametrize("recipe", ["moge-v1", "moge-v2"])
def test_the_advice_for_moge_lowers_the_tokens(recipe):
    """Smaller images save little, as the network resizes them to its number of tokens."""
    advice = re.findall(r"[\w.]+=(?:\[.*?\]|\w+)", plan.SMALLER["moge"])
    before, after = (read_config("moge", recipe_words(recipe) + it) for it in ([], advice))
    assert after.model.num_tokens_range[1] <= before.model.num_tokens_range[1] / 2
