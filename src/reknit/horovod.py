"""Horovod's PyTorch API.

Replace ``import horovod.torch as hvd`` with ``import reknit.horovod as hvd``.

See docs/how-to/horovod.md.
"""

from __future__ import annotations

from typing import NoReturn

from reknit.worker.integrations import horovod_elastic as elastic
from reknit.worker.integrations.horovod import (
    Compression,
    DistributedOptimizer,
    ReduceOp,
    allgather,
    allgather_object,
    allreduce,
    allreduce_,
    barrier,
    broadcast,
    broadcast_,
    broadcast_object,
    broadcast_optimizer_state,
    broadcast_parameters,
    gloo_built,
    init,
    is_initialized,
    local_rank,
    local_size,
    mpi_built,
    nccl_built,
    rank,
    shutdown,
    size,
)

__all__ = [
    "Adasum",
    "Average",
    "Compression",
    "DistributedOptimizer",
    "Max",
    "Min",
    "Product",
    "Sum",
    "allgather",
    "allgather_object",
    "allreduce",
    "allreduce_",
    "barrier",
    "broadcast",
    "broadcast_",
    "broadcast_object",
    "broadcast_optimizer_state",
    "broadcast_parameters",
    "elastic",
    "gloo_built",
    "init",
    "is_initialized",
    "local_rank",
    "local_size",
    "mpi_built",
    "nccl_built",
    "rank",
    "shutdown",
    "size",
]

Average = ReduceOp.AVERAGE
Sum = ReduceOp.SUM
Min = ReduceOp.MIN
Max = ReduceOp.MAX
Product = ReduceOp.PRODUCT
Adasum = ReduceOp.ADASUM


def __getattr__(name: str) -> NoReturn:
    raise AttributeError(
        f"reknit.horovod does not implement {name!r}; docs/how-to/horovod.md lists the supported "
        "API"
    )
