"""Processes leased shards while workers, a service and the broker are killed: `python bench/lease.py --json`.

    done_once            Whether the event log has exactly one result for each shard, and it is correct.
    reissue_ms           Time from the SIGKILL of a worker until its shard is leased to another worker.
    overhead_us_a_shard  Median time from the end of a worker's shard to the start of its next one.
    shards_s             Shards per second, from the first lease to the last result, including all failures.
    again                Shards that had to be repeated because their worker was killed.

The exit status is 1 if a result is missing or duplicated, or the median of reissue_ms exceeds 50.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import json
import os
import signal
import statistics
import sys
import tempfile
import time
from functools import partial
from pathlib import Path
from typing import Any

from harness.figures import median_and_max
from harness.job import NAME, Job, NotInTime, wait_for
from harness.offspring import ProcessTracker

from reknit.bus.bus import Received
from reknit.events import LeaseGranted, ShardsReported, WorkerStarted
from reknit.job.leases import ranges
from reknit.job.leases.state import READ, Leases, apply_event, results_of
from reknit.worker.leases.value_bytes import from_bytes

MAX_REISSUE_MS = 50.0
WITHIN = 240.0


class Watch:
    """Tracks the job's leases from its event log, and measures how quickly a killed worker's shards are reissued."""

    def __init__(self) -> None:
        self.leases = Leases()
        self.pids: dict[str, int] = {}
        self.freed: dict[int, float] = {}  # The time at which each shard's worker was killed.
        self.reissued: list[float] = []  # Seconds from each kill to the new lease.
        self.started = self.ended = 0.0
        self.again = 0

    def on_event(self, received: Received) -> None:
        """Apply a received event. Runs on the bus thread."""
        event = received.event
        self.leases = apply_event(self.leases, event)
        match event:
            case WorkerStarted():
                self.pids[event.worker] = event.pid
            case LeaseGranted():
                self.started = self.started or received.stored
                for number in (n for grant in event.grants for n in ranges.numbers(grant.shards)):
                    if number in self.freed:
                        self.reissued.append(received.stored - self.freed.pop(number))
            case ShardsReported() if event.done:
                self.ended = received.stored

    @property
    def done(self) -> int:
        """The number of completed shards."""
        return sum(ranges.size(lease.done) for lease in self.leases.leases.values())

    def kill_at(self, done: int, number: int) -> bool:
        """Kill a worker that holds a lease, once `done` shards are complete.

        Returns whether a worker was killed.
        """
        if self.done < done:
            return False
        held = [held for lease in self.leases.leases.values() for held in lease.held]
        workers = sorted({entry.holder[0] for entry in held})
        if not workers:
            return False
        worker = workers[number % len(workers)]
        with contextlib.suppress(ProcessLookupError):
            os.kill(self.pids[worker], signal.SIGKILL)
            now = time.time()
            shards = [
                n
                for entry in held
                if entry.holder[0] == worker
                for n in ranges.numbers(entry.shards)
            ]
            self.freed |= dict.fromkeys(shards, now)
            self.again += len(shards)
            return True
        return False


def measure(args: argparse.Namespace, home: Path) -> dict[str, Any]:
    """Run the job once, and return the JSON report."""
    watch = Watch()
    with ProcessTracker() as offspring:
        job = Job(
            offspring,
            home,
            "leased.py",
            [str(args.shards), str(args.seconds), str(home)],
            workers=args.workers,
        )
        job.start()
        try:
            with job.connected() as bus:
                bus.follow(watch.on_event, job=NAME)
                _kill(job, watch, args)
                wait_for("all shards", lambda: watch.done == args.shards, WITHIN, every=0.02)
                events = bus.call(
                    lambda bus: bus.backlog(job=NAME, areas=READ, deadline=60.0), 60.0
                )
            code = job.wait(60.0)
        except NotInTime:
            sys.stderr.write(job.printed())
            raise
    notes = [json.loads(file.read_text()) for file in home.glob("worker-*.json")]
    results, settled = results_of(events, "bench")
    right = {number: from_bytes(data) for number, data in results.items()} == {
        n: n * n for n in range(args.shards)
    }
    return {
        "done_once": code == 0 and settled == args.shards and right,
        "reissue_ms": median_and_max([1000 * seconds for seconds in watch.reissued], 1),
        "overhead_us_a_shard": round(1e6 * statistics.median(itertools.chain(*notes))),
        "shards_s": round(args.shards / (watch.ended - watch.started)),
        "again": watch.again,
        "events": len(events),
    }


def _kill(job: Job, watch: Watch, args: argparse.Namespace) -> None:
    """Kill workers at even intervals, the shards service a third of the way through, and the broker at two thirds."""
    others = {args.kills // 3: "shards", 2 * args.kills // 3: "broker"}
    for number in range(args.kills):
        due = args.shards * (number + 1) // (args.kills + 2)
        wait_for(f"{due} shards", partial(watch.kill_at, due, number), WITHIN)
        if number in others:
            (mark,) = (mark for mark in job.processes() if mark.what == others[number])
            os.kill(mark.pid, signal.SIGKILL)


def main() -> int:
    """Run the benchmark, and return 1 if it misses a target."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--shards", type=int, default=10_000)
    parser.add_argument("--workers", type=int, default=8)
    parser.add_argument("--kills", type=int, default=20)
    parser.add_argument("--seconds", type=float, default=0.01, help="seconds of work per shard")
    parser.add_argument("--json", action="store_true", help="print the results as JSON on stdout")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="bench-lease-") as home:
        report = measure(args, Path(home))
    print(
        json.dumps(report, indent=2)
        if args.json
        else "\n".join(f"{name:20} {value}" for name, value in report.items())
    )
    median = report["reissue_ms"]["median"]
    return 0 if report["done_once"] and (median is None or median <= MAX_REISSUE_MS) else 1


if __name__ == "__main__":
    sys.exit(main())
