"""Measures training stalls when Slurm preempts a node and returns it: `python bench/preemption.py --json`.

This runs the preemption scenario of tests/e2e/infra/test_slurm.py, which needs root and Slurm. For
each membership change, it measures how much longer the slowest step took than a normal one. The
exit status is 1 if a difference exceeds 0.1 s.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

from harness import machine

LIMIT = 0.1
TEST = "tests/e2e/infra/test_slurm.py::test_preempted_node_leaves_gracefully_and_rejoins"


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--preemptions", type=int, default=10)
    parser.add_argument("--json", action="store_true", help="print the results as JSON on stdout")
    args = parser.parse_args()
    with tempfile.NamedTemporaryFile("r") as times:
        env = os.environ | {"REKNIT_TIMES": times.name, "REKNIT_PREEMPTIONS": str(args.preemptions)}
        command = [sys.executable, "-m", "pytest", "-qmslow", TEST]
        ran = subprocess.run(
            command,
            env=env,
            cwd=Path(__file__).resolve().parents[1],
            stdout=sys.stderr,
            check=False,
        )
        gaps = [json.loads(line)["seconds"] for line in times]
    if ran.returncode or len(gaps) < 2 * args.preemptions:
        parser.error(
            f"the scenario failed or was skipped (see above): {len(gaps)} gaps were measured"
        )
    document = {"machine": machine.describe(), "worst": max(gaps), "gaps": gaps}
    print(json.dumps(document, indent=2) if args.json else f"worst: {max(gaps)} s, limit {LIMIT} s")
    return int(max(gaps) > LIMIT)


if __name__ == "__main__":
    sys.exit(main())
