"""Events with which an operator restarts a run, rolls it back or skips steps.

See docs/design/rollback.md.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

from .checkpoint import CheckpointCommitted
from .common import Event, Record

_RANGE = re.compile(r"([0-9]{1,18})(?:-([0-9]{1,18}))?")
_NO_STEPS = "none"


class StepRanges(Record, frozen=True):
    """A set of steps. Steps count from 1."""

    # Inclusive, ascending, and neither overlapping nor adjacent.
    ranges: tuple[tuple[int, int], ...] = ()

    @classmethod
    def of(cls, ranges: Iterable[tuple[int, int]]) -> StepRanges:
        """Return the union of inclusive ranges."""
        merged: list[tuple[int, int]] = []
        for first, last in sorted(ranges):
            if merged and first <= merged[-1][1] + 1:
                merged[-1] = merged[-1][0], max(last, merged[-1][1])
            else:
                merged.append((first, last))
        return cls(ranges=tuple(merged))

    @classmethod
    def parse(cls, text: str) -> StepRanges:
        """Parse a value of `--skip-steps`, such as `121,200-250` or `none`.

        Raise `ValueError` if it is invalid.
        """
        if text == _NO_STEPS:
            return cls()
        ranges = []
        for item in text.split(","):
            match = _RANGE.fullmatch(item.strip())
            if match is None:
                raise ValueError(f"expected steps or ranges such as 121,200-250, or {_NO_STEPS}")
            first = int(match[1])
            last = int(match[2] or first)
            if not 1 <= first <= last:
                raise ValueError(
                    "expected steps that count from 1, and ranges that do not end before they start"
                )
            ranges.append((first, last))
        return cls.of(ranges)

    def __contains__(self, step: int) -> bool:
        return any(first <= step <= last for first, last in self.ranges)

    def __bool__(self) -> bool:
        return bool(self.ranges)

    def __or__(self, other: StepRanges) -> StepRanges:
        return self.of(self.ranges + other.ranges)

    def __str__(self) -> str:
        if not self.ranges:
            return _NO_STEPS
        return ",".join(_format_range(first, last) for first, last in self.ranges)


def _format_range(first: int, last: int) -> str:
    return str(first) if first == last else f"{first}-{last}"


class HistoryRequest(Record, frozen=True):
    """An operator's request to roll back or to skip steps.

    The ranks apply it once, when they start.
    """

    id: str
    # The step of the checkpoint to return to.
    rollback_to: int | None = None
    # They are added to the skipped steps. An empty set clears those instead.
    skip_steps: StepRanges | None = None
    # The value of `--resume` in the command, which only `reknit run` has.
    resume: str | None = None

    @property
    def is_from_submission(self) -> bool:
        """Whether the request is part of a `reknit run` command, which cannot train without it."""
        return self.resume is not None


class RollbackPoint(Record, frozen=True):
    """The attempt that has applied a rollback, and the step to which it has returned."""

    generation: int
    step: int


class History(Record, frozen=True):
    """The rollbacks and skips that the ranks of a run must honor."""

    skipped_steps: StepRanges = StepRanges()
    # The latest rollback of this run.
    rollback: RollbackPoint | None = None
    # The requests that the ranks have neither applied nor refused.
    pending: tuple[HistoryRequest, ...] = ()
    # The event log was lost, so the checkpoint directory may record later changes.
    may_be_stale: bool = False
    # The steps to which any run of the lineage has rolled back.
    rollback_steps: tuple[int, ...] = ()

    def abandons(self, generation: int) -> bool:
        """Return whether a rollback has abandoned the snapshots of one of this run's attempts."""
        return self.rollback is not None and generation < self.rollback.generation


class JobRestartRequested(Event, frozen=True, tag="job.restart"):
    """A request to restart the ranks with the current code, as a planned change."""

    run: str
    reason: str
    request: HistoryRequest | None = None


class HistoryChanged(Event, frozen=True, tag="job.history_changed"):
    """Reports that the ranks have recorded a rollback or a skip in the checkpoint directory."""

    run: str
    generation: int  # The attempt that has applied the request.
    request: HistoryRequest
    skipped_steps: StepRanges  # All steps that the run skips from now on.
    previous_step: int  # The step of the latest saved state before the change.
    target: CheckpointCommitted | None = None  # The checkpoint to which a rollback returns.


class HistoryChangeRefused(Event, frozen=True, tag="job.history_refused"):
    """The ranks have refused a rollback or a skip, and continue from their latest state."""

    run: str
    request: HistoryRequest
    reason: str
