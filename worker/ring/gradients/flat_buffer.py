"""Packs the gradients, module buffers and loss of a micro-batch slot into one flat buffer for the all-reduce.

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
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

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
_LOSS_STATS_BYTES = 24
"""The size of the three loss statistics at the end of the trailer's ``f8`` section."""


class _Trailer:
    """Memory for the trailer of a flat buffer, with views of the module buffers and statistics in it."""

    def __init__(self, buffers: ModuleBuffers, parameters: int, offset: int) -> None:
        cells = [cell for entry in buffers.entries for cell in entry.cells]
        f4, f8 = (sum(n for kind, n in cells if kind == wanted) for wanted in ("f4", "f8"))
        counts = parameters + len(buffers.entries)
        end4 = _aligned(4 * f4)
        end8 = end4 + 8 * (f8 + counts) + _LOSS_STATS_BYTES
        end = end8 + sum(_aligned(n) for kind, n in cells if kind == "raw")
        self.sections = [
            Section("f4", offset, offset + end4),
            Section("f8", offset + end4, offset + end8),
            Section("raw", offset + end8, offset + end),
        ]
        self.memory: Buffer = np.zeros(end, np.uint8)
        self.counts = self.memory[end4 + 8 * f8 : end8 - _LOSS_STATS_BYTES].view(np.float64)
        self.loss_stats = self.memory[end8 - _LOSS_STATS_BYTES : end8].view(np.float64)
        flat = torch.from_numpy(self.memory)
        parts = {
            "f4": flat[:end4].view(torch.float32),
            "f8": flat[end4:end8].view(torch.float64),
            "raw": flat[end8:],
        }
        self.summed = [values for values in (parts["f4"][:f4], parts["f8"][:f8]) if len(values)]
        at = dict.fromkeys(parts, 0)

        def part(kind: str, n: int) -> torch.Tensor:
            first = at[kind]
            at[kind] += _aligned(n) if kind == "raw" else n
            return parts[kind][first : first + n]

        self.buffers = [
            entry.view([part(*cell) for cell in entry.cells]) for entry in buffers.entries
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
        self._first_dtype = torch.bfloat16 if gradient_dtype == "bf16" else torch.float32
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
                # Otherwise an optimizer would apply the stale gradient again.
                parameter.grad = None
        self._trained = trained
        # By the ID of the buffer, which the views keep alive.
        self._host_views: dict[int, HostViews] = {}
        self._is_trained = [
            parameter in kept for parameter in map(id, (p for _, p in self._trainable))
        ]
        self._buffers_version = self.buffers.version
        self.parameters = [parameter for _, parameter in trained]
        # Backward reaches the last layers first, so in this order the first chunks are complete
        # early.
        self.layout = self._parameters = self.parameters[::-1]
        self.device = accelerator.common_device(self._parameters)
        self._cells = [_gradient_cell(p.dtype, p.numel()) for p in self._parameters]
        self._real_shapes = [_real_shape(p) for p in self._parameters]
        self._sizes = {
            wanted: [n for kind, n in self._cells if kind == wanted] for wanted in ("f4", "f8")
        }
        # Without its padding.
        self._first_bytes = self._first_dtype.itemsize * sum(self._sizes["f4"])
        self._end4 = _aligned(self._first_bytes)
        end = self._end4 + 8 * sum(self._sizes["f8"])
        self._trailer = _Trailer(self.buffers, len(self._parameters), end)
        sections = [
            Section(
                "bf16" if self._first_dtype == torch.bfloat16 else "f4",
                0,
                self._end4,
                gradients=True,
            ),
            Section("f8", self._end4, end, gradients=True),
            *self._trailer.sections,
        ]
        items = [
            TensorSpec(name, dtype_name(p.dtype), tuple(p.shape)) for name, p in reversed(trained)
        ]
        schema = flat_layout.pack_schema([*items, *(entry.item for entry in self.buffers.entries)])
        self.shape = Shape(tuple(s for s in sections if s.end > s.start), schema)

    def update_layout(self) -> bool:
        """Update the flat buffer layout after a micro-batch's backward pass, and return whether it has changed.

        A parameter counts as trained if it requires a gradient after the slot, or if it received
        one during the slot.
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
        self._build_layout(
            [pair for pair, is_trained in zip(self._trainable, flags, strict=True) if is_trained]
        )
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
            if parameter is None or (dtype_name(parameter.dtype), tuple(parameter.shape)) != (
                item.dtype,
                item.shape,
            ):
                what = (
                    "which this worker does not have"
                    if parameter is None
                    else f"but on this worker it is {_describe(parameter)}"
                )
                raise StateError(
                    f"the run trains the parameter {item.name}, {item.description}, {what}",
                    hint=_CREATED_LATE_HINT,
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
        self._versions = [
            torch_internals.tensor_version(parameter) for _, parameter in self._trainable
        ]
        self.restore_buffers()

    def drop_gradients(self) -> None:
        """Set the gradients of all trained parameters to None."""
        for parameter in self._parameters:
            parameter.grad = None

    def check_unchanged(self) -> None:
        """Raise a ``UsageError`` if a parameter was modified in place since :meth:`begin_slot`."""
        now = [torch_internals.tensor_version(parameter) for _, parameter in self._trainable]
        if now != self._versions:
            first = next(
                i for i, (a, b) in enumerate(zip(now, self._versions, strict=True)) if a != b
            )
            raise UsageError(
                "parameters were changed inside the loop over the micro-batches: "
                f"{self._trainable[first][0]}",
                hint=(
                    "call optimizer.step() and make any other change to the weights after that "
                    "loop, once per step"
                ),
            )

    def restore_buffers(self) -> None:
        """Reset the module buffers to their values at the start of the step, which every micro-batch starts from."""
        self.buffers.restore()

    def name_of(self, position: int) -> str:
        """Return the name of the parameter at the given position in the flat buffer layout."""
        return self._trained[-1 - position][0]

    def sections(self, gradients: torch.Tensor) -> list[torch.Tensor]:
        """Return the values in the bytes of each gradient section, omitting an empty section."""
        bounds = (
            (0, self._first_bytes, self._first_dtype),
            (self._end4, gradients.numel(), torch.float64),
        )
        return [gradients[start:end].view(dtype) for start, end, dtype in bounds if end > start]

    def views(self, gradients: torch.Tensor) -> list[torch.Tensor]:
        """Return a real-valued view of each gradient in the bytes of the gradient sections, in layout order."""
        self.clear_padding(gradients)
        return self._split(self.sections(gradients))

    def clear_padding(self, gradients: torch.Tensor) -> None:
        """Zero the bytes between the gradient sections, which are part of the hash of the result."""
        if self._first_bytes < self._end4:
            gradients[self._first_bytes : self._end4].zero_()

    def host_views(self, buffer: Buffer) -> HostViews:
        """Return views of a flat buffer in host memory.

        They are cached, because each one takes microseconds.
        """
        if (views := self._host_views.get(id(buffer))) is None:
            if len(self._host_views) == _CACHED_BUFFERS:
                del self._host_views[next(iter(self._host_views))]
            gradients = torch.from_numpy(buffer[: self.shape.gradient_bytes])
            sections = self.sections(gradients)
            views = self._host_views[id(buffer)] = HostViews(
                buffer, gradients, sections, self._split(sections)
            )
        return views

    def _split(self, sections: Sequence[torch.Tensor]) -> list[torch.Tensor]:
        """Split the values of the gradient sections into one view for each parameter."""
        kinds = [kind for kind, sizes in self._sizes.items() if sum(sizes)]
        parts = {
            kind: iter(values.split(self._sizes[kind]))
            for kind, values in zip(kinds, sections, strict=True)
        }
        return [
            next(parts[kind]).view(shape)
            if kind in parts
            else torch.empty(shape, device=self.device)
            for (kind, _), shape in zip(self._cells, self._real_shapes, strict=True)
        ]

    def gradient_offsets(self) -> list[int]:
        """Return, for n = 0, 1, ..., how many leading bytes of a flat buffer the first n gradients fill."""
        size = self._first_dtype.itemsize
        return list(
            itertools.accumulate(
                (size * n if kind == "f4" else 0 for kind, n in self._cells), initial=0
            )
        )

    # The following methods read the gradients of the current micro-batch from `.grad`.

    def _current_gradients(self) -> list[torch.Tensor | None]:
        return [
            None if (grad := parameter.grad) is None else _dense(grad)
            for parameter in self._parameters
        ]

    def scaled_gradients(self, scale: float) -> Iterator[torch.Tensor]:
        """Yield the gradients that exist, one at a time, in fp32 or fp64 and multiplied by ``scale``."""
        for (kind, _), grad in zip(self._cells, self._current_gradients(), strict=True):
            if grad is not None:
                yield _scaled(grad, _DTYPES[kind], scale)

    def gradient_digest(self, scale: float) -> int:
        """Return a nonzero digest of the gradients.

        It waits for the device, which only sends their checksums.
        """
        missing = torch.tensor(
            [p.grad is None for p in self._parameters], dtype=torch.uint8, device=HOST
        )
        parts = (
            grad.contiguous().view(-1).view(torch.uint8) for grad in self.scaled_gradients(scale)
        )
        total_bytes = sum(_DTYPES[kind].itemsize * count for kind, count in self._cells)
        summaries = (
            part if part.device == HOST else row_sums(part, total_bytes=total_bytes)
            for part in parts
        )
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

        ``copied`` tells for each gradient whether it is in its view already, without the factor.
        """
        targets = []
        sources = []
        for view, grad, is_copied in zip(
            views, self._current_gradients(), copied or [False] * len(views), strict=True
        ):
            if is_copied:
                continue
            if grad is None:
                view.zero_()
            else:
                targets.append(view)
                sources.append(grad)
        if targets:
            torch_internals.copy_all(targets, sources)
        for view in views if scale != 1.0 else ():
            view.mul_(scale)

    def add_gradients(self, views: Sequence[torch.Tensor], scale: float) -> None:
        """Add what :meth:`copy_gradients` would write to the views of a flat buffer."""
        for view, grad in zip(views, self._current_gradients(), strict=True):
            # Adding 0 is not redundant, because it turns -0 into 0. `alpha` would not round the
            # product first.
            view.add_(0.0 if grad is None else _scaled(grad, view.dtype, scale).to(view.device))

    def has_gradients(self) -> list[bool]:
        """Return whether each parameter has a gradient, in the order of the layout."""
        return [parameter.grad is not None for parameter in self._parameters]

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
        for summed in trailer.summed if weight != 1.0 else ():
            summed.mul_(weight)
        self.buffers.write_merged(values, trailer.buffers, slot)
        trailer.loss_stats[:] = (
            counts if loss is not None or any(has_gradients) else 0.0,
            *((0.0, 0.0) if loss is None else (loss * counts, counts)),
        )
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
        """Set ``.grad`` to the mean gradient in a reduced flat buffer, and update the module buffers.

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
        end = self.shape.gradient_bytes
        trailer.memory[:] = result[end:]
        totals = None
        if (
            on_device is None
            and self.device == HOST
            and rounds is None
            and self._first_dtype == torch.float32
        ):
            _, _, gradients, totals = self.host_views(result)
        else:
            source = (
                torch.from_numpy(result[:end]).to(self.device) if on_device is None else on_device
            )
            gradients = [
                part.float() if part.dtype == torch.bfloat16 else part
                for part in self.sections(source)
            ]
        counts = trailer.counts.tolist()
        present = counts[: len(self._parameters)]
        loss_stats = trailer.loss_stats.tolist()
        if rounds is not None:
            gradients, present, loss_stats = rounds.add(
                [name for name, _ in self._trained], gradients, present, loss_stats
            )
        # CUDA divides by a Python number by multiplying with its reciprocal, which rounds
        # differently.
        divisors = {
            values.dtype: values.new_full((), (loss_stats[0] or samples) / micro_batch)
            for values in gradients
        }
        if rounds is not None:
            rounds.record_norm(values / divisors[values.dtype] for values in gradients)
        for parameter, total, count in zip(
            self._parameters, totals or self._split(gradients), present, strict=True
        ):
            if count:
                parameter.grad = _mean(parameter, total, divisors.get(total.dtype))
        self.buffers.apply(
            trailer.buffers, counts[len(self._parameters) :], used, samples / micro_batch
        )
        if self.buffers.version != self._buffers_version:
            self._build_layout(self._trained)
        return _summary(loss_stats)

    def commit_buffers(self) -> None:
        """Save the current values of the module buffers as the values that every micro-batch starts from."""
        self._tracked.structure()
        self.buffers.commit()
        if self.buffers.version != self._buffers_version:
            self._build_layout(self._trained)

    def set_gradients(
        self, gradients: Sequence[tuple[torch.nn.Parameter, torch.Tensor | None]]
    ) -> None:
        """Set the given gradients, and clear those of all other trained parameters."""
        for parameter in self.parameters:
            parameter.grad = None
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
    weight, total, counted = loss_stats
    return StepSummary(total / counted if counted else None, weight)


def _describe(parameter: torch.Tensor) -> str:
    return f"{dtype_name(parameter.dtype)} {tuple(parameter.shape)}"


def _gradient_cell(dtype: torch.dtype, numel: int) -> Cell:
    """Return the name of the dtype in which a gradient is stored in the flat buffer, and the gradient's length."""
    return (
        "f8" if dtype.to_real() == torch.float64 else "f4",
        2 * numel if dtype.is_complex else numel,
    )


def _aligned(size: int) -> int:
    return -(-size // 8) * 8


def _dense(grad: torch.Tensor) -> torch.Tensor:
    """Return a gradient as a real, strided tensor that does not require a gradient."""
    grad = grad.detach() if grad.requires_grad else grad
    return as_real(grad.to_dense() if grad.layout is not torch.strided else grad)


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
    target = torch.view_as_real(grad) if grad.is_complex() else grad
    if divisor is not None and target.device == total.device:
        torch.div(total, divisor, out=target)
    elif divisor is not None:
        target.copy_(total / divisor)
    return grad


def _real_shape(tensor: torch.Tensor) -> tuple[int, ...]:
    """Return the shape of ``as_real(tensor)``."""
    return (*tensor.shape, 2) if tensor.is_complex() else tuple(tensor.shape)
