"""Runs the programs of the imagined GPU."""

import json
import os
import subprocess
import sys

from runs import ROOT, once

from bench.imagined_gpu import runtime_environment


def program(*names: str) -> dict:
    command = [sys.executable, "tests/support/imagined_programs.py", *names]
    env = os.environ | runtime_environment() | {"PYTHONPATH": str(ROOT)}
    output = subprocess.check_output(command, cwd=ROOT, env=env)
    return json.loads(output.splitlines()[-1])


def in_one_process(tmp_path_factory) -> dict:
    """The results of the programs that several test files need, which share the slow start."""
    names = "memory", "stereo_inference"
    make = lambda file: file.write_text(json.dumps(program(*names)))
    return json.loads(once(tmp_path_factory, "imagined_programs", make).read_text())
