"""Result files of the eval.py scripts: JSON, or a table for spreadsheets."""

import csv
import json
import re
from collections.abc import Iterable
from pathlib import Path

from .cells import escaped
from .outputs import check_file, replacing

# Every JSON result file contains one of these keys
_SCORES = re.compile(rb'"(per_video|per_pair|per_image|refined|mean)": ')


def check_results(paths: Iterable[Path | None], *inputs: str | Path | None) -> None:
    """Raises if a result file is not writable, or would overwrite an input or a file inside one."""
    for path in filter(None, paths):
        check_file(path, inputs, _holds_scores)


def _holds_scores(path: Path) -> bool:
    if path.suffix.lower() == ".csv":  # no data set contains a CSV file
        return True
    with open(path, "rb") as file:
        return file.read(4) in (b'{\n "', b"{\r\n ") and bool(_SCORES.search(file.read()))


def write_results(path: str | Path, content: dict, rows: list[dict]) -> None:
    """Write `content` as JSON, or `rows` as a table where the name ends in .csv."""
    with replacing(Path(path)) as new:
        if new.suffix.lower() != ".csv":
            known = json.loads(json.dumps(content, default=str), parse_constant=lambda name: None)
            new.write_text(json.dumps(known, indent=1), encoding="utf-8")  # JSON has no NaN: null
            return
        columns = dict.fromkeys(name for row in rows for name in row)
        with open(new, "w", newline="", encoding="utf-8") as file:
            table = csv.writer(file)
            table.writerow(map(_cell, columns))
            table.writerows([_cell(row.get(name)) for name in columns] for row in rows)


def _cell(value: object) -> object:
    return escaped(str(value)) if isinstance(value, str | Path) else value
