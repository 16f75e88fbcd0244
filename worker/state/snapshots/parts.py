"""Defines the parts of a snapshot, and selects the snapshot to resume from.

The bytes of the tensors are arranged in *segments*, one for each set of ranks that have identical
tensors. Those ranks each store an equal *slice* of the segment. A rank's *part* consists of its
slices, followed by its ``Description`` and its table of DTensor shards.
"""

from __future__ import annotations

import collections
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

import msgspec

from reknit.checkpoint.part_layout import Slice, StoredPart
from reknit.worker.state.batch_plan import BatchPlan
from reknit.worker.state.loss_history import LossHistory

# Training time that may be repeated only to verify a resume.
_MAX_SECONDS_TO_VERIFY = 5.0

# A snapshot's membership generation and its number within that generation. Later snapshots compare
# greater.
SnapshotId = tuple[int, int]


class Part(StoredPart, frozen=True, kw_only=True):
    """The header of one rank's part of a snapshot. A snapshot of ring mode has a single part.

    Checkpoints store these fields by name and omit defaults, so neither a name nor a default may
    change. Three flags encode why the snapshot was taken (``snapshot_procedure.SnapshotKind``).
    Only these combinations are valid::

        kind                       planned   is_result   loop_ended   taken
        PERIODIC                   no        no          no           during training
        PLANNED                    yes       no          no           for a stop or a resume test
        RESULT                     yes       yes         no           at the end of a training
        RESULT_NEEDING_LAST_STEP   no        yes         yes          at the end of a training

    A script may run several *trainings* in sequence, such as pretraining and fine-tuning.

    Attributes:
        step: The number of completed steps.
        snapshot: The ID that all parts of this snapshot share.
        shard_table_size: The bytes of the table that follows the description; see `shard_table.py`.
        shard_table_digest: A hash of those bytes.
        shard_paths_digest: A hash of the tensor paths in that table. Older checkpoints lack it.
        first_shard_digest: A hash of the sharded parameters, if this rank has shard 0 of each.
        previous: The snapshot that the ranks had last written or resumed from, if any.
        seconds_since_previous: Estimates the time that repeating the steps since then would take.
        inside_accumulation: A rank had gradients that its optimizer had not applied yet.
        planned: Whether a restart must prefer this snapshot to the previous one, as after a stop.
        loop_ended: An outermost loop had ended, and a restart should repeat its last iteration.
        is_result: The checkpoint at the end of an outermost loop is written from this snapshot.
        losses: The loss history. Only the lowest rank that logs a loss saves it.
        final_checkpoints: In the part of rank 0: the directory of each earlier training's final
            checkpoint, if any.
        labels: In the part of rank 0: the digests that identify the training (`TrainingLabels`).
        batch_plans: In the part of rank 0: the batch plan of each Trainer, by training.
    """

    step: int
    rank: int
    world_size: int
    snapshot: SnapshotId = (0, 0)
    shard_table_size: int = 0
    shard_table_digest: int = 0
    shard_paths_digest: int | None = None
    first_shard_digest: int | None = None
    previous: SnapshotId | None = None
    seconds_since_previous: float = 0.0
    inside_accumulation: bool = False
    planned: bool = False
    loop_ended: bool = False
    is_result: bool = False
    losses: LossHistory | None = None
    final_checkpoints: tuple[str | None, ...] = ()
    labels: dict[str, int] = msgspec.field(default_factory=dict)
    batch_plans: dict[int, BatchPlan] = msgspec.field(default_factory=dict)

    @property
    def repeats_last_iteration(self) -> bool:
        """Whether the kind is ``RESULT_NEEDING_LAST_STEP``."""
        return self.loop_ended

    @property
    def is_resumable_result(self) -> bool:
        """Whether the kind is ``RESULT``, from which a resume continues after the loop."""
        return self.is_result and self.planned

    @property
    def training(self) -> int:
        """The number of the snapshot's training, starting at 1. Valid in the part of rank 0."""
        return len(self.final_checkpoints) + 1

    @property
    def generation(self) -> int:
        """The membership generation in which the snapshot was taken."""
        return self.snapshot[0]


def loss_history_of(parts: Sequence[Part]) -> LossHistory | None:
    """Return the loss history of a snapshot, given all its parts."""
    for part in parts:
        if part.losses is not None:
            return part.losses
    return None


def is_reshardable(parts: Sequence[Part]) -> bool:
    """Return whether all parts hold replicas or shards of one model, unlike pipeline stages."""
    replicated = {part.replicated_digest for part in parts}
    first_shards = {part.first_shard_digest for part in parts} - {None}
    return len(replicated) == 1 and len(first_shards) <= 1


class StepDigests(NamedTuple):
    """The digests that a rank records for a step, to verify a resume that repeats this step."""

    batch: int  # The item that the innermost loop yielded.
    learning_rates: int
    torch_generators: int
    numpy_generator: int
    python_generator: int
    declared_generators: int
    weights: int  # The parameters and their gradients.
    has_nan: int  # 1 if they contain NaN, and otherwise 0. Records consist only of integers.


# The fields that a resume compares.
DIGEST_FIELDS = tuple(field for field in StepDigests._fields if field != "has_nan")


class PartCopy(msgspec.Struct, frozen=True, kw_only=True):
    """A copy of one rank's part of a snapshot in the memory of a node.

    Attributes:
        name: The name under which the node's agent holds the file.
        address: Where that agent serves the file.
        last_step: The last step that the rank completed while this was its latest snapshot.
        has_digests: Whether the file has ``StepDigests`` for steps after the snapshot. The digests
            themselves are too large to send to all ranks.
    """

    part: Part
    name: str
    node: str
    address: str
    last_step: int
    has_digests: bool = False


class RankSlice(NamedTuple):
    """A slice of a segment, and the rank whose part contains it."""

    rank: int
    slice: Slice


def slices_by_segment(parts: Sequence[Part]) -> dict[int, list[RankSlice]]:
    """Return the slices of each segment in ascending order, given the parts in rank order."""
    segments: dict[int, list[RankSlice]] = collections.defaultdict(list)
    for part in parts:
        for stored_slice in part.slices:
            segments[stored_slice.segment].append(RankSlice(part.rank, stored_slice))
    return dict(segments)


def complete_snapshots(copies: Iterable[PartCopy]) -> dict[SnapshotId, list[PartCopy]]:
    """Return one copy of each part in rank order, for the snapshots that have all their parts."""
    by_snapshot: dict[SnapshotId, dict[int, PartCopy]] = collections.defaultdict(dict)
    # The copy with the highest `last_step` wins. Only the original records the steps after the
    # snapshot, so it has more digests than its replica.
    for copy in sorted(copies, key=lambda copy: copy.last_step):
        by_snapshot[copy.part.snapshot][copy.part.rank] = copy

    complete = {}
    for snapshot, by_rank in by_snapshot.items():
        if all(copy.part.world_size == len(by_rank) for copy in by_rank.values()):
            complete[snapshot] = [by_rank[rank] for rank in sorted(by_rank)]
    return complete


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


def choose(
    complete: Mapping[SnapshotId, Sequence[PartCopy]],
    world_size: int,
    *,
    fixed_interval: bool,
    is_rollback: bool = False,
) -> SnapshotId:
    """Select the snapshot to resume from, which is normally the latest one.

    The previous snapshot is selected instead in two cases:

    * The latest snapshot is a ``RESULT_NEEDING_LAST_STEP``. The last iteration must run again,
      because the code after the loop may use its variables.
    * No ``StepDigests`` were recorded after the latest snapshot, so a resume from it could not be
      verified. Both snapshots must belong to the same training, and be either one step or at most
      ``_MAX_SECONDS_TO_VERIFY`` apart.

    Neither case applies if the latest snapshot was ``planned``, or if one of the two snapshots was
    taken at another world size than the current one.

    Args:
        complete: The result of :func:`complete_snapshots`, which must not be empty.
        world_size: The current number of ranks.
        fixed_interval: Whether the user has set the snapshot interval in steps. At most one step
            is then repeated for verification.
        is_rollback: Whether the restart follows a numerical fault. No step is then repeated for
            verification, because the step to resume from has already been announced.
    """
    latest = complete[max(complete)]
    part = latest[0].part
    if part.previous is None or part.previous not in complete:
        return part.snapshot

    previous = complete[part.previous][0].part
    has_same_size = previous.world_size == part.world_size == world_size
    if part.planned or not has_same_size:
        return part.snapshot
    if part.repeats_last_iteration:
        return previous.snapshot

    is_verifiable = any(copy.has_digests for copy in latest)
    needs_verification = not is_verifiable and not is_rollback
    is_brief = not fixed_interval and part.seconds_since_previous <= _MAX_SECONDS_TO_VERIFY
    is_cheap_to_repeat = is_brief or part.step - previous.step == 1
    if needs_verification and previous.training == part.training and is_cheap_to_repeat:
        return previous.snapshot
    return part.snapshot
