"""Measures what reporting the step and the metrics costs in each step: `python bench/reporting.py --json`.

A real rank in restart mode runs empty steps, each of which publishes its number as `State` does and
passes two tensors and a number to `reknit.log`. The result is the wall time per step, so it
includes the thread that sends the reports to the agent. The exit status is 1 if it exceeds 50
microseconds. For comparison, the benchmark also measures a whole step of `state.loop()` with that
call, which includes the snapshots and their coordination. Tensors are on the CPU.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

from harness import machine
from harness.job import SCRIPTS

LIMIT = 50.0  # Microseconds per step.


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--steps", type=int, default=200_000, help="steps per round")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--json", action="store_true", help="print the results as JSON on stdout")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="bench-") as directory:
        command = [
            sys.executable,
            "-m",
            "reknit.cli",
            "run",
            SCRIPTS / "reporting_steps.py",
            args.steps,
            args.rounds,
        ]
        environment = os.environ | {"REKNIT_HOME": f"{directory}/home"}
        subprocess.run(
            list(map(str, command)), cwd=directory, env=environment, stdout=sys.stderr, check=True
        )
        rounds = json.loads((Path(directory) / "result.json").read_text())
    medians = {name: round(statistics.median(values), 2) for name, values in rounds.items()}
    document = {"machine": machine.describe(), "limit_us": LIMIT, **medians, "rounds": rounds}
    print(
        json.dumps(document, indent=2)
        if args.json
        else "\n".join(f"{k}: {v}" for k, v in medians.items())
    )
    if (cost := medians["reporting_us"]) > LIMIT:
        print(
            f"reporting takes {cost} microseconds per step, above the limit of {LIMIT:g}",
            file=sys.stderr,
        )
    return int(cost > LIMIT)


if __name__ == "__main__":
    sys.exit(main())
