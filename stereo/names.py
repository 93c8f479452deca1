"""names.txt of a converted data set: one line `NUMBER NAME` for each numbered pair."""

from pathlib import Path

from common.files import storage

from .layouts import Pair


def read_names(folder: Path) -> dict[int, str]:
    """Returns {pair number: original name} from names.txt, or {} if `folder` has no such file."""
    path = folder / "names.txt"
    lines = storage.read_text(path).splitlines() if storage.is_file(path) else []
    parts = (line.partition(" ") for line in lines)
    return {int(number): name for number, _, name in parts if number.isdecimal()}


def shown_name(pair: Pair) -> str:
    """Returns the pair's display name. For a converted pair, it starts with the original name."""
    left = Path(pair.left)
    if not (left.match("left/rgb/*") and left.stem.isdecimal()):
        return pair.name
    source = read_names(left.parents[2]).get(int(left.stem))
    return f"{source} ({pair.name})" if source else pair.name
