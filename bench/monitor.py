"""Measures the monitor's alert latency and false alerts: `python bench/monitor.py --json`.

Four workers train a small model. At first no faults are injected, but other processes take CPU time
in bursts; any alert in this phase is a false alert. Faults are then injected one at a time.

    alert_s     Seconds from the fault until its alert is in the event log, including the alert's hold time.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from harness import machine
from harness.job import Job, Log, NotInTime, wait_for
from harness.offspring import ProcessTracker

from reknit.bus.bus import Received
from reknit.events import Alert, StepsCommitted, WorldChanged

WORKERS = 4
VICTIM = "n0-1"
MEMORY_MIB = 4000
"""Memory limit of all workers together, in MiB."""
NOISE = (
    "import random, time\nwhile True:\n    end = time.time() + random.random()\n    while "
    "time.time() < end: pass\n"
)
NOISE += "    time.sleep(random.random())\n"
RECOVERY_TIMEOUT = 90.0
"""Timeout in seconds for the job to become healthy again after a fault."""


class Stage:
    """A running job, with methods to inject faults and to observe its alerts."""

    def __init__(self, job: Job, log: Log, file: Path) -> None:
        self.job, self.log, self.file = job, log, file
        self.raised: list[tuple[float, Alert]] = []
        """Each received alert, with its monotonic time of receipt."""
        log.on_event(self._on_event)

    def _on_event(self, received: Received) -> None:
        if isinstance(received.event, Alert):
            self.raised.append((time.monotonic(), received.event))

    def signal(self, number: int) -> None:
        """Send a signal to the victim worker."""
        pid = next(m.pid for m in self.log.of(WorldChanged)[-1].members if m.worker == VICTIM)
        os.kill(pid, number)

    def signal_agent(self, number: int) -> None:
        """Send a signal to the node's agent."""
        os.kill(next(mark.pid for mark in self.job.processes() if mark.what == "agent"), number)

    def set_fault(self, script_fault: str) -> None:
        """Write the fault that the training script should simulate to its control file."""
        new = self.file.with_suffix(".new")
        new.write_text(script_fault)
        new.rename(self.file)

    def step(self) -> int:
        """Return the latest committed step in the event log."""
        return max((e.last for e in self.log.of(StepsCommitted)), default=0)

    def is_healthy(self) -> bool:
        """Return whether all workers are members and no alert is active."""
        worlds, now = self.log.of(WorldChanged), {}
        for _, alert in self.raised:
            now[alert.alert, alert.subject] = alert.state
        return bool(worlds) and len(worlds[-1].members) == WORKERS and "raised" not in now.values()


@dataclass(frozen=True)
class Fault:
    """A fault to inject: how to start and stop it, and how soon its alert must fire."""

    inject: Callable[[Stage], None]
    within: float  # Timeout for the alert, in seconds.
    end: Callable[[Stage], None] = lambda stage: stage.set_fault("")


def script_fault(kind: str) -> Callable[[Stage], None]:
    """Return a function that makes the victim worker simulate the named fault."""
    return lambda stage: stage.set_fault(f"{VICTIM} {kind}")


FAULTS = {
    "worker-lost": Fault(lambda stage: stage.signal(signal.SIGKILL), 2.0),
    "worker-failed": Fault(script_fault("raise"), 5.0),
    "worker-stuck": Fault(
        lambda s: s.signal(signal.SIGSTOP), 5.0, lambda s: s.signal(signal.SIGCONT)
    ),
    "straggler": Fault(script_fault("slow"), 30.0),
    "memory-low:growth": Fault(script_fault("leak"), 60.0),
    "no-progress": Fault(script_fault("hang"), 30.0),
    "heartbeats-missed": Fault(
        lambda s: s.signal_agent(signal.SIGSTOP), 25.0, lambda s: s.signal_agent(signal.SIGCONT)
    ),
    "straggler:worsening": Fault(script_fault("slower"), 150.0),
    "non-finite-values:loss": Fault(
        lambda stage: stage.set_fault(f"all nan {stage.step() + 100}"), 30.0
    ),
}
"""Faults by the alert that they must raise, as `name` or `name:variant`.

The last one corrupts the weights.
"""


def count_false_alerts(stage: Stage, offspring: ProcessTracker, seconds: float) -> dict[str, Any]:
    """Disturb the job with bursts of CPU load, and return the false alerts that this causes."""
    before = len(stage.raised)
    for i in range(2):
        offspring.start(
            [sys.executable, "-c", NOISE],
            tag=f"noise{i}",
            log=stage.job.log_file,
            env={},
            cwd=Path("/"),
        )
    time.sleep(seconds)
    for i in range(2):
        offspring.kill(f"noise{i}")
    false = [
        f"{a.alert} ({a.subject}): {a.reason}"
        for _, a in stage.raised[before:]
        if a.state == "raised"
    ]
    return {"seconds": seconds, "false_alerts": len(false), "alerts": false}


def measure(stage: Stage, name: str) -> float | None:
    """Inject one fault, and return the seconds until its alert fires, or None on timeout."""
    fault, before = FAULTS[name], len(stage.raised)
    at = time.monotonic()
    fault.inject(stage)

    def alert_time() -> float | None:
        raised = ((when, a) for when, a in stage.raised[before:] if a.state == "raised")
        times = (when for when, a in raised if name in (a.alert, f"{a.alert}:{a.variant}"))
        return next(times, None)

    try:
        return wait_for(name, alert_time, fault.within) - at
    except NotInTime as error:
        print(error, file=sys.stderr)
        return None
    finally:
        with contextlib.suppress(ProcessLookupError):
            fault.end(stage)


@contextlib.contextmanager
def running_job(offspring: ProcessTracker, home: Path) -> Iterator[Stage]:
    """Start a job, wait until all of its workers are training, and yield it."""
    file = home / "trouble"
    flags = ["--stuck-after", "10", "--max-restarts", "1000"]
    job = Job(
        offspring,
        home,
        "troubled.py",
        [str(file)],
        workers=WORKERS,
        flags=flags,
        env={"REKNIT_MEMORY_LIMIT": str(MEMORY_MIB)},
    )
    job.start()
    try:
        with job.listening() as (_, log):
            stage = Stage(job, log, file)
            wait_for("all workers", lambda: stage.step() > 20 and stage.is_healthy(), 120.0)
            yield stage
    except NotInTime:
        print(job.printed(), file=sys.stderr)
        raise
    finally:
        job.stop(10.0)


def main() -> int:
    parser = argparse.ArgumentParser(
        description=(__doc__ or "").splitlines()[0],
        epilog="The exit status is 1 if an alert is late or missing, or if a false alert fires.",
    )
    parser.add_argument(
        "--calm",
        type=float,
        default=60.0,
        help=(
            "seconds without faults in which false alerts are counted; use 600 for a full "
            "measurement"
        ),
    )
    parser.add_argument(
        "--only",
        default=",".join(FAULTS),
        help=f"comma-separated alerts to test: {', '.join(FAULTS)}",
    )
    parser.add_argument("--json", action="store_true", help="print the results as JSON on stdout")
    args = parser.parse_args()
    names = [name for name in args.only.split(",") if name]
    if unknown := set(names) - set(FAULTS):
        parser.error(
            f"unknown alert {', '.join(sorted(unknown))}; choose from: {', '.join(FAULTS)}"
        )
    document: dict[str, Any] = {"machine": machine.describe(), "alert_s": {}}
    with (
        tempfile.TemporaryDirectory(prefix="reknit-monitor-") as home,
        ProcessTracker() as offspring,
        running_job(offspring, Path(home)) as stage,
    ):
        document["calm"] = count_false_alerts(stage, offspring, args.calm)
        for name in [n for n in FAULTS if n in names]:
            wait_for(f"a healthy job before {name}", stage.is_healthy, RECOVERY_TIMEOUT)
            seconds = measure(stage, name)
            document["alert_s"][name] = None if seconds is None else round(seconds, 3)
            print(name, seconds, file=sys.stderr, flush=True)
    missed = document["calm"]["false_alerts"] or None in document["alert_s"].values()
    print(json.dumps(document, indent=2 if args.json else None))
    return 1 if missed else 0


if __name__ == "__main__":
    sys.exit(main())
