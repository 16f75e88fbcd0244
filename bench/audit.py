"""Workers that do not agree are found, and what that costs: `python bench/audit.py --json`.

Three workers train. One of them has, in turn: one wrong bit in one product of its first layer, from the first step on;
the same from some later step on; two of its files swapped. It must be the one that is put out, by name, within 200
steps of the fault, and the run go on without it.

Then a run without a fault: each `EVERY`th step computes one slot more on every worker. What such a step takes longer
than those around it, by medians, is the cost, as a share of all time; with one slot a worker, the worst case, and four.

    found    fault -> worker that was named, by what, and after how many steps
    cost     slots a worker -> share of the time

Exit status 1 if somebody else was named, or nobody in time, or if the cost is above 1 %.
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
from harness.offspring import Offspring

from reknit.events import WorkerDiverged, WorkerRefused
from reknit.worker.collective.redundant_computation import INTERVAL, due

WITHIN = 200
"""Steps in which a faulty worker must be named."""
MOST = 0.01
"""Share of the time that audits may take."""
FILES = 600
FAULTY = "n0-1"
LATE = INTERVAL + 30
FAULTS: dict[str, tuple[str, ...]] = {
    "wrong product": ("--fault=product",),
    "wrong product later": ("--fault=product", f"--from-step={LATE}"),
    "swapped files": ("--fault=files", f"--files={FILES}"),
}
PATIENCE = 150.0


def write_samples(folder: Path) -> None:
    """One file a sample."""
    folder.mkdir()
    draw = torch.Generator().manual_seed(3)
    for number in range(FILES):
        sample = torch.randn(256, generator=draw), torch.randint(10, (), generator=draw)
        torch.save(sample, folder / f"{number:05}.pt")


def find(fault: str) -> dict[str, Any]:
    """Train with a faulty worker until one is named, and then some steps on.

    Raises:
        NotInTime: nobody is.
    """
    began = LATE if "later" in fault else 0
    with tempfile.TemporaryDirectory(prefix="bench-", ignore_cleanup_errors=True) as path, Offspring() as offspring:
        folder = Path(path)
        write_samples(folder / "samples")
        args = [str(folder), *FAULTS[fault], f"--steps={began + WITHIN + INTERVAL}"]
        job = Job(offspring, folder, "audited.py", args, workers=3)
        job.start()
        with job.listening() as (_, log):
            wait_for("a worker is named", lambda: log.of(WorkerRefused), PATIENCE)
            code = job.wait(PATIENCE)
            refused, diverged = log.of(WorkerRefused), log.of(WorkerDiverged)
    steps = diverged[0].step - began if diverged else 0  # it was not let in
    return {
        "named": sorted({event.worker for event in refused}),
        "by": diverged[0].what if diverged else "terms",
        "steps": steps,
        "exit_code": code,
        "reason": refused[0].reason,
        "ok": {event.worker for event in refused} == {FAULTY} and steps <= WITHIN and code == 0,
    }


def cost(workers: int, slots: int, audits: int) -> dict[str, Any]:
    """Train without a fault; returns the share of the time that audits took."""
    machine.wait_until_quiet(20.0)
    with tempfile.TemporaryDirectory(prefix="bench-", ignore_cleanup_errors=True) as path, Offspring() as offspring:
        folder = Path(path)
        args = [str(folder), f"--slots={workers * slots}", f"--steps={audits * INTERVAL + 20}"]
        job = Job(offspring, folder, "audited.py", args, workers=workers)
        job.start()
        job.wait(PATIENCE)
        took = json.loads((folder / "took.json").read_text())
    return share(took)


def share(took: Sequence[float]) -> dict[str, Any]:
    """Return what audits cost, from the seconds of all steps."""
    audited = range(INTERVAL, len(took), INTERVAL)  # the rare ones between them cost nothing in the long run
    plain = statistics.median(seconds for step, seconds in enumerate(took) if step > 10 and not due(step))
    more = statistics.median(
        took[step] - statistics.median(took[step - 10 : step] + took[step + 1 : step + 11]) for step in audited
    )
    return {
        "share": round(max(0.0, more) / (INTERVAL * plain), 5),
        "step_ms": round(1000 * plain, 3),
        "audit_ms": round(1000 * more, 3),
        "audits": len(audited),
    }


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", action="store_true", help="print one JSON document, and nothing else on stdout")
    parser.add_argument("--only", choices=[*FAULTS, "cost"], help="one part alone")
    parser.add_argument("--audits", type=int, default=8, help="audited steps that the cost is measured on")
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
            print(f"cost with {slots} slots a worker …", file=sys.stderr, flush=True)
            document["cost"][str(slots)] = measured = cost(2, slots, args.audits)
            print(f"  {measured}", file=sys.stderr, flush=True)
            missed += [f"cost with {slots} slots a worker"] if measured["share"] > MOST else []
    document["missed"] = missed
    if args.json:
        print(json.dumps(document, indent=2))
    else:
        for fault, found in document["found"].items():
            print(
                f"{fault}: {', '.join(found.get('named', []))} after {found.get('steps')} steps: {found.get('reason')}"
            )
        for slots, measured in document["cost"].items():
            print(f"{slots} slots a worker: {measured['share']:.2%} of the time")
    return 1 if missed else 0


if __name__ == "__main__":
    sys.exit(main())
