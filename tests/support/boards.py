"""Reads a folder's TensorBoard event files in the order in which they were started.

TensorBoard sorts them by name: the second, the host, the process id and a counter, all as text.
A test's launches may start within one second, and then process 10000 would come before 9999.
"""

import tempfile
from pathlib import Path

from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
from tensorboard.backend.event_processing.event_file_loader import LegacyEventFileLoader


def _start(file):
    """The second in the file's name, and the exact time of its first event, if it has one."""
    first = next(LegacyEventFileLoader(str(file)).Load(), None)
    return file.name.split(".")[3], first.wall_time if first else 0


def _files(folder):
    return sorted(Path(folder).glob("events.out.tfevents.*"), key=_start)


def events_in(folder):
    """All events. As in TensorBoard's default loader, a restart purges none."""
    return [event for file in _files(folder) for event in LegacyEventFileLoader(str(file)).Load()]


def logged(workspace, tag):
    """(step, value) for all of a run's points with this tag, including those of abandoned steps."""
    events = events_in(workspace / "tb")
    return [(e.step, v.simple_value) for e in events for v in e.summary.value if v.tag == tag]


def accumulated(folder):
    """A loaded EventAccumulator, which drops the events that a restart purges."""
    with tempfile.TemporaryDirectory() as ordered:
        for number, file in enumerate(_files(folder)):
            Path(ordered, f"events.out.tfevents.{number:04d}").symlink_to(file.absolute())
        return EventAccumulator(ordered, size_guidance={"scalars": 0, "images": 0}).Reload()
