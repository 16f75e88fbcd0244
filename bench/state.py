"""Compares the results and the speed of scripts with `reknit.State` and under plain torchrun.

    python bench/state.py --json
    python bench/state.py --only resume --scripts ema fsdp
    python bench/state.py --only throughput --scripts mlp

`resume` kills ranks of a job with three ranks and a snapshot after every step. `throughput` uses
two ranks and the default settings; see benchlib/state_runs.py. `overhead` is the share of the time
that the ranks spend between two steps at the default interval, which includes snapshots, digests
and coordination. The steps of the script `idle` leave the CPU idle, and `stable` has its results
with the estimate of a day without failures. Exit status 1 means a missed target.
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
import sys
import time
from typing import Any

from benchlib.job import workspace
from benchlib.state_runs import ENDLESS, Run, blocked_share, measure_throughput
from harness.job import reknit_run, torchrun

RANKS = 3
SIZES = {
    "ema": (400, 10),
    "gan": (400, 10),
    "contrastive": (400, 10),
    "fsdp": (400, 10),
    "distilgpt2": (10, 3),
}
"""Steps and kills of each script that is resumed."""
THROUGHPUT_SCRIPTS = ("mlp", "idle", "distilgpt2")
"""The overhead of these scripts is measured together with their throughput."""
MAX_STEPS_REPEATED = 2
MAX_OVERHEAD = 0.03
MAX_MLP_OVERHEAD = 0.035  # The hooks take 1% of its short steps.
MIN_THROUGHPUT = {"mlp": 0.87, "idle": 0.95, "distilgpt2": 0.90}
MIN_STABLE_THROUGHPUT = 0.99
MAX_NOISE = 0.01
"""The most that the noise may excuse, so that a busy machine cannot make every result pass."""
MIN_SNAPSHOTS, MIN_SECONDS = 5, 8.0  # Of a separate overhead measurement.


def kill_ranks(run: Run, steps: int, kills: int, rng: random.Random) -> list[tuple[int, float]]:
    """Kill random ranks at random moments.

    The last but one kill is in a snapshot, and the last in the restart.

    Returns the attempt and the time of each kill that was sent from here.
    """
    sent = []
    moments = sorted(rng.sample(range(2, int(0.7 * steps)), kills - 1))
    for attempt, step in enumerate(moments):
        rank = rng.randrange(RANKS)

        def recent(
            rank: int = rank, attempt: int = attempt, step: int = step
        ) -> list[dict[str, Any]]:
            ours = [record for record in run.steps(rank) if record["attempt"] == attempt]
            return ours[-2:] if len(ours) >= 2 and ours[-1]["step"] >= step else []

        run.wait_for(recent, f"step {step}", every=0.02)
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
    """Compute the recovery metrics of a finished run from the steps that its ranks logged."""
    attempts = collections.defaultdict(list)
    for rank in range(RANKS):
        for record in run.steps(rank):
            attempts[record["attempt"]].append(record)
    spans = [[record["step"] for record in attempts[attempt]] for attempt in sorted(attempts)]
    seconds = [min(record["time"] for record in attempts[attempt + 1]) - at for attempt, at in sent]
    return {
        "kills": max(attempts),
        "steps_repeated_max": max(
            max(before) - min(after) + 1 for before, after in itertools.pairwise(spans)
        ),
        "recover_s": round(statistics.median(seconds), 2),
    }


def measure_overhead(script: str) -> dict[str, Any]:
    """Measure whole snapshot intervals after the warmup."""
    with workspace() as sandbox:
        run = Run(sandbox, reknit_run, RANKS, script, "overhead", ENDLESS)
        first = run.warm_up()

        def later_snapshots() -> list[int]:
            return [index for index in run.snapshots() if index > first]

        time.sleep(MIN_SECONDS)
        run.wait_for(lambda: len(later_snapshots()) >= MIN_SNAPSHOTS, "the snapshots", every=0.5)
        taken = later_snapshots()
        return {"overhead": blocked_share(run, first, taken[-1]), "snapshots": len(taken)}


def measure_resume(script: str, rng: random.Random) -> dict[str, Any]:
    steps, kills = SIZES[script]
    with workspace() as sandbox:
        expected = Run(sandbox, torchrun, RANKS, script, "reference", steps).results()
    with workspace() as sandbox:
        run = Run(sandbox, reknit_run, RANKS, script, "kills", steps, flags=["--max-restarts=100"])
        sent = kill_ranks(run, steps, kills, rng)
        return {"identical": run.results() == expected, **measure_recovery(run, sent)}


def measure(script: str, only: str | None, rng: random.Random) -> dict[str, Any]:
    found: dict[str, Any] = {}
    if script in SIZES and only != "throughput":
        found |= measure_resume(script, rng)
        if script not in THROUGHPUT_SCRIPTS:
            found |= measure_overhead(script)
    if script in THROUGHPUT_SCRIPTS and only != "resume":
        found |= measure_throughput(script)
    return found


def is_stable_job_fast(result: dict[str, Any]) -> bool:
    noise = min(abs(result["torchrun_vs_torchrun"] - 1), MAX_NOISE)
    return result["throughput_vs_torchrun"] >= MIN_STABLE_THROUGHPUT - noise


def missed_targets(row: dict[str, Any]) -> list[str]:
    max_overhead = MAX_MLP_OVERHEAD if row["script"] == "mlp" else MAX_OVERHEAD
    targets = {
        "identical": bool,
        "kills": lambda kills: kills == SIZES[row["script"]][1],
        "steps_repeated_max": lambda steps: steps <= MAX_STEPS_REPEATED,
        "overhead": lambda share: share <= max_overhead,
        "throughput_vs_torchrun": lambda ratio: ratio >= MIN_THROUGHPUT[row["script"]],
        "stable": is_stable_job_fast,
    }
    missed = [name for name, is_met in targets.items() if name in row and not is_met(row[name])]
    return [f"{row['script']}: {name} is {row[name]}" for name in missed]


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    scripts = list(dict.fromkeys([*THROUGHPUT_SCRIPTS, *SIZES]))
    parser.add_argument("--scripts", nargs="+", choices=scripts, default=scripts)
    parser.add_argument(
        "--only", choices=("resume", "throughput"), help="run only one of the two parts"
    )
    parser.add_argument("--seed", type=int, help="seed for the choice of ranks and moments")
    parser.add_argument("--json", action="store_true", help="print one JSON document")
    args = parser.parse_args()
    rng = random.Random(args.seed)
    rows = []
    for script in args.scripts:
        if not (found := measure(script, args.only, rng)):
            continue
        rows.append({"script": script, **found})
        line = "  ".join(f"{name}={value}" for name, value in rows[-1].items())
        print(line, file=sys.stderr if args.json else sys.stdout, flush=True)
    if not rows:
        parser.error(f"none of these scripts has the part {args.only}")
    if args.json:
        print(json.dumps(rows, indent=2))
    missed = [message for row in rows for message in missed_targets(row)]
    for message in missed:
        print(f"missed: {message}", file=sys.stderr)
    return 1 if missed else 0


if __name__ == "__main__":
    sys.exit(main())
