"""Measures the all-reduce's utilization of a lossy, high-latency link: `python bench/links.py --json`.

Two hosts (network namespaces) are connected at 100 Mbit/s with a 30 ms round trip and 1% packet
loss in each direction. Their default congestion control is loss-based, as on most machines. Each
direction carries the gradients once, and utilization is gradient bytes per second divided by the
link's capacity, so headers and retransmissions reduce it. gloo is measured on the same link, and
every sum is verified. The exit status is 1 if utilization is below 0.8.
"""

from __future__ import annotations

import argparse
import json
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from allreduce import Group
from harness import machine
from harness.hosts import Host, Hosts, NoNetworks, own_network
from harness.job import SCRIPTS
from harness.offspring import ProcessTracker

LIMIT = 0.8


def sent(host: Host) -> int:
    """Return the number of bytes that a host has sent over the link, including headers."""
    shown = subprocess.check_output(["ip", "-j", "-s", "link", "show", f"a{host.port}"])
    return int(json.loads(shown)[0]["stats64"]["tx"]["bytes"])


def measured(args: argparse.Namespace) -> dict[str, Any]:
    """Run the benchmark and return its JSON report."""
    document = {
        "machine": machine.describe(),
        "round_trip_ms": args.ms,
        "loss_percent": args.loss,
        "mbit": args.mbit,
    }
    with (
        tempfile.TemporaryDirectory(prefix="bench-") as path,
        ProcessTracker() as offspring,
        ExitStack() as stack,
    ):
        directory = Path(path)
        network = Hosts(offspring, directory)
        hosts = [network.add(), network.add()]
        for host in hosts:
            subprocess.run(
                [*host.prefix, "sysctl", "-qw", "net.ipv4.tcp_congestion_control=reno"], check=True
            )
        command = [
            SCRIPTS / "long_path.sh",
            hosts[0].port,
            directory,
            args.ms / 2,
            args.loss,
            args.mbit,
        ]
        line = offspring.start(
            list(map(str, command)), tag="hosts", log=directory / "line.log", env={}, cwd=directory
        )
        while not (directory / "ready").exists():
            if line.poll() is not None:
                raise NoNetworks((directory / "line.log").read_text())
            time.sleep(0.05)
        # gloo is too slow for the full size.
        for system, floats in (("ring", args.floats), ("gloo", args.floats // 20)):
            group = Group(system, 2, directory, offspring, stack, hosts=hosts)
            group.turn(floats, 1)
            before = sent(hosts[0])
            shares = [
                round(32 * floats / group.turn(floats, 1) / (1e3 * args.mbit), 3)
                for _ in range(args.rounds)
            ]
            document[system] = {
                "floats": floats,
                "share_of_line": statistics.median(shares),
                "rounds": shares,
                "bytes_sent_a_byte": round(
                    (sent(hosts[0]) - before) / (4 * floats * args.rounds), 3
                ),
            }
            group.end()
    return document


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--ms", type=float, default=30, help="round-trip time in milliseconds")
    parser.add_argument(
        "--loss", type=float, default=1, help="packet loss in percent, in each direction"
    )
    parser.add_argument("--mbit", type=float, default=100)
    parser.add_argument("--floats", type=int, default=10_000_000)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--json", action="store_true", help="print the results as JSON on stdout")
    args = parser.parse_args()
    if not shutil.which("wirefilter") or not shutil.which("vde_switch"):
        parser.error("missing tools; install them with: apt-get install vde-switch vde-wirefilter")
    try:
        own_network()
        found = measured(args)
    except NoNetworks as error:
        parser.error(f"failed to create the simulated link: {error}")
    print(
        json.dumps(found, indent=2)
        if args.json
        else f"ring: {found['ring']}\ngloo: {found['gloo']}"
    )
    if (share := found["ring"]["share_of_line"]) < LIMIT:
        print(f"link utilization is {share}, below the target of {LIMIT}", file=sys.stderr)
    return int(share < LIMIT)


if __name__ == "__main__":
    sys.exit(main())
