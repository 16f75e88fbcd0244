"""Finds DDP parameters that are no longer equal across ranks."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
import xxhash
from torch.nn.parallel import DistributedDataParallel

from reknit.worker.state.ddp.bucket_order import ddp_models
from reknit.worker.state.declared.capture import identity
from reknit.worker.state.declared.items import Items
from reknit.worker.state.group import Group
from reknit.worker.state.tensors.checksums import checksums

from . import levels, rules
from .rules import Replica

_DIGEST_MASK = (1 << 40) - 1  # The sum over all ranks and models must fit into 63 bits.


class Difference(NamedTuple):
    """The first parameter that differs, and the rank that differs from an agreeing majority, if there is one."""

    tensor: str
    rank: int | None


class ReplicaCheck:
    """Compares the replicas of the DDP models of one training, each within its own process group."""

    def __init__(self, group: Group) -> None:
        self._group = group
        self._checksums: dict[str, dict[str, int]] = {}
        self._current: dict[str, Replica] = {}
        self._previous: dict[str, Replica] = {}
        self._unequal: set[str] = set()  # The models whose replicas differed from the start.

    def record_baseline(self, items: Items) -> None:
        """Record the parameters with which training starts. This is not collective."""
        self.read(items, {})
        self._previous = self._current

    def read(self, items: Items, known: Mapping[Any, int]) -> None:
        """Read this rank's replicas for :meth:`compare`, reusing the ``known`` checksums by each tensor's identity."""
        self._current = {}
        for path, model in ddp_models(items).items():
            ranks = _ranks(model)
            if path in self._unequal or len(ranks) < 2:
                continue
            shards = _replicated_parameters(model)
            computed = iter(
                checksums([shard for shard in shards.values() if identity(shard) not in known])
            )
            values = [
                known[key] if key in known else next(computed)
                for key in map(identity, shards.values())
            ]
            self._checksums[path] = dict(zip(shards, values, strict=True))
            digest = xxhash.xxh3_64_intdigest(repr(values).encode()) & _DIGEST_MASK
            self._current[path] = Replica(min(ranks), len(ranks), digest)

    def compare(self) -> Difference | None:
        """Return how the replicas that were equal now differ.

        This is collective, and normally reduces one number.
        """
        group = self._group
        previous = self._current | self._previous
        self._previous = self._current
        if not group.total(rules.imbalance(self._current.values(), group.rank)):
            return None
        before = rules.find_divergences(group.all_gather(previous, dict[str, Replica]))
        now = rules.find_divergences(group.all_gather(self._current, dict[str, Replica]))
        self._unequal.update(
            path for path, replica in self._current.items() if (path, replica.first_rank) in before
        )
        found = next((divergence for key, divergence in now.items() if key not in before), None)
        if found is None:
            return None
        ours = self._checksums.get(found.model, {})
        reference = group.broadcast(ours, dict[str, int], source=found.reference_rank)
        name = next(
            (name for name, checksum in ours.items() if reference.get(name) != checksum),
            "parameters",
        )
        name = group.broadcast(name, str, source=found.rank)
        return Difference(f"{found.model}.module.{name}", found.rank if found.is_outvoted else None)


def _ranks(model: DistributedDataParallel) -> list[int]:
    try:
        return dist.get_process_group_ranks(model.process_group)
    except (KeyError, ValueError):  # The group is not registered, or the script has destroyed it.
        return []


def _replicated_parameters(model: DistributedDataParallel) -> dict[str, torch.Tensor]:
    return {
        name: shard
        for name, parameter in model.module.named_parameters()
        if name not in model.parameters_to_ignore
        and (shard := levels.readable_shard(parameter)) is not None
    }
