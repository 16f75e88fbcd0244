"""Finds non-finite tensors and diverged DDP replicas. ``guard.py`` acts on the findings.

The checks read the live tensors instead of calling ``state_dict()``, which may communicate, and may
fail before the first step or inside an accumulation.
"""

from __future__ import annotations

import itertools
import weakref
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
import xxhash
from torch import Tensor, nn

from reknit.checkpoint.description import Description
from reknit.worker.device.checksums import checksums
from reknit.worker.state.checks.levels import Level, measure, readable_shard
from reknit.worker.state.group import Group
from reknit.worker.state.items._compat import is_partitioned, local_weights
from reknit.worker.state.items.frameworks import EngineState
from reknit.worker.state.items.held_modules import HeldModules
from reknit.worker.state.items.items import Items, nested_tensors
from reknit.worker.state.items.modules import ddp_models
from reknit.worker.state.items.optimizers import is_zero_redundancy, parameters_of
from reknit.worker.state.items.quantized import named_scales
from reknit.worker.state.tensors.dtensors import identity, is_dtensor

# Digests of replicas are cut to 40 bits, so that their sum over all ranks fits into 63 bits.
_DIGEST_LIMIT = 2**40


class FiniteCheck:
    """Compares the tensors of one training with the levels that they had when the state was good.

    A tensor is *suspect* if its level is worse than the tolerated one. For example, a mask that
    starts with ``-inf`` is suspect only with NaN.

    Args:
        saved: The restored state. Its tolerated levels cannot be measured again, because a buffer
            that uses NaN as a placeholder may have been finite when it was saved.

    Attributes:
        tolerated: The level of each tensor that is intentionally not finite, keyed by name.
    """

    def __init__(self, saved: Description | None = None) -> None:
        self.tolerated: dict[str, int] = dict(saved.tolerated) if saved else {}
        self._is_restored = saved is not None
        # A job that only alerts also saves faulty states, whose values must remain suspect.
        self._is_baseline_good = saved is None or saved.is_finite
        self._checked: set[str] = set()
        # After an evaluation, FSDP2 may leave gathered copies in place of these parameters.
        self._sharded: weakref.WeakValueDictionary[str, Tensor] = weakref.WeakValueDictionary()

    def record_baseline(self, items: Items) -> None:
        """Tolerate the initial values. A resize can move non-finite ones into this rank's shard."""
        levels, _ = self._read(items)
        if self._is_baseline_good:
            for name, level in levels.items():
                self._tolerate(name, level)
        if self._is_restored:  # In a new run, the first step may still fill a mask.
            self._checked.update(levels)

    def find_suspect(self, items: Items) -> str | None:
        """Return the name of the first suspect parameter, optimizer state or buffer."""
        levels, buffers = self._read(items)
        # A step may have created a tensor. In its first check, an infinity is therefore assumed to
        # be intended, and so is NaN in a buffer, where it can be a placeholder.
        for name in levels.keys() - self._checked:
            if name in buffers or levels[name] is Level.INFINITE:
                self._tolerate(name, levels[name])
        self._checked.update(levels)

        for name, level in levels.items():
            # A buffer may become infinite, because it may hold a mask or a running maximum.
            default = Level.INFINITE if name in buffers else Level.FINITE
            if level > self.tolerated.get(name, default):
                return name
        return None

    def _tolerate(self, name: str, level: Level) -> None:
        if level > self.tolerated.get(name, Level.FINITE):
            self.tolerated[name] = level

    def _read(self, items: Items) -> tuple[dict[str, Level], set[str]]:
        """Return each tensor's level, and the names of the buffers but for running statistics."""
        modules = {}
        others: list[tuple[str, Tensor]] = []
        for name, item in items.values.items():
            if isinstance(item, nn.Module):
                modules[name] = item
            elif isinstance(item, HeldModules):
                modules |= item.modules()
            others += _optimizer_tensors(name, items.stand_in(item))

        parameters: list[tuple[str, Tensor]] = []
        buffers = set()
        for path, module in modules.items():
            for key, parameter in module.named_parameters():
                name = f"{path}.{key}"
                if is_dtensor(parameter):
                    self._sharded[name] = parameter
                parameters.append((name, self._sharded.get(name, parameter)))
            for prefix, layer in module.named_modules(prefix=path):
                for name, buffer in layer.named_buffers(prefix, recurse=False):
                    others.append((name, buffer))
                    if not vars(layer).get("track_running_stats"):
                        buffers.add(name)

        distinct: dict[int, tuple[str, Tensor]] = {}
        for name, tensor in parameters + others:
            owned = local_weights(tensor) if is_partitioned(tensor) else tensor
            distinct.setdefault(id(tensor), (name, owned))
        return measure(distinct.values()), buffers


def _optimizer_tensors(name: str, item: Any) -> Iterator[tuple[str, Tensor]]:
    """Yield the parameters and the state of an optimizer or engine, and nothing for other items."""
    if isinstance(item, EngineState):
        state = item.optimizer_state()
        parameters: Iterable[Tensor] = state
    elif isinstance(item, torch.optim.Optimizer):
        parameters = parameters_of(item)
        # ZeroRedundancyOptimizer keeps its state in an inner optimizer, which may not exist yet.
        owner = getattr(item, "optim", None) if is_zero_redundancy(item) else item
        state = getattr(owner, "state", {})
    else:
        return
    for index, parameter in enumerate(parameters):
        yield f"{name}.params.{index}", parameter
        yield from nested_tensors(state.get(parameter), f"{name}.state.{index}")


class Replica(NamedTuple):
    """One rank's copy of the parameters of a DDP model."""

    first_rank: int  # The lowest rank in the model's process group.
    group_size: int
    digest: int


class Divergence(NamedTuple):
    """Two ranks whose replicas of a model differ."""

    rank: int  # A rank outside the largest set of equal replicas.
    reference_rank: int  # The lowest rank in that set.
    is_outvoted: bool  # Whether all replicas but that of `rank` agree, and form a majority.


class ReplicaCheck:
    """Compares the replicas of each DDP model of one training within its process group.

    A difference counts only if the replicas were equal when they were first read, and in each check
    since, because a script may keep them different on purpose.
    """

    def __init__(self) -> None:
        # All keys are the paths of models.
        self._checksums: dict[str, dict[str, int]] = {}
        self._current: dict[str, Replica] = {}
        self._previous: dict[str, Replica] = {}
        self._unequal: set[str] = set()

    def read(self, items: Items, cached_checksums: Mapping[Any, int]) -> None:
        """Read this rank's replicas for :meth:`compare`, reusing checksums by tensor identity."""
        self._current = {}
        known = dict(cached_checksums)
        for path, model in ddp_models(items.modules()).items():
            try:
                ranks = dist.get_process_group_ranks(model.process_group)
            except (KeyError, ValueError):  # The group is not registered, or has been destroyed.
                continue
            if path in self._unequal or len(ranks) < 2:
                continue

            keys = {}
            missing = {}
            for name, parameter in (*model.module.named_parameters(), *named_scales(model.module)):
                shard = readable_shard(parameter)
                if shard is not None and name not in model.parameters_to_ignore:
                    key = keys[name] = identity(shard)
                    if key not in known:
                        missing[key] = shard
            known.update(zip(missing, checksums(list(missing.values())), strict=True))
            by_name = self._checksums[path] = {name: known[key] for name, key in keys.items()}
            digest = xxhash.xxh3_64_intdigest(repr(list(by_name.values())).encode())
            self._current[path] = Replica(min(ranks), len(ranks), digest % _DIGEST_LIMIT)
        self._previous = self._current | self._previous

    def compare(self, group: Group) -> tuple[str, int | None] | None:
        """Return the first parameter that newly differs, and the rank that a majority outvotes.

        This is collective, and normally reduces one number.
        """
        previous = self._previous
        current = self._previous = self._current
        if group.total(imbalance(current.values(), group.rank)) == 0:
            return None

        old, new = (
            find_divergences(group.all_gather(replicas, dict[str, Replica]))
            for replicas in (previous, current)
        )
        self._unequal.update(path for path in current if (path, current[path].first_rank) in old)
        for (path, first_rank), (rank, reference_rank, is_outvoted) in new.items():
            if (path, first_rank) in old:
                continue
            own = self._checksums.get(path, {})  # A rank without this model must also take part.
            reference = group.broadcast(own, dict[str, int], source=reference_rank)
            # The digests also differ if a replica lacks a parameter, or has them in another order.
            name = next((name for name in own if reference.get(name) != own[name]), "parameters")
            name = group.broadcast(name, str, source=rank)
            return f"{path}.module.{name}", rank if is_outvoted else None
        return None


def imbalance(replicas: Iterable[Replica], rank: int) -> int:
    """Return a rank's term of a sum over all ranks that is zero if all replicas are equal.

    Three ranks with the digests a, b and c contribute -2a, b and c.
    """
    return sum(
        digest * (1 - group_size) if rank == first_rank else digest
        for first_rank, group_size, digest in replicas
    )


def find_divergences(
    replicas: Sequence[Mapping[str, Replica]],
) -> dict[tuple[str, int], Divergence]:
    """Return the differences between all ranks' replicas, by model and first rank of its group."""
    groups: dict[tuple[str, int], dict[int, list[int]]] = defaultdict(dict)
    for rank, models in enumerate(replicas):
        for path, replica in models.items():
            groups[path, replica.first_rank].setdefault(replica.digest, []).append(rank)

    divergences = {}
    for key, ranks_by_digest in groups.items():
        largest, *smaller = sorted(ranks_by_digest.values(), key=len, reverse=True)
        if deviating := list(itertools.chain(*smaller)):
            is_outvoted = len(largest) > 1 and len(deviating) == 1
            divergences[key] = Divergence(deviating[0], largest[0], is_outvoted)
    return divergences
