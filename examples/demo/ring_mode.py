"""Shows an unchanged Trainer that loses one of three workers and finishes the interrupted step.

The timeline is taken from the job's event log. The exit code is 1 if any printed check fails.
"""

from __future__ import annotations

import dataclasses
import json
import os
import re
import signal
import sys
import time
from pathlib import Path
from typing import Any

from commands import REKNIT, announce, print_checks, query, running, temporary_state_directory

SCRIPT = str(Path(__file__).resolve().parents[1] / "digits_trainer.py")
WORKERS = 3
SLOTS = 6  # The gradient accumulation of the script.
EPOCHS = (30, 60, 120)
"""A fast machine may need a longer run for the replacement to join before the end."""

Event = dict[str, Any]


@dataclasses.dataclass(frozen=True)
class Recovery:
    """A finished job in which one worker was killed."""

    members: list[dict[str, Any]]
    """The workers before the kill. The first one was killed."""
    events: list[Event]
    """The events after the kill. Their field `after` has the seconds since the kill."""
    output: str

    def events_of(self, kind: str) -> list[Event]:
        return [event for event in self.events if event["kind"] == kind]

    def first(self, kind: str) -> Event:
        events = self.events_of(kind)
        if not events:
            raise SystemExit(f"demo failed: no {kind} event followed the kill")
        return events[0]


def training_members(lines: list[str]) -> list[dict[str, Any]]:
    """Return the workers if the lines of `reknit events` show that all of them have trained."""
    members = []
    for line in lines:
        event = json.loads(line)["event"]
        if event["kind"] == "world.changed":
            members = event["members"]
        if event["kind"] == "shards.committed" and len(members) == WORKERS:
            return members
    return []


def train_with_kill(job_flag: str, script: list[str]) -> Recovery:
    flags = ("--ring", "--attach", job_flag, f"--nproc-per-node={WORKERS}", "--slots=6")
    with running(*REKNIT, "run", *flags, *script, echo=True) as job:
        job.wait_until(lambda: "dashboard" in job.output)
        with running(*REKNIT, "events", "--follow", "--json", job_flag) as log:
            job.wait_until(lambda: bool(training_members(log.lines)))
            members = training_members(log.lines)
            victim = members[0]
            announce(f"Sending SIGKILL to {victim['worker']} (pid {victim['pid']}).")
            killed_at = time.time()
            os.kill(victim["pid"], signal.SIGKILL)
            output = job.wait()

    rows = [row for row in query("events", job_flag) if row["time"] > killed_at]
    events = [row["event"] | {"after": row["time"] - killed_at} for row in rows]
    return Recovery(members, events, output)


def print_timeline(recovery: Recovery) -> None:
    descriptions = {
        "world.changed": "The membership service evicts the worker.",
        "ring.linked": "The surviving workers have rebuilt their ring.",
        "ring.recovered": "Step {step} is committed. Recomputed micro-batches: {computed_again}.",
        "worker.started": "The agent starts a replacement (pid {pid}).",
        "worker.caught_up": "The replacement has synced its state, and joins at step {step}.",
    }
    events = [recovery.first(kind) for kind in descriptions]
    for event in sorted(events, key=lambda event: event["after"]):
        description = descriptions[event["kind"]].format(**event)
        print(f"  {event['after']:6.2f} s  {description}")


def have_survivors_continued(recovery: Recovery) -> bool:
    restarted = {event["worker"] for event in recovery.events_of("worker.started")}
    return restarted == {recovery.members[0]["worker"]}


def parse_result(output: str) -> dict[str, Any]:
    """Return the accuracy and the digest of the weights that the script has printed."""
    return json.loads(re.findall(r'\{"accuracy".*?\}', output)[-1])


def main() -> int:
    with temporary_state_directory() as directory:
        for epochs in EPOCHS:
            announce(f"Ring mode: {WORKERS} workers run an unchanged Trainer for {epochs} epochs.")
            job_flag = f"--job=digits-{epochs}"
            script = [SCRIPT, f"--epochs={epochs}", f"--output={directory / 'output'}"]
            recovery = train_with_kill(job_flag, script)
            if recovery.events_of("worker.caught_up"):
                break

        announce("The event log shows what happened after the kill.")
        print_timeline(recovery)

        announce("The same script runs under plain `python`, without reknit.")
        with running(sys.executable, *script) as reference:
            ledger = query("ledger", "verify", job_flag)
            expected = parse_result(reference.wait())

    actual = parse_result(recovery.output)
    recomputed = recovery.first("ring.recovered")["computed_again"]
    print(f"  three workers, after a kill    {actual['weights'][:32]}")
    print(f"  one process, without failures  {expected['weights'][:32]}")
    checks = {
        "The surviving workers were not restarted.": have_survivors_continued(recovery),
        "Only the killed worker's micro-batches were recomputed.": recomputed <= SLOTS // WORKERS,
        "Each sample was used exactly once per epoch.": ledger["ok"],
        "The test accuracy is above 97%.": actual["accuracy"] > 0.97,
        "The weights are bitwise identical.": actual["weights"] == expected["weights"],
    }
    return print_checks(checks)


if __name__ == "__main__":
    sys.exit(main())
