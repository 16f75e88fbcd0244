"""Initializes the process group, and reports the ranks in it."""

from __future__ import annotations

import os

import torch
import torch.distributed as dist

from reknit._utils.errors import UsageError


def init() -> None:
    """Initialize the default process group from torchrun's variables, or else with one rank.

    Raises:
        UsageError: If horovodrun or mpirun has started several processes.
    """
    if dist.is_initialized():
        return

    backend = "gloo"
    if torch.cuda.is_available() and nccl_built():
        backend = "cpu:gloo,cuda:nccl"
    if "WORLD_SIZE" in os.environ:
        dist.init_process_group(backend)
        return

    for variable in ("HOROVOD_SIZE", "OMPI_COMM_WORLD_SIZE", "PMI_SIZE"):
        if int(os.environ.get(variable, "1")) > 1:
            raise UsageError(
                f"reknit.horovod does not support horovodrun or mpirun, but {variable} is set",
                hint="start the script with `reknit run --nproc-per-node N` or with torchrun",
            )
    store = dist.HashStore()  # type: ignore[attr-defined]
    dist.init_process_group(backend, store=store, rank=0, world_size=1)


def shutdown() -> None:
    """Destroy the process group, if there is one."""
    if dist.is_initialized():
        dist.destroy_process_group()


def is_initialized() -> bool:
    """Return whether the process group exists."""
    return dist.is_initialized()


def rank() -> int:
    """Return the global rank of this process."""
    _require_init()
    return dist.get_rank()


def size() -> int:
    """Return the number of ranks."""
    _require_init()
    return dist.get_world_size()


def local_rank() -> int:
    """Return the rank of this process on its node."""
    return int(os.environ["LOCAL_RANK"]) if size() > 1 else 0


def local_size() -> int:
    """Return the number of ranks on this node."""
    return int(os.environ["LOCAL_WORLD_SIZE"]) if size() > 1 else 1


def nccl_built() -> bool:
    """Return whether torch was built with NCCL."""
    return dist.is_nccl_available()


def gloo_built() -> bool:
    """Return whether torch was built with gloo."""
    return dist.is_gloo_available()


def mpi_built() -> bool:
    """Return ``False``, because this implementation never uses MPI."""
    return False


def _require_init() -> None:
    if not dist.is_initialized():
        raise ValueError("Horovod has not been initialized; call hvd.init() first")
