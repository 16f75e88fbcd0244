"""Decides which values are suspect, and which rank the evidence implicates.

All functions are pure.
"""

from __future__ import annotations

import collections
import enum
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

import msgspec


class Level(enum.IntEnum):
    """The worst kind of value in a tensor. The numbers are stored in checkpoints."""

    FINITE = 0
    INFINITE = 1
    NAN = 2


class Replica(NamedTuple):
    """One rank's copy of the parameters of a DDP model."""

    first_rank: int  # The lowest rank in the model's process group.
    group_size: int
    digest: int


class Divergence(NamedTuple):
    """Two ranks whose replicas of a model were equal, and now differ."""

    model: str
    rank: int
    reference_rank: int
    is_outvoted: bool  # Whether all replicas but that of `rank` agree, and form a majority.


class Evidence(msgspec.Struct, frozen=True):
    """Records which of a rank's own values were not finite in a step.

    None means that a value was not visible.
    """

    step: int
    local_gradients: bool | None = None
    batch: bool = False
    loss: bool = False
    samples: tuple[int, ...] = ()


def tolerate_new(
    tolerated: Mapping[str, int],
    levels: Mapping[str, Level],
    new: Collection[str],
    buffers: Collection[str],
) -> dict[str, int]:
    """Return the tolerated levels after the first check of the ``new`` tensors.

    A step may create a constant of ``-inf`` in any tensor, but only a buffer uses NaN as a
    placeholder.
    """
    result = dict(tolerated)
    for name in new:
        is_intended = name in buffers or levels[name] is Level.INFINITE
        if is_intended and levels[name] > result.get(name, Level.FINITE):
            result[name] = levels[name]
    return result


def first_suspect(
    levels: Mapping[str, Level], tolerated: Mapping[str, int], buffers: Collection[str]
) -> str | None:
    """Return the first tensor that exceeds its tolerated level.

    Masks and extrema in buffers may become infinite.
    """
    for name, level in levels.items():
        if level > tolerated.get(name, Level.INFINITE if name in buffers else Level.FINITE):
            return name
    return None


def imbalance(replicas: Collection[Replica], rank: int) -> int:
    """Return a rank's term of a sum over all ranks that is zero if the replicas in each process group are equal."""
    return sum(
        one.digest * (1 - one.group_size if rank == one.first_rank else 1) for one in replicas
    )


def find_divergences(
    replicas: Sequence[Mapping[str, Replica]],
) -> dict[tuple[str, int], Divergence]:
    """Compare the replicas of all ranks, and return the differences by the model and the first rank of its group."""
    groups: dict[tuple[str, int], dict[int, list[int]]] = collections.defaultdict(dict)
    for rank, models in enumerate(replicas):
        for model, replica in models.items():
            groups[model, replica.first_rank].setdefault(replica.digest, []).append(rank)
    found = {}
    for (model, first_rank), ranks_by_digest in groups.items():
        largest, *remaining = sorted(ranks_by_digest.values(), key=len, reverse=True)
        if remaining:
            is_outvoted = len(largest) > 1 and sum(map(len, remaining)) == 1
            found[model, first_rank] = Divergence(model, remaining[0][0], largest[0], is_outvoted)
    return found


def find_origin(evidence: Sequence[Evidence | None], detected_step: int) -> tuple[int, int | None]:
    """Return the step in which non-finite values first appeared, and a rank that produced them if one stands out."""
    step = min((one.step for one in evidence if one is not None), default=detected_step)
    earliest = {
        rank: one for rank, one in enumerate(evidence) if one is not None and one.step == step
    }
    by_gradients = [rank for rank, one in earliest.items() if one.local_gradients]
    by_loss = [rank for rank, one in earliest.items() if one.loss]
    by_batch = [rank for rank, one in earliest.items() if one.batch]
    for ranks in (by_gradients, by_loss, by_batch):
        # A symptom on all ranks may have spread through a collective, or may come from the model.
        if len(ranks) == 1 or 0 < len(ranks) < len(evidence):
            return step, ranks[0]
    return step, None
