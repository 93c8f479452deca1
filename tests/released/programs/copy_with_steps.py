"""An earlier train.py counts only in epochs, and must say that it ignores --steps:
copy_with_steps.py SYSTEM OPTIONS, in a folder with SYSTEM/my_train.py
"""

import sys
from importlib import import_module
from pathlib import Path

sys.path.insert(0, "")
my_train = import_module(f"{sys.argv.pop(1)}.my_train")
sys.argv += ["--steps", "1", "max_steps=2"]
workspace = Path(my_train.parse(sys.argv[1:]).workspace)
my_train.main()
assert "WARNING: steps has no effect" in (workspace / "log.txt").read_text()
