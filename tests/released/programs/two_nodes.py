"""A training on two nodes that share no workspace: two_nodes.py FOLDER SCRIPT OPTIONS"""

import os
import socket
import subprocess
import sys
from pathlib import Path

folder, script, *options = sys.argv[1:]
with socket.socket() as probe:
    probe.bind(("127.0.0.1", 0))
    port = probe.getsockname()[1]
launch = {"WORLD_SIZE": "2", "LOCAL_RANK": "0", "LOCAL_WORLD_SIZE": "1"}
launch |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port)}
command = [sys.executable, Path(script).resolve(), *options, "workspace=run"]

ranks = []
for rank in "01":
    node = Path(folder, f"node{rank}")
    node.mkdir()
    ranks.append(subprocess.Popen(command, cwd=node, env=os.environ | launch | {"RANK": rank}))
codes = [rank.wait() for rank in ranks]
assert codes == [0, 0], codes
