"""The checkpoint policy: how often a run saves, and which of its checkpoints count.

All functions are pure. `retention` uses them to decide which checkpoints to delete.

A checkpoint is *finite* if its weights contain no NaN or Inf. It is *regular*, and counts toward
`--keep`, if it is finite and was not saved after a failure.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Iterable

from .manifest import Manifest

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


def latest_regular(manifest: Manifest) -> str | None:
    """Return the ID of the latest regular checkpoint among a checkpoint and its ancestors."""
    return manifest.checkpoint if manifest.is_regular else manifest.regular_ancestor


def latest_up_to(manifests: Iterable[Manifest], step: int) -> Manifest | None:
    """Return the latest finite checkpoint up to `step` in a lineage that is sorted latest first."""
    for manifest in manifests:
        if manifest.finite and manifest.step <= step:
            return manifest
    return None
