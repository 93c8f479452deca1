"""Run the commands of a JSON file, [[word, ...], ...], in one process, which imports torch once.
Prints a line for each; of one that fails also its output, and then ends with exit code 1.
"""

import gc
import io
import json
import runpy
import sys
import time
import traceback
from contextlib import redirect_stderr, redirect_stdout
from pathlib import Path


def run(words):
    """The exit code of `python words`."""
    sys.path[0] = str(Path.cwd())
    try:
        if words[0] == "-m":
            sys.argv = words[1:]
            runpy.run_module(words[1], run_name="__main__", alter_sys=True)
        else:
            sys.argv = words
            runpy.run_path(words[0], run_name="__main__")
    except SystemExit as end:
        return end.code or 0
    except Exception:
        traceback.print_exc()
        return 1
    finally:
        gc.collect()  # which closes the lock of a workspace
    return 0


def main():
    failed = 0
    for words in json.loads(Path(sys.argv[1]).read_text(encoding="utf-8")):
        # As Python sets up a pipe: on Windows with a code page
        output = io.TextIOWrapper(io.BytesIO(), "cp1252" if sys.platform == "win32" else "utf-8")
        start = time.perf_counter()
        with redirect_stdout(output), redirect_stderr(output):
            code = run(words)
        shown = " ".join(word for word in words[:3] if word.isascii() and word[:2] != "--")
        steps = [word for word in words if word.startswith("max_steps=")]
        seconds = time.perf_counter() - start
        print(f"{sys.platform:6} {'FAILED' if code else 'ok':6} {seconds:4.0f} s ", shown, *steps)
        if code:
            failed += 1
            output.flush()
            print(code, output.buffer.getvalue()[-2500:].decode("ascii", "ignore"))
        sys.stdout.flush()
    sys.exit(int(failed > 0))


if __name__ == "__main__":
    main()
