"""Controls the processes of `workloads/reduce_peer.py`, which time all-reduces."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from contextlib import ExitStack
from multiprocessing.connection import Connection, Listener, wait
from pathlib import Path
from typing import Any

from benchlib.job import SCRIPTS
from harness.hosts import Host
from harness.sandbox import Sandbox

REPLY_TIMEOUT = 120.0
"""Maximum seconds that a peer process may take for one turn."""


class NoAnswer(Exception):
    """Raised if a peer process has died or does not respond."""


class Group:
    """The connected peers of one all-reduce implementation, on loopback or on `hosts`.

    `flags` are passed to bench/workloads/reduce_peer.py. Two groups of the same system need
    different directories.
    """

    def __init__(
        self,
        system: str,
        size: int,
        directory: Path,
        sandbox: Sandbox,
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
            sandbox.spawn(
                [*hosts[rank].wrap, *command, hosts[rank].address, *flags]
                if hosts
                else [*command, *flags],
                tag=system,
                log=self._log,
                variables={"OMP_NUM_THREADS": "1"},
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
