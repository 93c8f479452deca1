"""Benchmark the largest training step of the published recipes: time, memory and kernels.

python bench/bench.py                            all of them
python bench/bench.py lbm data.frames=8 stereo   some of them, each with its options as name=value
python bench/bench.py pi3-lowres --ranks 8       as one of eight processes
python bench/bench.py moge-v2 --lines            the lines of code that launch the most kernels

On a GPU, the step is timed as train.py runs it. Without a GPU, it runs on a simulated H100, without
`compile`. That gives an estimate of the memory and the numbers of kernels and host syncs, but no
time. With --ranks above 1, the step is always simulated.
"""

import json
import os
import sys
from collections import Counter
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
sys.path[0] = str(ROOT)  # the repository root instead of bench/

import torch

from bench.card.timing import time_runs
from bench.imagined_gpu import Probe, imagined, imagined_ranks, start, to_gpu
from bench.recipes import RECIPES, Trained, configured_step, read_config, recipe_words, step_on_gpu
from common import config, dist
from common.config import Config


def imagine(
    system: str, cfg: Config, ranks: int = 1, lines: Counter | None = None
) -> tuple[Probe, Trained]:
    """What an eager step needs on a simulated GPU, in the first of `ranks` processes. Also returns
    the model and optimizer that the step trains. lines: see Probe.
    """
    with imagined_ranks(ranks), imagined():
        step, state, _ = configured_step(system, cfg, "cuda", to_gpu)
        return _probe_step(step, state, Probe(lines=lines)), state


def _probe_step(step, state: Trained, probe: Probe) -> Probe:
    for parameter in state.model.parameters():
        if parameter.requires_grad:
            parameter.grad = torch.zeros_like(parameter)
    state.optimizer.step()  # makes its state, as the first step of a run does
    state.optimizer.zero_grad()
    probe.hold(state.model.state_dict().values())
    for moments in state.optimizer.state.values():
        probe.hold(moments.values())
    frozen = getattr(step, "keywords", {}).get("frozen")  # mvdiff's autoencoder and CLIP
    for network in (state.ema, state.teacher, frozen):
        if network is not None:  # the state_dict of a copy of fake tensors has other storages
            probe.hold([*network.parameters(), *network.buffers()])

    def before_update(*_) -> None:
        probe.peak_of_passes = probe.peak

    with probe, state.optimizer.register_step_pre_hook(before_update):
        step()
    return probe


def _count(
    system: str, cfg: Config, ranks: int, by_line: bool
) -> tuple[dict[str, float], dict[str, int]]:
    """The figures of a step on the simulated GPU, and the lines at which it waits for the GPU."""
    lines = Counter() if by_line else None
    probe, _ = imagine(system, cfg, ranks, lines)
    for line, launches in lines.most_common(40) if lines else []:
        print(f"{launches:8}  {line}")
    waits = {f"{line}: {what}": count for (what, line), count in probe.waits.items()}
    return probe.summary() | {"wait_count": sum(waits.values())}, waits


def measure(system: str, cfg: Config) -> dict[str, float]:
    """Seconds of a step on the GPU, and its peak memory, with train.py's settings for speed."""
    step, _ = step_on_gpu(system, cfg, torch.device("cuda"))
    figures = time_runs(step, warm_ups=3)
    return {"peak_gib": torch.cuda.max_memory_allocated() / 2**30, "step_s": figures["s"]}


def _has_real_gpu() -> bool:
    return "IMAGINED_CUDA" not in os.environ


def main() -> None:
    parser = config.parser(__doc__)
    parser.add_argument("words", nargs="*", metavar="RECIPE [KEY=VALUE ...]")
    words = "process counts to measure, such as 1 8"
    parser.add_argument("--ranks", nargs="+", type=int, default=[1], help=words)
    parser.add_argument("--out", type=Path, help="JSON file for the results")
    words = "when simulating: list the lines of code that launch the most kernels"
    parser.add_argument("--lines", action="store_true", help=words)
    args = parser.parse_args()
    chosen = []  # recipes and their options
    for word in args.words or RECIPES:
        if word in RECIPES:
            chosen.append((word, []))
        elif "=" in word and chosen:
            chosen[-1][1].append(word)
        else:
            parser.error(f"unknown recipe {word!r}; available: {', '.join(RECIPES)}")
    start()
    real = _has_real_gpu()
    if real:
        dist.start()  # allocator and attention as in training
    device = torch.cuda.get_device_name() if real else "a simulated H100, without compile"
    print(f"{device}, torch {torch.__version__}")
    rows = []
    for name, options in chosen:
        system = RECIPES[name].system
        for ranks in args.ranks:
            print(f"{name} ...", end="\r", flush=True)
            cfg = read_config(system, [*recipe_words(name), *options], ranks)
            waits = {}
            if real and ranks == 1:
                figures = measure(system, cfg)
            else:
                figures, waits = _count(system, cfg, ranks, args.lines)
            text = "  ".join(f"{key} {value:.5g}" for key, value in figures.items())
            print(f"{name:14}{ranks} x  {text}", flush=True)
            rows.append({"recipe": name, "ranks": ranks, **figures, "waits": waits})
    if args.out:
        text = json.dumps({"device": device, "rows": rows}, indent=2)
        args.out.write_text(text + "\n", encoding="utf-8")


if __name__ == "__main__":
    main()
