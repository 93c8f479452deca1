"""List the statements for a GPU that no test has executed, from the data of `coverage`.

    export COVERAGE_PROCESS_START=$PWD/pyproject.toml
    python -m pytest tests/gpu && python -m pytest -m "not slow"
    coverage combine && python tests/gpu_lines.py

A statement is for a GPU if it mentions one, if a condition that mentions one leads to it, or if it
stands in one of WHOLE.
"""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import coverage

ROOT = Path(__file__).resolve().parents[1]
FOLDERS = ("common", "lbm", "stereo", "moge", "pi3", "mvdiff")
WHOLE = (
    "common/gpu.py",
    "lbm/nets/deform_attn.py",
    "lbm/nets/msda_*.py",
    "lbm/nets/recompute.py",
)
GPU = re.compile(r"cuda|nccl|on_gpu|own_gpus|scaler|float16|\.arrived|device.type .= 'cpu'", re.I)
NO_GPU = re.compile(r"^not |!= 'cuda'|== 'cpu'")


def gpu_statements(body: list[ast.stmt], for_gpu: bool) -> Iterator[ast.stmt]:
    """Those of a block and of the blocks in it. for_gpu: only a GPU reaches the block."""
    for node in body:
        head = ast.unparse(node).partition("\n")[0]
        mentions = bool(GPU.search(head))
        if for_gpu or mentions:
            yield node
        decides = mentions and isinstance(node, ast.If)
        negated = decides and bool(NO_GPU.search(ast.unparse(node.test)))
        yield from gpu_statements(getattr(node, "body", []), for_gpu or (decides and not negated))
        yield from gpu_statements(getattr(node, "orelse", []), for_gpu or negated)
        yield from gpu_statements(getattr(node, "handlers", []), for_gpu)
        yield from gpu_statements(getattr(node, "finalbody", []), for_gpu)
        if negated and isinstance(node.body[-1], ast.Return):
            for_gpu = True


def main() -> None:
    measured = coverage.Coverage()
    measured.load()
    total = 0
    missed = 0
    for path in sorted(path for folder in FOLDERS for path in (ROOT / folder).rglob("*.py")):
        _, executable, _, missing, _ = measured.analysis2(str(path))
        text = path.read_text()
        statements = gpu_statements(ast.parse(text).body, any(map(path.match, WHOLE)))
        numbers = {node.lineno for node in statements}.intersection(executable)
        total += len(numbers)
        for number in sorted(numbers.intersection(missing)):
            missed += 1
            print(f"{path.relative_to(ROOT)}:{number}: {text.splitlines()[number - 1].strip()}")
    print(f"{total - missed} of {total} statements for a GPU were executed")


if __name__ == "__main__":
    main()
