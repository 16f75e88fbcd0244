"""Observes a rank's batches, loss and local gradients during a replay, to find where non-finite values originate."""

from __future__ import annotations

import math
from collections.abc import Sequence

import torch
from torch.utils.hooks import RemovableHandle, unserializable_hook

from reknit.worker.process.metrics import recorder
from reknit.worker.state.declared.items import Items, nested_tensors
from reknit.worker.state.tensors.dtensors import is_dtensor

from . import levels
from .rules import Evidence, Level

_MAX_SAMPLES = 1024


def has_non_finite_gradients(items: Items) -> bool:
    """Return whether a gradient that a declared optimizer would apply contains NaN or an infinity on this rank."""
    optimizers = [item for item in items.values.values() if isinstance(item, torch.optim.Optimizer)]
    groups = [
        group
        for optimizer in optimizers
        if items.stand_in(optimizer) is optimizer
        for group in optimizer.param_groups
    ]
    return (
        levels.worst(parameter.grad for group in groups for parameter in group["params"])
        is not Level.FINITE
    )


class OriginTracer:
    """Collects the evidence of one rank.

    Its hooks only read the gradients, and :meth:`close` removes them.

    Attributes:
        evidence: That of the earliest step whose non-finite values can still reach the weights.
    """

    def __init__(self, items: Items) -> None:
        self._items = items
        self._hooks: dict[torch.Tensor, RemovableHandle] = {}
        self._gradient_sums: list[torch.Tensor] = []
        self._start_step()
        self.evidence: Evidence | None = None

    def watch(self) -> None:
        """Observe the logged loss, and the gradients before DDP reduces them.

        FSDP2 does not expose its local ones.
        """

        @unserializable_hook  # type: ignore[untyped-decorator]
        def record(gradient: torch.Tensor | None) -> None:
            if torch.compiler.is_compiling() or (shard := levels.readable_shard(gradient)) is None:
                return
            is_captured = shard.is_cuda and torch.cuda.is_current_stream_capturing()
            if shard.is_floating_point() and not is_captured:
                self._gradient_sums.append(shard.detach().sum(dtype=torch.float32))

        recorder.on_loss = self._record_loss
        for parameter in self._items.parameters():
            is_observable = (
                not is_dtensor(parameter) and levels.readable_shard(parameter) is not None
            )
            if parameter.requires_grad and is_observable and parameter not in self._hooks:
                self._hooks[parameter] = parameter.register_hook(record)

    def record_batch(self, batch: object, samples: Sequence[int]) -> None:
        """Examine one of the batches of the current step."""
        self._samples += samples
        if levels.worst(tensor for _, tensor in nested_tensors(batch, "batch")) is not Level.FINITE:
            self._has_bad_batch = True
            self._bad_samples += samples

    def step_completed(self, step: int, *, is_state_good: bool) -> None:
        """Update :attr:`evidence`.

        It is dropped if a scaler or the script has discarded the non-finite values.
        """
        local_gradients = (
            levels.worst(self._gradient_sums) is not Level.FINITE if self._gradient_sums else None
        )
        is_accumulated = has_non_finite_gradients(self._items)
        # A script may mask the missing values in its batches.
        is_batch_suspect = self._has_bad_batch and (local_gradients is None or not is_state_good)
        if self.evidence is None and (
            local_gradients or is_accumulated or is_batch_suspect or self._has_bad_loss
        ):
            samples = tuple((self._bad_samples or self._samples)[:_MAX_SAMPLES])
            self.evidence = Evidence(
                step, local_gradients, self._has_bad_batch, self._has_bad_loss, samples
            )
        if is_state_good and not is_accumulated and not self._items.has_unreduced_gradients():
            self.evidence = None
        self._start_step()

    def close(self) -> None:
        """Stop observing."""
        recorder.on_loss = None
        while self._hooks:
            self._hooks.popitem()[1].remove()

    def _start_step(self) -> None:
        self._gradient_sums.clear()
        self._samples: list[int] = []
        self._bad_samples: list[int] = []
        self._has_bad_batch = False
        self._has_bad_loss = False

    def _record_loss(self, loss: float) -> None:
        self._has_bad_loss |= not math.isfinite(loss)
