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

import torch

from reknit._compat import torch_internals
from reknit._utils.errors import UnsupportedInRingMode, UsageError
from reknit.checkpoint.formats.non_tensor_codec import dtype_name, parse_dtype
from reknit.worker.process.accelerator import Downloads
from reknit.worker.process.global_generators import preserve_rng
from reknit.worker.reduction.flat_layout import TensorSpec
from reknit.worker.ring.replica.tracked import Merge, Tracked

_FLOATS = (torch.float32, torch.bfloat16, torch.float16)
_DOUBLES = (torch.float64, torch.int64, torch.int32, torch.int16)
_SMALL = (torch.bool, torch.uint8, torch.int8)
_ROW_WISE_THRESHOLD = 1 << 16
"""For module buffers with more elements than this, updates are counted per row to save memory."""
_MAX_EXACT_INTEGER = 2**50
"""The largest integer for which the fp64 mean of equal values is exact."""
CHANGED_FORM = 4096.0
"""The marker that a micro-batch reports if it changed a buffer's shape or dtype.

It exceeds any real count.
"""

Cell = tuple[str, int]
"""A slice of the flat buffer, as the name of its dtype and its length (in elements, or in bytes for
``raw``).
"""
Form = tuple[torch.dtype, tuple[int, ...]]
BufferValues = list[tuple[torch.Tensor | None, torch.Tensor | None]]
"""The values of each module buffer before and after a micro-batch, in host memory.

None is a different form.
"""
_HINT = (
    "if the buffer is a cache, register it with persistent=False; otherwise declare how to combine its values: "
    'ring.merge("{}", "last"), '
    'or "sum", "min", "max", or a function; see docs/how-to/ring-recipes.md'
)


class UndeclaredBufferError(UnsupportedInRingMode):
    """A micro-batch changed a buffer, and the script has not declared how to combine the micro-batches' values."""

    def __init__(self, name: str) -> None:
        super().__init__(
            f"the buffer {name} changes in the forward pass, and the script has not declared how "
            "to combine the values of a step's micro-batches",
            hint=f'call ring.merge("{name}", "mean") for a running statistic or a memory bank, or pass a function '
            "for a queue (see docs/how-to/ring-recipes.md)",
        )
        self.name = name


@dataclasses.dataclass(slots=True)
class BufferEntry:
    """Describes a module buffer, where it is stored in the flat all-reduce buffer, and how its values are combined."""

    name: str
    module: torch.nn.Module
    attribute: str
    transient: bool
    form: Form  # The dtype and shape after a micro-batch.
    # The value from which every slot starts, or None if the forward pass creates it.
    committed: torch.Tensor | None
    how: str
    merge: Merge | None
    cells: list[Cell]  # The parts of the flat buffer that hold it.
    units: int  # The number of elements or rows whose writers the `placed` strategy counts.
    needs_declaration: bool  # Whether it is an error if a micro-batch changes the buffer.

    @property
    def current(self) -> torch.Tensor | None:
        """The tensor that the module currently holds for this buffer, which the forward pass may have replaced."""
        tensor = torch_internals.own_buffers(self.module).get(self.attribute)
        return (
            tensor.detach()
            if tensor is not None and (tensor.requires_grad or tensor.is_inference())
            else tensor
        )

    def restore(self) -> None:
        """Reset this module buffer to the value that it had at the start of the step."""
        current = self.current
        previous = self.committed
        if (
            current is not None
            and previous is not None
            and current.dtype is previous.dtype
            and current.is_same_size(previous)
        ):
            current.copy_(previous)
        elif not self.transient:
            torch_internals.own_buffers(self.module)[self.attribute] = (
                None if previous is None else previous.clone()
            )

    def view(self, cells: list[torch.Tensor]) -> list[torch.Tensor]:
        """Return views of this module buffer's slices of the flat all-reduce buffer, reshaped for the buffer."""
        dtype, shape = self.form
        first, *rest = cells
        if self.how == "first":
            first = first.view(dtype).view(shape)
        elif self.how == "merged":
            first = first.view(-1, *shape)
        else:
            first = first.view(*shape, 2) if dtype.is_complex else first.view(shape)
        return [first, *rest]

    @property
    def item(self) -> TensorSpec:
        """The name, dtype, shape and reduction strategy of this module buffer, which must match on all workers."""
        return TensorSpec(self.name, dtype_name(self.form[0]), self.form[1], self.how)


class ModuleBuffers:
    """The module buffers that are part of the training state.

    Only the training thread uses this object.

    Call ``Tracked.structure`` before :attr:`outdated` or :meth:`commit`, so that both include newly
    added modules.
    """

    def __init__(self, tracked: Tracked, slots: int) -> None:
        self._tracked = tracked
        self._slots = slots
        self.entries: list[BufferEntry] = []  # In the order of the layout.
        self.version = 0  # Incremented whenever the layout changes.
        self._buffer_counts = (0, 0)
        self.rebuild(first=True)

    def rebuild(self, *, first: bool = False, in_step: bool = False) -> None:
        """Rescan the tracked modules for buffers, and record their current shapes and dtypes.

        Args:
            first: Whether the first step has not started yet.
            in_step: Whether the call follows a micro-batch. The committed values are then kept.

        Raises:
            UnsupportedInRingMode: If a micro-batch changed the shape of a persistent buffer.
        """
        self.version += 1
        self._tracked.structure()
        before = {entry.name: entry.committed for entry in self.entries}
        seen: set[int] = set()
        self.entries = []
        for place in self._tracked.places():
            tensor = place.tensor
            if (
                place.kind == "parameter"
                or tensor is None
                or id(tensor) in seen
                or place.name in self._tracked.caches
            ):
                continue
            seen.add(id(tensor))
            transient = place.kind == "transient"
            committed = before.get(place.name) if in_step else tensor.detach().clone()
            previous = before.get(place.name)
            if transient and previous is not None and _form(previous) != _form(tensor):
                # It may have grown on this worker only. The next slot reports that to all workers.
                committed = previous
            if transient and not first and place.name not in before:
                # The forward pass created it and can create it again.
                self._tracked.caches.add(place.name)
                continue
            form = _form(tensor if committed is None or not transient else committed)
            if committed is not None and committed.numel() and form[1] != tuple(committed.shape):
                raise UnsupportedInRingMode(
                    f"{place.name} changes its shape in the forward pass from "
                    f"{tuple(committed.shape)} to {form[1]}, so its values from different "
                    "micro-batches cannot be combined",
                    hint=(
                        "if only the first forward pass resizes the buffer, as in quantization "
                        "observers, run one forward pass before ring.steps, with the same input "
                        "on every worker; if the buffer is a cache, register it with "
                        "persistent=False; otherwise allocate its final size at the start"
                    ),
                )
            self.entries.append(
                self._make_entry(place.name, place.module, place.attribute, form, committed)
            )
        self._buffer_counts = self._count()

    def _count(self) -> tuple[int, int]:
        return self._tracked.buffer_count(), len(self._tracked.caches)

    def adopt(self, items: Sequence[TensorSpec]) -> None:
        """Switch to the set and order of module buffers that an all-reduce result contains.

        Raises:
            StateError: If a buffer does not belong to any tracked module.
        """
        before = {entry.name: entry.committed for entry in self.entries}
        self.entries = []
        self.version += 1
        self._tracked.structure()
        for item in items:
            module, attribute = self._tracked.owner(item.name)
            form = parse_dtype(item.dtype), item.shape
            self.entries.append(
                self._make_entry(item.name, module, attribute, form, before.get(item.name))
            )
        self._buffer_counts = self._count()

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
        how = _strategy(module, form, transient=transient, merge=merge)
        cells, units = _compute_slice_sizes(form, how, self._slots)
        needs_declaration = (
            self._slots > 1
            and math.prod(form[1]) > 1
            and not _is_torch_layer(module)
            and not self._tracked.declares(name)
        )
        return BufferEntry(
            name,
            module,
            attribute,
            transient,
            form,
            committed,
            how,
            merge,
            cells,
            units,
            needs_declaration,
        )

    @property
    def committed(self) -> list[tuple[str, torch.Tensor]]:
        """The name of each module buffer and its value at the start of the step, which every micro-batch sees."""
        return [
            (entry.name, entry.committed) for entry in self.entries if entry.committed is not None
        ]

    @property
    def outdated(self) -> bool:
        """Whether module buffers were added or removed, or changed their shape or dtype, since the last rebuild."""
        return self._buffer_counts != self._count() or any(
            not entry.transient
            and ((current := entry.current) is None or _form(current) != entry.form)
            for entry in self.entries
        )

    def commit(self) -> None:
        """Save the current values of the module buffers as the values that every micro-batch starts from."""
        fitting = [
            current
            if (current := entry.current) is not None and _form(current) == entry.form
            else None
            for entry in self.entries
        ]
        if (
            self._buffer_counts != self._count() or any(current is None for current in fitting)
        ) and self.outdated:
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
        fitting = [
            (_if_form(e.committed, e.form), _if_form(e.current, e.form)) for e in self.entries
        ]
        previous = [None if before is None else downloads.start(before) for before, _ in fitting]
        copies = iter(downloads.snapshot([after for _, after in fitting if after is not None]))
        return [
            (old, None if after is None else next(copies))
            for old, (_, after) in zip(previous, fitting, strict=True)
        ]

    def write(self, values: BufferValues, views: Sequence[Sequence[torch.Tensor]]) -> list[float]:
        """Copy the module buffers into the flat all-reduce buffer after a micro-batch, without weighting them.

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
            if entry.how == "placed":
                if changed and entry.needs_declaration:
                    raise UndeclaredBufferError(entry.name)
                _write_placed(entry, previous, current, cells, changed=changed)
            elif entry.how != "merged":
                cells[0].copy_(as_real(current))
        return counts

    def write_merged(
        self, values: BufferValues, views: Sequence[Sequence[torch.Tensor]], slot: int
    ) -> None:
        """Copy the module buffers that have a ``ring.merge`` function into this micro-batch's all-reduce buffer."""
        for entry, (_, current), cells in zip(self.entries, values, views, strict=True):
            if entry.how == "merged" and current is not None:
                cells[0].zero_()
                cells[0][slot].copy_(as_real(current))

    def apply(
        self,
        views: Sequence[Sequence[torch.Tensor]],
        counts: Sequence[float],
        used: int,
        weight: float,
    ) -> None:
        """Set the module buffers to their combined values after the all-reduce, for use in the next step.

        Args:
            views: For each module buffer, its slices of the all-reduce result, in pageable memory.
            counts: For each module buffer, the sum over all micro-batches of what :meth:`write`
                returned.
            used: The number of micro-batches that contained samples.
            weight: The total weight of the micro-batches.
        """
        for entry, cells, count in zip(self.entries, views, counts, strict=True):
            if not 0 < count < CHANGED_FORM:
                entry.restore()
            if count >= CHANGED_FORM:
                self._tracked.caches.add(entry.name)
            elif count:
                # An unchanged buffer is not averaged, because the mean of equal values can round.
                value = _combine(entry, cells, used, weight)
                current = entry.current
                if current is None or _form(current) != entry.form:
                    device = next((p.device for p in entry.module.parameters()), value.device)
                    current = torch.empty(entry.form[1], dtype=entry.form[0], device=device)
                    torch_internals.own_buffers(entry.module)[entry.attribute] = current
                # Pageable memory is read before this returns.
                as_real(current).copy_(value, non_blocking=value.is_cpu)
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
        (p, p.tensor) for p in tracked.places() if p.kind != "parameter" and p.tensor is not None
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
    """Return whether the module is one of torch's own layers, such as spectral norm, and not just a container."""
    origin = type(module).__module__
    return origin.startswith("torch.") and origin not in {
        torch.nn.Module.__module__,
        torch.nn.Sequential.__module__,
    }


def _form(tensor: torch.Tensor) -> Form:
    return tensor.dtype, tuple(tensor.shape)


def _if_form(tensor: torch.Tensor | None, form: Form) -> torch.Tensor | None:
    return tensor if tensor is not None and _form(tensor) == form else None


def _strategy(module: torch.nn.Module, form: Form, *, transient: bool, merge: Merge | None) -> str:
    dtype, shape = form
    if merge is not None:
        return "merged"
    if dtype not in (*_FLOATS, *_DOUBLES, *_SMALL):
        return "mean" if dtype.is_complex else "first"
    if torch_internals.is_norm_layer(module) or transient:
        return "mean" if dtype.is_floating_point else "first"
    return "first" if dtype in _SMALL and math.prod(shape) > _ROW_WISE_THRESHOLD else "placed"


def _compute_slice_sizes(form: Form, how: str, slots: int) -> tuple[list[Cell], int]:
    """Return the sizes of a module buffer's slices in the flat buffer, and how many update counters it needs."""
    dtype, shape = form
    count = math.prod(shape)
    if how == "first":
        return [("raw", count * dtype.itemsize)], 0
    section = "f8" if dtype in _DOUBLES or dtype == torch.complex128 else "f4"
    if how == "merged":
        return [(section, slots * count)], 0
    if how == "mean":
        return [(section, 2 * count if dtype.is_complex else count)], 0
    units = shape[0] if count > _ROW_WISE_THRESHOLD else count
    return [(section, count), (section, units)], units


def _write_placed(
    entry: BufferEntry,
    previous: torch.Tensor | None,
    current: torch.Tensor,
    cells: Sequence[torch.Tensor],
    *,
    changed: bool,
) -> None:
    total, writers = cells
    if not changed:
        total.zero_()
        writers.zero_()
        return
    if (
        not current.is_floating_point()
        and current.numel()
        and current.dtype == torch.int64
        and int(current.abs().max()) > _MAX_EXACT_INTEGER
    ):
        raise UnsupportedInRingMode(
            f"{entry.name} contains integers of more than 50 bits, which cannot be averaged over "
            "the micro-batches",
            hint=_HINT.format(entry.name),
        )
    written = torch.ones_like(current, dtype=torch.bool)
    if previous is not None:
        written = current != previous
        if bool(previous.any()) and bool((written | (current == 0)).all()):
            # Every nonzero element changed, so this is a statistic with some zeros.
            written = torch.ones_like(written)
    if entry.units != current.numel():
        written = written.reshape(entry.units, -1).any(1)
        current = torch.where(
            written.view(entry.units, *([1] * (current.dim() - 1))),
            current,
            torch.zeros_like(current),
        )
    else:
        current = torch.where(written, current, torch.zeros_like(current))
    total.copy_(current)
    writers.copy_(written.reshape(-1))


def _combine(
    entry: BufferEntry, cells: Sequence[torch.Tensor], used: int, weight: float
) -> torch.Tensor:
    """Return a module buffer's new value, which combines its values from all micro-batches of the step."""
    if entry.how == "mean":
        return cells[0] / weight
    if entry.how == "first":
        return cells[0]
    dtype, shape = entry.form
    previous = _if_form(entry.committed, entry.form)
    if entry.how == "merged":
        assert entry.merge is not None
        return _call_merge(
            entry, previous, [value.to(dtype, copy=True) for value in cells[0][:used]]
        )
    total, writers = cells
    divisors = writers.view(
        shape if entry.units == total.numel() else (entry.units, *([1] * (len(shape) - 1)))
    )
    combined = total / divisors.clamp(min=1e-30)
    if not dtype.is_floating_point:
        combined = combined.round()
    return (
        combined
        if previous is None
        else torch.where(divisors > 0, combined.to(dtype), previous.to("cpu"))
    )


def _call_merge(
    entry: BufferEntry, previous: torch.Tensor | None, values: list[torch.Tensor]
) -> torch.Tensor:
    assert entry.merge is not None
    value = entry.merge(None if previous is None else previous.to("cpu"), values)
    if tuple(getattr(value, "shape", (-1,))) != entry.form[1]:
        raise UsageError(
            f"the function passed to ring.merge for {entry.name} returned an invalid value",
            hint=(
                "the function receives the previous value and a list of the micro-batches' "
                f"values, and must return a tensor of shape {entry.form[1]}"
            ),
        )
    return value
