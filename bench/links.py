"""How much of a long, lossy line an all-reduce uses: `python bench/links.py --json`.

Two hosts (network namespaces) with 30 ms there and back, 100 Mbit/s and 1 % loss each way, whose default congestion
control takes loss for congestion, as that of most machines does. Each direction carries the gradients once: the share
is their bytes a second over the line's; headers and what is sent again count against it. Beside it gloo, on the same
line. Every sum is checked. Exit status 1 below 0.8.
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
from harness.offspring import Offspring

LIMIT = 0.8


def sent(host: Host) -> int:
    """Bytes that the line has carried from a host, headers included."""
    shown = subprocess.check_output(["ip", "-j", "-s", "link", "show", f"a{host.port}"])
    return int(json.loads(shown)[0]["stats64"]["tx"]["bytes"])


def measured(args: argparse.Namespace) -> dict[str, Any]:
    """Measure and return the document."""
    document = {"machine": machine.describe(), "round_trip_ms": args.ms, "loss_percent": args.loss, "mbit": args.mbit}
    with tempfile.TemporaryDirectory(prefix="bench-") as path, Offspring() as offspring, ExitStack() as stack:
        folder = Path(path)
        network = Hosts(offspring, folder)
        hosts = [network.add(), network.add()]
        for host in hosts:
            subprocess.run([*host.prefix, "sysctl", "-qw", "net.ipv4.tcp_congestion_control=reno"], check=True)
        words = [SCRIPTS / "long_path.sh", hosts[0].port, folder, args.ms / 2, args.loss, args.mbit]
        line = offspring.start(list(map(str, words)), tag="hosts", log=folder / "line.log", env={}, cwd=folder)
        while not (folder / "ready").exists():
            if line.poll() is not None:
                raise NoNetworks((folder / "line.log").read_text())
            time.sleep(0.05)
        for system, floats in (("ring", args.floats), ("gloo", args.floats // 20)):  # gloo would take minutes
            group = Group(system, 2, folder, offspring, stack, hosts=hosts)
            group.turn(floats, 1)
            before = sent(hosts[0])
            shares = [round(32 * floats / group.turn(floats, 1) / (1e3 * args.mbit), 3) for _ in range(args.rounds)]
            document[system] = {
                "floats": floats,
                "share_of_line": statistics.median(shares),
                "rounds": shares,
                "bytes_sent_a_byte": round((sent(hosts[0]) - before) / (4 * floats * args.rounds), 3),
            }
            group.end()
    return document


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--ms", type=float, default=30, help="round trip")
    parser.add_argument("--loss", type=float, default=1, help="percent of the packets, each way")
    parser.add_argument("--mbit", type=float, default=100)
    parser.add_argument("--floats", type=int, default=10_000_000)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--json", action="store_true", help="one JSON document on stdout")
    args = parser.parse_args()
    if not shutil.which("wirefilter") or not shutil.which("vde_switch"):
        parser.error("needs: apt-get install vde-switch vde-wirefilter")
    try:
        own_network()
        found = measured(args)
    except NoNetworks as error:
        parser.error(f"the line cannot be made here: {error}")
    print(json.dumps(found, indent=2) if args.json else f"ring: {found['ring']}\ngloo: {found['gloo']}")
    if (share := found["ring"]["share_of_line"]) < LIMIT:
        print(f"{share} of the line is used, limit {LIMIT}", file=sys.stderr)
    return int(share < LIMIT)


if __name__ == "__main__":
    sys.exit(main())
