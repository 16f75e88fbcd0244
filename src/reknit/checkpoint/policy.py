"""The checkpoint policy: how often a run saves, and how its checkpoints are ranked.

All functions are pure. `retention` uses the ranking to decide which checkpoints to delete.

A checkpoint is *finite* if its weights contain no NaN or Inf. It is *regular*, and counts toward
`--keep`, if it is finite and was not saved after a failure.

The value of `--keep-best`, called `goal` here, has the form `min:val_loss` or `max:accuracy`. It
names a metric of `ring.evaluate`, optionally prefixed with the name of the evaluation: `val_loss`
is the metric `loss` of the evaluation `val`. In restart mode, it names a metric of `reknit.log`.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Iterable, Mapping

from .manifest import BestCheckpoint, Manifest

SNAPSHOT_SHARE = 0.015
"""The fraction of the training time that in-memory snapshots may take."""
DEFAULT_INTERVAL = 300.0
"""The seconds between two checkpoints if no interval is set."""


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

    The earliest checkpoint wins a tie. The caller must pass only finite checkpoints.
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
    candidates = best_ancestors(goal, [manifest])
    value = manifest.measured.get(metric_of(goal))
    if manifest.finite and value is not None:
        candidates.append(BestCheckpoint(goal, manifest.checkpoint, value))
    return min(candidates, key=lambda candidate: metric_cost(goal, candidate.value), default=None)


def best_ancestors(goal: str, manifests: Iterable[Manifest]) -> list[BestCheckpoint]:
    """Return the best ancestors that the manifests have recorded for this same goal."""
    return [
        manifest.best_ancestor
        for manifest in manifests
        if manifest.best_ancestor is not None and manifest.best_ancestor.goal == goal
    ]


def latest_up_to(manifests: Iterable[Manifest], step: int) -> Manifest | None:
    """Return the latest finite checkpoint up to `step` in a lineage that is sorted latest first."""
    for manifest in manifests:
        if manifest.finite and manifest.step <= step:
            return manifest
    return None
