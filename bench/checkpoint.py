"""Measures the training stall and latency of checkpoints.

The same model and Adam optimizer train in one process in both modes of reknit, and in plain loops
that save with `torch.distributed.checkpoint.async_save` (DCP), `torch.save` and safetensors. Each
system runs in a new process.

    stall_ms       Total extra time of the steps after a save.
    durable_ms     Time from the end of the saved step until the checkpoint is complete on disk.
    restore_s      Time to load the model from files that are not in the page cache.
    overhead_pct   Throughput lost to a checkpoint every 10 steps, for the transformer of
                   `throughput.py`, with a core left free for writing (two workers, or one on a
                   2-core machine). `overhead_by_workers` has both cases, and the CPU time that the
                   hypervisor took (`steal_pct`).

All values are medians over all saves of all rounds.
"""

from __future__ import annotations

import argparse
import itertools
import json
import math
import statistics
import sys
from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Any

import psutil

from benchlib import machine
from benchlib.job import NAME, SCRIPTS, BenchJob, workspace
from harness import waiting
from harness.sandbox import Sandbox
from harness.waiting import WaitFailed
from reknit.events import CheckpointCommitted

SYSTEMS = ("reknit", "reknit_restart", "dcp", "torch_save", "safetensors")
"""`reknit` is ring mode."""
PARTS = (*SYSTEMS, "overhead")
STALL, DURABLE, OVERHEAD = 1.0, 0.75, 3.0
"""Targets: the maximum stall and time to durability relative to DCP, and the maximum throughput
loss in percent.
"""
RESTORE = 1.8
"""The maximum duration of a restore relative to DCP. Only reknit computes checksums."""
LIMITS = (
    ("reknit", "stall_ms", STALL),
    ("reknit", "durable_ms", DURABLE),
    ("reknit_restart", "stall_ms", STALL),
    ("reknit_restart", "restore_s", RESTORE),
)
WINDOW = 10
"""Number of steps after a save that can be slowed down by it.

The remaining steps are the baseline.
"""
WITHIN = 400.0
Turn = dict[str, list[float]]


def cost(
    ended: Sequence[float], saves: Sequence[int], window: int, baseline_steps: int
) -> tuple[float, float]:
    """Return the total extra seconds of the steps after a save, and the duration of a normal step.

    The machine's speed drifts by more than the effect being measured, and some steps include
    redundant computation. Each save is therefore compared with the steps around it, using the
    median at each offset after a save.

    Args:
        ended: The end time of each step.
        saves: The step counts at which the state was saved.
        window: The number of steps after a save that it can slow down.
        baseline_steps: The number of steps between the end of the window and the next save.
    """
    took = [math.nan, *(later - earlier for earlier, later in itertools.pairwise(ended))]
    usual = {
        at: statistics.median(
            took[at - baseline_steps : at] + took[at + window : at + window + baseline_steps]
        )
        for at in saves
    }
    longer = sum(
        statistics.median(took[at + later] - usual[at] for at in saves) for later in range(window)
    )
    return longer, statistics.median(usual.values())


def train(system: str, sandbox: Sandbox, args: Sequence[str], workers: int) -> dict[str, Any]:
    """Train one system to completion.

    Returns the end time of each step and the time each save became durable.
    """
    directory = sandbox.directory
    log = directory / "printed.log"
    durable: dict[int, float] = {}
    if system.startswith("reknit"):
        flags = ["--checkpoint-every-steps", args[args.index("--every") + 1], "--keep", "2"]
        job = BenchJob(
            sandbox,
            "saving.py",
            [str(directory), *args],
            workers=workers,
            flags=flags,
            ring=system == "reknit",
        )
        job.start()
        with job.listening() as (_, event_log):
            waiting.until(
                lambda: len([*directory.glob("*.ended")]) == workers,
                "the end of the training",
                WITHIN,
                every=0.1,
            )
            durable = {
                r.event.step: r.time
                for r in event_log.received
                if isinstance(r.event, CheckpointCommitted)
            }
        job.wait(WITHIN)
    else:
        sandbox.spawn([sys.executable, SCRIPTS / "saving.py", directory, *args]).wait(WITHIN)
    try:
        timings = json.loads(next(directory.glob("*.ended")).read_text())
    except StopIteration:
        raise WaitFailed(
            f"{system} did not train: {log.read_text(errors='replace')[-2000:]}"
        ) from None
    return {"durable": durable} | timings


def turn(system: str, mb: int, saves: int) -> Turn:
    """Measure one system: train with several saves, and then restore the last checkpoint."""
    machine.wait_until_quiet(5.0)
    every = WINDOW + 4
    with workspace() as sandbox:
        directory = sandbox.directory
        args = [
            "--system",
            system,
            "--mb",
            str(mb),
            "--every",
            str(every),
            "--steps",
            str(every * (saves + 1)),
        ]
        timings = train(system, sandbox, args, 1)
        durable = {
            int(step): at
            for step, at in timings["durable"].items()
            if int(step) < every * (saves + 1)
        }
        files = sorted(
            (sandbox.home / "jobs" / NAME / "checkpoints" / NAME).glob("step-*")
        ) or sorted(directory.glob("saved-*"))
        command = [
            sys.executable,
            str(SCRIPTS / "saving.py"),
            str(directory),
            *args[:4],
            "--restore",
            str(files[-1]),
        ]
        sandbox.spawn(command).wait(WITHIN)

        def stall_ms(*steps: int) -> float:
            return 1e3 * cost(timings["ended"], steps, WINDOW, every - WINDOW)[0]

        return {
            "stall_ms": [stall_ms(*durable)],
            "single_stall_ms": [stall_ms(step) for step in durable],
            "durable_ms": [1e3 * (at - timings["ended"][step - 1]) for step, at in durable.items()],
            "restore_s": [float((directory / "restored").read_text())],
        }


def overhead(workers: int, saves: int) -> dict[str, Any]:
    """Measure the throughput that the transformer loses to a checkpoint every `WINDOW` steps.

    Raises:
        WaitFailed: If the disk is so slow that no undisturbed steps remain between checkpoints.
    """
    steps = WINDOW * (saves + 2)
    args = [
        "--system",
        "reknit",
        "--every",
        str(WINDOW),
        "--steps",
        str(steps),
        "--slots",
        str(workers),
    ]
    with workspace() as sandbox:
        stolen = psutil.cpu_times().steal
        timings = train("reknit", sandbox, args, workers)
        stolen = psutil.cpu_times().steal - stolen
    ended = timings["ended"]
    durable = {
        step: at for step, at in timings["durable"].items() if WINDOW < step <= steps - WINDOW
    }
    if 2 * sum(at < ended[step - 1 + WINDOW // 2] for step, at in durable.items()) <= saves:
        raise WaitFailed(f"most checkpoints were not on disk within {WINDOW // 2} steps")
    longer, usual = cost(ended, [*durable], WINDOW // 2, WINDOW // 2)
    return {
        "pct": round(100 * longer / (WINDOW * usual), 2),
        "step_ms": round(1e3 * usual),
        "steal_pct": round(100 * stolen / machine.cores() / (ended[-1] - ended[0]), 2),
    }


def misses(found: Mapping[str, Any]) -> list[str]:
    """Return a message for each target that the measured parts miss."""
    missed = [
        f"{name}: {found[system][name]} with {system} and {found['dcp'][name]} with DCP; the "
        f"limit is {limit} x"
        for system, name, limit in LIMITS
        if {system, "dcp"} <= found.keys() and not found[system][name] <= limit * found["dcp"][name]
    ]
    if "overhead_pct" in found and not found["overhead_pct"] <= OVERHEAD:
        missed.append(
            f"a checkpoint every {WINDOW} steps costs {found['overhead_pct']}%; the limit is "
            f"{OVERHEAD}%"
        )
    return missed


def main() -> int:
    parser = argparse.ArgumentParser(
        description=(__doc__ or "").splitlines()[0],
        epilog="The exit status is 1 if a target is missed.",
    )
    parser.add_argument("--mb", type=int, default=400, help="size of the training state in MB")
    parser.add_argument(
        "--saves",
        type=int,
        default=10,
        help="saves per run; with fewer than the default, the stall is mostly noise",
    )
    parser.add_argument(
        "--only",
        nargs="+",
        choices=PARTS,
        default=PARTS,
        help="parts to measure; the systems' targets need dcp",
    )
    parser.add_argument("--rounds", type=int, default=1)
    parser.add_argument("--json", action="store_true", help="print the results as JSON on stdout")
    args = parser.parse_args()
    systems = [system for system in SYSTEMS if system in args.only]
    measured: dict[str, Turn] = {system: defaultdict(list) for system in systems}
    for number in range(args.rounds):
        for system in systems if number % 2 == 0 else systems[::-1]:
            for name, values in turn(system, args.mb, args.saves).items():
                measured[system][name] += values
            print(f"{system}: {dict(measured[system])}", file=sys.stderr, flush=True)
    found: dict[str, Any] = {
        system: {name: round(statistics.median(values), 2) for name, values in samples.items()}
        for system, samples in measured.items()
    }
    if "overhead" in args.only:
        lost = {workers: overhead(workers, args.saves) for workers in (1, 2)}
        found |= {
            "overhead_pct": lost[2 if machine.cores() > 2 else 1]["pct"],
            "overhead_by_workers": lost,
        }
    missed = misses(found)
    print(
        json.dumps(
            found
            | {"mb": args.mb, "samples": measured, "missed": missed, "machine": machine.describe()},
            indent=2,
        )
        if args.json
        else found
    )
    for miss in missed:
        print(f"missed: {miss}", file=sys.stderr)
    return 1 if missed else 0


if __name__ == "__main__":
    sys.exit(main())
