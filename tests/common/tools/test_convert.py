"""common/tools/convert.py: where a list is cut for validation, and which samples are read back."""

import pytest

from common.tools.convert import Proof, first_held_out


def test_whole_scenes_are_held_out():
    names = [f"{folder}/{i}" for folder in "abc" for i in range(4)]
    assert [first_held_out(names, count) for count in (0, 3, 4, 5)] == [12, 8, 8, 4]
    assert first_held_out(names[:4], 1) == 3  # a single scene is cut
    with pytest.raises(ValueError, match=r"--val 12 .* --val 6"):
        first_held_out(names, 12)


def test_few_samples_are_read_back_of_any_number():
    proof = Proof("frames")
    for number in range(100_000):
        proof.read_back("a", lambda: None, (), is_first=number % 10 == 0)
    assert 100 <= proof.read <= 117 and proof.written == 100_000
