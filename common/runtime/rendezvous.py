"""Joining the process group: the store, the network interface and the back end."""

import hashlib
import os
import socket
import time
import uuid
from contextlib import suppress
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed

from . import scope, watch
from .errors import Failure

ROUTES = "/proc/net/route"  # IPv4's; numbers are hexadecimal, with the first byte last
_REMEDY = "see the output of the other nodes, and raise `timeout` if they are only slow to start"
group_options: dict[str, timedelta] = {}  # the process group's "timeout", once `join` has made it


def each_has_a_gpu(
    store: torch.distributed.Store, number: int, world: int, gpu: str | None
) -> bool:
    """Whether every rank has a GPU of its own, as NCCL wants it. gpu: this rank's by its unique
    name: its number may be 0 for all, where each process is shown one GPU only.
    """
    store.set(f"gpu/{number}", gpu or "none")
    gpus = store.multi_get([f"gpu/{i}" for i in range(world)])
    return b"none" not in gpus and len(set(gpus)) == world


def interface_to(host: str) -> str | None:
    """The network interface that leads to a host, for this machine that of the default route."""
    routes = []
    with suppress(OSError):
        address = socket.inet_aton(socket.gethostbyname(host))
        number = int.from_bytes(address, "little") if address[0] != 127 else 0
        for line in Path(ROUTES).read_text(encoding="utf-8").splitlines()[1:]:
            name, target, _, _, _, _, metric, mask, *_ = line.split()
            if number & int(mask, 16) == int(target, 16):
                routes.append((int(mask, 16), -int(metric), name))
    return max(routes)[2] if routes else None


def join(timeout: float) -> None:
    wait = timedelta(seconds=timeout)
    store, number, world = _connect(wait)
    store = own_store(store, number, world, time.monotonic() + timeout)
    if world > int(os.environ.get("LOCAL_WORLD_SIZE", 1)):
        # Gloo would take the address of this machine's name, which Debian maps to 127.0.1.1
        interface = interface_to(os.environ["MASTER_ADDR"])
        if interface:
            scope.set_variable("GLOO_SOCKET_IFNAME", interface)
    gpu = _name_of_gpu() if torch.cuda.is_available() else None
    own_gpus = each_has_a_gpu(store, number, world, gpu)  # NCCL wants it
    backend = "cpu:gloo,cuda:nccl" if own_gpus else "gloo"
    if gpu and not own_gpus and number == 0:
        print(
            f"WARNING: the {world} processes do not each have their own GPU, so they use gloo, "
            "which is much slower than NCCL: set --nproc_per_node to the number of GPUs "
            f"({torch.cuda.device_count()} here), and with another launcher set LOCAL_RANK",
            flush=True,
        )
    wait += timedelta(days=1)  # watch.py ends a wait, as it knows whether other ranks still work
    options = {"store": store, "rank": number, "world_size": world, "timeout": wait}
    with watch.waiting():
        torch.distributed.init_process_group(backend, **options)
    group_options["timeout"] = wait
    watch.share(store, number, world, timeout)


def _name_of_gpu() -> str:
    """The same for processes that share this one's GPU, and for no others."""
    index = torch.cuda.current_device()
    properties = torch.cuda.get_device_properties(index)
    if hasattr(properties, "uuid"):  # from PyTorch 2.5 on
        return str(properties.uuid)
    visible = os.environ.get("CUDA_VISIBLE_DEVICES")
    return f"{socket.gethostname()}:{visible.split(',')[index].strip() if visible else index}"


def _connect(wait: timedelta) -> tuple[torch.distributed.Store, int, int]:
    """The store, this rank, and the number of ranks."""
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
    """The part of torchrun's store that belongs to this start alone: after a restart it still holds
    the addresses of the dead. It is named by a token of each process, and counts once every rank
    has read the same ones.
    """
    store.set(f"token/{number}", uuid.uuid4().hex)
    keys = [f"token/{i}" for i in range(world)]
    mine = None
    while time.monotonic() < deadline:
        try:
            tokens = store.multi_get(keys)
        except torch.distributed.DistStoreError:  # its time is up
            break
        name = hashlib.sha256(b"".join(tokens)).hexdigest()
        if store.add(name, int(name != mine)) == world:
            return torch.distributed.PrefixStore(name, store)
        mine = name
        time.sleep(0.02)
    absent = [str(i) for i, key in enumerate(keys) if not store.check([key])]
    which = f" (missing: {', '.join(absent[:8])}{' ...' if absent[8:] else ''})" if absent else ""
    raise TimeoutError(f"rank {number}: not all {world} ranks have started{which}: {_REMEDY}")
