"""Finds a tensor of a module or an optimizer that is no longer finite.

Nothing in this module communicates.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

import torch
from torch import nn

from reknit.checkpoint.description import Description
from reknit.worker.state.items import _compat, frameworks, optimizers
from reknit.worker.state.items.held_modules import HeldModules
from reknit.worker.state.items.items import Items, nested_tensors
from reknit.worker.state.tensors.dtensors import is_dtensor

from . import levels, rules
from .rules import Level


class _Measurement(NamedTuple):
    """The result of reading all tensors of this rank once."""

    by_name: dict[str, Level]
    # The buffers that may be masks or placeholders, for which the rules are more lenient. Running
    # statistics, as in BatchNorm, are excluded, because they must stay finite like parameters.
    lenient_buffers: set[str]


class FiniteCheck:
    """Compares the tensors of one training with the levels that they had when the state was good.

    The *level* of a tensor is its worst value: finite, infinite or NaN. A tensor is *suspect* if
    its level is worse than the tolerated one. A mask that starts with ``-inf`` is suspect only with
    NaN.

    It reads the live tensors instead of calling ``state_dict()``, which may communicate, and may
    fail before the first step or inside an accumulation.

    Call :meth:`resume` if a state was restored, :meth:`record_baseline` before the first step, and
    :meth:`find_suspect` for each check. Each can add to ``tolerated``: the saved levels, the
    initial levels, and the levels of tensors that are checked for the first time, respectively.

    Attributes:
        tolerated: The level of each tensor that is intentionally not finite, by name.
    """

    def __init__(self) -> None:
        # The tensors whose level is established. Any other may add to `tolerated` at its first
        # check.
        self._checked: set[str] = set()
        # The restored state, which is kept only from `resume` until `record_baseline`.
        self._saved: Description | None = None
        # The latest sharded form of each parameter, which is read instead of a gathered copy.
        self._sharded: weakref.WeakValueDictionary[str, torch.Tensor] = (
            weakref.WeakValueDictionary()
        )
        self.tolerated: dict[str, int] = {}

    def resume(self, saved: Description) -> None:
        """Adopt the tolerated levels of a saved state.

        They cannot be measured again, because a buffer that uses NaN as a placeholder may have been
        finite when it was saved.
        """
        self._saved = saved
        self.tolerated = dict(saved.tolerated)

    def record_baseline(self, items: Items) -> None:
        """Tolerate the non-finite values with which training starts, such as a mask of ``-inf``.

        A resume measures them too, because a resize can move such values into this rank's shard.
        A new run does not count this as the first check of a tensor, so the first step may still
        fill a mask.
        """
        measured = self._measure(items).by_name
        saved = self._saved
        self._saved = None
        if saved is None:  # The script has created these values intentionally.
            self._tolerate(measured)
            return

        # Restored tensors have been trained, so their first check must not treat them as new.
        self._checked.update(measured)
        # A job that only alerts also saves faulty states, whose values must remain suspect.
        if saved.is_finite:
            self._tolerate(measured)

    def _tolerate(self, measured: dict[str, Level]) -> None:
        for name, level in measured.items():
            if level > self.tolerated.get(name, Level.FINITE):
                self.tolerated[name] = level

    def find_suspect(self, items: Items) -> str | None:
        """Return the name of the first suspect tensor on this rank, if there is one.

        This also updates ``tolerated``. In the first check of a tensor, an infinity is assumed to
        be intended, and so is NaN in a buffer other than a running statistic. Later checks accept
        that level too.
        """
        measured, lenient_buffers = self._measure(items)
        new = measured.keys() - self._checked
        self.tolerated = rules.tolerate_new(self.tolerated, measured, new, lenient_buffers)
        self._checked.update(measured)
        return rules.first_suspect(measured, self.tolerated, lenient_buffers)

    def _parameters(self, path: str, module: nn.Module) -> Iterator[tuple[str, torch.Tensor]]:
        """Yield the parameters that this rank owns, and remember the sharded ones for later calls.

        After an evaluation, FSDP2 may leave gathered copies in place.
        """
        for key, parameter in module.named_parameters():
            name = f"{path}.{key}"
            if is_dtensor(parameter):
                self._sharded[name] = parameter
            yield name, self._sharded.get(name, parameter)

    def _measure(self, items: Items) -> _Measurement:
        """Read the parameters, optimizer states and buffers.

        Suspects are reported in that order.
        """
        modules = _modules(items)
        named: list[tuple[str, torch.Tensor]] = []
        for path, module in modules.items():
            named += self._parameters(path, module)
        for name, item in items.values.items():
            # For DeepSpeed, `stand_in` returns an adapter to the engine's partitioned state.
            named += _optimizer_tensors(name, items.stand_in(item))

        lenient_buffers: set[str] = set()
        for path, module in modules.items():
            for prefix, layer in module.named_modules(prefix=path):
                layer_buffers = dict(layer.named_buffers(prefix, recurse=False))
                named += layer_buffers.items()
                if not vars(layer).get("track_running_stats"):
                    lenient_buffers.update(layer_buffers)

        shards = _local_shards(named)
        measured = levels.measure(list(shards.values()))
        return _Measurement(dict(zip(shards, measured, strict=True)), lenient_buffers)


def _local_shards(named: Iterable[tuple[str, torch.Tensor]]) -> dict[str, torch.Tensor]:
    """Return this rank's data of each readable tensor, under the first name of that tensor."""
    shards = {}
    seen = set()
    for name, tensor in named:
        if id(tensor) in seen:
            continue
        is_partitioned = _compat.is_partitioned(tensor)
        owned = _compat.local_weights(tensor) if is_partitioned else tensor
        shard = levels.readable_shard(owned)
        if shard is not None:
            seen.add(id(tensor))
            shards[name] = shard
    return shards


def _modules(items: Items) -> dict[str, nn.Module]:
    """Return the declared modules, and those that a declared object holds, by path."""
    modules = {}
    for name, item in items.values.items():
        if isinstance(item, nn.Module):
            modules[name] = item
        elif isinstance(item, HeldModules):
            modules |= item.modules()
    return modules


def _optimizer_tensors(name: str, item: Any) -> Iterator[tuple[str, torch.Tensor]]:
    """Yield the parameters and the state of an optimizer or engine, and nothing for other items."""
    if isinstance(item, frameworks.EngineState):
        state = item.optimizer_state()
        parameters = list(state)
    elif isinstance(item, torch.optim.Optimizer):
        parameters = list(optimizers.parameters_of(item))
        # ZeroRedundancyOptimizer keeps this rank's state in an inner optimizer, which may not exist
        # yet.
        owner = getattr(item, "optim", None) if optimizers.is_zero_redundancy(item) else item
        state = getattr(owner, "state", {})
    else:
        return
    for index, parameter in enumerate(parameters):
        yield f"{name}.params.{index}", parameter
        yield from nested_tensors(state.get(parameter), f"{name}.state.{index}")
