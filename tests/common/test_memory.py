"""Free memory, by every limit that holds for a process."""

import resource

from common import memory


def test_free_memory_by_the_machine_the_container_and_ulimit(tmp_path, monkeypatch):
    monkeypatch.setattr(memory, "control_groups", lambda: [])
    free = memory.free_memory()
    total = memory.numbers_in(memory.Path("/proc/meminfo"))["MemTotal"] * 1024
    assert 0 < free < total

    (tmp_path / "memory.max").write_text("3000000\n")
    (tmp_path / "memory.stat").write_text("anon 1000000\nfile 5000\n")
    (tmp_path / "outer").mkdir()
    (tmp_path / "outer" / "memory.max").write_text("max\n")
    monkeypatch.setattr(memory, "control_groups", lambda: [tmp_path / "outer", tmp_path])
    assert memory.free_memory() == 2000000
    (tmp_path / "outer" / "memory.limit_in_bytes").write_text("1700000\n")  # version 1
    (tmp_path / "outer" / "memory.stat").write_text("rss 5\ntotal_rss 200000\n")
    assert memory.free_memory() == 1500000

    monkeypatch.setattr(memory, "control_groups", lambda: [])
    soft, hard = resource.getrlimit(resource.RLIMIT_AS)
    used = memory.numbers_in(memory.Path("/proc/self/status"))["VmSize"] * 1024
    resource.setrlimit(resource.RLIMIT_AS, (used + 2**29, hard))
    try:
        assert 0 < memory.free_memory() <= 2**29
    finally:
        resource.setrlimit(resource.RLIMIT_AS, (soft, hard))
