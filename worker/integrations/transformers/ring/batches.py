"""Gives a Trainer the counts of all micro-batches in a step, although a worker loads only some."""

from __future__ import annotations

import copy
import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from accelerate.utils import send_to_device

from reknit.checkpoint.codec import dtype_name, parse_dtype
from reknit.worker.device.inventory import HOST
from reknit.worker.integrations.transformers import _compat
from reknit.worker.trainer.driver import Decisions, unsupported
from reknit.worker.trainer.trainer_loop import TrainerLoop


class _Counts(NamedTuple):
    """What the Trainer's loop needs to know about a micro-batch."""

    items: tuple[int, str] | None  # Its part of `num_items_in_batch`, and the dtype of that.
    operations: float
    tokens: int


class _Placeholder(dict[str, Any]):
    """The Trainer's loop receives this instead of a micro-batch."""

    def __init__(self, counts: _Counts) -> None:
        self.counts = counts


class KnownLoss:
    """Acts as a loss on a device, which the Trainer's loop can test for NaN without a wait."""

    def __init__(self, value: float, device: torch.device) -> None:
        self.value = value
        self.tensor = torch.full((), value, device=device)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.tensor, name)

    @classmethod
    def __torch_function__(
        cls, function: Callable[..., Any], _types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        if function in (torch.isnan, torch.isinf):
            return function(torch.tensor(args[0].value, device=HOST))
        tensors = (each.tensor if isinstance(each, cls) else each for each in args)
        return function(*tensors, **kwargs or {})


class StepBatches:
    """Replaces ``get_batch_samples``, and the two methods that count each micro-batch.

    Args:
        can_divide: Whether the Trainer counts the micro-batches independently.

    Attributes:
        slots: The slots of the latest step that have samples.
    """

    def __init__(
        self, trainer: Any, loop: TrainerLoop, decisions: Decisions, *, can_divide: bool
    ) -> None:
        self.slots: list[int] = []
        self._trainer = trainer
        self._loop = loop
        self._decisions = decisions
        self._transformed: dict[int, Any] = {}  # What the script's own method has returned.
        self._can_divide = can_divide
        self._operations_per_element = 0  # In the current step, once it is known.

    def load(self, original: Callable[..., Any], device: torch.device) -> tuple[list[Any], Any]:
        """Start the next step, and return what ``original``, the Trainer's method, would."""
        used = self._loop.load_step()
        self._operations_per_element = 0
        if self._can_divide and self._loop.data.is_divisible:
            return self._exchange_counts(used, functools.partial(self._count, original))

        loaded = [self._loop.data.fetch(self._trainer.state.global_step, n) for n in range(used)]
        self.slots = [slot for slot, fetched in enumerate(loaded) if fetched.size]
        self._loop.data.start(self._trainer.state.global_step)
        copies = copy.deepcopy([loaded[slot].batch for slot in self.slots])
        with self._decisions.local():
            batches, items = original(iter(copies), len(copies), device)
        if len(batches) != len(copies):
            raise unsupported("a get_batch_samples that changes the number of micro-batches")
        self._transformed = dict(zip(self.slots, batches, strict=True))
        return send_to_device(batches, device), items

    def inputs(self, slot: int, loaded: Any) -> Any:
        """Return a copy for the script, because an audit or a recovery may need the original."""
        batch = self._transformed.get(slot, loaded)
        return send_to_device(copy.deepcopy(batch), self._trainer.args.device)

    def _exchange_counts(
        self, used: int, count: Callable[[Any], _Counts]
    ) -> tuple[list[Any], torch.Tensor | None]:
        parts = self._loop.share_slots(used, count)
        self.slots = [slot for slot, part in enumerate(parts) if part is not None]
        counts = [_Counts(*parts[slot]) for slot in self.slots]
        items = [each.items for each in counts if each.items is not None]
        total = None
        if items and len(items) == len(counts):
            dtype, device = parse_dtype(items[0][1]), self._trainer.args.device
            total = torch.full((), sum(number for number, _ in items), dtype=dtype, device=device)
        return [_Placeholder(each) for each in counts], total

    def _count(self, original: Callable[..., Any], batch: Any) -> _Counts:
        trainer = self._trainer
        with self._decisions.local():
            _, items = original(iter([batch]), 1, HOST)  # This needs no wait for the device.
            operations = self._count_operations(batch)
            tokens = _compat.count_input_tokens(trainer, batch)
        if items is None:
            return _Counts(None, operations, tokens)
        items = torch.as_tensor(items)
        return _Counts((int(items), dtype_name(items.dtype)), operations, tokens)

    def _count_operations(self, batch: Any) -> float:
        """Call the Trainer's own formula only once per step, because it walks all modules."""
        trainer = self._trainer
        elements = _compat.counted_elements(trainer, batch)
        if not elements:
            return float(trainer.floating_point_ops(batch))
        if not self._operations_per_element:
            self._operations_per_element = trainer.floating_point_ops(batch) // elements
        return float(elements * self._operations_per_element)


def count_operations(original: Callable[..., Any], inputs: Any) -> Any:
    """Wrap ``floating_point_ops``."""
    return inputs.counts.operations if isinstance(inputs, _Placeholder) else original(inputs)


def count_tokens(trainer: Any, original: Callable[..., None], inputs: Any) -> None:
    """Wrap the method that updates ``num_input_tokens_seen``."""
    if isinstance(inputs, _Placeholder):
        trainer.state.num_input_tokens_seen += inputs.counts.tokens
    else:
        original(inputs)
