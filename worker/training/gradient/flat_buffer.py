"""Gradients, buffers and loss of a slot to and from the flat buffer that the ring reduces.

Sections: `f4` values (gradients of fp32, bf16, fp16 and complex64 parameters, buffers) and then counts (slots in which
a parameter had a gradient, slots in which a buffer changed); `f8` values (fp64 likewise) and then [samples that took
part, loss x samples, samples]; `raw` bytes of buffers that are slot 0's. See docs/design/ring-worker.md.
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

from .module_buffers import Buffers
from .sum_over_rounds import GradientSum
from .tensor_sections import place, real, real_shape

LATE = "a step before this worker joined has made it: make it before ring.steps, frozen if it is to be trained later"
_SAID = 24
"""Bytes at the end of `f8`: see the module."""


@dataclasses.dataclass(slots=True)
class _Views:
    """Typed views into one flat buffer."""

    buffer: Buffer
    parameters: list[torch.Tensor]
    buffers: list[list[torch.Tensor]]
    # all gradients, and all values of buffers, in one piece a type; only those that there are
    gradients: list[torch.Tensor]
    others: list[torch.Tensor]
    counts: npt.NDArray[np.float32]
    said: npt.NDArray[np.float64]  # samples that took part, loss x samples, samples
    means: Sequence[torch.Tensor] = ()  # see `Flat._means`; made when it first holds a result


class Summary(msgspec.Struct, frozen=True):
    """What a reduced step says besides its gradient."""

    loss: float | None  # global mean loss, None if the script gave none
    # what took part, in samples or what else the losses are means over; 0: no slot gave a loss or a gradient.
    taken: float


class Flat:
    """Reads and writes flat buffers for the tracked modules.

    What is in them follows the script: parameters that get a gradient now, and buffers as they are now. `look` finds
    that out after each slot, `fit` takes over what the others' slots held. `layout` has the trained parameters in the
    order in which they lie there; `shape` is equal on all workers with equal modules. Views of so many buffers are
    `cached`: more than are in use at a time.
    """

    def __init__(self, tracked: Tracked, *, slots: int = 1, cached: int = 16) -> None:
        self._tracked = tracked
        self._cached = cached
        self._versions: list[int] = []
        self._got: list[bool] = []
        self._structure = tracked.structure()
        self._trainable = tracked.trainable()
        self.buffers = Buffers(tracked, slots)  # the modules' buffers
        self.parameters: list[torch.nn.Parameter] = []  # those that are trained, in the order of their registration
        self._lay_out(tracked.trained())

    def _lay_out(self, trained: list[tuple[str, torch.nn.Parameter]]) -> None:
        """Make the layout anew."""
        kept = {id(parameter) for _, parameter in trained}
        for parameter in self.parameters:
            if id(parameter) not in kept:
                parameter.grad = None  # nobody else would take it away, and an optimizer would step with it again
        self._trained = trained
        self._training = [parameter in kept for parameter in map(id, (p for _, p in self._trainable))]
        self._buffers_version = self.buffers.version
        self.parameters = [parameter for _, parameter in trained]
        # the last registered first: backward comes to them first, so the first pieces of a slot are complete early
        self.layout = self._parameters = self.parameters[::-1]
        held = self.buffers.held
        self._places = [
            *(place(p.dtype, p.numel()) for p in self._parameters),
            *(cell for one in held for cell in one.cells),
        ]
        self._numbers = counts = len(self._parameters) + len(held)
        self._f4_values = sum(n for kind, n in self._places if kind == "f4")
        self._f8_values = sum(n for kind, n in self._places if kind == "f8")
        gradients = self._places[: len(self._parameters)]
        self._f4_gradients = sum(n for kind, n in gradients if kind == "f4")
        self._f8_gradients = sum(n for kind, n in gradients if kind == "f8")
        raw = sum(-(-n // 8) * 8 for kind, n in self._places if kind == "raw")
        f4 = self._f4_values + counts
        f4 += f4 % 2
        end4, end8 = 4 * f4, 4 * f4 + 8 * (self._f8_values + 3)
        sections = [
            Section("f4", 0, end4, gradients=4 * self._f4_gradients),
            Section("f8", end4, end8, gradients=8 * self._f8_gradients),
            Section("raw", end8, end8 + raw),
        ]
        items = [TensorSpec(name, dtype_name(p.dtype), tuple(p.shape)) for name, p in reversed(trained)]
        holds = flat_layout.pack_schema([*items, *(one.item for one in held)])
        self.shape = Shape(tuple(s for s in sections if s.end > s.start), holds)
        self._bounds = (end4, end8, end8 + raw)
        self._cache: OrderedDict[int, _Views] = OrderedDict()
        tensors = [*self._parameters, *(tensor for _, tensor in self.buffers.committed)]
        self._gpus = sorted({t.device for t in tensors if t.device.type == "cuda"}, key=str)
        pin = bool(self._gpus)
        self._out4 = torch.empty(self._f4_values, dtype=torch.float32, device="cpu", pin_memory=pin)
        self._out8 = torch.empty(self._f8_values, dtype=torch.float64, device="cpu", pin_memory=pin)
        self._out_gradients, self._out_others = self._split(self._out4, self._out8)
        self._grads = self._make_grads()

    def look(self) -> bool:
        """A slot's backward is over: True if it trained other parameters, or buffers have another form.

        Trained is what requires a gradient after the slot, or got one in it: one that is frozen for a part of it too.
        """
        structure = self._tracked.structure()
        if structure != self._structure:
            self._structure, self._trainable = structure, self._tracked.trainable()
            self._training = []
        got = [p.grad is not None for _, p in self._trainable]
        if any(got) or len(got) != len(self._got):  # else the script has left this micro-batch out
            self._got = got
        training = [p.requires_grad or there for (_, p), there in zip(self._trainable, self._got, strict=True)]
        if self.buffers.outdated:
            self.buffers.lay_out(in_step=True)
        if training == self._training and self.buffers.version == self._buffers_version:
            return False
        before = self.shape
        self._lay_out([pair for pair, is_trained in zip(self._trainable, training, strict=True) if is_trained])
        return not self.shape.matches(before)

    @property
    def steady(self) -> bool:
        """True if the same parameters require a gradient now that the layout has: before a slot."""
        return [p.requires_grad for _, p in self._trainable] == self._training

    def fit(self, shape: Shape) -> bool:
        """Take over the layout of a result; True if it was another one. A `StateError` names what is not here."""
        if shape.schema == self.shape.schema:
            return False
        items = flat_layout.unpack_schema(shape.schema)
        here = dict(self._tracked.parameters())
        trained = []
        for item in items:
            if item.role != flat_layout.GRADIENT:
                continue
            parameter = here.get(item.name)
            if parameter is None or (dtype_name(parameter.dtype), tuple(parameter.shape)) != (item.dtype, item.shape):
                what = "which is not here" if parameter is None else f"here it is {_words(parameter)}"
                raise StateError(f"the run trains {item.name}, {item.description}, {what}", hint=LATE)
            trained.append((item.name, parameter))
        self.buffers.take_over([item for item in items if item.role != flat_layout.GRADIENT])
        self._structure, self._trainable = self._tracked.structure(), self._tracked.trainable()
        self._lay_out(trained[::-1])
        if shape.schema != self.shape.schema:
            raise StateError(
                f"the run's modules differ: {flat_layout.schema_difference(self.shape.schema, shape.schema)}", hint=LATE
            )
        return True

    # ---------------------------------------------------------------------------------------------- a slot

    def begin_slot(self) -> None:
        """Before a slot's forward: no gradients, buffers as committed."""
        self.drop_gradients()
        self._versions = [_torch_compat.tensor_version(parameter) for _, parameter in self._trainable]
        self.restore_buffers()

    def drop_gradients(self) -> None:
        """Nothing of what the slot has left is used."""
        for parameter in self._parameters:
            parameter.grad = None

    def check_unchanged(self) -> None:
        """Check that the slot's forward and backward have not changed a parameter."""
        now = [_torch_compat.tensor_version(parameter) for _, parameter in self._trainable]
        if now != self._versions:
            first = next(i for i, (a, b) in enumerate(zip(now, self._versions, strict=True)) if a != b)
            raise UsageError(
                f"parameters were changed inside the loop over the micro-batches: {self._trainable[first][0]}",
                hint="call optimizer.step(), and whatever else changes weights, after the loop: once a step",
            )

    def restore_buffers(self) -> None:
        """Put the committed buffers back, as every slot must start from the same."""
        self.buffers.restore()

    def name_of(self, number: int) -> str:
        """Name of a parameter by its number in the layout."""
        return self._trained[-1 - number][0]

    def gradients(self, buffer: Buffer) -> list[torch.Tensor]:
        """Where the gradients go in a flat buffer, as real numbers, in the order of the layout."""
        return self._views(buffer).parameters

    def complete_with(self) -> list[int]:
        """For n = 0, 1, …: bytes at the front of a buffer that the first n gradients of the layout complete."""
        sizes = (4 * n if kind == "f4" else 0 for kind, n in self._places[: len(self._parameters)])
        return list(itertools.accumulate(sizes, initial=0))

    def collect(
        self,
        out: Buffer,
        *,
        slot: int = 0,
        weight: float,  # of the buffers: samples of the slot / micro-batch, 1 but in an uneven tail
        scale: float,  # of the gradients likewise; another one if the loss is no mean over samples
        loss: float | None,  # the slot's mean loss, None if the script did not say
        counts: float,  # what loss and gradients count for: the number of things that the loss is a mean over
        copied: Sequence[bool] = (),
    ) -> None:
        """Write what a slot has produced; `copied`: for each gradient whether it is there already (empty: none)."""
        views = self._views(out)
        targets, sources, empty = [], [], []
        present = [0.0] * self._numbers
        for number, (parameter, view) in enumerate(zip(self._parameters, views.parameters, strict=True)):
            grad = parameter.grad
            there = bool(copied) and copied[number]
            if grad is None:
                if not there:
                    empty.append(view)
                continue
            present[number] = 1.0
            parameter.grad = None
            if not there:
                targets.append(view)
                grad = grad.detach() if grad.requires_grad else grad
                sources.append(real(grad.to_dense() if grad.layout is not torch.strided else grad))
        if empty:
            _torch_compat.zero_all(empty)
        if targets:
            _torch_compat.copy_all(targets, sources, non_blocking=bool(self._gpus))
        present[len(self._parameters) :] = self.buffers.write(views.buffers, blocking=not self._gpus)
        self._arrive()
        for factor, parts in ((scale, views.gradients), (weight, views.others)):
            for values in parts if factor != 1.0 else ():
                values.mul_(factor)
        self.buffers.write_merged(views.buffers, slot)
        views.counts[:] = present
        takes_part = loss is not None or any(present[: len(self._parameters)])
        views.said[:] = (counts if takes_part else 0.0, *((0.0, 0.0) if loss is None else (loss * counts, counts)))

    # -------------------------------------------------------------------------------------------- a result

    def apply(
        self, result: Buffer, *, samples: int, micro_batch: int, used: int, rounds: GradientSum | None = None
    ) -> Summary:
        """Set `.grad` to the mean over the samples that took part, and the buffers to their new values.

        A micro-batch for which the script called no `backward` has not taken part; if none has, there is no gradient.
        The result itself is not changed. With `rounds` those of the step before this one take part, too.
        """
        self._arrive()  # a GPU may still read the last step's means
        views = self._views(result)
        counts = views.counts.tolist()
        gradients, present, said = views.gradients, counts[: len(self._parameters)], views.said.tolist()
        if rounds is not None:
            gradients, present, said = rounds.add([name for name, _ in self._trained], gradients, present, said)
        for values, out in zip(gradients, self._out_gradients, strict=True):
            torch.div(values, (said[0] or samples) / micro_batch, out=out)
        if rounds is not None:
            rounds.measure(self._out_gradients)
        for values, out in zip(views.others, self._out_others, strict=True):
            torch.div(values, samples / micro_batch, out=out)
        for number, (parameter, (source, grad)) in enumerate(zip(self._parameters, self._grads, strict=True)):
            if present[number] == 0:
                parameter.grad = None
                continue
            if grad is not source:
                target = torch.view_as_real(grad) if grad.is_complex() else grad
                target.copy_(source, non_blocking=bool(self._gpus))
            parameter.grad = grad
        views.means = views.means or self._means(views)
        self.buffers.apply(views.means, views.buffers, counts[len(self._parameters) :], used)
        if self.buffers.version != self._buffers_version:
            self._lay_out(self._trained)
        return _summary(said)

    def _arrive(self) -> None:
        """Wait until what was copied from and to GPUs is there; buffers are page-locked, so that it need not block."""
        for device in self._gpus:
            torch.cuda.current_stream(device).synchronize()

    def _means(self, views: _Views) -> list[torch.Tensor]:
        """The first cell of each buffer, divided by all samples; of no use where it is in `raw`."""
        at = {"f4": self._f4_gradients, "f8": self._f8_gradients}
        parts = {"f4": self._out4, "f8": self._out8}
        means = []
        for held, cells in zip(self.buffers.held, views.buffers, strict=True):
            kind = held.cells[0][0]
            first = cells[0]
            means.append(first if kind == "raw" else parts[kind][at[kind] : at[kind] + first.numel()].view(first.shape))
            for section, n in held.cells:
                if section != "raw":
                    at[section] += n
        return means

    def commit_buffers(self) -> None:
        """Take the present buffers as committed (after a state was loaded, or when a step begins)."""
        self.buffers.commit()
        if self.buffers.version != self._buffers_version:
            self._lay_out(self._trained)

    def put_back(self, gradients: Sequence[tuple[torch.nn.Parameter, torch.Tensor | None]]) -> None:
        """Put gradients back where they were."""
        for parameter in self.parameters:
            parameter.grad = None
        for parameter, gradient in gradients:
            parameter.grad = gradient

    # ---------------------------------------------------------------------------------------------- views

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

        gradients, others = self._split(f4[: self._f4_values], f8[: self._f8_values])
        first = 4 * self._f4_values
        views = _Views(
            buffer=buffer,
            parameters=[
                part(*place).view(real_shape(p)) for place, p in zip(self._places, self._parameters, strict=False)
            ],
            buffers=[held.view([part(*cell) for cell in held.cells]) for held in self.buffers.held],
            gradients=gradients,
            others=others,
            counts=buffer[first : first + 4 * self._numbers].view(np.float32),
            said=buffer[end8 - _SAID : end8].view(np.float64),
        )
        self._cache[id(buffer)] = views
        while len(self._cache) > self._cached:
            self._cache.popitem(last=False)
        return views

    def _split(self, f4: torch.Tensor, f8: torch.Tensor) -> tuple[list[torch.Tensor], list[torch.Tensor]]:
        """Gradients, and what follows them, of values of both types; parts without any are left out."""
        cut = (f4, self._f4_gradients), (f8, self._f8_gradients)
        gradients = [values[:end] for values, end in cut if end]
        return gradients, [values[end:] for values, end in cut if len(values) > end]

    def _make_grads(self) -> list[tuple[torch.Tensor, torch.Tensor]]:
        """For each parameter: its part of the divided result, and what becomes `.grad` (the same tensor if it fits)."""
        at = {"f4": 0, "f8": 0}
        grads = []
        for (kind, n), parameter in zip(self._places, self._parameters, strict=False):
            out = self._out4 if kind == "f4" else self._out8
            source = out[at[kind] : at[kind] + n].view(real_shape(parameter))
            at[kind] += n
            fits = source.dtype == parameter.dtype and parameter.device == source.device
            # laid out as the parameter is (channels_last): fused optimizers pair the two by their place in memory
            grads.append((source, source if fits and parameter.is_contiguous() else torch.empty_like(parameter)))
        return grads


def summary(shape: Shape, result: Buffer) -> Summary:
    """Global mean loss of a reduced step, and what took part; reads 24 bytes, on any thread."""
    end = next(section.end for section in shape.sections if section.dtype == "f8")
    return _summary(result[end - _SAID : end].view(np.float64).tolist())


def _summary(said: Sequence[float]) -> Summary:
    taken, total, counted = said
    return Summary(total / counted if counted else None, taken)


def _words(parameter: torch.Tensor) -> str:
    return f"{dtype_name(parameter.dtype)} {tuple(parameter.shape)}"
