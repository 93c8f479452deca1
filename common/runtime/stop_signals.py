"""How a training hears SIGTERM and Ctrl-C, so that it can save before it ends."""

import multiprocessing
import os
import signal
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from multiprocessing.util import register_after_fork
from types import FrameType
from typing import NoReturn

from . import scope, system

INTERRUPTED = (
    "interrupted: run the same command to resume from the last checkpoint, if there is one"
)
_SAVING = "Ctrl-C: saving within two steps; press it again to stop at once, without saving"
_ECHO = 0.5  # seconds within which a wrapper such as `uv run` repeats a Ctrl-C
_listening: list[scope.Command] = []


def listen(note: Callable[[int, FrameType | None], None], has_steps: Callable[[], bool]) -> None:
    """Call `note` on a stop signal. Within a command, the first Ctrl-C is one too if the training
    `has_steps` to save; its KeyboardInterrupt is then raised when the command ends.
    """
    for number in system.stop_signals():
        scope.set_handler(number, note)
    command = scope.current()
    if command is None or not scope.is_main_thread():
        return
    command.is_training = True
    _listening.append(command)
    scope.on_exit(_listening.pop)
    trainer = os.getpid()
    pressed = 0.0

    def interrupt(number: int, frame: FrameType | None) -> None:
        nonlocal pressed
        if os.getpid() != trainer:  # the worker of a DataLoader has inherited this handler
            return
        if not has_steps():
            raise KeyboardInterrupt
        if "TORCHELASTIC_RUN_ID" in os.environ:  # torchrun repeats a signal that all have received
            note(number, frame)
        elif not command.was_interrupted:
            pressed = time.monotonic()
            note(number, frame)
            _say(_SAVING)
        elif time.monotonic() - pressed < _ECHO:
            return
        elif command.owns_process:  # a regular exit would wait for the checkpoint being written
            _say(INTERRUPTED)
            _die_at_once()
        else:
            command.was_interrupted = False
            raise KeyboardInterrupt
        command.was_interrupted = True

    if signal.getsignal(signal.SIGINT) is signal.default_int_handler:  # not a program's own
        scope.set_handler(signal.SIGINT, interrupt)


def exit_interrupted(command: scope.Command | None) -> NoReturn:
    """End a command after Ctrl-C, without a traceback. A script dies of SIGINT, because only that
    stops a shell script around it. Shells report 130, which is the exit code in other programs.
    """
    if command and command.owns_process:
        sys.excepthook = lambda *_: None
        raise KeyboardInterrupt
    sys.exit(130)


def _die_at_once() -> NoReturn:
    for child in multiprocessing.active_children():  # they may ignore all other signals
        child.kill()
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    signal.raise_signal(signal.SIGINT)
    os._exit(130)  # the first process of a container survives that signal


def _say(line: str) -> None:
    """A handler cannot use `print`, which it may have interrupted."""
    with suppress(OSError):
        os.write(2, f"\n{line}\n".encode())


def _leave_process_group(_: object) -> None:
    """A terminal and torchrun signal a whole process group. The workers of a user's DataLoader must
    outlive that, as the training makes another step before it saves.
    """
    is_ours = signal.SIGTERM in signal.pthread_sigmask(signal.SIG_BLOCK, [])  # see data.py
    if _listening and not is_ours:
        os.setpgrp()


if system.CAN_FORK:  # for the processes of `multiprocessing`, not those of `subprocess`
    register_after_fork(_leave_process_group, _leave_process_group)
