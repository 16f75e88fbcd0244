"""Horovod's ``DistributedOptimizer``."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any

import torch

from reknit._utils.errors import UsageError

from .collectives import Compression, ReduceOp, allreduce_, torch_op
from .process_group import size

_BUCKET_BYTES = 64 * 2**20
# An assignment to one of these attributes changes the wrapped optimizer.
_FORWARDED = frozenset({"defaults", "param_groups", "state"})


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

    def __init__(  # noqa: PLR0917 - The signature is Horovod's.
        self,
        optimizer: torch.optim.Optimizer,
        named_parameters: object = None,  # noqa: ARG002
        compression: Any = Compression.none,
        backward_passes_per_step: int = 1,
        op: ReduceOp = ReduceOp.AVERAGE,
        gradient_predivide_factor: float = 1.0,
        num_groups: int = 0,  # noqa: ARG002
        groups: object = None,  # noqa: ARG002
        sparse_as_dense: bool = False,
    ) -> None:
        # Optimizer.__init__ is not called, because the wrapped optimizer holds all of the base
        # class's attributes.
        torch_op(op)  # This rejects an unsupported operation.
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
        """Set ``backward_passes_per_step``.

        The value is kept for compatibility with Horovod and has no effect.
        """
        if passes < 1:
            raise ValueError(f"backward_passes_per_step must be positive, not {passes}")
        self.backward_passes_per_step = passes

    @torch.no_grad()
    def synchronize(self) -> None:
        """All-reduce the gradients across ranks.

        A parameter without a gradient contributes zeros.
        """
        if size() > 1:
            for bucket in self._buckets():
                self._reduce(bucket)

    @contextlib.contextmanager
    def skip_synchronize(self) -> Iterator[None]:
        """Context manager in which :meth:`step` skips the all-reduce.

        Use it after calling :meth:`synchronize`.
        """
        self._skips_synchronize = True
        try:
            yield
        finally:
            self._skips_synchronize = False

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
        for group in self.param_groups:
            for parameter in group["params"]:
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
        grads = [_gradient_or_zeros(parameter) for parameter in bucket]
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


def _gradient_or_zeros(parameter: torch.Tensor) -> torch.Tensor:
    if parameter.grad is None:
        return torch.zeros_like(parameter)
    return parameter.grad
