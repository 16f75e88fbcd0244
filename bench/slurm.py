"""Measures the steps and seconds that each fault costs under Slurm: `python bench/slurm.py --json`.

The guide's batch script runs next to torchrun, which has its own checkpoints and a wrapper that
always requeues. The exit status is 1 unless each job of reknit ends with torchrun's fault-free
weights, and with the expected state, requeues and exclusions. The jobs' logs go to stderr.
"""

from __future__ import annotations

import argparse
import json
import os
import sys
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from benchlib import tables
from support.runs.slurm_faults import SCENARIOS, run
from support.servers.slurm import REQUIREMENTS, is_available

# Their cost is mostly that of new starts, which other clusters on the same CPUs would delay.
LOST_NODES = ["dead-node", "dead-first-node", "cut-link", "cut-first-link"]
GROUPS = {
    "all": list(SCENARIOS),
    "lost-nodes": LOST_NODES,
    "others": [name for name in SCENARIOS if name not in LOST_NODES],
}


def measure(name: str) -> dict[str, Any]:
    scenario = SCENARIOS[name]
    try:
        jobs = run(scenario, with_torchrun=True)
    except AssertionError as error:
        jobs = {"reknit": {"problems": [str(error)]}}
    load = round(os.getloadavg()[1], 1)
    result = {"scenario": name, "title": scenario.title, "jobs": jobs, "load_5m": load}
    print(json.dumps(result), file=sys.stderr, flush=True)
    return result


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    selection = parser.add_mutually_exclusive_group()
    selection.add_argument("--faults", choices=GROUPS, default="all", help="a group of scenarios")
    selection.add_argument("--only", nargs="+", choices=SCENARIOS, help="single scenarios")
    parser.add_argument("--clusters", type=int, default=3, help="scenarios that run at once")
    parser.add_argument("--json", action="store_true", help="print the results as JSON on stdout")
    args = parser.parse_args()
    if not is_available():
        parser.error(f"this benchmark {REQUIREMENTS}")
    with ThreadPoolExecutor(args.clusters) as pool:
        report = list(pool.map(measure, args.only or GROUPS[args.faults]))
    print(json.dumps(report, indent=2) if args.json else tables.markdown(tables.slurm(report)))
    return int(any(job["problems"] for result in report for job in result["jobs"].values()))


if __name__ == "__main__":
    sys.exit(main())
