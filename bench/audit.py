"""Measures the detection of silent data corruption, and its overhead: `python bench/audit.py --json`.

Three workers train, and one of them has a fault: a flipped bit in a matrix product of its first
layer from step 0, the same fault from a later step, or two swapped data files. The faulty worker
must be identified and evicted within 200 steps, and the run must continue without it.

A run without faults then measures the overhead of redundant computation, in which every worker
periodically computes one extra micro-batch. The overhead is the median extra time of such a step as
a fraction of the total time. It is measured with one micro-batch per worker (the worst case) and
with four.

    found    For each fault: the worker that was identified, by which check, and after how many steps.
    cost     For each number of micro-batches per worker: the fraction of the training time.

The exit status is 1 if the wrong worker is identified, none is identified in time, or the overhead
exceeds 1%.
"""

from __future__ import annotations

import argparse
import json
import statistics
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch
from harness import machine
from harness.job import Job, NotInTime, wait_for
from harness.offspring import ProcessTracker

from reknit.events import WorkerDiverged, WorkerRefused
from reknit.worker.ring.collective.redundant_computation import INTERVAL, is_audit_due

WITHIN = 200
"""Number of steps within which the faulty worker must be identified."""
MAX_OVERHEAD = 0.01
"""Maximum fraction of the training time that redundant computation may take."""
FILES = 600
FAULTY = "n0-1"
LATE = INTERVAL + 30
FAULTS: dict[str, tuple[str, ...]] = {
    "wrong product": ("--fault=product",),
    "wrong product later": ("--fault=product", f"--from-step={LATE}"),
    "swapped files": ("--fault=files", f"--files={FILES}"),
}
TIMEOUT = 150.0


def write_samples(directory: Path) -> None:
    """Create a dataset directory with one file per sample."""
    directory.mkdir()
    generator_ = torch.Generator().manual_seed(3)
    for number in range(FILES):
        sample = torch.randn(256, generator=generator_), torch.randint(10, (), generator=generator_)
        torch.save(sample, directory / f"{number:05}.pt")


def find(fault: str) -> dict[str, Any]:
    """Train with one faulty worker, and report which worker the job identified and when.

    Raises:
        NotInTime: If no worker is identified before the timeout.
    """
    fault_step = LATE if "later" in fault else 0
    with (
        tempfile.TemporaryDirectory(prefix="bench-", ignore_cleanup_errors=True) as path,
        ProcessTracker() as offspring,
    ):
        directory = Path(path)
        write_samples(directory / "samples")
        args = [str(directory), *FAULTS[fault], f"--steps={fault_step + WITHIN + INTERVAL}"]
        job = Job(offspring, directory, "audited.py", args, workers=3)
        job.start()
        with job.listening() as (_, log):
            wait_for("the rejection of a worker", lambda: log.of(WorkerRefused), TIMEOUT)
            code = job.wait(TIMEOUT)
            refused, diverged = log.of(WorkerRefused), log.of(WorkerDiverged)
    steps = diverged[0].step - fault_step if diverged else 0  # 0 if it was rejected at admission.
    return {
        "named": sorted({event.worker for event in refused}),
        "by": diverged[0].what if diverged else "terms",
        "steps": steps,
        "exit_code": code,
        "reason": refused[0].reason,
        "ok": {event.worker for event in refused} == {FAULTY} and steps <= WITHIN and code == 0,
    }


def cost(workers: int, slots: int, audits: int) -> dict[str, Any]:
    """Train without a fault, and return the fraction of the time spent on redundant computation."""
    machine.wait_until_quiet(20.0)
    with (
        tempfile.TemporaryDirectory(prefix="bench-", ignore_cleanup_errors=True) as path,
        ProcessTracker() as offspring,
    ):
        directory = Path(path)
        args = [str(directory), f"--slots={workers * slots}", f"--steps={audits * INTERVAL + 20}"]
        job = Job(offspring, directory, "audited.py", args, workers=workers)
        job.start()
        job.wait(TIMEOUT)
        took = json.loads((directory / "took.json").read_text())
    return share(took)


def share(took: Sequence[float]) -> dict[str, Any]:
    """Compute the overhead of redundant computation from the durations of all steps, in seconds."""
    # The additional early checks are negligible in a long run.
    audited = range(INTERVAL, len(took), INTERVAL)
    plain = statistics.median(
        seconds for step, seconds in enumerate(took) if step > 10 and not is_audit_due(step)
    )
    more = statistics.median(
        took[step] - statistics.median(took[step - 10 : step] + took[step + 1 : step + 11])
        for step in audited
    )
    return {
        "share": round(max(0.0, more) / (INTERVAL * plain), 5),
        "step_ms": round(1000 * plain, 3),
        "audit_ms": round(1000 * more, 3),
        "audits": len(audited),
    }


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--json", action="store_true", help="print the results as JSON on stdout")
    parser.add_argument(
        "--only", choices=[*FAULTS, "cost"], help="run only this part of the benchmark"
    )
    parser.add_argument(
        "--audits",
        type=int,
        default=8,
        help="number of redundantly computed steps on which the overhead is measured",
    )
    args = parser.parse_args()
    document: dict[str, Any] = {"machine": machine.describe(), "found": {}, "cost": {}}
    missed = []
    for fault in FAULTS:
        if args.only in (None, fault):
            print(f"{fault} …", file=sys.stderr, flush=True)
            try:
                found = find(fault)
            except NotInTime as error:
                found = {"ok": False, "problem": str(error)}
            document["found"][fault] = found
            print(f"  {found}", file=sys.stderr, flush=True)
            missed += [] if found["ok"] else [fault]
    for slots in (1, 4):
        if args.only in (None, "cost"):
            print(f"overhead with {slots} slots per worker …", file=sys.stderr, flush=True)
            document["cost"][str(slots)] = measured = cost(2, slots, args.audits)
            print(f"  {measured}", file=sys.stderr, flush=True)
            missed += (
                [f"overhead with {slots} slots per worker"]
                if measured["share"] > MAX_OVERHEAD
                else []
            )
    document["missed"] = missed
    if args.json:
        print(json.dumps(document, indent=2))
    else:
        for fault, found in document["found"].items():
            print(
                f"{fault}: {', '.join(found.get('named', []))} after {found.get('steps')} steps: "
                f"{found.get('reason')}"
            )
        for slots, measured in document["cost"].items():
            print(f"{slots} slots per worker: {measured['share']:.2%} of the time")
    return 1 if missed else 0


if __name__ == "__main__":
    sys.exit(main())
