"""Counters and histograms over all runs of a job.

They are derived from the event log, so they do not reset when the monitor restarts.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from typing import TypeVar

from reknit.events import (
    Alert,
    CheckpointCommitted,
    CheckpointFailed,
    Event,
    RingRecovered,
    StepsCommitted,
    WorkerExited,
    WorldChanged,
)
from reknit.sampling.sample_order import known_course
from reknit.sampling.step_time_histogram import MOST, bound, class_of
from reknit.status.status import Status


@dataclasses.dataclass(frozen=True, slots=True)
class Histogram:
    """How many durations were in each class, and what all took together, in seconds."""

    counts: tuple[int, ...] = (0,) * (MOST + 1)
    seconds: float = 0.0

    def observe(self, seconds: float) -> Histogram:
        """Take in one duration."""
        return self.merge({class_of(seconds): 1}, seconds)

    def merge(self, counts: Mapping[int, int], seconds: float) -> Histogram:
        """Take in durations that were counted already: class -> how many; and their sum."""
        more = {min(max(number, 0), MOST): count for number, count in counts.items()}
        return Histogram(tuple(n + more.get(k, 0) for k, n in enumerate(self.counts)), self.seconds + seconds)

    def buckets(self) -> list[tuple[str, float]]:
        """What Prometheus wants: upper bounds in seconds, each with how many took at most that."""
        total, found = 0, []
        for number, count in enumerate(self.counts[:-1]):
            total += count
            found.append((repr(bound(number)), float(total)))
        return [*found, ("+Inf", float(total + self.counts[-1]))]


K = TypeVar("K")


@dataclasses.dataclass(frozen=True, slots=True)
class Totals:
    """One job."""

    steps: int = 0  # committed ones, those that were done again after a restore counted each time
    samples: int = 0
    recomputed: int = 0  # slots
    step_times: Histogram = dataclasses.field(default_factory=Histogram)
    # whether the change of the world was planned -> from the notice of it to the next committed step.
    recoveries: Mapping[bool, Histogram] = dataclasses.field(default_factory=dict)
    worlds: Mapping[bool, int] = dataclasses.field(default_factory=dict)
    exits: Mapping[str, int] = dataclasses.field(default_factory=dict)  # cause -> ends that nobody asked for
    alerts: Mapping[tuple[str, str], int] = dataclasses.field(default_factory=dict)  # (alert, severity) -> raisings
    saved: Histogram = dataclasses.field(default_factory=Histogram)  # checkpoints, from the request to the manifest
    failed_saves: int = 0
    saved_at: float = 0.0  # wall time of the newest checkpoint, 0: there is none
    saved_bytes: int = 0

    def see(self, event: Event, before: Status, after: Status, wall: float) -> Totals:  # noqa: PLR0911 - one line a kind
        """Take in one event, with the status before and after it; what the status ignores is not counted either."""
        change = dataclasses.replace
        match event:
            case StepsCommitted() if after.committed > before.committed and event.run == after.run:
                return self._committed(event, before, after)
            case RingRecovered():
                planned = next((w.planned for w in reversed(after.worlds) if w.generation == event.generation), False)
                known = self.recoveries.get(planned, Histogram())
                return change(self, recoveries={**self.recoveries, planned: known.observe(event.seconds)})
            case WorldChanged() if after.world is not before.world and (
                event.mode == "ring" or _is_restart(event, before)
            ):
                return change(self, worlds=_one_more(self.worlds, event.planned))
            case WorkerExited() if not event.expected and _first_word(event, before):
                return change(self, exits=_one_more(self.exits, _cause(event)))
            case Alert(state="raised") if event.number > before.numbers.get((event.alert, event.subject), 0):
                return change(self, alerts=_one_more(self.alerts, (event.alert, event.severity)))
            case CheckpointCommitted():
                saved = self.saved.observe(event.seconds)
                return change(self, saved=saved, saved_at=wall, saved_bytes=event.bytes)
            case CheckpointFailed() if after.saving.failures > before.saving.failures:
                return change(self, failed_saves=self.failed_saves + 1)
        return self

    def _committed(self, event: StepsCommitted, before: Status, after: Status) -> Totals:
        first = max(event.first, before.committed)
        course = known_course(after.terms)
        samples = 0
        if course is not None:
            spans = (course.span(step) for step in range(first, event.last + 1))
            samples = sum(end - begin for begin, end in spans) * (course.micro_batch if course.batches else 1)
        whole = first == event.first  # else another worker has told of some of them before
        return dataclasses.replace(
            self,
            steps=self.steps + event.last + 1 - first,
            samples=self.samples + samples,
            recomputed=self.recomputed + event.computed_again,
            step_times=self.step_times.merge(event.times, event.seconds) if whole else self.step_times,
        )


def _cause(event: WorkerExited) -> str:
    return "out_of_memory" if event.out_of_memory else "signal" if event.code < 0 or event.signal else "error"


def _first_word(event: WorkerExited, before: Status) -> bool:
    """False if the end of this incarnation was told already."""
    known = before.workers.get(event.worker)
    return known is None or event.incarnation > known.incarnation or known.exit is None


def _is_restart(world: WorldChanged, before: Status) -> bool:
    """Return whether a world of restart mode starts an attempt other than the first."""
    return world.status == "running" and any(earlier.status == "running" for earlier in before.worlds)


def _one_more(counts: Mapping[K, int], key: K) -> dict[K, int]:
    return {**counts, key: counts.get(key, 0) + 1}
