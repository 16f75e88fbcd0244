"""Horovod's collective operations.

Calls are matched across ranks by their order, and `name` is ignored.
"""

# ruff: noqa: ARG001, PLR0917 - The signatures are Horovod's.

from __future__ import annotations

import enum
from collections.abc import Callable, Iterable, Mapping
from typing import Any, TypeVar

import torch
import torch.distributed as dist

from reknit._compat import torch_internals
from reknit._utils.errors import UsageError

from .process_group import rank, size

T = TypeVar("T")


class ReduceOp(enum.Enum):
    """How an all-reduce combines the tensors of the ranks."""

    AVERAGE = enum.auto()
    SUM = enum.auto()
    MIN = enum.auto()
    MAX = enum.auto()
    PRODUCT = enum.auto()
    ADASUM = enum.auto()


class _NoCompression:
    @staticmethod
    def compress(tensor: torch.Tensor) -> tuple[torch.Tensor, Any]:
        return tensor, tensor.dtype

    @staticmethod
    def decompress(tensor: torch.Tensor, dtype: Any) -> torch.Tensor:
        return tensor.to(dtype)


class _Float16Compression(_NoCompression):
    @staticmethod
    def compress(tensor: torch.Tensor) -> tuple[torch.Tensor, Any]:
        compressed = tensor.half() if tensor.is_floating_point() else tensor
        return compressed, tensor.dtype


class Compression:
    """The data types in which an all-reduce can send floating-point tensors."""

    none = _NoCompression
    fp16 = _Float16Compression


def torch_op(op: ReduceOp) -> Any:
    """Return the operation of ``torch.distributed`` that implements ``op``.

    Raises:
        UsageError: If ``op`` is Adasum.
    """
    if op is ReduceOp.ADASUM:
        raise UsageError(
            "reknit.horovod does not implement Adasum",
            hint="use op=hvd.Average, and scale the learning rate by hvd.size()",
        )
    if op is ReduceOp.AVERAGE:
        return dist.ReduceOp.SUM
    return getattr(dist.ReduceOp, op.name)


@torch.no_grad()
def allreduce_(
    tensor: torch.Tensor,
    average: bool | None = None,
    name: str | None = None,
    op: ReduceOp | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
) -> torch.Tensor:
    """Reduce a tensor over all ranks in place, and return it.

    The default operation is the average.
    """
    op = _select_op(average, op)
    buffer = tensor.contiguous()
    if prescale_factor != 1.0:
        buffer.copy_(buffer * prescale_factor)
    dist.all_reduce(buffer, torch_op(op))
    if op is ReduceOp.AVERAGE:
        if buffer.is_floating_point() or buffer.is_complex():
            buffer.div_(size())
        else:
            buffer.div_(size(), rounding_mode="floor")
    if postscale_factor != 1.0:
        buffer.copy_(buffer * postscale_factor)
    return tensor.copy_(buffer)


def allreduce(
    tensor: torch.Tensor,
    average: bool | None = None,
    name: str | None = None,
    compression: Any = Compression.none,
    op: ReduceOp | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
) -> torch.Tensor:
    """Return the reduction of a tensor over all ranks.

    The gradient is reduced with the same operation.
    """

    def reduce(value: torch.Tensor) -> torch.Tensor:
        return allreduce_(value.clone(), average, name, op, prescale_factor, postscale_factor)

    compressed, context = compression.compress(tensor)
    reduced = _differentiable(compressed, reduce, reduce)
    result: torch.Tensor = compression.decompress(reduced, context)
    return result


def allgather(tensor: torch.Tensor, name: str | None = None) -> torch.Tensor:
    """Concatenate the tensors of all ranks along the first dimension, whose length may differ."""
    tensor = torch.atleast_1d(tensor)
    lengths = torch.zeros(size(), dtype=torch.int64)
    lengths[rank()] = len(tensor)
    allreduce_(lengths, op=ReduceOp.SUM)
    rows: list[int] = lengths.tolist()

    def gather(value: torch.Tensor) -> torch.Tensor:
        padded = value.new_zeros((max(rows), *value.shape[1:]))
        padded[: len(value)] = value
        parts = [torch.empty_like(padded) for _ in rows]
        dist.all_gather(parts, padded)
        return torch.cat([part[:length] for part, length in zip(parts, rows, strict=True)])

    def scatter_gradient(grad: torch.Tensor) -> torch.Tensor:
        parts: tuple[torch.Tensor, ...] = allreduce_(grad.clone()).split(rows)
        return parts[rank()]

    return _differentiable(tensor, gather, scatter_gradient)


@torch.no_grad()
def broadcast_(tensor: torch.Tensor, root_rank: int, name: str | None = None) -> torch.Tensor:
    """Broadcast a tensor from ``root_rank`` to all ranks in place, and return it."""
    buffer = tensor.contiguous()
    dist.broadcast(buffer, root_rank)
    return tensor.copy_(buffer)


def broadcast(tensor: torch.Tensor, root_rank: int, name: str | None = None) -> torch.Tensor:
    """Return a copy of the tensor from ``root_rank``.

    In the backward pass, that rank gets the mean gradient.
    """

    def forward(value: torch.Tensor) -> torch.Tensor:
        return broadcast_(value.clone(), root_rank)

    def backward(grad: torch.Tensor) -> torch.Tensor:
        mean = allreduce_(grad.clone())
        if rank() != root_rank:
            mean *= 0  # Unlike zeros, this keeps an overflow visible to a gradient scaler.
        return mean

    return _differentiable(tensor, forward, backward)


def barrier() -> None:
    """Wait until all ranks have called this function."""
    allreduce_(torch.zeros(1))


def broadcast_object(obj: T, root_rank: int = 0, name: str | None = None) -> T:
    """Broadcast a picklable object from ``root_rank`` to all ranks, and return it."""
    objects = [obj]
    dist.broadcast_object_list(objects, root_rank)
    return objects[0]


def allgather_object(obj: Any, name: str | None = None) -> list[Any]:
    """Gather a picklable object from every rank, and return the objects in rank order."""
    objects = [None] * size()
    dist.all_gather_object(objects, obj)
    return objects


def broadcast_parameters(params: Mapping[str, Any] | Iterable[Any], root_rank: int) -> None:
    """Broadcast the tensors of a ``state_dict()``, ``named_parameters()`` or list in place."""
    items: Iterable[Any] = sorted(params.items()) if isinstance(params, Mapping) else params
    for item in items:
        tensor = item[1] if isinstance(item, tuple) else item
        if not isinstance(tensor, torch.Tensor):
            raise UsageError(
                f"broadcast_parameters() cannot update a {type(tensor).__name__} in place",
                hint="pass only tensors, and use hvd.broadcast_object() for other values",
            )
        broadcast_(tensor, root_rank)


def broadcast_optimizer_state(
    optimizer: torch.optim.Optimizer, root_rank: int, model: object = None
) -> None:
    """Broadcast the state and hyperparameters of an optimizer from ``root_rank`` to all ranks."""
    state = broadcast_to_host(optimizer.state_dict() if rank() == root_rank else None, root_rank)
    if rank() != root_rank:
        optimizer.load_state_dict(state)


def broadcast_to_host(obj: Any, root_rank: int) -> Any:
    """Broadcast a picklable object, whose tensors the other ranks receive on the CPU."""
    if rank() != root_rank:
        return broadcast_object(None, root_rank)
    # Otherwise, every rank would allocate memory on the GPU of the root rank.
    broadcast_object(torch_internals.tree_map(_to_cpu, obj), root_rank)
    return obj


def _to_cpu(value: Any) -> Any:
    return value.cpu() if isinstance(value, torch.Tensor) else value


class _Collective(torch.autograd.Function):
    """Applies one function to a tensor, and another function to its gradient."""

    @staticmethod
    def forward(
        ctx: Any,
        tensor: torch.Tensor,
        forward: Callable[[torch.Tensor], torch.Tensor],
        backward: Callable[[torch.Tensor], torch.Tensor],
    ) -> torch.Tensor:
        ctx.collective = backward
        return forward(tensor)

    @staticmethod
    def backward(ctx: Any, *grads: torch.Tensor) -> tuple[torch.Tensor, None, None]:
        return ctx.collective(grads[0]), None, None


_differentiable: Callable[..., torch.Tensor] = _Collective.apply


def _select_op(average: bool | None, op: ReduceOp | None) -> ReduceOp:
    if average is None:
        return ReduceOp.AVERAGE if op is None else op
    if op is not None:
        raise ValueError("pass either op or average, not both")
    return ReduceOp.AVERAGE if average else ReduceOp.SUM
