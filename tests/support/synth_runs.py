"""`python -m synth` in the test process."""

from synth.__main__ import main


def synth(*words) -> None:
    """A refusal is a SystemExit with its message."""
    main([str(word) for word in words])
