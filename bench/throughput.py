"""Compares throughput with PyTorch DDP over gloo.

There are three models: an MLP with 1.0 M parameters, a compute-heavy CNN with 0.55 M, and a
transformer with 25 M. Both systems use the same dataset, micro-batches and global batch, and one
thread per worker. DDP runs as a static process group and uses `no_sync` for gradient accumulation.
reknit's agent tunes glibc's allocator, which also helps DDP, so DDP gets the same settings. With
`--tcp`, reknit's workers use no shared memory, as if they were on different hosts.

The systems alternate, each time in new processes and excluding warmup. Each run waits for an idle
machine and records the CPU use of other processes. A ratio is the median over the undisturbed
rounds, or over all rounds if fewer than two were undisturbed.

The warmup excludes the preparation of reknit's standby processes, and most redundant computations
of the first steps. The transformer's steps are so long that its measurement includes some of them,
such as those of steps 32 and 64.

    ratio_vs_ddp    For each worker count, reknit's samples per second divided by DDP's, with one
                    micro-batch per worker. This is the lowest ratio over all measured models.
    models          The ratios and detailed measurements of each model.
"""

from __future__ import annotations

import argparse
import json
import statistics
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benchlib import machine
from benchlib.job import SCRIPTS, BenchJob, workspace
from harness import waiting
from harness.waiting import WaitFailed

MIN_RATIO = {"mlp": 1.1, "conv": 0.9, "transformer": 0.9}
MIN_RATIO_OVER_TCP = MIN_RATIO | {"mlp": 0.9}
"""Minimum required throughput relative to DDP, with one micro-batch per worker."""
SECONDS = {"mlp": 5.0, "conv": 5.0, "transformer": 20.0}
"""Seconds measured per run, chosen so that each model completes enough steps."""
WARM = 10.0
START = 120.0
IDLE_TIMEOUT = 20.0
"""Maximum seconds that a run waits for an idle machine."""
ALLOCATOR = {
    "MALLOC_MMAP_THRESHOLD_": str(32 << 20),
    "MALLOC_TRIM_THRESHOLD_": str(4 << 30),
    "GLIBC_TUNABLES": "glibc.malloc.hugetlb=1",
}
"""The glibc allocator settings that reknit applies to its workers."""
SYSTEMS = ("reknit", "ddp")
Metered = dict[str, float]


@dataclass(frozen=True)
class Setting:
    """One configuration of the throughput benchmark.

    Attributes:
        slots: Micro-batches per step. The global batch size does not depend on it.
        warm, seconds: The duration of the warmup and of the measurement in each run.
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
        return [
            f"--model={self.model}",
            f"--slots={self.slots}",
            f"--warm={self.warm}",
            f"--seconds={self.seconds}",
        ]


def turn(system: str, setting: Setting) -> Metered:
    """Train with one system, and return the mean of its workers' measurements.

    Raises:
        WaitFailed: If the workers do not finish the measurement in time.
    """
    machine.wait_until_quiet(IDLE_TIMEOUT)
    with workspace() as sandbox:
        directory = sandbox.directory
        log = directory / "printed.log"
        args = [str(directory), *setting.args]
        if system == "reknit":
            flags = ["--no-shared-memory"] if setting.tcp else []
            BenchJob(sandbox, "speed_reknit.py", args, workers=setting.workers, flags=flags).start()
        else:
            command = [
                sys.executable,
                str(SCRIPTS / "speed_ddp.py"),
                *args,
                "--workers",
                str(setting.workers),
            ]
            env = {"OMP_NUM_THREADS": "1"} | ALLOCATOR
            sandbox.spawn(command, variables=env)

        def result_files(suffix: str) -> list[Path] | None:
            found = list(directory.glob(f"*.{suffix}"))
            return found if len(found) == setting.workers else None

        try:
            waiting.until(
                lambda: result_files("began"), "the warm-up", START + setting.warm, every=0.1
            )
            before = machine.Busy.now(sandbox)
            files = waiting.until(
                lambda: result_files("metered"),
                "the measurement",
                START + setting.seconds,
                every=0.1,
            )
            others = machine.Busy.now(sandbox).others_since(before)
        except WaitFailed:
            print(log.read_text(errors="replace")[-2000:], file=sys.stderr)
            raise
        metered = [json.loads(file.read_text()) for file in files]
    return {name: statistics.mean(entry[name] for entry in metered) for name in metered[0]} | {
        "others": others
    }


def rounds(setting: Setting, count: int) -> Iterator[dict[str, Metered]]:
    """Yield rounds in which each system is measured once, in alternating order."""
    for number in range(count):
        yield {
            system: turn(system, setting)
            for system in (SYSTEMS if number % 2 == 0 else SYSTEMS[::-1])
        }


def compare(measured: list[dict[str, Metered]]) -> dict[str, Any]:
    """Return the ratios and each system's measurements, as medians over the undisturbed rounds."""
    quiet = [
        entry
        for entry in measured
        if max(turn["others"] for turn in entry.values()) < machine.QUIET
    ]
    counted = quiet if len(quiet) >= 2 else measured

    def ratio(name: str) -> float:
        return round(
            statistics.median(entry["reknit"][name] / entry["ddp"][name] for entry in counted), 3
        )

    medians = {
        system: {
            name: round(statistics.median(entry[system][name] for entry in counted), 2)
            for name in counted[0][system]
        }
        for system in SYSTEMS
    }
    return {
        "ratio": ratio("samples_per_s"),
        "ratio_of_median_steps": round(1 / ratio("step_ms_median"), 3),
        "ratio_of_cpu": ratio("cpu_ms_a_step"),
        **medians,
        "quiet_rounds": len(quiet),
        "rounds": [
            {
                system: [round(turn["samples_per_s"], 1), round(turn["others"], 2)]
                for system, turn in entry.items()
            }
            for entry in measured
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
    found: dict[str, Any] = {"seconds_a_turn": seconds, "warmup_seconds": warm}
    for factor in (1, 2) if twice else (1,):
        name = "slots_are_workers" if factor == 1 else "slots_are_twice_workers"
        found[name] = {}
        for number in workers:
            setting = Setting(model, number, factor * number, warm, seconds, tcp)
            found[name][str(number)] = compared = compare(list(rounds(setting, count)))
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
    parser.add_argument("--warm", type=float, default=WARM, help="seconds of warmup in each run")
    parser.add_argument(
        "--seconds", type=float, help="seconds measured in each run (default: depends on the model)"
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
