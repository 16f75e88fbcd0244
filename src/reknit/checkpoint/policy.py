"""Decides how often a run saves, and which of its checkpoints may be deleted.

Retention keeps these checkpoints:

* The latest one, and the latest `--keep` regular ones.
* The first regular one of each interval of `--keep-every`.
* One from before each recorded loss spike, so that the user can roll back. Unless `--keep` is 1,
  one from before the last normal loss is also kept, for a spike not yet detected.
* Those that are pinned, and those that a remaining checkpoint `requires`.
* Those of other lineages, so a new run under an old job name deletes nothing unrelated.

For example, a run with `--keep 2` has saved the steps 10, 20, 30 and 40, and step 40 contains NaN.
Only step 10 is deleted. After a regular checkpoint of step 50, the steps 20 and 40 are deleted too.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, NamedTuple

from .lineage import (
    CheckpointStatus,
    Listed,
    ancestry,
    group_lineages,
    linked_checkpoints,
    readable_manifests,
    usable_manifests,
)
from .manifest import Manifest

if TYPE_CHECKING:
    from .storage import StoragePath

SNAPSHOT_SHARE = 0.015  # The fraction of the training time that a new job's snapshots take.
DEFAULT_INTERVAL = 300.0  # The seconds between two checkpoints if no interval is set.


def passed_multiple(step: int, previous: int, interval: int) -> bool:
    """Return whether `interval` is set, and has a multiple in the range `(previous, step]`."""
    return interval > 0 and step // interval > previous // interval


@dataclasses.dataclass(frozen=True, slots=True)
class CheckpointSchedule:
    """The intervals at which a run saves checkpoints, in both modes.

    Zero means that an interval is not set.
    """

    every_steps: int = 0
    every_seconds: float = 0.0

    @property
    def seconds(self) -> float:
        """The seconds between checkpoints, or infinity if only an interval in steps is set."""
        if self.every_seconds:
            return self.every_seconds
        return math.inf if self.every_steps else DEFAULT_INTERVAL

    def snapshot_interval(self, cost: float, uptime: float) -> float:
        """Return the seconds between snapshots, which is Young's interval (Young, 1974).

        Args:
            cost: The seconds by which a snapshot delays the training.
            uptime: The seconds of training since the latest failure. They estimate the time between
                failures. Unlike a mean, they adapt immediately if a job becomes unstable.
        """
        interval = math.sqrt(2 * cost * uptime)
        if interval and math.isfinite(self.seconds):
            # Each checkpoint is also a snapshot, so the others divide its interval evenly.
            interval = self.seconds / max(1, round(self.seconds / interval))
        return max(interval, cost / SNAPSHOT_SHARE)


def latest_regular(manifest: Manifest) -> str | None:
    """Return the ID of the latest regular checkpoint among a checkpoint and its ancestors."""
    return manifest.checkpoint if manifest.is_regular else manifest.regular_ancestor


def latest_up_to(manifests: Iterable[Manifest], step: int) -> Manifest | None:
    """Return the latest finite checkpoint up to `step` in a lineage that is sorted latest first."""
    for manifest in manifests:
        if manifest.finite and manifest.step <= step:
            return manifest
    return None


class Deletion(NamedTuple):
    """A checkpoint that the retention policy no longer keeps."""

    path: StoragePath
    manifest: Manifest
    reason: str


def find_deletable(
    listed: Sequence[Listed], *, run: str, keep: int, keep_every: float = 0.0
) -> tuple[Deletion, ...]:
    """Return the checkpoints that `run` may delete, oldest first. `keep_every` is in seconds."""
    keep = max(1, keep)
    usable = usable_manifests(listed)
    runs = ancestry(usable, run)
    related = [manifest for manifest in usable if manifest.run in runs]
    pinned = _ids(readable_manifests(item for item in listed if item.pinned))
    expired = _expired(related, run, keep, keep_every) - pinned
    required = {
        name
        for manifest in usable
        if manifest.checkpoint not in expired
        for name in manifest.requires
    }

    deletions = []
    for item in reversed(listed):
        manifest = item.manifest
        # Even an abandoned checkpoint can be required, by a run that branched off earlier.
        if manifest is None or item.pinned or manifest.directory in required:
            continue
        if item.status is CheckpointStatus.LATE and _is_late_obsolete(manifest, related, run):
            reason = "it was committed after its term"
        elif item.is_abandoned and _count_successors(manifest, listed, run) >= keep:
            reason = "a rollback has abandoned it"
        elif item.is_for_export and _count_successors(manifest, listed, run) >= keep:
            reason = "the training has continued"
        elif item.is_excluded or manifest.checkpoint not in expired:
            continue
        elif not manifest.finite:
            reason = "its weights are not finite"
        elif manifest.after_failure:
            reason = "it was written after a failure"
        else:
            reason = f"older than the latest {keep}"
        deletions.append(Deletion(item.path, manifest, reason))
    return tuple(deletions)


def _expired(related: Sequence[Manifest], run: str, keep: int, keep_every: float) -> set[str]:
    """Return the IDs of the usable checkpoints of a lineage that no rule keeps.

    Suppose that run A saved the steps 10, 20 and 30, and run B resumed step 20 and saved step 25.
    All four are related to B, and can represent an interval or serve a rollback. Only 10, 20 and
    25 are *managed* by B and can expire, because step 30 is not part of B's history.
    """

    def kept_for_rollbacks(manifests: Iterable[Manifest]) -> set[str]:
        steps: set[int] = set()
        for manifest in manifests:
            steps.update(manifest.steps_before_spikes)
            # With `--keep 1`, reserving this checkpoint would permanently double the disk usage.
            if keep > 1 and manifest.normal_loss_step is not None:
                steps.add(manifest.normal_loss_step)
        return _rollback_targets(related, steps)

    linked = linked_checkpoints(related, run)
    # Suppose that an earlier run kept step 10 for a rollback, and deleted steps 20 to 80.
    # No parent link leads to step 10 anymore, but it must expire once no rule keeps it.
    linked |= kept_for_rollbacks(manifest for manifest in related if manifest.checkpoint in linked)
    managed = [manifest for manifest in related if manifest.checkpoint in linked]

    latest = managed[:1]
    regular = [manifest for manifest in managed if manifest.is_regular]
    # The intervals are fixed, so a deletion does not shift them. The oldest entry is added last.
    intervals = {
        manifest.created // keep_every: manifest
        for manifest in related
        if keep_every and manifest.is_regular
    }
    kept = _ids([*latest, *regular[:keep], *intervals.values()]) | kept_for_rollbacks(latest)
    return _ids(managed) - kept


def _is_late_obsolete(late: Manifest, related: Sequence[Manifest], run: str) -> bool:
    """Return whether a finite checkpoint of `run` has replaced a late one of its lineage."""
    saved = [manifest for manifest in related if manifest.run == run and manifest.finite]
    if not saved:
        return False
    if late.run == run:
        return late.progress < saved[0].progress  # Until then, it may be committed again.
    return late.run in ancestry(related, run)


def _count_successors(excluded: Manifest, listed: Sequence[Listed], run: str) -> int:
    """Count the finite checkpoints with which the lineage of `run` has replaced this one."""
    manifests = readable_manifests(listed)
    runs = ancestry(manifests, run)
    if runs.isdisjoint(ancestry(manifests, excluded.run)):
        return 0
    return sum(
        manifest.run in runs and manifest.finite and manifest.number > excluded.number
        for manifest in usable_manifests(listed)
    )


def find_kept_for_spikes(listed: Sequence[Listed]) -> set[str]:
    """Return the IDs of the checkpoints that any lineage keeps for a past loss spike."""
    manifests = usable_manifests(listed)
    kept: set[str] = set()
    for lineage in group_lineages(manifests):
        related = [manifest for manifest in manifests if manifest.run in lineage.runs]
        kept |= _rollback_targets(related, lineage.latest.steps_before_spikes)
    return kept


def find_dependent_run(listed: Sequence[Listed], checkpoint: str) -> str:
    """Return the ID of the run that needs `checkpoint` to resume, or "" if there is none."""
    usable = usable_manifests(listed)
    finite = [manifest for manifest in usable if manifest.finite]
    directories = {manifest.directory for manifest in usable if manifest.checkpoint == checkpoint}
    for lineage in group_lineages(usable):
        if not directories.isdisjoint(lineage.latest.requires):
            return lineage.run
        resumable = [manifest.checkpoint for manifest in finite if manifest.run in lineage.runs]
        if resumable == [checkpoint]:
            return lineage.run
    return ""


def _rollback_targets(related: Sequence[Manifest], steps: Iterable[int]) -> set[str]:
    return _ids(latest_up_to(related, step) for step in steps)


def _ids(manifests: Iterable[Manifest | None]) -> set[str]:
    return {manifest.checkpoint for manifest in manifests if manifest}
