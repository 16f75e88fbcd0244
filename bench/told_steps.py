"""What it costs that a step now and then is told as a trace: `python bench/told_steps.py --json`.

Two workers train a small model, with steps of some milliseconds, for which the cost is largest. A told step uses more
processor time than those around it, by medians: that is the cost. One step in ten is told at the beginning of a run,
one in twenty from the hundredth step on, one in two hundred from the thousandth, and so forth.

    told_us     processor time of telling one step, on one worker, in microseconds
    step_ms     processor time of a step
    share       of all processor time: in the first hundred steps, and after them

Exit status 1 if the first hundred steps cost more than 2 %.
"""

from __future__ import annotations

import argparse
import json
import statistics
import sys
import tempfile
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any

import machine
from job import Job
from offspring import Offspring

from reknit.worker.ring.step_timeline import LEAST, is_told

MOST = 0.02
PATIENCE = 150.0


def train(steps: int) -> list[list[float]]:
    """Train; returns the processor time that each step took, in seconds, for each worker."""
    with tempfile.TemporaryDirectory(prefix="bench-", ignore_cleanup_errors=True) as path, Offspring() as offspring:
        job = Job(offspring, Path(path), "cpu_steps.py", [path, str(steps)], workers=2)
        job.start()
        job.wait(PATIENCE)
        used = [json.loads(file.read_text()) for file in sorted(Path(path).glob("*.cpu"))]
    return [[after - before for before, after in pairwise(times)] for times in used]


def cost(took: Sequence[float]) -> dict[str, float]:
    """Return what telling costs, from the processor time of steps 1, 2, … of one worker."""
    plain = statistics.median(seconds for step, seconds in enumerate(took, 1) if not is_told(step))
    more = statistics.median(
        seconds - statistics.median([*took[max(at - 4, 0) : at], *took[at + 1 : at + 5]])
        for at, seconds in enumerate(took)
        if is_told(at + 1) and at + 5 < len(took)
    )
    return {"told_us": round(1e6 * more, 1), "step_ms": round(1000 * plain, 3), "share": max(more, 0.0) / LEAST / plain}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", action="store_true", help="print one JSON document, and nothing else on stdout")
    parser.add_argument("--steps", type=int, default=1000)
    args = parser.parse_args()
    workers = [cost(took) for took in train(args.steps)]
    worst = max(workers, key=lambda found: found["share"])
    document: dict[str, Any] = {
        "machine": machine.describe(),
        **worst,
        "share": {"first 100 steps": round(worst["share"], 5), "after them": round(worst["share"] / 2, 5)},
        "missed": ["share"] if not workers or worst["share"] > MOST else [],
    }
    print(json.dumps(document, indent=2) if args.json else f"{worst['told_us']} us a told step, {worst['share']:.2%}")
    return 1 if document["missed"] else 0


if __name__ == "__main__":
    sys.exit(main())
