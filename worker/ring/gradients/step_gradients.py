"""Moves the gradients of a worker's slots into flat buffers, and their mean back to ``.grad``.

A worker adds its slots as far as the canonical order allows (see `Blocks`). With blocks of 2, slot
1 is added directly to slot 0. Slot 2 needs a new buffer, and slot 3 is added to it. That completes
the block, which is then added to the sum of the slots 0 and 1. With `ANY_ORDER`, a worker adds all
its slots in one buffer.

The gradients are added on the model's device, in fp32 or bf16, or in fp64 for such parameters. The
trailer is added on the host, in callbacks of `Downloads`, so only `finish` waits for the device.
Besides the rows of the module buffers, it has these *counts*:

* the weight of the slots with a loss or a gradient, their weighted loss, and the weight of that;
* for each parameter, the number of slots in which it had a gradient;
* for each module buffer, the result of `ModuleBuffer.write`.
"""

from __future__ import annotations

import bisect
import dataclasses
import functools
import math
import mmap
from collections.abc import Callable, Sequence
from typing import NamedTuple

import torch
import xxhash

from reknit._compat.torch_internals import add_all, copy_all, tensor_version
from reknit._utils.errors import ReknitError, StateError, UnsupportedInRingMode, UsageError
from reknit._utils.large_buffers import Buffer
from reknit.checkpoint.codec import dtype_name
from reknit.events import GradientDtype
from reknit.network.reduction.block_sum import ANY_ORDER, Blocks
from reknit.worker.device.checksums import checksums
from reknit.worker.device.copies import Downloads
from reknit.worker.device.inventory import HOST, common_device
from reknit.worker.device.staging import pin_once, start_download
from reknit.worker.ring.tracked import Tracked
from reknit.worker.state.checks import projections

from .accumulation import GradientSum, squared_norm
from .buffers import MergeRules, ModuleBuffers
from .layout import (
    GRADIENT,
    Packing,
    Shape,
    SlotSum,
    Sum,
    TensorSpec,
    as_real,
    pack_schema,
    schema_difference,
    unpack_schema,
)

_LOSS_COUNTS = 3


class SchemaMismatch(ReknitError):
    """The members have computed their slots with different layouts."""


class StepSummary(NamedTuple):
    """The results of a step other than its gradients."""

    loss: float | None  # The mean over the global batch, or None if the script reported no loss.
    weight: float  # Of the slots that produced a loss or a gradient, usually in samples.


class _Views:
    """The gradients or the trailer of a flat buffer: as bytes, by section and by tensor."""

    def __init__(self, packing: Packing, data: torch.Tensor) -> None:
        self.data = data
        self.values = packing.values(data)
        self.tensors = packing.split(self.values)


class _HostBuffer(NamedTuple):
    """A flat buffer that is reused with its views, which take longer to create than to fill."""

    memory: Buffer
    gradients: _Views
    trailer: _Views


@dataclasses.dataclass(slots=True, eq=False)
class _Term:
    slots: range
    host: _HostBuffer
    gradients: _Views  # Those of `host`, unless they are in the device's memory.

    @property
    def on_device(self) -> torch.Tensor | None:
        return None if self.gradients is self.host.gradients else self.gradients.data


class StepGradients:
    """The sums of the slots that this worker has computed in the current step.

    The layout follows the script, which may freeze parameters and replace layers between steps.

    Args:
        allocate: Returns host memory that the transport can read and write.
        uses_host: Returns whether the transport will probably sum the gradients in host memory.
        averages: Whether ``.grad`` receives the weighted mean of the slots, instead of their sum.

    Attributes:
        shape: The current layout.
        parameters, names: The trained parameters, in the order of the model.
        computed: The slots that the sums contain.
    """

    def __init__(
        self,
        tracked: Tracked,
        downloads: Downloads,
        *,
        slots: int,
        micro_batch: int,
        block_size: int,
        gradient_dtype: GradientDtype,
        allocate: Callable[[int], Buffer],
        uses_host: Callable[[], bool],
        merge_rules: MergeRules,
        averages: bool = True,
    ) -> None:
        self._tracked = tracked
        self._downloads = downloads
        self._micro_batch = micro_batch
        self._block_size = block_size
        self._dtype = torch.bfloat16 if gradient_dtype == "bf16" else torch.float32
        self._allocate = allocate
        self._uses_host = uses_host
        self.buffers = ModuleBuffers(tracked, merge_rules, slots)
        self._averages = averages

        self._structure = -1
        self._trainable: dict[str, torch.nn.Parameter] = {}  # Including the frozen ones.
        self._had_gradient: list[bool] = []  # In the latest slot that had any.
        self.names = [name for name, _ in tracked.trained()]
        self._buffers_version = -1
        self._schema = b""

        self.computed: set[int] = set()
        self._is_finite: dict[int, bool] = {}
        self._terms: list[_Term] = []  # In the order of their slots.
        self._free: list[_HostBuffer] = []
        self.begin_step(0, slots)

    def begin_step(self, step: int, used_slots: int) -> None:
        """Drop all sums, and commit the module buffers."""
        self.keep(range(0))
        self._step = step
        self._blocks = Blocks(self._block_size, used_slots)
        self._rescan()
        self.buffers.commit()
        if self.buffers.version != self._buffers_version:
            self._set_layout([name for name in self.names if name in self._trainable])

    def begin_slot(self) -> None:
        """Reset the gradients and the module buffers."""
        self.drop_gradients()
        self.restore_buffers()
        self._versions = list(map(tensor_version, self._trainable.values()))

    def end_slot(self) -> None:
        """Check what the script has done to the model in a slot, and adapt the layout."""
        for (name, parameter), version in zip(self._trainable.items(), self._versions, strict=True):
            if tensor_version(parameter) != version:
                raise UsageError(
                    f"parameters were changed inside the loop over the micro-batches: {name}",
                    hint="call optimizer.step() and make any other change to the weights after "
                    "that loop, once per step",
                )
        self._rescan(quickly=True)

        # A frozen parameter with a gradient is trained too, because a GAN freezes its discriminator
        # after that one's backward pass. A slot that the script has skipped does not show this.
        has_gradient = [parameter.grad is not None for parameter in self._trainable.values()]
        if any(has_gradient) or len(has_gradient) != len(self._had_gradient):
            self._had_gradient = has_gradient
        names = [
            name
            for (name, p), had in zip(self._trainable.items(), self._had_gradient, strict=True)
            if had or p.requires_grad
        ]
        if names != self.names or self.buffers.version != self._buffers_version:
            self.buffers.check_shapes()
            self._set_layout(names)

    def has_gradients(self) -> bool:
        """Return whether any parameter has a gradient, even one that was just unfrozen."""
        return any(parameter.grad is not None for parameter in self._trainable.values())

    def drop_gradients(self) -> None:
        """Clear the gradients of all parameters, including the frozen ones."""
        for parameter in self._trainable.values():
            parameter.grad = None

    def restore_buffers(self) -> None:
        """Reset the module buffers to their committed values."""
        self.buffers.restore()

    # The layout

    def _rescan(self, *, quickly: bool = False) -> None:
        """Follow the tracked modules. Any change of their structure increases `buffers.version`."""
        structure = self._tracked.rescan_modules(quickly=quickly)
        if structure != self._structure:
            self._structure = structure
            previous = set(self._trainable.values())
            self._trainable = dict(self._tracked.trained_or_frozen())
            for removed in previous.difference(self._trainable.values()):
                removed.grad = None  # An optimizer would apply the stale gradient again.
        self.buffers.rescan(structure)

    def _set_layout(self, names: list[str]) -> None:
        entries = self.buffers.entries
        parameters = [self._trainable[name] for name in names]
        specs = [
            TensorSpec(name, dtype_name(parameter.dtype), tuple(parameter.shape))
            for name, parameter in zip(names, parameters, strict=True)
        ]
        schema = pack_schema(specs + [entry.spec for entry in entries])
        if self._terms and schema != self._schema:
            raise UnsupportedInRingMode(
                f"the micro-batches of step {self._step} differ: "
                f"{schema_difference(schema, self._schema)}",
                hint="all micro-batches of a step must train the same parameters, and persistent "
                "buffers must keep their shapes",
            )
        self.names = names
        self._buffers_version = self.buffers.version
        self.parameters = parameters
        self._device = common_device(parameters)
        if schema == self._schema:
            return

        # The gradients are in the order of the backward pass, on which their norm depends.
        reals = map(as_real, reversed(parameters))
        forms = [(_summed_dtype(real, self._dtype), real.shape) for real in reals]
        self._gradients = Packing(forms, 0, gradients=True)
        counts = (torch.float64, [_LOSS_COUNTS + len(names) + len(entries)])
        rows = [entry.form_of_rows for entry in entries]
        self._trailer = Packing([counts, *rows], self._gradients.end, gradients=False)
        self._schema = schema
        self.shape = Shape(self._gradients.sections + self._trailer.sections, schema)
        size = self._trailer.end - self._gradients.end
        self._scratch = _Views(self._trailer, torch.empty(size, dtype=torch.uint8, device=HOST))
        self._free.clear()

    def adopt_layout(self, schema: bytes) -> None:
        """Switch to the layout with which other members have computed their slots."""
        if schema == self._schema:
            return
        if self._terms:
            raise SchemaMismatch(
                f"the workers train different parameters in step {self._step}: "
                f"{schema_difference(self._schema, schema)}",
                hint="the set of trained parameters may depend only on the step number and on "
                "tracked state",
            )
        specs = unpack_schema(schema)
        self.buffers.adopt([spec for spec in specs if spec.role != GRADIENT])
        self._set_layout([spec.name for spec in specs if spec.name in self._trainable])
        if schema != self._schema:
            raise StateError(
                "this worker's modules differ from those of the run: "
                f"{schema_difference(self._schema, schema)}",
                hint="the parameter was created in a step before this worker joined; create it "
                "before ring.steps, and freeze it until it is needed",
            )

    # The gradients of the current slot

    def _slot_gradients(self) -> list[torch.Tensor | None]:
        """Return each ``.grad`` as a real, dense and detached tensor, in the layout's order."""
        gradients = []
        for parameter in reversed(self.parameters):
            grad = parameter.grad
            if grad is not None and (
                grad.requires_grad or grad.layout is not torch.strided or grad.is_complex()
            ):
                grad = as_real(grad.detach().to_dense())
            gradients.append(grad)
        return gradients

    def slot_squared_norm(self, scale: float) -> torch.Tensor:
        """Return the squared norm of the scaled gradients, which is valid after the downloads."""
        present = [grad for grad in self._slot_gradients() if grad is not None]
        if self._device != HOST:
            return self._downloads.start(squared_norm(present) * scale**2)
        scaled = (_scaled(grad, _summed_dtype(grad, torch.float32), scale) for grad in present)
        return squared_norm(scaled)

    def slot_digest(self, scale: float) -> int:
        """Return a nonzero digest. This waits for the device, which sends only checksums."""
        gradients = self._slot_gradients()
        sums = checksums([grad for grad in gradients if grad is not None])
        missing = [grad is None for grad in gradients]
        return xxhash.xxh3_64_intdigest(repr((float(scale), sums, missing)).encode()) or 1

    def slot_projection(self, scale: float) -> bytes:
        """Return the projection of the scaled gradients. This waits for the device."""
        return projections.encode(scale * projections.project(self._slot_gradients()))

    # The sums

    def add(
        self,
        slot: int,
        *,
        scale: float,
        samples: int,
        weight: float,
        loss: Callable[[], float | None],
    ) -> None:
        """Move ``.grad`` into the sums, without waiting for the device.

        The gradients count by ``scale``, the module buffers by ``samples``, and the loss by
        ``weight``. ``loss`` is called after the downloads.
        """
        downloads, terms = self._downloads, self._terms
        index, is_first = self._assign_term(slot)
        term = terms[index]
        self.computed.add(slot)

        gradients = self._slot_gradients()
        _accumulate(term.gradients, gradients, scale, is_first=is_first)
        extremes = _start_finite_check(term.gradients, gradients, downloads)
        has_gradient = [grad is not None for grad in gradients]
        self.drop_gradients()

        entries = self.buffers.entries
        read_buffers = self.buffers.download(downloads)
        trailer = term.host.trailer  # The callbacks must not keep the device's memory alive.

        def add_trailer() -> None:
            target = trailer if is_first else self._scratch
            target.data.zero_()
            counts, *rows = target.tensors
            changes = [
                entry.write(own_rows, before, after, slot, samples / self._micro_batch)
                for entry, own_rows, (before, after) in zip(
                    entries, rows, read_buffers(), strict=True
                )
            ]
            if (mean_loss := loss()) is None:
                loss_counts = (weight if any(has_gradient) else 0.0, 0.0, 0.0)
            else:
                loss_counts = (weight, mean_loss * weight, weight)
            counts.numpy()[:] = [*loss_counts, *has_gradient, *changes]
            self._is_finite[slot] = math.isfinite(mean_loss or 0.0) and all(
                map(math.isfinite, extremes)
            )
            if not is_first:
                add_all(trailer.values, target.values)

        downloads.then(add_trailer)

        # The slot may have completed a block, which can now join the sum before it.
        if self._extend_term_before(index, term.slots):
            total = terms[index - 1]
            for left, right in zip(total.gradients.values, term.gradients.values, strict=True):
                left.add_(right)
            downloads.then(functools.partial(add_all, total.host.trailer.values, trailer.values))
            # The callbacks run in order, so those of the buffer's next user follow these.
            self._free.append(terms.pop(index).host)

    def _assign_term(self, slot: int) -> tuple[int, bool]:
        """Return the index of the term to which a slot is added, and whether that term is new."""
        terms, slots = self._terms, range(slot, slot + 1)
        if terms and self._blocks.size == ANY_ORDER:
            # After a recovery, the range has a gap until this worker has computed all its slots.
            known = terms[0].slots
            terms[0].slots = range(min(known.start, slot), max(known.stop, slots.stop))
            return 0, False
        # The slot is usually the last one, but a recovery can add earlier slots.
        index = bisect.bisect(terms, slot, key=lambda term: term.slots.start)
        if self._extend_term_before(index, slots):
            return index - 1, False
        terms.insert(index, self._new_term(slots))
        return index, True

    def _extend_term_before(self, index: int, slots: range) -> bool:
        """Assign the slots to the term before ``index``, if they can be added to it."""
        if not index:
            return False
        term = self._terms[index - 1]
        is_downloaded = term.gradients.data.device != self._device
        if is_downloaded or not self._blocks.can_merge(term.slots, slots):
            return False
        term.slots = range(term.slots.start, slots.stop)
        return True

    def _new_term(self, slots: range) -> _Term:
        host = self._free.pop() if self._free else self._new_host_buffer()
        gradients = host.gradients
        if self._device != HOST:
            for term in self._terms:
                is_waiting = term.on_device is not None and not self._blocks.can_grow(term.slots)
                if is_waiting and self._uses_host():  # This frees its memory on the device.
                    start_download(term.host.memory, term.gradients.data)
                    term.gradients = term.host.gradients
            gradients = _Views(
                self._gradients, torch.empty_like(gradients.data, device=self._device)
            )
        for padding in self._gradients.padding:  # The digest of the total covers it.
            gradients.data[padding].zero_()
        return _Term(slots, host, gradients)

    def reserve_buffers(self) -> None:
        """Allocate the pages of one term and of the total, which would delay the first step."""
        if self._uses_host():
            self._free = [self._new_host_buffer() for _ in range(2)]
            for host in self._free:
                host.memory[:: mmap.PAGESIZE] = 0
                pin_once(host.memory, self._device)

    def _new_host_buffer(self) -> _HostBuffer:
        memory = self._allocate(self.shape.nbytes)
        gradients, trailer = torch.from_numpy(memory).tensor_split([self.shape.gradient_bytes])
        return _HostBuffer(
            memory, _Views(self._gradients, gradients), _Views(self._trailer, trailer)
        )

    def keep(self, slots: range) -> None:
        """Drop each sum that contains any other slot."""
        for term in self._terms.copy():
            if term.slots[0] not in slots or term.slots[-1] not in slots:
                self._downloads.wait()
                self._terms.remove(term)
                self._free.append(term.host)
                self.computed.difference_update(term.slots)

    def finish(self) -> list[int]:
        """Wait for the downloads, and return the slots whose gradient or loss is not finite."""
        self._downloads.wait()
        return [slot for slot in sorted(self.computed) if not self._is_finite[slot]]

    def prepare_sum(self, chain: int, ranges: Sequence[range]) -> Sum:
        """Return the work for the transport. Its total is intact until `add` or `begin_step`."""
        # The total borrows the first free buffer. The same slots never need a second free one.
        self._free = self._free[:1] or [self._new_host_buffer()]
        total = SlotSum(range(self._blocks.used), self._free[0].memory)
        terms = [SlotSum(term.slots, term.host.memory, term.on_device) for term in self._terms]
        self._work = Sum(
            self._step, chain, self.shape, self._blocks, ranges, terms, total, self._device
        )
        return self._work

    def apply(self, samples: int, accumulator: GradientSum | None) -> StepSummary:
        """Set ``.grad`` and the module buffers from the total of the latest `prepare_sum`."""
        on_device = self._work.total.on_device
        # The device's memory is needed for the new gradients, and the caller may keep the work.
        for part in (*self._work.terms, self._work.total):
            part.on_device = None
        return self._apply(self._free[0], on_device, samples, accumulator)

    def apply_locally(self, samples: int) -> StepSummary:
        """Set ``.grad`` and the module buffers after this worker has added all slots in order."""
        (term,) = self._terms
        return self._apply(term.host, term.gradients.data, samples, None)

    def _apply(
        self,
        host: _HostBuffer,
        data: torch.Tensor | None,
        samples: int,
        accumulator: GradientSum | None,
    ) -> StepSummary:
        self.keep(range(0))
        self.drop_gradients()
        all_counts, *rows = host.trailer.tensors
        counts = all_counts.tolist()
        first_buffer = _LOSS_COUNTS + len(self.parameters)
        counts, changes = counts[:first_buffer], counts[first_buffer:]
        self.buffers.apply(rows, changes, self._blocks.used, samples / self._micro_batch)

        values = host.gradients.values
        if data is not None:
            values = self._gradients.values(data)
        if self._device != HOST or self._dtype is torch.bfloat16:
            values = [
                part.to(self._device).to(_summed_dtype(part, torch.float32)) for part in values
            ]
        if accumulator:
            values, counts = accumulator.add(self.names, values, counts)
        totals = host.gradients.tensors
        if values is not host.gradients.values:
            totals = self._gradients.split(values)

        # Each gradient was multiplied by its weight / micro_batch, so slots of 8, 8 and 4 samples
        # give (g0 + g1 + 0.5 * g2) / 2.5. The divisors are tensors, because CUDA divides by a
        # number by multiplying with its reciprocal, which rounds differently.
        weight, loss_sum, loss_weight, *counts = counts
        divisor = (weight or samples) / self._micro_batch if self._averages else 1.0
        divisors = {part.dtype: part.new_full((), divisor) for part in values}
        if accumulator:
            accumulator.record_norm(values, divisors)
        targets, sources = [], []
        for parameter, total, count in zip(reversed(self.parameters), totals, counts, strict=True):
            if not count:
                continue
            # The script may keep a gradient, so each is a new tensor. It needs the parameter's
            # memory format, because fused optimizers pair elements by their offset.
            parameter.grad = grad = torch.empty_like(parameter)
            if grad.is_complex():
                grad = as_real(grad)
            if grad.device != self._device:
                grad.copy_(total / divisors[total.dtype])
            elif divisor != 1:
                torch.div(total, divisors[total.dtype], out=grad)
            else:  # One call for all tensors saves time on the host.
                targets.append(grad)
                sources.append(total)
        if targets:
            copy_all(targets, sources)
        return StepSummary(loss_sum / loss_weight if loss_weight else None, weight)


def _summed_dtype(tensor: torch.Tensor, default: torch.dtype) -> torch.dtype:
    return torch.float64 if tensor.dtype is torch.float64 else default


def _scaled(grad: torch.Tensor, dtype: torch.dtype, scale: float) -> torch.Tensor:
    grad = grad.to(dtype)
    return grad if scale == 1 else grad * scale


def _accumulate(
    sums: _Views, gradients: list[torch.Tensor | None], scale: float, *, is_first: bool
) -> None:
    """Copy or add scaled gradients. Adding gives the same bits as the sum of two copies would."""
    targets, sources = [], []
    for view, grad in zip(sums.tensors, gradients, strict=True):
        if grad is None and is_first:
            view.zero_()
        elif grad is None:
            view.add_(0.0)  # This turns -0.0 into 0.0.
        elif is_first or (scale == 1 and _adds_exactly(view, grad)):
            targets.append(view)
            sources.append(grad)
        else:  # `add_(grad, alpha=scale)` may skip the rounding of the product.
            view.add_(_scaled(grad, view.dtype, scale).to(view.device))
    if targets:
        (copy_all if is_first else add_all)(targets, sources)
    if is_first and scale != 1:
        for values in sums.values:
            values.mul_(scale)


def _adds_exactly(total: torch.Tensor, grad: torch.Tensor) -> bool:
    """Return whether a gradient needs neither a transfer nor rounding before it is added."""
    is_wider = grad.dtype is total.dtype or grad.itemsize < total.itemsize
    return is_wider and grad.is_cpu is total.is_cpu


def _start_finite_check(
    sums: _Views, gradients: list[torch.Tensor | None], downloads: Downloads
) -> list[torch.Tensor]:
    """Return scalars that are finite, after the downloads, unless a gradient has NaN or Inf."""
    # A finite sum implies finite gradients, so one check per section is usually enough on the CPU.
    if sums.data.is_cpu and all(math.isfinite(values.sum()) for values in sums.values):
        return []
    present = [grad for grad in gradients if grad is not None and grad.numel()]
    return [downloads.start(torch.nn.utils.get_total_norm(present, math.inf))]
