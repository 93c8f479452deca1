"""Files that a command may not read, also where the tests run as root."""

import ctypes
import multiprocessing
from collections.abc import Callable
from pathlib import Path


def denying(paths: list[Path], work: Callable, mode: int = 0):
    """Returns work() of a child process for which `paths` have this mode, even if it is root's."""
    receiver, sender = multiprocessing.Pipe(duplex=False)

    def child():
        version_3 = (ctypes.c_uint32 * 2)(0x20080522, 0)
        assert ctypes.CDLL(None).capset(version_3, (ctypes.c_uint32 * 6)()) == 0
        try:
            sender.send((work(), None))
        except Exception as error:
            sender.send((None, error))
            raise  # prints the traceback

    modes = {path: path.stat().st_mode for path in paths}
    for path in paths:
        path.chmod(mode)
    process = multiprocessing.get_context("fork").Process(target=child)
    process.start()
    sender.close()
    try:
        result, error = receiver.recv()
    finally:
        process.join()
        for path, before in modes.items():
            path.chmod(before)
    if error:
        raise error
    return result
