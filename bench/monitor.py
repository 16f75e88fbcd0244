"""How soon the monitor says what is wrong, and that it says nothing else: `python bench/monitor.py --json`.

Four workers train a small model. First they are left in peace while other processes take processor time from them, in
bursts: every alert of that time is a false one. Then one of them after the other has a trouble:

    alert_s     from the fault to the alert on the log, seconds; the alert's own hold time is a part of it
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
from harness.offspring import Offspring

from reknit.bus.bus import Received
from reknit.events import Alert, StepsCommitted, WorldChanged

WORKERS = 4
VICTIM = "n0-1"
ROOM = 4000
"""MiB that the workers may take together."""
NOISE = "import random, time\nwhile True:\n    end = time.time() + random.random()\n    while time.time() < end: pass\n"
NOISE += "    time.sleep(random.random())\n"
PEACE = 90.0
"""Seconds after a trouble until all must be well again."""


class Stage:
    """The job, and what can be done to it."""

    def __init__(self, job: Job, log: Log, file: Path) -> None:
        self.job, self.log, self.file = job, log, file
        self.raised: list[tuple[float, Alert]] = []
        """When each alert was heard (monotonic seconds)."""
        log.on_event(self._hear)

    def _hear(self, received: Received) -> None:
        if isinstance(received.event, Alert):
            self.raised.append((time.monotonic(), received.event))

    def signal(self, number: int) -> None:
        """Send the victim a signal."""
        pid = next(m.pid for m in self.log.of(WorldChanged)[-1].members if m.worker == VICTIM)
        os.kill(pid, number)

    def signal_agent(self, number: int) -> None:
        """Send the node's agent one."""
        os.kill(next(mark.pid for mark in self.job.processes() if mark.what == "agent"), number)

    def say(self, trouble: str) -> None:
        """Let the script have a trouble."""
        new = self.file.with_suffix(".new")
        new.write_text(trouble)
        new.rename(self.file)

    def step(self) -> int:
        """Return the newest committed step that is on the log."""
        return max((e.last for e in self.log.of(StepsCommitted)), default=0)

    def well(self) -> bool:
        """True if all workers take part and nothing is raised."""
        worlds, now = self.log.of(WorldChanged), {}
        for _, alert in self.raised:
            now[alert.alert, alert.subject] = alert.state
        return bool(worlds) and len(worlds[-1].members) == WORKERS and "raised" not in now.values()


@dataclass(frozen=True)
class Fault:
    """One trouble."""

    begin: Callable[[Stage], None]
    within: float  # seconds in which the alert must come
    end: Callable[[Stage], None] = lambda stage: stage.say("")


def trouble(what: str) -> Callable[[Stage], None]:
    """Let the victim have it."""
    return lambda stage: stage.say(f"{VICTIM} {what}")


FAULTS = {
    "worker-lost": Fault(lambda stage: stage.signal(signal.SIGKILL), 2.0),
    "worker-failed": Fault(trouble("raise"), 5.0),
    "worker-stuck": Fault(lambda s: s.signal(signal.SIGSTOP), 5.0, lambda s: s.signal(signal.SIGCONT)),
    "straggler": Fault(trouble("slow"), 30.0),
    "memory-low:growth": Fault(trouble("leak"), 60.0),
    "no-progress": Fault(trouble("hang"), 30.0),
    "heartbeats-missed": Fault(
        lambda s: s.signal_agent(signal.SIGSTOP), 25.0, lambda s: s.signal_agent(signal.SIGCONT)
    ),
    "straggler:worsening": Fault(trouble("slower"), 150.0),
    "non-finite-values:loss": Fault(lambda stage: stage.say(f"all nan {stage.step() + 100}"), 30.0),
}
"""Faults by the alert that they must raise, as `name` or `name:variant`. The last one corrupts the weights."""


def calm(stage: Stage, offspring: Offspring, seconds: float) -> dict[str, Any]:
    """Let others take processor time from the job, and return the alerts that come of it."""
    before = len(stage.raised)
    for i in range(2):
        offspring.start([sys.executable, "-c", NOISE], tag=f"noise{i}", log=stage.job.log_file, env={}, cwd=Path("/"))
    time.sleep(seconds)
    for i in range(2):
        offspring.kill(f"noise{i}")
    false = [f"{a.alert} ({a.subject}): {a.reason}" for _, a in stage.raised[before:] if a.state == "raised"]
    return {"seconds": seconds, "false_alerts": len(false), "alerts": false}


def measure(stage: Stage, name: str) -> float | None:
    """Let one trouble come, and return how long its alert took; None: it did not come in time."""
    fault, before = FAULTS[name], len(stage.raised)
    at = time.monotonic()
    fault.begin(stage)

    def heard() -> float | None:
        raised = ((when, a) for when, a in stage.raised[before:] if a.state == "raised")
        said = (when for when, a in raised if name in (a.alert, f"{a.alert}:{a.variant}"))
        return next(said, None)

    try:
        return wait_for(name, heard, fault.within) - at
    except NotInTime as error:
        print(error, file=sys.stderr)
        return None
    finally:
        with contextlib.suppress(ProcessLookupError):
            fault.end(stage)


@contextlib.contextmanager
def staged(offspring: Offspring, home: Path) -> Iterator[Stage]:
    """A job that trains with all its workers."""
    file = home / "trouble"
    flags = ["--memory", str(ROOM), "--stuck-after", "10", "--max-restarts", "1000"]
    job = Job(offspring, home, "troubled.py", [str(file)], workers=WORKERS, flags=flags)
    job.start()
    try:
        with job.listening() as (_, log):
            stage = Stage(job, log, file)
            wait_for("all workers", lambda: stage.step() > 20 and stage.well(), 120.0)
            yield stage
    except NotInTime:
        print(job.printed(), file=sys.stderr)
        raise
    finally:
        job.stop(10.0)


def main() -> int:
    parser = argparse.ArgumentParser(
        description=(__doc__ or "").splitlines()[0],
        epilog="Exit status 1 if an alert does not come in time, or one comes in peace.",
    )
    parser.add_argument("--calm", type=float, default=60.0, help="seconds of peace; 600 is what counts")
    parser.add_argument("--only", default=",".join(FAULTS), help=f"which alerts, with commas: {', '.join(FAULTS)}")
    parser.add_argument("--json", action="store_true", help="one JSON document on stdout")
    args = parser.parse_args()
    names = [name for name in args.only.split(",") if name]
    if unknown := set(names) - set(FAULTS):
        parser.error(f"there is no {', '.join(sorted(unknown))}; known: {', '.join(FAULTS)}")
    document: dict[str, Any] = {"machine": machine.describe(), "alert_s": {}}
    with (
        tempfile.TemporaryDirectory(prefix="reknit-monitor-") as home,
        Offspring() as offspring,
        staged(offspring, Path(home)) as stage,
    ):
        document["calm"] = calm(stage, offspring, args.calm)
        for name in [n for n in FAULTS if n in names]:
            wait_for(f"peace before {name}", stage.well, PEACE)
            seconds = measure(stage, name)
            document["alert_s"][name] = None if seconds is None else round(seconds, 3)
            print(name, seconds, file=sys.stderr, flush=True)
    missed = document["calm"]["false_alerts"] or None in document["alert_s"].values()
    print(json.dumps(document, indent=2 if args.json else None))
    return 1 if missed else 0


if __name__ == "__main__":
    sys.exit(main())
