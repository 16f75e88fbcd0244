"""Combines the values that the micro-batches of a step leave in the buffers of the tracked modules.

Every slot of a step starts from the *committed* buffers. One of four strategies then reduces the
slots' values:

* ``mean``: the mean over all slots, weighted by samples. This suits running statistics.
* ``placed``: for each element, or each row of a large buffer, the mean over the slots that wrote
  it. A statistic is averaged, and an entry of a memory bank keeps the value that was written to it.
* ``first``: the value of slot 0. This suits flags and masks.
* ``merged``: the values of all slots are transferred, and the function from ``ring.merge`` combines
  them.

An average is right for a statistic and wrong for a queue, and only the user knows which one a
buffer is. A ``placed`` buffer with several elements may therefore change only after
``ring.merge(name, "mean")``, unless it belongs to one of torch's own layers.

A non-persistent buffer that the forward pass creates, or whose shape or dtype it changes, is a
cache and is ignored from then on. A persistent buffer must keep its shape.
"""

from __future__ import annotations

import contextlib
import dataclasses
import math
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import torch

from reknit._compat import torch_internals
from reknit._utils.errors import UnsupportedInRingMode, UsageError
from reknit.checkpoint.formats.non_tensor_codec import dtype_name, parse_dtype
from reknit.worker.process.accelerator import Downloads
from reknit.worker.process.global_generators import preserve_rng
from reknit.worker.reduction.flat_layout import TensorSpec
from reknit.worker.ring.replica.tracked import Merge, Tracked

_FP32_SUMMED_DTYPES = (torch.float32, torch.bfloat16, torch.float16)
"""The dtypes that are summed in fp32."""
_FP64_SUMMED_DTYPES = (torch.float64, torch.int64, torch.int32, torch.int16)
"""The dtypes that are summed in fp64."""
_BYTE_DTYPES = (torch.bool, torch.uint8, torch.int8)
"""The dtypes of flags and masks, which are summed in fp32 if they are averaged at all."""
_ROW_WISE_THRESHOLD = 1 << 16
"""For module buffers with more elements than this, updates are counted per row to save memory."""
_MAX_EXACT_INTEGER = 2**50
"""The largest integer for which the fp64 mean of equal values is exact."""
CHANGED_FORM = 4096.0
"""The marker that a micro-batch reports if it changed a buffer's shape or dtype.

It exceeds any real count.
"""


class Cell(NamedTuple):
    """A slice of the flat buffer."""

    section: str  # "f4", "f8" or "raw".
    length: int  # In elements, or in bytes for "raw".


class Form(NamedTuple):
    """The dtype and shape of a tensor."""

    dtype: torch.dtype
    shape: tuple[int, ...]


BufferValues = list[tuple[torch.Tensor | None, torch.Tensor | None]]
"""The values of each module buffer before and after a micro-batch, in host memory.

A value is None if its form differs from that in the layout.
"""
_MERGE_HINT = (
    "if the buffer is a cache, register it with persistent=False; otherwise declare how to combine "
    'its values: ring.merge("{}", "last"), or "sum", "min", "max", or a function; see '
    "docs/how-to/ring-recipes.md"
)
_RESIZED_HINT = (
    "if only the first forward pass resizes the buffer, as in quantization observers, run one "
    "forward pass before ring.steps, with the same input on every worker; if the buffer is a "
    "cache, register it with persistent=False; otherwise allocate its final size at the start"
)


class UndeclaredBufferError(UnsupportedInRingMode):
    """A micro-batch changed a buffer whose values the script has not declared how to combine."""

    def __init__(self, name: str) -> None:
        super().__init__(
            f"the buffer {name} changes in the forward pass, and the script has not declared how "
            "to combine the values of a step's micro-batches",
            hint=f'call ring.merge("{name}", "mean") for a running statistic or a memory bank, or '
            "pass a function for a queue (see docs/how-to/ring-recipes.md)",
        )
        self.name = name


@dataclasses.dataclass(slots=True)
class BufferEntry:
    """A module buffer, its slices of the flat buffer, and the strategy that combines its values."""

    name: str
    module: torch.nn.Module
    attribute: str
    # Whether the buffer was registered with `persistent=False`.
    transient: bool
    # The dtype and shape after a micro-batch.
    form: Form
    # The value from which every slot starts, or None if the forward pass creates it.
    committed: torch.Tensor | None
    # "mean", "placed", "first" or "merged", as described in the module docstring.
    strategy: str
    # The function of the "merged" strategy, and otherwise None.
    merge: Merge | None
    # The parts of the flat buffer that hold it.
    cells: list[Cell]
    # The number of elements or rows whose writers the `placed` strategy counts.
    num_counters: int
    # Whether it is an error if a micro-batch changes the buffer.
    needs_declaration: bool

    @property
    def current(self) -> torch.Tensor | None:
        """The tensor that the module currently holds. The forward pass can replace it."""
        tensor = torch_internals.own_buffers(self.module).get(self.attribute)
        if tensor is None:
            return None
        if tensor.requires_grad or tensor.is_inference():
            return tensor.detach()
        return tensor

    def if_same_form(self, tensor: torch.Tensor | None) -> torch.Tensor | None:
        """Return ``tensor`` if it has this entry's dtype and shape, and None otherwise."""
        if tensor is None or (tensor.dtype, tensor.shape) != self.form:
            return None
        return tensor

    def restore(self) -> None:
        """Reset this module buffer to the value that it had at the start of the step."""
        current = self.current
        previous = self.committed
        if current is not None and previous is not None and _has_same_form(current, previous):
            current.copy_(previous)
        elif not self.transient:
            replacement = None if previous is None else previous.clone()
            torch_internals.own_buffers(self.module)[self.attribute] = replacement

    def view(self, cells: list[torch.Tensor]) -> list[torch.Tensor]:
        """Reshape this module buffer's slices of the flat buffer for its strategy."""
        dtype, shape = self.form
        first, *rest = cells
        if self.strategy == "first":
            first = first.view(dtype).view(shape)
        elif self.strategy == "merged":
            first = first.view(-1, *shape)
        elif dtype.is_complex:
            first = first.view(*shape, 2)
        else:
            first = first.view(shape)
        return [first, *rest]

    @property
    def spec(self) -> TensorSpec:
        """The name, dtype, shape and strategy of this buffer, which must match on all workers."""
        return TensorSpec(self.name, dtype_name(self.form.dtype), self.form.shape, self.strategy)


class ModuleBuffers:
    """The module buffers that are part of the training state.

    Only the training thread uses this object.

    Call ``Tracked.rescan_modules`` before :attr:`outdated` or :meth:`commit`, so that both include
    newly added modules.

    A step starts with :meth:`commit`. Each slot starts with :meth:`restore`, and ends with
    :meth:`download`, :meth:`write` and :meth:`write_merged`. After the all-reduce, :meth:`apply`
    commits the combined values.
    """

    def __init__(self, tracked: Tracked, slots: int) -> None:
        self._tracked = tracked
        self._slots = slots
        self.entries: list[BufferEntry] = []  # In the order of the layout.
        self.version = 0  # Incremented whenever the layout changes.
        self._buffer_counts = (0, 0)
        self.rebuild(initial=True)

    def rebuild(self, *, initial: bool = False, in_step: bool = False) -> None:
        """Rescan the tracked modules for buffers, and record their current shapes and dtypes.

        Args:
            initial: Whether the first step has not started yet.
            in_step: Whether the call follows a micro-batch. The committed values are then kept.

        Raises:
            UnsupportedInRingMode: If a micro-batch changed the shape of a persistent buffer.
        """
        self.version += 1
        self._tracked.rescan_modules()
        before = {entry.name: entry.committed for entry in self.entries}
        seen: set[int] = set()
        self.entries = []
        for place in self._tracked.places():
            tensor = place.tensor
            if place.kind == "parameter" or tensor is None:
                continue
            if id(tensor) in seen or place.name in self._tracked.caches:
                continue
            seen.add(id(tensor))

            transient = place.kind == "transient"
            if transient and not initial and place.name not in before:
                # The forward pass created it and can create it again.
                self._tracked.caches.add(place.name)
                continue

            previous = before.get(place.name)
            committed = previous if in_step else tensor.detach().clone()
            form = _form(tensor)
            if transient and previous is not None and _form(previous) != form:
                # It may have grown on this worker only. The next slot reports that to all workers.
                committed = previous
                form = _form(previous)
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
        merge = self._tracked.merge_of(name)
        strategy = _choose_strategy(module, form, transient=transient, merge=merge)
        cells, num_counters = _compute_slice_sizes(form, strategy, self._slots)
        is_ambiguous = self._slots > 1 and math.prod(form.shape) > 1
        is_declared = _is_torch_layer(module) or self._tracked.declares(name)
        return BufferEntry(
            name=name,
            module=module,
            attribute=attribute,
            transient=transient,
            form=form,
            committed=committed,
            strategy=strategy,
            merge=merge,
            cells=cells,
            num_counters=num_counters,
            needs_declaration=is_ambiguous and not is_declared,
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
        return any(entry.if_same_form(entry.current) is None for entry in persistent)

    def commit(self) -> None:
        """Make the module buffers' current values those that every micro-batch starts from."""
        fitting = [entry.if_same_form(entry.current) for entry in self.entries]
        has_misfit = any(current is None for current in fitting)
        may_be_outdated = has_misfit or self._buffer_counts != self._count_buffers_and_caches()
        if may_be_outdated and self.outdated:
            self.rebuild()
            return

        for entry, current in zip(self.entries, fitting, strict=True):
            if current is not None:
                entry.committed = current.clone()

    def restore(self) -> None:
        """Reset all module buffers to the values that they had at the start of the step."""
        for entry in self.entries:
            entry.restore()

    def download(self, downloads: Downloads) -> BufferValues:
        """Start to copy the module buffers to the host after a micro-batch.

        See :meth:`Downloads.snapshot`.
        """
        before = [entry.if_same_form(entry.committed) for entry in self.entries]
        for number, tensor in enumerate(before):
            if tensor is not None:
                before[number] = downloads.start(tensor)

        after = [entry.if_same_form(entry.current) for entry in self.entries]
        copies = iter(downloads.snapshot([tensor for tensor in after if tensor is not None]))
        for number, tensor in enumerate(after):
            if tensor is not None:
                after[number] = next(copies)
        return list(zip(before, after, strict=True))

    def write(self, values: BufferValues, views: Sequence[Sequence[torch.Tensor]]) -> list[float]:
        """Copy the module buffers into the flat buffer after a micro-batch, without weighting them.

        Args:
            values: The result of :meth:`download`.
            views: For each module buffer, its slices of the flat buffer.

        Returns:
            For each module buffer, 0 if the micro-batch left it unchanged, 1 if it changed its
            value, or ``CHANGED_FORM`` if it changed its shape or dtype.
        """
        counts = []
        for entry, (previous, current), cells in zip(self.entries, values, views, strict=True):
            if current is None:
                counts.append(CHANGED_FORM)
                for cell in cells:
                    cell.zero_()
                continue

            changed = previous is None or not torch.equal(current, previous)
            counts.append(float(changed))
            if entry.strategy == "placed":
                if changed and entry.needs_declaration:
                    raise UndeclaredBufferError(entry.name)
                _write_placed(entry, previous, current, cells, changed=changed)
            elif entry.strategy != "merged":
                cells[0].copy_(as_real(current))
        return counts

    def write_merged(
        self, values: BufferValues, views: Sequence[Sequence[torch.Tensor]], slot: int
    ) -> None:
        """Copy the module buffers that have a ``ring.merge`` function into the flat buffer."""
        for entry, (_, current), cells in zip(self.entries, values, views, strict=True):
            if entry.strategy == "merged" and current is not None:
                cells[0].zero_()
                cells[0][slot].copy_(as_real(current))

    def apply(
        self,
        views: Sequence[Sequence[torch.Tensor]],
        counts: Sequence[float],
        used_slots: int,
        weight: float,
    ) -> None:
        """Set the module buffers to their combined values after the all-reduce.

        Args:
            views: For each module buffer, its slices of the all-reduce result, in pageable memory.
            counts: For each module buffer, the sum over all micro-batches of what :meth:`write`
                returned.
            used_slots: The number of micro-batches that contained samples.
            weight: The total weight of the micro-batches.
        """
        for entry, cells, count in zip(self.entries, views, counts, strict=True):
            if count >= CHANGED_FORM:
                entry.restore()
                self._tracked.caches.add(entry.name)
            elif count:
                _assign(entry, _combine(entry, cells, used_slots, weight))
            else:
                # An unchanged buffer is not averaged, because the mean of equal values can round.
                entry.restore()

        if any(entry.name in self._tracked.caches for entry in self.entries):
            self.rebuild()
        else:
            self.commit()


def as_real(tensor: torch.Tensor) -> torch.Tensor:
    """Return a real-valued view of a tensor.

    A complex tensor gets an additional dimension of size 2.
    """
    return torch.view_as_real(tensor.resolve_conj()) if tensor.is_complex() else tensor


@contextlib.contextmanager
def preserve_buffers_and_rng(tracked: Tracked) -> Iterator[None]:
    """Restore the module buffers and the global random generators at the end of the block."""
    places = [
        (place, place.tensor)
        for place in tracked.places()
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


def _is_torch_layer(module: torch.nn.Module) -> bool:
    """Return whether the module is a layer of torch, such as spectral norm, and no container."""
    origin = type(module).__module__
    containers = {torch.nn.Module.__module__, torch.nn.Sequential.__module__}
    return origin.startswith("torch.") and origin not in containers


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


def _assign(entry: BufferEntry, value: torch.Tensor) -> None:
    """Copy a value into a module buffer, which is allocated first if necessary."""
    current = entry.if_same_form(entry.current)
    if current is None:
        device = next(entry.module.parameters(), value).device
        current = torch.empty(entry.form.shape, dtype=entry.form.dtype, device=device)
        torch_internals.own_buffers(entry.module)[entry.attribute] = current
    # Pageable memory is read before this returns.
    as_real(current).copy_(value, non_blocking=value.is_cpu)


def _choose_strategy(
    module: torch.nn.Module, form: Form, *, transient: bool, merge: Merge | None
) -> str:
    """Return the strategy that combines a buffer's values.

    A merge function takes precedence. Buffers of normalization layers and non-persistent buffers
    are treated as a whole: floats are averaged, and counters are taken from slot 0. Large masks and
    dtypes that cannot be summed are also taken from slot 0.
    """
    dtype, shape = form
    if merge is not None:
        return "merged"
    if dtype.is_complex:
        return "mean"
    if dtype not in (*_FP32_SUMMED_DTYPES, *_FP64_SUMMED_DTYPES, *_BYTE_DTYPES):
        return "first"
    if torch_internals.is_norm_layer(module) or transient:
        return "mean" if dtype.is_floating_point else "first"
    if dtype in _BYTE_DTYPES and math.prod(shape) > _ROW_WISE_THRESHOLD:
        return "first"
    return "placed"


def _compute_slice_sizes(form: Form, strategy: str, slots: int) -> tuple[list[Cell], int]:
    """Return a module buffer's slices of the flat buffer, and its number of update counters."""
    dtype, shape = form
    count = math.prod(shape)
    if strategy == "first":
        return [Cell("raw", count * dtype.itemsize)], 0

    section = "f8" if dtype in (*_FP64_SUMMED_DTYPES, torch.complex128) else "f4"
    if strategy == "merged":
        return [Cell(section, slots * count)], 0
    if strategy == "mean":
        length = 2 * count if dtype.is_complex else count
        return [Cell(section, length)], 0
    num_counters = shape[0] if count > _ROW_WISE_THRESHOLD else count
    return [Cell(section, count), Cell(section, num_counters)], num_counters


def _counter_shape(entry: BufferEntry) -> tuple[int, ...]:
    """Return the shape in which a buffer's update counters broadcast against its values."""
    shape = entry.form.shape
    if entry.num_counters == math.prod(shape):
        return shape
    return (entry.num_counters,) + (1,) * (len(shape) - 1)


def _has_inexact_integers(tensor: torch.Tensor) -> bool:
    if tensor.dtype != torch.int64 or not tensor.numel():
        return False
    return int(tensor.abs().max()) > _MAX_EXACT_INTEGER


def _write_placed(
    entry: BufferEntry,
    previous: torch.Tensor | None,
    current: torch.Tensor,
    cells: Sequence[torch.Tensor],
    *,
    changed: bool,
) -> None:
    """Write the elements or rows that a slot has changed, with a count of 1 for each.

    Everything else is zero, so the summed values divided by the summed counts are the mean over the
    slots that wrote them.
    """
    total, writers = cells
    if not changed:
        total.zero_()
        writers.zero_()
        return
    if _has_inexact_integers(current):
        raise UnsupportedInRingMode(
            f"{entry.name} contains integers of more than 50 bits, which cannot be averaged over "
            "the micro-batches",
            hint=_MERGE_HINT.format(entry.name),
        )

    written = torch.ones_like(current, dtype=torch.bool)
    if previous is not None:
        written = current != previous
        if bool(previous.any()) and bool((written | (current == 0)).all()):
            # Every nonzero element changed, so this is a statistic with some zeros.
            written = torch.ones_like(written)
    if entry.num_counters != current.numel():
        written = written.reshape(entry.num_counters, -1).any(1).view(_counter_shape(entry))
    total.copy_(torch.where(written, current, torch.zeros_like(current)))
    writers.copy_(written.reshape(-1))


def _combine(
    entry: BufferEntry, cells: Sequence[torch.Tensor], used_slots: int, weight: float
) -> torch.Tensor:
    """Return a module buffer's new value, combined from all micro-batches of the step."""
    if entry.strategy == "mean":
        return cells[0] / weight
    if entry.strategy == "first":
        return cells[0]

    dtype = entry.form.dtype
    previous = entry.if_same_form(entry.committed)
    if previous is not None:
        previous = previous.to("cpu")
    if entry.strategy == "merged":
        values = [value.to(dtype, copy=True) for value in cells[0][:used_slots]]
        return _call_merge(entry, previous, values)

    total, writers = cells
    divisors = writers.view(_counter_shape(entry))
    combined = total / divisors.clamp(min=1e-30)
    if not dtype.is_floating_point:
        combined = combined.round()
    if previous is None:
        return combined
    return torch.where(divisors > 0, combined.to(dtype), previous)


def _call_merge(
    entry: BufferEntry, previous: torch.Tensor | None, values: list[torch.Tensor]
) -> torch.Tensor:
    assert entry.merge is not None
    value = entry.merge(previous, values)
    if not hasattr(value, "shape") or tuple(value.shape) != entry.form.shape:
        raise UsageError(
            f"the function passed to ring.merge for {entry.name} returned an invalid value",
            hint=(
                "the function receives the previous value and a list of the micro-batches' "
                f"values, and must return a tensor of shape {entry.form.shape}"
            ),
        )
    return value
