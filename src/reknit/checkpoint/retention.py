"""Decides which checkpoints may be deleted. All functions are pure.

The retention policy keeps these checkpoints:

* The latest checkpoint, and the latest `--keep` *regular* ones. A checkpoint is regular unless it
  has NaN or Inf weights, or a failing job wrote it from its last snapshot.
* The first checkpoint of each interval of `--keep-every`.
* One checkpoint from before each recorded loss spike, so that the user can roll back. Unless
  `--keep` is 1, one from before the last normal loss is also kept, for a spike not yet detected.
* Those that are protected with `reknit checkpoints pin`.
* Those that a remaining checkpoint `requires`. If a script pretrains and then fine-tunes, a resume
  of the fine-tuning also reads the final checkpoint of the pretraining.

For example, a run with `--keep 2` has saved the steps 10, 20, 30 and 40, and step 40 contains NaN.
Only step 10 is deleted. After a regular checkpoint of step 50, the steps 20 and 40 are deleted too.

A run deletes checkpoints only within its *lineage*, which is the run and the runs that it was
resumed from. A new run under an old job name therefore never deletes what an unrelated run saved.

A checkpoint is *late* if it was committed after its *term*, the period in which its run owned the
job's checkpoints. It is *abandoned* if the user has rolled back to an earlier checkpoint. A resume
ignores both kinds, and separate rules delete them once newer checkpoints exist.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from .lineage import ancestry, group_lineages
from .listing import CheckpointStatus, Listed, readable_manifests, usable_manifests
from .manifest import Manifest
from .policy import latest_up_to
from .storage import StoragePath


class Deletion(NamedTuple):
    """A checkpoint that the retention policy no longer keeps."""

    path: StoragePath
    manifest: Manifest
    reason: str


def find_deletable(
    listed: Sequence[Listed], *, run: str, keep: int, keep_every: float = 0.0
) -> tuple[Deletion, ...]:
    """Return the checkpoints that the retention policy may delete.

    Late checkpoints are listed first, followed by the expired ones from oldest to latest.

    Suppose that run A saved the steps 10, 20 and 30, and run B resumed step 20 and saved step 25.
    All four checkpoints are *related* to B. Only 10, 20 and 25 are *managed* by B and can expire,
    because step 30 is not part of B's history.

    Args:
        listed: The job's checkpoints, latest first.
        run: The current run. Only its checkpoints and those that it was resumed from are
            considered.
        keep: Number of latest checkpoints to keep. At least one is kept.
        keep_every: The value of `--keep-every` in seconds, or 0 if it is not set.
    """
    keep = max(1, keep)
    usable = usable_manifests(listed)
    runs = ancestry(usable, run)
    related = [manifest for manifest in usable if manifest.run in runs]
    managed = _managed_by(run, related, keep=keep)

    # Only the latest checkpoint determines which rollbacks must remain possible.
    current_rollback_steps = _rollback_steps(managed[:1], keep)

    # Each rule returns the IDs of the checkpoints that it keeps. Any related checkpoint can
    # represent an interval or serve a rollback, but only managed ones count as latest.
    kept = (
        _latest(managed, keep)
        | _first_of_intervals(related, keep_every)
        | _rollback_targets(related, current_rollback_steps)
        | _ids(usable_manifests(item for item in listed if item.pinned))
    )
    expired = _ids(managed) - kept
    return (*_obsolete_late(listed, managed, run), *_unless_required(listed, expired, keep))


def find_expired_abandoned(listed: Sequence[Listed], *, run: str, keep: int) -> Iterable[Deletion]:
    """Yield the checkpoints that a rollback has abandoned, once `keep` later ones are usable."""
    manifests = readable_manifests(listed)
    runs = ancestry(manifests, run)
    usable = usable_manifests(listed)
    numbers = [manifest.number for manifest in usable if manifest.run in runs and manifest.finite]

    # A run that has branched off before the rollback may still require an abandoned checkpoint.
    required = _required_directories(listed, without=set())
    for path, abandoned in _unpinned(listed, CheckpointStatus.ABANDONED):
        if abandoned.directory in required:
            continue
        is_expired = sum(number > abandoned.number for number in numbers) >= max(1, keep)
        if is_expired and not runs.isdisjoint(ancestry(manifests, abandoned.run)):
            yield Deletion(path, abandoned, "a rollback has abandoned it")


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


def _ids(manifests: Iterable[Manifest]) -> set[str]:
    return {manifest.checkpoint for manifest in manifests}


def _managed_by(run: str, related: Sequence[Manifest], *, keep: int) -> list[Manifest]:
    """Return the checkpoints that `run` may delete, among its own and its ancestor runs'."""
    ids = _linked_checkpoints(related, run)
    linked = [manifest for manifest in related if manifest.checkpoint in ids]
    # Suppose that an earlier run kept step 10 for a rollback, and deleted steps 20 to 80.
    # No parent link leads to step 10 anymore, but it must expire once no rule keeps it.
    ids |= _rollback_targets(related, _rollback_steps(linked, keep))
    return [manifest for manifest in related if manifest.checkpoint in ids]


def _latest(managed: list[Manifest], keep: int) -> set[str]:
    regular = [manifest for manifest in managed if manifest.is_regular]
    return _ids(managed[:1] + regular[:keep])


def _rollback_steps(manifests: Sequence[Manifest], keep: int) -> set[int]:
    """Return the steps to which the user may roll back after a loss spike."""
    steps = {step for manifest in manifests for step in manifest.steps_before_spikes}
    # A spike that has not been detected yet would need a checkpoint from before the last normal
    # loss. With `--keep 1`, reserving that checkpoint would permanently double the disk usage.
    if keep > 1:
        steps |= {
            manifest.normal_loss_step
            for manifest in manifests
            if manifest.normal_loss_step is not None
        }
    return steps


def _rollback_targets(related: Sequence[Manifest], steps: Iterable[int]) -> set[str]:
    """Return the ID of the latest finite checkpoint up to each step.

    For step 250 and checkpoints of the steps 100, 200 and 300, that is the one of step 200.
    """
    targets = [latest_up_to(related, step) for step in steps]
    return {target.checkpoint for target in targets if target is not None}


def _first_of_intervals(related: Sequence[Manifest], seconds: float) -> set[str]:
    """Return the first checkpoint of each interval.

    The intervals are fixed, so a deletion does not shift them.
    """
    if not seconds:
        return set()
    first: dict[float, str] = {}
    for manifest in reversed(related):
        if manifest.is_regular:
            first.setdefault(manifest.created // seconds, manifest.checkpoint)
    return set(first.values())


def _unless_required(listed: Sequence[Listed], expired: set[str], keep: int) -> Iterable[Deletion]:
    """Yield the expired checkpoints that no remaining checkpoint requires, oldest first."""
    required = _required_directories(listed, without=expired)
    for item in reversed(listed):
        manifest = item.manifest
        if manifest is None or item.is_excluded:
            continue
        if manifest.checkpoint in expired and manifest.directory not in required:
            yield Deletion(item.path, manifest, _reason_to_delete(manifest, keep))


def _required_directories(listed: Sequence[Listed], *, without: set[str]) -> set[str]:
    """Return the directories that the usable checkpoints outside `without` need for a resume."""
    required: set[str] = set()
    for manifest in usable_manifests(listed):
        if manifest.checkpoint not in without:
            required.update(manifest.requires)
    return required


def _obsolete_late(
    listed: Sequence[Listed], managed: Sequence[Manifest], run: str
) -> Iterable[Deletion]:
    """Yield the late checkpoints of the lineage, once `run` has saved a finite checkpoint.

    A late checkpoint of `run` itself remains until the run has saved a state beyond it.
    """
    saved = [manifest for manifest in managed if manifest.run == run and manifest.finite]
    if not saved:
        return

    latest = saved[0]
    runs = ancestry(managed, run)
    for path, late in _unpinned(listed, CheckpointStatus.LATE):
        may_be_committed_again = late.run == run and late.progress >= latest.progress
        if late.run in runs and not may_be_committed_again:
            yield Deletion(path, late, "it was committed after its term")


def _unpinned(
    listed: Sequence[Listed], status: CheckpointStatus
) -> Iterable[tuple[StoragePath, Manifest]]:
    for item in listed:
        if item.status is status and not item.pinned:
            assert item.manifest is not None  # The status is derived from the manifest.
            yield item.path, item.manifest


def _reason_to_delete(manifest: Manifest, keep: int) -> str:
    if not manifest.finite:
        return "its weights are not finite"
    if manifest.after_failure:
        return "it was written after a failure"
    return f"older than the latest {keep}"


def _linked_checkpoints(manifests: Sequence[Manifest], run: str) -> set[str]:
    """Return the IDs of a run's checkpoints and of their existing ancestors.

    The search also follows `regular_ancestor`, because a parent may already be deleted.
    """
    unvisited = {manifest.checkpoint: manifest for manifest in manifests}
    pending = [manifest.checkpoint for manifest in manifests if manifest.run == run]
    linked: set[str] = set()
    while pending:
        manifest = unvisited.pop(pending.pop(), None)
        if manifest is not None:
            linked.add(manifest.checkpoint)
            pending.extend(filter(None, (manifest.parent, manifest.regular_ancestor)))
    return linked
