"""Finds DDP parameters that are no longer equal across ranks."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
import xxhash
from torch.nn.parallel import DistributedDataParallel

from reknit.worker.state.group import Group
from reknit.worker.state.items.ddp import ddp_models
from reknit.worker.state.items.items import Items
from reknit.worker.state.tensors.checksums import checksums
from reknit.worker.state.tensors.dtensors import identity

from . import levels, rules
from .rules import ReplicaDigest

# Digests are cut to 40 bits, so that their sum over all ranks and models fits into 63 bits.
_DIGEST_MASK = (1 << 40) - 1


class ReplicaDifference(NamedTuple):
    """The first parameter that differs between the replicas of a model."""

    tensor: str
    rank: int | None  # The rank that differs from an agreeing majority, if there is one.


class ReplicaCheck:
    """Compares the replicas of each DDP model of one training within its process group.

    After :meth:`record_baseline`, each check is a local :meth:`read` followed by a collective
    :meth:`compare`. A difference counts only if the replicas were equal in the previous check,
    because a script may keep them different on purpose. Models are identified by their path in the
    ``State``.
    """

    def __init__(self, group: Group) -> None:
        self._group = group
        # The checksums of the latest read, by model and parameter, with which a difference is
        # located.
        self._checksums: dict[str, dict[str, int]] = {}
        # The digests of the latest read. `read` replaces this dictionary instead of clearing it,
        # because `_previous` may be the same object.
        self._current: dict[str, ReplicaDigest] = {}
        # The digests of the previous check or of the baseline, by model.
        self._previous: dict[str, ReplicaDigest] = {}
        # The models whose replicas differed in the baseline or in an earlier check. They are no
        # longer read.
        self._unequal: set[str] = set()

    def record_baseline(self, items: Items) -> None:
        """Record the parameters with which training starts. This is not collective."""
        self.read(items, cached_checksums={})
        self._previous = self._current

    def read(self, items: Items, cached_checksums: Mapping[Any, int]) -> None:
        """Read this rank's replicas for :meth:`compare`, reusing checksums by tensor identity."""
        self._current = {}
        for path, model in ddp_models(items).items():
            ranks = _ranks(model)
            if path in self._unequal or len(ranks) < 2:
                continue
            self._checksums[path] = _checksums_of(_replicated_parameters(model), cached_checksums)
            values = list(self._checksums[path].values())
            digest = xxhash.xxh3_64_intdigest(repr(values).encode()) & _DIGEST_MASK
            self._current[path] = ReplicaDigest(min(ranks), len(ranks), digest)

    def compare(self) -> ReplicaDifference | None:
        """Return the first new difference between replicas, or ``None`` if there is none.

        This is collective, and normally reduces one number. The digests that were read become the
        baseline of the next call.
        """
        group = self._group
        baseline = dict(self._current)  # A model that is new in this check is its own baseline.
        baseline.update(self._previous)
        self._previous = self._current
        # Three replicas with the digests a, b and c contribute -2a, b and c, which cancel if equal.
        if group.total(rules.imbalance(self._current.values(), group.rank)) == 0:
            return None
        return self._find_new_difference(baseline)

    def _find_new_difference(self, baseline: dict[str, ReplicaDigest]) -> ReplicaDifference | None:
        """Gather all digests, and stop reading the models that already differed in ``baseline``.

        This is collective. All ranks receive the same digests, so they take the same branches.
        """
        group = self._group
        old_divergences = rules.find_divergences(
            group.all_gather(baseline, dict[str, ReplicaDigest])
        )
        divergences = rules.find_divergences(
            group.all_gather(self._current, dict[str, ReplicaDigest])
        )
        self._unequal.update(
            path
            for path, replica in self._current.items()
            if (path, replica.first_rank) in old_divergences
        )
        for key, divergence in divergences.items():
            if key not in old_divergences:
                return self._locate(divergence)
        return None

    def _locate(self, divergence: rules.DivergedPair) -> ReplicaDifference:
        """Find the first parameter in which two replicas differ. This is collective."""
        # A rank without this model still takes part in both broadcasts, but its values are unused.
        local = self._checksums.get(divergence.model, {})
        reference = self._group.broadcast(local, dict[str, int], source=divergence.reference_rank)
        differing = [name for name, checksum in local.items() if reference.get(name) != checksum]
        # The digests also differ if the replica lacks a parameter, or has them in a different
        # order.
        name = differing[0] if differing else "parameters"
        name = self._group.broadcast(name, str, source=divergence.rank)
        rank = divergence.rank if divergence.is_outvoted else None
        return ReplicaDifference(f"{divergence.model}.module.{name}", rank)


def _checksums_of(shards: Mapping[str, torch.Tensor], cached: Mapping[Any, int]) -> dict[str, int]:
    """Return the checksum of each shard by name, and compute only those that are not cached."""
    keys = {name: identity(shard) for name, shard in shards.items()}
    missing = {key: shards[name] for name, key in keys.items() if key not in cached}
    by_key = dict(cached)
    by_key.update(zip(missing, checksums(list(missing.values())), strict=True))
    return {name: by_key[key] for name, key in keys.items()}


def _ranks(model: DistributedDataParallel) -> list[int]:
    try:
        return dist.get_process_group_ranks(model.process_group)
    except (KeyError, ValueError):  # The group is not registered, or the script has destroyed it.
        return []


def _replicated_parameters(model: DistributedDataParallel) -> dict[str, torch.Tensor]:
    shards = {}
    for name, parameter in model.module.named_parameters():
        if name in model.parameters_to_ignore:
            continue
        shard = levels.readable_shard(parameter)
        if shard is not None:
            shards[name] = shard
    return shards
