"""Trains from a project whose private settings differ by rank: host_project.py FOLDER OPTIONS"""

import os
import runpy
import sys
from pathlib import Path

home = Path(sys.argv.pop(1), os.environ.get("RANK", "0"))
(home / "mine").mkdir(parents=True)
(home / "mine" / "__init__.py").touch()
(home / "mine" / "local_settings.py").write_text(f"KEY = 'of node {home.name}'\n")
(home / "go.py").write_text(
    "import mine\nfrom common import dist\nfrom moge import train\ndist.run(train.main)\n"
)
sys.path[:0] = ["", str(home)]
runpy.run_path(str(home / "go.py"), run_name="__main__")
