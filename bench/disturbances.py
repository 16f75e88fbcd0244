"""Compares the effects of the same disturbances on restart mode and on torchrun.

Both launchers get the same torchrun flags and keep their default timeouts. Each node is a network
namespace with one rank. Under torchrun, the script does not use reknit, and saves its own
checkpoint every 100 steps (20 s).

For a disturbance that is shorter than the timeout for unresponsive nodes, the benchmark fails if
reknit restarts where torchrun does not, or loses more steps. It also fails if reknit does not
survive a case, if storage trouble stops its training, or if a disturbance has no effect. The logs
are then kept. docs/benchmarks.md describes the method.

The benchmark needs root, iproute2 and libfuse 2. All cases together take about 25 minutes on two
cores.
"""

from __future__ import annotations

import argparse
import asyncio
import dataclasses
import json
import shutil
import signal
import sys
import tempfile
from pathlib import Path

from benchlib import tables
from benchlib.disturbances.cases import CASES, Case
from benchlib.disturbances.job import Cluster
from benchlib.disturbances.name_server import NameServer
from benchlib.disturbances.results import Row, misses
from benchlib.disturbances.runner import Runner
from benchlib.job import workspace
from benchlib.soak.commands import run
from benchlib.soak.leftovers import SHARED_MEMORY
from harness.hosts import Hosts, NoHosts, enter_private_network

DESCRIPTIONS = {name: case.description for name, case in CASES.items()}


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__,
        epilog="cases:\n" + "\n".join(f"  {name:24}{text}" for name, text in DESCRIPTIONS.items()),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument(
        "--only", nargs="+", action="extend", metavar="CASE", help="run only these cases"
    )
    parser.add_argument(
        "--parallel",
        type=int,
        default=6,
        help="concurrent cases, with about 2 GiB each (default: 6)",
    )
    parser.add_argument(
        "--json", action="store_true", help="print the results as JSON instead of a Markdown table"
    )
    parser.add_argument(
        "--keep-logs", action="store_true", help="keep the logs even if no case fails"
    )
    args = parser.parse_args()
    names = ",".join(args.only or CASES).split(",")
    if unknown := [name for name in names if name not in CASES]:
        parser.error(f"unknown case {unknown[0]!r}: choose from {', '.join(CASES)}")
    if args.parallel < 1:
        parser.error("--parallel must be at least 1")
    args.cases = [case for case in CASES.values() if case.name in names]
    return args


async def measure(cases: list[Case], parallel: int, directory: Path) -> list[Row]:
    with Hosts(local=True) as hosts, workspace(directory) as sandbox:
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, asyncio.current_task().cancel)
        cluster = Cluster(sandbox, hosts, NameServer(), directory)
        await cluster.name_server.start(directory)
        return await Runner(cluster).run(cases, parallel)


def main() -> int:
    args = parse_arguments()
    try:
        enter_private_network("--mount")
    except NoHosts as error:
        sys.exit(f"failed to create namespaces: {error}")
    run("mount", "-t", "tmpfs", "disturbances", SHARED_MEMORY)  # Killed jobs cannot clean up.

    directory = Path(tempfile.mkdtemp(prefix="disturbances-"))
    keep_logs = True
    try:
        rows = asyncio.run(measure(args.cases, args.parallel, directory))
        report = [dataclasses.asdict(row) for row in rows]
        if args.json:
            print(json.dumps(report, indent=2))
        else:
            print(tables.markdown(tables.disturbances(report)))
        missed = [
            f"{row.case}: {miss}" for row in rows for miss in misses(row, CASES[row.case].target)
        ]
        for miss in missed:
            print(f"missed: {miss}", file=sys.stderr)
        keep_logs = args.keep_logs or bool(missed)
        return 1 if missed else 0
    except (asyncio.CancelledError, KeyboardInterrupt):
        return 130
    finally:
        if keep_logs:
            print(
                f"the logs are in {directory}, where timeline.log names the jobs of each case",
                file=sys.stderr,
            )
        else:
            shutil.rmtree(directory)


if __name__ == "__main__":
    sys.exit(main())
