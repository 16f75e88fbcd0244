"""Packs the gradients, module buffers and loss of a micro-batch slot into one flat buffer for the all-reduce.

A flat buffer has up to three sections:

* ``f4``: the gradients of fp32, bf16, fp16 and complex64 parameters, then module buffers, then one count per tensor. A
  count is the number of slots in which the parameter had a gradient or the buffer changed.
* ``f8``: the gradients and module buffers that need fp64, then three loss statistics: the weight of the slots that
  contributed, the weighted sum of the losses, and the weight of that sum.
* ``raw``: module buffers that cannot be summed. The result has the bytes of slot 0.

See "The ordered all-reduce" in docs/design/ring-worker.md.
"""

from __future__ import annotations

import dataclasses
import itertools
from collections import OrderedDict
from collections.abc import Sequence

import msgspec
import numpy as np
import numpy.typing as npt
import torch

from reknit.checkpoint.formats.non_tensor_codec import dtype_name
from reknit.runtime import _torch_compat
from reknit.runtime.errors import StateError, UsageError
from reknit.runtime.large_buffers import Buffer
from reknit.worker.collective import flat_layout
from reknit.worker.collective.flat_layout import Section, Shape, TensorSpec
from reknit.worker.state.tracked import Tracked

from .accumulation import GradientSum
from .module_buffers import Cell, ModuleBuffers, as_real

_CREATED_LATE_HINT = (
    "the parameter was created in a step before this worker joined; create it before ring.steps, and freeze it "
    "until it is needed"
)
_LOSS_STATS_BYTES = 24
"""The size of the three loss statistics at the end of the ``f8`` section."""


@dataclasses.dataclass(slots=True)
class _Views:
    """Tensor views of the gradients, module buffers and statistics in one flat all-reduce buffer."""

    buffer: Buffer
    parameters: list[torch.Tensor]
    buffers: list[list[torch.Tensor]]
    # All gradients, and all values of module buffers, as one tensor per nonempty section.
    gradients: list[torch.Tensor]
    module_buffers: list[torch.Tensor]
    counts: npt.NDArray[np.float32]
    loss_stats: npt.NDArray[np.float64]  # See the description of the `f8` section in the module docstring.
    means: Sequence[torch.Tensor] = ()  # Created by `FlatLayout._means` when the buffer first holds a result.


class StepSummary(msgspec.Struct, frozen=True):
    """The mean loss and the total sample weight of a step, after the all-reduce."""

    loss: float | None  # The mean loss over the global batch, or None if the script reported no loss.
    # The total weight, usually in samples, of the slots that produced a loss or a gradient.
    weight: float


class FlatLayout:
    """Copies the gradients and buffers of the tracked modules to and from flat all-reduce buffers.

    The layout follows the script, which can freeze parameters and replace layers. :meth:`update_layout` checks for such
    changes after each slot, and :meth:`adopt_layout` switches to the layout of a result that other workers computed.

    Args:
        tracked: The tracked objects.
        slots: The number of slots per step.
        max_cached_views: The number of flat buffers whose views are cached. It should exceed the number in use.

    Attributes:
        parameters: The trained parameters, in the order of their registration.
        layout: The same parameters, in their order in the flat buffer.
        buffers: The buffers of the tracked modules.
        shape: The sections and contents of a flat buffer. It is equal on all workers that have equal modules.
    """

    def __init__(self, tracked: Tracked, *, slots: int = 1, max_cached_views: int = 16) -> None:
        self._tracked = tracked
        self._max_cached_views = max_cached_views
        self._versions: list[int] = []
        self._had_gradient: list[bool] = []
        self._structure = tracked.structure()
        self._trainable = tracked.trainable()
        self.buffers = ModuleBuffers(tracked, slots)
        self.parameters: list[torch.nn.Parameter] = []
        self._build_layout(tracked.trained())

    def _build_layout(self, trained: list[tuple[str, torch.nn.Parameter]]) -> None:
        """Compute the layout for the given trained parameters and the current module buffers."""
        kept = {id(parameter) for _, parameter in trained}
        for parameter in self.parameters:
            if id(parameter) not in kept:
                parameter.grad = None  # Otherwise an optimizer would apply the stale gradient again.
        self._trained = trained
        self._is_trained = [parameter in kept for parameter in map(id, (p for _, p in self._trainable))]
        self._buffers_version = self.buffers.version
        self.parameters = [parameter for _, parameter in trained]
        # Backward reaches the last layers first, so in this order the first chunks are complete early.
        self.layout = self._parameters = self.parameters[::-1]
        entries = self.buffers.entries
        self._cells = [
            *(_gradient_cell(p.dtype, p.numel()) for p in self._parameters),
            *(cell for entry in entries for cell in entry.cells),
        ]
        self._num_tensors = counts = len(self._parameters) + len(entries)
        self._f4_values = sum(n for kind, n in self._cells if kind == "f4")
        self._f8_values = sum(n for kind, n in self._cells if kind == "f8")
        gradients = self._cells[: len(self._parameters)]
        self._f4_gradients = sum(n for kind, n in gradients if kind == "f4")
        self._f8_gradients = sum(n for kind, n in gradients if kind == "f8")
        raw = sum(-(-n // 8) * 8 for kind, n in self._cells if kind == "raw")
        f4 = self._f4_values + counts
        f4 += f4 % 2
        end4, end8 = 4 * f4, 4 * f4 + 8 * (self._f8_values + 3)
        sections = [
            Section("f4", 0, end4, gradients=4 * self._f4_gradients),
            Section("f8", end4, end8, gradients=8 * self._f8_gradients),
            Section("raw", end8, end8 + raw),
        ]
        items = [TensorSpec(name, dtype_name(p.dtype), tuple(p.shape)) for name, p in reversed(trained)]
        holds = flat_layout.pack_schema([*items, *(entry.item for entry in entries)])
        self.shape = Shape(tuple(s for s in sections if s.end > s.start), holds)
        self._bounds = (end4, end8, end8 + raw)
        self._cache: OrderedDict[int, _Views] = OrderedDict()
        tensors = [*self._parameters, *(tensor for _, tensor in self.buffers.committed)]
        self._gpus = sorted({t.device for t in tensors if t.device.type == "cuda"}, key=str)
        pin = bool(self._gpus)
        self._out4 = torch.empty(self._f4_values, dtype=torch.float32, device="cpu", pin_memory=pin)
        self._out8 = torch.empty(self._f8_values, dtype=torch.float64, device="cpu", pin_memory=pin)
        self._out_gradients, self._out_buffers = self._split(self._out4, self._out8)
        self._grads = self._make_grads()

    def update_layout(self) -> bool:
        """Update the flat buffer layout after a micro-batch's backward pass, and return whether it has changed.

        A parameter counts as trained if it requires a gradient after the slot, or if it received one during the slot.
        """
        structure = self._tracked.structure()
        if structure != self._structure:
            self._structure, self._trainable = structure, self._tracked.trainable()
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
        self._build_layout([pair for pair, is_trained in zip(self._trainable, flags, strict=True) if is_trained])
        return not self.shape.matches(before)

    @property
    def is_current(self) -> bool:
        """Whether the flat buffer layout contains exactly the parameters that currently require a gradient."""
        return [p.requires_grad for _, p in self._trainable] == self._is_trained

    def adopt_layout(self, shape: Shape) -> bool:
        """Switch to the flat buffer layout of an all-reduce result, and return whether the layout has changed.

        Raises:
            StateError: If the result contains a tensor that this worker does not have.
        """
        if shape.schema == self.shape.schema:
            return False
        items = flat_layout.unpack_schema(shape.schema)
        by_name = dict(self._tracked.parameters())
        trained = []
        for item in items:
            if item.role != flat_layout.GRADIENT:
                continue
            parameter = by_name.get(item.name)
            if parameter is None or (dtype_name(parameter.dtype), tuple(parameter.shape)) != (item.dtype, item.shape):
                what = (
                    "which this worker does not have"
                    if parameter is None
                    else f"but on this worker it is {_describe(parameter)}"
                )
                raise StateError(
                    f"the run trains the parameter {item.name}, {item.description}, {what}", hint=_CREATED_LATE_HINT
                )
            trained.append((item.name, parameter))
        self.buffers.adopt([item for item in items if item.role != flat_layout.GRADIENT])
        self._structure, self._trainable = self._tracked.structure(), self._tracked.trainable()
        self._build_layout(trained[::-1])
        if shape.schema != self.shape.schema:
            raise StateError(
                "this worker's modules differ from those of the run: "
                f"{flat_layout.schema_difference(self.shape.schema, shape.schema)}",
                hint=_CREATED_LATE_HINT,
            )
        return True

    def begin_slot(self) -> None:
        """Clear the gradients, and reset the module buffers to their values at the start of the step."""
        self.drop_gradients()
        self._versions = [_torch_compat.tensor_version(parameter) for _, parameter in self._trainable]
        self.restore_buffers()

    def drop_gradients(self) -> None:
        """Set the gradients of all trained parameters to None."""
        for parameter in self._parameters:
            parameter.grad = None

    def check_unchanged(self) -> None:
        """Raise a ``UsageError`` if a parameter was modified in place since :meth:`begin_slot`."""
        now = [_torch_compat.tensor_version(parameter) for _, parameter in self._trainable]
        if now != self._versions:
            first = next(i for i, (a, b) in enumerate(zip(now, self._versions, strict=True)) if a != b)
            raise UsageError(
                f"parameters were changed inside the loop over the micro-batches: {self._trainable[first][0]}",
                hint="call optimizer.step() and make any other change to the weights after that loop, once per step",
            )

    def restore_buffers(self) -> None:
        """Reset the module buffers to their values at the start of the step, which every micro-batch starts from."""
        self.buffers.restore()

    def name_of(self, position: int) -> str:
        """Return the name of the parameter at the given position in the flat buffer layout."""
        return self._trained[-1 - position][0]

    def gradients(self, buffer: Buffer) -> list[torch.Tensor]:
        """Return real-valued views of the gradients in a flat buffer, in the order of the layout."""
        return self._views(buffer).parameters

    def gradient_offsets(self) -> list[int]:
        """Return, for n = 0, 1, ..., how many leading bytes of a flat buffer the first n gradients fill."""
        sizes = (4 * n if kind == "f4" else 0 for kind, n in self._cells[: len(self._parameters)])
        return list(itertools.accumulate(sizes, initial=0))

    def collect(
        self,
        out: Buffer,
        *,
        slot: int = 0,
        weight: float,
        scale: float,
        loss: float | None,
        counts: float,
        copied: Sequence[bool] = (),
    ) -> None:
        """Move the gradients, module buffers and loss of a micro-batch into a flat buffer, and clear ``.grad``.

        Args:
            out: The flat buffer to write.
            slot: The index of the slot.
            weight: The factor for module buffers: the slot's samples divided by the micro-batch size.
            scale: The factor for gradients. It differs from ``weight`` if the loss is not a mean over samples.
            loss: The slot's mean loss, or None if the script reported none.
            counts: The number of items that the loss is a mean over.
            copied: For each gradient, whether it is in ``out`` already. Empty if none is.
        """
        views = self._views(out)
        targets, sources, empty = [], [], []
        present = [0.0] * self._num_tensors
        for position, (parameter, view) in enumerate(zip(self._parameters, views.parameters, strict=True)):
            grad = parameter.grad
            is_copied = bool(copied) and copied[position]
            if grad is None:
                if not is_copied:
                    empty.append(view)
                continue
            present[position] = 1.0
            parameter.grad = None
            if not is_copied:
                targets.append(view)
                grad = grad.detach() if grad.requires_grad else grad
                sources.append(as_real(grad.to_dense() if grad.layout is not torch.strided else grad))
        if empty:
            _torch_compat.zero_all(empty)
        if targets:
            _torch_compat.copy_all(targets, sources, non_blocking=bool(self._gpus))
        present[len(self._parameters) :] = self.buffers.write(views.buffers, blocking=not self._gpus)
        self._synchronize()
        for factor, parts in ((scale, views.gradients), (weight, views.module_buffers)):
            for values in parts if factor != 1.0 else ():
                values.mul_(factor)
        self.buffers.write_merged(views.buffers, slot)
        views.counts[:] = present
        takes_part = loss is not None or any(present[: len(self._parameters)])
        views.loss_stats[:] = (
            counts if takes_part else 0.0,
            *((0.0, 0.0) if loss is None else (loss * counts, counts)),
        )

    def apply(
        self, result: Buffer, *, samples: int, micro_batch: int, used: int, rounds: GradientSum | None = None
    ) -> StepSummary:
        """Set ``.grad`` to the mean gradient in a reduced flat buffer, and update the module buffers.

        The mean excludes micro-batches without a backward pass. A parameter that received no gradient in any slot gets
        ``.grad = None``.

        Args:
            result: The sum of the flat buffers of all slots. It is not modified.
            samples: The number of samples in the step.
            micro_batch: The number of samples in a full micro-batch.
            used: The number of slots that contained samples.
            rounds: With gradient accumulation, the sum of the step's earlier rounds. The result is added to it.
        """
        self._synchronize()  # A GPU may still be reading the previous step's means.
        views = self._views(result)
        counts = views.counts.tolist()
        gradients, present, loss_stats = views.gradients, counts[: len(self._parameters)], views.loss_stats.tolist()
        if rounds is not None:
            gradients, present, loss_stats = rounds.add(
                [name for name, _ in self._trained], gradients, present, loss_stats
            )
        for values, out in zip(gradients, self._out_gradients, strict=True):
            torch.div(values, (loss_stats[0] or samples) / micro_batch, out=out)
        if rounds is not None:
            rounds.record_norm(self._out_gradients)
        for values, out in zip(views.module_buffers, self._out_buffers, strict=True):
            torch.div(values, samples / micro_batch, out=out)
        for position, (parameter, (source, grad)) in enumerate(zip(self._parameters, self._grads, strict=True)):
            if present[position] == 0:
                parameter.grad = None
                continue
            if grad is not source:
                target = torch.view_as_real(grad) if grad.is_complex() else grad
                target.copy_(source, non_blocking=bool(self._gpus))
            parameter.grad = grad
        views.means = views.means or self._means(views)
        self.buffers.apply(views.means, views.buffers, counts[len(self._parameters) :], used)
        if self.buffers.version != self._buffers_version:
            self._build_layout(self._trained)
        return _summary(loss_stats)

    def _synchronize(self) -> None:
        """Wait for the non-blocking copies between pinned memory and the GPUs."""
        for device in self._gpus:
            torch.cuda.current_stream(device).synchronize()

    def _means(self, views: _Views) -> list[torch.Tensor]:
        """Return a view of each module buffer's mean, or of its copied value if the buffer is not averaged."""
        at = {"f4": self._f4_gradients, "f8": self._f8_gradients}
        parts = {"f4": self._out4, "f8": self._out8}
        means = []
        for entry, cells in zip(self.buffers.entries, views.buffers, strict=True):
            kind = entry.cells[0][0]
            first = cells[0]
            means.append(first if kind == "raw" else parts[kind][at[kind] : at[kind] + first.numel()].view(first.shape))
            for section, n in entry.cells:
                if section != "raw":
                    at[section] += n
        return means

    def commit_buffers(self) -> None:
        """Save the current values of the module buffers as the values that every micro-batch starts from."""
        self.buffers.commit()
        if self.buffers.version != self._buffers_version:
            self._build_layout(self._trained)

    def set_gradients(self, gradients: Sequence[tuple[torch.nn.Parameter, torch.Tensor | None]]) -> None:
        """Set the given gradients, and clear those of all other trained parameters."""
        for parameter in self.parameters:
            parameter.grad = None
        for parameter, gradient in gradients:
            parameter.grad = gradient

    def _views(self, buffer: Buffer) -> _Views:
        known = self._cache.get(id(buffer))
        if known is not None and known.buffer is buffer:
            return known
        flat = torch.from_numpy(buffer)
        end4, end8, end = self._bounds
        f4, f8, raw = flat[:end4].view(torch.float32), flat[end4:end8].view(torch.float64), flat[end8:end]
        at = {"f4": 0, "f8": 0, "raw": 0}
        parts = {"f4": f4, "f8": f8, "raw": raw}

        def part(kind: str, n: int) -> torch.Tensor:
            first = at[kind]
            at[kind] += n if kind != "raw" else -(-n // 8) * 8
            return parts[kind][first : first + n]

        gradients, module_buffers = self._split(f4[: self._f4_values], f8[: self._f8_values])
        first = 4 * self._f4_values
        views = _Views(
            buffer=buffer,
            parameters=[
                part(*cell).view(_real_shape(p)) for cell, p in zip(self._cells, self._parameters, strict=False)
            ],
            buffers=[entry.view([part(*cell) for cell in entry.cells]) for entry in self.buffers.entries],
            gradients=gradients,
            module_buffers=module_buffers,
            counts=buffer[first : first + 4 * self._num_tensors].view(np.float32),
            loss_stats=buffer[end8 - _LOSS_STATS_BYTES : end8].view(np.float64),
        )
        self._cache[id(buffer)] = views
        while len(self._cache) > self._max_cached_views:
            self._cache.popitem(last=False)
        return views

    def _split(self, f4: torch.Tensor, f8: torch.Tensor) -> tuple[list[torch.Tensor], list[torch.Tensor]]:
        """Split the fp32 and fp64 values of a flat buffer into gradients and module buffers, omitting empty slices."""
        parts = (f4, self._f4_gradients), (f8, self._f8_gradients)
        gradients = [values[:end] for values, end in parts if end]
        return gradients, [values[end:] for values, end in parts if len(values) > end]

    def _make_grads(self) -> list[tuple[torch.Tensor, torch.Tensor]]:
        """Return each parameter's view of the mean gradient, and the tensor that becomes its ``.grad``.

        The two are the same tensor if dtype, device and memory format allow it.
        """
        at = {"f4": 0, "f8": 0}
        grads = []
        for (kind, n), parameter in zip(self._cells, self._parameters, strict=False):
            out = self._out4 if kind == "f4" else self._out8
            source = out[at[kind] : at[kind] + n].view(_real_shape(parameter))
            at[kind] += n
            fits = source.dtype == parameter.dtype and parameter.device == source.device
            # Fused optimizers pair elements by memory offset, so the gradient needs the parameter's memory format.
            grads.append((source, source if fits and parameter.is_contiguous() else torch.empty_like(parameter)))
        return grads


def read_summary(shape: Shape, result: Buffer) -> StepSummary:
    """Return the loss statistics that are stored next to the gradients in a flat buffer. This is thread-safe."""
    end = next(section.end for section in shape.sections if section.dtype == "f8")
    return _summary(result[end - _LOSS_STATS_BYTES : end].view(np.float64).tolist())


def _summary(loss_stats: Sequence[float]) -> StepSummary:
    weight, total, counted = loss_stats
    return StepSummary(total / counted if counted else None, weight)


def _describe(parameter: torch.Tensor) -> str:
    return f"{dtype_name(parameter.dtype)} {tuple(parameter.shape)}"


def _gradient_cell(dtype: torch.dtype, numel: int) -> Cell:
    """Return the name of the dtype in which a gradient is stored in the flat buffer, and the gradient's length."""
    if dtype in (torch.float32, torch.bfloat16, torch.float16):
        return "f4", numel
    if dtype == torch.float64:
        return "f8", numel
    if dtype in (torch.complex64, torch.complex128):
        return ("f4" if dtype == torch.complex64 else "f8"), 2 * numel
    return "raw", numel * dtype.itemsize


def _real_shape(tensor: torch.Tensor) -> tuple[int, ...]:
    """Return the shape of ``as_real(tensor)``."""
    return (*tensor.shape, 2) if tensor.is_complex() else tuple(tensor.shape)
