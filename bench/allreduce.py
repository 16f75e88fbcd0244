"""Compares the latency of reknit's ring all-reduce with gloo's: `python bench/allreduce.py --json`.

The benchmark runs real processes over loopback, with two micro-batches per worker. The ring sums
all micro-batches in a fixed order, using the same code as the workers; gloo reduces each worker's
local sum. The two systems alternate (A B, B A, …). Each round waits for an idle machine and records
the CPU use of other processes.

The result of a turn is the mean latency of the slowest worker. Each configuration reports the
median over its rounds (only the undisturbed rounds, if there are at least two) and the median ratio
gloo / ring. The exit status is 1 if a ratio is below 0.9.

With `--tls`, the benchmark instead compares the ring over TLS with the ring over plain TCP, both
without shared memory. The ratio is then the latency with TLS divided by the latency with TCP, and
it has no target.
"""

from __future__ import annotations

import argparse
import json
import statistics
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from multiprocessing.connection import Connection, Listener, wait
from pathlib import Path
from typing import Any

from harness import machine
from harness.hosts import Host
from harness.job import SCRIPTS
from harness.offspring import ProcessTracker

from reknit.security import authority
from reknit.security.key_file import key_path

LIMIT = 0.9
FLOATS = (1_000, 250_000, 4_000_000, 25_000_000)
SYSTEMS = ("ring", "gloo")
IDLE_TIMEOUT = 10.0
"""Maximum seconds that a round waits for an idle machine."""
REPLY_TIMEOUT = 120.0
"""Maximum seconds that a peer process may take for one turn."""


class NoAnswer(Exception):
    """Raised if a peer process has died or does not respond."""


class Group:
    """The connected peer processes of one all-reduce implementation, on loopback or each on one of `hosts`.

    `flags` are passed to bench/workloads/reduce_peer.py. Two groups of the same system need
    different directories.
    """

    def __init__(
        self,
        system: str,
        size: int,
        directory: Path,
        offspring: ProcessTracker,
        stack: ExitStack,
        *,
        hosts: Sequence[Host] = (),
        flags: Sequence[str] = (),
    ) -> None:
        self._log = directory / f"{system}.log"
        self._peers: list[Connection] = []
        listeners = [
            stack.enter_context(Listener(str(directory / f"{system}{rank}")))
            for rank in range(size)
        ]
        for rank, listener in enumerate(listeners):
            command = [
                sys.executable,
                str(SCRIPTS / "reduce_peer.py"),
                system,
                str(directory),
                str(rank),
                str(size),
            ]
            offspring.start(
                [*hosts[rank].prefix, *command, hosts[rank].address, *flags]
                if hosts
                else [*command, *flags],
                tag=system,
                log=self._log,
                env={"OMP_NUM_THREADS": "1"},
                cwd=directory,
            )
            # This blocks forever if the peer dies before connecting, which is unlikely because it
            # only imports first.
            self._peers.append(stack.enter_context(listener.accept()))
        if system == "ring":
            addresses = self._replies()
            self._broadcast(addresses)
        self._replies()

    def turn(self, floats: int, times: int) -> float:
        """Run `times` all-reduces and verify the last sum.

        Returns the slowest peer's milliseconds per all-reduce.
        """
        ms = self.measure(floats, times)
        self._broadcast("check")
        self._replies()  # Verify afterward, so that a fast peer does not disturb the slower ones.
        return ms

    def measure(self, floats: int, times: int) -> float:
        """Run `times` all-reduces, and return the slowest peer's milliseconds per all-reduce."""
        self._broadcast((floats, times))
        return float(1e3 * max(self._replies()) / times)

    def reports(self) -> list[dict[str, Any]]:
        """Return the report of each ring peer or reduction server."""
        self._broadcast("report")
        return self._replies()

    def end(self) -> None:
        """Tell all peer processes to exit."""
        self._broadcast(None)

    def _broadcast(self, message: Any) -> None:
        for peer in self._peers:
            peer.send(message)

    def _replies(self) -> list[Any]:
        found: dict[int, Any] = {}
        while len(found) < len(self._peers):
            pending = [peer for peer in self._peers if id(peer) not in found]
            ready = wait(pending, REPLY_TIMEOUT)
            try:
                if not ready:
                    raise EOFError
                for peer in ready:
                    assert isinstance(peer, Connection)
                    found[id(peer)] = peer.recv()
            except (EOFError, OSError):
                raise NoAnswer(self._log.read_text(errors="replace")[-2000:]) from None
        return [found[id(peer)] for peer in self._peers]


@dataclass(frozen=True, slots=True)
class Turn:
    """One measurement: the milliseconds per all-reduce, and the fraction of CPU time used by other processes."""

    ms: float
    others: float


Round = dict[str, Turn]


def start_tcp_and_tls_rings(
    size: int, directory: Path, offspring: ProcessTracker, stack: ExitStack
) -> dict[str, Group]:
    """Start one ring over plain TCP and one over TLS.

    Neither uses shared memory, which would bypass the encryption.
    """
    secure = directory / "secure"
    authority.create(secure)
    tcp = ["--no-shared-memory"]
    tls = [*tcp, f"--credentials={key_path(secure)}"]
    groups: dict[str, Group] = {}
    for name, flags in (("tcp", tcp), ("tls", tls)):
        (directory / name).mkdir()
        groups[name] = Group("ring", size, directory / name, offspring, stack, flags=flags)
    return groups


def rounds(
    groups: dict[str, Group], floats: int, count: int, seconds: float, offspring: ProcessTracker
) -> Iterator[Round]:
    """Yield rounds in which each group is measured once, in alternating order."""
    times = {}
    for system, group in groups.items():
        group.turn(floats, 2)  # Warm up the new buffers.
        times[system] = max(2, round(1e3 * seconds / group.turn(floats, 3)))
    for number in range(count):
        machine.wait_until_quiet(IDLE_TIMEOUT)
        found = {}
        for system in list(groups) if number % 2 == 0 else list(groups)[::-1]:
            before = machine.Busy.now(offspring)
            ms = groups[system].turn(floats, times[system])
            found[system] = Turn(ms, machine.Busy.now(offspring).others_since(before))
        yield found


def cell(workers: int, floats: int, measured: list[Round]) -> dict[str, Any]:
    """Summarize the rounds of one combination of worker count and tensor size.

    The ratio is the latency of the second system in the first round divided by that of the first
    system.
    """
    first, second = measured[0]
    quiet = [
        entry for entry in measured if max(turn.others for turn in entry.values()) < machine.QUIET
    ]
    counted = quiet if len(quiet) >= 2 else measured
    found: dict[str, Any] = {"workers": workers, "floats": floats}
    for system in (first, second):
        took = [entry[system].ms for entry in counted]
        found[f"{system}_ms"] = round(statistics.median(took), 3)
        found[f"{system}_ms_min"] = round(min(took), 3)
    found["ratio"] = round(
        statistics.median(entry[second].ms / entry[first].ms for entry in counted), 3
    )
    found["quiet_rounds"] = len(quiet)
    found["rounds"] = len(measured)
    return found


def measured(
    workers: list[int],
    floats: list[int],
    *,
    count: int = 5,
    seconds: float = 0.5,
    tls: bool = False,
) -> dict[str, Any]:
    """Measure all combinations of worker count and tensor size, and return the JSON report."""
    document: dict[str, Any] = {"machine": machine.describe(), "cells": []}
    for size in workers:
        with (
            tempfile.TemporaryDirectory(prefix="bench-", ignore_cleanup_errors=True) as path,
            ProcessTracker() as offspring,
            ExitStack() as stack,
        ):
            if tls:
                groups = start_tcp_and_tls_rings(size, Path(path), offspring, stack)
            else:
                groups = {
                    system: Group(system, size, Path(path), offspring, stack) for system in SYSTEMS
                }
            for number in floats:
                found = cell(size, number, list(rounds(groups, number, count, seconds, offspring)))
                document["cells"].append(found)
                print(found, file=sys.stderr, flush=True)
            for group in groups.values():
                group.end()
    # A high ratio is good in the comparison with gloo, and bad in the comparison of TLS with TCP.
    worst_first = sorted(document["cells"], key=lambda entry: entry["ratio"], reverse=tls)
    document["worst"] = worst_first[0] if worst_first else None
    document["load_1m_after"] = machine.load()
    return document


def misses(found: dict[str, Any]) -> list[str]:
    """Return a message for each configuration whose speed relative to gloo is below the limit."""
    return [
        f"{entry['ratio']} x gloo with {entry['workers']} workers and {entry['floats']} floats, "
        f"limit {LIMIT}"
        for entry in found["cells"]
        if entry["ratio"] < LIMIT
    ]


def _numbers(text: str) -> list[int]:
    return [int(float(number)) for number in text.split(",")]


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--workers", type=_numbers, default=[2, 4, 8], help="comma-separated worker counts"
    )
    parser.add_argument(
        "--floats",
        type=_numbers,
        default=list(FLOATS),
        help="comma-separated tensor sizes, in elements",
    )
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument(
        "--seconds", type=float, default=0.5, help="approximate duration of each measurement"
    )
    parser.add_argument(
        "--tls", action="store_true", help="compare the ring over TLS with the ring over plain TCP"
    )
    parser.add_argument("--json", action="store_true", help="print the results as JSON on stdout")
    args = parser.parse_args()
    found = measured(
        args.workers, args.floats, count=args.rounds, seconds=args.seconds, tls=args.tls
    )
    print(json.dumps(found, indent=2) if args.json else found["worst"])
    missed = [] if args.tls else misses(found)
    for message in missed:
        print(message, file=sys.stderr)
    return 1 if missed else 0


if __name__ == "__main__":
    sys.exit(main())
