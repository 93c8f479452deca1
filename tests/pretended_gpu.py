"""Run Python on a pretended GPU, whose tensors are on cuda:0 and hold real numbers.

    python tests/pretended_gpu.py [--card h100|t4] ARGUMENTS OF PYTHON

    python tests/pretended_gpu.py lbm/train.py --config lbm/configs/tiny.yaml --steps 2
    python tests/pretended_gpu.py --card t4 moge/infer.py ...        a card without bfloat16
    python tests/pretended_gpu.py -m torch.distributed.run --nproc_per_node 2 pi3/train.py ...
    TRITON_INTERPRET=1 python tests/pretended_gpu.py lbm/eval.py ... with lbm's Triton kernel

In a test, `runs.run("lbm/train.py", ..., gpu="h100")` does the same and starts within a second.
There is one card, which several ranks share. Python processes that the script starts have it too.

The process loads the CUDA runtime of bench/imagined/, whose device memory is the host's, and
pretended/cpu_kernels.py replaces each of PyTorch's CUDA kernels by the CPU's. All above the kernels
is PyTorch's own code for a GPU: autocast, GradScaler, generators, `map_location`, pinned memory,
inference mode. It needs Linux, `cc` and a CUDA build of torch.

Not simulated, and what happens instead:
- CUDA's kernels and cuDNN, with their rounding, limits of size and dtype, and order of sums: the
  CPU's kernels run, and 16-bit products are summed in float32.
- Flash and memory-efficient attention: PyTorch's unfused attention runs.
- Inductor's kernels: torch.compile stops after Dynamo and AOTAutograd.
- lbm's compiled Triton kernel: it fails to load, so lbm falls back to plain PyTorch; with
  TRITON_INTERPRET=1 it is interpreted. Another test compiles it for an A100 and an H100.
- CUDA graphs: a capture records the operators with their tensors and refuses waits; a replay runs
  them again on the same memory.
- mmcv's kernel: a stand-in checks the arguments.
- NCCL, and any device but cuda:0: ranks share the one card and communicate by gloo.
- Random orders of sums: `deterministic` only refuses the kernels that a real card refuses.
- Races between streams, or with non_blocking copies: everything is finished when a call returns.
- Speed, waits and running out of memory: bench/imagined_gpu.py counts kernels, waits and bytes.
- Selecting NCCL, expandable_segments, the switches of cuDNN and TF32, and onnxruntime's GPU
  provider: this code runs, but has no effect.
"""

import os
import sys
from pathlib import Path

TESTS = Path(__file__).resolve().parent
CARDS = ("h100", "t4")


def environment(card: str) -> dict[str, str]:
    """The variables with which a new Python process finds the pretended GPU, and no other."""
    from bench.imagined_gpu import runtime_environment  # late: it imports torch

    if card not in CARDS:
        raise SystemExit(f"error: no card {card!r}, but {', '.join(CARDS)}")
    paths = [str(TESTS / "pretended"), os.environ.get("PYTHONPATH")]
    return runtime_environment() | {
        "IMAGINED_CARD": card,
        "PYTHONPATH": os.pathsep.join(filter(None, paths)),  # for its sitecustomize.py
    }


def main() -> None:
    words = sys.argv[1:]
    card = "h100"
    if len(words) > 1 and words[0] == "--card":
        _, card, *words = words
    if not words or words[0] in ("-h", "--help"):
        print(__doc__)
        return
    sys.path[0] = str(TESTS.parent)
    os.execve(sys.executable, [sys.executable, *words], os.environ | environment(card))


if __name__ == "__main__":
    main()
