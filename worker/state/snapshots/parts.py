"""The header of a part, and the choice of the snapshot to resume from. This module is pure."""

from __future__ import annotations

import collections
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

import msgspec

from reknit.checkpoint.description import Slice, StoredPart
from reknit.checkpoint.manifest import Manifest
from reknit.events import CheckpointRestored, RunConfiguration
from reknit.worker.state.batch_plan import BatchPlan
from reknit.worker.state.loss_history import LossHistory

# Two snapshots alternate. A third copy exists while a replica arrives, or while a slow checkpoint
# is being written.
MAX_COPIES_PER_PART = 3

# A snapshot's generation and its number within that generation. Later snapshots compare greater.
SnapshotId = tuple[int, int]


class RunPosition(NamedTuple):
    """A point in a run. The generation is compared first, as a restore can reduce the step."""

    generation: int
    step: int


class RingHeader(msgspec.Struct, frozen=True):
    """What the manifest records about a state of ring mode."""

    terms: RunConfiguration | None
    chain: int
    preloaded_steps: int  # The steps in a state that the script has loaded itself.
    is_recorded: bool  # Whether the sample ledger has all steps since the previous checkpoint.

    def verified_steps(self, step: int, parent: Manifest | None) -> int:
        """Return how many leading steps the ledger accounts for, without a gap."""
        first, verified = (parent.step, parent.verified_steps_for(self.terms)) if parent else (0, 0)
        if self.preloaded_steps > first:
            return 0
        return step if verified == first and self.is_recorded else min(verified, step)


class Part(StoredPart, frozen=True, kw_only=True):
    """The header of one rank's part. A snapshot of ring mode has a single part.

    Checkpoints store these fields by name and omit defaults, so neither may change.
    """

    step: int
    rank: int
    world_size: int
    snapshot: SnapshotId = (0, 0)
    previous: SnapshotId | None = None  # The one that the ranks had last written or resumed from.
    seconds_since_previous: float = 0.0
    cost_seconds: float = 0.0  # The delay that each of the earlier snapshots has caused.
    uptime: float = 0.0  # The seconds without a failure. Only a planned stop passes them on.

    shard_table_size: int = 0  # The table follows the description.
    shard_table_digest: int = 0
    shard_paths_digest: int | None = None  # Of the paths in that table, unless it is empty.
    first_shard_digest: int | None = None  # Of the sharded parameters, if each is shard 0.

    inside_accumulation: bool = False  # A rank had gradients that were not applied yet.
    planned: bool = False  # A restart must prefer this snapshot to the previous one.
    is_result: bool = False  # It ends a training, and has either `planned` or `loop_ended`.
    loop_ended: bool = False  # A restart should repeat the last iteration of the outermost loop.
    losses: LossHistory | None = None  # Only the lowest rank that logs a loss saves it.
    ring: RingHeader | None = None

    # Only the part of rank 0 has the remaining fields.
    final_checkpoints: tuple[str | None, ...] = ()  # The directory for each earlier training.
    labels: dict[str, int] = msgspec.field(default_factory=dict)  # They identify the training.
    batch_plans: dict[int, BatchPlan] = msgspec.field(default_factory=dict)  # By training.

    @property
    def training(self) -> int:
        """The number of the snapshot's training, starting at 1. Valid in the part of rank 0."""
        return len(self.final_checkpoints) + 1

    @property
    def generation(self) -> int:
        """The membership generation in which the snapshot was taken."""
        return self.snapshot[0]


class PartCopy(msgspec.Struct, frozen=True):
    """A copy of a part in the memory of a node."""

    part: Part
    name: str  # The name under which the node's agent holds the file.
    node: str
    address: str  # Where that agent serves the file.
    last_step: int  # The last step that the rank completed while this was its latest snapshot.
    has_digests: bool = False  # The digests of those steps are too large to send to all ranks.


class StepDigests(NamedTuple):
    """The digests that a rank records for a step, to verify a resume that repeats this step.

    A planned stop adds an entry for the saved step itself, which has only the digest of the next
    batch.
    """

    batch: int  # The item that the innermost loop yielded.
    learning_rates: int = 0
    torch_generators: int = 0
    numpy_generator: int = 0
    python_generator: int = 0
    declared_generators: int = 0
    weights: int = 0  # The parameters and their gradients.
    has_nan: int = 0  # 1 if they contain NaN.
    loose_weights: int = 0  # The declared tensors that need a gradient, but are no parameters.
    has_update: int = 0  # 1 if `projection` describes a change of the weights.
    # With nondeterministic kernels: that of the step's update, or without one, of its gradients.
    projection: bytes = b""
    momentum: bytes = b""  # Likewise, of the change of the optimizers' momentum.


Trace = Mapping[int, StepDigests]
"""One rank's digests, by step."""


def loss_history_of(parts: Sequence[Part]) -> LossHistory | None:
    """Return the loss history of a snapshot, given all its parts."""
    return next((part.losses for part in parts if part.losses is not None), None)


def is_reshardable(parts: Sequence[Part]) -> bool:
    """Return whether all parts hold replicas or shards of one model, unlike pipeline stages."""
    replicated = {part.replicated_digest for part in parts}
    first_shards = {part.first_shard_digest for part in parts} - {None}
    return len(replicated) == 1 and len(first_shards) <= 1


def slices_by_segment(parts: Sequence[Part]) -> dict[int, list[tuple[int, Slice]]]:
    """Return the ascending slices of each segment with their ranks, given the parts in order."""
    segments = collections.defaultdict(list)
    for part in parts:
        for stored in part.slices:
            segments[stored.segment].append((part.rank, stored))
    return segments


def complete_snapshots(copies: Iterable[PartCopy]) -> dict[SnapshotId, list[PartCopy]]:
    """Return one copy of each part in rank order, for the snapshots that have all their parts."""
    by_snapshot: dict[SnapshotId, dict[int, PartCopy]] = collections.defaultdict(dict)
    # The original replaces its replica, because only it records the steps after the snapshot.
    for copy in sorted(copies, key=lambda copy: (copy.part.rank, copy.last_step)):
        by_snapshot[copy.part.snapshot][copy.part.rank] = copy
    return {
        snapshot: list(by_rank.values())
        for snapshot, by_rank in by_snapshot.items()
        if all(copy.part.world_size == len(by_rank) for copy in by_rank.values())
    }


def assign_writers(copies: Iterable[PartCopy]) -> dict[int, str]:
    """Return the node that writes each rank's part, which is the least loaded one with a copy."""
    holders: dict[int, list[str]] = collections.defaultdict(list)
    for copy in copies:
        holders[copy.part.rank].append(copy.node)

    writers: dict[int, str] = {}
    load: collections.Counter[str] = collections.Counter()
    # The parts with the fewest copies are assigned first, because they have the fewest choices.
    for rank in sorted(holders, key=lambda rank: (len(holders[rank]), rank)):
        writers[rank] = min(holders[rank], key=lambda node: (load[node], node))
        load[writers[rank]] += 1
    return writers


def position_in(run: str, state: Manifest | CheckpointRestored | None) -> RunPosition | None:
    """Return the position of a checkpoint or a restore, or None unless it belongs to ``run``."""
    if state is None or state.run != run:
        return None
    return RunPosition(state.generation, state.step)


def is_superseded(snapshot: Part, checkpoint: RunPosition | None) -> bool:
    """Return whether a checkpoint is newer than a snapshot."""
    return checkpoint is not None and checkpoint > (snapshot.generation, snapshot.step)


def restore_order(
    snapshots: Iterable[Part],
    checkpoint: RunPosition | None,
    *,
    restored: RunPosition | None = None,
    preferred: SnapshotId | None = None,
) -> list[Part]:
    """Return the snapshots to try before the checkpoints: the preferred one, and then the latest.

    Args:
        snapshots: One header of each complete snapshot.
        checkpoint: The run's latest checkpoint.
        restored: The run's latest restore. If generation 3 has restored step 50, then step 80 of
            generation 2 is abandoned.
        preferred: The snapshot to try first. It may be older than the checkpoint, provided that the
            latest snapshot is not.
    """

    def is_abandoned(state: Part | RunPosition) -> bool:
        return (
            restored is not None
            and state.generation < restored.generation
            and state.step > restored.step
        )

    if checkpoint and is_abandoned(checkpoint):
        checkpoint = None
    valid = [part for part in snapshots if not is_abandoned(part)]
    if all(is_superseded(part, checkpoint) for part in valid):
        return []
    valid.sort(key=lambda part: (part.snapshot == preferred, part.snapshot), reverse=True)
    return [
        part for part in valid if part.snapshot == preferred or not is_superseded(part, checkpoint)
    ]
