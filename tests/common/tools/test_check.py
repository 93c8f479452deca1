"""common/tools/check.py: reading a whole set on several processes."""

import os

import pytest

from common.tools.check import Scope, read_all


@pytest.mark.parametrize("count", [0, 3, 1000])
def test_workers_read_every_scene_in_order(count):
    def read(item):
        if item == 1:
            raise ValueError("damaged")
        return None if item == 2 else (item, os.getpid())

    found, unusable = read_all(count, read, Scope(workers=2), "scene")
    assert [item for item, _ in found] == [item for item in range(count) if item not in (1, 2)]
    assert unusable == ({1: "damaged"} if count else {})
    assert os.getpid() not in {process for _, process in found}
