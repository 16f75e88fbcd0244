"""The checkpoint policy: how often a run saves, and which checkpoints it keeps.

All functions are pure.

The retention policy keeps the latest n checkpoints, the best one by `--keep-best`, and those that
are protected with `reknit checkpoints pin`. A checkpoint with NaN or Inf weights does not count
toward n, and is kept only while it is the latest of all. The same holds for a checkpoint that a
failing job wrote from its last snapshot. The final checkpoint of an earlier training of the script
is kept for as long as a remaining checkpoint requires it. The policy also keeps one checkpoint from
before each recorded loss spike, and the first checkpoint of each interval of `--keep-every`.

Only checkpoints of the current run, and those that it was resumed from, are deleted. A new run
under an old job name therefore never deletes what an unrelated run saved.

The value of `--keep-best`, called `goal` here, has the form `min:val_loss` or `max:accuracy`. It
names a metric of `ring.evaluate`, optionally prefixed with the name of the evaluation: `val_loss`
is the metric `loss` of the evaluation `val`. In restart mode, it names a metric of `reknit.log`.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Iterable, Mapping, Sequence

from .lineage import ancestry, group_lineages
from .manifest import BestCheckpoint, Listed, Manifest
from .storage import StoragePath

SNAPSHOT_SHARE = 0.015
"""The fraction of the training time that in-memory snapshots may take."""
DEFAULT_INTERVAL = 300.0
"""The seconds between two checkpoints if no interval is set."""


def snapshot_interval(cost: float) -> float:
    """Return the seconds between in-memory snapshots if each one takes ``cost`` seconds of the training time."""
    return cost / SNAPSHOT_SHARE


def passed_multiple(step: int, previous: int, interval: int) -> bool:
    """Return whether a multiple of ``interval`` is in the range ``(previous, step]``.

    An interval of 0 has none.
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
        """The seconds between two checkpoints, which are infinite if only an interval in steps is set."""
        if self.every_seconds:
            return self.every_seconds
        return math.inf if self.every_steps else DEFAULT_INTERVAL

    def is_due_by_steps(self, step: int, previous_step: int) -> bool:
        """Return whether the interval in steps ends after ``step``, given the step of the previous checkpoint."""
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
    """Return the value of the `--keep-best` metric in an evaluation's results, or None if missing or not finite."""
    wanted = metric_of(goal)
    found = next(
        (v for k, v in means.items() if wanted in (k, f"{evaluation}_{k}", f"{evaluation}/{k}")),
        math.nan,
    )
    return found if wanted and math.isfinite(found) else None


def best(goal: str, manifests: Iterable[Manifest]) -> str:
    """Return the ID of the checkpoint with the best value of the `--keep-best` metric, or "" if none has a value.

    In case of a tie, the earliest checkpoint is selected.
    """
    metric = metric_of(goal)
    known = [
        (metric_cost(goal, m.measured[metric]), m.number, m.checkpoint)
        for m in manifests
        if metric in m.measured
    ]
    return min(known)[2] if known else ""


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
    known = _best_ancestors(goal, [manifest])
    if manifest.finite and (value := manifest.measured.get(metric_of(goal))) is not None:
        known.append(BestCheckpoint(goal, manifest.checkpoint, value))
    return min(known, key=lambda one: metric_cost(goal, one.value), default=None)


def _best_ancestors(goal: str, manifests: Iterable[Manifest]) -> list[BestCheckpoint]:
    return [
        one.best_ancestor
        for one in manifests
        if one.best_ancestor is not None and one.best_ancestor.goal == goal
    ]


def find_deletable(
    listed: Sequence[Listed], *, run: str, keep: int, goal: str = "", keep_every: float = 0.0
) -> tuple[tuple[StoragePath, Manifest, str], ...]:
    """Return `(directory, manifest, reason)` for each checkpoint that the retention policy may delete, oldest first.

    Args:
        listed: The job's checkpoints, latest first.
        run: The current run. Only its checkpoints and those that it was resumed from are
            considered.
        keep: Number of latest checkpoints to keep. At least one is kept.
        goal: The value of `--keep-best`. The best checkpoint by that metric is also kept.
        keep_every: The value of `--keep-every` in seconds, or 0 if it is not set.
    """
    keep = max(1, keep)
    own = [
        (item, item.manifest)
        for item in listed
        if item.manifest is not None and not item.problem and not item.foreign
    ]
    runs = ancestry([manifest for _, manifest in own], run)
    related = [manifest for _, manifest in own if manifest.run in runs]
    lineage = _lineage_checkpoints(related, run)
    # A protected checkpoint of an earlier run must expire eventually, although no chain of parents
    # leads to it.
    linked = [manifest for manifest in related if manifest.checkpoint in lineage]
    lineage |= _before_spikes(linked, related, keep)
    lineage |= {ancestor.checkpoint for ancestor in _best_ancestors(goal, linked)}
    other_branches = [manifest for _, manifest in own if manifest.run not in runs]
    own = [(item, manifest) for item, manifest in own if manifest.checkpoint in lineage]
    regular = [manifest.checkpoint for _, manifest in own if manifest.is_regular]
    kept = {manifest.checkpoint for _, manifest in own[:1]} | set(regular[:keep])
    kept |= {
        manifest.best_ancestor.checkpoint
        for manifest in other_branches
        if manifest.best_ancestor is not None
    }
    kept.add(best(goal, [manifest for _, manifest in own if manifest.finite]))
    kept |= _before_spikes([manifest for _, manifest in own[:1]], related, keep)
    kept |= _first_of_intervals(related, keep_every)
    expired = {manifest.checkpoint for item, manifest in own if not item.pinned} - kept
    required = _required_directories(listed, without=expired)
    deletable = [
        (item.path, manifest, _reason_to_delete(manifest, keep))
        for item, manifest in own
        if manifest.checkpoint in expired and manifest.directory not in required
    ]
    return (*_obsolete_late(listed, [manifest for _, manifest in own], run), *reversed(deletable))


def latest_up_to(manifests: Iterable[Manifest], step: int) -> Manifest | None:
    """Return the latest checkpoint with finite weights and at most `step` steps, given a lineage, latest first."""
    return next(
        (manifest for manifest in manifests if manifest.finite and manifest.step <= step), None
    )


def find_kept_for_spikes(listed: Sequence[Listed]) -> set[str]:
    """Return the IDs of the checkpoints that any lineage keeps for a loss spike that has occurred."""
    manifests = [item.manifest for item in listed if item.manifest is not None and not item.problem]
    kept: set[str] = set()
    for lineage in group_lineages(manifests):
        kept |= _before_spikes(
            [lineage.latest], [one for one in manifests if one.run in lineage.runs], keep=1
        )
    return kept


def _before_spikes(
    protectors: Sequence[Manifest], lineage: Sequence[Manifest], keep: int
) -> set[str]:
    """Return the checkpoints that the manifests in `protectors` reserve for a rollback after a loss spike."""
    steps = {step for manifest in protectors for step in manifest.steps_before_spikes}
    if keep > 1:  # With `--keep 1`, this precaution would permanently double the disk usage.
        steps |= {
            manifest.normal_loss_step
            for manifest in protectors
            if manifest.normal_loss_step is not None
        }
    return {
        found.checkpoint for step in steps if (found := latest_up_to(lineage, step)) is not None
    }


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
    manifests = [item.manifest for item in listed if item.manifest is not None and not item.foreign]
    return {
        name
        for manifest in manifests
        if manifest.checkpoint not in without
        for name in manifest.requires
    }


def _obsolete_late(
    listed: Sequence[Listed], lineage: Sequence[Manifest], run: str
) -> Iterable[tuple[StoragePath, Manifest, str]]:
    """Yield the checkpoints that were committed after their term, once the run has saved a later state."""
    latest = next(
        (manifest for manifest in lineage if manifest.run == run and manifest.finite), None
    )
    if latest is None:
        return
    runs = ancestry(lineage, run)
    for item in listed:
        late = item.manifest
        if late is None or not item.is_late or item.pinned or late.run not in runs:
            continue
        may_be_committed_again = late.run == run and (late.generation, late.step) >= (
            latest.generation,
            latest.step,
        )
        if not may_be_committed_again:
            yield item.path, late, "it was committed after its term"


def find_expired_abandoned(
    listed: Sequence[Listed], *, run: str, keep: int
) -> Iterable[tuple[StoragePath, Manifest, str]]:
    """Yield the checkpoints that a rollback of this lineage has abandoned, once `keep` later ones are usable."""
    manifests = [item.manifest for item in listed if item.manifest is not None]
    runs = ancestry(manifests, run)
    usable = [item.manifest for item in listed if item.manifest is not None and not item.problem]
    numbers = [manifest.number for manifest in usable if manifest.run in runs and manifest.finite]
    # By a run that has branched off before the rollback.
    required = _required_directories(listed, without=set())
    for item in listed:
        abandoned = item.manifest
        if (
            abandoned is None
            or not item.is_abandoned
            or item.pinned
            or abandoned.directory in required
        ):
            continue
        is_expired = sum(number > abandoned.number for number in numbers) >= max(1, keep)
        if is_expired and not runs.isdisjoint(ancestry(manifests, abandoned.run)):
            yield item.path, abandoned, "a rollback has abandoned it"


def _reason_to_delete(manifest: Manifest, keep: int) -> str:
    if not manifest.finite:
        return "its weights are not finite"
    return (
        "it was written after a failure"
        if manifest.after_failure
        else f"older than the latest {keep}"
    )


def find_dependent_run(listed: Sequence[Listed], checkpoint: str) -> str:
    """Return the ID of the run that could no longer be resumed if `checkpoint` were deleted, or "" if there is none."""
    own = [item.manifest for item in listed if item.manifest is not None and not item.problem]
    directories = {one.directory for one in own if one.checkpoint == checkpoint}
    for lineage in group_lineages(own):
        if not directories.isdisjoint(lineage.latest.requires):
            return lineage.run
        if [one.checkpoint for one in own if one.finite and one.run in lineage.runs] == [
            checkpoint
        ]:
            return lineage.run
    return ""


def _lineage_checkpoints(manifests: Sequence[Manifest], run: str) -> set[str]:
    unvisited = {manifest.checkpoint: manifest for manifest in manifests}
    pending = [manifest.checkpoint for manifest in manifests if manifest.run == run]
    lineage: set[str] = set()
    while pending:
        if (found := unvisited.pop(pending.pop(), None)) is not None:
            lineage.add(found.checkpoint)
            pending.extend(filter(None, (found.parent, found.regular_ancestor)))
    return lineage
