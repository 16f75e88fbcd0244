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
from reknit.job.sampling.sample_order import known_schedule
from reknit.job.sampling.step_time_histogram import LAST_BUCKET, bound, bucket_index
from reknit.job.status.model import Status


@dataclasses.dataclass(frozen=True, slots=True)
class Histogram:
    """A histogram of durations: the count in each bucket, and their sum in seconds."""

    counts: tuple[int, ...] = (0,) * (LAST_BUCKET + 1)
    seconds: float = 0.0

    def observe(self, seconds: float) -> Histogram:
        """Return the histogram with one more duration, given in seconds."""
        return self.merge({bucket_index(seconds): 1}, seconds)

    def merge(self, counts: Mapping[int, int], seconds: float) -> Histogram:
        """Return the histogram with further counts by bucket index, and their total seconds."""
        merged = list(self.counts)
        for index, count in counts.items():
            merged[min(max(index, 0), LAST_BUCKET)] += count
        return Histogram(tuple(merged), self.seconds + seconds)

    def buckets(self) -> list[tuple[str, float]]:
        """Return Prometheus buckets: pairs of an upper bound and a cumulative count."""
        total = 0
        buckets = []
        for number, count in enumerate(self.counts[:-1]):
            total += count
            buckets.append((repr(bound(number)), float(total)))
        return [*buckets, ("+Inf", float(total + self.counts[-1]))]


K = TypeVar("K")


@dataclasses.dataclass(frozen=True, slots=True)
class Totals:
    """The cumulative statistics of one job, for the Prometheus counters and histograms.

    Attributes:
        steps: Committed steps. Steps that are repeated after a restore count again.
        recomputed: Slots (micro-batches) that were recomputed after failures.
        recoveries: Time from detecting a membership change to the next committed step, keyed by
            whether the change was planned.
        worlds: Number of membership changes, keyed by whether the change was planned.
        exits: Unexpected worker exits, by cause.
        alerts: Number of times that each (alert, severity) was raised.
        save_times: Time from the request of each checkpoint to its commit.
        saved_at: Unix time of the latest checkpoint.
        saved_bytes: Size of the latest checkpoint.
    """

    steps: int = 0
    samples: int = 0
    recomputed: int = 0
    step_times: Histogram = dataclasses.field(default_factory=Histogram)
    recoveries: Mapping[bool, Histogram] = dataclasses.field(default_factory=dict)
    worlds: Mapping[bool, int] = dataclasses.field(default_factory=dict)
    exits: Mapping[str, int] = dataclasses.field(default_factory=dict)
    alerts: Mapping[tuple[str, str], int] = dataclasses.field(default_factory=dict)
    save_times: Histogram = dataclasses.field(default_factory=Histogram)
    failed_saves: int = 0
    saved_at: float | None = None
    saved_bytes: int = 0

    def apply(self, event: Event, before: Status, after: Status, unix_time: float) -> Totals:  # noqa: PLR0911 - One case per event type.
        """Return the totals after one event, given the job status before and after it.

        Steps, membership changes, exits, alerts and failed saves count only if they are new to the
        status. Recoveries and checkpoints count once per stored event.
        """
        match event:
            case StepsCommitted() if after.committed > before.committed and event.run == after.run:
                return self._committed(event, before, after)
            case RingRecovered():
                planned = any(
                    record.planned
                    for record in after.worlds
                    if record.generation == event.generation
                )
                histogram = self.recoveries.get(planned, Histogram())
                return dataclasses.replace(
                    self, recoveries={**self.recoveries, planned: histogram.observe(event.seconds)}
                )
            case WorldChanged() if _is_membership_change(event, before, after):
                return dataclasses.replace(self, worlds=_increment(self.worlds, event.planned))
            case WorkerExited() if not event.expected and _is_first_exit(event, before):
                return dataclasses.replace(self, exits=_increment(self.exits, _cause(event)))
            case Alert(state="raised") if _is_new_incident(event, before):
                return dataclasses.replace(
                    self, alerts=_increment(self.alerts, (event.alert, event.severity))
                )
            case CheckpointCommitted():
                saved = self.save_times.observe(event.seconds)
                return dataclasses.replace(
                    self, save_times=saved, saved_at=unix_time, saved_bytes=event.bytes
                )
            case CheckpointFailed() if after.saving.failures > before.saving.failures:
                return dataclasses.replace(self, failed_saves=self.failed_saves + 1)
        return self

    def _committed(self, event: StepsCommitted, before: Status, after: Status) -> Totals:
        """Add the steps of a ledger record, except those that an earlier record has covered.

        A record does not attribute its recomputed slots to steps, so all of them are added.
        """
        first = max(event.first, before.committed)
        schedule = known_schedule(after.terms)
        samples = 0
        if schedule is not None:
            samples = sum(schedule.sample_count(step) for step in range(first, event.last + 1))

        step_times = self.step_times
        if first == event.first:  # No other worker has reported any of these steps.
            step_times = step_times.merge(event.times, event.seconds)
        return dataclasses.replace(
            self,
            steps=self.steps + event.last + 1 - first,
            samples=self.samples + samples,
            recomputed=self.recomputed + event.computed_again,
            step_times=step_times,
        )


def _cause(event: WorkerExited) -> str:
    if event.out_of_memory:
        return "out_of_memory"
    if event.code < 0 or event.signal:
        return "signal"
    return "error"


def _is_new_incident(alert: Alert, before: Status) -> bool:
    return alert.number > before.alert_numbers.get((alert.alert, alert.subject), 0)


def _is_first_exit(event: WorkerExited, before: Status) -> bool:
    """Return whether this is the first exit event of a worker process, and not a duplicate."""
    worker = before.workers.get(event.worker)
    return worker is None or event.incarnation > worker.incarnation or worker.exit is None


def _is_membership_change(world: WorldChanged, before: Status, after: Status) -> bool:
    """Return whether an event counts as a change. In restart mode, only a restart does."""
    if after.world is before.world:
        return False  # The status has ignored the event as a duplicate or as outdated.
    if world.mode == "ring":
        return True
    has_run = any(earlier.status == "running" for earlier in before.worlds)
    return has_run and world.status == "running"


def _increment(counts: Mapping[K, int], key: K) -> dict[K, int]:
    return {**counts, key: counts.get(key, 0) + 1}
