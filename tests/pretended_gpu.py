"""Run Python on a pretended GPU, whose tensors are on cuda:0 and hold real numbers.

    python tests/pretended_gpu.py [--card h100|t4] ARGUMENTS OF PYTHON

    python tests/pretended_gpu.py lbm/plain.py DATA OUT --tiny --steps 2
    python tests/pretended_gpu.py --card t4 moge/infer.py ...        a card without bfloat16
    python tests/pretended_gpu.py -m torch.distributed.run --nproc_per_node 2 pi3/train.py ...
    TRITON_INTERPRET=1 python tests/pretended_gpu.py lbm/eval.py ... with lbm's Triton kernel

In a test, `runs.run("lbm/plain.py", ..., gpu="h100")` does the same and starts within a second.
There is one card, which several ranks share. Python processes that the script starts have it too.

The process loads the CUDA runtime of bench/imagined/, whose device memory is the host's, and
pretended/cpu_kernels.py replaces each of PyTorch's CUDA kernels by the CPU's. All above the kernels
is PyTorch's own code for a GPU: autocast, GradScaler, generators, `map_location`, pinned memory,
inference mode. docs/contributing.md lists what it cannot show. It needs Linux, `cc` and a CUDA
build of torch.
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
        "CUDA_VISIBLE_DEVICES": "0",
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
