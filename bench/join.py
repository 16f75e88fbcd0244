"""Measures how long a joining worker stalls the training workers: `python bench/join.py --json`.

Workers train a model with 25 M parameters and Adam. The benchmark repeatedly scales the job up by
one worker and back down. Every worker, including the joining one, needs its own core, so by default
only one worker trains. For each join:

    gap_s           The longest time between two steps of an existing worker, from the request until
                    one second after the new worker is active, minus the median step time.
    calm_gap_s      The same measure in the seconds before the request, which shows the noise.
    active_after_s  Time from the fork of the new worker to the first step that it contributed to.

Each micro-batch also sleeps, as if waiting for an accelerator, so that CPU contention with the
starting worker is not mistaken for a stall. `--elsewhere 0` disables the sleep.
"""

from __future__ import annotations

import argparse
import json
import statistics
import sys
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from typing import Any

from benchlib import machine
from benchlib.job import NAME, BenchJob, workspace
from benchlib.step_metrics import (
    active_at,
    excess_gap,
    gaps_over,
    latest_steps,
    step_seconds,
    whole,
)
from benchlib.summaries import median_and_max
from harness import waiting
from harness.sandbox import Sandbox
from harness.step_log import Step, StepLog
from reknit.bus.bus import Received
from reknit.bus.bus_thread import BusThread
from reknit.events import (
    JobScaled,
    RingLinked,
    ShardsPlanned,
    WorkerCaughtUp,
    WorkerExited,
    WorkerRegistered,
    WorkerStarted,
    WorldChanged,
)

MAX_GAP_STEPS = 3.0
"""The limit of the median gap, in normal steps. Single state transfers have taken 1.1 to 2.5."""
LONG_GAP = 0.050
"""The report lists each gap that exceeds a normal step by this many seconds."""
WITHIN = 120.0
BASELINE_SECONDS = 4.0
STEPS = 8
"""Minimum seconds and steps per worker before a join, from which the normal step time and the noise
are measured.
"""
AFTER = 1.0
"""Seconds after the new worker becomes active that still count toward its join."""


@dataclass(frozen=True)
class Join:
    """The measurements of one worker joining the job. All times are in seconds.

    Attributes:
        stages: Time from the request until the new worker was forked, had registered, was a member,
            was connected to the ring, had caught up, was assigned micro-batches, and was active.
        long_gaps: For each step of an existing worker that exceeded the limit: its end time after
            the request, and its duration beyond a normal step.
    """

    gap_s: float
    calm_gap_s: float
    active_after_s: float
    step_s: float
    stages: dict[str, float]
    long_gaps: list[tuple[float, float]]
    load_1m: float
    others: float


def measured(joins: int, workers: int, elsewhere: float) -> dict[str, Any]:
    """Measure `joins` consecutive joins, and return the JSON report."""
    details: dict[str, Any] = {
        "workers": workers,
        "seconds_elsewhere": elsewhere,
        "machine": machine.describe(),
    }
    if workers + 1 > machine.cores():
        print(
            f"only {machine.cores()} cores for {workers + 1} workers: the gaps include CPU "
            "contention",
            file=sys.stderr,
        )
    found = []
    with workspace() as sandbox:
        steps = sandbox.directory / "steps"
        steps.mkdir()
        args = [str(steps), "--model", "wide", "--adam", "--slots", "3", "--micro-batch", "2"]
        args += ["--elsewhere", str(elsewhere)]
        job = BenchJob(sandbox, "steps_reknit.py", args, workers=workers)
        job.start()
        reader = StepLog(steps)
        with job.listening() as (bus, log):
            for _ in range(joins):
                since = _wait_for_baseline(reader, sandbox, workers)
                found.append(
                    _join(bus, log.received, reader, sandbox, workers=workers, since=since)
                )
                print(found[-1], file=sys.stderr, flush=True)
                reader.forget(time.time() - 60.0)
                bus.publish(NAME, JobScaled(workers=workers))
                waiting.until(
                    lambda: len(log.of(WorkerExited)) == len(found),
                    "the exit of the added worker",
                    WITHIN,
                )
        job.terminate()
    details["joins"] = [asdict(join) for join in found]
    details["load_1m_at_end"] = machine.load()
    return summary(found) | {"details": details}


def _join(
    bus: BusThread,
    log: Sequence[Received],
    reader: StepLog,
    sandbox: Sandbox,
    *,
    workers: int,
    since: float,
) -> Join:
    before = set(latest_steps(reader.read())) & set(sandbox.alive())
    generation = max(record.generation for record in reader.read() if record.pid in before)
    load, busy = machine.load(), machine.Busy.now(sandbox)
    requested_at = time.time()
    bus.publish(NAME, JobScaled(workers=workers + 1))

    def first_step_time() -> float | None:
        done = reader.read()
        times = (active_at(done, pid, generation) for pid in {d.pid for d in done} - before)
        return next((at for at in times if at is not None and at > requested_at), None)

    active = waiting.until(
        first_step_time, "the first step of the joining worker", WITHIN, every=0.1
    )
    time.sleep(max(0.0, active + AFTER - time.time()))
    others = machine.Busy.now(sandbox).others_since(busy)
    return join_of(
        reader.read(),
        log,
        before,
        since=since,
        requested_at=requested_at,
        active=active,
        load_1m=load,
        others=round(others, 2),
    )


def join_of(
    done: Sequence[Step],
    log: Sequence[Received],
    before: set[int],
    *,
    since: float,
    requested_at: float,
    active: float,
    load_1m: float = 0.0,
    others: float = 0.0,
) -> Join:
    """Compute the measurements of one join from the step logs and the event log.

    Args:
        done: The step records of all workers.
        log: The job's events.
        before: The PIDs of the workers that were training before the join.
        since: The wall-clock start of the undisturbed period before the join.
        requested_at: The wall-clock time of the scale-up request.
        active: The wall-clock time at which the new worker completed its first step.
        load_1m: The load average, which is copied to the result.
        others: The CPU use of other processes, which is copied to the result.

    Raises:
        ValueError: If there are too few steps before the join, or no worker was started.
    """
    normal = step_seconds(done, before, since, requested_at)
    stages = stages_of(log, requested_at)
    if normal is None or "forked" not in stages:
        raise ValueError("no step before the join" if normal is None else "no worker was started")
    stages["active"] = round(active - requested_at, 4)
    long = gaps_over(done, before, requested_at, active + AFTER, normal + LONG_GAP)
    return Join(
        gap_s=round(excess_gap(done, before, requested_at, active + AFTER, normal), 4),
        calm_gap_s=round(excess_gap(done, before, since, requested_at, normal), 4),
        active_after_s=round(stages["active"] - stages["forked"], 4),
        step_s=round(normal, 4),
        stages=stages,
        long_gaps=[(round(end - requested_at, 3), round(took - normal, 4)) for end, took in long],
        load_1m=load_1m,
        others=others,
    )


def stages_of(log: Sequence[Received], requested_at: float) -> dict[str, float]:
    """Return the seconds from the scale-up request to each stage of the new worker's join."""
    found: dict[str, float] = {}
    new_worker, generation = "", 0
    for received in (r for r in log if r.time >= requested_at):
        event, seconds = received.event, round(received.time - requested_at, 4)
        match event:
            case WorkerStarted() if not new_worker:
                new_worker, found["forked"] = event.worker, seconds
            case WorkerRegistered(worker=worker) if worker == new_worker:
                found.setdefault("registered", seconds)
            case WorldChanged() if new_worker in event.added and not generation:
                generation, found["world"] = event.generation, seconds
            case RingLinked() if event.generation == generation > 0:
                found["linked"] = max(seconds, found.get("linked", 0.0))
            case WorkerCaughtUp(worker=worker) if worker == new_worker:
                found.setdefault("caught_up", seconds)
            case ShardsPlanned() if any(
                r.worker == new_worker and r.end > r.first for r in event.ranges
            ):
                found.setdefault("planned", seconds)
            case _:
                pass
    return found


def summary(joins: Sequence[Join]) -> dict[str, Any]:
    """Return the median and maximum gap, and the median time until a joining worker is active."""
    return {
        "gap_s": median_and_max([join.gap_s for join in joins]),
        "active_after_s": {
            "median": median_and_max([join.active_after_s for join in joins])["median"]
        },
    }


def misses(found: dict[str, Any]) -> list[str]:
    """Return a message if the median gap exceeds `MAX_GAP_STEPS` normal steps."""
    gap = found["gap_s"]["median"]
    limit = MAX_GAP_STEPS * statistics.median(join["step_s"] for join in found["details"]["joins"])
    return [f"the median gap is {gap} s; the limit is {limit:.3f} s"] if gap > limit else []


def _wait_for_baseline(reader: StepLog, sandbox: Sandbox, workers: int) -> float:
    """Wait until all workers have trained undisturbed for several seconds and steps.

    Returns when that started.
    """
    start_time = time.time()

    def all_training() -> bool:
        return whole(reader.read(), set(sandbox.alive()), workers, start_time)

    waiting.until(all_training, f"{workers} training workers", WITHIN, every=0.2)
    since = time.time()

    def long_enough() -> bool:
        counts = Counter(record.pid for record in reader.read() if record.time > since)
        return (
            time.time() - since >= BASELINE_SECONDS
            and len(counts) == workers
            and min(counts.values()) >= STEPS
        )

    waiting.until(long_enough, f"{STEPS} steps", WITHIN, every=0.2)
    return since


def main() -> int:
    parser = argparse.ArgumentParser(
        description=(__doc__ or "").splitlines()[0],
        epilog=f"The exit status is 1 if the median gap exceeds {MAX_GAP_STEPS:g} normal steps.",
    )
    parser.add_argument("--joins", type=int, default=5)
    parser.add_argument(
        "--workers", type=int, default=1, help="number of workers that train before each join"
    )
    parser.add_argument(
        "--elsewhere",
        type=float,
        default=0.05,
        help="seconds of sleep per micro-batch, to simulate an accelerator",
    )
    parser.add_argument("--json", action="store_true", help="print the results as JSON on stdout")
    args = parser.parse_args()
    found = measured(args.joins, args.workers, args.elsewhere)
    print(json.dumps(found, indent=2) if args.json else summary_line(found))
    for miss in misses(found):
        print(f"missed: {miss}", file=sys.stderr)
    return 1 if misses(found) else 0


def summary_line(found: dict[str, Any]) -> str:
    """Return the main results as one line of JSON."""
    return json.dumps({name: found[name] for name in ("gap_s", "active_after_s")})


if __name__ == "__main__":
    sys.exit(main())
