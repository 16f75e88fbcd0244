"""Checks that scripts for training frameworks resume exactly, quickly and at little cost.

    python bench/frameworks.py --json

The scripts are in workloads/frameworks. Each line that they add for reknit ends with `# reknit`,
and the reference is the script without these lines under torchrun. Three ranks are killed three
times in mid-epoch. Some scripts are also measured for `throughput_vs_torchrun`, and for
`late_resume_extra_s`, the extra time that a resume takes near the end of an epoch of a slow
dataset. TRL and DeepSpeed need the environment of `make test-frameworks`. Exit status 1 means a
missed target.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import json
import statistics
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from benchlib import marked_scripts
from benchlib.job import workspace
from benchlib.single_node import SingleNodeJob
from benchlib.state_runs import ALLOCATOR
from benchlib.time_slicing import speeds_by_round
from harness.job import reknit_run, torchrun
from workloads.warmup import WARMUP_FILE

WORKLOADS = Path(__file__).resolve().parent / "workloads"
KILLS = (5, 11, 21)  # An epoch has eight steps.
MAX_LINES = dict.fromkeys(
    ("trainer_ddp", "trainer_fsdp", "trl_lora", "lightning_automatic", "lightning_manual"), 3
)
SCRIPTS = (*MAX_LINES, "accelerate_loop", "deepspeed_zero")
CHECKS = {
    "resume": SCRIPTS,
    "throughput": ("trainer_ddp", "lightning_automatic"),
    "late": ("trainer_ddp", "lightning_automatic", "accelerate_loop"),
}
MIN_THROUGHPUT = {"trainer_ddp": 0.92, "lightning_automatic": 0.84}
MAX_EXTRA_SECONDS = 2.0
LARGE = {"WIDTH": "512", "STEPS_PER_EPOCH": "5000", "EPOCHS": "100"}
WARMUP_SECONDS, ROUNDS, ROUND_SECONDS = 3.0, 3, 10.0
SLOW_DATA = {"STEPS_PER_EPOCH": "200", "EPOCHS": "1", "WORKERS": "2", "SAMPLE_SECONDS": "0.03"}
EARLY, LATE = 20, 190


class FrameworkJob(SingleNodeJob):
    """One launch of a script, with reknit's lines under reknit, or without them under torchrun."""

    def __init__(
        self, stack: contextlib.ExitStack, script: str, ranks: int, *, ours: bool, **variables: str
    ) -> None:
        sandbox = stack.enter_context(workspace())
        modules = (
            *WORKLOADS.glob("frameworks/*.py"),
            WORKLOADS / "paused_clock.py",
            WORKLOADS / "warmup.py",
        )
        marked_scripts.install(source(script), modules, sandbox.directory, with_reknit=ours)
        launcher = reknit_run(ranks) if ours else torchrun(ranks)
        variables["OUT"] = str(sandbox.directory)
        super().__init__(sandbox, [*launcher, "train.py"], variables)

    def steps(self) -> list[tuple[int, float]]:
        """Return the number and the end time of each step of rank 0, including repeated steps."""
        log = self.directory / "steps"
        lines = log.read_text().split("\n")[:-1] if log.exists() else []
        return [(int(step), float(at)) for step, at in map(str.split, lines)]

    def step_ends(self) -> list[float]:
        """Return the end time of each step of a job that must not have restarted."""
        self.check_running()
        if len((self.directory / "starts").read_text().split()) > 1:
            raise SystemExit(f"the ranks restarted during the measurement:\n{self.describe()}")
        return [at for _, at in self.steps()]


def source(script: str) -> Path:
    return WORKLOADS / "frameworks" / f"{script}.py"


def measure_resume(stack: contextlib.ExitStack, script: str) -> dict[str, Any]:
    expected = FrameworkJob(stack, script, 3, ours=False).results()
    job = FrameworkJob(stack, script, 3, ours=True, KILL_AT=",".join(map(str, KILLS)))
    actual = job.results()
    pairs = itertools.pairwise(step for step, _ in job.steps())
    return {
        "lines_added": marked_scripts.lines_added(source(script)),
        "kills": len(list(job.directory.glob("killed-*"))),
        "identical": len(expected) == 3 and actual == expected,
        "steps_repeated_max": max(before - after + 1 for before, after in pairs),
    }


def measure_throughput(stack: contextlib.ExitStack, script: str) -> dict[str, Any]:
    """Time-slice both jobs, and compare their speed once the standbys are ready."""
    jobs = [
        FrameworkJob(stack, script, 2, ours=ours, TIME_SLICED="1", **LARGE, **ALLOCATOR)
        for ours in (True, False)
    ]
    for job in jobs:
        (job.directory / WARMUP_FILE).touch()
    for job in jobs:
        job.wait_while_running(job.steps, "the first step")
    jobs[0].wait_for_standbys()
    ours, theirs = speeds_by_round(
        {job.sandbox: job.step_ends for job in jobs}, WARMUP_SECONDS, ROUNDS, ROUND_SECONDS
    )
    ratios = [round(one / other, 3) for one, other in zip(ours, theirs, strict=True)]
    return {"throughput_vs_torchrun": statistics.median(ratios), "throughput_rounds": ratios}


def measure_late(stack: contextlib.ExitStack, script: str) -> dict[str, Any]:
    """Compare the times from the imports to the first step, after an early and a late kill."""
    expected = FrameworkJob(stack, script, 2, ours=False, **SLOW_DATA).results()
    job = FrameworkJob(stack, script, 2, ours=True, KILL_AT=f"{EARLY},{LATE}", **SLOW_DATA)
    identical = job.results() == expected
    starts = map(float, (job.directory / "starts").read_text().split()[1:])
    (_, early), (step, late) = (
        next((step, at - start) for step, at in job.steps() if at > start) for start in starts
    )
    return {
        "late_resume_step": step,
        "late_resume_extra_s": round(late - early, 2),
        "late_resume_identical": identical,
    }


def missed_targets(row: dict[str, Any]) -> Iterator[str]:
    if "identical" in row:
        if not row["identical"] or row["kills"] != len(KILLS):
            yield f"it was killed {row['kills']} times, and identical is {row['identical']}"
        if row["lines_added"] > MAX_LINES.get(row["script"], row["lines_added"]):
            yield f"it needs {row['lines_added']} lines"
    if "throughput_rounds" in row and row["throughput_vs_torchrun"] < MIN_THROUGHPUT[row["script"]]:
        yield f"it reached {row['throughput_vs_torchrun']} of torchrun's throughput"
    if "late_resume_step" in row:
        if row["late_resume_step"] < LATE // 2 or not row["late_resume_identical"]:
            yield (
                f"it resumed at step {row['late_resume_step']}, and identical is "
                f"{row['late_resume_identical']}"
            )
        if row["late_resume_extra_s"] > MAX_EXTRA_SECONDS:
            yield f"the late resume took {row['late_resume_extra_s']} s longer than the early one"


def measure(script: str, checks: Sequence[str]) -> dict[str, Any]:
    row: dict[str, Any] = {"script": script}
    for check, function in (
        ("resume", measure_resume),
        ("throughput", measure_throughput),
        ("late", measure_late),
    ):
        if check in checks and script in CHECKS[check]:
            with contextlib.ExitStack() as stack:
                row |= function(stack, script)
            print(row, file=sys.stderr, flush=True)
    return row


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--scripts", nargs="+", choices=SCRIPTS, default=SCRIPTS)
    parser.add_argument(
        "--only", nargs="+", choices=CHECKS, default=list(CHECKS), help="the checks to run"
    )
    parser.add_argument("--json", action="store_true", help="print one JSON document")
    args = parser.parse_args()
    rows = [
        measure(script, args.only)
        for script in args.scripts
        if any(script in CHECKS[one] for one in args.only)
    ]
    print(json.dumps(rows, indent=2) if args.json else "\n".join(map(str, rows)))
    missed = [
        f"missed: {row['script']}: {message}" for row in rows for message in missed_targets(row)
    ]
    print(*missed, sep="\n", file=sys.stderr)
    return 1 if missed else 0


if __name__ == "__main__":
    sys.exit(main())
