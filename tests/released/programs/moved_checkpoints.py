"""Only checkpoint/ of a run of 0.10 from stereo's `base` is moved, and the command is repeated:
moved_checkpoints.py FOLDER OPTIONS
"""

import shutil
import sys
from pathlib import Path

sys.path.insert(0, "")
from common import checkpoint, config
from stereo import train

NEWER = ("class_mode", "stores_settings", "protected", "first_format", "init_section")


def record_of_0_10(record):
    return {key: value for key, value in vars(record).items() if key not in NEWER}


folder, *options = sys.argv[1:]
first, moved = Path(folder, "first"), Path(folder, "moved")
asdict, checkpoint.asdict = checkpoint.asdict, record_of_0_10
sys.argv[1:] = [*options, "init_section=base_until_0_10", f"workspace={first}", "max_steps=1"]
train.main()

checkpoint.asdict = asdict
shutil.copytree(first / "checkpoint", moved / "checkpoint")
sys.argv[1:] = [*options, f"workspace={moved}", "max_steps=2"]
train.main()
before, after = (config.read(run / "config.yaml") for run in (first, moved))
assert (after.data, after.batch_size) == (before.data, before.batch_size), config.diff(
    before, after
)
