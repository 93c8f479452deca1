"""The arguments of init_process_group: the store, the network interface and the back end."""

import hashlib
import os
import socket
import time
import uuid
from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
import torch.distributed

from . import scope
from .errors import Failure

ROUTES = "/proc/net/route"  # the IPv4 routing table, with addresses in little-endian hexadecimal
_REMEDY = "see the output of the other nodes, and raise `timeout` if they are only slow to start"
# For collectives. Rank 0 may index a data set for a day, and watch.py ends a rank that hangs
GROUP_TIMEOUT = timedelta(days=2)


def each_has_a_gpu(
    store: torch.distributed.Store, number: int, world: int, gpu: str | None
) -> bool:
    """Whether every rank has a GPU of its own, as NCCL requires.

    gpu: the unique name of this rank's GPU. The device index would not do: it is 0 on all ranks if
    each process sees only one GPU.
    """
    store.set(f"gpu/{number}", gpu or "none")
    gpus = store.multi_get([f"gpu/{i}" for i in range(world)])
    return b"none" not in gpus and len(set(gpus)) == world


def interface_to(host: str) -> str | None:
    """Returns the network interface that routes to `host`, or None.

    For localhost, returns the interface of the default route.
    """
    routes = []
    with suppress(OSError):
        address = socket.inet_aton(socket.gethostbyname(host))
        number = int.from_bytes(address, "little") if address[0] != 127 else 0
        for line in Path(ROUTES).read_text(encoding="utf-8").splitlines()[1:]:
            name, target, _, _, _, _, metric, mask, *_ = line.split()
            if number & int(mask, 16) == int(target, 16):
                routes.append((int(mask, 16), -int(metric), name))
    return max(routes)[2] if routes else None


def group_options(timeout: float | None) -> dict[str, Any]:
    """Returns the arguments of init_process_group. Tensors on a GPU use NCCL, and all others gloo.

    timeout: the seconds that the other ranks may take to start; 0 or None: two days.
    """
    timeout = timeout or GROUP_TIMEOUT.total_seconds()
    store, number, world = _connect(timedelta(seconds=timeout))
    store = own_store(store, number, world, time.monotonic() + timeout)
    if world > int(os.environ.get("LOCAL_WORLD_SIZE", 1)):
        # By default, gloo uses the address of the host name, which Debian maps to 127.0.1.1
        interface = interface_to(os.environ["MASTER_ADDR"])
        if interface:
            scope.set_variable("GLOO_SOCKET_IFNAME", interface)
    gpu = _name_of_gpu() if torch.cuda.is_available() else None
    own_gpus = each_has_a_gpu(store, number, world, gpu)  # required by NCCL
    backend = "cpu:gloo,cuda:nccl" if own_gpus else "gloo"
    if gpu and not own_gpus and number == 0:
        print(
            f"WARNING: the {world} processes do not each have their own GPU, so they use gloo, "
            "which is much slower than NCCL: set --nproc_per_node to the number of GPUs "
            f"({torch.cuda.device_count()} here), and with another launcher set LOCAL_RANK",
            flush=True,
        )
    group = {"store": store, "rank": number, "world_size": world}
    return group | {"backend": backend, "timeout": GROUP_TIMEOUT}


def _name_of_gpu() -> str:
    """Returns an ID of this process's GPU. It is equal only for processes that share the GPU."""
    return str(torch.cuda.get_device_properties(torch.cuda.current_device()).uuid)


def _connect(wait: timedelta) -> tuple[torch.distributed.Store, int, int]:
    """Returns (store, rank, world size)."""
    missing = [name for name in ("WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT") if not os.getenv(name)]
    try:
        return next(torch.distributed.rendezvous("env://", timeout=wait))
    except ValueError:
        if not missing:
            raise
        fault = f"RANK is set, but not {', '.join(missing)}"
        raise ValueError(f"{fault}: use torchrun, or unset RANK for a single process") from None
    except torch.distributed.DistError as error:
        address = f"{os.environ['MASTER_ADDR']}:{os.environ['MASTER_PORT']}"
        reason = str(error).partition("\n")[0]
        raise Failure(f"rendezvous at {address} failed ({reason}): {_REMEDY}") from error


def own_store(
    store: torch.distributed.Store, number: int, world: int, deadline: float
) -> torch.distributed.Store:
    """Returns a namespace in torchrun's store that is unique to this launch.

    After a restart, the store still holds the addresses of the dead processes. The namespace is a
    hash of one random token per rank, and is accepted once all ranks have read the same tokens.
    """
    store.set(f"token/{number}", uuid.uuid4().hex)
    keys = [f"token/{i}" for i in range(world)]
    mine = None
    while time.monotonic() < deadline:
        try:
            tokens = store.multi_get(keys)
        except torch.distributed.DistStoreError:  # the store has timed out
            break
        name = hashlib.sha256(b"".join(tokens)).hexdigest()
        if store.add(name, int(name != mine)) == world:
            return torch.distributed.PrefixStore(name, store)
        mine = name
        time.sleep(0.02)
    absent = [str(i) for i, key in enumerate(keys) if not store.check([key])]
    which = f" (missing: {', '.join(absent[:8])}{' ...' if absent[8:] else ''})" if absent else ""
    raise TimeoutError(f"rank {number}: not all {world} ranks have started{which}: {_REMEDY}")
