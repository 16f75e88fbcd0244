"""Checks the straggler alert of restart mode: `python bench/stragglers.py --json`.

Each part runs a DDP script without reknit on four ranks, which mostly sleep.

    slow      One rank becomes 30% slower. The alert must name it and show its stack within a minute.
    healthy   Rank 0 evaluates and saves for more than a third of the time. No alert may be raised in ten minutes.

Both parts also measure the CPU time of each rank's reporting thread, which samples the collectives
and detects hangs. It may use at most 1% of a core. Exit status 1 means a missed target.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from harness import machine
from harness.job import Job, Log, NotInTime, wait_for
from harness.offspring import ProcessTracker

from reknit.events import Alert, WorkerStarted

RANKS = 4
MAX_SECONDS = 60.0
MAX_THREAD_PERCENT = 1.0
# The rank slows down only after healthy windows have filled the reports.
HEALTHY_START_SECONDS = 45.0


@contextlib.contextmanager
def training(*args: str) -> Iterator[tuple[Job, Log]]:
    """Start a job, and yield it and its events after the first step."""
    with tempfile.TemporaryDirectory(prefix="bench-") as path, ProcessTracker() as tracker:
        job = Job(tracker, Path(path), "slow_rank.py", args, workers=RANKS, ring=False)
        job.start()
        try:
            with job.listening() as (_, log):
                wait_for("the first step", (job.home / "training").exists, 180.0, every=0.1)
                yield job, log
            if job.ended():
                raise SystemExit(f"the job ended early:\n{job.printed()}")
        finally:
            job.stop()


def raised(log: Log) -> list[Alert]:
    return [alert for alert in log.of(Alert) if alert.state == "raised"]


def reporter_seconds(pid: int) -> float:
    """Return the CPU time of a rank's reporting thread, which is the first thread that the rank starts."""
    threads = [task for task in Path(f"/proc/{pid}/task").iterdir() if task.name != str(pid)]
    return (
        int((min(threads, key=lambda task: int(task.name)) / "schedstat").read_text().split()[0])
        / 1e9
    )


def observe(log: Log, seconds: float) -> float:
    """Let the job run, and return the highest CPU use of a reporting thread, in percent of a core."""
    before = {started.pid: reporter_seconds(started.pid) for started in log.of(WorkerStarted)}
    time.sleep(seconds)
    return round(
        100 * max(reporter_seconds(pid) - used for pid, used in before.items()) / seconds, 3
    )


def slow(rank: int) -> tuple[dict[str, Any], list[str]]:
    """Slow down one rank, and return the results and the missed targets."""
    with training() as (job, log):
        thread_percent = observe(log, HEALTHY_START_SECONDS)
        early = len(raised(log))
        (job.home / "slow").write_text(str(rank))
        slowed_at, seconds = time.monotonic(), None
        with contextlib.suppress(NotInTime):
            wait_for("the alert", lambda: raised(log), 2 * MAX_SECONDS, every=0.1)
            seconds = round(time.monotonic() - slowed_at, 1)
        alerts = raised(log)
    missed = []
    if seconds is None or seconds > MAX_SECONDS:
        missed.append(f"no alert was raised within {MAX_SECONDS:g} s")
    elif early or len(alerts) > 1 or not alerts[0].reason.startswith(f"rank {rank} on n0 is slow"):
        missed.append(f"expected one alert about rank {rank}, after it had slowed down")
    elif "in load_batch" not in alerts[0].details:
        missed.append("the stack does not show the slow function")
    reasons = [alert.reason for alert in alerts]
    return {
        "named_after_s": seconds,
        "alerts": reasons,
        "thread_cpu_percent": thread_percent,
    }, missed


def healthy(seconds: float) -> tuple[dict[str, Any], list[str]]:
    """Run a job in which rank 0 evaluates and saves, and return the results and the missed targets."""
    with training("--evaluate") as (job, log):
        thread_percent = observe(log, seconds)
        reasons = [alert.reason for alert in raised(log)]
        pauses = Counter((job.home / "pauses").read_text().split())
    missed = [f"the healthy job raised an alert: {reason}" for reason in reasons]
    if not (pauses["evaluation"] and pauses["save"]):
        missed.append("rank 0 did not both evaluate and save")
    return {
        "seconds": seconds,
        "pauses": dict(pauses),
        "alerts": reasons,
        "thread_cpu_percent": thread_percent,
    }, missed


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--only", choices=("slow", "healthy"), help="run only this part")
    parser.add_argument(
        "--slow-rank", type=int, choices=range(RANKS), default=2, help="the rank that slows down"
    )
    parser.add_argument(
        "--healthy-seconds", type=float, default=600.0, help="the duration of the healthy part"
    )
    parser.add_argument("--json", action="store_true", help="print one JSON document")
    args = parser.parse_args()
    if args.healthy_seconds < MAX_SECONDS:
        parser.error(
            f"--healthy-seconds must be at least {MAX_SECONDS:g}, because an alert can take that "
            "long"
        )
    parts = {"slow": lambda: slow(args.slow_rank), "healthy": lambda: healthy(args.healthy_seconds)}
    report: dict[str, Any] = {"machine": machine.describe()}
    missed: list[str] = []
    for name in [args.only] if args.only else parts:
        print(f"starting the {name} part", file=sys.stderr, flush=True)
        report[name], problems = parts[name]()
        missed += problems
        if report[name]["thread_cpu_percent"] > MAX_THREAD_PERCENT:
            missed.append(
                f"a reporting thread used more than {MAX_THREAD_PERCENT:g}% of a core in the "
                f"{name} part"
            )
    print(
        json.dumps(report, indent=2)
        if args.json
        else "\n".join(f"{name}: {row}" for name, row in report.items())
    )
    for message in missed:
        print(f"missed: {message}", file=sys.stderr)
    return 1 if missed else 0


if __name__ == "__main__":
    sys.exit(main())
