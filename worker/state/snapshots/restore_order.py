"""Chooses between the snapshots in memory and the checkpoints in storage when a run resumes.

Restart mode and ring mode share these pure functions. Two rules exclude a state:

* A snapshot is *superseded* if a checkpoint is newer.
* A snapshot or checkpoint is *abandoned* if the run has since returned to an earlier step. For
  example, if generation 3 has restored step 50, then step 80 of generation 2 is abandoned.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from reknit.checkpoint.manifest import Manifest
from reknit.events import CheckpointRestored

from .parts import Part, SnapshotId


class RunPosition(NamedTuple):
    """A point in the history of a run.

    The generation increases with each membership change or restart. It is compared first, because a
    restore can reduce the step.
    """

    generation: int
    step: int


def position_in(run: str, state: Manifest | CheckpointRestored | None) -> RunPosition | None:
    """Return the position of a checkpoint or a restore, or None unless it belongs to ``run``."""
    if state is None or state.run != run:
        return None
    return RunPosition(state.generation, state.step)


def is_superseded(snapshot: Part, checkpoint: RunPosition | None) -> bool:
    """Return whether a checkpoint is newer than a snapshot."""
    return checkpoint is not None and checkpoint > _position(snapshot)


def restore_order(
    snapshots: Iterable[Part],
    checkpoint: RunPosition | None,
    *,
    restored: RunPosition | None = None,
    preferred: SnapshotId | None = None,
) -> list[Part]:
    """Return the snapshots to try: the preferred one, and then the rest from latest to earliest.

    If the list is empty or none of them is intact, the run resumes from its checkpoints.

    Args:
        snapshots: One header of each complete snapshot.
        checkpoint: The run's latest checkpoint.
        restored: The run's latest restore, if it is known.
        preferred: An earlier snapshot that replaces the latest one, because the steps between them
            should run again. It may be older than the checkpoint, provided that the latest snapshot
            is not.
    """
    if checkpoint is not None and _is_abandoned(checkpoint, restored):
        checkpoint = None
    valid = [part for part in snapshots if not _is_abandoned(_position(part), restored)]
    if all(is_superseded(part, checkpoint) for part in valid):
        return []

    latest_first = sorted(valid, key=lambda part: part.snapshot, reverse=True)
    order: list[Part] = []
    for part in latest_first:
        if part.snapshot == preferred:
            order.insert(0, part)
        elif not is_superseded(part, checkpoint):
            order.append(part)
    return order


def _position(snapshot: Part) -> RunPosition:
    return RunPosition(snapshot.generation, snapshot.step)


def _is_abandoned(state: RunPosition, restored: RunPosition | None) -> bool:
    """Return whether the run has since returned to an earlier step."""
    if restored is None:
        return False
    return state.generation < restored.generation and state.step > restored.step
