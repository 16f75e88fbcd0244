"""Packs a micro-batch's gradients, module buffers and loss into one buffer for the all-reduce.

A flat buffer starts with the gradients, which are stored on the model's device until a transport
needs them (see `gradient_layout`). The rest is the *trailer*, which is always in host memory and
holds the module buffers and the loss (see `trailer`).

In names, ``buffers`` means module buffers, such as BatchNorm statistics. The type ``Buffer`` is an
array of bytes. See "The ordered all-reduce" in docs/design/ring-worker.md.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec
import numpy as np
import torch

from reknit._compat import torch_internals
from reknit._utils.errors import StateError, UsageError
from reknit._utils.large_buffers import Buffer
from reknit.checkpoint.codec import dtype_name
from reknit.events import GradientDtype
from reknit.worker.process.accelerator import HOST
from reknit.worker.reduction import flat_layout
from reknit.worker.reduction.flat_layout import Shape, TensorSpec
from reknit.worker.ring.replica.tracked import Tracked

from .accumulation import GradientSum
from .gradient_layout import GradientLayout
from .module_buffers import BufferValues, ModuleBuffers
from .trailer import LOSS_STATS_BYTES, LossStats, Trailer
from .trained_parameters import TrainedParameters

_CREATED_LATE_HINT = (
    "the parameter was created in a step before this worker joined; create it before ring.steps, "
    "and freeze it until it is needed"
)


class StepSummary(msgspec.Struct, frozen=True):
    """The mean loss and the total sample weight of a step, after the all-reduce."""

    # The mean loss over the global batch, or None if the script reported no loss.
    loss: float | None
    # The total weight, usually in samples, of the slots that produced a loss or a gradient.
    weight: float


class FlatPacker:
    """Maps the tracked modules to a flat buffer, and applies all-reduce results to them.

    The layout contains the module buffers and the *trained* parameters, which are those of the
    *trainable* ones that the script has not frozen. Four methods can rebuild it:

    * :meth:`update_layout`, if the script has frozen parameters or replaced layers, for example.
    * :meth:`adopt_layout`, if other workers have computed a result with a different layout.
    * :meth:`commit_buffers` and :meth:`apply`, if the set of module buffers has changed.

    The training thread calls these methods in each step:

    1. :meth:`commit_buffers`, before the first slot.
    2. For each slot, :meth:`begin_slot`. After its backward pass, :meth:`check_unchanged`,
       :meth:`update_layout` and :meth:`make_trailer`. `SlotSums` collects the gradients.
    3. :meth:`adopt_layout` and :meth:`apply`, with the result of the all-reduce.

    Args:
        tracked: The tracked objects.
        slots: The number of slots per step.
        gradient_dtype: The precision of the main gradient section.

    Attributes:
        parameters_in_model_order: The trained parameters, in the order of their registration.
        gradient_layout: The positions of their gradients, in the reverse order. It is replaced
            when the layout changes.
        buffers: The buffers of the tracked modules.
        shape: The description of a whole flat buffer that the workers exchange and compare.
    """

    def __init__(
        self, tracked: Tracked, *, slots: int = 1, gradient_dtype: GradientDtype = "fp32"
    ) -> None:
        self._tracked = tracked
        self._gradient_dtype = gradient_dtype
        # For each trainable parameter, its version counter at the start of the slot.
        self._versions_at_slot_start: list[int] = []
        self._selection = TrainedParameters(tracked)
        self.buffers = ModuleBuffers(tracked, slots)
        self.parameters_in_model_order: list[torch.nn.Parameter] = []
        self._build_layout(tracked.trained())

    def _build_layout(self, trained: list[tuple[str, torch.nn.Parameter]]) -> None:
        """Compute the layout for the given trained parameters and the current module buffers.

        This always assigns a new ``shape`` object, by which `LayoutFollower` detects the change.
        """
        kept = {id(parameter) for _, parameter in trained}
        for parameter in self.parameters_in_model_order:
            if id(parameter) not in kept:
                # Otherwise an optimizer would apply the stale gradient again.
                parameter.grad = None

        self._trained = trained
        self._selection.set_layout(kept)
        self._buffers_version_in_layout = self.buffers.version
        self.parameters_in_model_order = [parameter for _, parameter in trained]
        # The rolling hash in checkpoints depends on this order.
        in_buffer_order = trained[::-1]
        layout = GradientLayout([p for _, p in in_buffer_order], self._gradient_dtype)
        self.gradient_layout = layout
        # Scratch memory, which both `make_trailer` and `apply` overwrite.
        self._trailer = Trailer(self.buffers, len(self.parameters_in_model_order), layout.nbytes)

        sections = [*layout.sections, *self._trailer.sections]
        specs = [
            TensorSpec(name, dtype_name(p.dtype), tuple(p.shape)) for name, p in in_buffer_order
        ]
        specs += [entry.spec for entry in self.buffers.entries]
        nonempty = tuple(section for section in sections if section.end > section.start)
        self.shape = Shape(nonempty, flat_layout.pack_schema(specs))

    def _rebuild_if_buffers_changed(self) -> None:
        if self.buffers.version != self._buffers_version_in_layout:
            self._build_layout(self._trained)

    def update_layout(self) -> bool:
        """Update the layout after a micro-batch's backward pass.

        Return whether the new ``shape`` differs in content. Replacing a layer with an equal one
        rebuilds the layout, but returns False.
        """
        trained = self._selection.observe_slot()
        if self.buffers.outdated:
            self.buffers.rebuild("after_slot")  # This increments `buffers.version`.
        if trained is None:  # The same parameters are trained as before.
            if self.buffers.version == self._buffers_version_in_layout:
                return False
            trained = self._selection.in_layout()

        before = self.shape
        self._build_layout(trained)
        return not self.shape.matches(before)

    def adopt_layout(self, shape: Shape) -> bool:
        """Switch to the layout of an all-reduce result, and return whether the layout changed.

        Raises:
            StateError: If the result contains a tensor that this worker does not have.
        """
        if shape.schema == self.shape.schema:
            return False

        specs = flat_layout.unpack_schema(shape.schema)
        by_name = dict(self._tracked.parameters())
        in_buffer_order = [
            (spec.name, _find_parameter(by_name, spec))
            for spec in specs
            if spec.role == flat_layout.GRADIENT
        ]
        self.buffers.adopt([spec for spec in specs if spec.role != flat_layout.GRADIENT])
        self._selection.rescan()
        self._build_layout(trained=in_buffer_order[::-1])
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
        self._versions_at_slot_start = self._parameter_versions()
        self.restore_buffers()

    def _parameter_versions(self) -> list[int]:
        return [
            torch_internals.tensor_version(parameter) for _, parameter in self._selection.trainable
        ]

    def drop_gradients(self) -> None:
        """Set the gradients of all trained parameters to None."""
        for parameter in self.gradient_layout.parameters_in_buffer_order:
            parameter.grad = None

    def check_unchanged(self) -> None:
        """Raise a ``UsageError`` if a parameter was modified in place since :meth:`begin_slot`."""
        versions = self._parameter_versions()
        if versions == self._versions_at_slot_start:
            return
        for (name, _), old, new in zip(
            self._selection.trainable, self._versions_at_slot_start, versions, strict=True
        ):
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

    def has_gradients(self) -> list[bool]:
        """Return whether each parameter has a gradient, in the order of the layout."""
        return [
            parameter.grad is not None
            for parameter in self.gradient_layout.parameters_in_buffer_order
        ]

    def make_trailer(
        self,
        values: BufferValues,
        has_gradients: Sequence[bool],
        *,
        slot: int,
        buffer_scale: float,
        loss: float | None,
        slot_weight: float,
    ) -> Buffer:
        """Return the trailer of a micro-batch's flat buffer.

        Args:
            values: The module buffers before and after the micro-batch.
            has_gradients: See :meth:`has_gradients`.
            slot: The index of the slot.
            buffer_scale: The slot's samples divided by the micro-batch size.
            loss: The slot's mean loss, or None if the script reported none.
            slot_weight: The number of items that the loss and the gradients are a mean over.
        """
        trailer = self._trailer
        trailer.counts[:] = [*has_gradients, *self.buffers.write(values, trailer.buffers)]
        if buffer_scale != 1.0:
            for summed in trailer.summed:
                summed.mul_(buffer_scale)
        # `ring.merge` functions need unweighted values, so these are written after the scaling.
        self.buffers.write_merged(values, trailer.buffers, slot)

        if loss is not None:
            trailer.loss_stats[:] = LossStats(
                contributed_weight=slot_weight, loss_sum=loss * slot_weight, loss_weight=slot_weight
            )
        elif any(has_gradients):
            trailer.loss_stats[:] = LossStats(contributed_weight=slot_weight)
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
        used_slots: int,
        accumulator: GradientSum | None = None,
    ) -> StepSummary:
        """Set ``.grad`` to the mean gradient in a reduced buffer, and update the module buffers.

        The mean excludes micro-batches without a backward pass. A parameter that received no
        gradient in any slot gets ``.grad = None``. Every other parameter gets a new tensor.

        If the set of module buffers changes, this rebuilds the layout, which replaces ``shape``.

        Args:
            result: The sum of the flat buffers of all slots. It is not modified.
            on_device: The bytes of its gradient sections, if they are not in ``result``.
            samples: The number of samples in the step.
            micro_batch: The number of samples in a full micro-batch.
            used_slots: The number of slots that contained samples.
            accumulator: With gradient accumulation, the sum of the step's earlier rounds. The
                result is added to it.
        """
        self.drop_gradients()
        trailer = self._trailer
        trailer.memory[:] = result[self.shape.gradient_bytes :]
        counts = trailer.counts.tolist()
        num_parameters = len(self.parameters_in_model_order)
        gradient_counts = counts[:num_parameters]
        buffer_counts = counts[num_parameters:]

        summary = self._average_gradients(
            result,
            on_device,
            gradient_counts,
            trailer.loss_stats.tolist(),
            samples=samples,
            micro_batch=micro_batch,
            accumulator=accumulator,
        )
        self.buffers.apply(trailer.buffers, buffer_counts, used_slots, samples / micro_batch)
        self._rebuild_if_buffers_changed()
        return summary

    def _average_gradients(
        self,
        result: Buffer,
        on_device: torch.Tensor | None,
        gradient_counts: list[float],
        loss_stats: list[float],
        *,
        samples: int,
        micro_batch: int,
        accumulator: GradientSum | None,
    ) -> StepSummary:
        """Divide the summed gradients by their total weight, and assign them to ``.grad``.

        ``gradient_counts`` and ``loss_stats`` are from the trailer of ``result``. :meth:`apply`
        describes the other arguments.
        """
        layout = self.gradient_layout
        is_on_host = on_device is None and layout.device == HOST
        if is_on_host and accumulator is None and layout.main_dtype == torch.float32:
            views = layout.host_views(result)
            sections = views.section_values
            totals = views.parameters
        else:
            sections = _sections_on_device(layout, result, on_device)
            if accumulator is not None:
                names = [name for name, _ in self._trained]
                sections, gradient_counts, loss_stats = accumulator.add(
                    names, sections, gradient_counts, loss_stats
                )
            totals = layout.parameter_views(sections)

        summary = _summary(loss_stats)
        # Each slot's gradient was multiplied by its weight / micro_batch, so the sum is divided by
        # the total of these factors. Slots of 8, 8 and 4 samples give (g0 + g1 + 0.5 * g2) / 2.5.
        # If no slot has any weight, the sample count keeps the divisor from being 0.
        weight = summary.weight or samples
        # CUDA divides by a Python number by multiplying with its reciprocal, which rounds
        # differently.
        divisors = {values.dtype: values.new_full((), weight / micro_batch) for values in sections}
        if accumulator is not None:
            accumulator.record_norm(values / divisors[values.dtype] for values in sections)
        for parameter, total, count in zip(
            layout.parameters_in_buffer_order, totals, gradient_counts, strict=True
        ):
            if count:
                parameter.grad = _mean(parameter, total, divisors.get(total.dtype))
        return summary

    def commit_buffers(self) -> None:
        """Make the module buffers' current values those that every micro-batch starts from."""
        self._tracked.rescan_modules()  # `commit` must see newly added modules.
        self.buffers.commit()
        self._rebuild_if_buffers_changed()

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
    return _summary(result[end - LOSS_STATS_BYTES : end].view(np.float64).tolist())


def _summary(loss_stats: Sequence[float]) -> StepSummary:
    weight, loss_sum, loss_weight = loss_stats
    loss = loss_sum / loss_weight if loss_weight else None
    return StepSummary(loss, weight)


def _sections_on_device(
    layout: GradientLayout, result: Buffer, on_device: torch.Tensor | None
) -> list[torch.Tensor]:
    """Return the gradient sections of a result on the model's device, in at least fp32."""
    if on_device is None:
        on_device = torch.from_numpy(result[: layout.nbytes]).to(layout.device)
    sections = layout.section_views(on_device)
    if sections and sections[0].dtype == torch.bfloat16:
        sections[0] = sections[0].float()
    return sections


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
