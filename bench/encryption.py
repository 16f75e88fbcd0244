"""Measures what `--no-encrypt-links` gains: `python bench/encryption.py`.

Two ring peers on separate hosts (network namespaces) all-reduce the same gradients with and without
encryption, in alternating rounds. Without `--mbit`, only the CPU limits the links, which is the
worst case for encryption. In the JSON report, `speedup` is the median ratio of the two times.
"""

from __future__ import annotations

import argparse
import json
import statistics
from contextlib import ExitStack

from benchlib import tables
from benchlib.job import workspace
from benchlib.reduce_peers import Group
from harness.hosts import Hosts, enter_private_network

FLAGS = {"encrypted": "--encrypt-links", "unencrypted": "--no-encrypt-links"}
ALL_REDUCES = 3
"""The number of all-reduces in each measurement."""


def measure(floats: int, rounds: int, mbit: float | None) -> dict[str, list[float]]:
    """Return the milliseconds per all-reduce in each round, for each entry of `FLAGS`."""
    with workspace() as sandbox, Hosts(local=True, mbit=mbit) as network, ExitStack() as stack:
        hosts = [network.add(), network.add()]
        groups = {}
        for name, flag in FLAGS.items():
            directory = sandbox.directory / name
            directory.mkdir()
            groups[name] = Group("ring", 2, directory, sandbox, stack, hosts=hosts, flags=[flag])
            groups[name].turn(floats, 1)  # The first all-reduce allocates the buffers.

        times: dict[str, list[float]] = {name: [] for name in groups}
        for _ in range(rounds):
            for name, group in groups.items():
                times[name].append(group.turn(floats, ALL_REDUCES))
        for group in groups.values():
            group.end()
        return times


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--floats", type=int, default=10_000_000, help="number of gradients")
    parser.add_argument("--rounds", type=int, default=9)
    parser.add_argument("--mbit", type=float, help="bandwidth of each host, in Mbit/s")
    parser.add_argument("--json", action="store_true", help="print the result as JSON")
    args = parser.parse_args()
    enter_private_network()

    times = measure(args.floats, args.rounds, args.mbit)
    ratios = [a / b for a, b in zip(times["encrypted"], times["unencrypted"], strict=True)]
    result = {f"{name}_ms": round(statistics.median(each), 1) for name, each in times.items()}
    report = {"floats": args.floats, "mbit": args.mbit, **result, "samples_ms": times}
    report["speedup"] = round(statistics.median(ratios), 2)
    print(json.dumps(report) if args.json else tables.markdown(tables.encryption(report)))


if __name__ == "__main__":
    main()
