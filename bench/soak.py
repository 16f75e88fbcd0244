"""Runs a job under random, overlapping faults, and compares it with a run without failures.

Three nodes, three brokers, the four services, two reduction servers and the object store each run
in their own network namespace, with credentials. The faults occur in bursts. After each burst, all
nodes must train again without help, except that programs that exit are restarted, and that lost and
quarantined nodes are replaced. In both modes, the job continues on the remaining nodes, and grows
again when a replacement arrives.

With `--control-plane rendezvous`, there are only the nodes and the object store, through which the
nodes meet. The node that runs the broker and the services is also killed, preempted and silently
powered off, so that other nodes take over.

With `--unattended`, such a cluster runs a job in restart mode on two nodes, with one spare and
default settings. There are 29 small bursts at even intervals, and no node is replaced. Halfway
through, the device of one node breaks for good, and the job must exclude that node and no other.
The reference is the same script without reknit's lines under torchrun.

In all cases, the memory, descriptors and threads of each process must level off, and so must the
files. The median of the last third of each series may exceed that of the first third only slightly.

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
from benchlib.soak.commands import Timeline, disable_dns, holds_within, run
from benchlib.soak.observer import Observer
from benchlib.soak.records import Records
from benchlib.soak.rendezvous import RendezvousCluster
from benchlib.soak.resources import Resources, evaluate
from benchlib.soak.scenario import RunFailed, Scenario, Stalled
from benchlib.soak.unattended import UnattendedCluster, UnattendedScenario
from harness.hosts import NoHosts, enter_private_network
from harness.waiting import WaitFailed
from workloads.soak_records import SAMPLES, STEPS_PER_EPOCH

MIN_FAULTS_PER_MINUTE = 5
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
            tasks = [group.create_task(loop) for loop in (*loops, cluster.follow_broker())]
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
    scenario_class = UnattendedScenario if args.unattended else Scenario
    scenario = scenario_class(cluster, timeline, args.seed, args.kinds)
    resources = Resources(cluster, args.minutes * 60)
    error = await train(cluster, scenario, resources, args.minutes * 60)
    seconds = time.monotonic() - scenario.start_time
    records = cluster.observer.records
    records.update()
    steps = records.steps if error else cluster.observer.length
    timeline.log(f"{error or 'the run has completed'}; checking the result")
    (cluster.directory / "resources.json").write_text(json.dumps(resources.series))
    misses = [str(error)] if error else []

    sample_problems = []
    if cluster.mode == "ring" and cluster.keeps_ledger and not error:
        sample_problems += await reference.ledger_problems(cluster, steps)
    await cluster.shut_down()
    await holds_within(10.0, lambda: not leftovers.find(cluster))
    remaining = leftovers.find(cluster)
    records.update()  # After an error, the workers may have continued until the shutdown.
    try:
        expected = await reference.failure_free_records(cluster, records.steps if error else steps)
    except (OSError, WaitFailed) as failure:  # The other results of a long run are still valuable.
        misses.append(str(failure))
        expected = Records(cluster.directory / "reference")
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

    takeovers = cluster.broker.number - 1 if cluster.broker else None
    incidents = len(scenario.delivered) + cluster.observer.checkpoints
    history_kb = max(resources.history_kb.values(), default=0.0) / max(1, incidents)
    growths, growth_problems = evaluate(resources.series, history_kb, is_unattended=args.unattended)
    unattended_results = {}
    if isinstance(scenario, UnattendedScenario):
        unattended_results, problems = scenario.results(args.minutes * 60)
        misses += problems
    elif not error and not args.only:
        if len(scenario.delivered) < MIN_FAULTS_PER_MINUTE * args.minutes:
            misses.append(f"fewer than {MIN_FAULTS_PER_MINUTE} faults per minute were delivered")
        if resizes == 0:
            misses.append("the world size never changed")
        if takeovers == 0:
            misses.append("the control plane never moved")
    misses += [*weight_problems, *sample_problems, *growth_problems, *cluster.observer.crashes]
    misses += [f"left behind: {leftover}" for leftover in remaining]
    return {
        "faults": len(scenario.delivered),
        "identical": not weight_problems,
        "samples_once": not sample_problems,
        "resizes": resizes,
        "takeovers": takeovers,
        "stalls": int(isinstance(error, Stalled)),
        "goodput": round(steps / seconds / scenario.failure_free_rate, 3)
        if scenario.failure_free_rate
        else None,
        **unattended_results,
        **growths,
        "leftovers": len(remaining),
        "mode": args.mode,
        "control_plane": args.control_plane,
        "seed": args.seed,
        "steps": steps,
        "checkpoints": cluster.observer.checkpoints,
        "seconds": round(seconds),
        "faults_by_kind": dict(sorted(Counter(fault.kind for fault in scenario.delivered).items())),
        "faults_by_moment": dict(Counter(fault.moment for fault in scenario.delivered)),
        "unexpected_exits": cluster.unexpected_exits,
        "misses": misses,
    }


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
        parts = (args.mode, sandbox, directory, observer, timeline)
        cluster = (
            UnattendedCluster(*parts, seconds=args.minutes * 60)
            if args.unattended
            else CLUSTERS[args.control_plane](*parts)
        )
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
        "--unattended",
        action="store_true",
        help="run a job with a spare and a bad node; overrides --mode and --control-plane",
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
    if args.unattended:
        if args.only:
            parser.error("--unattended has its own faults, and cannot be combined with --only")
        args.mode, args.control_plane = "restart", "rendezvous"
    targets = CLUSTERS[args.control_plane].targets
    if args.mode != "ring":
        targets -= {"reduction"}
    try:
        args.kinds = schedule.select_kinds(args.only.split(",") if args.only else (), targets)
    except ValueError as error:
        parser.error(str(error))
    return args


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
    replay += " --unattended" if args.unattended else ""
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
        keep = args.unattended  # Such a run takes hours to repeat.
        return 130
    finally:
        if keep:
            print(f"the logs and state directories are in {directory}", file=sys.stderr)
            print(f"seed {args.seed} failed; to reproduce: {replay}", file=sys.stderr)
        else:
            shutil.rmtree(directory)


if __name__ == "__main__":
    sys.exit(main())
