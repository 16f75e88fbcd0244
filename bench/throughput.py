"""Compares throughput with PyTorch DDP over gloo.

There are three models: an MLP with 1.0 M parameters, a compute-heavy CNN with 0.55 M, and a
transformer with 25 M. Both systems use the same dataset, micro-batches and global batch, and one
thread per worker. DDP runs as a static process group and uses `no_sync` for gradient accumulation.
reknit's agent tunes glibc's allocator, which also helps DDP, so DDP gets the same settings. With
`--tcp`, reknit's workers use no shared memory, as if they were on different hosts.

Both systems start once. When reknit's standbys are ready, the systems take turns of half a second
(benchlib/time_slicing.py). A ratio is the median over the rounds. Beside the samples per second,
`rounds` has the share of the CPU time that other processes used during the whole measurement.

The warmup excludes most redundant computations of the first steps. The transformer's steps are so
long that its measurement includes some of them, such as that of step 32.

    ratio_vs_ddp    For each worker count, reknit's samples per second divided by DDP's, with one
                    micro-batch per worker. This is the lowest ratio over all measured models.
    models          The ratios and detailed measurements of each model.
"""

from __future__ import annotations

import argparse
import functools
import json
import statistics
import sys
from dataclasses import dataclass
from typing import Any

from benchlib import machine, standbys
from benchlib.job import SCRIPTS, BenchJob, workspace
from benchlib.time_slicing import create_clock, speeds_by_round
from harness import waiting
from harness.sandbox import Sandbox
from harness.step_log import StepLog
from harness.waiting import WaitFailed
from workloads.warmup import WARMUP_FILE

MIN_RATIO = {"mlp": 0.87, "conv": 0.87, "transformer": 0.87}
MIN_RATIO_OVER_TCP = {"mlp": 0.78, "conv": 0.85, "transformer": 0.74}
"""Minimum required throughput relative to DDP, with one micro-batch per worker."""
SECONDS = {"mlp": 5.0, "conv": 5.0, "transformer": 12.0}
"""Seconds measured per round, chosen so that each model completes enough steps."""
WARM = 4.0
START = 120.0
ALLOCATOR = {
    "MALLOC_MMAP_THRESHOLD_": str(32 << 20),
    "MALLOC_TRIM_THRESHOLD_": str(4 << 30),
    "GLIBC_TUNABLES": "glibc.malloc.hugetlb=1",
}
"""The glibc allocator settings that reknit applies to its workers."""


@dataclass(frozen=True)
class Setting:
    """One configuration of the throughput benchmark.

    Attributes:
        slots: Micro-batches per step. The global batch size does not depend on it.
        warm, seconds: The duration of the warmup and of each round, for each system.
    """

    model: str
    workers: int
    slots: int
    warm: float
    seconds: float
    tcp: bool = False

    @property
    def args(self) -> list[str]:
        """The command-line arguments for the training scripts."""
        return [f"--model={self.model}", f"--slots={self.slots}"]


def start(ring: Sandbox, ddp: Sandbox, setting: Setting) -> None:
    """Start both systems, and wait until they train and reknit's standbys are ready."""
    for sandbox in (ring, ddp):
        create_clock(sandbox)
        (sandbox.directory / WARMUP_FILE).touch()
    flags = ["--no-shared-memory"] if setting.tcp else []
    args = [str(ring.directory), *setting.args]
    job = BenchJob(ring, "speed_reknit.py", args, workers=setting.workers, flags=flags)
    job.start()
    args = [str(ddp.directory), *setting.args, f"--workers={setting.workers}"]
    variables = {"OMP_NUM_THREADS": "1"} | ALLOCATOR
    ddp.spawn([sys.executable, SCRIPTS / "speed_ddp.py", *args], variables=variables)
    for sandbox in (ring, ddp):
        try:
            waiting.until(StepLog(sandbox.directory).read, "the first step", START, every=0.2)
        except WaitFailed:
            print(output_of(sandbox), file=sys.stderr)
            raise
    standbys.wait_until_ready(job)


def output_of(sandbox: Sandbox) -> str:
    return (sandbox.directory / "printed.log").read_text(errors="replace")[-2000:]


def step_ends(sandbox: Sandbox) -> list[float]:
    """Return the end time of each step of one worker."""
    steps = StepLog(sandbox.directory).read()
    if len({step.generation for step in steps}) > 1:
        raise SystemExit(f"the membership changed during the measurement:\n{output_of(sandbox)}")
    return [step.time for step in steps if step.pid == steps[0].pid]


def compare(setting: Setting, rounds: int) -> dict[str, Any]:
    """Return the median ratio, and the samples per second of both systems in each round."""
    from workloads.models import WORKLOADS

    with workspace() as ring, workspace() as ddp:
        start(ring, ddp, setting)
        before = machine.Busy.now(ring, ddp)
        jobs = {sandbox: functools.partial(step_ends, sandbox) for sandbox in (ring, ddp)}
        speeds = speeds_by_round(jobs, setting.warm, rounds, setting.seconds)
        others = round(machine.Busy.now(ring, ddp).others_since(before), 2)
    batch = WORKLOADS[setting.model].batch
    pairs = list(zip(*speeds, strict=True))
    return {
        "ratio": round(statistics.median(ours / theirs for ours, theirs in pairs), 3),
        "rounds": [
            {"reknit": [round(batch * ours, 2), others], "ddp": [round(batch * theirs, 2), others]}
            for ours, theirs in pairs
        ],
    }


def measured_model(
    workers: list[int],
    model: str,
    *,
    count: int,
    warm: float,
    seconds: float,
    twice: bool,
    tcp: bool,
) -> dict[str, Any]:
    """Measure one model at each worker count, and return its part of the JSON report."""
    found: dict[str, Any] = {"seconds_per_round": seconds, "warmup_seconds": warm}
    for factor in (1, 2) if twice else (1,):
        name = "slots_are_workers" if factor == 1 else "slots_are_twice_workers"
        found[name] = {}
        for number in workers:
            setting = Setting(model, number, factor * number, warm, seconds, tcp)
            found[name][str(number)] = compared = compare(setting, count)
            print(
                f"{model}, {number} workers, {setting.slots} slots: {compared}",
                file=sys.stderr,
                flush=True,
            )
    found["ratio_vs_ddp"] = {
        number: entry["ratio"] for number, entry in found["slots_are_workers"].items()
    }
    return found


def measured(
    workers: list[int],
    models: list[str],
    *,
    count: int = 3,
    warm: float = WARM,
    seconds: float | None = None,
    twice: bool = True,
    tcp: bool = False,
) -> dict[str, Any]:
    """Measure all models and return the JSON report."""
    here = machine.describe()
    found = {
        model: measured_model(
            workers,
            model,
            count=count,
            warm=warm,
            seconds=seconds or SECONDS[model],
            twice=twice,
            tcp=tcp,
        )
        for model in models
    }
    return {
        "ratio_vs_ddp": lowest(found),
        "models": found,
        "machine": here,
        "load_1m_at_end": machine.load(),
    }


def lowest(models: dict[str, Any]) -> dict[str, float]:
    """Return the lowest ratio over the models for each number of workers."""
    ratios = [entry["ratio_vs_ddp"] for entry in models.values()]
    return (
        {number: min(ratio[number] for ratio in ratios) for number in ratios[0]} if ratios else {}
    )


def misses(found: dict[str, Any], *, tcp: bool = False) -> list[str]:
    """Return a message for each throughput ratio that is below the target."""
    if not found["models"]:
        return ["nothing was measured"]
    targets = MIN_RATIO_OVER_TCP if tcp else MIN_RATIO
    return [
        f"{model}: {ratio} x DDP with {number} workers, below the target of {targets[model]}"
        for model, entry in found["models"].items()
        for number, ratio in entry["ratio_vs_ddp"].items()
        if not ratio >= targets[model]
    ]


def main() -> int:
    parser = argparse.ArgumentParser(
        description=(__doc__ or "").splitlines()[0],
        epilog=(
            "The exit status is 1 if a ratio with one micro-batch per worker is below its "
            f"target: {MIN_RATIO}, or with --tcp {MIN_RATIO_OVER_TCP}."
        ),
    )
    parser.add_argument("--workers", default="2,4", help="comma-separated worker counts")
    parser.add_argument("--model", choices=("all", *SECONDS), default="all")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--warm", type=float, default=WARM, help="seconds of warmup per system")
    parser.add_argument(
        "--seconds", type=float, help="seconds per system and round (default: depends on the model)"
    )
    parser.add_argument("--tcp", action="store_true", help="do not let reknit use shared memory")
    parser.add_argument(
        "--once", action="store_true", help="measure only with one micro-batch per worker"
    )
    parser.add_argument(
        "--quick",
        action="store_true",
        help="measure only the MLP, with two workers and one micro-batch per worker",
    )
    parser.add_argument("--json", action="store_true", help="print the results as JSON on stdout")
    args = parser.parse_args()
    models = [*SECONDS] if args.model == "all" else [args.model]
    numbers = [int(number) for number in args.workers.split(",")]
    if args.quick:
        models, numbers = ["mlp"], [2]
    twice = not (args.once or args.quick)
    found = measured(
        numbers,
        models,
        count=args.rounds,
        warm=args.warm,
        seconds=args.seconds,
        twice=twice,
        tcp=args.tcp,
    )
    print(json.dumps(found, indent=2) if args.json else found["ratio_vs_ddp"])
    for miss in misses(found, tcp=args.tcp):
        print(f"missed: {miss}", file=sys.stderr)
    return 1 if misses(found, tcp=args.tcp) else 0


if __name__ == "__main__":
    sys.exit(main())
