"""How 5285555 recognised the command that began a run. Today common/resume/decision.py does.

Apart from forks.py, which imports resume/record.py, because resume/record.py offers this name.
"""

from typing import Any

_LENGTH = ("steps", "epochs")
_BATCH = ("batch_size", "accumulation", "total_batch_size")


def began_with(record: Any, command: Any) -> bool:
    """Whether a `Command` that names a starting point is the one that began the run of a `Record`.
    It may ask for more steps than it did then, and split the same total batch in another way.
    """
    if command.checkpoint != record.checkpoint:
        return False
    if record.command is None:
        return True
    then, now = record.command, command.options
    if any((now.get(key) or 0) < (then.get(key) or 0) for key in _LENGTH):
        return False
    ignored = {*_LENGTH, *(_BATCH if command.samples_a_step == record.samples_a_step else ())}
    return all(then.get(key) == now.get(key) for key in (then.keys() | now.keys()) - ignored)
