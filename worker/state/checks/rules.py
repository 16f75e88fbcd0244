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


class ReplicaDigest(NamedTuple):
    """One rank's copy of the parameters of a DDP model."""

    first_rank: int  # The lowest rank in the model's process group.
    group_size: int
    digest: int


class DivergedPair(NamedTuple):
    """Two ranks whose replicas of a model differ."""

    model: str
    rank: int  # A rank outside the largest set of equal replicas.
    reference_rank: int  # The lowest rank in that set.
    is_outvoted: bool  # Whether all replicas but that of `rank` agree, and form a majority.


class OriginEvidence(msgspec.Struct, frozen=True):
    """Records which of a rank's own values were not finite in a step.

    ``non_finite_gradients`` refers to the gradients before their reduction. It is None if they
    could not be observed, as with FSDP2. ``samples`` are dataset indices.
    """

    step: int
    non_finite_gradients: bool | None = msgspec.field(default=None, name="local_gradients")
    non_finite_batch: bool = msgspec.field(default=False, name="batch")
    non_finite_loss: bool = msgspec.field(default=False, name="loss")
    samples: tuple[int, ...] = ()


def tolerate_new(
    tolerated: Mapping[str, int],
    levels: Mapping[str, Level],
    new: Collection[str],
    buffers: Collection[str],
) -> dict[str, int]:
    """Return the tolerated levels after the first check of the ``new`` tensors.

    A tensor may be created during a step, so its first check cannot compare it with an earlier
    value. An infinity is then assumed to be intended, as in a mask of ``-inf``. NaN is accepted
    only in a buffer, where it can be a placeholder for a value that is not computed yet.

    Args:
        tolerated: The highest level that is not a fault, by tensor name.
        levels: The measured level of each tensor.
        new: The names of the tensors that have not been checked before.
        buffers: The names of the modules' buffers, except for running statistics.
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

    A buffer may become infinite by default, because it may hold a mask or a running maximum.
    """
    for name, level in levels.items():
        default = Level.INFINITE if name in buffers else Level.FINITE
        if level > tolerated.get(name, default):
            return name
    return None


def imbalance(replicas: Collection[ReplicaDigest], rank: int) -> int:
    """Return a rank's term of a sum over all ranks that is zero if all replicas are equal.

    The first rank of each process group subtracts its digest once for each other member. Three
    ranks with the digests a, b and c thus contribute -2a, b and c.
    """
    total = 0
    for replica in replicas:
        if rank == replica.first_rank:
            total -= replica.digest * (replica.group_size - 1)
        else:
            total += replica.digest
    return total


def find_divergences(
    replicas: Sequence[Mapping[str, ReplicaDigest]],
) -> dict[tuple[str, int], DivergedPair]:
    """Return the differences between all ranks' replicas, by model and first rank of its group.

    ``replicas`` has each rank's digests by model. For example, the digests a, b, a yield rank 1 as
    outvoted, with rank 0 as the reference. With only a and b, neither rank is outvoted.
    """
    # For each model and process group, the ranks that have each digest.
    groups: dict[tuple[str, int], dict[int, list[int]]] = collections.defaultdict(dict)
    for rank, models in enumerate(replicas):
        for model, replica in models.items():
            groups[model, replica.first_rank].setdefault(replica.digest, []).append(rank)

    divergences = {}
    for (model, first_rank), ranks_by_digest in groups.items():
        largest, *smaller = sorted(ranks_by_digest.values(), key=len, reverse=True)
        deviating = [rank for ranks in smaller for rank in ranks]
        if deviating:
            divergences[model, first_rank] = DivergedPair(
                model,
                rank=deviating[0],
                reference_rank=largest[0],
                is_outvoted=len(largest) > 1 and len(deviating) == 1,
            )
    return divergences


def find_origin(
    evidence: Sequence[OriginEvidence | None], detected_step: int
) -> tuple[int, int | None]:
    """Return the first step with non-finite values, and the rank on which they have originated.

    ``evidence`` has one entry for each rank. A *symptom* is a non-finite local gradient, loss or
    batch, and they are tried in that order. The batch is last, because a script may mask its NaN.

    The first symptom that only some ranks have decides, and the lowest of those ranks is returned.
    For example, if all ranks have non-finite gradients, but only rank 2 has a non-finite loss, the
    origin is rank 2. Without such a symptom, the rank is None, unless the job has a single rank
    with a symptom. If no rank has evidence, the step is ``detected_step``.
    """
    by_rank = {rank: record for rank, record in enumerate(evidence) if record is not None}
    step = min((record.step for record in by_rank.values()), default=detected_step)
    earliest = [rank for rank, record in by_rank.items() if record.step == step]

    by_gradients = [rank for rank in earliest if by_rank[rank].non_finite_gradients]
    by_loss = [rank for rank in earliest if by_rank[rank].non_finite_loss]
    by_batch = [rank for rank in earliest if by_rank[rank].non_finite_batch]
    has_single_rank = len(evidence) == 1
    for ranks in (by_gradients, by_loss, by_batch):
        # A symptom on all ranks may have spread through a collective, or be caused by the model.
        is_localized = has_single_rank or len(ranks) < len(evidence)
        if ranks and is_localized:
            return step, ranks[0]
    return step, None
