"""Packs a micro-batch's gradients, module buffers and loss into one buffer for the all-reduce.

A flat buffer starts with the gradients, which are stored on the model's device until a transport
needs them:

* ``f4``: the gradients of all parameters with at most 32 bits per real number, converted to fp32.
  With ``--gradient-dtype bf16``, they are converted to ``bf16`` instead, and every addition rounds
  to that precision.
* ``f8``: the gradients of fp64 and complex128 parameters.

The rest is the *trailer*, which is always in host memory:

* ``f4``: module buffers.
* ``f8``: the module buffers that need fp64, then one count per tensor, then three loss statistics.
  A count is the number of slots in which the parameter had a gradient or the buffer changed. The
  statistics are the weight of the slots that contributed, the weighted sum of the losses, and the
  weight of that sum.
* ``raw``: module buffers that cannot be summed. The result has the bytes of slot 0.

See "The ordered all-reduce" in docs/design/ring-worker.md.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Literal, NamedTuple

import msgspec
import numpy as np
import torch

from reknit._compat import torch_internals
from reknit._utils.errors import StateError, UsageError
from reknit._utils.large_buffers import Buffer
from reknit.checkpoint.formats.non_tensor_codec import dtype_name
from reknit.events import GradientDtype
from reknit.worker.process import accelerator
from reknit.worker.process.accelerator import HOST, Downloads
from reknit.worker.reduction import flat_layout
from reknit.worker.reduction.flat_layout import Section, Shape, TensorSpec
from reknit.worker.ring.replica.tracked import Tracked
from reknit.worker.state.tensors.checksums import row_sums

from .accumulation import GradientSum
from .module_buffers import BufferValues, Cell, ModuleBuffers, as_real

_CREATED_LATE_HINT = (
    "the parameter was created in a step before this worker joined; create it before ring.steps, "
    "and freeze it until it is needed"
)
# A worker with one sum alternates between that sum, the new result and the previous result.
_CACHED_BUFFERS = 3
_DTYPES = {"f4": torch.float32, "f8": torch.float64}
_ALIGNMENT = 8
_LOSS_STATS_BYTES = 24
"""The size of the three loss statistics at the end of the trailer's ``f8`` section."""


class _Trailer:
    """The memory of a flat buffer's trailer, with views of its module buffers and statistics."""

    def __init__(self, buffers: ModuleBuffers, parameters: int, offset: int) -> None:
        cells = [cell for entry in buffers.entries for cell in entry.cells]
        f4_length = sum(_lengths(cells, "f4"))
        f8_length = sum(_lengths(cells, "f8"))

        # Byte offsets within the trailer.
        f8_start = _aligned(4 * f4_length)
        counts_start = f8_start + 8 * f8_length
        stats_start = counts_start + 8 * (parameters + len(buffers.entries))
        raw_start = stats_start + _LOSS_STATS_BYTES
        end = raw_start + sum(_aligned(length) for length in _lengths(cells, "raw"))

        self.sections = [
            Section("f4", offset, offset + f8_start),
            Section("f8", offset + f8_start, offset + raw_start),
            Section("raw", offset + raw_start, offset + end),
        ]
        self.memory: Buffer = np.zeros(end, np.uint8)
        self.counts = self.memory[counts_start:stats_start].view(np.float64)
        self.loss_stats = self.memory[stats_start:raw_start].view(np.float64)

        flat = torch.from_numpy(self.memory)
        parts = {
            "f4": flat[:f8_start].view(torch.float32),
            "f8": flat[f8_start:raw_start].view(torch.float64),
            "raw": flat[raw_start:],
        }
        summed = (parts["f4"][:f4_length], parts["f8"][:f8_length])
        self.summed = [values for values in summed if len(values)]
        used = dict.fromkeys(parts, 0)

        def allocate(cell: Cell) -> torch.Tensor:
            start = used[cell.section]
            used[cell.section] += _aligned(cell.length) if cell.section == "raw" else cell.length
            return parts[cell.section][start : start + cell.length]

        self.buffers = [
            entry.view([allocate(cell) for cell in entry.cells]) for entry in buffers.entries
        ]


class HostViews(NamedTuple):
    """The gradients of a flat buffer in host memory, as tensors."""

    buffer: Buffer
    gradients: torch.Tensor  # The bytes of the gradient sections.
    sections: list[torch.Tensor]  # The values of each section.
    parameters: list[torch.Tensor]  # One view for each parameter, in the order of the layout.


class StepSummary(msgspec.Struct, frozen=True):
    """The mean loss and the total sample weight of a step, after the all-reduce."""

    # The mean loss over the global batch, or None if the script reported no loss.
    loss: float | None
    # The total weight, usually in samples, of the slots that produced a loss or a gradient.
    weight: float


class FlatLayout:
    """Copies the gradients and buffers of the tracked modules to and from flat all-reduce buffers.

    The layout follows the script, which can freeze parameters and replace layers.
    :meth:`update_layout` checks for such changes after each slot, and :meth:`adopt_layout` switches
    to the layout of a result that other workers computed.

    The training thread calls these methods in each step:

    1. :meth:`commit_buffers`, before the first slot.
    2. For each slot, :meth:`begin_slot`. After its backward pass, :meth:`check_unchanged`,
       :meth:`update_layout`, :meth:`copy_gradients` or :meth:`add_gradients`, and
       :meth:`make_trailer`.
    3. :meth:`adopt_layout` and :meth:`apply`, with the result of the all-reduce.

    Args:
        tracked: The tracked objects.
        slots: The number of slots per step.
        gradient_dtype: The precision of the first gradient section.

    Attributes:
        parameters: The trained parameters, in the order of their registration.
        layout: The same parameters, in their order in the flat buffer.
        device: The device that holds all trained parameters, or the CPU if they are on different
            devices.
        buffers: The buffers of the tracked modules.
        shape: The sections and contents of a flat buffer. It is equal on all workers that have
            equal modules.
    """

    def __init__(
        self, tracked: Tracked, *, slots: int = 1, gradient_dtype: GradientDtype = "fp32"
    ) -> None:
        self._tracked = tracked
        self._first_section_dtype = torch.bfloat16 if gradient_dtype == "bf16" else torch.float32
        # For each trainable parameter, its version counter at the start of the slot.
        self._versions: list[int] = []
        # For each trainable parameter, whether it had a gradient in the latest slot that had any.
        self._had_gradient: list[bool] = []
        self._structure = tracked.structure()
        self._trainable = tracked.trainable()
        self.buffers = ModuleBuffers(tracked, slots)
        self.parameters: list[torch.nn.Parameter] = []
        self._build_layout(tracked.trained())

    def _build_layout(self, trained: list[tuple[str, torch.nn.Parameter]]) -> None:
        """Compute the layout for the given trained parameters and the current module buffers.

        This always assigns a new ``shape`` object, by which `SlotRunner` detects the change.
        """
        kept = {id(parameter) for _, parameter in trained}
        for parameter in self.parameters:
            if id(parameter) not in kept:
                # Otherwise an optimizer would apply the stale gradient again.
                parameter.grad = None

        self._trained = trained
        # By the ID of the buffer, which the views keep alive.
        self._host_views: dict[int, HostViews] = {}
        self._is_trained = [id(parameter) in kept for _, parameter in self._trainable]
        self._buffers_version = self.buffers.version
        self.parameters = [parameter for _, parameter in trained]
        # Backward reaches the last layers first, so in this order the first chunks are complete
        # early.
        self.layout = self.parameters[::-1]
        self.device = accelerator.common_device(self.layout)
        self._cells = [_gradient_cell(p.dtype, p.numel()) for p in self.layout]
        self._real_shapes = [_real_shape(p) for p in self.layout]
        self._sizes = {section: _lengths(self._cells, section) for section in _DTYPES}

        # The size of the first section without its padding.
        self._first_section_bytes = self._first_section_dtype.itemsize * sum(self._sizes["f4"])
        self._f8_start = _aligned(self._first_section_bytes)
        end = self._f8_start + 8 * sum(self._sizes["f8"])
        self._trailer = _Trailer(self.buffers, len(self.layout), end)
        first_section: Literal["bf16", "f4"] = "f4"
        if self._first_section_dtype == torch.bfloat16:
            first_section = "bf16"
        sections = [
            Section(first_section, 0, self._f8_start, gradients=True),
            Section("f8", self._f8_start, end, gradients=True),
            *self._trailer.sections,
        ]
        items = [
            TensorSpec(name, dtype_name(p.dtype), tuple(p.shape)) for name, p in reversed(trained)
        ]
        items += [entry.item for entry in self.buffers.entries]
        nonempty = tuple(section for section in sections if section.end > section.start)
        self.shape = Shape(nonempty, flat_layout.pack_schema(items))

    def update_layout(self) -> bool:
        """Update the layout after a micro-batch's backward pass, and return whether it changed.

        A parameter counts as trained if it requires a gradient after the slot, or if it received
        one during the slot.
        """
        structure = self._tracked.structure()
        if structure != self._structure:
            self._structure = structure
            self._trainable = self._tracked.trainable()
            # The old flags describe different parameters, so they must not match below.
            self._is_trained = []

        has_gradient = [p.grad is not None for _, p in self._trainable]
        # Without any gradient, the script has skipped this micro-batch.
        if any(has_gradient) or len(has_gradient) != len(self._had_gradient):
            self._had_gradient = has_gradient
        flags = [
            p.requires_grad or had_gradient
            for (_, p), had_gradient in zip(self._trainable, self._had_gradient, strict=True)
        ]
        if self.buffers.outdated:
            self.buffers.rebuild(in_step=True)
        if flags == self._is_trained and self.buffers.version == self._buffers_version:
            return False

        before = self.shape
        self._build_layout(list(itertools.compress(self._trainable, flags)))
        return not self.shape.matches(before)

    @property
    def is_current(self) -> bool:
        """Whether the layout contains exactly the parameters that currently require a gradient."""
        return [p.requires_grad for _, p in self._trainable] == self._is_trained

    def adopt_layout(self, shape: Shape) -> bool:
        """Switch to the layout of an all-reduce result, and return whether the layout changed.

        Raises:
            StateError: If the result contains a tensor that this worker does not have.
        """
        if shape.schema == self.shape.schema:
            return False

        items = flat_layout.unpack_schema(shape.schema)
        by_name = dict(self._tracked.parameters())
        trained = [
            (item.name, _find_parameter(by_name, item))
            for item in items
            if item.role == flat_layout.GRADIENT
        ]
        self.buffers.adopt([item for item in items if item.role != flat_layout.GRADIENT])
        self._structure = self._tracked.structure()
        self._trainable = self._tracked.trainable()
        self._build_layout(trained[::-1])
        if shape.schema != self.shape.schema:
            raise StateError(
                "this worker's modules differ from those of the run: "
                f"{flat_layout.schema_difference(self.shape.schema, shape.schema)}",
                hint=_CREATED_LATE_HINT,
            )
        return True

    def begin_slot(self) -> None:
        """Clear the gradients, and reset the module buffers to the start of the step."""
        self.drop_gradients()
        self._versions = self._parameter_versions()
        self.restore_buffers()

    def _parameter_versions(self) -> list[int]:
        return [torch_internals.tensor_version(parameter) for _, parameter in self._trainable]

    def drop_gradients(self) -> None:
        """Set the gradients of all trained parameters to None."""
        for parameter in self.layout:
            parameter.grad = None

    def check_unchanged(self) -> None:
        """Raise a ``UsageError`` if a parameter was modified in place since :meth:`begin_slot`."""
        versions = self._parameter_versions()
        if versions == self._versions:
            return
        for (name, _), old, new in zip(self._trainable, self._versions, versions, strict=True):
            if old == new:
                continue
            raise UsageError(
                f"parameters were changed inside the loop over the micro-batches: {name}",
                hint=(
                    "call optimizer.step() and make any other change to the weights after that "
                    "loop, once per step"
                ),
            )

    def restore_buffers(self) -> None:
        """Reset the module buffers to their values at the start of the step."""
        self.buffers.restore()

    def name_of(self, position: int) -> str:
        """Return the name of the parameter at the given position in the flat buffer layout."""
        return self._trained[-1 - position][0]

    def sections(self, gradients: torch.Tensor) -> list[torch.Tensor]:
        """Return the values in the bytes of each gradient section, omitting an empty section."""
        bounds = (
            (0, self._first_section_bytes, self._first_section_dtype),
            (self._f8_start, gradients.numel(), torch.float64),
        )
        return [gradients[start:end].view(dtype) for start, end, dtype in bounds if end > start]

    def views(self, gradients: torch.Tensor) -> list[torch.Tensor]:
        """Split the bytes of the gradient sections into real-valued views, in layout order."""
        self.clear_padding(gradients)
        return self._split(self.sections(gradients))

    def clear_padding(self, gradients: torch.Tensor) -> None:
        """Zero the bytes between the gradient sections, because the result's hash covers them."""
        if self._first_section_bytes < self._f8_start:
            gradients[self._first_section_bytes : self._f8_start].zero_()

    def host_views(self, buffer: Buffer) -> HostViews:
        """Return views of a flat buffer in host memory.

        They are cached, because each one takes microseconds.
        """
        if id(buffer) in self._host_views:
            return self._host_views[id(buffer)]

        if len(self._host_views) == _CACHED_BUFFERS:
            oldest = next(iter(self._host_views))
            del self._host_views[oldest]
        gradients = torch.from_numpy(buffer[: self.shape.gradient_bytes])
        sections = self.sections(gradients)
        views = HostViews(buffer, gradients, sections, self._split(sections))
        self._host_views[id(buffer)] = views
        return views

    def _split(self, sections: Sequence[torch.Tensor]) -> list[torch.Tensor]:
        """Split the values of the gradient sections into one view for each parameter."""
        kinds = [kind for kind, sizes in self._sizes.items() if sum(sizes)]
        parts = {
            kind: iter(values.split(self._sizes[kind]))
            for kind, values in zip(kinds, sections, strict=True)
        }
        views = []
        for cell, shape in zip(self._cells, self._real_shapes, strict=True):
            if cell.section in parts:
                views.append(next(parts[cell.section]).view(shape))
            else:  # No parameter of that section has any elements.
                views.append(torch.empty(shape, device=self.device))
        return views

    def gradient_offsets(self) -> list[int]:
        """Return, for n = 0, 1, ..., how many leading bytes the first n gradients fill."""
        filled = 0
        offsets = [filled]
        for cell in self._cells:
            if cell.section == "f4":
                filled += self._first_section_dtype.itemsize * cell.length
            offsets.append(filled)
        return offsets

    # The following methods read the gradients of the current micro-batch from `.grad`.

    def _current_gradients(self) -> list[torch.Tensor | None]:
        return [_dense_gradient(parameter) for parameter in self.layout]

    def scaled_gradients(self, scale: float) -> Iterator[torch.Tensor]:
        """Yield each existing gradient in fp32 or fp64, multiplied by ``scale``."""
        for cell, grad in zip(self._cells, self._current_gradients(), strict=True):
            if grad is not None:
                yield _scaled(grad, _DTYPES[cell.section], scale)

    def gradient_digest(self, scale: float) -> int:
        """Return a nonzero digest of the gradients.

        It waits for the device, which only sends their checksums.
        """
        missing = torch.tensor(
            [p.grad is None for p in self.layout], dtype=torch.uint8, device=HOST
        )
        total_bytes = sum(_DTYPES[cell.section].itemsize * cell.length for cell in self._cells)

        def summarize(grad: torch.Tensor) -> torch.Tensor:
            data = grad.contiguous().view(-1).view(torch.uint8)
            if data.device == HOST:
                return data
            return row_sums(data, total_bytes=total_bytes)

        summaries = map(summarize, self.scaled_gradients(scale))
        return accelerator.hash_bytes(itertools.chain([missing], summaries))

    def check_finite(self, sums: torch.Tensor, downloads: Downloads) -> Callable[[], bool]:
        """Start to check the gradients for NaN and Inf.

        The function returns the result after the downloads.

        ``sums`` is the buffer to which the gradients were added. A finite sum implies finite
        gradients, so one check per section is usually enough on the CPU.
        """
        if sums.is_cpu and all(math.isfinite(values.sum()) for values in self.sections(sums)):
            return lambda: True

        gradients = [
            grad for grad in self._current_gradients() if grad is not None and grad.numel()
        ]
        on_devices = [grad for grad in gradients if not grad.is_cpu]
        finite = all(grad.isfinite().all() for grad in gradients if grad.is_cpu)
        if not on_devices:
            return lambda: finite
        largest = downloads.start(torch.nn.utils.get_total_norm(on_devices, math.inf))
        return lambda: finite and math.isfinite(largest)

    def copy_gradients(
        self, views: Sequence[torch.Tensor], scale: float, copied: Sequence[bool] = ()
    ) -> None:
        """Write the gradients, multiplied by ``scale``, to the views of a flat buffer.

        ``copied`` marks the gradients that are already in their views, without the factor.
        """
        if not copied:
            copied = [False] * len(views)
        targets = []
        sources = []
        for view, grad, is_copied in zip(views, self._current_gradients(), copied, strict=True):
            if is_copied:
                continue
            if grad is None:
                view.zero_()
            else:
                targets.append(view)
                sources.append(grad)
        if targets:
            torch_internals.copy_all(targets, sources)

        if scale != 1.0:
            for view in views:
                view.mul_(scale)

    def add_gradients(self, views: Sequence[torch.Tensor], scale: float) -> None:
        """Add what :meth:`copy_gradients` would write to the views of a flat buffer."""
        for view, grad in zip(views, self._current_gradients(), strict=True):
            if grad is None:
                view.add_(0.0)  # This is not redundant, because it turns -0 into 0.
            else:
                # `alpha` would not round the product first.
                view.add_(_scaled(grad, view.dtype, scale).to(view.device))

    def has_gradients(self) -> list[bool]:
        """Return whether each parameter has a gradient, in the order of the layout."""
        return [parameter.grad is not None for parameter in self.layout]

    def make_trailer(
        self,
        values: BufferValues,
        has_gradients: Sequence[bool],
        *,
        slot: int,
        weight: float,
        loss: float | None,
        counts: float,
    ) -> Buffer:
        """Return the trailer of a micro-batch's flat buffer.

        Args:
            values: The module buffers before and after the micro-batch.
            has_gradients: See :meth:`has_gradients`.
            slot: The index of the slot.
            weight: The factor for module buffers: the slot's samples divided by the micro-batch
                size.
            loss: The slot's mean loss, or None if the script reported none.
            counts: The number of items that the loss is a mean over.
        """
        trailer = self._trailer
        trailer.counts[:] = [*has_gradients, *self.buffers.write(values, trailer.buffers)]
        if weight != 1.0:
            for summed in trailer.summed:
                summed.mul_(weight)
        self.buffers.write_merged(values, trailer.buffers, slot)

        if loss is not None:
            trailer.loss_stats[:] = (counts, loss * counts, counts)
        elif any(has_gradients):
            trailer.loss_stats[:] = (counts, 0.0, 0.0)
        else:
            trailer.loss_stats[:] = 0.0
        return trailer.memory.copy()

    def apply(
        self,
        result: Buffer,
        on_device: torch.Tensor | None = None,
        *,
        samples: int,
        micro_batch: int,
        used: int,
        rounds: GradientSum | None = None,
    ) -> StepSummary:
        """Set ``.grad`` to the mean gradient in a reduced buffer, and update the module buffers.

        The mean excludes micro-batches without a backward pass. A parameter that received no
        gradient in any slot gets ``.grad = None``. Every other parameter gets a new tensor.

        Args:
            result: The sum of the flat buffers of all slots. It is not modified.
            on_device: The bytes of its gradient sections, if they are not in ``result``.
            samples: The number of samples in the step.
            micro_batch: The number of samples in a full micro-batch.
            used: The number of slots that contained samples.
            rounds: With gradient accumulation, the sum of the step's earlier rounds. The result is
                added to it.
        """
        self.drop_gradients()
        trailer = self._trailer
        trailer.memory[:] = result[self.shape.gradient_bytes :]
        counts = trailer.counts.tolist()
        gradient_counts = counts[: len(self.layout)]
        buffer_counts = counts[len(self.layout) :]
        loss_stats = trailer.loss_stats.tolist()

        is_on_host = on_device is None and self.device == HOST
        if is_on_host and rounds is None and self._first_section_dtype == torch.float32:
            views = self.host_views(result)
            sections = views.sections
            totals = views.parameters
        else:
            sections = self._sections_on_device(result, on_device)
            if rounds is not None:
                names = [name for name, _ in self._trained]
                sections, gradient_counts, loss_stats = rounds.add(
                    names, sections, gradient_counts, loss_stats
                )
            totals = self._split(sections)

        summary = _summary(loss_stats)
        weight = summary.weight or samples
        # CUDA divides by a Python number by multiplying with its reciprocal, which rounds
        # differently.
        divisors = {values.dtype: values.new_full((), weight / micro_batch) for values in sections}
        if rounds is not None:
            rounds.record_norm(values / divisors[values.dtype] for values in sections)
        for parameter, total, count in zip(self.layout, totals, gradient_counts, strict=True):
            if count:
                parameter.grad = _mean(parameter, total, divisors.get(total.dtype))

        self.buffers.apply(trailer.buffers, buffer_counts, used, samples / micro_batch)
        if self.buffers.version != self._buffers_version:
            self._build_layout(self._trained)
        return summary

    def _sections_on_device(
        self, result: Buffer, on_device: torch.Tensor | None
    ) -> list[torch.Tensor]:
        """Return the gradient sections of a result on the model's device, in at least fp32."""
        if on_device is None:
            on_device = torch.from_numpy(result[: self.shape.gradient_bytes]).to(self.device)
        sections = self.sections(on_device)
        if sections and sections[0].dtype == torch.bfloat16:
            sections[0] = sections[0].float()
        return sections

    def commit_buffers(self) -> None:
        """Make the module buffers' current values those that every micro-batch starts from."""
        self._tracked.structure()
        self.buffers.commit()
        if self.buffers.version != self._buffers_version:
            self._build_layout(self._trained)

    def set_gradients(
        self, gradients: Sequence[tuple[torch.nn.Parameter, torch.Tensor | None]]
    ) -> None:
        """Set the given gradients, and clear those of all other trained parameters."""
        self.drop_gradients()
        for parameter, gradient in gradients:
            parameter.grad = gradient


def read_summary(shape: Shape, result: Buffer) -> StepSummary:
    """Return the loss statistics that are stored next to the gradients in a flat buffer.

    This is thread-safe.
    """
    end = next(
        section.end for section in shape.sections if section.dtype == "f8" and not section.gradients
    )
    return _summary(result[end - _LOSS_STATS_BYTES : end].view(np.float64).tolist())


def _summary(loss_stats: Sequence[float]) -> StepSummary:
    weight, loss_sum, loss_weight = loss_stats
    loss = loss_sum / loss_weight if loss_weight else None
    return StepSummary(loss, weight)


def _find_parameter(by_name: dict[str, torch.nn.Parameter], spec: TensorSpec) -> torch.nn.Parameter:
    """Return the parameter that matches ``spec``, or raise ``StateError``."""
    parameter = by_name.get(spec.name)
    if parameter is None:
        problem = "which this worker does not have"
    else:
        dtype = dtype_name(parameter.dtype)
        shape = tuple(parameter.shape)
        if dtype == spec.dtype and shape == spec.shape:
            return parameter
        problem = f"but on this worker it is {dtype} {shape}"
    raise StateError(
        f"the run trains the parameter {spec.name}, {spec.description}, {problem}",
        hint=_CREATED_LATE_HINT,
    )


def _gradient_cell(dtype: torch.dtype, numel: int) -> Cell:
    """Return the slice of the flat buffer that a gradient needs."""
    section = "f8" if dtype.to_real() == torch.float64 else "f4"
    length = 2 * numel if dtype.is_complex else numel
    return Cell(section, length)


def _lengths(cells: Iterable[Cell], section: str) -> list[int]:
    return [cell.length for cell in cells if cell.section == section]


def _aligned(size: int) -> int:
    return math.ceil(size / _ALIGNMENT) * _ALIGNMENT


def _dense_gradient(parameter: torch.Tensor) -> torch.Tensor | None:
    """Return a parameter's gradient, if any, as a real, strided and detached tensor."""
    grad = parameter.grad
    if grad is None:
        return None
    if grad.requires_grad:
        grad = grad.detach()
    if grad.layout is not torch.strided:
        grad = grad.to_dense()
    return as_real(grad)


def _scaled(grad: torch.Tensor, dtype: torch.dtype, scale: float) -> torch.Tensor:
    converted = grad.to(dtype)
    return converted if scale == 1.0 else converted * scale


def _mean(
    parameter: torch.Tensor, total: torch.Tensor, divisor: torch.Tensor | None
) -> torch.Tensor:
    """Return a new gradient for a parameter.

    ``divisor`` can be None if the parameter has no elements.
    """
    # Fused optimizers pair elements by memory offset, so the gradient needs the parameter's memory
    # format.
    grad = torch.empty_like(parameter)
    if divisor is None:
        return grad

    target = torch.view_as_real(grad) if grad.is_complex() else grad
    if target.device == total.device:
        torch.div(total, divisor, out=target)
    else:
        target.copy_(total / divisor)
    return grad


def _real_shape(tensor: torch.Tensor) -> tuple[int, ...]:
    """Return the shape of ``as_real(tensor)``."""
    return (*tensor.shape, 2) if tensor.is_complex() else tuple(tensor.shape)
