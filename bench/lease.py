"""Leased shards while workers, service and broker are killed: `python bench/lease.py --json`.

    done_once           each shard has exactly one result on the log, and the right one
    reissue_ms          from the SIGKILL of a worker until a shard that it held is given to another one
    overhead_us_a_shard from the end of a worker's shard to the begin of its next one, in the median
    shards_s            shards a second, from the first one given to the last one done, deaths included
    again               shards that were worked on in vain, since who had them was killed

Exit status 1 if a shard is missing or double, or the median of reissue_ms is above 50.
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
from harness.offspring import Offspring

from reknit.bus.bus import Received
from reknit.events import LeaseGranted, ShardsReported, WorkerStarted
from reknit.leases import ranges
from reknit.leases.state import READ, Leases, results_of, see
from reknit.worker.state.value_bytes import from_bytes

BAR_MS = 50.0
WITHIN = 240.0


class Watch:
    """The job's leases as its log tells them, and when the shards of those killed were given out again."""

    def __init__(self) -> None:
        self.leases = Leases()
        self.pids: dict[str, int] = {}
        self.freed: dict[int, float] = {}  # shard -> when its worker was killed
        self.reissued: list[float] = []  # seconds
        self.began = self.ended = 0.0
        self.again = 0

    def hear(self, received: Received) -> None:
        """Take in an event (on the bus thread)."""
        event = received.event
        self.leases = see(self.leases, event)
        match event:
            case WorkerStarted():
                self.pids[event.worker] = event.pid
            case LeaseGranted():
                self.began = self.began or received.stored
                for number in (n for grant in event.grants for n in ranges.numbers(grant.shards)):
                    if number in self.freed:
                        self.reissued.append(received.stored - self.freed.pop(number))
            case ShardsReported() if event.done:
                self.ended = received.stored

    @property
    def done(self) -> int:
        """How many shards are done."""
        return sum(ranges.size(lease.done) for lease in self.leases.leases.values())

    def kill_at(self, done: int, number: int) -> bool:
        """SIGKILL one of the workers that hold shards; False if too few shards are done yet, or nobody holds one."""
        if self.done < done:
            return False
        held = [held for lease in self.leases.leases.values() for held in lease.held]
        workers = sorted({one.holder[0] for one in held})
        if not workers:
            return False
        worker = workers[number % len(workers)]
        with contextlib.suppress(ProcessLookupError):
            os.kill(self.pids[worker], signal.SIGKILL)
            now = time.time()
            shards = [n for one in held if one.holder[0] == worker for n in ranges.numbers(one.shards)]
            self.freed |= dict.fromkeys(shards, now)
            self.again += len(shards)
            return True
        return False


def measure(args: argparse.Namespace, home: Path) -> dict[str, Any]:
    """Run the job once, and return the document."""
    watch = Watch()
    with Offspring() as offspring:
        job = Job(offspring, home, "leased.py", [str(args.shards), str(args.seconds), str(home)], workers=args.workers)
        job.start()
        try:
            with job.connected() as bus:
                bus.follow(watch.hear, job=NAME)
                _kill(job, watch, args)
                wait_for("all shards", lambda: watch.done == args.shards, WITHIN, every=0.02)
                events = bus.call(lambda bus: bus.backlog(job=NAME, areas=READ, deadline=60.0), 60.0)
            code = job.wait(60.0)
        except NotInTime:
            sys.stderr.write(job.printed())
            raise
    notes = [json.loads(file.read_text()) for file in home.glob("worker-*.json")]
    results, settled = results_of(events, "bench")
    right = {number: from_bytes(data) for number, data in results.items()} == {n: n * n for n in range(args.shards)}
    return {
        "done_once": code == 0 and settled == args.shards and right,
        "reissue_ms": median_and_max([1000 * seconds for seconds in watch.reissued], 1),
        "overhead_us_a_shard": round(1e6 * statistics.median(itertools.chain(*notes))),
        "shards_s": round(args.shards / (watch.ended - watch.began)),
        "again": watch.again,
        "events": len(events),
    }


def _kill(job: Job, watch: Watch, args: argparse.Namespace) -> None:
    """Kill workers evenly over the run, the service after a third of it and the broker after two thirds."""
    others = {args.kills // 3: "shards", 2 * args.kills // 3: "broker"}
    for number in range(args.kills):
        due = args.shards * (number + 1) // (args.kills + 2)
        wait_for(f"{due} shards", partial(watch.kill_at, due, number), WITHIN)
        if number in others:
            (mark,) = (mark for mark in job.processes() if mark.what == others[number])
            os.kill(mark.pid, signal.SIGKILL)


def main() -> int:
    """Run it; exit status 1 if a bar is missed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--shards", type=int, default=10_000)
    parser.add_argument("--workers", type=int, default=8)
    parser.add_argument("--kills", type=int, default=20)
    parser.add_argument("--seconds", type=float, default=0.01, help="that a shard takes")
    parser.add_argument("--json", action="store_true", help="one JSON document on stdout")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="bench-lease-") as home:
        told = measure(args, Path(home))
    print(json.dumps(told, indent=2) if args.json else "\n".join(f"{name:20} {value}" for name, value in told.items()))
    median = told["reissue_ms"]["median"]
    return 0 if told["done_once"] and (median is None or median <= BAR_MS) else 1


if __name__ == "__main__":
    sys.exit(main())
