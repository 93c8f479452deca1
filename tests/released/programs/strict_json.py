"""Reads a metrics.jsonl as JavaScript or jq would, without NaN and Infinity."""

import json
import sys
from pathlib import Path


def refuse(word):
    raise ValueError(f"{word} is not JSON")


for line in Path(sys.argv[1]).read_text(encoding="utf-8").splitlines():
    print(json.loads(line, parse_constant=refuse)["step"])
