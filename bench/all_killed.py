"""Every worker of a job is killed at once: `python bench/all_killed.py --json`.

Two nodes train a transformer with Adam on 4096 tokens a step, one worker each, without checkpoints. Once there is a
copy in memory all workers get SIGKILL at a random moment; so it goes some times, then the run comes to its end. Per
time:

    next_step_s     from the signals to the first step that a new worker has completed
    steps_lost      steps that were completed before, and were done again

`state_hash` is that of all weights and optimizers at the end, of this run and of one that nothing happened to.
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
from harness.offspring import Offspring
from harness.steplog import Reader, newest, restarted_at

from reknit.events import CheckpointRestored, JobFinished, NodeHeartbeat, WorkerRegistered, WorkerStarted, WorldChanged

BAR_SECONDS = 3.0
"""Seconds to the next step at most."""
BAR_STEPS = 5
"""Steps that may be lost."""
WORKERS = 2
MOMENT = (2.0, 4.0)
"""Seconds after all train again until the next time."""
WITHIN = 240.0
STAGES = {"started": WorkerStarted, "registered": WorkerRegistered, "world": WorldChanged, "state": CheckpointRestored}
"""What happens on the way, each with the last event that says so."""


def run(model: str, epochs: int, kills: int, draw: random.Random) -> tuple[str, list[dict[str, Any]]]:
    """Train once; returns the hash of the final state, and what came of each time."""
    with tempfile.TemporaryDirectory(prefix="bench-", ignore_cleanup_errors=True) as path, Offspring() as offspring:
        home, steps = Path(path, "home"), Path(path, "steps")
        home.mkdir()
        steps.mkdir()
        args = [str(steps), "--model", model, "--adam", "--micro-batch", "16", "--epochs", str(epochs)]
        job = Job(offspring, home, "steps_reknit.py", args, nodes=WORKERS, flags=["--last-call", "60"])
        job.start()
        reader = Reader(steps)
        with job.listening() as (bus, log):
            copied: dict[str, int] = {}

            def hear(_job: str, pulse: Any) -> None:
                if isinstance(pulse, NodeHeartbeat):
                    copied[pulse.node] = pulse.copied

            bus.call(lambda b: b.pulses(hear))
            times = [_kill(offspring, reader, copied, log, draw) for _ in range(kills)]
            end = wait_for("the end of the run", lambda: log.of(JobFinished), WITHIN)[-1]
            job.wait(30.0)
    return end.state_hash, times


def _kill(
    offspring: Offspring, reader: Reader, copied: dict[str, int], log: Log, draw: random.Random
) -> dict[str, Any]:
    def trains() -> set[int]:
        alive = set(offspring.alive())
        pids = {pid for pid, done in newest(reader.look()).items() if pid in alive and done.slots}
        return pids if len(pids) == WORKERS and min(copied.values(), default=-1) > 0 else set()

    wait_for("all train, with a copy in memory", trains, WITHIN, every=0.1)
    time.sleep(draw.uniform(*MOMENT))
    pids = trains()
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
            name: round(max(r.time for r in log.received if isinstance(r.event, kind) and at < r.time < again) - at, 3)
            for name, kind in STAGES.items()
        },
        "load_1m": load,
    }
    print(f"all killed: {found}", file=sys.stderr, flush=True)
    return found


def main() -> int:
    parser = argparse.ArgumentParser(
        description=(__doc__ or "").splitlines()[0],
        epilog=f"Exit status 1 if a next step took more than {BAR_SECONDS:g} s, more than {BAR_STEPS} steps were lost, "
        "or the final state is not that of the calm run.",
    )
    parser.add_argument("--model", default="language", help="of workloads/models.py")
    parser.add_argument("--epochs", type=int, default=4)
    parser.add_argument("--kills", type=int, default=3)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--json", action="store_true", help="one JSON document on stdout")
    args = parser.parse_args()
    killed, times = run(args.model, args.epochs, args.kills, random.Random(args.seed))
    calm, _ = run(args.model, args.epochs, 0, random.Random(args.seed))
    found = {
        "next_step_s": max(one["next_step_s"] for one in times),
        "steps_lost": max(one["steps_lost"] for one in times),
        "same_state": killed == calm != "",
        "state_hash": {"killed": killed, "calm": calm},
        "each": times,
        "machine": machine.describe(),
    }
    print(json.dumps(found, indent=2) if args.json else f"next step after {found['next_step_s']} s at most")
    fine = found["next_step_s"] <= BAR_SECONDS and found["steps_lost"] <= BAR_STEPS and found["same_state"]
    return 0 if fine else 1


if __name__ == "__main__":
    sys.exit(main())
