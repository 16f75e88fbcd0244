"""Kills ranks of scripts that use `reknit.State`, and compares the result with torchrun without failures.

    python bench/state.py --json
    python bench/state.py --scripts ema fsdp

Each script runs three times with three ranks: under torchrun, under reknit with kills and a snapshot after every step,
and under reknit with the default interval. `overhead` is the share of that last run that the slowest rank spent
between two steps, which includes snapshots, digests and coordination. Exit status 1 means a missed target.
"""

from __future__ import annotations

import argparse
import collections
import itertools
import json
import os
import random
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from harness.offspring import ProcessTracker

SCRIPT = str(Path(__file__).resolve().parent / "workloads" / "state_workloads.py")
RANKS = 3
SIZES = {"ema": (400, 10), "gan": (400, 10), "contrastive": (400, 10), "fsdp": (400, 10), "distilgpt2": (10, 3)}
"""Steps and kills of each script."""
MAX_STEPS_REPEATED = 2
MAX_OVERHEAD = 0.03
MAX_DIFFERENCE_FROM_STOCK = 1e-4
MIN_SNAPSHOTS, MIN_SECONDS = 5, 8.0  # Of the overhead measurement.
TIMEOUT = 900.0
TORCHRUN = [sys.executable, "-m", "torch.distributed.run", "--standalone", f"--nproc-per-node={RANKS}"]
REKNIT = [sys.executable, "-m", "reknit.cli", "run", "--max-restarts=100", f"--nproc-per-node={RANKS}"]


class Run:
    """One launch of a training script in its own directory."""

    def __init__(self, offspring: ProcessTracker, root: Path, launcher: list[str], script: str, mode: str) -> None:
        self.directory = root / mode
        self.directory.mkdir()
        self._log = self.directory / "output.log"
        variables = {"OMP_NUM_THREADS": "1", "REKNIT_HOME": str(self.directory / "home")}
        if mode == "overhead":
            variables |= {"REKNIT_LOG_LEVEL": "debug"}
        steps = 10**9 if mode == "overhead" else SIZES[script][0]
        with self._log.open("wb") as log:
            self.process = subprocess.Popen(
                [*launcher, SCRIPT, script, mode, str(steps)],
                cwd=self.directory,
                env=offspring.environment(mode, variables),
                stdout=log,
                stderr=log,
            )

    def output(self) -> str:
        return self._log.read_text(errors="replace")

    def steps(self, rank: int) -> list[dict[str, Any]]:
        file = self.directory / f"steps-{rank}.jsonl"
        return [json.loads(line) for line in file.read_text().split("\n")[:-1]] if file.exists() else []

    def wait_until(self, condition: Callable[[], object], interval: float = 0.02) -> None:
        deadline = time.monotonic() + TIMEOUT
        while not condition():
            if self.process.poll() is not None or time.monotonic() > deadline:
                raise SystemExit(f"the run ended early or timed out:\n{self.output()[-4000:]}")
            time.sleep(interval)

    def results(self) -> list[dict[str, Any]]:
        if self.process.wait(TIMEOUT):
            raise SystemExit(f"the run failed:\n{self.output()[-4000:]}")
        return [json.loads((self.directory / f"result-{rank}.json").read_text()) for rank in range(RANKS)]


def kill_ranks(run: Run, steps: int, kills: int, rng: random.Random) -> list[tuple[int, float]]:
    """Kill random ranks at random moments. The last but one kill is in a snapshot, and the last in the restart.

    Returns the attempt and the time of each kill that was sent from here.
    """
    sent = []
    moments = sorted(rng.sample(range(2, int(0.7 * steps)), kills - 1))
    for attempt, step in enumerate(moments):
        rank = rng.randrange(RANKS)

        def recent(rank: int = rank, attempt: int = attempt, step: int = step) -> list[dict[str, Any]]:
            ours = [record for record in run.steps(rank) if record["attempt"] == attempt]
            return ours[-2:] if len(ours) >= 2 and ours[-1]["step"] >= step else []

        run.wait_until(recent)
        if step == moments[-1]:
            (run.directory / f"kill-{rng.randrange(RANKS)}-in-restore").touch()
            (run.directory / f"kill-{rank}-in-snapshot").touch()
        else:
            before, last = recent()
            time.sleep(rng.random() * (last["time"] - before["time"]))
            sent.append((attempt, time.time()))
            os.kill(last["pid"], signal.SIGKILL)
    return sent


def measure_recovery(run: Run, sent: list[tuple[int, float]]) -> dict[str, Any]:
    """Compute the recovery metrics of a finished run with kills, from the steps that its ranks logged."""
    attempts = collections.defaultdict(list)
    for rank in range(RANKS):
        for record in run.steps(rank):
            attempts[record["attempt"]].append(record)
    spans = [[record["step"] for record in attempts[attempt]] for attempt in sorted(attempts)]
    seconds = [min(record["time"] for record in attempts[attempt + 1]) - at for attempt, at in sent]
    return {
        "kills": max(attempts),
        "steps_repeated_max": max(max(before) - min(after) + 1 for before, after in itertools.pairwise(spans)),
        "recover_s": round(statistics.median(seconds), 2),
    }


def measure_overhead(run: Run) -> dict[str, Any]:
    """Measure whole snapshot intervals, from the second snapshot on. The first two allocate the memory."""

    def snapshots() -> list[int]:
        lines = [line for line in run.output().splitlines() if "snapshot taken" in line and "rank=0" in line]
        return [int(line.partition("step=")[2].split()[0]) for line in lines][1:]

    run.wait_until(snapshots, 0.5)
    time.sleep(MIN_SECONDS)
    run.wait_until(lambda: len(snapshots()) > MIN_SNAPSHOTS, 0.5)
    taken = snapshots()
    run.wait_until(lambda: len(run.steps(0)) > taken[-1] + 1, 0.5)
    run.process.terminate()
    run.process.wait(TIMEOUT)
    # The time between steps n and n + 1 is logged with step n + 1, which has the index n.
    window = [run.steps(rank)[taken[0] : taken[-1] + 1] for rank in range(RANKS)]
    between = sum(max(record["between"] for record in step) for step in list(zip(*window, strict=True))[1:])
    return {"overhead": round(between / (window[0][-1]["time"] - window[0][0]["time"]), 4), "snapshots": len(taken) - 1}


def measure(script: str, rng: random.Random) -> dict[str, Any]:
    with tempfile.TemporaryDirectory(prefix="bench-") as path, ProcessTracker() as offspring:
        expected = Run(offspring, Path(path), TORCHRUN, script, "reference").results()
        run = Run(offspring, Path(path), REKNIT, script, "kills")
        sent = kill_ranks(run, *SIZES[script], rng)
        identical = [result["digest"] for result in run.results()] == [result["digest"] for result in expected]
        return {
            "script": script,
            "identical": identical,
            **measure_recovery(run, sent),
            **measure_overhead(Run(offspring, Path(path), REKNIT, script, "overhead")),
            "difference_from_stock": max(result["difference"] for result in expected),
        }


def missed_targets(row: dict[str, Any]) -> list[str]:
    targets = {
        "identical": row["identical"],
        "kills": row["kills"] == SIZES[row["script"]][1],
        "steps_repeated_max": row["steps_repeated_max"] <= MAX_STEPS_REPEATED,
        "overhead": row["overhead"] <= MAX_OVERHEAD,
        "difference_from_stock": row["difference_from_stock"] <= MAX_DIFFERENCE_FROM_STOCK,
    }
    return [f"{row['script']}: {name} is {row[name]}" for name, met in targets.items() if not met]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--scripts", nargs="+", choices=SIZES, default=list(SIZES))
    parser.add_argument("--seed", type=int, help="seed for the choice of ranks and moments")
    parser.add_argument("--json", action="store_true", help="print one JSON document")
    args = parser.parse_args()
    rng = random.Random(args.seed)
    rows = []
    for script in args.scripts:
        rows.append(measure(script, rng))
        line = "  ".join(f"{name}={value}" for name, value in rows[-1].items())
        print(line, file=sys.stderr if args.json else sys.stdout, flush=True)
    if args.json:
        print(json.dumps(rows, indent=2))
    missed = [message for row in rows for message in missed_targets(row)]
    for message in missed:
        print(f"missed: {message}", file=sys.stderr)
    return 1 if missed else 0


if __name__ == "__main__":
    sys.exit(main())
