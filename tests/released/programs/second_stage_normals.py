"""Dense depth trains the normal head of a descendant of `base`: second_stage_normals.py OPTIONS"""

import json
import sys
from pathlib import Path

sys.path.insert(0, "")
from moge import train

workspace = Path(train.parse(sys.argv[1:]).workspace)
train.main()
rows = map(json.loads, (workspace / "metrics.jsonl").read_text().splitlines())
assert any(row.get("loss/normal_map", 0) > 0 for row in rows)
