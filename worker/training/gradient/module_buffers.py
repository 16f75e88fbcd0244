"""Buffers of the tracked modules: what each micro-batch starts from, and what becomes of what they leave behind.

Every slot of a step starts from the *committed* buffers. Afterwards each has its own, and one value must come of them:

* `mean`: over all slots, weighted by samples: a running statistic.
* `placed`: element by element (row by row in a large one) the mean over the slots that wrote it. So a statistic is a
  mean, and what is written by place (a memory bank, the last loss of each sample) is what was written there.
* `first`: slot 0's: flags and masks.
* what the script said with `ring.merge`: all slots' values travel, and a function makes one of them.

An average is right for a statistic and wrong for a queue, and only the user knows which one a buffer is. A `placed`
buffer with several elements may therefore change only after `ring.merge(name, "mean")`, unless it belongs to one of
torch's own layers.

A buffer that is not part of the state (`persistent=False`) and changes its size or type in forward is a cache: it is
left alone from then on, as is one that forward has made. One that is part of the state must keep its form.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Sequence

import torch

from reknit.checkpoint.formats.non_tensor_codec import dtype_name, dtype_named
from reknit.runtime import _torch_compat
from reknit.runtime.errors import UnsupportedInRingMode, UsageError
from reknit.worker.collective.flat_layout import TensorSpec
from reknit.worker.state.tracked import Merge, Tracked

from .tensor_sections import Cell, real

_FLOATS = (torch.float32, torch.bfloat16, torch.float16)
_DOUBLES = (torch.float64, torch.int64, torch.int32, torch.int16)
_SMALL = (torch.bool, torch.uint8, torch.int8)
_BY_ROW = 1 << 16
"""Elements from which on a buffer is looked at row by row: twice the bytes of a large one would be felt."""
_EXACT = 2**50
"""Whole numbers up to which a mean of equal ones is that number."""
CHANGED_FORM = 4096.0
"""Added to a buffer's count by a slot in which it got another size or type; a step has fewer slots."""

Form = tuple[torch.dtype, tuple[int, ...]]
_HINT = (
    "register it with persistent=False if it is a cache; else say how the micro-batches' values become one: "
    'ring.merge("{}", "last"), or "sum", "min", "max", or a function; see docs/script.md, State'
)


class UndeclaredBufferError(UnsupportedInRingMode):
    """A micro-batch changed a buffer, and the script has not declared how to combine the micro-batches' values."""

    def __init__(self, name: str) -> None:
        super().__init__(
            f"the buffer {name} changes in the forward pass, and the script has not declared how to combine the values "
            "of a step's micro-batches",
            hint=f'call ring.merge("{name}", "mean") for a running statistic or a memory bank, or pass a function '
            "for a queue (see docs/script.md, Buffers). With a Trainer, use restart mode",
        )
        self.name = name


@dataclasses.dataclass(slots=True)
class Held:
    """One buffer in the layout."""

    # name, module, attribute, transient: which, and whether `state_dict` leaves it out.
    name: str
    module: torch.nn.Module
    attribute: str
    transient: bool
    form: Form  # type and size that it has after a micro-batch
    committed: torch.Tensor | None  # what every slot of the present step starts from; None: forward makes it
    # how, merge: see the module.
    how: str
    merge: Merge | None
    cells: list[Cell]  # its parts of the flat buffer
    units: int  # in how many parts `placed` looks at it
    needs_declaration: bool  # Whether it is an error if a micro-batch changes the buffer.

    @property
    def now(self) -> torch.Tensor | None:
        """The live one; forward may have assigned a new tensor to the name."""
        tensor = _torch_compat.own_buffers(self.module).get(self.attribute)
        return tensor.detach() if tensor is not None and (tensor.requires_grad or tensor.is_inference()) else tensor

    def restore(self) -> None:
        """Put the committed value back."""
        now, then = self.now, self.committed
        if now is not None and then is not None and now.dtype is then.dtype and now.is_same_size(then):
            now.copy_(then)
        elif not self.transient:
            _torch_compat.own_buffers(self.module)[self.attribute] = None if then is None else then.clone()

    def view(self, cells: list[torch.Tensor]) -> list[torch.Tensor]:
        """Give its flat cells the shapes that they are used in."""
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
        """Its line in the contents."""
        return TensorSpec(self.name, dtype_name(self.form[0]), self.form[1], self.how)


class Buffers:
    """The buffers that belong to the state, all that are no caches; main thread."""

    def __init__(self, tracked: Tracked, slots: int) -> None:
        self._tracked = tracked
        self._slots = slots
        self.held: list[Held] = []  # those in the layout, in its order
        self.version = 0  # another number whenever the layout has changed
        self._counted = (0, 0)
        self.lay_out(first=True)

    def lay_out(self, *, first: bool = False, in_step: bool = False) -> None:
        """Look for them anew, and take the form that they have now.

        Args:
            first: before the first step.
            in_step: after a micro-batch: what every slot starts from stays.

        Raises:
            UsageError: one that is part of the state has grown in a micro-batch.
        """
        self.version += 1
        before = {held.name: held.committed for held in self.held}
        seen: set[int] = set()
        self.held = []
        for place in self._tracked.places():
            tensor = place.tensor
            if place.kind == "parameter" or tensor is None or id(tensor) in seen or place.name in self._tracked.caches:
                continue
            seen.add(id(tensor))
            transient = place.kind == "transient"
            committed = before.get(place.name) if in_step else tensor.detach().clone()
            then = before.get(place.name)
            if transient and then is not None and _form(then) != _form(tensor):
                committed = then  # grown outside of a slot, on this worker perhaps: the next slot tells it to all
            if transient and not first and place.name not in before:
                self._tracked.caches.add(place.name)  # forward has made it, and may make it anew
                continue
            form = _form(tensor if committed is None or not transient else committed)
            if committed is not None and committed.numel() and form[1] != tuple(committed.shape):
                raise UnsupportedInRingMode(
                    f"{place.name} gets another size in forward, {tuple(committed.shape)} and then {form[1]}: "
                    "no one value comes of what the micro-batches leave in it",
                    hint="register it with persistent=False if it is a cache; else give it its last size at the start, "
                    "and write by place",
                )
            self.held.append(self._hold(place.name, place.module, place.attribute, form, committed))
        self._counted = self._count()

    def _count(self) -> tuple[int, int]:
        return self._tracked.buffer_count(), len(self._tracked.caches)

    def take_over(self, items: Sequence[TensorSpec]) -> None:
        """Lay out those that the run has, in its order.

        Raises:
            StateError: no tracked module can have one of them.
        """
        before = {held.name: held.committed for held in self.held}
        self.held = []
        self.version += 1
        for item in items:
            module, attribute = self._tracked.owner(item.name)
            form = dtype_named(item.dtype), item.shape
            self.held.append(self._hold(item.name, module, attribute, form, before.get(item.name)))
        self._counted = self._count()

    def _hold(
        self,
        name: str,
        module: torch.nn.Module,
        attribute: str,
        form: Form,
        committed: torch.Tensor | None,
    ) -> Held:
        transient = not _torch_compat.is_persistent(module, attribute)
        merge = self._tracked.merge_of(name)
        how = _how(module, form, transient=transient, merge=merge)
        cells, units = _cells(form, how, self._slots)
        needs_declaration = (
            self._slots > 1
            and math.prod(form[1]) > 1
            and not _is_torch_layer(module)
            and not self._tracked.declares(name)
        )
        return Held(name, module, attribute, transient, form, committed, how, merge, cells, units, needs_declaration)

    @property
    def committed(self) -> list[tuple[str, torch.Tensor]]:
        """(name, value) that every slot of the present step starts from."""
        return [(held.name, held.committed) for held in self.held if held.committed is not None]

    @property
    def outdated(self) -> bool:
        """True if the layout is not that of the buffers as they are: after a slot."""
        return self._counted != self._count() or any(
            not held.transient and ((now := held.now) is None or _form(now) != held.form) for held in self.held
        )

    def commit(self) -> None:
        """Take the present ones as committed: a result was applied, a state loaded, or the script has changed some."""
        fitting = [now if (now := held.now) is not None and _form(now) == held.form else None for held in self.held]
        if (self._counted != self._count() or any(now is None for now in fitting)) and self.outdated:
            self.lay_out()
            return
        for held, now in zip(self.held, fitting, strict=True):
            if now is not None:
                held.committed = now.clone()

    def restore(self) -> None:
        """Put the committed ones back, as every slot must start from the same."""
        for held in self.held:
            held.restore()

    # ------------------------------------------------------------------------------------------ what a slot leaves

    def write(self, views: Sequence[Sequence[torch.Tensor]], *, blocking: bool) -> list[float]:
        """Write what a slot has left, as far as it is weighted by the slot's samples.

        Args:
            views: for each buffer, its cells in the flat buffer.

        Returns:
            A count for each buffer: 0 if the slot has not changed it.
        """
        counts = []
        for held, cells in zip(self.held, views, strict=True):
            now, then = held.now, held.committed
            if now is None or _form(now) != held.form:
                counts.append(CHANGED_FORM)
                for cell in cells:
                    cell.zero_()
                continue
            changed = then is None or _form(then) != held.form or not torch.equal(now, then)
            counts.append(float(changed))
            if held.how == "placed":
                if changed and held.needs_declaration:
                    raise UndeclaredBufferError(held.name)
                _write_placed(held, now, cells, changed=changed, blocking=blocking)
            elif held.how != "merged":
                cells[0].copy_(real(now), non_blocking=not blocking)
        return counts

    def write_merged(self, views: Sequence[Sequence[torch.Tensor]], slot: int) -> None:
        """Write the values that all travel, each for itself: the slot's weight is not in them."""
        for held, cells in zip(self.held, views, strict=True):
            if held.how == "merged" and (now := held.now) is not None:
                cells[0].zero_()
                cells[0][slot].copy_(real(now))

    # ----------------------------------------------------------------------------------------------- a step's end

    def apply(
        self, means: Sequence[torch.Tensor], views: Sequence[Sequence[torch.Tensor]], counts: Sequence[float], used: int
    ) -> None:
        """Give the buffers their new values.

        Args:
            means: for each buffer, its first cell divided by all samples.
            views: for each buffer, its cells in the result.
            counts: for each buffer, the sum of what `write` returned.
            used: slots of the step.
        """
        for held, mean, cells, count in zip(self.held, means, views, counts, strict=True):
            if not 0 < count < CHANGED_FORM:
                held.restore()
            if count >= CHANGED_FORM:
                self._tracked.caches.add(held.name)
            elif count:  # one that no slot changed keeps its bits: V equal values need not average to themselves
                value = _merged(held, mean, cells, used)
                now = held.now
                if now is None or _form(now) != held.form:
                    device = next((p.device for p in held.module.parameters()), value.device)
                    now = torch.empty(held.form[1], dtype=held.form[0], device=device)
                    _torch_compat.own_buffers(held.module)[held.attribute] = now
                real(now).copy_(value)
        if any(held.name in self._tracked.caches for held in self.held):
            self.lay_out()
        else:
            self.commit()


def is_norm(module: torch.nn.Module) -> bool:
    """True for batch norm and its kin, whose buffers are running statistics that no gradient goes by."""
    return _torch_compat.is_norm_layer(module)


def _is_torch_layer(module: torch.nn.Module) -> bool:
    """Return whether the module is one of torch's own layers, such as spectral norm, and not just a container."""
    origin = type(module).__module__
    return origin.startswith("torch.") and origin not in {torch.nn.Module.__module__, torch.nn.Sequential.__module__}


def _form(tensor: torch.Tensor) -> Form:
    return tensor.dtype, tuple(tensor.shape)


def _how(module: torch.nn.Module, form: Form, *, transient: bool, merge: Merge | None) -> str:
    dtype, shape = form
    if merge is not None:
        return "merged"
    if dtype not in (*_FLOATS, *_DOUBLES, *_SMALL):
        return "mean" if dtype.is_complex else "first"
    if is_norm(module) or transient:
        return "mean" if dtype.is_floating_point else "first"
    return "first" if dtype in _SMALL and math.prod(shape) > _BY_ROW else "placed"


def _cells(form: Form, how: str, slots: int) -> tuple[list[Cell], int]:
    """Parts of the flat buffer, and how many units are counted in a `placed` one."""
    dtype, shape = form
    count = math.prod(shape)
    if how == "first":
        return [("raw", count * dtype.itemsize)], 0
    section = "f8" if dtype in _DOUBLES or dtype == torch.complex128 else "f4"
    if how == "merged":
        return [(section, slots * count)], 0
    if how == "mean":
        return [(section, 2 * count if dtype.is_complex else count)], 0
    units = shape[0] if count > _BY_ROW else count
    return [(section, count), (section, units)], units


def _write_placed(
    held: Held, now: torch.Tensor, cells: Sequence[torch.Tensor], *, changed: bool, blocking: bool
) -> None:
    total, writers = cells
    then = held.committed
    if not changed:
        total.zero_()
        writers.zero_()
        return
    if not now.is_floating_point() and now.numel() and now.dtype == torch.int64 and int(now.abs().max()) > _EXACT:
        raise UnsupportedInRingMode(
            f"{held.name} holds whole numbers of more than 50 bits, which cannot be averaged over the micro-batches",
            hint=_HINT.format(held.name),
        )
    wrote = torch.ones_like(now, dtype=torch.bool)
    if then is not None and _form(then) == held.form:
        wrote = now != then
        if bool(then.any()) and bool((wrote | (now == 0)).all()):
            wrote = torch.ones_like(wrote)  # all that could change has changed: a statistic, some parts of it are 0
    if held.units != now.numel():
        wrote = wrote.reshape(held.units, -1).any(1)
        now = torch.where(wrote.view(held.units, *([1] * (now.dim() - 1))), now, torch.zeros_like(now))
    else:
        now = torch.where(wrote, now, torch.zeros_like(now))
    total.copy_(now, non_blocking=not blocking)
    writers.copy_(wrote.reshape(-1), non_blocking=not blocking)


def _merged(held: Held, mean: torch.Tensor, cells: Sequence[torch.Tensor], used: int) -> torch.Tensor:
    """The one value that comes of all slots'."""
    if held.how == "mean":
        return mean
    if held.how == "first":
        return cells[0]
    dtype, shape = held.form
    then = held.committed if held.committed is not None and _form(held.committed) == held.form else None
    if held.how == "merged":
        assert held.merge is not None
        return _ask(held, then, [value.to(dtype) for value in cells[0][:used]])
    total, writers = cells
    spread = writers.view(shape if held.units == total.numel() else (held.units, *([1] * (len(shape) - 1))))
    found = total / spread.clamp(min=1e-30)
    if not dtype.is_floating_point:
        found = found.round()
    return found if then is None else torch.where(spread > 0, found.to(dtype), then.to("cpu"))


def _ask(held: Held, then: torch.Tensor | None, values: list[torch.Tensor]) -> torch.Tensor:
    assert held.merge is not None
    value = held.merge(None if then is None else then.to("cpu"), values)
    if tuple(getattr(value, "shape", (-1,))) != held.form[1]:
        raise UsageError(
            f"the function given to ring.merge for {held.name} returns something else than such a value",
            hint=f"it gets (value before, list of the micro-batches' values) and returns a tensor of {held.form[1]}",
        )
    return value
