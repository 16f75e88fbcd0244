"""Measures the pause after the loss of the node that coordinates a job, and of another node.

Three nodes train a small model, each in its own network namespace. The *host* is the node with
reknit's control plane, torchrun's c10d store, or torchft's lighthouse. reknit's nodes meet
through the checkpoint directory. The faults are:

    kill      SIGKILL for all processes of the node, so that its ports refuse connections.
    notice    SIGTERM for the programs that were started on the node, as at a preemption.
    silent    The node's packets are dropped, as after a power failure.

Each fault strikes a new job once, and the node is not replaced. The pause is the longest time
in which no surviving node completes a step. A job that has not continued after `--cap` seconds is
reported as stalled. The exit status is 1 if reknit misses a limit, and the logs are then kept.

The benchmark needs iproute2, root or user namespaces, and `make bench-peers` for torchft.
"""

from __future__ import annotations

import argparse
import json
import shutil
import sys
import tempfile
from pathlib import Path
from typing import Any

from benchlib import tables
from benchlib.job import workspace
from benchlib.node_loss import FAULTS, SYSTEMS, VICTIMS
from benchlib.soak.commands import disable_dns, run
from benchlib.soak.leftovers import SHARED_MEMORY
from harness.hosts import Hosts, NoHosts, enter_private_network

# The longest pauses of a ring after the loss of its host, in seconds.
MAX_PAUSE = {"kill": 5.0, "notice": 2.0}
MAX_EXTRA_SILENT_PAUSE = 20.0  # Beyond that after the loss of another node.


def misses(cases: list[dict[str, Any]]) -> list[str]:
    """Describe the limits that reknit has missed."""
    own = {
        (case["system"], case["victim"], case["fault"]): case
        for case in cases
        if case["system"].startswith("reknit")
    }
    limits = dict(MAX_PAUSE)
    if (other := own.get(("reknit", "other", "silent"))) and other["outcome"] == "continued":
        limits["silent"] = other["pause"] + MAX_EXTRA_SILENT_PAUSE

    found = []
    for (system, victim, fault), case in own.items():
        name = f"{system}, {victim}, {fault}"
        if (system, victim, fault) == ("reknit-restart", "other", "silent"):
            continue  # The job waits for `--unresponsive-timeout`, because a restart is expensive.
        if case["outcome"] != "continued":
            found.append(f"{name}: the job has {case['outcome']}")
        elif system == "reknit-restart":
            if case["restarts"] != 1:
                found.append(f"{name}: {case['restarts']} restarts instead of one")
        elif case["restarts"] or case["repeated_steps"]:
            found.append(f"{name}: a worker has restarted or repeated a step")
        elif victim == "host" and fault in limits and case["pause"] > limits[fault]:
            found.append(f"{name}: a pause of {case['pause']} s exceeds {limits[fault]:.1f} s")
    return found


def measure(args: argparse.Namespace, directory: Path) -> list[dict[str, Any]]:
    """Run one job for each system, victim and fault."""
    cases = []
    with Hosts(local=True) as hosts:
        for system in args.systems:
            for victim in args.victims:
                for fault in args.faults:
                    with workspace(directory / f"{system}-{victim}-{fault}") as sandbox:
                        result = SYSTEMS[system](sandbox, hosts).measure(victim, fault, args.cap)
                        sandbox.terminate(grace=0.0)
                    cases.append({"system": system, "victim": victim, "fault": fault, **result})
                    print(cases[-1], file=sys.stderr, flush=True)
    return cases


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    for name, choices in {"systems": SYSTEMS, "victims": VICTIMS, "faults": FAULTS}.items():
        parser.add_argument(
            f"--{name}", nargs="+", choices=choices, default=list(choices), help="default: all"
        )
    parser.add_argument(
        "--cap", type=float, default=30.0, help="the longest wait for a step (default: 30 s)"
    )
    parser.add_argument("--json", action="store_true", help="print the results as JSON")
    parser.add_argument("--keep-logs", action="store_true", help="keep the logs without a miss")
    args = parser.parse_args()
    try:
        enter_private_network("--mount")
    except NoHosts as error:
        sys.exit(f"failed to create namespaces: {error}")
    run("mount", "-t", "tmpfs", "failover", SHARED_MEMORY)  # Killed jobs cannot clean up.
    disable_dns()

    directory = Path(tempfile.mkdtemp(prefix="failover-"))
    print(f"the logs are in {directory}", file=sys.stderr)
    cases = measure(args, directory)
    report = {"cap": args.cap, "cases": cases, "misses": misses(cases)}
    print(json.dumps(report, indent=2) if args.json else tables.markdown(tables.failover(report)))
    for miss in report["misses"]:
        print(f"missed: {miss}", file=sys.stderr)
    if not (report["misses"] or args.keep_logs):
        shutil.rmtree(directory)
    return 1 if report["misses"] else 0


if __name__ == "__main__":
    sys.exit(main())
