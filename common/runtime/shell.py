"""Formats the shell commands that messages suggest, so that they can be pasted as they are."""

from pathlib import PurePath

from . import system


def command(*words: object) -> str:
    """Joins `words` into one command line, quoting each where the shell needs it.

    Pass local paths as `Path`: one that starts with a dash gets `./`, so that it is not taken for
    an option. Placeholders are plain capitals, such as OUT.
    """
    return system.command_line(map(_text, words))


def _text(word: object) -> str:
    text = str(word)
    if isinstance(word, PurePath) and text.startswith("-"):
        return f"./{text}"
    return text
