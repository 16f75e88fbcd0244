"""Computes what the loss of a worker has cost, from the steps that all processes have logged."""

from __future__ import annotations

import statistics
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

OBSERVED_AUDITS = (0, 1, 2, 4, 8)
LATER_AUDITS = (16, 32, 64, 128)
"""The steps after a join that ring mode audits more often than usual.

A job ends before the later audits, so each of them counts with the cost of an observed audit.
"""
_RECENT_STEPS = 4
_TOLERANCE = 0.05
_MAX_SLOW_STEPS = 20

Mark = dict[str, Any]


class Step(NamedTuple):
    """A step of the job, which is done when the first process has completed it."""

    time: float
    workers: int  # The processes that have computed a part of the step.
    micro_batches: int


def steps_of(marks: Iterable[Mark]) -> dict[int, Step]:
    """Merge the marks of all processes by the number of the step."""
    steps: dict[int, Step] = {}
    for mark in marks:
        step = steps.get(mark["step"], Step(mark["time"], 0, 0))
        steps[mark["step"]] = Step(
            min(step.time, mark["time"]),
            step.workers + bool(mark["micro_batches"]),
            step.micro_batches + mark["micro_batches"],
        )
    return steps


@dataclass(frozen=True)
class Failure:
    """The kill of one worker.

    Attributes:
        time: The wall-clock time of the kill.
        victim: The process ID of the worker.
        first_step: The step after which the job trained at its normal speed until the kill.
        slots: The micro-batches of a step. A step with more micro-batches has an audit.
        is_ring: Whether the other workers continue. Otherwise, they restart.
    """

    time: float
    victim: int
    first_step: int
    workers: int
    slots: int
    is_ring: bool

    def cost(self, marks: Sequence[Mark]) -> dict[str, Any] | None:
        """Return the measurements, or None if the job must train for longer.

        A job has its old speed again when all workers train, the `OBSERVED_AUDITS` are over, and
        its recent steps are about as fast as before the kill. If they stay slower, the measurement
        ends without `has_old_speed`, and `lost_s` is a lower bound.
        """
        earlier = [mark for mark in marks if mark["time"] <= self.time]
        last = max(mark["step"] for mark in earlier if mark["pid"] == self.victim)
        # A rank that is about to restart can still complete a step, but its work is lost.
        restarted = set() if self.is_ring else {mark["pid"] for mark in earlier}
        after = steps_of(m for m in marks if m["time"] > self.time and m["pid"] not in restarted)
        complete = [n for n, step in after.items() if n > last and step.workers >= self.workers]
        if not complete:
            return None

        before = steps_of(earlier)
        plain_before, audited_before = self._durations(before, self.first_step, last)
        normal = statistics.mean(plain_before)
        joined, end = min(complete), max(complete)
        plain_after, audited_after = self._durations(after, joined, end)
        earliest_end = joined + self.is_ring * OBSERVED_AUDITS[-1]
        if end < earliest_end or len(plain_after) < _RECENT_STEPS:
            return None
        has_old_speed = statistics.mean(plain_after[-_RECENT_STEPS:]) <= (1 + _TOLERANCE) * normal
        if not has_old_speed and end < earliest_end + _MAX_SLOW_STEPS:
            return None

        later_audits_s = 0.0
        if audited := audited_before + audited_after:
            remaining = sum(joined + distance > end for distance in LATER_AUDITS)
            later_audits_s = remaining * max(0.0, statistics.median(audited) - normal)
        observed_s = after[end].time - before[last].time - (end - last) * normal
        return {
            "step_s": round(statistics.mean(plain_before + audited_before), 4),
            "step_without_audits_s": round(normal, 4),
            "steps_before_kill": last - self.first_step,
            "recovery_s": round(after[min(after)].time - self.time, 2),
            "failed_step_s": round(after[last + 1].time - self.time, 2),
            "all_workers_s": round(after[joined].time - self.time, 2),
            "steps_repeated": last + 1 - min(after),
            "lost_s": round(observed_s + later_audits_s, 2),
            "later_audits_s": round(later_audits_s, 2),
            "has_old_speed": has_old_speed,
        }

    def _durations(
        self, steps: dict[int, Step], first: int, last: int
    ) -> tuple[list[float], list[float]]:
        """Return the seconds of the steps in `(first, last]`, without and with an audit."""
        plain: list[float] = []
        audited: list[float] = []
        for number in range(first + 1, last + 1):
            kind = audited if steps[number].micro_batches > self.slots else plain
            kind.append(steps[number].time - steps[number - 1].time)
        return plain, audited
