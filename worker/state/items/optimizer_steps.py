"""Detects whether the declared optimizers have gradients that they have not applied.

A *step* is an iteration of the script's training loop, and an *optimizer step* is a call of
``Optimizer.step()``. With gradient accumulation, several steps share one optimizer step. A save is
postponed until the accumulation has ended; see docs/design/state.md.
"""

from __future__ import annotations

import dataclasses
import itertools
import weakref
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

import torch
from torch.optim import Optimizer

from reknit._compat import torch_internals
from reknit.checkpoint.formats.non_tensor_codec import has_plain_data
from reknit.worker.state.items.accelerate_items import unwrap_optimizer
from reknit.worker.state.tensors.dtensors import is_dtensor

from .items import Items, has_state_dict, is_data_source

# These limits bound the cost of searching the attributes of declared objects for optimizers. An
# optimizer beyond them gets no hook, so its accumulation does not postpone a save.
_MAX_DEPTH = 3
_MAX_OBJECTS = 2000
# Only this many elements of a container are searched, because a long one usually holds data.
_MAX_CONTAINER_LENGTH = 16


class _StepHook:
    """Records that an optimizer has stepped.

    In a compiled step, the hook only assigns a constant, because reading a value would add a guard.
    """

    # Set by each optimizer step, and cleared when `OptimizerSteps` has recorded that step.
    was_called = False
    # The result of `_first_gradient` after the latest optimizer step that was not compiled.
    gradient_after_optimizer_step: _GradientVersion | None = None

    def __init__(self) -> None:
        # torch.compile may run the hook itself eagerly, and would still compile the functions that
        # the hook calls.
        self._read_gradient = torch.compiler.disable(_first_gradient)

    def __call__(self, optimizer: Optimizer, *_: object) -> None:
        self.was_called = True
        if not torch.compiler.is_compiling():
            self.gradient_after_optimizer_step = self._read_gradient(optimizer)


class _GradientVersion(NamedTuple):
    """Identifies the contents of a gradient without reading them or keeping them allocated."""

    storage: weakref.ref[torch.UntypedStorage]
    version: int


@dataclasses.dataclass(slots=True)
class _ObservedOptimizer:
    """What is known about the latest step of one optimizer.

    Attributes:
        hook: The hook on the optimizer.
        gradient_at_iteration_end: The gradient that counts as applied while it is unchanged. It is
            recorded at the end of an iteration with an optimizer step, when the hook is added, and
            after a restore. If it is None, any gradient counts as new.
        last_stepped_in: The step in which the optimizer last stepped, or None if it has not stepped
            since the hook was added or the state was restored.
    """

    hook: _StepHook
    gradient_at_iteration_end: _GradientVersion | None
    last_stepped_in: int | None = None


class OptimizerSteps:
    """Follows the calls of ``step()`` on the declared optimizers.

    No method communicates or waits for a device.

    An existing ``.grad`` does not prove that an accumulation is in progress::

        for batch in state.loop(loader):
            optimizer.zero_grad()
            model(batch).backward()
            optimizer.step()  # The gradients remain, although they have been applied.

    A hook therefore flags each optimizer step, and :meth:`observe` assigns it to a step of the
    loop. A remaining gradient counts as applied until its storage or its version counter changes.
    The two queries resolve doubtful cases in opposite ways:

    * :meth:`is_accumulating` postpones saves, so it must not wait for gradients that the script
      will discard. It ignores changes within the iteration of the optimizer step, and one
      optimizer suffices to apply a shared gradient.
    * :meth:`applied_gradients` leads to the advice to clear gradients, so it must not return any
      that are still needed. Every change after the optimizer step counts, and all optimizers must
      have applied a shared gradient.

    The training thread calls :meth:`start_at` when a training starts, :meth:`restored` after a
    restore, and :meth:`observe` between steps. The queries reflect the latest :meth:`observe`, and
    must receive the same ``step``. They ignore an optimizer that does not support hooks.

    Attributes:
        update_step: The step in which any optimizer last stepped, or else the initial step.
        longest_interval: The highest number of steps between two consecutive optimizer steps of one
            optimizer in this process. It is 1 without accumulation.
    """

    def __init__(self) -> None:
        # A hook remains for the lifetime of its optimizer, because a change would recompile a
        # compiled step.
        self._observed: weakref.WeakKeyDictionary[Optimizer, _ObservedOptimizer] = (
            weakref.WeakKeyDictionary()
        )
        # The optimizers inside other items, or None if a search is due. They are cached, because
        # the search is too slow for every step.
        self._nested_optimizers: list[weakref.ref[Optimizer]] | None = None
        self._has_observed_step = False
        self.update_step = 0
        self.longest_interval = 1

    def search_again(self) -> None:
        """Search the declared objects for optimizers again, because the script may have more."""
        self._nested_optimizers = None

    def start_at(self, step: int) -> None:
        """Count the steps until the next optimizer step from a training's initial step."""
        self.update_step = step

    def observe(self, items: Items, step: int) -> None:
        """Add hooks to new optimizers, and record the optimizer steps since the previous call.

        ``step`` is the number of completed steps. Repeating the call for a step has no effect.
        """
        for optimizer in self._find_optimizers(items):
            observed = self._register(optimizer)
            if observed is None or not observed.hook.was_called:
                continue
            observed.hook.was_called = False
            if observed.last_stepped_in is not None:
                self.longest_interval = max(self.longest_interval, step - observed.last_stepped_in)
            observed.last_stepped_in = step
            observed.gradient_at_iteration_end = _first_gradient(optimizer)
            self.update_step = step
            self._has_observed_step = True

    def restored(self, items: Items, *, inside_accumulation: bool) -> None:
        """Record whether the gradients that a resume has just restored are still to be applied."""
        self.search_again()
        for optimizer in self._find_optimizers(items):
            observed = self._register(optimizer)
            if observed is None:
                continue
            observed.hook.was_called = False
            observed.last_stepped_in = None
            observed.gradient_at_iteration_end = (
                None if inside_accumulation else _first_gradient(optimizer)
            )

    def is_first_accumulation(self, items: Items, step: int) -> bool:
        """Return whether this process has accumulated gradients before its first optimizer step."""
        return not self._has_observed_step and self.is_accumulating(items, step)

    def is_accumulating(self, items: Items, step: int) -> bool:
        """Return whether a gradient has not been applied by any optimizer after ``step`` steps."""
        applied: set[int] = set()
        pending: set[int] = set()
        for optimizer, observed in self._registered(items):
            gradient_ids = map(id, _gradients(optimizer))
            is_left_over = _is_unchanged(optimizer, since=observed.gradient_at_iteration_end)
            if is_left_over or observed.last_stepped_in == step:
                applied.update(gradient_ids)
            else:
                pending.update(gradient_ids)
        # Optimizers may share parameters. A gradient is applied if any of them has applied it.
        return bool(pending - applied)

    def applied_gradients(self, items: Items) -> list[torch.Tensor]:
        """Return the gradients that all of their optimizers have applied and that are unchanged."""
        applied: dict[int, torch.Tensor] = {}
        pending: dict[int, torch.Tensor] = {}
        for optimizer, observed in self._registered(items):
            gradients = {id(gradient): gradient for gradient in _gradients(optimizer)}
            # In a GAN, the generator's backward pass changes the discriminator's gradients after
            # its optimizer step. The gradients at the end of that iteration were never applied.
            if _is_unchanged(optimizer, since=observed.hook.gradient_after_optimizer_step):
                applied |= gradients
            else:
                pending |= gradients
        return [gradient for key, gradient in applied.items() if key not in pending]

    def _find_optimizers(self, items: Items) -> list[Optimizer]:
        """Return the optimizers that are items or that items hold, possibly with duplicates."""
        # The optimizer of a DeepSpeed engine has a stand-in. The engine tracks its accumulation.
        declared = [
            item
            for item in items.values.values()
            if isinstance(item, Optimizer) and items.stand_in(item) is item
        ]
        if self._nested_optimizers is None:
            self._nested_optimizers = [weakref.ref(item) for item in _find_nested_optimizers(items)]
        nested = [reference() for reference in self._nested_optimizers]
        unwrapped = map(unwrap_optimizer, (*declared, *nested))
        return [optimizer for optimizer in unwrapped if optimizer is not None]

    def _register(self, optimizer: Optimizer) -> _ObservedOptimizer | None:
        """Add the hook to a new optimizer, and return its record, or None if it cannot have one."""
        try:
            if optimizer not in self._observed:
                hook = _StepHook()
                optimizer.register_step_post_hook(hook)
                self._observed[optimizer] = _ObservedOptimizer(hook, _first_gradient(optimizer))
        except (AttributeError, TypeError):
            # A wrapper may be unhashable, or may not have called `Optimizer.__init__`.
            return None
        return self._observed[optimizer]

    def _registered(self, items: Items) -> Iterator[tuple[Optimizer, _ObservedOptimizer]]:
        """Yield the current optimizers that have a hook."""
        for optimizer in self._find_optimizers(items):
            try:
                observed = self._observed[optimizer]
            except (AttributeError, KeyError, TypeError):
                continue  # `_register` has not seen this optimizer, or could not add the hook.
            yield optimizer, observed


def _find_nested_optimizers(items: Items) -> list[Optimizer]:
    """Search the attributes of the items for optimizers, breadth first.

    The search must not run the script's code. It therefore reads ``__dict__`` instead of
    properties, and avoids ``isinstance`` on attributes, which a proxy can intercept.
    """
    if items.engines():
        return []  # For a DeepSpeed engine, `EngineState.is_accumulating` provides the answer.
    optimizers: dict[int, Optimizer] = {}
    level = [
        item for item in items.values.values() if has_state_dict(item) and not is_data_source(item)
    ]
    for _ in range(_MAX_DEPTH):
        members = itertools.chain.from_iterable(map(_members, level))
        level = list(itertools.islice(members, _MAX_OBJECTS))
        optimizers |= {
            id(member): member for member in level if issubclass(type(member), Optimizer)
        }
    return list(optimizers.values())


def _members(value: Any) -> Iterable[Any]:
    """Return the values in a container or a stateful object that may lead to an optimizer."""
    kind = type(value)
    if kind in (list, tuple, dict):
        elements = value.values() if kind is dict else value
        return itertools.islice(elements, _MAX_CONTAINER_LENGTH)
    # reknit's adapters refer to a whole Trainer or State, and thus to unrelated objects.
    if not hasattr(kind, "state_dict") or kind.__module__.startswith("reknit."):
        return ()
    return list(getattr(value, "__dict__", {}).values())


def _gradients(optimizer: Optimizer) -> Iterator[torch.Tensor]:
    for group in optimizer.param_groups:
        for parameter in group["params"]:
            if parameter.grad is not None:
                yield parameter.grad


def _shard(gradient: Any) -> torch.Tensor:
    with torch.no_grad():  # The shard of a detached DTensor would have a new version counter.
        shard: torch.Tensor = gradient.to_local()
    return shard


def _is_unchanged(optimizer: Optimizer, *, since: _GradientVersion | None) -> bool:
    # A script clears the gradients before it accumulates again, so one represents all of them.
    return since is not None and since == _first_gradient(optimizer)


def _first_gradient(optimizer: Optimizer) -> _GradientVersion | None:
    """Return the version of the first dense gradient, which represents all of them, or None."""
    for gradient in _gradients(optimizer):
        shard = _shard(gradient) if is_dtensor(gradient) else gradient
        if has_plain_data(shard):
            # An in-place operation on a DTensor and one on its shard increment different counters.
            version = torch_internals.tensor_version(gradient)
            version += torch_internals.tensor_version(shard)
            return _GradientVersion(weakref.ref(shard.untyped_storage()), version)
    return None
