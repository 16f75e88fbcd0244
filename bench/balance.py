"""Measures load balancing across three workers, one of which is three times slower: `python bench/balance.py --json`.

Cgroups limit two workers to one core each and the third to a third of a core, which requires root.
On a machine with fewer than four cores, all limits shrink proportionally so that the workers do not
compete: on two cores they are 0.5, 0.5 and 0.17. The model is a CNN with 0.55 M parameters, trained
on 96 samples per step. Each round has four runs:

1. reknit with a new job. It splits the micro-batches evenly, measures the workers' speeds, and
   rebalances.
2. reknit with the same job again. It must start with the split that the first run ended with.
3. DDP over gloo under torchrun, with a third of the batch on each worker.
4. reknit with three slow workers. It keeps the even split, whose pace the slowest worker sets in
   any case.

The results are:

    ratio_vs_even   Throughput of the first run after rebalancing, divided by that of the fourth run.
    ratio_vs_ddp    Throughput of the second run divided by that of DDP.
    hash_equal      Whether the first two runs end with bitwise identical weights on all workers.
    remembered      Whether the second run started with the final split of the first run.

With `--simulated`, the model is an MLP and the workers sleep 5 ms per sample (15 ms on the slow
one), as if waiting for an accelerator. That needs neither root nor an idle machine, but it hides
the CPU cost of reknit's own processes.

Ratios are medians over the rounds. DDP's ranks run in the same cgroups as reknit's workers.
reknit's services and agent, and torchrun, are not limited.
"""

from __future__ import annotations

import argparse
import itertools
import json
import statistics
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from harness import machine
from harness.job import SCRIPTS, Job, NotInTime, wait_for
from harness.offspring import ProcessTracker
from harness.processor_shares import NoControlGroups, cpu_limits
from harness.steplog import Reader, StepRecord

BAR = 1.4
"""Minimum required speedup over both the even split and DDP."""
SHARES = tuple(share * min(1.0, machine.cores() / 4) for share in (1, 1, 1 / 3))
"""CPU limit of each worker, in cores.

The slow worker is last, so an even split never gives it an extra slot.
"""
WITHIN = 240.0
WARM = 4
"""Number of warmup steps that are ignored after each change of the split."""
EVEN = 4
"""Micro-batches per worker when twelve are split evenly."""
SIMULATED_SAMPLE_SECONDS = 0.005
"""Seconds per sample when computation is simulated."""
UNCHECKED = 3
"""The first step without redundant computation, in which each worker computes only its assigned
micro-batches.
"""
IDLE_TIMEOUT = 20.0
"""Maximum seconds that a run waits for an idle machine."""


def turn(
    offspring: ProcessTracker, home: Path, name: str, groups: Sequence[Path], steps: int
) -> Path:
    """Train one system for `steps` steps, and return the directory with the workers' step logs.

    Raises:
        NotInTime: If the run fails or does not finish in time.
    """
    machine.wait_until_quiet(IDLE_TIMEOUT)
    directory = home.parent / name
    directory.mkdir()
    how = (
        ["--groups", ",".join(map(str, groups))]
        if groups
        else ["--elsewhere", str(SIMULATED_SAMPLE_SECONDS), "--model", "mlp"]
    )
    args = [str(directory), *how, "--steps", str(steps)]
    if name == "even":
        args.append("--all-slow")
    if name == "ddp":
        command = [
            sys.executable,
            "-m",
            "torch.distributed.run",
            "--standalone",
            "--nproc-per-node",
            str(len(SHARES)),
        ]
        command += [str(SCRIPTS / "steps_uneven.py"), *args, "--ddp"]
        env = {"OMP_NUM_THREADS": "1"}
        process = offspring.start(
            command, tag="ddp", log=home / "printed.log", env=env, cwd=directory
        )
        wait_for("the end of DDP", lambda: process.poll() is not None, WITHIN, every=0.1)
        code = process.returncode
    else:
        # The slow worker also starts slowly, so the other workers must wait for it.
        job = Job(
            offspring,
            home,
            "steps_uneven.py",
            args,
            workers=len(SHARES),
            flags=["--last-call", str(WITHIN)],
        )
        job.start()
        code = job.wait(WITHIN)
    if code:
        raise NotInTime(f"{name} exited with status {code}")
    print(
        f"{name}: (slots, steps per second) {stretches(slow_worker_steps(directory))}",
        file=sys.stderr,
        flush=True,
    )
    return directory


def stretches(done: Sequence[StepRecord]) -> list[tuple[int, float]]:
    """Return `(slots, steps per second)` for each sequence of steps in which a worker had the same number of slots.

    Warmup steps and very short sequences are ignored. So are isolated steps with a different count,
    which come from redundant computation.
    """
    ordered = sorted(done, key=lambda record: record.step)
    counts = [record.slots for record in ordered]
    usual = [statistics.median_low(counts[max(0, i - 2) : i + 3]) for i in range(len(counts))]
    found = []
    for slots, steps in itertools.groupby(
        zip(usual, ordered, strict=True), key=lambda pair: pair[0]
    ):
        times = [record.time for _, record in steps][WARM:]
        if len(times) > WARM:
            found.append((slots, (len(times) - 1) / (times[-1] - times[0])))
    return found


def slow_worker_steps(directory: Path) -> list[StepRecord]:
    """Return the step records of the worker with the lowest CPU limit."""
    return [
        record
        for record in Reader(directory).look()
        if record.worker.endswith(f"-{len(SHARES) - 1}")
    ]


def run_round(steps: int, *, simulated: bool) -> dict[str, Any]:
    """Run one round of the benchmark, and return its results.

    Raises:
        NoControlGroups: If cgroups cannot be created.
        NotInTime: If a run does not finish, or the micro-batches were not rebalanced.
    """
    with (
        tempfile.TemporaryDirectory(prefix="bench-", ignore_cleanup_errors=True) as path,
        cpu_limits(() if simulated else (*SHARES, SHARES[-1], SHARES[-1])) as groups,
        ProcessTracker() as offspring,
    ):
        home = Path(path) / "home"
        home.mkdir()
        try:
            directories = {
                name: turn(offspring, home, name, groups[:3], steps) for name in ("first", "again")
            }
            directories["ddp"] = turn(offspring, home, "ddp", groups[:3], steps // 3)
            (home := Path(path) / "another-home").mkdir()  # It has no remembered speeds.
            directories["even"] = turn(offspring, home, "even", groups[2:], steps // 3)
        except NotInTime:
            print((home / "printed.log").read_text(errors="replace")[-3000:], file=sys.stderr)
            raise
        steps_of = {name: slow_worker_steps(directory) for name, directory in directories.items()}
        first, again, ddp, even = map(stretches, steps_of.values())
        initial_slots = next(
            record.slots for record in steps_of["again"] if record.step == UNCHECKED
        )
        if not (first and again and ddp and even) or first[-1][0] == EVEN or even[0][0] != EVEN:
            raise NotInTime(
                f"only the uneven workers must be rebalanced: {first}, {again}, {ddp}, {even}"
            )
        hashes = [
            file.read_text()
            for name in ("first", "again")
            for file in directories[name].glob("*.final")
        ]
        return {
            "ratio_vs_even": first[-1][1] / even[0][1],
            "ratio_vs_ddp": again[-1][1] / ddp[-1][1],
            "hash_equal": len(hashes) == 2 * len(SHARES) and len(set(hashes)) == 1,
            "remembered": initial_slots == first[-1][0],
            "steps_per_s": {
                "even": even[0][1],
                "balanced": first[-1][1],
                "again": again[-1][1],
                "ddp": ddp[-1][1],
            },
        }


def document(rounds: Sequence[dict[str, Any]]) -> dict[str, Any]:
    """Combine the results of all rounds into the JSON report."""
    ratios = {
        name: round(statistics.median(record[name] for record in rounds), 3)
        for name in ("ratio_vs_even", "ratio_vs_ddp")
    }
    same = {name: all(record[name] for record in rounds) for name in ("hash_equal", "remembered")}
    return ratios | same | {"shares": SHARES, "rounds": list(rounds), "machine": machine.describe()}


def misses(found: dict[str, Any]) -> list[str]:
    """Return a message for each target that the results miss."""
    low = [
        f"{name} is {found[name]}, below the target of {BAR}"
        for name in ("ratio_vs_even", "ratio_vs_ddp")
        if not found[name] >= BAR
    ]
    return low + [f"{name} is false" for name in ("hash_equal", "remembered") if not found[name]]


def main() -> int:
    parser = argparse.ArgumentParser(
        description=(__doc__ or "").splitlines()[0],
        epilog=f"The exit status is 1 if a ratio is below {BAR:g} or the final weights differ.",
    )
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument(
        "--steps",
        type=int,
        default=90,
        help="training steps in the first two runs; the others have a third",
    )
    parser.add_argument(
        "--simulated",
        action="store_true",
        help="simulate computation by sleeping, which does not require cgroups",
    )
    parser.add_argument("--json", action="store_true", help="print the results as JSON on stdout")
    args = parser.parse_args()
    try:
        found = document(
            [run_round(args.steps, simulated=args.simulated) for _ in range(args.rounds)]
        )
    except (NoControlGroups, NotInTime) as error:
        print(f"nothing was measured: {error}", file=sys.stderr)
        return 1
    print(
        json.dumps(found, indent=2)
        if args.json
        else {name: found[name] for name in list(found)[:4]}
    )
    for miss in misses(found):
        print(f"missed: {miss}", file=sys.stderr)
    return 1 if misses(found) else 0


if __name__ == "__main__":
    sys.exit(main())
