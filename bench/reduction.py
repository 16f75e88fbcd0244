"""Measures reduction servers and bf16 gradients: `python bench/reduction.py --json`.

In the first two sections, four workers with one slot each and four servers run on separate hosts
(network namespaces). Both directions of every host are limited to the same rate. Workers cannot
share memory across namespaces, so all gradients cross these links.

allreduce   The ring, gloo, four servers, and four servers with bf16. The systems alternate, and
            each ratio is the median over the rounds.
training    Steps per second of a small transformer in real jobs, and with DDP over gloo. Each
            worker computes a single sequence per step, so the links dominate the step time. A job
            that computes more per step gains less. Each round runs DDP and all `--jobs`, and
            `ratios_vs_ddp` has each job's median ratio to the DDP of the same round. The job with
            bf16 is compared with DDP's `fp16_compress_hook`, because its bf16 hook needs NCCL.
recovery    The delay of the next step after a server or a worker is killed, alternately in one job
            over loopback.

    ratio_vs_ring, ratio_vs_gloo   The speedup of the all-reduce with four servers. The targets are
                                   1.6 and 1.3.
    ratio_bf16                     The further speedup with bf16 gradients. The target is 1.7.
    training.ratios_vs_ddp         The speedup of a training step. The target for `servers` is 1.3
                                   at up to 50 Mbit/s, and otherwise 0.85.
    identical                      Whether all sums of reknit are bitwise identical to a
                                   left-to-right sum in torch.

The exit status is 1 if a target is missed, a sum or a final hash differs, a server carries no
chunks, or a killed server delays the next step longer than a killed worker does.
"""

from __future__ import annotations

import argparse
import contextlib
import hashlib
import json
import math
import random
import shutil
import signal
import statistics
import sys
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from benchlib import machine, step_metrics
from benchlib.job import SCRIPTS, BenchJob, Log, workspace
from benchlib.reduce_peers import Group
from benchlib.summaries import median_and_max
from benchlib.system import WorkerProcesses
from harness import waiting
from harness.hosts import Hosts, NoHosts, enter_private_network
from harness.sandbox import Sandbox
from harness.step_log import Step, StepLog
from harness.waiting import WaitFailed
from reknit.events import JobFinished, ReductionSelected
from workloads.reduce_peer import filled

TARGETS = {"ratio_vs_ring": 1.6, "ratio_vs_gloo": 1.3, "ratio_bf16": 1.7}
# The minimum speed of a training step with four servers, relative to DDP. Up to `SLOW_MBIT`, the
# links are the limit even on two cores, and allow a ratio of 1.5.
MIN_TRAINING_RATIO = 0.85
MIN_SLOW_TRAINING_RATIO = 1.3
SLOW_MBIT = 50
WORKERS = SERVERS = 4
TRAILER = 16
"""The number of fp32 elements after the gradients, which stand for the loss and the sample
count.
"""
ALL_REDUCES = 2
"""The number of all-reduces in each measurement."""
WARMUP_ATTEMPTS = 5
DDP_WARMUP_SECONDS, DDP_SECONDS = 2.0, 5.0
MODEL = "language"
TRAINING_FLAGS = {
    "ring": (),
    "servers": (),
    "servers_bf16": ("--gradient-dtype", "bf16"),
}
BASELINES = {"ring": "ddp", "servers": "ddp", "servers_bf16": "ddp_fp16"}
RECOVERY_SIZE = 3
"""The number of workers and of servers in the recovery section."""
CALM = (1.0, 1.5)
"""The range of the random time, in seconds, for which the complete job trains before each kill."""
TIMEOUT = 240.0
IDLE_TIMEOUT = 10.0
"""Maximum seconds that a round waits for an idle machine."""


class ServersNotUsed(Exception):
    """The workers do not use all reduction servers, which would invalidate a measurement."""


@contextlib.contextmanager
def _workspace() -> Iterator[tuple[Sandbox, Path]]:
    """Yield a sandbox and its directory.

    After a timeout, print the output of the processes.
    """
    with workspace() as sandbox:
        try:
            yield sandbox, sandbox.directory
        except (WaitFailed, ServersNotUsed):
            for log in sandbox.directory.rglob("*.log"):
                print(f"--- {log.name}\n{log.read_text(errors='replace')[-2000:]}", file=sys.stderr)
            raise


@contextlib.contextmanager
def _limited_network(mbit: float) -> Iterator[tuple[Sandbox, Path, Hosts]]:
    with (
        _workspace() as (sandbox, directory),
        Hosts(local=True, mbit=mbit) as network,
    ):
        yield sandbox, directory, network
        sandbox.terminate()  # The processes need the bridge to shut down gracefully.


# The all-reduce


def expected_hash(floats: int, *, bf16: bool) -> str:
    """Return the hash of the left-to-right sum of all slots, computed without reknit's code."""
    import torch

    digest = hashlib.sha256()
    for count, dtype in (
        (floats, torch.bfloat16 if bf16 else torch.float32),
        (TRAILER, torch.float32),
    ):
        total, *others = (
            torch.from_numpy(filled(slot, count)).view(torch.float32).to(dtype)
            for slot in range(WORKERS)
        )
        for gradient in others:
            total += gradient
        digest.update(total.view(torch.uint8).numpy().tobytes())
    return digest.hexdigest()


def warm_up(group: Group, floats: int, servers: int) -> None:
    """Run all-reduces until the peers use all servers."""
    for _ in range(WARMUP_ATTEMPTS):
        group.measure(floats, ALL_REDUCES)
        selected: ReductionSelected | None = group.reports()[0]["selected"]
        if selected is not None and len(selected.servers) == servers:
            return
    raise ServersNotUsed(
        f"the peers did not agree on {servers} servers; their latest choice is {selected}"
    )


def measure_allreduce(args: argparse.Namespace) -> dict[str, Any]:
    """Measure the all-reduce of all systems on the same hosts."""
    expected = {bf16: expected_hash(args.floats, bf16=bf16) for bf16 in (False, True)}
    with _limited_network(args.mbit) as (sandbox, directory, network), ExitStack() as stack:
        hosts = [network.add() for _ in range(WORKERS)]
        servers = Group(
            "server",
            SERVERS,
            directory,
            sandbox,
            stack,
            hosts=[network.add() for _ in range(SERVERS)],
        )
        stack.callback(servers.end)
        server_flags = [f"--server={report['address']}" for report in servers.reports()]

        def start(name: str, *flags: str) -> Group:
            (directory / name).mkdir()
            flags = ("--slots-each=1", f"--trailer={TRAILER}", *flags)
            system = "gloo" if name == "gloo" else "ring"
            return Group(
                system, WORKERS, directory / name, sandbox, stack, hosts=hosts, flags=flags
            )

        used = {"ring": 0, "gloo": 0, "servers": SERVERS, "servers_bf16": SERVERS}
        groups = {
            name: start(
                name, *server_flags[:count], *(["--bf16"] if name == "servers_bf16" else [])
            )
            for name, count in used.items()
        }
        for name, group in groups.items():
            if used[name]:
                warm_up(group, args.floats, used[name])
            else:
                group.measure(args.floats, 1)

        ms: dict[str, list[float]] = {name: [] for name in groups}
        chunks = {name: Counter[str]() for name, count in used.items() if count}
        identical = {name: True for name in groups if name != "gloo"}
        for number in range(args.rounds):
            machine.wait_until_quiet(IDLE_TIMEOUT)
            for name in reversed(groups) if number % 2 else groups:
                if name == "gloo":
                    ms[name].append(groups[name].turn(args.floats, ALL_REDUCES))
                    continue
                before = servers.reports()
                ms[name].append(groups[name].measure(args.floats, ALL_REDUCES))
                hashes = {report["sha256"] for report in groups[name].reports()}
                identical[name] &= hashes == {expected[name == "servers_bf16"]}
                for rank, after in enumerate(servers.reports()[: used[name]]):
                    chunks[name][f"rs{rank}"] += after["chunks"] - before[rank]["chunks"]
        for group in groups.values():
            group.end()

        failed_rounds = sum(report["failed_rounds"] for report in servers.reports())
    return {
        "floats": args.floats,
        **summarize_times(ms),
        "identical": identical,
        "chunks": chunks,
        "failed_rounds": failed_rounds,
    }


def summarize_times(ms: dict[str, list[float]]) -> dict[str, Any]:
    """Return the speedups and the median times, given each system's time in each round."""

    def speedup(system: str, baseline: str) -> float:
        return round(
            statistics.median(old / new for old, new in zip(ms[baseline], ms[system], strict=True)),
            3,
        )

    return {
        "ratio_vs_ring": speedup("servers", "ring"),
        "ratio_vs_gloo": speedup("servers", "gloo"),
        "ratio_bf16": speedup("servers_bf16", "servers"),
        "ms": {name: round(statistics.median(times), 1) for name, times in ms.items()},
        "ms_by_round": {name: [round(one, 1) for one in times] for name, times in ms.items()},
    }


# Training


def _uses(log: Log, servers: Collection[str]) -> bool:
    """Return whether the workers' latest choice is exactly these servers."""
    choices = log.of(ReductionSelected)
    return set(choices[-1].servers if choices else ()) == set(servers)


def train_reknit(system: str, args: argparse.Namespace) -> tuple[float, str]:
    """Run a job to its end, and return the median seconds per step and the hash of the final state.

    Only the last third of the steps is measured, because each node imports torch once more after
    the first step.
    """
    with _limited_network(args.mbit) as (sandbox, _, network):
        workers = WorkerProcesses(sandbox)
        options = [
            f"--model={MODEL}",
            f"--slots={WORKERS}",
            "--micro-batch=1",
            f"--steps={args.steps}",
        ]
        job = BenchJob(
            sandbox,
            "steps_reknit.py",
            [*workers.script_args, *options],
            nodes=WORKERS,
            min_nodes=WORKERS,
            flags=[*TRAINING_FLAGS[system]],
            hosts=network,
        )
        server_count = SERVERS if system.startswith("servers") else 0
        servers = {f"rs{number}": network.add() for number in range(server_count)}
        job.start()
        for name, host in servers.items():
            job.start_server(name, host)
        with job.listening() as (_bus, log):
            waiting.until(job.has_ended, "the end of the job", TIMEOUT, every=0.5)
            (finished,) = waiting.until(lambda: log.of(JobFinished), "the outcome of the job", 10.0)
        if finished.outcome != "completed":
            raise RuntimeError(
                f"the job {system} did not complete: {finished.reason}\n{job.describe()}"
            )
        done = [record for record in workers.reader.read() if record.step >= 2 * args.steps // 3]
        since = min(record.time for record in done)
        changed = any(
            isinstance(one.event, ReductionSelected) and one.time > since for one in log.received
        )
        if changed or not _uses(log, servers):
            raise ServersNotUsed(
                f"the job {system} chose these servers: {log.of(ReductionSelected)}"
            )
    seconds = step_metrics.step_seconds(done, {record.pid for record in done}, since, math.inf)
    assert seconds is not None
    return seconds, finished.state_hash


def train_ddp(system: str, args: argparse.Namespace) -> float:
    """Train the same model with DDP over gloo, and return the median seconds per step."""
    with _limited_network(args.mbit) as (sandbox, directory, network):
        command = [
            sys.executable,
            str(SCRIPTS / "speed_ddp.py"),
            str(directory),
            f"--model={MODEL}",
        ]
        command += [f"--slots={WORKERS}", f"--workers={WORKERS}", f"--batch={WORKERS}"]
        if system == "ddp_fp16":
            command.append("--fp16-hook")
        env = {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "eth0"}
        for rank, host in enumerate([network.add() for _ in range(WORKERS)]):
            on_host = [*host.wrap, *command, f"--rank={rank}"]
            sandbox.spawn(on_host, variables=env)
        log = StepLog(directory)
        waiting.until(log.read, "the first step of DDP", TIMEOUT, every=0.5)
        since = time.time() + DDP_WARMUP_SECONDS
        time.sleep(DDP_WARMUP_SECONDS + DDP_SECONDS)
        done = log.read()
    seconds = step_metrics.step_seconds(done, {record.pid for record in done}, since, math.inf)
    assert seconds is not None
    return seconds


def measure_training(args: argparse.Namespace) -> dict[str, Any]:
    """Train a small transformer with each system, and return that section of the report."""
    # The machine's speed drifts, so each job runs next to its baseline.
    systems = list(dict.fromkeys(name for job in args.jobs for name in (job, BASELINES[job])))
    seconds: dict[str, list[float]] = {system: [] for system in systems}
    hashes: dict[str, list[str]] = {job: [] for job in args.jobs}
    for number in range(args.rounds):
        for system in reversed(systems) if number % 2 else systems:
            machine.wait_until_quiet(IDLE_TIMEOUT)
            if system in BASELINES.values():
                step_seconds = train_ddp(system, args)
            else:
                step_seconds, state_hash = train_reknit(system, args)
                hashes[system].append(state_hash)
            seconds[system].append(step_seconds)
            print(
                f"round {number + 1}, {system}: {1 / step_seconds:.2f} steps per second",
                file=sys.stderr,
                flush=True,
            )
    return summarize_training(seconds, hashes)


def summarize_training(
    seconds: dict[str, list[float]], hashes: dict[str, list[str]]
) -> dict[str, Any]:
    """Return the training section, given the step times and the final hashes of each round."""
    ratios = {
        job: [
            round(ddp / own, 3)
            for ddp, own in zip(seconds[BASELINES[job]], seconds[job], strict=True)
        ]
        for job in hashes
    }
    fp32_hashes = {
        state_hash
        for job in hashes
        if "bf16" not in TRAINING_FLAGS[job]
        for state_hash in hashes[job]
    }
    return {
        "ratios_vs_ddp": {
            job: round(statistics.median(values), 3) for job, values in ratios.items()
        },
        "ratios_by_round": ratios,
        "baselines": {job: BASELINES[job] for job in ratios},
        "steps_per_s": {
            system: round(1 / statistics.median(times), 2) for system, times in seconds.items()
        },
        "hashes": hashes,
        "same_hash": len(fp32_hashes) <= 1 and all(fp32_hashes),
    }


# Recovery


def second_step_at(done: Sequence[Step], pids: Collection[int], since: float) -> float | None:
    """Return when all of these workers had completed two steps after `since`, if they have."""
    times = [
        sorted(record.time for record in done if record.pid == pid and record.time > since)
        for pid in pids
    ]
    return max(own[1] for own in times) if all(len(own) >= 2 for own in times) else None


def next_step_delay(
    workers: WorkerProcesses, killed_at: float, survivors: Collection[int]
) -> float:
    """Wait for the steps after a kill, and return by how much the longest exceeds a normal step.

    Two steps count, because the all-reduce of the first one may already have been complete at the
    time of the kill.
    """
    reader = workers.reader
    until = waiting.until(
        lambda: second_step_at(reader.read(), survivors, killed_at), "two steps", TIMEOUT, every=0.2
    )
    normal = step_metrics.step_seconds(reader.read(), survivors, killed_at - CALM[0], killed_at)
    if normal is None:
        raise WaitFailed(
            f"the workers completed fewer than two steps in the {CALM[0]:g} s before a kill"
        )
    return step_metrics.excess_gap(reader.read(), survivors, killed_at, until, normal)


def measure_recovery(args: argparse.Namespace) -> dict[str, Any]:
    """Kill servers and workers of one job alternately, and return that section of the report."""
    delays: dict[str, list[float]] = {"server": [], "worker": []}
    with _workspace() as (sandbox, _):
        workers = WorkerProcesses(sandbox)
        job = BenchJob(
            sandbox,
            "steps_reknit.py",
            [*workers.script_args, f"--slots={RECOVERY_SIZE}"],
            # Workers on one node would add their gradients before they upload them.
            nodes=RECOVERY_SIZE,
            flags=["--max-restarts", "1000000"],
        )
        job.start()
        servers = {
            f"rs{number}": job.start_server(f"rs{number}") for number in range(RECOVERY_SIZE)
        }
        with job.listening() as (_bus, log):

            def train_undisturbed() -> dict[str, set[int]]:
                """Let all workers train with all servers, and return the PIDs by worker."""
                since = time.time()

                def is_complete() -> bool:
                    done = workers.reader.read()
                    return _uses(log, servers) and step_metrics.whole(
                        done, sandbox.alive(), RECOVERY_SIZE, since
                    )

                waiting.until(is_complete, "all workers and servers", TIMEOUT, every=0.2)
                time.sleep(random.uniform(*CALM))
                return workers.workers()

            for number in range(args.kills):
                pids = set[int]().union(*train_undisturbed().values())
                server = servers.pop(f"rs{number}")
                killed_at = time.time()
                server.process.kill()
                delays["server"].append(next_step_delay(workers, killed_at, pids))
                replacement = f"rs{number + RECOVERY_SIZE}"
                servers[replacement] = job.start_server(replacement)

                running = train_undisturbed()
                victim = sorted(running)[number % len(running)]
                pids = set[int]().union(*running.values()) - running[victim]
                # The agent replaces the worker.
                delays["worker"].append(
                    next_step_delay(workers, workers.signal(victim, signal.SIGKILL), pids)
                )
        job.terminate()
    return {
        f"{victim}_delay_s": {
            **median_and_max(seconds),
            "kills": [round(one, 4) for one in seconds],
        }
        for victim, seconds in delays.items()
    }


# The report

SECTIONS: dict[str, Callable[[argparse.Namespace], dict[str, Any]]] = {
    "allreduce": measure_allreduce,
    "training": measure_training,
    "recovery": measure_recovery,
}


def measured(args: argparse.Namespace) -> dict[str, Any]:
    """Run the selected sections, and return the JSON report."""
    report: dict[str, Any] = {"machine": machine.describe(), "mbit": args.mbit}
    for name in args.only:
        report[name] = SECTIONS[name](args)
        print(f"{name}: {json.dumps(report[name])}", file=sys.stderr, flush=True)
    if (section := report.get("allreduce")) is None:
        return report
    return (
        {name: section.pop(name) for name in TARGETS}
        | {"identical": all(section["identical"].values())}
        | report
    )


def misses(report: dict[str, Any]) -> list[str]:
    """Return a message for each target that the measured sections miss."""
    found = []
    if section := report.get("allreduce"):
        found += [
            f"{name} is {report[name]}, below the target of {target}"
            for name, target in TARGETS.items()
            if report[name] < target
        ]
        found += [
            f"the sum of {name} is not the ordered sum"
            for name, same in section["identical"].items()
            if not same
        ]
        found += [
            f"the server {server} carried no chunks for {name}"
            for name, chunks in section["chunks"].items()
            for server, count in chunks.items()
            if not count
        ]
    if section := report.get("training"):
        if not section["same_hash"]:
            found.append(
                f"the jobs with fp32 gradients ended with different hashes: {section['hashes']}"
            )
        ratio = section["ratios_vs_ddp"].get("servers")
        target = MIN_SLOW_TRAINING_RATIO if report["mbit"] <= SLOW_MBIT else MIN_TRAINING_RATIO
        if ratio is not None and ratio < target:
            found.append(f"a step with servers is {ratio} x DDP, below the target of {target}")
    if section := report.get("recovery"):
        server, worker = section["server_delay_s"]["median"], section["worker_delay_s"]["median"]
        if server > worker:
            found.append(
                f"a killed server delays the next step by {server} s, and a killed worker only by "
                f"{worker} s"
            )
    return found


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--only",
        type=lambda text: text.split(","),
        default=list(SECTIONS),
        help="comma-separated sections to run",
    )
    parser.add_argument(
        "--mbit",
        type=float,
        default=200,
        help="bandwidth of each host in each direction, in Mbit/s",
    )
    parser.add_argument(
        "--floats", type=int, default=4_000_000, help="gradient elements in each all-reduce"
    )
    parser.add_argument(
        "--rounds", type=int, default=3, help="measurements of each compared system"
    )
    parser.add_argument(
        "--jobs",
        nargs="+",
        choices=TRAINING_FLAGS,
        default=list(TRAINING_FLAGS),
        help="training jobs (default: all)",
    )
    parser.add_argument("--steps", type=int, default=100, help="steps of each training job")
    parser.add_argument(
        "--kills", type=int, default=5, help="number of killed servers, and of killed workers"
    )
    parser.add_argument("--json", action="store_true", help="print the results as JSON on stdout")
    args = parser.parse_args()
    if unknown := sorted(set(args.only) - SECTIONS.keys()):
        parser.error(f"unknown sections {', '.join(unknown)}; choose from {', '.join(SECTIONS)}")
    try:
        if args.only != ["recovery"]:
            if not shutil.which("tc"):
                parser.error("tc is missing; install it with: apt-get install iproute2")
            enter_private_network()
        report = measured(args)
    except NoHosts as error:
        parser.error(f"failed to create the simulated hosts: {error}")
    if args.json:
        print(json.dumps(report, indent=2))
    else:
        print(*(f"{name}: {value}" for name, value in report.items()), sep="\n")
    missed = misses(report)
    for message in missed:
        print(f"missed: {message}", file=sys.stderr)
    return 1 if missed else 0


if __name__ == "__main__":
    sys.exit(main())
