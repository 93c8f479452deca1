"""eval.py says when an option has no effect."""

import pytest
from runs import script

CASES = [
    ("stereo", "--amp bf16", "--amp has no effect"),
    ("pi3", "--amp fp16", "--amp has no effect"),
    ("moge", "--fp16", "--fp16 have no effect"),
    ("moge", "--num_tokens 12 --resolution_level 3", "--resolution_level has no effect"),
]


@pytest.mark.parametrize(("system", "options", "message"), CASES)
def test_an_ignored_option_is_named(system, options, message, tmp_path):
    """Before the data is opened, of which there is none."""
    words = [f"{system}/eval.py", "--checkpoint", "small", "--device", "cpu", "--data", tmp_path]
    assert message in script(*words, *options.split(), code=2)
    assert "no effect" not in script(*words, code=2)
