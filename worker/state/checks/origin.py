"""Observes the batches, loss and gradients in a replay, to find the origin of non-finite values."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Sequence

import torch
from torch.utils.hooks import RemovableHandle, unserializable_hook

from reknit.worker.process.metrics import recorder
from reknit.worker.state.items.items import Items, nested_tensors
from reknit.worker.state.tensors.dtensors import is_dtensor

from . import levels
from .rules import OriginEvidence

# Limits the sample indices in the evidence, which all ranks exchange.
_MAX_SAMPLES = 1024


def has_non_finite_gradients(items: Items) -> bool:
    """Return whether a declared optimizer would apply a non-finite gradient on this rank."""
    gradients = []
    for item in items.values.values():
        # An optimizer with a stand-in belongs to a DeepSpeed engine, which manages the gradients.
        if isinstance(item, torch.optim.Optimizer) and items.stand_in(item) is item:
            for group in item.param_groups:
                gradients += [parameter.grad for parameter in group["params"]]
    return not levels.are_finite(gradients)


@dataclasses.dataclass(slots=True)
class _StepObservations:
    """The values that this rank has observed in one step."""

    # One scalar for each local gradient. The list is empty if no gradient could be observed.
    gradient_sums: list[torch.Tensor] = dataclasses.field(default_factory=list)
    # The dataset indices of all batches, and of the non-finite batches. A stream has no indices,
    # so `bad_samples` can be empty despite `has_bad_batch`.
    samples: list[int] = dataclasses.field(default_factory=list)
    bad_samples: list[int] = dataclasses.field(default_factory=list)
    has_bad_batch: bool = False
    has_bad_loss: bool = False


class OriginTracer:
    """Records the step in which this rank first saw the non-finite values that caused a fault.

    After the weights have become non-finite, the job rolls back and repeats the steps, which is
    called a *replay*. DDP's all-reduce spreads NaN to all ranks, so this class examines the values
    before it: the batch, the logged loss and the local gradients. A value is *bad* if it is not
    finite.

    For example, rank 2 reads a corrupt sample in step 41, and the optimizer applies the accumulated
    gradients in step 44. The weights fail the check only then, but :attr:`evidence` names step 41
    and its samples. ``rules.find_origin`` compares the evidence of all ranks.

    For each step, call :meth:`watch` before it runs, :meth:`record_batch` for each batch, and
    :meth:`step_completed` at its end. Finally, :meth:`close` removes the gradient hooks.

    The hooks may run on autograd's threads. They need no lock, because they only append to a list
    that is read after the backward pass.

    Attributes:
        evidence: Describes the earliest step whose bad values can still reach the weights.
    """

    def __init__(self, items: Items) -> None:
        self._items = items
        self._hooks: dict[torch.Tensor, RemovableHandle] = {}
        self._observed = _StepObservations()
        self.evidence: OriginEvidence | None = None

    def watch(self) -> None:
        """Observe the logged loss, and the gradients before DDP reduces them.

        A repeated call adds hooks only to new or unfrozen parameters. FSDP2 does not expose its
        local gradients.
        """

        @unserializable_hook  # type: ignore[untyped-decorator]
        def record(gradient: torch.Tensor | None) -> None:
            if torch.compiler.is_compiling():
                return
            shard = levels.readable_shard(gradient)
            if shard is None:
                return
            # During the capture of a CUDA graph, the sum would be recorded but not computed.
            is_captured = shard.is_cuda and torch.cuda.is_current_stream_capturing()
            if shard.is_floating_point() and not is_captured:
                self._observed.gradient_sums.append(shard.detach().sum(dtype=torch.float32))

        recorder.watch_replayed_losses(self._record_loss)
        for parameter in self._items.parameters():
            if parameter not in self._hooks and _has_observable_gradient(parameter):
                self._hooks[parameter] = parameter.register_hook(record)

    def record_batch(self, batch: object, samples: Sequence[int]) -> None:
        """Examine a batch of the current step. ``samples`` has its dataset indices, if known."""
        self._observed.samples += samples
        if not levels.are_finite(tensor for _, tensor in nested_tensors(batch, "batch")):
            self._observed.has_bad_batch = True
            self._observed.bad_samples += samples

    def step_completed(self, step: int, *, is_state_good: bool) -> None:
        """Update :attr:`evidence`, given whether all ranks have passed the check after ``step``.

        The evidence is dropped once no bad value remains, as when a gradient scaler has skipped
        the optimizer step and the script has cleared the gradients.
        """
        has_bad_accumulation = has_non_finite_gradients(self._items)
        if self.evidence is None:
            self.evidence = self._examine(
                step, is_state_good=is_state_good, has_bad_accumulation=has_bad_accumulation
            )
        looks_finite = is_state_good and not has_bad_accumulation
        # Unreduced gradients may hold a bad value that a later step applies.
        if looks_finite and not self._items.has_unreduced_gradients():
            self.evidence = None
        self._observed = _StepObservations()

    def close(self) -> None:
        """Stop observing."""
        recorder.watch_replayed_losses(None)
        while self._hooks:
            _, handle = self._hooks.popitem()
            handle.remove()

    def _examine(
        self, step: int, *, is_state_good: bool, has_bad_accumulation: bool
    ) -> OriginEvidence | None:
        """Return the evidence of the current step, or None if none of its values is suspect.

        ``has_bad_accumulation`` refers to ``.grad``, which may include the values of earlier steps
        and other ranks. The *local* gradients are those that this rank has computed in this step.
        """
        observed = self._observed
        has_bad_local_gradients = None  # Unknown, unless a hook has run.
        if observed.gradient_sums:
            has_bad_local_gradients = not levels.are_finite(observed.gradient_sums)

        # A batch may use NaN for missing values that the script masks. While the state is good, the
        # local gradients therefore decide instead of the batch, if the hooks have seen any.
        may_be_masked = is_state_good and has_bad_local_gradients is not None
        is_batch_suspect = observed.has_bad_batch and not may_be_masked
        has_bad_results = has_bad_local_gradients or has_bad_accumulation or observed.has_bad_loss
        if not (has_bad_results or is_batch_suspect):
            return None

        samples = observed.bad_samples or observed.samples
        return OriginEvidence(
            step,
            non_finite_gradients=has_bad_local_gradients,
            non_finite_batch=observed.has_bad_batch,
            non_finite_loss=observed.has_bad_loss,
            samples=tuple(samples[:_MAX_SAMPLES]),
        )

    def _record_loss(self, loss: float) -> None:
        if not math.isfinite(loss):
            self._observed.has_bad_loss = True


def _has_observable_gradient(parameter: torch.Tensor) -> bool:
    if not parameter.requires_grad or is_dtensor(parameter):
        return False
    return levels.readable_shard(parameter) is not None
