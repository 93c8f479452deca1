"""Times and profiles a function that works on the GPU."""

import gc
import statistics
import time
import warnings
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from torch.autograd import DeviceType
from torch.profiler import ProfilerActivity, profile

from .turns import Result, is_small

_SECONDS = 1.5


def time_runs(run: Callable[[], object], warm_ups: int, seconds: float = _SECONDS) -> Result:
    """The median time of run() over at least three calls and `seconds`, and its peak memory."""
    for _ in range(warm_ups):
        run()
    torch.cuda.synchronize()
    torch.cuda.reset_peak_memory_stats()
    times = []
    while len(times) < 3 or sum(times) < seconds:
        begin = time.perf_counter()
        run()
        torch.cuda.synchronize()
        times.append(time.perf_counter() - begin)
    figures = {"s": statistics.median(times), "min_s": min(times), "max_s": max(times)}
    gib = torch.cuda.max_memory_reserved() / 2**30  # with the pools of CUDA graphs
    return figures | {"runs": len(times), "gib": gib}


def measure(run: Callable[[], object], warm_ups: int) -> tuple[Result, profile]:
    """The figures of run(), and a profile of it. That comes last, as it slows what follows."""
    for _ in range(warm_ups):
        run()
    waits = _count_waits(run)
    figures = time_runs(run, warm_ups=0, seconds=0 if is_small() else _SECONDS)
    activities = [ProfilerActivity.CPU, ProfilerActivity.CUDA]
    with profile(activities=activities, record_shapes=True) as recorded:
        run()
        torch.cuda.synchronize()
    return figures | {"waits": waits}, recorded


def _count_waits(run: Callable[[], object]) -> int:
    """How often the host waits for the GPU in run()."""
    with warnings.catch_warnings(record=True) as found:
        warnings.simplefilter("always")
        torch.cuda.set_sync_debug_mode("warn")
        try:
            run()
        finally:
            torch.cuda.set_sync_debug_mode("default")
    return sum("called a synchronizing" in str(it.message) for it in found)


def write_profile(recorded: Any, file: Path) -> Result:
    """Writes the operators, shapes and kernels that take the most time. Returns their totals."""
    events = recorded.profiler.kineto_results.events()  # far faster than key_averages()
    on_host = [it for it in events if it.device_type() == DeviceType.CPU]
    on_gpu = [it for it in events if it.device_type() != DeviceType.CPU]
    kernels = [it for it in on_gpu if not it.is_user_annotation()]
    operators = {it.correlation_id(): it for it in on_host if not it.linked_correlation_id()}
    titles = "operators", "operators by shape", "kernels"
    times = {title: Counter() for title in titles}
    counts = {title: Counter() for title in titles}
    for kernel in kernels:
        operator = operators.get(kernel.linked_correlation_id())
        name = operator.name() if operator else "unknown"
        shapes = [shape for shape in operator.shapes() if shape][:4] if operator else []
        for title, key in zip(titles, (name, f"{name} {shapes}", kernel.name()), strict=True):
            times[title][key] += kernel.duration_ns()
            counts[title][key] += 1
    total = times["kernels"].total()
    lines = [f"{len(kernels)} kernels, {total / 1e6:.1f} ms"]
    for title in titles:
        lines += ["", title]
        for key, ns in times[title].most_common(50):
            lines.append(
                f"{ns / 1e6:9.2f} ms {ns / total:4.0%} {counts[title][key]:6} x {key[:170]}"
            )
    file.write_text("\n".join(lines) + "\n", encoding="utf-8")
    launches = sum("Launch" in it.name() and it.name().startswith("cu") for it in on_host)
    return {"kernel_s": total / 1e9, "launches": launches}


def free_gpu() -> None:
    gc.collect()
    torch.cuda.empty_cache()
