"""Combines the values that the micro-batches of a step leave in the buffers of the tracked modules.

A *slot* is one micro-batch of a step. Every slot starts from the *committed* buffers, which are
their values at the start of the step. For example, if a worker computes slots 0 and 1, BatchNorm's
``running_mean`` is reset between them. Slot 1 thus gives the same result as on a worker that has
not computed slot 0. One of the `buffer_strategies` then combines the values of all slots.

A buffer's *form* is its dtype and shape, and the *layout* lists the reduced buffers with their
forms. A *transient* (non-persistent) buffer that the forward pass creates, or whose form it
changes, is a cache and is ignored from then on. A persistent buffer must keep its shape, unless it
was empty.
"""

from __future__ import annotations

import contextlib
import dataclasses
import enum
from collections.abc import Iterator, Sequence
from typing import Literal, TypeGuard

import torch

from reknit._compat import torch_internals
from reknit._utils.errors import UnsupportedInRingMode
from reknit.checkpoint.codec import dtype_name, parse_dtype
from reknit.worker.process.accelerator import Downloads, common_device
from reknit.worker.process.global_generators import preserve_rng
from reknit.worker.reduction.flat_layout import TensorSpec
from reknit.worker.ring.replica.tracked import Tracked

from .buffer_strategies import Form, Reduced, Strategy, as_real, choose_strategy

RebuildTime = Literal["before_training", "between_steps", "after_slot"]
BufferValues = list[tuple[torch.Tensor | None, torch.Tensor | None]]
"""The values of each module buffer before and after a micro-batch, in host memory.

A value is None if the layout cannot hold it, because it is absent or has a different form.
"""
_RESIZED_HINT = (
    "if only the first forward pass resizes the buffer, as in quantization observers, run one "
    "forward pass before ring.steps, with the same input on every worker; if the buffer is a "
    "cache, register it with persistent=False; otherwise allocate its final size at the start"
)


@dataclasses.dataclass(slots=True)
class BufferEntry:
    """A module buffer, its committed value, and the strategy that combines its values."""

    name: str
    module: torch.nn.Module
    attribute: str
    # Whether the buffer was registered with `persistent=False`.
    transient: bool
    # The dtype and shape after a micro-batch.
    form: Form
    # The value from which every slot starts, or None if the forward pass creates it.
    committed: torch.Tensor | None
    strategy: Strategy

    @property
    def current(self) -> torch.Tensor | None:
        """The tensor that the module currently holds. The forward pass can replace it."""
        tensor = torch_internals.own_buffers(self.module).get(self.attribute)
        if tensor is None:
            return None
        if tensor.requires_grad or tensor.is_inference():
            return tensor.detach()
        return tensor

    def matches_layout(self, tensor: torch.Tensor | None) -> TypeGuard[torch.Tensor]:
        """Return whether ``tensor`` exists and has this entry's form."""
        return tensor is not None and (tensor.dtype, tensor.shape) == self.form

    def restore(self) -> None:
        """Reset this module buffer to the value that it had at the start of the step.

        A transient buffer with a new form is left unchanged, because it is about to become a cache.
        """
        current = self.current
        previous = self.committed
        if current is not None and previous is not None and _has_same_form(current, previous):
            current.copy_(previous)
        elif not self.transient:
            replacement = None if previous is None else previous.clone()
            torch_internals.own_buffers(self.module)[self.attribute] = replacement

    @property
    def spec(self) -> TensorSpec:
        """The name, dtype, shape and strategy of this buffer, which must match on all workers."""
        return TensorSpec(
            self.name, dtype_name(self.form.dtype), self.form.shape, self.strategy.role
        )


class _Change(enum.Enum):
    """What the forward pass has changed in a buffer."""

    NONE = enum.auto()
    VALUE = enum.auto()
    FORM = enum.auto()  # This includes the removal of the buffer.


class _ChangeCode:
    """Encodes a `_Change` as a count, because the all-reduce can only sum the slots' reports.

    `NONE` counts 0, `VALUE` counts 1, and `FORM` counts more than the number of slots. With three
    slots, the sum 1 + 0 + 1 therefore decodes to `VALUE`, and 1 + 4096 + 0 decodes to `FORM`.
    """

    # Any count above the number of slots would work. This minimum is part of the wire format.
    _MIN_FORM_COUNT = 4096

    def __init__(self, slots: int) -> None:
        self._form_count = float(max(self._MIN_FORM_COUNT, slots + 1))

    def encode(self, change: _Change) -> float:
        """Return the count for one slot."""
        if change is _Change.FORM:
            return self._form_count
        return 1.0 if change is _Change.VALUE else 0.0

    def decode(self, total: float) -> _Change:
        """Return the largest change in any slot, given the sum of their counts."""
        if total >= self._form_count:
            return _Change.FORM
        return _Change.VALUE if total else _Change.NONE


class ModuleBuffers:
    """The module buffers that are part of the training state.

    Only the training thread uses this object.

    Call ``Tracked.rescan_modules`` before :attr:`outdated` or :meth:`commit`, so that both include
    newly added modules.

    A step starts with :meth:`commit`. Each slot starts with :meth:`restore`, and ends with
    :meth:`download`, :meth:`write` and :meth:`write_merged`. After the all-reduce, :meth:`apply`
    commits the combined values.

    If a slot leaves the layout :attr:`outdated`, call ``rebuild("after_slot")`` before
    :meth:`download`. Only transient buffers can then differ from the layout.
    """

    def __init__(self, tracked: Tracked, slots: int) -> None:
        self._tracked = tracked
        self._slots = slots
        self._change_code = _ChangeCode(slots)
        self.entries: list[BufferEntry] = []  # In the order of the layout.
        self.version = 0  # Incremented whenever the layout changes.
        self._buffer_counts = (0, 0)
        self.rebuild("before_training")

    def rebuild(self, moment: RebuildTime) -> None:
        """Rescan the tracked modules for buffers, and record their current shapes and dtypes.

        The first matching row determines what happens to a buffer:

            buffer                     moment               form      committed value
            transient, new             not before_training  (moves to ``Tracked.caches``)
            transient, of a new form   any                  previous  previous
            any                        after_slot           current   previous, or None if new
            any                        otherwise            current   current

        Raises:
            UnsupportedInRingMode: If a micro-batch changed the shape of a persistent buffer.
        """
        self.version += 1
        self._tracked.rescan_modules()
        before = {entry.name: entry.committed for entry in self.entries}
        seen: set[int] = set()
        self.entries = []
        for place in self._tracked.tensor_locations():
            tensor = place.tensor
            if place.kind == "parameter" or tensor is None:
                continue
            if id(tensor) in seen or place.name in self._tracked.caches:
                continue
            seen.add(id(tensor))

            transient = place.kind == "transient"
            if transient and moment != "before_training" and place.name not in before:
                # The forward pass created it and can create it again.
                self._tracked.mark_as_cache(place.name)
                continue

            form, committed = _form_and_committed(
                tensor, before.get(place.name), moment, transient=transient
            )
            _check_shape_is_unchanged(place.name, committed, form)
            self.entries.append(
                self._make_entry(place.name, place.module, place.attribute, form, committed)
            )
        self._buffer_counts = self._count_buffers_and_caches()

    def _count_buffers_and_caches(self) -> tuple[int, int]:
        return self._tracked.buffer_count(), len(self._tracked.caches)

    def adopt(self, specs: Sequence[TensorSpec]) -> None:
        """Switch to the set and order of module buffers that an all-reduce result contains.

        Raises:
            StateError: If a buffer does not belong to any tracked module.
        """
        before = {entry.name: entry.committed for entry in self.entries}
        self.entries = []
        self.version += 1
        self._tracked.rescan_modules()
        for spec in specs:
            module, attribute = self._tracked.owner(spec.name)
            form = Form(parse_dtype(spec.dtype), spec.shape)
            self.entries.append(
                self._make_entry(spec.name, module, attribute, form, before.get(spec.name))
            )
        self._buffer_counts = self._count_buffers_and_caches()

    def _make_entry(
        self,
        name: str,
        module: torch.nn.Module,
        attribute: str,
        form: Form,
        committed: torch.Tensor | None,
    ) -> BufferEntry:
        transient = not torch_internals.is_persistent(module, attribute)
        strategy = choose_strategy(
            self._tracked, name, module, form, transient=transient, slots=self._slots
        )
        return BufferEntry(
            name=name,
            module=module,
            attribute=attribute,
            transient=transient,
            form=form,
            committed=committed,
            strategy=strategy,
        )

    @property
    def committed(self) -> list[tuple[str, torch.Tensor]]:
        """The name of each module buffer and its value at the start of the step."""
        return [
            (entry.name, entry.committed) for entry in self.entries if entry.committed is not None
        ]

    @property
    def outdated(self) -> bool:
        """Whether buffers were added or removed, or changed their form, since the last rebuild."""
        if self._buffer_counts != self._count_buffers_and_caches():
            return True
        persistent = (entry for entry in self.entries if not entry.transient)
        return not all(entry.matches_layout(entry.current) for entry in persistent)

    def commit(self) -> None:
        """Make the module buffers' current values those that every micro-batch starts from.

        If the layout is :attr:`outdated`, this calls :meth:`rebuild`, which can add to
        ``Tracked.caches``.
        """
        # This evaluates `outdated` in the same pass as the values, because it runs in every step.
        is_outdated = self._buffer_counts != self._count_buffers_and_caches()
        values = []
        for entry in self.entries:
            current = entry.current
            if entry.matches_layout(current):
                values.append((entry, current))
            elif not entry.transient:
                is_outdated = True

        if is_outdated:
            self.rebuild("between_steps")
            return
        for entry, value in values:
            entry.committed = value.clone()

    def restore(self) -> None:
        """Reset all module buffers to the values that they had at the start of the step."""
        for entry in self.entries:
            entry.restore()

    def download(self, downloads: Downloads) -> BufferValues:
        """Start to copy the module buffers to the host after a micro-batch.

        See :meth:`Downloads.snapshot`.
        """
        before: list[torch.Tensor | None] = []
        after: list[torch.Tensor | None] = []
        for entry in self.entries:
            committed = entry.committed
            current = entry.current
            before.append(downloads.start(committed) if entry.matches_layout(committed) else None)
            after.append(current if entry.matches_layout(current) else None)

        copies = iter(downloads.snapshot([tensor for tensor in after if tensor is not None]))
        for number, tensor in enumerate(after):
            if tensor is not None:
                after[number] = next(copies)
        return list(zip(before, after, strict=True))

    def write(self, values: BufferValues, views: Sequence[Sequence[torch.Tensor]]) -> list[float]:
        """Copy the module buffers of a slot into the flat buffer, where the caller weights them.

        Args:
            values: The result of :meth:`download`.
            views: For each module buffer, its slices of the flat buffer.

        Returns:
            For each module buffer, a count that encodes its change. See `_ChangeCode`.
        """
        counts = []
        for entry, (previous, current), slices in zip(self.entries, values, views, strict=True):
            if current is None:
                counts.append(self._change_code.encode(_Change.FORM))
                for view in slices:
                    view.zero_()
                continue

            changed = previous is None or not torch.equal(current, previous)
            counts.append(self._change_code.encode(_Change.VALUE if changed else _Change.NONE))
            entry.strategy.write(slices, current, previous, changed)
        return counts

    def write_merged(
        self, values: BufferValues, views: Sequence[Sequence[torch.Tensor]], slot: int
    ) -> None:
        """Copy the module buffers that have a ``ring.merge`` function into the flat buffer.

        These functions need unweighted values, so call this after weighting those of :meth:`write`.
        """
        for entry, (_, current), slices in zip(self.entries, values, views, strict=True):
            if current is not None:
                entry.strategy.write_unweighted(slices, current, slot)

    def apply(
        self,
        views: Sequence[Sequence[torch.Tensor]],
        counts: Sequence[float],
        used_slots: int,
        weight: float,
    ) -> None:
        """Set the module buffers to their combined values after the all-reduce, and commit them.

        A transient buffer whose form has changed in any slot is added to ``Tracked.caches``, and
        the layout is rebuilt without it.

        Args:
            views: For each module buffer, its slices of the all-reduce result, in pageable memory.
            counts: For each module buffer, the sum over all micro-batches of what :meth:`write`
                returned.
            used_slots: The number of micro-batches that contained samples.
            weight: The total weight of the micro-batches.
        """
        for entry, slices, count in zip(self.entries, views, counts, strict=True):
            change = self._change_code.decode(count)
            if change is _Change.FORM:
                entry.restore()
                self._tracked.mark_as_cache(entry.name)
            elif change is _Change.VALUE:
                previous = entry.committed if entry.matches_layout(entry.committed) else None
                reduced = Reduced(slices, previous, used_slots, weight)
                _assign(entry, entry.strategy.combine(reduced), self._tracked)
            else:
                # An unchanged buffer is not averaged, because the mean of equal values can round.
                entry.restore()

        if any(entry.name in self._tracked.caches for entry in self.entries):
            self.rebuild("between_steps")
        else:
            self.commit()


@contextlib.contextmanager
def preserve_buffers_and_rng(tracked: Tracked) -> Iterator[None]:
    """Restore the module buffers and the global random generators at the end of the block."""
    places = [
        (place, place.tensor)
        for place in tracked.tensor_locations()
        if place.kind != "parameter" and place.tensor is not None
    ]
    values = {id(tensor): tensor.detach().clone() for _, tensor in places}
    try:
        with preserve_rng():
            yield
    finally:
        with torch.no_grad():
            for place, tensor in places:
                tensor.copy_(values[id(tensor)])
                # The forward pass may have assigned another tensor to the attribute.
                torch_internals.own_buffers(place.module)[place.attribute] = tensor


def _form_and_committed(
    tensor: torch.Tensor, previous: torch.Tensor | None, moment: RebuildTime, *, transient: bool
) -> tuple[Form, torch.Tensor | None]:
    """Return a buffer's form and committed value in a new layout."""
    form = _form(tensor)
    if transient and previous is not None and _form(previous) != form:
        # For example, a table of position embeddings has grown for a long input on this worker
        # only. All workers need the same layout, so the old form is kept. The next slot then
        # reports `_Change.FORM`, and all workers mark the buffer as a cache in the same step.
        return _form(previous), previous
    if moment == "after_slot":
        return form, previous
    return form, tensor.detach().clone()


def _form(tensor: torch.Tensor) -> Form:
    return Form(tensor.dtype, tuple(tensor.shape))


def _has_same_form(left: torch.Tensor, right: torch.Tensor) -> bool:
    return left.dtype is right.dtype and left.is_same_size(right)


def _check_shape_is_unchanged(name: str, committed: torch.Tensor | None, form: Form) -> None:
    if committed is None or not committed.numel():
        return
    if form.shape != tuple(committed.shape):
        raise UnsupportedInRingMode(
            f"{name} changes its shape in the forward pass from {tuple(committed.shape)} to "
            f"{form.shape}, so its values from different micro-batches cannot be combined",
            hint=_RESIZED_HINT,
        )


def _device_for(entry: BufferEntry, tracked: Tracked) -> torch.device:
    """Return the device of a buffer that only the forward pass of another worker has created."""
    for tensor in (*entry.module.parameters(), entry.current):
        if tensor is not None:
            return tensor.device
    return common_device(parameter for _, parameter in tracked.parameters())


def _assign(entry: BufferEntry, value: torch.Tensor, tracked: Tracked) -> None:
    """Copy a value into a module buffer, which is allocated first if necessary."""
    current = entry.current
    if current is None or not entry.matches_layout(current):
        device = _device_for(entry, tracked)
        current = torch.empty(entry.form.shape, dtype=entry.form.dtype, device=device)
        torch_internals.own_buffers(entry.module)[entry.attribute] = current
    # Pageable memory is read before this returns.
    as_real(current).copy_(value, non_blocking=value.is_cpu)
