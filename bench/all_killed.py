"""Measures recovery after all workers of a job are killed at once: `python bench/all_killed.py --json`.

Two nodes with one worker each train a transformer with Adam on 4096 tokens per step, without
checkpoints. Once an in-memory snapshot exists, all workers receive SIGKILL at a random time. This
is repeated several times before the run completes. For each kill, the benchmark reports:

    next_step_s     Seconds from the kill to the first step that a new worker completes.
    steps_lost      Completed steps that had to be repeated.

`state_hash` holds the hash of the final weights and optimizer state, for this run and for a
failure-free run.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import random
import signal
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from harness import machine
from harness.job import Job, Log, wait_for
from harness.offspring import ProcessTracker
from harness.steplog import Reader, latest_steps, restarted_at

from reknit.events import (
    CheckpointRestored,
    JobFinished,
    NodeHeartbeat,
    WorkerRegistered,
    WorkerStarted,
    WorldChanged,
)

MAX_SECONDS = 3.0
"""Maximum allowed seconds from the kill to the next completed step."""
MAX_STEPS_LOST = 5
"""Maximum allowed number of lost steps."""
WORKERS = 2
MOMENT = (2.0, 4.0)
"""Range of the random delay, in seconds, between the end of a recovery and the next kill."""
WITHIN = 240.0
STAGES = {
    "started": WorkerStarted,
    "registered": WorkerRegistered,
    "world": WorldChanged,
    "state": CheckpointRestored,
}
"""The stages of a recovery, and the event type whose last occurrence completes each stage."""


def run(
    model: str, epochs: int, kills: int, rng: random.Random
) -> tuple[str, list[dict[str, Any]]]:
    """Run one training job.

    Returns the hash of the final state and the measurements of each kill.
    """
    with (
        tempfile.TemporaryDirectory(prefix="bench-", ignore_cleanup_errors=True) as path,
        ProcessTracker() as offspring,
    ):
        home, steps = Path(path, "home"), Path(path, "steps")
        home.mkdir()
        steps.mkdir()
        args = [
            str(steps),
            "--model",
            model,
            "--adam",
            "--micro-batch",
            "16",
            "--epochs",
            str(epochs),
        ]
        job = Job(
            offspring, home, "steps_reknit.py", args, nodes=WORKERS, flags=["--last-call", "60"]
        )
        job.start()
        reader = Reader(steps)
        with job.listening() as (bus, log):
            copied: dict[str, int] = {}

            def on_heartbeat(_job: str, heartbeat: Any) -> None:
                if isinstance(heartbeat, NodeHeartbeat):
                    copied[heartbeat.node] = heartbeat.copied

            bus.call(lambda b: b.subscribe_heartbeats(on_heartbeat))
            times = [_kill(offspring, reader, copied, log, rng) for _ in range(kills)]
            end = wait_for("the end of the run", lambda: log.of(JobFinished), WITHIN)[-1]
            job.wait(30.0)
    return end.state_hash, times


def _kill(
    offspring: ProcessTracker, reader: Reader, copied: dict[str, int], log: Log, rng: random.Random
) -> dict[str, Any]:
    def training_pids() -> set[int]:
        alive = set(offspring.alive())
        pids = {
            pid for pid, done in latest_steps(reader.look()).items() if pid in alive and done.slots
        }
        return pids if len(pids) == WORKERS and min(copied.values(), default=-1) > 0 else set()

    wait_for("all workers training with an in-memory snapshot", training_pids, WITHIN, every=0.1)
    time.sleep(rng.uniform(*MOMENT))
    pids = training_pids()
    load, at = machine.load(), time.time()
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    again = wait_for("the next step", lambda: restarted_at(reader.look(), pids, at), WITHIN)
    before = max(done.step for done in reader.look() if done.pid in pids)
    first = min(done.step for done in reader.look() if done.time > at and done.pid not in pids)
    found = {
        "next_step_s": round(again - at, 3),
        "steps_lost": before + 1 - first,
        "step": before,
        "stages": {
            name: round(
                max(
                    r.time
                    for r in log.received
                    if isinstance(r.event, kind) and at < r.time < again
                )
                - at,
                3,
            )
            for name, kind in STAGES.items()
        },
        "load_1m": load,
    }
    print(f"all killed: {found}", file=sys.stderr, flush=True)
    return found


def main() -> int:
    parser = argparse.ArgumentParser(
        description=(__doc__ or "").splitlines()[0],
        epilog=(
            f"Exits with 1 if a recovery takes more than {MAX_SECONDS:g} s, more than "
            f"{MAX_STEPS_LOST} steps are lost, or the final state differs from that of a "
            "failure-free run."
        ),
    )
    parser.add_argument(
        "--model", default="language", help="name of a model in workloads/models.py"
    )
    parser.add_argument("--epochs", type=int, default=4)
    parser.add_argument("--kills", type=int, default=3)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--json", action="store_true", help="print the results as JSON on stdout")
    args = parser.parse_args()
    killed, times = run(args.model, args.epochs, args.kills, random.Random(args.seed))
    baseline, _ = run(args.model, args.epochs, 0, random.Random(args.seed))
    found = {
        "next_step_s": max(kill_["next_step_s"] for kill_ in times),
        "steps_lost": max(kill_["steps_lost"] for kill_ in times),
        "same_state": killed == baseline != "",
        "state_hash": {"killed": killed, "calm": baseline},
        "each": times,
        "machine": machine.describe(),
    }
    print(
        json.dumps(found, indent=2)
        if args.json
        else f"slowest recovery: {found['next_step_s']} s until the next step"
    )
    passed = (
        found["next_step_s"] <= MAX_SECONDS
        and found["steps_lost"] <= MAX_STEPS_LOST
        and found["same_state"]
    )
    return 0 if passed else 1


if __name__ == "__main__":
    sys.exit(main())
