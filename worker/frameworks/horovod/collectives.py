"""Horovod's collectives, by torch.distributed's; where those can be served is said in docs/torchrun.md.

Arguments and results are those of `horovod.torch`. Results have no gradient, and all calls are over when they return.
"""

from __future__ import annotations

import enum
from collections.abc import Sequence
from typing import Any, NoReturn

import torch
import torch.distributed as dist

from reknit.core.errors import UsageError

from .basics import KEEP_HOROVOD

__all__ = [
    "Adasum",
    "Average",
    "Max",
    "Min",
    "Product",
    "Sum",
    "allgather",
    "allgather_async",
    "allgather_object",
    "allreduce",
    "allreduce_",
    "allreduce_async",
    "allreduce_async_",
    "alltoall",
    "barrier",
    "broadcast",
    "broadcast_",
    "broadcast_async",
    "broadcast_async_",
    "broadcast_object",
    "grouped_allreduce",
    "join",
    "poll",
    "reducescatter",
    "synchronize",
]


class Op(enum.Enum):
    """Horovod's name of a reduction, and torch's."""

    Average, Sum, Min, Max, Product, Adasum = "AVG", "SUM", "MIN", "MAX", "PRODUCT", ""


Average, Sum, Min, Max, Product, Adasum = Op


def allreduce(  # noqa: PLR0917 - Horovod's signature
    tensor: torch.Tensor,
    average: bool | None = None,
    name: str | None = None,  # noqa: ARG001 - Horovod pairs calls by it; here they come in the same order
    compression: Any = None,  # noqa: ARG001 - the sum is exact
    op: Op | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: None = None,  # noqa: ARG001 - no other than the global one can be made
) -> torch.Tensor:
    """Return the mean over all processes, or what `op` says. Raises UsageError: that is Adasum."""
    op = op or (Op.Sum if average is False else Op.Average)
    if op is Op.Adasum:
        raise UsageError("hvd.Adasum can't be served: the ring sums", hint="take op=hvd.Average")
    result = tensor.detach().clone() if prescale_factor == 1 else tensor.detach() * prescale_factor
    dist.all_reduce(result, getattr(dist.ReduceOp, op.value))
    return result if postscale_factor == 1 else result * postscale_factor


def allreduce_(
    tensor: torch.Tensor, average: bool | None = None, name: str | None = None, op: Op | None = None, **more: Any
) -> torch.Tensor:
    """The same in place."""
    tensor.detach().copy_(allreduce(tensor, average, name, op=op, **more))
    return tensor


def grouped_allreduce(tensors: Sequence[torch.Tensor], *args: Any, **options: Any) -> list[torch.Tensor]:
    """`allreduce` of each."""
    return [allreduce(one, *args, **options) for one in tensors]


def allgather(tensor: torch.Tensor, *_: Any, **__: Any) -> torch.Tensor:
    """Return those of all processes, one after the other; they may differ in their first dimension."""
    return torch.cat(allgather_object(torch.atleast_1d(tensor.detach()).to("cpu", copy=True))).to(tensor.device)


def allgather_object(obj: Any, *_: Any, **__: Any) -> list[Any]:
    """Return those of all processes, by rank."""
    found = [None] * dist.get_world_size()
    dist.all_gather_object(found, obj)
    return found


def broadcast(tensor: torch.Tensor, root_rank: int, *_: Any, **__: Any) -> torch.Tensor:
    """Return that of the root."""
    return broadcast_(tensor.detach().clone(), root_rank)


def broadcast_(tensor: torch.Tensor, root_rank: int, *_: Any, **__: Any) -> torch.Tensor:
    """The same in place."""
    dist.broadcast(tensor, root_rank)
    return tensor


def broadcast_object(obj: Any, root_rank: int = 0, *_: Any, **__: Any) -> Any:
    """Return that of the root."""
    held = [obj]
    dist.broadcast_object_list(held, root_rank)
    return held[0]


def barrier(*_: Any, **__: Any) -> None:
    """Wait for rank 0."""
    dist.barrier()


def join(*_: Any, **__: Any) -> int:
    """Return the rank that was done last: uneven data are no trouble, all are done with the same step."""
    return dist.get_world_size() - 1


def synchronize(handle: Any) -> Any:
    """Return the result of a call that ends in `_async`, whose handle it is."""
    return handle


def poll(_handle: Any) -> bool:
    """It is done."""
    return True


def _refused(*_: Any, **__: Any) -> NoReturn:
    raise UsageError("hvd.alltoall and hvd.reducescatter are not served", hint=KEEP_HOROVOD)


allreduce_async, allreduce_async_, allgather_async = allreduce, allreduce_, allgather
broadcast_async, broadcast_async_ = broadcast, broadcast_
alltoall = reducescatter = _refused
