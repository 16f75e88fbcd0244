"""Computes recovery metrics from the steps that workers have logged.

A worker logs a step when the reduced gradient is complete and has been applied.
"""

from __future__ import annotations

import itertools
import statistics
from collections.abc import Collection, Iterable, Iterator, Sequence

from harness.step_log import Step


def latest_steps(done: Iterable[Step]) -> dict[int, Step]:
    """Return each process's last completed step."""
    last: dict[int, Step] = {}
    for record in done:
        if record.pid not in last or record.time >= last[record.pid].time:
            last[record.pid] = record
    return last


def whole(done: Iterable[Step], alive: Collection[int], workers: int, since: float) -> bool:
    """Return whether exactly `workers` processes have trained in one generation after `since`."""
    last = [record for pid, record in latest_steps(done).items() if pid in alive]
    together = len({record.generation for record in last}) == 1
    return (
        len(last) == workers
        and together
        and all(record.slots > 0 and record.time > since for record in last)
    )


def whole_at(done: Sequence[Step], alive: Collection[int], since: float) -> float:
    """Return the time by which all running processes had trained in the latest generation."""
    newer = [
        record
        for record in done
        if record.pid in alive and record.time > since and record.slots > 0
    ]
    generation = max(record.generation for record in newer)
    firsts: dict[int, float] = {}
    for record in newer:
        if record.generation == generation:
            firsts[record.pid] = min(record.time, firsts.get(record.pid, record.time))
    return max(firsts.values())


def recovery_time(
    done: Sequence[Step], survivors: Collection[int], killed_at: float
) -> float | None:
    """Return when all survivors had completed a step of a newer generation, if they have."""
    before = max(
        (
            record.generation
            for record in done
            if record.pid in survivors and record.time <= killed_at
        ),
        default=0,
    )
    firsts = []
    for pid in survivors:
        times = [
            o.time for o in done if o.pid == pid and o.time > killed_at and o.generation > before
        ]
        if not times:
            return None
        firsts.append(min(times))
    return max(firsts, default=None)


def restarted_at(done: Sequence[Step], before: Collection[int], killed_at: float) -> float | None:
    """Return when a process that started after the kill first completed a step, if any has."""
    return min(
        (record.time for record in done if record.pid not in before and record.time > killed_at),
        default=None,
    )


def steps_lost(
    done: Sequence[Step], survivors: Collection[int], killed_at: float, until: float
) -> int:
    """Count the steps that a survivor had completed before the kill and that were repeated.

    A step is repeated if a new process computes it, or a process that had already completed it. A
    survivor that finishes a step which other workers completed just before the kill does not repeat
    it.
    """
    completed = {
        record.step for record in done if record.pid in survivors and record.time <= killed_at
    }
    by = {(record.pid, record.step) for record in done if record.time <= killed_at}
    old = {record.pid for record in done if record.time <= killed_at}
    again = {
        record.step
        for record in done
        if killed_at < record.time <= until
        and record.slots > 0
        and (record.pid not in old or (record.pid, record.step) in by)
    }
    return len(completed & again)


def active_at(done: Iterable[Step], pid: int, after: int = -1) -> float | None:
    """Return when a process first completed a step that it contributed to, if it has.

    Args:
        done: The step records of all workers.
        pid: The PID of the process.
        after: Only generations later than this one count.
    """
    return min(
        (
            record.time
            for record in done
            if record.pid == pid and record.slots > 0 and record.generation > after
        ),
        default=None,
    )


def longest_gap(done: Sequence[Step], pids: Collection[int], since: float, until: float) -> float:
    """Return the longest pause between two steps of any of these processes in a time window.

    A pause that ends in the window counts in full, even if it started before `since`. A pause that
    is still ongoing at `until` counts up to that time.
    """
    longest = 0.0
    for times in _times(done, pids):
        ends = [time for time in times if time <= until]
        gaps = (b - a for a, b in itertools.pairwise([*ends, until]) if b > since)
        longest = max(longest, *gaps, 0.0)
    return longest


def excess_gap(
    done: Sequence[Step], pids: Collection[int], since: float, until: float, normal: float
) -> float:
    """Return by how many seconds the longest pause in a time window exceeds a normal step."""
    return max(0.0, longest_gap(done, pids, since, until) - normal)


def gaps_over(
    done: Sequence[Step], pids: Collection[int], since: float, until: float, seconds: float
) -> list[tuple[float, float]]:
    """Return `(end, length)` of each pause longer than `seconds` that ends in a time window."""
    pairs = (pair for times in _times(done, pids) for pair in itertools.pairwise(times))
    return sorted((b, b - a) for a, b in pairs if since < b <= until and b - a > seconds)


def step_seconds(
    done: Sequence[Step], pids: Collection[int], since: float, until: float
) -> float | None:
    """Return the median step time in a time window, or None if there are too few steps."""
    took = [
        b - a
        for times in _times(done, pids)
        for a, b in itertools.pairwise(t for t in times if since <= t <= until)
    ]
    return statistics.median(took) if took else None


def _times(done: Iterable[Step], pids: Collection[int]) -> Iterator[list[float]]:
    by_pid: dict[int, list[float]] = {pid: [] for pid in pids}
    for record in done:
        if record.pid in by_pid:
            by_pid[record.pid].append(record.time)
    return (sorted(times) for times in by_pid.values())
