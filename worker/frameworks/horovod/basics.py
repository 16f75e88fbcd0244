"""Who a process is, as Horovod's scripts ask it: all V of them are on one machine, and always there."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NoReturn

import torch
import torch.distributed as dist

from reknit.core.errors import UsageError

__all__ = [
    "HorovodInternalError",
    "ProcessSet",
    "SyncBatchNorm",
    "add_process_set",
    "cross_rank",
    "cross_size",
    "cuda_built",
    "global_process_set",
    "gloo_built",
    "gloo_enabled",
    "init",
    "is_initialized",
    "local_rank",
    "local_size",
    "mpi_built",
    "mpi_enabled",
    "mpi_threads_supported",
    "nccl_built",
    "rank",
    "shutdown",
    "size",
]

KEEP_HOROVOD = "leave it out, or write the loop with the ring's steps (docs/horovod.md)"
"""`--restart` is no way out here: it starts groups of torch.distributed."""


class HorovodInternalError(RuntimeError):
    """Scripts catch it when a process has died; here it is never raised."""


def init(comm: Any = None, process_sets: Any = None) -> None:
    """Join. Raises UsageError: only some of the processes are to take part."""
    if comm is not None or process_sets:
        add_process_set()
    if not dist.is_initialized():
        dist.init_process_group()


def shutdown() -> None:
    """Leave."""
    dist.destroy_process_group()


def run(func: Callable[..., Any], args: Any = (), kwargs: Any = None, np: int | None = None, **more: Any) -> list[Any]:
    """`horovod.run`: this worker is one of the processes. Raises UsageError: the run has another number of them."""
    dist.init_process_group(world_size=np or more.get("num_proc") or -1)
    return [func(*args, **kwargs or {})] * size()


def add_process_set(*_: Any, **__: Any) -> NoReturn:
    """Raises UsageError: always."""
    raise UsageError("Horovod's process sets can't be served: a worker stands for several processes", hint=KEEP_HOROVOD)


def _always(value: Any) -> Callable[[], Any]:
    return lambda *_: value


rank = local_rank = dist.get_rank
size = local_size = dist.get_world_size
is_initialized = dist.is_initialized
cross_rank, cross_size = _always(0), _always(1)
gloo_built = gloo_enabled = _always(value=True)
mpi_built = mpi_enabled = mpi_threads_supported = _always(value=False)
cuda_built = nccl_built = _always(torch.backends.cuda.is_built())
global_process_set = None
ProcessSet = add_process_set
SyncBatchNorm = torch.nn.SyncBatchNorm  # which is refused by name
