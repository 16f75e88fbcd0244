"""Times a whole job of an unchanged Trainer without failures, under reknit and under torchrun.

The job trains for two epochs, and evaluates and saves after each. It then evaluates its best model,
predicts and saves again. The cases are:

    ring       Four workers in ring mode.
    loaders    The same with two loader processes for each worker.
    hosts      The same on four hosts, with a round trip of 2 ms between any two.
    large      Eight workers in ring mode, with ten times the training samples.
    restart    Four workers in restart mode.

The exit status is 1 if reknit runs other steps than torchrun, or exceeds a limit for its time in
train() or for its loaded samples. Both count from the end of the first step.

The benchmark needs iproute2, and root or user namespaces. The case `hosts` also needs
`apt-get install vde-switch vde-wirefilter`.
"""

from __future__ import annotations

import argparse
import json
import secrets
import shutil
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from benchlib import tables
from benchlib.job import NAME, SCRIPTS, workspace
from benchlib.soak.commands import disable_dns
from harness.hosts import Host, Hosts, NoHosts, enter_private_network
from harness.job import TORCHRUN
from harness.sandbox import REKNIT, Sandbox, until_or_exit
from harness.waiting import until

# The limits of reknit / torchrun.
MAX_TRAINING_TIME = 1.1
MAX_LARGE_TRAINING_TIME = 1.03
MAX_LOADED_SAMPLES = 1.15

_SAMPLES = 1280
_HELD_OUT = 640
# wirefilter rounds a delay down to whole milliseconds, so only one direction of a link has one.
_DELAY = "LR1"
_MBIT = 10_000
_PORT = 29400
_TIMEOUT = 900.0
# A closed port answers a connection with a reset, which takes one round trip.
_PING = """
import socket, statistics, sys, timeit
connect = lambda: socket.socket().connect_ex((sys.argv[1], 1))
print(1000 * statistics.median(timeit.repeat(connect, number=1, repeat=101)))
"""


@dataclass(frozen=True)
class Job:
    """What both launchers run. The workers are divided equally among the hosts."""

    workers: int = 4
    hosts: int = 1
    loaders: int = 0
    samples: int = _SAMPLES


@dataclass(frozen=True)
class Case:
    title: str
    job: Job
    mode: str = "ring"
    max_training_time: float = MAX_TRAINING_TIME


CASES = {
    "ring": Case("Ring of 4", Job()),
    "loaders": Case("Ring of 4, with 2 loaders each", Job(loaders=2)),
    "hosts": Case("Ring of 4 hosts", Job(hosts=4)),
    "large": Case(
        "Ring of 8, with 10 times the samples",
        Job(workers=8, samples=10 * _SAMPLES),
        max_training_time=MAX_LARGE_TRAINING_TIME,
    ),
    "restart": Case("4 ranks in restart mode", Job(), mode="restart"),
}


def summarize(records: str, started_at: float, ended_at: float) -> dict[str, float]:
    """Divide the time of a command into phases, and count its work after the first step."""
    rows = [(float(at), phase, work) for at, _, phase, work in map(str.split, records.splitlines())]
    first_step = min(at for at, _, work in rows if work == "step-1")
    after_training = min(at for at, phase, _ in rows if phase == "after")
    last_line = max(at for at, _, work in rows if work == "end")
    counted = [work for at, _, work in rows if at >= first_step]
    steps = [int(work.removeprefix("step-")) for work in counted if work.startswith("step-")]
    return {
        "steps": max(steps),
        "loaded_samples": counted.count("load-train"),
        "start_s": round(first_step - started_at, 3),
        "training_s": round(after_training - first_step, 3),
        "after_training_s": round(last_line - after_training, 3),
        "exit_s": round(ended_at - last_line, 3),
        "command_s": round(ended_at - started_at, 3),
    }


def misses(results: list[dict[str, Any]]) -> list[str]:
    """Describe the limits that reknit has missed."""
    found = []
    for result in results:
        name, own, peer = result["case"], result["reknit"], result["torchrun"]
        if own["steps"] != peer["steps"]:
            found.append(f"{name}: {own['steps']} steps instead of {peer['steps']}")
        for key, measure, limit in (
            ("training_s", "time in train()", CASES[name].max_training_time),
            ("loaded_samples", "loaded samples", MAX_LOADED_SAMPLES),
        ):
            if (ratio := own[key] / peer[key]) > limit:
                found.append(f"{name}: {ratio:.3f} of torchrun's {measure} exceeds {limit}")
    return found


def add_distant_host(sandbox: Sandbox, network: Hosts) -> Host:
    """Add a host whose link adds 1 ms to each round trip."""
    host = network.add()
    directory = sandbox.directory / host.name
    link = [host.name, directory, _DELAY, 0, _MBIT]
    command = sandbox.spawn([SCRIPTS / "long_path.sh", *map(str, link)])
    until_or_exit([command], (directory / "ready").exists, f"the link of {host.name}")
    return host


def launcher_command(system: str, job: Job, hosts: Sequence[Host], rank: int) -> list[str]:
    """Return the command of one host, without the script."""
    flags = [f"--nproc-per-node={job.workers // job.hosts}"]
    if job.hosts == 1:
        flags.append("--standalone")
    else:
        flags += [f"--nnodes={job.hosts}", f"--node-rank={rank}"]
        flags += [f"--master-addr={hosts[0].address}", f"--master-port={_PORT}"]
    if system == "torchrun":
        return [*TORCHRUN, *flags]
    if system == "ring":
        flags += ["--ring", f"--slots={job.workers}"]
        if job.hosts > 1:  # Unlike these hosts, real ones share no memory.
            flags += ["--no-shared-memory", "--checkpoint-dir=checkpoints"]
    return [*REKNIT, "run", "--attach", f"--job={NAME}", *flags]


def run_job(system: str, job: Job, hosts: Sequence[Host], scale: float) -> dict[str, float]:
    """Run a job under torchrun or in one of reknit's modes, and summarize its records."""
    with workspace() as sandbox:
        records = sandbox.directory / "records"
        script = [SCRIPTS / "whole_job.py", records, f"--loaders={job.loaders}"]
        script += [f"--samples={job.samples * scale:.0f}", f"--held-out={_HELD_OUT * scale:.0f}"]
        shared = {
            "GLOO_SOCKET_IFNAME": "eth0",
            "OMP_NUM_THREADS": "1",
            "REKNIT_SECRET": secrets.token_hex(32),
        }
        started_at = time.time()
        for rank, host in enumerate(hosts):
            # torchrun announces its host name, which thus needs no name server.
            boot = ("unshare", "--uts", "sh", "-c", 'hostname "$0" && exec "$@"', host.address)
            sandbox.spawn(
                [*host.wrap, *boot, *launcher_command(system, job, hosts, rank), *script],
                variables=shared | {"REKNIT_HOME": str(sandbox.home / host.name)},
            )

        def has_ended() -> bool:
            codes = [command.process.poll() for command in sandbox.commands]
            return any(codes) or None not in codes

        until(has_ended, f"the end of the job under {system}", _TIMEOUT, every=0.02)
        ended_at = time.time()
        for command in sandbox.commands:
            if code := command.process.returncode:
                sys.exit(f"the job under {system} exited with {code}:\n{command.shown[-4000:]}")
        return summarize(records.read_text(), started_at, ended_at)


def measure(names: Sequence[str], scale: float) -> list[dict[str, Any]]:
    """Run each case. Cases with the same job share its run under torchrun."""
    results = []
    under_torchrun: dict[Job, dict[str, float]] = {}
    for name in names:
        case = CASES[name]
        job = case.job
        result: dict[str, Any] = {"case": name, "title": case.title}
        with Hosts(local=True) as network, workspace() as links:
            if job.hosts == 1:
                hosts = [network.add()]
            else:
                hosts = [add_distant_host(links, network) for _ in range(job.hosts)]
                ping = network.at(hosts[0], sys.executable, "-c", _PING, hosts[-1].address)
                result["round_trip_ms"] = round(float(ping), 2)
            if job not in under_torchrun:
                under_torchrun[job] = run_job("torchrun", job, hosts, scale)
            result["torchrun"] = under_torchrun[job]
            result["reknit"] = run_job(case.mode, job, hosts, scale)
        results.append(result)
        print(result, file=sys.stderr, flush=True)
    return results


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--cases", nargs="+", choices=CASES, default=list(CASES), help="default: all"
    )
    parser.add_argument(
        "--scale", type=float, default=1.0, help="a factor for the sizes of the data sets"
    )
    parser.add_argument("--json", action="store_true", help="print the results as JSON")
    args = parser.parse_args()
    if "hosts" in args.cases and not all(map(shutil.which, ("vde_switch", "wirefilter"))):
        sys.exit("the case `hosts` needs: apt-get install vde-switch vde-wirefilter")
    try:
        enter_private_network("--mount")
    except NoHosts as error:
        sys.exit(f"failed to create namespaces: {error}")
    disable_dns()

    results = measure(args.cases, args.scale)
    report = {"scale": args.scale, "cases": results, "misses": misses(results)}
    print(json.dumps(report, indent=2) if args.json else tables.markdown(tables.whole_job(report)))
    for miss in report["misses"]:
        print(f"missed: {miss}", file=sys.stderr)
    return 1 if report["misses"] else 0


if __name__ == "__main__":
    sys.exit(main())
