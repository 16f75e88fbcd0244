"""The checkpoint policy: how often a run saves, and which checkpoints it keeps.

All functions are pure.

The retention policy keeps these checkpoints:

* The latest checkpoint, and the latest `--keep` *regular* ones. A checkpoint is regular unless it
  has NaN or Inf weights, or a failing job wrote it from its last snapshot.
* The best checkpoint by `--keep-best`, and the first one of each interval of `--keep-every`.
* One checkpoint from before each recorded loss spike, so that the user can roll back.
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

The value of `--keep-best`, called `goal` here, has the form `min:val_loss` or `max:accuracy`. It
names a metric of `ring.evaluate`, optionally prefixed with the name of the evaluation: `val_loss`
is the metric `loss` of the evaluation `val`. In restart mode, it names a metric of `reknit.log`.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from .lineage import ancestry, group_lineages
from .listing import CheckpointStatus, Listed, readable_manifests, usable_manifests
from .manifest import BestCheckpoint, Manifest
from .storage import StoragePath

SNAPSHOT_SHARE = 0.015
"""The fraction of the training time that in-memory snapshots may take."""
DEFAULT_INTERVAL = 300.0
"""The seconds between two checkpoints if no interval is set."""


class Deletion(NamedTuple):
    """A checkpoint that the retention policy no longer keeps."""

    path: StoragePath
    manifest: Manifest
    reason: str


def snapshot_interval(cost: float) -> float:
    """Return the seconds between snapshots if each one blocks training for ``cost`` seconds."""
    return cost / SNAPSHOT_SHARE


def passed_multiple(step: int, previous: int, interval: int) -> bool:
    """Return whether a multiple of ``interval`` is in the range ``(previous, step]``.

    An interval of 0 is disabled, so the result is False.
    """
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

    def is_due_by_steps(self, step: int, previous_step: int) -> bool:
        """Return whether an interval in steps has ended since the previous checkpoint."""
        return passed_multiple(step, previous_step, self.every_steps)

    def is_due(self, step: int, previous_step: int, elapsed: float, *, requested_step: int) -> bool:
        """Return whether a checkpoint is due after ``step`` steps.

        Args:
            step: The number of completed steps.
            previous_step: The step of the latest checkpoint that was started, even if it has
                failed.
            elapsed: The seconds since then.
            requested_step: The minimum step of the latest request.
        """
        is_requested = previous_step < requested_step <= step
        return is_requested or elapsed >= self.seconds or self.is_due_by_steps(step, previous_step)


def metric_of(goal: str) -> str:
    """Return the metric name in a `--keep-best` value, such as `val_loss` for `min:val_loss`."""
    return goal.partition(":")[2]


def value_of(goal: str, evaluation: str, means: Mapping[str, float]) -> float | None:
    """Return an evaluation's `--keep-best` metric, or None if it is missing or not finite."""
    wanted = metric_of(goal)
    if not wanted:
        return None
    for name, value in means.items():
        if wanted in (name, f"{evaluation}_{name}", f"{evaluation}/{name}"):
            return value if math.isfinite(value) else None
    return None


def best(goal: str, manifests: Iterable[Manifest]) -> str | None:
    """Return the ID of the checkpoint with the best `--keep-best` metric, if any has that metric.

    In case of a tie, the earliest checkpoint is selected.
    """
    metric = metric_of(goal)
    evaluated = [manifest for manifest in manifests if metric in manifest.measured]
    if not evaluated:
        return None

    def ranking(manifest: Manifest) -> tuple[float, int, str]:
        return metric_cost(goal, manifest.measured[metric]), manifest.number, manifest.checkpoint

    return min(evaluated, key=ranking).checkpoint


def metric_cost(goal: str, value: float) -> float:
    """Return a number that is lower for a better value of the `--keep-best` metric."""
    return -value if goal.startswith("max:") else value


def latest_regular(manifest: Manifest) -> str | None:
    """Return the ID of the latest regular checkpoint among a checkpoint and its ancestors."""
    return manifest.checkpoint if manifest.is_regular else manifest.regular_ancestor


def best_so_far(goal: str, manifest: Manifest) -> BestCheckpoint | None:
    """Return the best among a checkpoint and its ancestors since `goal` was set.

    The earliest one wins a tie.
    """
    candidates = _best_ancestors(goal, [manifest])
    value = manifest.measured.get(metric_of(goal))
    if manifest.finite and value is not None:
        candidates.append(BestCheckpoint(goal, manifest.checkpoint, value))
    return min(candidates, key=lambda candidate: metric_cost(goal, candidate.value), default=None)


def _best_ancestors(goal: str, manifests: Iterable[Manifest]) -> list[BestCheckpoint]:
    """Return the best ancestors that the manifests have recorded for this same goal."""
    return [
        manifest.best_ancestor
        for manifest in manifests
        if manifest.best_ancestor is not None and manifest.best_ancestor.goal == goal
    ]


def find_deletable(
    listed: Sequence[Listed], *, run: str, keep: int, goal: str = "", keep_every: float = 0.0
) -> tuple[Deletion, ...]:
    """Return the checkpoints that the retention policy may delete, oldest first.

    Args:
        listed: The job's checkpoints, latest first.
        run: The current run. Only its checkpoints and those that it was resumed from are
            considered.
        keep: Number of latest checkpoints to keep. At least one is kept.
        goal: The value of `--keep-best`. The best checkpoint by that metric is also kept.
        keep_every: The value of `--keep-every` in seconds, or 0 if it is not set.
    """
    keep = max(1, keep)
    usable = usable_manifests(listed)
    runs = ancestry(usable, run)
    related = [manifest for manifest in usable if manifest.run in runs]

    managed_ids = _managed(related, run, keep=keep, goal=goal)
    managed = [manifest for manifest in usable if manifest.checkpoint in managed_ids]
    kept = _protected(managed, related, keep=keep, goal=goal, keep_every=keep_every)
    pinned = usable_manifests(item for item in listed if item.pinned)
    kept |= {manifest.checkpoint for manifest in pinned}
    # If runs B and C both resumed run A, B must not delete a checkpoint of A that is C's best.
    for manifest in usable:
        is_other_branch = manifest.run not in runs
        if is_other_branch and manifest.best_ancestor is not None:
            kept.add(manifest.best_ancestor.checkpoint)

    expired = {manifest.checkpoint for manifest in managed} - kept
    return (*_obsolete_late(listed, managed, run), *_unless_required(listed, expired, keep))


def _managed(related: Sequence[Manifest], run: str, *, keep: int, goal: str) -> set[str]:
    """Return the IDs that `run` may delete, given its checkpoints and its ancestor runs'."""
    ids = _lineage_checkpoints(related, run)
    # Suppose that an earlier run kept step 10 as its best, and deleted steps 20 to 80. No parent
    # link leads to step 10 anymore, but it must still expire once this run has a better one.
    linked = [manifest for manifest in related if manifest.checkpoint in ids]
    ids |= _before_spikes(linked, related, keep)
    ids |= {ancestor.checkpoint for ancestor in _best_ancestors(goal, linked)}
    return ids


def _protected(
    managed: list[Manifest], related: Sequence[Manifest], *, keep: int, goal: str, keep_every: float
) -> set[str]:
    """Return the IDs that `--keep`, `--keep-best`, `--keep-every` and loss spikes protect."""
    latest = managed[:1]
    regular = [manifest for manifest in managed if manifest.is_regular]
    kept = {manifest.checkpoint for manifest in latest + regular[:keep]}
    if best_id := best(goal, [manifest for manifest in managed if manifest.finite]):
        kept.add(best_id)
    return kept | _before_spikes(latest, related, keep) | _first_of_intervals(related, keep_every)


def _unless_required(listed: Sequence[Listed], expired: set[str], keep: int) -> Iterable[Deletion]:
    """Yield the expired checkpoints that no remaining checkpoint requires, oldest first."""
    required = _required_directories(listed, without=expired)
    for item in reversed(listed):
        manifest = item.manifest
        if manifest is None or item.is_excluded:
            continue
        if manifest.checkpoint in expired and manifest.directory not in required:
            yield Deletion(item.path, manifest, _reason_to_delete(manifest, keep))


def latest_up_to(manifests: Iterable[Manifest], step: int) -> Manifest | None:
    """Return the latest finite checkpoint up to `step` in a lineage that is sorted latest first."""
    for manifest in manifests:
        if manifest.finite and manifest.step <= step:
            return manifest
    return None


def find_kept_for_spikes(listed: Sequence[Listed]) -> set[str]:
    """Return the IDs of the checkpoints that any lineage keeps for a past loss spike."""
    manifests = usable_manifests(listed)
    kept: set[str] = set()
    for lineage in group_lineages(manifests):
        related = [manifest for manifest in manifests if manifest.run in lineage.runs]
        kept |= _before_spikes([lineage.latest], related, keep=1)
    return kept


def _before_spikes(
    protectors: Sequence[Manifest], lineage: Sequence[Manifest], keep: int
) -> set[str]:
    """Return the IDs of the checkpoints to keep for a rollback after a loss spike.

    The manifests in `protectors` name the steps before the spikes. If one names step 250, and
    `lineage` has checkpoints of the steps 100, 200 and 300, step 200 is kept.
    """
    steps = {step for manifest in protectors for step in manifest.steps_before_spikes}
    # A spike that has not been detected yet would need a checkpoint from before the last normal
    # loss. With `--keep 1`, reserving that checkpoint would permanently double the disk usage.
    if keep > 1:
        steps |= {
            manifest.normal_loss_step
            for manifest in protectors
            if manifest.normal_loss_step is not None
        }
    targets = [latest_up_to(lineage, step) for step in steps]
    return {target.checkpoint for target in targets if target is not None}


def _first_of_intervals(lineage: Sequence[Manifest], seconds: float) -> set[str]:
    """Return the first checkpoint of each interval.

    The intervals are fixed, so a deletion does not shift them.
    """
    if not seconds:
        return set()
    first: dict[float, str] = {}
    for manifest in reversed(lineage):
        if manifest.is_regular:
            first.setdefault(manifest.created // seconds, manifest.checkpoint)
    return set(first.values())


def _required_directories(listed: Sequence[Listed], *, without: set[str]) -> set[str]:
    """Return the directories that the usable checkpoints outside `without` need for a resume."""
    required: set[str] = set()
    for manifest in usable_manifests(listed):
        if manifest.checkpoint not in without:
            required.update(manifest.requires)
    return required


def _obsolete_late(
    listed: Sequence[Listed], lineage: Sequence[Manifest], run: str
) -> Iterable[Deletion]:
    """Yield the checkpoints committed after their term, once the run has saved a later state."""
    saved = [manifest for manifest in lineage if manifest.run == run and manifest.finite]
    if not saved:
        return

    latest = saved[0]
    runs = ancestry(lineage, run)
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


def _reason_to_delete(manifest: Manifest, keep: int) -> str:
    if not manifest.finite:
        return "its weights are not finite"
    if manifest.after_failure:
        return "it was written after a failure"
    return f"older than the latest {keep}"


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


def _lineage_checkpoints(manifests: Sequence[Manifest], run: str) -> set[str]:
    """Return the IDs of a run's checkpoints and of their existing ancestors.

    The search also follows `regular_ancestor`, because a parent may already be deleted.
    """
    unvisited = {manifest.checkpoint: manifest for manifest in manifests}
    pending = [manifest.checkpoint for manifest in manifests if manifest.run == run]
    lineage: set[str] = set()
    while pending:
        manifest = unvisited.pop(pending.pop(), None)
        if manifest is not None:
            lineage.add(manifest.checkpoint)
            pending.extend(filter(None, (manifest.parent, manifest.regular_ancestor)))
    return lineage
