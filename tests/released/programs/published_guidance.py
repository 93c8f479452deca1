"""Reads the results of an mvdiff run by their names: python published_guidance.py RUN DATA OUT"""

import json
import sys
from pathlib import Path

sys.path.insert(0, "")
from mvdiff import eval as evaluation, infer

run, data, out = sys.argv[1:]
common = ["--checkpoint", run, "--steps", "1"]
sys.argv[1:] = ["demo/object.png", "--published", "--out", out, *common]
infer.main()
assert list(Path(out).glob("cropsize-*-cfg3.0"))
sys.argv[1:] = ["--data", data, "--limit", "1", "--no_check", "--out", f"{out}.json", *common]
evaluation.main()
assert {"guidance 1", "guidance 3"} <= json.loads(Path(f"{out}.json").read_text()).keys()
