"""The table of `make gpu`, with the official code's figures where that was timed on the card."""

from bench.recipes import MEASURED

from .turns import Result

_COLUMNS = "part | seconds | range | official | ratio | GiB | kernel s | launches | waits | result"


def official_seconds(card: str) -> dict[str, float]:
    """{part: the official code's time} on a card of this name; {} if it was not measured."""
    if card != MEASURED["card"]:
        return {}
    return {name: part["official"]["s"] for name, part in MEASURED["parts"].items()}


def table(results: dict[str, Result], official: dict[str, float]) -> str:
    lines = [f"| {_COLUMNS} |", "|---" * (_COLUMNS.count("|") + 1) + "|"]
    for name, result in results.items():
        theirs = official.get(name.partition(", CUDA")[0])
        cells = [name, *_figures(result, theirs), _outcome(result).replace("|", "/")]
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines)


def _figures(result: Result, official: float | None) -> list[str]:
    if "s" not in result:
        return [""] * 8
    cells = [f"{result['s']:.3g}", f"{result['min_s']:.3g}-{result['max_s']:.3g}"]
    cells += [f"{official:.3g}", f"{official / result['s']:.1f}"] if official else ["", ""]
    cells += [f"{result['gib']:.1f}", f"{result['kernel_s']:.3g}"]
    return [*cells, str(result["launches"]), str(result["waits"])]


def _outcome(result: Result) -> str:
    if not result:
        return "not run yet"
    if "error" in result:
        return f"FAILED: {result['error']}"
    if "text" in result:
        return result["text"]
    kinds = [kind for kind in ("outputs", "losses", "gradients") if kind in result]
    return "median error: " + ", ".join(f"{kind} {result[kind]:.1g}" for kind in kinds)
