"""The line that a training adds to PyTorch's out-of-memory error, and the remedies in it."""

import json
import re

import pytest
import runs
import torch
from runs import ROOT
from short_runs import parse
from short_runs import tiny as tiny
from systems import SYSTEMS
from torch.nn.modules.module import register_module_forward_pre_hook

from common import memory
from common.config import MISSING, find
from common.memory import add_advice
from pi3.model import Pi3

TEXT = "CUDA out of memory. Tried to allocate 2.00 GiB.\nSee the documentation"
CHECKPOINTING = "checkpointing=true"
BLOCKS = "model.num_dec_blk_not_to_checkpoint=0"
HEADS = "model.checkpoint_heads=true"
LEAN_PI3 = f"pi3 {BLOCKS} {HEADS}"


def remedies_in(line: str) -> str:
    """The options that a line of advice names, and their values, in its order."""
    named = r"[\w.]+=\w+|(?:data|model|val)\.\w+|--val off|batch_size|\b\d+\b"
    return " ".join(re.findall(named, line))


# ------------------------------------------------------------------------------ the error


@pytest.mark.expensive
@pytest.mark.parametrize("in_training", [True, False], ids=["step", "validation"])
def test_the_error_gains_one_last_line(in_training, tiny, tmp_path, monkeypatch):
    def fail(module, _):
        if isinstance(module, Pi3) and module.training == in_training:
            raise torch.OutOfMemoryError(TEXT)

    monkeypatch.setenv("TORCHELASTIC_ERROR_FILE", str(tmp_path / "error.json"))
    words = tiny.words("pi3", SYSTEMS["pi3"].validate, {"vis_every": 0, "val.first": "false"})
    with register_module_forward_pre_hook(fail), pytest.raises(torch.OutOfMemoryError) as raised:
        runs.script(*words)

    text, _, advice = str(raised.value).rpartition("\n")
    assert raised.type is torch.OutOfMemoryError and text == TEXT
    in_a_step = f"{BLOCKS} {HEADS} amp=bf16"  # no smaller batch: a sample needs both images
    in_validation = "val.image_num val.resolution --val off"
    assert remedies_in(advice) == (in_a_step if in_training else in_validation)
    reported = json.loads((tmp_path / "error.json").read_text())["message"]["message"]
    assert reported.rstrip().endswith(f"OutOfMemoryError: {TEXT}\n{advice}")


def test_only_a_lack_of_memory_gets_advice_and_only_the_first():
    on_cpu = "DefaultCPUAllocator: can't allocate memory: you tried to allocate 8 bytes"
    errors = [torch.OutOfMemoryError(f"{TEXT}\n"), RuntimeError(on_cpu), RuntimeError("bad shape")]
    for error in errors:
        for advice in ("", "first", "second"):
            add_advice(error, advice)
    assert list(map(str, errors)) == [f"{TEXT}\nfirst", f"{on_cpu}\nfirst", "bad shape"]


# ------------------------------------------------------------------------------ the remedies


# A command, its number of ranks, and the remedies. The batch size has to be below its number
STEPS = [
    ("lbm", 1, f"{CHECKPOINTING} batch_size 4 data.frames"),
    ("lbm cuda_graphs=true batch_size=1", 1, f"{CHECKPOINTING} cuda_graphs=false data.frames"),
    ("stereo", 2, "batch_size 4 data.image_sizes"),
    ("stereo checkpointing=false amp=off", 1, f"{CHECKPOINTING} batch_size 4 amp=fp16"),
    ("moge", 1, "batch_size 8 amp=fp16 model.num_tokens_range"),
    ("moge checkpointing=head", 1, f"{CHECKPOINTING} batch_size 8 amp=fp16"),
    ("moge batch_size=1 amp=fp16", 1, "model.num_tokens_range"),
    ("mvdiff", 1, "batch_size 32 data.resolution"),
    ("mvdiff checkpointing=false amp=off", 1, f"{CHECKPOINTING} batch_size 32 amp=fp16"),
    ("pi3", 1, f"{BLOCKS} {HEADS} batch_size 64"),
    ("pi3 model.train_conf=true", 1, f"{HEADS} batch_size 64 data.resolution"),
    ("pi3", 2, f"{BLOCKS} {HEADS} parallel=fsdp"),
    ("pi3 checkpointing=false", 2, f"{CHECKPOINTING} {BLOCKS} {HEADS}"),
    ("pi3 num_dec_blk_to_checkpoint=30", 1, f"num_dec_blk_to_checkpoint=36 {HEADS} batch_size 64"),
    (f"{LEAN_PI3} parallel=fsdp", 2, "batch_size 64 data.resolution"),
    (f"{LEAN_PI3} parallel=fsdp amp=off", 2, "batch_size 64 amp=bf16 data.resolution"),
    (f"{LEAN_PI3} amp=fp16 data.resolution=null", 2, "batch_size 64 data.pixel_count_range"),
]


@pytest.mark.parametrize(("command", "ranks", "remedies"), STEPS, ids=[it[0] for it in STEPS])
def test_a_step_gets_the_first_remedies_that_it_does_not_use(command, ranks, remedies, monkeypatch):
    monkeypatch.setattr(memory, "world_size", lambda: ranks)
    cfg = parse(*command.split())
    line = memory.for_step(cfg)
    assert remedies_in(line) == remedies
    for key in re.findall(r"batch_size|accumulation|(?<=samples \()[\w.]+", line):
        assert find(cfg, key) not in (MISSING, None)

    options = re.findall(r"[\w.]+=\w+", line)
    changed = parse(*command.split(), *options)
    meanings = {"true": (True, "on"), "false": (False,), "0": (0,), "36": (36,)}
    for option in options:
        key, _, text = option.partition("=")
        values = meanings.get(text, (text,))
        assert find(changed, key) in values and find(cfg, key) not in values
        assert option not in memory.for_step(changed)


@pytest.mark.rule
def test_the_manual_lists_the_same_remedies_in_this_order():
    text = runs.section("planning", "If it does not fit")
    names = [
        CHECKPOINTING,
        BLOCKS.partition("=")[0],
        HEADS,
        "parallel=fsdp",
        "batch_size",
        "amp=fp16",
    ]
    places = [text.index(f"`{name}`") for name in names]
    assert places == sorted(places)
    for key in re.findall(r"(?m)(?:data|model)\.\w+$", "\n".join(it[2] for it in STEPS)):
        assert f"`{key}`" in text[places[-1] :]


VALIDATION = {"lbm": "val.memory_size", "stereo": "", "moge": "", "mvdiff": "val.batch_size"}
VALIDATION["pi3"] = "val.image_num val.resolution"


@pytest.mark.parametrize("system", VALIDATION)
def test_a_validation_gets_its_own_options(system):
    tiny_yaml = f"config={ROOT / system}/configs/tiny.yaml"
    cfg = parse(system, tiny_yaml)
    keys = VALIDATION[system].split()
    assert remedies_in(memory.for_validation(cfg)).split() == [*keys, "--val", "off"]
    assert all(find(cfg, key) is not MISSING for key in keys)

    def has_sets(val) -> bool:
        if system == "pi3":
            return any(val.samples.values())
        return any(map(val.get, ("root", "datasets", "objects")))

    assert has_sets(cfg.val) and not has_sets(parse(system, tiny_yaml, "--val", "off").val)


def test_a_users_own_option_and_the_phase_of_the_run():
    cfg = parse("lbm", "batch_size=1")
    cfg["parallel"] = "ddp"
    assert remedies_in(memory.for_run(cfg, "training")) == f"{CHECKPOINTING} data.frames"
    assert memory.for_run(cfg, "validation") == memory.for_validation(cfg)
