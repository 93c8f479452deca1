"""The line that a training adds to PyTorch's out-of-memory error, and the remedies in it."""

import json
import re
from importlib import import_module

import pytest
import runs
import torch
from runs import ROOT
from systems import SYSTEMS, tiny_data
from torch.nn.modules.module import register_module_forward_pre_hook

from common import memory
from common.config import MISSING, find
from common.memory import add_advice
from pi3.model import Pi3

TEXT = "CUDA out of memory. Tried to allocate 2.00 GiB.\nSee the documentation"
CHECKPOINTING = "checkpointing=true"
BLOCKS = "model.num_dec_blk_not_to_checkpoint=0"
HEADS = "model.checkpoint_heads=true"
FSDP = "parallel=fsdp"
FP16 = "amp=fp16"
LEAN_PI3 = f"pi3 {BLOCKS} {HEADS}"


def batch(size: int) -> str:
    return f"a batch_size below {size} with more accumulation"


def smaller(key: str) -> str:
    return f"smaller samples ({key})"


def line_of(*remedies: str) -> str:
    return f"Out of memory in training: try {', then '.join(remedies)} (docs/planning.md)"


def parse(command: str):
    system, *words = command.split()
    return import_module(f"{system}.train").parse(words)


# ------------------------------------------------------------------------------ the error


@pytest.mark.expensive
@pytest.mark.parametrize("in_training", [True, False], ids=["step", "validation"])
def test_the_error_gains_one_last_line(in_training, tmp_path, tmp_path_factory, monkeypatch):
    def fail(module, _):
        if isinstance(module, Pi3) and module.training == in_training:
            raise torch.OutOfMemoryError(TEXT)

    monkeypatch.setenv("TORCHELASTIC_ERROR_FILE", str(tmp_path / "error.json"))
    system, data = SYSTEMS["pi3"], tiny_data(tmp_path_factory, "pi3")
    options = {"workers": 0, "vis_every": 0, "max_steps": 1, "val.first": "false"}
    words = system.words(data, tmp_path / "run", system.validate, options)
    with register_module_forward_pre_hook(fail), pytest.raises(torch.OutOfMemoryError) as raised:
        runs.script(*words)

    advice = line_of(BLOCKS, HEADS, "amp=bf16")  # no smaller batch: a sample needs both images
    if not in_training:
        remedies = "a smaller val.image_num or val.resolution, or turn it off with --val off"
        advice = f"Out of memory in validation: try {remedies}"
    assert raised.type is torch.OutOfMemoryError and str(raised.value) == f"{TEXT}\n{advice}"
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

# A command, its number of ranks, and the remedies
STEPS = [
    ("lbm", 1, [CHECKPOINTING, batch(4), smaller("data.frames")]),
    (
        "lbm cuda_graphs=true batch_size=1",
        1,
        [f"{CHECKPOINTING} with cuda_graphs=false", smaller("data.frames")],
    ),
    ("stereo", 2, [batch(4), smaller("data.image_sizes")]),
    ("stereo checkpointing=false amp=off", 1, [CHECKPOINTING, batch(4), FP16]),
    ("moge", 1, [batch(8), FP16, smaller("model.num_tokens_range")]),
    ("moge checkpointing=head", 1, [CHECKPOINTING, batch(8), FP16]),
    ("moge batch_size=1 amp=fp16", 1, [smaller("model.num_tokens_range")]),
    ("mvdiff", 1, [batch(32), smaller("data.resolution")]),
    ("mvdiff checkpointing=false amp=off", 1, [CHECKPOINTING, batch(32), FP16]),
    ("pi3", 1, [BLOCKS, HEADS, batch(64)]),
    ("pi3 model.train_conf=true", 1, [HEADS, batch(64), smaller("data.resolution")]),
    ("pi3", 2, [BLOCKS, HEADS, FSDP]),
    ("pi3 checkpointing=false", 2, [CHECKPOINTING, BLOCKS, HEADS]),
    ("pi3 num_dec_blk_to_checkpoint=30", 1, ["num_dec_blk_to_checkpoint=36", HEADS, batch(64)]),
    (f"{LEAN_PI3} {FSDP}", 2, [batch(64), smaller("data.resolution")]),
    (f"{LEAN_PI3} {FSDP} amp=off", 2, [batch(64), "amp=bf16", smaller("data.resolution")]),
    (f"{LEAN_PI3} {FP16} data.resolution=null", 2, [batch(64), smaller("data.pixel_count_range")]),
]


@pytest.mark.parametrize(("command", "ranks", "remedies"), STEPS, ids=[it[0] for it in STEPS])
def test_a_step_gets_the_first_remedies_that_it_does_not_use(command, ranks, remedies, monkeypatch):
    monkeypatch.setattr(memory, "world_size", lambda: ranks)
    cfg = parse(command)
    line = memory.for_step(cfg)
    assert line == line_of(*remedies)
    for key in re.findall(r"batch_size|accumulation|(?<=samples \()[\w.]+", line):
        assert find(cfg, key) not in (MISSING, None)

    options = re.findall(r"[\w.]+=\w+", line)
    changed = parse(" ".join([command, *options]))
    meanings = {"true": (True, "on"), "false": (False,), "0": (0,), "36": (36,)}
    for option in options:
        key, _, text = option.partition("=")
        values = meanings.get(text, (text,))
        assert find(changed, key) in values and find(cfg, key) not in values
        assert option not in memory.for_step(changed)


@pytest.mark.rule
def test_the_manual_lists_the_same_remedies_in_this_order():
    text = runs.section("planning", "If it does not fit")
    names = [CHECKPOINTING, BLOCKS.partition("=")[0], HEADS, FSDP, "batch_size", FP16]
    places = [text.index(f"`{name}`") for name in names]
    assert places == sorted(places)
    for key in re.findall(r"samples \(([\w.]+)", str(STEPS)):
        assert f"`{key}`" in text[places[-1] :]


@pytest.mark.parametrize(
    ("system", "remedy"),
    [
        ("lbm", "a smaller val.memory_size"),
        ("stereo", "smaller or shorter validation samples"),
        ("moge", "smaller or shorter validation samples"),
        ("pi3", "a smaller val.image_num or val.resolution"),
        ("mvdiff", "a smaller val.batch_size"),
    ],
)
def test_a_validation_gets_its_own_options(system, remedy, monkeypatch):
    monkeypatch.chdir(ROOT)
    command = f"{system} config={system}/configs/tiny.yaml"
    cfg = parse(command)
    line = memory.for_validation(cfg)
    assert line == f"Out of memory in validation: try {remedy}, or turn it off with --val off"
    assert all(find(cfg, key) is not MISSING for key in re.findall(r"val\.\w+", line))

    def has_sets(val) -> bool:
        if system == "pi3":
            return any(val.samples.values())
        return any(map(val.get, ("root", "datasets", "objects")))

    assert has_sets(cfg.val) and not has_sets(parse(f"{command} --val off").val)


def test_a_users_own_option_and_the_phase_of_the_run():
    cfg = parse("lbm batch_size=1")
    cfg["parallel"] = "ddp"
    assert memory.for_run(cfg, "training") == line_of(CHECKPOINTING, smaller("data.frames"))
    assert memory.for_run(cfg, "validation") == memory.for_validation(cfg)
