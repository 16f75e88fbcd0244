"""Merges the values that the slots of a step leave in the buffers of the tracked modules.

Every slot starts from the *committed* buffers, which are their values at the start of the step, so
its result does not depend on the other slots of its worker. For example, a buffer is [2, 2] before
a step, and two equally large slots leave [4, 2] and [2, 8]. The rules then give::

    mean  [4, 8]    mean_of_all  [3, 5]    sum  [4, 8]    first  [4, 2]    last  [2, 8]

A mean is right for a statistic and wrong for a queue, and only the user knows which one a buffer
is. A buffer without a rule must therefore not change.

A buffer's *form* is its dtype and shape. A *transient* (non-persistent) buffer that the forward
pass creates, or whose form it changes, is a *cache* and is ignored from then on. A persistent
buffer must keep its shape, unless it was empty.
"""

from __future__ import annotations

import collections
import contextlib
import difflib
import fnmatch
import functools
import math
import operator
from collections.abc import Callable, Iterator
from typing import Any

import torch

from reknit._compat.torch_internals import (
    copy_all,
    is_norm_layer,
    is_persistent,
    is_spectral_norm_vector,
    own_buffers,
)
from reknit._utils.errors import UnsupportedInRingMode, UsageError
from reknit.checkpoint.codec import dtype_name, parse_dtype
from reknit.worker.device.checksums import download_row_sums
from reknit.worker.device.copies import Downloads, transfer_together
from reknit.worker.device.generators import preserve_rng
from reknit.worker.device.inventory import HOST, common_device
from reknit.worker.ring.tracked import Tracked

from .layout import TensorSpec, as_real

Merge = Callable[[torch.Tensor | None, list[torch.Tensor]], torch.Tensor]
"""Computes a buffer's new value from its values before the step and after each slot."""


_Values = tuple[torch.Tensor | None, torch.Tensor | None]  # Before and after a slot.


def _sum(before: torch.Tensor | None, values: list[torch.Tensor]) -> torch.Tensor:
    if before is not None:
        values = [before, *(value - before for value in values)]
    return functools.reduce(torch.add, values)


def _extreme(select: Callable[[torch.Tensor, torch.Tensor], torch.Tensor]) -> Merge:
    return lambda before, values: functools.reduce(
        select, values, values[0] if before is None else before
    )


MERGE_FUNCTIONS: dict[str, Merge] = {
    "sum": _sum,
    "min": _extreme(torch.minimum),
    "max": _extreme(torch.maximum),
    "last": lambda _, values: values[-1],
}
_RULES = ("mean", "mean_of_all", "first", *MERGE_FUNCTIONS)
# The rows of the buffer's size that a rule needs in the trailer. A function needs one per slot.
_ROWS = {"constant": 0, "first": 1, "mean_of_all": 1, "mean": 2}
_NORM_RULES = {
    "running_mean": "mean_of_all",
    "running_var": "mean_of_all",
    "num_batches_tracked": "first",
}
_MIN_MAX_OBSERVERS = ("MinMaxObserver", "PerChannelMinMaxObserver")
_QUANTIZATION_BUFFERS = ("min_val", "max_val", "histogram", "scale", "zero_point")


class UndeclaredBufferError(UnsupportedInRingMode):
    """A micro-batch changed a buffer that has no merge rule."""


class MergeRules:
    """The rules that the script has declared with ``Ring.merge``, and those of torch's layers."""

    def __init__(self) -> None:
        self._declared: list[tuple[str, str | Merge]] = []

    def declare(self, tracked: Tracked, name: str, how: str | Merge) -> None:
        """Add a rule for the shell pattern ``name``, which overrides the earlier rules."""
        if not callable(how) and how not in _RULES:
            raise UsageError(
                f"invalid merge method {how!r} for {name}",
                hint=f"use {', '.join(_RULES)}, or a function",
            )
        names = [place.name for place in tracked.tensor_locations() if place.kind != "parameter"]
        if not fnmatch.filter(names, name):
            hint = "assign the module to the State first"
            if closest := difflib.get_close_matches(name, names, cutoff=0.0):
                hint = f"did you mean {closest[0]}?"
            raise UsageError(f"no tracked module has a buffer {name}", hint=hint)
        self._declared.append((name, how))

    def find(self, name: str, module: torch.nn.Module, attribute: str) -> str | Merge | None:
        """Return a buffer's rule. One that a script has added to a layer of torch has none."""
        for pattern, how in reversed(self._declared):
            if fnmatch.fnmatchcase(name, pattern):
                return how
        kind = type(module)
        if kind.__module__.startswith("torch.ao.quant") and attribute in _QUANTIZATION_BUFFERS:
            if kind.__name__ in _MIN_MAX_OBSERVERS:
                return {"min_val": "min", "max_val": "max"}.get(attribute)
            return "mean_of_all" if attribute == "histogram" else "mean"
        if is_spectral_norm_vector(module, attribute):
            return "mean"
        return _NORM_RULES.get(attribute) if is_norm_layer(module) else None


class ModuleBuffer:
    """One buffer, and how it is represented by *rows* of the trailer, which the ring sums."""

    def __init__(
        self,
        spec: TensorSpec,
        committed: torch.Tensor | None,
        tracked: Tracked,
        rules: MergeRules,
        slots: int,
    ) -> None:
        self.name, dtype, self.shape, _ = spec
        self.dtype = parse_dtype(dtype)
        self.committed = committed  # None if the forward pass creates the buffer.
        self.downloaded: torch.Tensor | None = None  # The result of `previous`, on the host.
        self.module, self._attribute = tracked.owner(self.name)
        self.is_persistent = is_persistent(self.module, self._attribute)

        # The value of a single slot needs no merging.
        default = "mean" if slots == 1 else "constant"
        how = rules.find(self.name, self.module, self._attribute)
        self.is_declared = how is not None
        how = how or default
        self.rule = how if isinstance(how, str) else "function"
        self._function = MERGE_FUNCTIONS.get(how) if isinstance(how, str) else how
        self.spec = spec._replace(role=self.rule)

        real = as_real(torch.empty(self.shape, dtype=self.dtype, device="meta"))
        self._is_integer = not real.is_floating_point()
        fits_fp32 = real.itemsize <= (1 if self._is_integer else 4)
        self.form_of_rows = (
            torch.float32 if fits_fp32 else torch.float64,
            (_ROWS.get(self.rule, slots), *real.shape),
        )

    def _if_in_form(self, tensor: torch.Tensor | None) -> torch.Tensor | None:
        if tensor is None or tensor.dtype is not self.dtype or tensor.shape != self.shape:
            return None
        return tensor.detach() if tensor.requires_grad or tensor.is_inference() else tensor

    def current(self) -> torch.Tensor | None:
        """Return the module's tensor, unless it is absent or differs from the layout's form."""
        return self._if_in_form(own_buffers(self.module).get(self._attribute))

    def previous(self) -> torch.Tensor | None:
        """Return the committed value, with the same exceptions."""
        return self._if_in_form(self.committed)

    def replace(self) -> None:
        """Assign a copy of the committed value, unless the buffer is about to become a cache."""
        if self.is_persistent:
            value = None if self.committed is None else self.committed.clone()
            own_buffers(self.module)[self._attribute] = value

    def write(
        self,
        rows: torch.Tensor,
        before: torch.Tensor | None,
        after: torch.Tensor | None,
        slot: int,
        weight: float,
    ) -> float:
        """Write a slot's value to rows of zeros, and return a count that shows what has changed.

        It is 1 for the value and infinite for the form, so the sum of all counts shows that too.
        """
        if after is None:
            return math.inf
        is_changed = before is None or not torch.equal(before, after)
        if not is_changed and self.rule in ("constant", "mean"):
            return 0
        if self.rule == "constant":
            if changed_elements(before, after).any():
                raise self._undeclared_error()
            return 0

        is_mean = self.rule in ("mean", "mean_of_all")
        bits = 50 if is_mean else 53  # Up to these sizes, the result is exact in fp64.
        if after.dtype is torch.int64 and (abs(after.numpy()) > 2**bits).any():
            raise UnsupportedInRingMode(
                f"{self.name} contains integers of more than {bits} bits, which cannot be merged "
                "exactly",
                hint="store the upper and the lower 32 bits in separate elements",
            )
        if self._function:
            rows[slot] = as_real(after)
        elif is_mean or slot == 0:
            rows.copy_(as_real(after))
        if self.rule == "mean":  # The second row counts the slots that changed each element.
            rows[1] = 1
            rows.masked_fill_(~changed_elements(before, after), 0)
        if is_mean and weight != 1:
            rows.mul_(weight)
        return is_changed

    def _undeclared_error(self) -> UndeclaredBufferError:
        if self._attribute.endswith("inv_freq"):  # A mean of frequencies would change the model.
            return UndeclaredBufferError(
                f"the forward pass rescales {self.name} for the length of the sequence, as dynamic "
                "RoPE does",
                hint="use a fixed RoPE scaling, such as linear or yarn, or use restart mode",
            )
        return UndeclaredBufferError(
            f"the buffer {self.name} changes in the forward pass, and the script has not declared "
            "how to combine the values of a step's micro-batches",
            hint=f'call ring.merge("{self.name}", "mean") for a running statistic or a memory '
            'bank, or pass "sum" for a counter or a function for a queue (see '
            "docs/how-to/ring-recipes.md)",
        )

    def merge(self, rows: torch.Tensor, used_slots: int, weight: float) -> torch.Tensor:
        """Return the new value in new host memory, given the sum of the rows of all slots."""
        if self.rule == "first":
            return self._from_row(rows[0])
        if self.rule == "mean_of_all":
            return self._from_row(rows[0] / weight)

        before = self.previous() if self.downloaded is None else self.downloaded
        if before is not None:
            before = before.to(HOST)
        if not self._function:
            total, writers = rows
            mean = self._from_row(total / writers)
            if before is not None:
                torch.where(writers > 0, as_real(mean), as_real(before), out=as_real(mean))
            return mean

        value = self._function(before, [self._from_row(row) for row in rows[:used_slots]])
        if getattr(value, "shape", None) != self.shape:
            raise UsageError(
                f"the function passed to ring.merge for {self.name} returned an invalid value",
                hint="the function receives the previous value and a list of the micro-batches' "
                f"values, and must return a tensor of shape {self.shape}",
            )
        return value.to(HOST, self.dtype, copy=True)

    def _from_row(self, row: torch.Tensor) -> torch.Tensor:
        value = row.new_empty(self.shape, dtype=self.dtype)
        as_real(value).copy_(row.round() if self._is_integer else row)
        return value


def changed_elements(before: torch.Tensor | None, after: torch.Tensor) -> torch.Tensor:
    """Return a mask of the real numbers that differ, in which NaN equals NaN."""
    after = as_real(after)
    if before is None:
        return torch.ones_like(after, dtype=torch.bool)
    before = as_real(before)
    return (before != after) & ~(before.isnan() & after.isnan())


class ModuleBuffers:
    """The module buffers other than caches. `version` increases when `entries` is replaced."""

    def __init__(self, tracked: Tracked, rules: MergeRules, slots: int) -> None:
        self._tracked = tracked
        self._new_entry = functools.partial(ModuleBuffer, tracked=tracked, rules=rules, slots=slots)
        self._scanned: tuple[int, ...] = ()
        self.entries: list[ModuleBuffer] = []
        self.version = 0

    @property
    def committed(self) -> list[tuple[str, torch.Tensor]]:
        """The name of each buffer, and its value at the start of the step."""
        return [
            (entry.name, entry.committed) for entry in self.entries if entry.committed is not None
        ]

    def rescan(self, structure: int) -> None:
        """Follow added, removed and reshaped buffers. ``structure`` is from `rescan_modules`."""
        tracked = self._tracked
        scanned = (structure, tracked.buffer_count(), len(tracked.caches))
        if scanned == self._scanned and all(
            entry.current() is not None for entry in self.entries if entry.is_persistent
        ):
            return
        known = {entry.name: entry.spec for entry in self.entries}
        specs = []
        for name, tensor in tracked.buffers():
            if name in tracked.caches:
                continue
            if not self.version or is_persistent(*tracked.owner(name)):
                specs.append(TensorSpec(name, dtype_name(tensor.dtype), tuple(tensor.shape)))
            elif name in known:
                # A table of position embeddings may have grown on this worker only. All members
                # need the same layout, so the form is kept until the sum has reported the change.
                specs.append(known[name])
            else:
                tracked.caches.add(name)  # The forward pass can create it again.
        self.adopt(specs)
        self._scanned = scanned

    def adopt(self, specs: list[TensorSpec]) -> None:
        """Switch to the given buffers, and keep their committed values."""
        committed = dict(self.committed)
        self.entries = [self._new_entry(spec, committed.get(spec.name)) for spec in specs]
        self._scanned = ()
        self.version += 1

    def commit(self) -> None:
        """Make the current values those from which every slot starts."""
        for entry in self.entries:
            if (current := entry.current()) is not None:
                entry.committed = current.clone()
            entry.downloaded = None

    def restore(self) -> None:
        """Reset the buffers to their committed values."""
        pairs = collections.defaultdict[Any, tuple[list[Any], list[Any]]](lambda: ([], []))
        for entry in self.entries:
            current, previous = entry.current(), entry.previous()
            if current is None or previous is None:
                entry.replace()
            else:  # A single kernel copies the tensors of one dtype.
                targets, sources = pairs[current.dtype]
                targets.append(current)
                sources.append(previous)
        for targets, sources in pairs.values():
            copy_all(targets, sources)

    def download(self, downloads: Downloads) -> Callable[[], list[_Values]]:
        """Return a function that gives the arguments of each `write`, after the downloads.

        A buffer without a rule is probably constant, so an accelerator sends only its checksums.
        """
        entries = self.entries
        pairs = [(entry.previous(), entry.current()) for entry in entries]
        hashed = {
            entry: (before, after)
            for entry, (before, after) in zip(entries, pairs, strict=True)
            if not (entry.is_declared or before is None or after is None or after.is_cpu)
        }
        sums = iter(download_row_sums([t for pair in hashed.values() for t in pair], downloads))
        checksums = {entry: (next(sums), next(sums)) for entry in hashed}
        # The only slot of a step may change any buffer.
        kept = {entry: (b, a.clone()) for entry, (b, a) in hashed.items() if entry.rule == "mean"}

        others = {e: pair for e, pair in zip(entries, pairs, strict=True) if e not in hashed}
        tensors = [
            tensor
            for entry, (before, after) in others.items()
            for tensor in (before if entry.downloaded is None else None, after)
            if tensor is not None
        ]
        copies = iter(downloads.snapshot(tensors))
        values: dict[ModuleBuffer, _Values] = dict(checksums)
        for entry, (before, after) in others.items():
            if entry.downloaded is None and before is not None:
                entry.downloaded = next(copies)
            values[entry] = entry.downloaded, None if after is None else next(copies)

        def read() -> list[_Values]:
            for entry, (before, after) in kept.items():
                if not torch.equal(*checksums[entry]):
                    values[entry] = before.to(HOST), after.to(HOST)
            return [values[entry] for entry in entries]

        return read

    def check_shapes(self) -> None:
        """Reject a buffer that a slot has resized."""
        for entry in self.entries:
            before = entry.committed
            if before is not None and before.shape != entry.shape and before.numel():
                raise UnsupportedInRingMode(
                    f"{entry.name} changes its shape in the forward pass from "
                    f"{tuple(before.shape)} to {entry.shape}, so its values from different "
                    "micro-batches cannot be combined",
                    hint="if only the first forward pass resizes the buffer, as in quantization "
                    "observers, run one forward pass before ring.steps, with the same input on "
                    "every worker; if the buffer is a cache, register it with persistent=False; "
                    "otherwise allocate its final size at the start",
                )

    def apply(
        self, sums: list[torch.Tensor], counts: list[float], used_slots: int, weight: float
    ) -> None:
        """Commit and assign the merged values, given the sums of what `write` has produced."""
        merged = collections.defaultdict[torch.device, dict[ModuleBuffer, torch.Tensor]](dict)
        if math.inf in counts:
            self.restore()
        for entry, rows, count in zip(self.entries, sums, counts, strict=True):
            if count == math.inf:
                self._tracked.caches.add(entry.name)
                entry.committed = None
            elif count:  # An unchanged buffer is not averaged, because that could round it.
                merged[self._device_of(entry)][entry] = entry.merge(rows, used_slots, weight)
            entry.downloaded = None
        for device, values in merged.items():
            # Pageable memory is read before `to` returns.
            upload = operator.methodcaller("to", device, non_blocking=True)
            uploaded = transfer_together(list(values.values()), device, upload)
            for entry, value in zip(values, uploaded, strict=True):
                entry.committed = value
        self.restore()

    def _device_of(self, entry: ModuleBuffer) -> torch.device:
        if (current := entry.current()) is not None:
            return current.device
        # Only the forward pass of another worker has created the buffer.
        for tensor in (*entry.module.parameters(), entry.committed):
            if tensor is not None:
                return tensor.device
        return common_device(parameter for _, parameter in self._tracked.parameters())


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
                own_buffers(place.module)[place.attribute] = tensor
