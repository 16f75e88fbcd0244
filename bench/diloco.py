"""Compares examples/diloco.py with DDP and torchft on a slow link: `python bench/diloco.py --json`.

Two workers run on separate hosts (network namespaces), whose links are limited in both directions.
All systems train the same model on the same batches, with the same schedule of learning rates.

reknit           The unchanged example, with one replica per worker.
ddp              DDP over gloo, which sums the gradients after each batch.
ddp_accumulated  DDP that accumulates enough batches to send as little as reknit.
torchft          torchft's DiLoCo, whose inner moments stay private. It is installed on first use.

    sent_mb        What both hosts have sent from the launch to the exit, according to the counters
                   of their interfaces. This includes heartbeats, but no checkpoints.
    seconds        The time from the first forward pass to the last optimizer step.
    held_out_loss  The final cross-entropy per character.

The exit status is 1 if reknit's weights differ from those of the example in a single process, if a
worker is evicted, if reknit sends no fewer bytes than DDP, or if the accumulating DDP does not send
about as many bytes as reknit.
"""

from __future__ import annotations

import argparse
import json
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from benchlib import machine, peer_environments, tables
from benchlib.job import SCRIPTS, BenchJob, workspace
from benchlib.system_torchft import README
from harness.hosts import LOCAL_ADDRESS, Host, Hosts, NoHosts, enter_private_network
from harness.sandbox import Sandbox
from reknit.events import JobFinished, WorldChanged

Report = dict[str, Any]

ROOT = Path(__file__).resolve().parents[1]
SCRIPT = SCRIPTS / "diloco_systems.py"
SYSTEMS = ("reknit", "ddp", "ddp_accumulated", "torchft")
WORKERS = 2
INNER_STEPS = 30
ACCUMULATION = INNER_STEPS // 3  # A round of reknit sends the weights' change and two moments.
BATCHES_PER_SUM = {"ddp": 1, "ddp_accumulated": ACCUMULATION}
MAX_BYTES_MISMATCH = 0.25
LIGHTHOUSE = f"{LOCAL_ADDRESS}:29510"  # The port is free, because the network is private.
TIMEOUT = 1800.0
IDLE_TIMEOUT = 5.0


def example_arguments(args: argparse.Namespace) -> list[str]:
    return [f"--replicas={WORKERS}", f"--inner-steps={INNER_STEPS}", f"--rounds={args.rounds}"]


def printed_result(output: str) -> Report:
    """Return the held-out loss and the hash that a run has printed."""
    (line,) = [line for line in output.splitlines() if "held_out_loss" in line]
    return json.loads(line[line.index("{") :])


def sent_bytes(network: Hosts, host: Host) -> int:
    (link,) = json.loads(network.at(host, "ip", "-json", "-stats", "link", "show", "eth0"))
    return link["stats64"]["tx"]["bytes"]


def on_host(host: Host) -> list[str]:
    """Return a command prefix that also sets the hostname, which torchft announces to its peers."""
    rename = 'hostname "$0" && exec "$@"'
    return [*host.wrap, "unshare", "--uts", "sh", "-c", rename, host.address]


def run_reknit(sandbox: Sandbox, network: Hosts, args: argparse.Namespace) -> Report:
    arguments = ["reknit", *example_arguments(args)]
    job = BenchJob(sandbox, str(SCRIPT), arguments, nodes=WORKERS, min_nodes=WORKERS, hosts=network)
    job.start()
    with job.listening() as (_bus, log):
        if job.wait(TIMEOUT):
            raise RuntimeError(f"reknit's job failed:\n{job.describe()}")
        job.wait_for(lambda: log.of(JobFinished), "the outcome of the job")
    return {"evicted": [worker for world in log.of(WorldChanged) for worker in world.removed]}


def run_peer(system: str, sandbox: Sandbox, network: Hosts, args: argparse.Namespace) -> None:
    python = Path(sys.executable)
    env = {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "eth0"}
    if system == "torchft":
        python = args.torchft_python
        # The example imports reknit, whose top-level module needs no other packages.
        env |= {"PYTHONPATH": str(ROOT / "src"), "TORCHFT_LIGHTHOUSE": f"http://{LIGHTHOUSE}"}
        flags = dict(zip(README[::2], README[1::2], strict=True))
        flags |= {"--bind": LIGHTHOUSE, "--min_replicas": str(WORKERS)}
        lighthouse = python.parent / "torchft_lighthouse"
        sandbox.spawn([lighthouse, *map("=".join, flags.items())], tag="lighthouse")
    else:
        env["ACCUMULATION"] = str(BATCHES_PER_SUM[system])
    workers = [
        sandbox.spawn(
            [*on_host(host), python, SCRIPT, system, *example_arguments(args)],
            variables=env | {"RANK": str(rank), "ADDRESS": host.address},
        )
        for rank, host in enumerate([network.add() for _ in range(WORKERS)])
    ]
    for worker in workers:
        if worker.wait(TIMEOUT):
            raise RuntimeError(f"a worker of {system} failed:\n{worker.shown[-4000:]}")


def measure(system: str, args: argparse.Namespace) -> Report:
    """Train once with a system on new hosts."""
    machine.wait_until_quiet(IDLE_TIMEOUT)
    with workspace() as sandbox, Hosts(local=True, mbit=args.mbit) as network:
        run: Report = {"batches_per_sum": BATCHES_PER_SUM.get(system, INNER_STEPS)}
        if system == "reknit":
            run |= run_reknit(sandbox, network, args)
        else:
            run_peer(system, sandbox, network, args)
        sent = sum(sent_bytes(network, host) for host in network.hosts.values())
        times = [json.loads(file.read_text()) for file in sandbox.directory.glob("times-*.json")]
        seconds = max(each["end"] for each in times) - max(each["start"] for each in times)
        run |= {"sent_mb": round(sent / 1e6, 2), "seconds": round(seconds, 1)}
        run |= printed_result(sandbox.commands[0].shown)
        sandbox.terminate()  # The processes need the bridge to shut down gracefully.
    print(system, run, file=sys.stderr, flush=True)
    return run


def single_process_hash(args: argparse.Namespace) -> str:
    with workspace() as sandbox:
        command = [sys.executable, ROOT / "examples" / "diloco.py", *example_arguments(args)]
        example = sandbox.spawn(command, variables={"OMP_NUM_THREADS": "1"})
        if example.wait(TIMEOUT):
            raise RuntimeError(f"the example failed in a single process:\n{example.shown}")
        return printed_result(example.shown)["weights"]


def misses(runs: dict[str, Sequence[Report]], expected_hash: str) -> list[str]:
    """Describe each failed check, given the runs of each system."""
    found = []
    repeats = zip(runs["reknit"], runs["ddp"], runs["ddp_accumulated"], strict=True)
    for own, ddp, accumulated in repeats:
        if own["weights"] != expected_hash:
            found.append(f"the weights have the hash {own['weights']} instead of {expected_hash}")
        if own["evicted"]:
            found.append(f"healthy workers were evicted: {', '.join(own['evicted'])}")
        sent = f"reknit sent {own['sent_mb']} MB"
        if own["sent_mb"] >= ddp["sent_mb"]:
            found.append(f"{sent}, and DDP only {ddp['sent_mb']} MB")
        if abs(accumulated["sent_mb"] / own["sent_mb"] - 1) > MAX_BYTES_MISMATCH:
            found.append(f"{sent}, but DDP with accumulation {accumulated['sent_mb']} MB")
    return found


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--mbit", type=float, default=10, help="bandwidth of each host in each direction, in Mbit/s"
    )
    parser.add_argument(
        "--rounds", type=int, default=15, help=f"rounds of {INNER_STEPS} batches per worker"
    )
    parser.add_argument("--repeats", type=int, default=1, help="the number of runs per system")
    parser.add_argument("--torchft-python", type=Path, help="an interpreter that has torchft")
    parser.add_argument("--json", action="store_true", help="print the results as JSON on stdout")
    args = parser.parse_args()
    if not shutil.which("tc"):
        parser.error("tc is missing; install it with: apt-get install iproute2")
    try:
        # The installation needs the machine's network.
        args.torchft_python = peer_environments.TORCHFT.python(args.torchft_python)
        enter_private_network()
    except (peer_environments.NotInstalled, NoHosts) as error:
        parser.error(f"failed to prepare torchft and the simulated hosts: {error}")

    runs: dict[str, list[Report]] = {system: [] for system in SYSTEMS}
    for _ in range(args.repeats):
        for system in SYSTEMS:
            runs[system].append(measure(system, args))
    expected_hash = single_process_hash(args)
    report = {
        "mbit": args.mbit,
        "batches_per_worker": args.rounds * INNER_STEPS,
        "torchft": peer_environments.TORCHFT.version(args.torchft_python),
        "runs": runs,
        "single_process_hash": expected_hash,
        "misses": misses(runs, expected_hash),
    }
    if args.json:
        print(json.dumps(report, indent=2))
    else:
        print(tables.markdown(tables.diloco(report)))
    for miss in report["misses"]:
        print(f"missed: {miss}", file=sys.stderr)
    return 1 if report["misses"] else 0


if __name__ == "__main__":
    sys.exit(main())
