"""Decides whether a restart repeats the steps before the latest snapshot. This module is pure."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from reknit.worker.state.snapshots.parts import PartCopy, SnapshotId

# Training time that may be repeated only to verify a resume.
_MAX_SECONDS_TO_VERIFY = 5.0


def choose(
    complete: Mapping[SnapshotId, Sequence[PartCopy]],
    world_size: int,
    *,
    fixed_interval: bool,
    is_rollback: bool = False,
) -> SnapshotId:
    """Select the latest snapshot, or the previous one if the steps between them should run again.

    With ``fixed_interval``, which the user has set in steps, at most one step is repeated to verify
    the resume. After a rollback none is, because its step has already been announced.
    """
    copies = complete[max(complete)]
    latest = copies[0].part
    if latest.planned or not latest.previous or latest.previous not in complete:
        return latest.snapshot
    previous = complete[latest.previous][0].part
    if not previous.world_size == latest.world_size == world_size:
        return latest.snapshot
    if latest.loop_ended:  # The code after the loop may use the variables of its last iteration.
        return previous.snapshot

    is_verifiable = any(copy.has_digests for copy in copies)
    if is_verifiable or is_rollback or previous.training != latest.training:
        return latest.snapshot
    is_brief = not fixed_interval and latest.seconds_since_previous <= _MAX_SECONDS_TO_VERIFY
    return previous.snapshot if is_brief or latest.step == previous.step + 1 else latest.snapshot
