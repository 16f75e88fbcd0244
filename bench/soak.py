"""Runs a job under random, overlapping faults, and compares it with a run without failures.

Three nodes, three brokers, the four services, two reduction servers and the object store each run
in their own network namespace, with credentials. The faults occur in bursts. After each burst, all
nodes must train again without help, except that programs that exit are restarted, and that lost and
quarantined nodes are replaced. In both modes, the job continues on the remaining nodes, and grows
again when a replacement arrives.

With `--control-plane rendezvous`, there are only the nodes and the object store. The first node
runs the broker and the services, and is replaced like any other.

A seed always gives the same sequence of faults. Their timing depends on the machine, so reproducing
a failure may take several runs. The exit status is 1 if any check fails, in which case the logs and
the state directories are kept.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import itertools
import json
import os
import secrets
import shutil
import signal
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path
from typing import Any

from benchlib import resize_checks
from benchlib.job import NAME, workspace
from benchlib.soak import checks, leftovers, reference, schedule
from benchlib.soak.cluster import Cluster
from benchlib.soak.commands import Timeline, holds_within, run
from benchlib.soak.observer import Observer
from benchlib.soak.records import Records
from benchlib.soak.rendezvous import RendezvousCluster
from benchlib.soak.resources import Resources
from benchlib.soak.scenario import RunFailed, Scenario, Stalled
from harness.hosts import NoHosts, enter_private_network
from workloads.soak_records import SAMPLES, STEPS_PER_EPOCH

MIN_FAULTS_PER_MINUTE = 5
MAX_RSS_GROWTH_MB = 50.0
MAX_FD_GROWTH = 16
CLUSTERS = {"separate": Cluster, "rendezvous": RendezvousCluster}


async def train(
    cluster: Cluster, scenario: Scenario, resources: Resources, seconds: float
) -> Stalled | RunFailed | None:
    """Start the job and run the scenario.

    Return the error that ended the scenario early, if any.
    """
    bus = await cluster.start()
    try:
        areas = ("job", "node", "world", "worker", "ring", "checkpoint", "reduction")
        await asyncio.wait_for(bus.follow(cluster.observer.on_event, job=NAME, areas=areas), 60.0)
        async with asyncio.TaskGroup() as group:
            loops = (cluster.supervise(), cluster.observer.follow_records(), resources.sample())
            tasks = [group.create_task(loop) for loop in loops]
            try:
                await scenario.run(seconds)
            except (Stalled, RunFailed) as error:
                return error
            finally:
                for task in tasks:
                    task.cancel()
        return None
    finally:
        await bus.close()


async def measure(cluster: Cluster, timeline: Timeline, args: argparse.Namespace) -> dict[str, Any]:
    """Run the soak test on a cluster that has not started yet, and return the report."""
    scenario, resources = Scenario(cluster, timeline, args.seed, args.kinds), Resources(cluster)
    error = await train(cluster, scenario, resources, args.minutes * 60)
    seconds = time.monotonic() - scenario.start_time
    records = cluster.observer.records
    records.update()
    steps = records.steps if error else cluster.observer.length
    timeline.log(f"{error or 'the run has completed'}; checking the result")

    sample_problems = []
    if cluster.mode == "ring" and cluster.keeps_ledger and not error:
        sample_problems += await reference.ledger_problems(cluster, steps)
    await cluster.shut_down()
    await holds_within(10.0, lambda: not leftovers.find(cluster))
    remaining = leftovers.find(cluster)
    records.update()  # After an error, the workers may have continued until the shutdown.
    expected = await reference.failure_free_records(cluster, records.steps if error else steps)
    weight_problems = checks.weight_problems(records.digests, expected.digests, steps)
    resizes = None
    if cluster.mode == "ring":
        sample_problems += checks.sample_problems(records.batches, steps, STEPS_PER_EPOCH, SAMPLES)
    else:
        sample_problems += resize_checks.step_sample_problems(
            records.executions, expected.samples(), steps
        )
        resizes = sum(
            before.size != after.size for before, after in itertools.pairwise(records.attempts)
        )

    rss_growth, rss_problems = growth(resources.rss_mb, MAX_RSS_GROWTH_MB, "resident memory in MB")
    fd_growth, fd_problems = growth(
        resources.descriptors, MAX_FD_GROWTH, "number of file descriptors"
    )
    misses = [str(error)] if error else []
    if (
        not error
        and not args.only
        and len(scenario.delivered) < MIN_FAULTS_PER_MINUTE * args.minutes
    ):
        misses.append(f"fewer than {MIN_FAULTS_PER_MINUTE} faults per minute were delivered")
    if not error and not args.only and resizes == 0:
        misses.append("the world size never changed")
    misses += [
        *weight_problems,
        *sample_problems,
        *rss_problems,
        *fd_problems,
        *cluster.observer.crashes,
    ]
    misses += [f"left behind: {leftover}" for leftover in remaining]
    return {
        "faults": len(scenario.delivered),
        "identical": not weight_problems,
        "samples_once": not sample_problems,
        "resizes": resizes,
        "stalls": int(isinstance(error, Stalled)),
        "goodput": round(steps / seconds / scenario.failure_free_rate, 3)
        if scenario.failure_free_rate
        else None,
        "rss_growth_mb": rss_growth,
        "fd_growth": fd_growth,
        "leftovers": len(remaining),
        "mode": args.mode,
        "control_plane": args.control_plane,
        "seed": args.seed,
        "steps": steps,
        "seconds": round(seconds),
        "faults_by_kind": dict(sorted(Counter(fault.kind for fault in scenario.delivered).items())),
        "faults_by_moment": dict(Counter(fault.moment for fault in scenario.delivered)),
        "unexpected_exits": cluster.unexpected_exits,
        "misses": misses,
    }


def growth(
    series: dict[str, list[float]], limit: float, what: str
) -> tuple[float | None, list[str]]:
    """Return the largest growth of any series, and a problem if it is too large or unknown."""
    largest = checks.largest_growth(series)
    if largest is None:
        return None, [f"the run was too short to measure the growth of the {what}"]
    value, name = largest
    return round(value, 1), [f"the {what} of {name} grew by {value:.0f}"] if value > limit else []


async def soak(args: argparse.Namespace, directory: Path) -> dict[str, Any]:
    """Run the soak test in a directory.

    All processes are killed and all disks are unmounted, however it ends.
    """
    (directory / "logs").mkdir()
    timeline = Timeline(directory / "timeline.log")
    timeline.log(f"seed {args.seed}, {args.mode} mode; the logs are in {directory}")
    with workspace(directory) as sandbox, contextlib.ExitStack() as cleanup:
        # A signal only cancels the task, so a second signal cannot interrupt the synchronous
        # cleanup.
        task = asyncio.current_task()
        assert task is not None
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            asyncio.get_running_loop().add_signal_handler(number, task.cancel)
        observer = Observer(Records(directory), timeline)
        cluster = CLUSTERS[args.control_plane](args.mode, sandbox, directory, observer, timeline)
        cleanup.callback(cluster.destroy)
        return await measure(cluster, timeline, args)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--mode", choices=("ring", "restart"), default="ring", help="recovery mode (default: ring)"
    )
    parser.add_argument(
        "--control-plane",
        choices=CLUSTERS,
        default="separate",
        help="where the broker runs (default: separate)",
    )
    parser.add_argument(
        "--minutes", type=float, default=10.0, help="duration of the faults (default: 10)"
    )
    parser.add_argument(
        "--seed", type=int, default=secrets.randbelow(10**6), help="seed (default: a random seed)"
    )
    parser.add_argument(
        "--only",
        default="",
        metavar="FAULT,...",
        help=(
            "inject only these faults; each is an action (kill), a target (broker) or both "
            "(kill:broker)"
        ),
    )
    parser.add_argument("--json", action="store_true", help="print the results as JSON on stdout")
    args = parser.parse_args()
    targets = CLUSTERS[args.control_plane].targets
    if args.mode != "ring":
        targets -= {"reduction"}
    try:
        args.kinds = schedule.select_kinds(args.only.split(",") if args.only else (), targets)
    except ValueError as error:
        parser.error(str(error))
    return args


def disable_dns() -> None:
    """Make name lookups fail immediately.

    Without a reachable name server, each of torch's lookups takes 10 s.
    """
    if Path("/etc/resolv.conf").exists():
        run("mount", "--bind", os.devnull, "/etc/resolv.conf")


def main() -> int:
    args = parse_arguments()
    try:
        enter_private_network("--mount")
    except NoHosts as error:
        sys.exit(f"failed to create namespaces: {error}")
    run("mount", "-t", "tmpfs", "soak", leftovers.SHARED_MEMORY)
    disable_dns()
    for name in [name for name in os.environ if name.startswith("REKNIT_")]:
        del os.environ[name]  # The user's settings must not reach the job.
    directory = Path(tempfile.mkdtemp(prefix="soak-"))
    replay = (
        f"python bench/soak.py --mode {args.mode} --minutes {args.minutes:g} --seed {args.seed}"
    )
    replay += f" --control-plane {args.control_plane}"
    replay += f" --only {args.only}" if args.only else ""
    keep = True
    try:
        report = asyncio.run(soak(args, directory))
        print(
            json.dumps(report, indent=2)
            if args.json
            else "\n".join(f"{key}: {report[key]}" for key in report)
        )
        for miss in report["misses"]:
            print(f"missed: {miss}", file=sys.stderr)
        keep = bool(report["misses"])
        return 1 if keep else 0
    except (asyncio.CancelledError, KeyboardInterrupt):
        keep = False
        return 130
    finally:
        if keep:
            print(f"the logs and state directories are in {directory}", file=sys.stderr)
            print(f"seed {args.seed} failed; to reproduce: {replay}", file=sys.stderr)
        else:
            shutil.rmtree(directory)


if __name__ == "__main__":
    sys.exit(main())
