"""The strategies that combine the values that the slots of a step leave in one module buffer.

A *slot* is one micro-batch of a step, and the *flat buffer* is the memory that the all-reduce sums.
A strategy reserves slices of that memory, called *cells*. Each slot writes its value to its own
cells, and the strategy derives the module buffer's new value from their sums.

For example, a buffer is [2, 2] before a step, and two equally large slots leave [4, 2] and [2, 8]:

    Mean                     [3, 5]
    FirstSlot                [4, 2]
    MeanOfWriters            [4, 8]
    CustomMerge with "last"  [2, 8]

An average is right for a statistic and wrong for a queue, and only the user knows which one a
buffer is. Such a buffer therefore gets `MustNotChange` until the script calls ``ring.merge``.
"""

from __future__ import annotations

import abc
import dataclasses
import math
from collections.abc import Sequence
from typing import ClassVar, NamedTuple

import torch

from reknit._compat import torch_internals
from reknit._utils.errors import UnsupportedInRingMode, UsageError
from reknit.worker.ring.replica.merge_rules import Merge
from reknit.worker.ring.replica.tracked import Tracked

_FP32_SUMMED_DTYPES = (torch.float32, torch.bfloat16, torch.float16)
"""The dtypes that are summed in fp32."""
_FP64_SUMMED_DTYPES = (torch.float64, torch.int64, torch.int32, torch.int16)
"""The dtypes that are summed in fp64."""
_BYTE_DTYPES = (torch.bool, torch.uint8, torch.int8)
"""The dtypes of flags and masks, which are summed in fp32 if they are averaged at all."""
_LARGE_BUFFER_ELEMENTS = 1 << 16
"""Above this size, writers are counted per row and masks are not averaged, to save memory."""
_MAX_EXACT_INTEGER = 2**50
"""The largest integer for which the fp64 mean of equal values is exact."""
_MIN_DIVISOR = 1e-30
"""Avoids 0 / 0 for unwritten elements. A weighted count of writers can be less than 1."""
_MERGE_HINT = (
    "if the buffer is a cache, register it with persistent=False; otherwise declare how to combine "
    'its values: ring.merge("{}", "last"), or "sum", "min", "max", or a function; see '
    "docs/how-to/ring-recipes.md"
)


class Cell(NamedTuple):
    """A slice of the flat buffer."""

    section: str  # "f4", "f8" or "raw".
    length: int  # In elements, or in bytes for "raw".


class Form(NamedTuple):
    """The dtype and shape of a tensor."""

    dtype: torch.dtype
    shape: tuple[int, ...]

    @property
    def real_shape(self) -> tuple[int, ...]:
        """The shape after :func:`as_real`."""
        return (*self.shape, 2) if self.dtype.is_complex else self.shape


class Reduced(NamedTuple):
    """One module buffer's part of an all-reduce result."""

    views: Sequence[torch.Tensor]
    previous: torch.Tensor | None
    used_slots: int  # The number of slots that contained samples.
    weight: float  # Their total weight.

    def previous_on_host(self) -> torch.Tensor | None:
        """Return the buffer's value at the start of the step, in host memory."""
        return None if self.previous is None else self.previous.to("cpu")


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


@dataclasses.dataclass
class Strategy(abc.ABC):
    """Stores one module buffer in the flat buffer. By default, a slot writes its whole value.

    In all methods, ``views`` is the result of :meth:`view`, and ``previous`` is the value at the
    start of the step, or None if the buffer did not exist with this form.
    """

    role: ClassVar[str]  # The strategy's name in the schema that the workers compare.
    name: str  # The buffer's name.
    form: Form

    @abc.abstractmethod
    def cells(self) -> list[Cell]:
        """Return the parts of the flat buffer that the module buffer needs."""

    @abc.abstractmethod
    def view(self, cells: list[torch.Tensor]) -> list[torch.Tensor]:
        """Reshape the memory of the cells."""

    def write(
        self,
        views: Sequence[torch.Tensor],
        current: torch.Tensor,
        _previous: torch.Tensor | None,
        _changed: bool,
        /,
    ) -> None:
        """Write a slot's value. The caller then weights the summed cells by the slot's samples."""
        [value] = views
        value.copy_(as_real(current))

    def write_unweighted(  # noqa: B027 - Most strategies have no such part.
        self, views: Sequence[torch.Tensor], current: torch.Tensor, slot: int
    ) -> None:
        """Write the part of a slot's value that must not be weighted."""

    @abc.abstractmethod
    def combine(self, reduced: Reduced) -> torch.Tensor:
        """Return the buffer's new value, as :func:`as_real` represents it."""

    def _summed_cell(self, length: int) -> Cell:
        needs_fp64 = self.form.dtype in (*_FP64_SUMMED_DTYPES, torch.complex128)
        return Cell("f8" if needs_fp64 else "f4", length)


class Mean(Strategy):
    """The mean over all slots, weighted by samples. This suits running statistics."""

    role = "mean"

    def cells(self) -> list[Cell]:
        """Return one cell for the sum."""
        return [self._summed_cell(math.prod(self.form.real_shape))]

    def view(self, cells: list[torch.Tensor]) -> list[torch.Tensor]:
        """Give the sum the buffer's shape."""
        [total] = cells
        return [total.view(self.form.real_shape)]

    def combine(self, reduced: Reduced) -> torch.Tensor:
        """Divide the sum by the total weight."""
        [total] = reduced.views
        return total / reduced.weight


class FirstSlot(Strategy):
    """The value of slot 0. This suits flags and masks."""

    role = "first"

    def cells(self) -> list[Cell]:
        """Return one cell in the section that is not summed."""
        return [Cell("raw", math.prod(self.form.shape) * self.form.dtype.itemsize)]

    def view(self, cells: list[torch.Tensor]) -> list[torch.Tensor]:
        """Give the bytes the buffer's dtype and shape."""
        [raw] = cells
        return [raw.view(self.form.dtype).view(self.form.shape)]

    def combine(self, reduced: Reduced) -> torch.Tensor:
        """Return the value that the all-reduce has kept."""
        [value] = reduced.views
        return value


class MeanOfWriters(Strategy):
    """For each element, or each row of a large buffer, the mean over the slots that wrote it.

    A statistic is averaged, and an entry of a memory bank keeps the value that was written to it.
    """

    role = "placed"

    def cells(self) -> list[Cell]:
        """Return one cell for the sum, and one that counts the writers."""
        shapes = (self.form.shape, self._counter_shape)
        return [self._summed_cell(math.prod(shape)) for shape in shapes]

    def view(self, cells: list[torch.Tensor]) -> list[torch.Tensor]:
        """Shape the counters so that they broadcast against the sum."""
        total, writers = cells
        return [total.view(self.form.shape), writers.view(self._counter_shape)]

    @property
    def _counter_shape(self) -> tuple[int, ...]:
        shape = self.form.shape
        if math.prod(shape) <= _LARGE_BUFFER_ELEMENTS:
            return shape
        return (shape[0],) + (1,) * (len(shape) - 1)

    def write(
        self,
        views: Sequence[torch.Tensor],
        current: torch.Tensor,
        previous: torch.Tensor | None,
        changed: bool,
        /,
    ) -> None:
        """Store the elements or rows that `_written_elements` selects, with a count of 1 for each.

        Everything else is zero. The caller weights both values and counts, so the quotient of their
        sums is the weighted mean over the slots that wrote an element.
        """
        total, writers = views
        if not changed:
            total.zero_()
            writers.zero_()
            return
        if _has_inexact_integers(current):
            raise UnsupportedInRingMode(
                f"{self.name} contains integers of more than 50 bits, which cannot be averaged "
                "over the micro-batches",
                hint=_MERGE_HINT.format(self.name),
            )

        written = _written_elements(previous, current)
        counts_rows = writers.numel() != current.numel()
        if counts_rows:
            written = written.reshape(len(writers), -1).any(1).view(writers.shape)
        total.copy_(torch.where(written, current, torch.zeros_like(current)))
        writers.copy_(written)

    def combine(self, reduced: Reduced) -> torch.Tensor:
        """Average the written elements. The remaining ones keep their previous value."""
        dtype = self.form.dtype
        previous = reduced.previous_on_host()
        total, writers = reduced.views
        combined = total / writers.clamp(min=_MIN_DIVISOR)
        if not dtype.is_floating_point:
            combined = combined.round()
        if previous is None:
            return combined
        return torch.where(writers > 0, combined.to(dtype), previous)


class MustNotChange(MeanOfWriters):
    """Rejects any change of a buffer that needs a rule from ``ring.merge``, but has none."""

    def write(
        self,
        views: Sequence[torch.Tensor],
        current: torch.Tensor,
        previous: torch.Tensor | None,
        changed: bool,
        /,
    ) -> None:
        """Record that the slot has written nothing, or raise `UndeclaredBufferError`."""
        # `changed` is also true for a constant buffer with a NaN, which is unequal to itself.
        if changed and (previous is None or not _is_equal_with_nans(current, previous)):
            raise UndeclaredBufferError(self.name)
        for view in views:
            view.zero_()


@dataclasses.dataclass
class CustomMerge(Strategy):
    """Transfers the values of all slots, and combines them with a function from ``ring.merge``."""

    role = "merged"
    merge: Merge
    slots: int

    def cells(self) -> list[Cell]:
        """Return one cell for the values of all slots."""
        return [self._summed_cell(self.slots * math.prod(self.form.real_shape))]

    def view(self, cells: list[torch.Tensor]) -> list[torch.Tensor]:
        """Give the cell one row per slot."""
        [rows] = cells
        return [rows.view(-1, *self.form.real_shape)]

    def write(self, *_: object) -> None:
        """Write nothing, because these values must not be weighted."""

    def write_unweighted(
        self, views: Sequence[torch.Tensor], current: torch.Tensor, slot: int
    ) -> None:
        """Write a slot's value to its row. The other rows are zero, so the sum keeps each value."""
        [rows] = views
        rows.zero_()
        rows[slot].copy_(as_real(current))
        if current.dtype is torch.int64 and not torch.equal(rows[slot].long(), current):
            raise UnsupportedInRingMode(
                f"{self.name} contains integers of more than 53 bits, which ring.merge cannot "
                "transfer exactly",
                hint="store the upper and the lower 32 bits in separate elements",
            )

    def combine(self, reduced: Reduced) -> torch.Tensor:
        """Call the script's function, and raise ``UsageError`` if its result has a wrong shape."""
        dtype = self.form.dtype
        [rows] = reduced.views
        if dtype.is_complex:
            rows = torch.complex(rows[..., 0], rows[..., 1])
        values = [row.to(dtype, copy=True) for row in rows[: reduced.used_slots]]
        value = self.merge(reduced.previous_on_host(), values)
        if not hasattr(value, "shape") or tuple(value.shape) != self.form.shape:
            raise UsageError(
                f"the function passed to ring.merge for {self.name} returned an invalid value",
                hint=(
                    "the function receives the previous value and a list of the micro-batches' "
                    f"values, and must return a tensor of shape {self.form.shape}"
                ),
            )
        return as_real(value.to(dtype)) if dtype.is_complex else value


def choose_strategy(
    tracked: Tracked, name: str, module: torch.nn.Module, form: Form, *, transient: bool, slots: int
) -> Strategy:
    """Return the strategy that combines a buffer's values.

    The first matching row applies. ``ring.merge(name, "mean")`` is a rule without a function.

        The buffer has a merge function.                   CustomMerge
        It is complex.                                     Mean
        Its dtype cannot be summed.                        FirstSlot
        It is in a norm layer, or is not persistent.       Mean for floats, otherwise FirstSlot
        It is a large mask.                                FirstSlot
        It has at most one element, or there is one slot.  MeanOfWriters
        It is in a layer of torch, or has the "mean" rule. MeanOfWriters
        None of these applies.                             MustNotChange
    """
    dtype, shape = form
    merge = tracked.merge_of(name)
    if merge is not None:
        return CustomMerge(name, form, merge, slots)
    if dtype.is_complex:
        return Mean(name, form)
    if dtype not in (*_FP32_SUMMED_DTYPES, *_FP64_SUMMED_DTYPES, *_BYTE_DTYPES):
        return FirstSlot(name, form)
    if torch_internals.is_norm_layer(module) or transient:
        return Mean(name, form) if dtype.is_floating_point else FirstSlot(name, form)
    if dtype in _BYTE_DTYPES and math.prod(shape) > _LARGE_BUFFER_ELEMENTS:
        return FirstSlot(name, form)
    is_ambiguous = slots > 1 and math.prod(form.shape) > 1
    is_declared = _is_torch_layer(module) or tracked.has_merge_rule(name)
    may_change = is_declared or not is_ambiguous
    return MeanOfWriters(name, form) if may_change else MustNotChange(name, form)


def as_real(tensor: torch.Tensor) -> torch.Tensor:
    """Return a real-valued view of a tensor.

    A complex tensor gets an additional dimension of size 2.
    """
    return torch.view_as_real(tensor.resolve_conj()) if tensor.is_complex() else tensor


def _is_torch_layer(module: torch.nn.Module) -> bool:
    """Return whether the module is a layer of torch, such as spectral norm, and no container."""
    origin = type(module).__module__
    containers = {torch.nn.Module.__module__, torch.nn.Sequential.__module__}
    return origin.startswith("torch.") and origin not in containers


def _written_elements(previous: torch.Tensor | None, current: torch.Tensor) -> torch.Tensor:
    """Return a mask of the elements that a slot has written, as inferred from their values.

    Normally, these are the changed elements. If every nonzero element of ``current`` has changed,
    the buffer is treated as an entirely rewritten statistic, so its zeros also enter the mean:

        previous   current    mask
        [1, 0, 2]  [3, 0, 2]  [1, 0, 0]
        [1, 0, 2]  [3, 0, 4]  [1, 1, 1]
        [0, 0, 0]  [3, 0, 0]  [1, 0, 0]  (The first entry of an empty memory bank.)

    The values cannot distinguish such a statistic from a memory bank in which one slot overwrites
    all populated rows.
    """
    if previous is None:
        return torch.ones_like(current, dtype=torch.bool)
    changed = current != previous
    is_rewritten_entirely = bool(previous.any()) and bool((changed | (current == 0)).all())
    return torch.ones_like(changed) if is_rewritten_entirely else changed


def _is_equal_with_nans(left: torch.Tensor, right: torch.Tensor) -> bool:
    return bool(((left == right) | (left.isnan() & right.isnan())).all())


def _has_inexact_integers(tensor: torch.Tensor) -> bool:
    if tensor.dtype != torch.int64 or not tensor.numel():
        return False
    return int(tensor.abs().max()) > _MAX_EXACT_INTEGER
