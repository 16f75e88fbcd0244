"""Implements ``horovod.torch`` with ``torch.distributed``.

Collectives are matched across ranks by their order, and `name` is ignored.
"""

# ruff: noqa: ARG001, ARG002, PLR0917 - The signatures are Horovod's.

from __future__ import annotations

import contextlib
import enum
import os
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, TypeVar

import torch
import torch.distributed as dist

from reknit._compat.torch_internals import tree_map
from reknit._utils.assignment import assigned
from reknit._utils.errors import UsageError
from reknit.worker.device.inventory import has_cuda
from reknit.worker.state.items.optimizers import parameters_of

T = TypeVar("T")

_BUCKET_BYTES = 64 * 2**20
# An assignment to one of these attributes changes the wrapped optimizer.
_FORWARDED = frozenset({"defaults", "param_groups", "state"})


# --- The process group ---

is_initialized = dist.is_initialized
nccl_built = dist.is_nccl_available
gloo_built = dist.is_gloo_available


def mpi_built() -> bool:
    """Return ``False``, because this implementation never uses MPI."""
    return False


def init() -> None:
    """Initialize the default process group from torchrun's variables, or else with one rank.

    Raises:
        UsageError: If horovodrun or mpirun has started several processes.
    """
    if is_initialized():
        return

    backend = "gloo"
    if has_cuda() and nccl_built():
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
    if is_initialized():
        dist.destroy_process_group()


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


def _require_init() -> None:
    if not is_initialized():
        raise ValueError("Horovod has not been initialized; call hvd.init() first")


# --- Collectives ---


class ReduceOp(enum.Enum):
    """How an all-reduce combines the tensors of the ranks."""

    AVERAGE = "Average"
    SUM = "Sum"
    MIN = "Min"
    MAX = "Max"
    PRODUCT = "Product"
    ADASUM = "Adasum"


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


def _torch_op(op: ReduceOp) -> Any:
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
    """Reduce a tensor over all ranks in place, by default to its average, and return it."""
    if op is None:
        op = ReduceOp.AVERAGE if average or average is None else ReduceOp.SUM
    elif average is not None:
        raise ValueError("pass either op or average, not both")

    buffer = tensor.contiguous()
    if prescale_factor != 1.0:
        buffer.copy_(buffer * prescale_factor)
    dist.all_reduce(buffer, _torch_op(op))
    if op is ReduceOp.AVERAGE:
        if buffer.is_floating_point() or buffer.is_complex():
            buffer /= size()
        else:
            buffer //= size()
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
    """Return the reduction of a tensor over all ranks. The gradient is reduced likewise."""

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
    rows: list[int] = allreduce_(lengths, op=ReduceOp.SUM).tolist()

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
    """Return a copy of the tensor from ``root_rank``, which also gets the mean gradient."""

    def backward(grad: torch.Tensor) -> torch.Tensor:
        mean = allreduce_(grad.clone())
        # Unlike zeros, the product keeps an overflow visible to a gradient scaler.
        return mean if rank() == root_rank else mean * 0

    return _differentiable(tensor, lambda value: broadcast_(value.clone(), root_rank), backward)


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
    """Broadcast an object with its tensors on the CPU, so that no rank uses the root's GPU."""
    return broadcast_object(tree_map(_to_cpu, obj) if rank() == root_rank else None, root_rank)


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


# --- The optimizer ---


class DistributedOptimizer(torch.optim.Optimizer):
    """Wraps an optimizer, and all-reduces the gradients before each of its steps.

    The buckets depend only on the order of the parameters, and never on timing or on earlier steps.
    A resumed run therefore adds the gradients in the same order as a run without failures.

    Args:
        optimizer: The optimizer to wrap. Both objects share their state and parameter groups.
        named_parameters: Ignored, because collectives are matched by order.
        compression: ``Compression.none``, ``Compression.fp16``, or an object with the same methods.
        backward_passes_per_step: Must be positive. Gradients accumulate locally until the next step
            in any case.
        op: ``Average`` or ``Sum``.
        gradient_predivide_factor: Divides the gradients before the sum, and multiplies them after
            it.
        num_groups: Ignored, because the buckets are fixed.
        groups: Ignored, because the buckets are fixed.
        sparse_as_dense: Whether to reduce sparse gradients as dense tensors. Otherwise they are an
            error.
    """

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        named_parameters: object = None,
        compression: Any = Compression.none,
        backward_passes_per_step: int = 1,
        op: ReduceOp = ReduceOp.AVERAGE,
        gradient_predivide_factor: float = 1.0,
        num_groups: int = 0,
        groups: object = None,
        sparse_as_dense: bool = False,
    ) -> None:
        # Optimizer.__init__ is not called, because the wrapped optimizer holds all of the base
        # class's attributes.
        _torch_op(op)  # This rejects an unsupported operation.
        if gradient_predivide_factor != 1.0 and op is not ReduceOp.AVERAGE:
            raise ValueError("gradient_predivide_factor requires op=Average")
        self._optimizer = optimizer
        self._compression = compression
        self._op = op
        self._predivide_factor = gradient_predivide_factor
        self._sparse_as_dense = sparse_as_dense
        self._skips_synchronize = False
        self.set_backward_passes_per_step(backward_passes_per_step)

    def set_backward_passes_per_step(self, passes: int) -> None:
        """Set ``backward_passes_per_step``, which has no effect."""
        if passes < 1:
            raise ValueError(f"backward_passes_per_step must be positive, not {passes}")
        self.backward_passes_per_step = passes

    @torch.no_grad()
    def synchronize(self) -> None:
        """All-reduce the gradients. A parameter without a gradient contributes zeros."""
        if size() > 1:
            for bucket in self._buckets():
                self._reduce(bucket)

    def skip_synchronize(self) -> contextlib.AbstractContextManager[None]:
        """Make :meth:`step` skip the all-reduce. Use this context after :meth:`synchronize`."""
        return assigned(self, "_skips_synchronize", True)

    def step(self, closure: Any = None) -> Any:
        """Reduce the gradients, and update the parameters.

        Raises:
            UsageError: If there is a closure, because the gradients that it computes would not be
                reduced.
        """
        if not self._skips_synchronize:
            if closure is not None:
                raise UsageError(
                    "DistributedOptimizer.step() cannot reduce the gradients that a closure "
                    "computes",
                    hint=(
                        "call the closure before step(), or call synchronize() in it and use "
                        "skip_synchronize()"
                    ),
                )
            self.synchronize()

        if closure is None:
            return self._optimizer.step()
        return self._optimizer.step(closure)

    def zero_grad(self, *args: Any, **kwargs: Any) -> None:
        """Reset the gradients."""
        self._optimizer.zero_grad(*args, **kwargs)

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Add a parameter group to the wrapped optimizer."""
        self._optimizer.add_param_group(param_group)

    def state_dict(self) -> dict[str, Any]:
        """Return the state of the wrapped optimizer."""
        return self._optimizer.state_dict()

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load the state of the wrapped optimizer."""
        self._optimizer.load_state_dict(state_dict)

    def __getattr__(self, name: str) -> Any:
        if name == "_optimizer":  # It is missing during unpickling, where a lookup would recurse.
            raise AttributeError(name)
        return getattr(self._optimizer, name)

    def __setattr__(self, name: str, value: Any) -> None:
        owner = self._optimizer if name in _FORWARDED else self
        object.__setattr__(owner, name, value)

    def __getstate__(self) -> dict[str, Any]:
        # A learning rate scheduler replaces `step` with a function that is bound to this object.
        return {name: value for name, value in vars(self).items() if name != "step"}

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)

    def _buckets(self) -> Iterator[list[torch.Tensor]]:
        by_type: dict[tuple[torch.device, torch.dtype], list[torch.Tensor]] = {}
        for parameter in parameters_of(self):
            if parameter.requires_grad:
                by_type.setdefault((parameter.device, parameter.dtype), []).append(parameter)

        for parameters in by_type.values():
            bucket: list[torch.Tensor] = []
            filled = 0
            for parameter in parameters:
                if bucket and filled + parameter.nbytes > _BUCKET_BYTES:
                    yield bucket
                    bucket = []
                    filled = 0
                bucket.append(parameter)
                filled += parameter.nbytes
            yield bucket

    def _reduce(self, bucket: list[torch.Tensor]) -> None:
        grads = [
            torch.zeros_like(parameter) if parameter.grad is None else parameter.grad
            for parameter in bucket
        ]
        if not self._sparse_as_dense and any(grad.is_sparse for grad in grads):
            raise UsageError(
                "DistributedOptimizer cannot reduce a sparse gradient",
                hint="pass sparse_as_dense=True to DistributedOptimizer",
            )

        flat = torch.cat([grad.to_dense().reshape(-1) for grad in grads])
        flat, context = self._compression.compress(flat)
        factor = self._predivide_factor
        allreduce_(flat, op=self._op, prescale_factor=1 / factor, postscale_factor=factor)

        parts = self._compression.decompress(flat, context).split([grad.numel() for grad in grads])
        for parameter, grad, part in zip(bucket, grads, parts, strict=True):
            reduced = part.view(grad.shape)
            if grad.is_sparse:
                parameter.grad = reduced.to_sparse(grad.sparse_dim())
            else:
                parameter.grad = grad.copy_(reduced)
