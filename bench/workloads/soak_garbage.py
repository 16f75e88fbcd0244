"""Sends garbage to every port that some processes serve, and prints those ports.

The arguments are a seed and the PIDs. This script must run in the network namespace of the
processes.
"""

from __future__ import annotations

import contextlib
import random
import socket
import sys
import time

import psutil

HOLD_SECONDS = 1.0
"""The time for which the connections stay open, so that the servers also have to handle clients
that stall.
"""


def payloads(rng: random.Random) -> list[bytes]:
    """Return random bytes, extreme length prefixes, and malformed beginnings of TLS and HTTP."""
    prefixes = (
        b"",
        b"\xff" * 16,
        b"\x00" * 16,
        b"\x16\x03\x01\x02\x00\x01",
        b"GET /",
        b"POST / HTTP/1.1\r\n",
    )
    return [
        b"",
        *(prefix + rng.randbytes(size) for prefix in prefixes for size in (1, 1400, 60_000)),
    ]


def served_ports(pids: list[int]) -> set[tuple[socket.SocketKind, str, int]]:
    """Return the type, address and port of each listening TCP or unconnected UDP socket."""
    ports = set()
    for pid in pids:
        with contextlib.suppress(psutil.Error):
            for each in psutil.Process(pid).net_connections("inet"):
                if each.status == psutil.CONN_LISTEN or (
                    each.type == socket.SOCK_DGRAM and not each.raddr
                ):
                    ports.add((each.type, each.laddr.ip, each.laddr.port))
    return ports


def main(seed: int, pids: list[int]) -> None:
    rng = random.Random(seed)
    reached = set()
    with contextlib.ExitStack() as connections:
        for kind, host, port in sorted(served_ports(pids)):
            for payload in payloads(rng):
                family = socket.AF_INET6 if ":" in host else socket.AF_INET
                connection = connections.enter_context(socket.socket(family, kind))
                connection.settimeout(0.2)
                # The server may close the connection at any time.
                with contextlib.suppress(OSError):
                    connection.connect((host, port))
                    if connection.send(payload):
                        reached.add(f"{'tcp' if kind == socket.SOCK_STREAM else 'udp'}/{port}")
        time.sleep(HOLD_SECONDS)
    print(" ".join(sorted(reached)))


if __name__ == "__main__":
    main(int(sys.argv[1]), [int(pid) for pid in sys.argv[2:]])
