"""What the workers of a round share: torch's store, on the first of them.

Each worker listens for its whole life, at the address that it registers with. The first member of a round makes
another store there for the scripts, a fresh one each time, and says its port.
"""

from __future__ import annotations

import socket
from datetime import timedelta

from torch.distributed import TCPStore  # type: ignore[attr-defined]

from reknit.core.discovery.address import join, split

_PATIENCE = timedelta(seconds=10)


class RoundStore:
    """A worker's own store, and its way to that of the present round.

    Args:
        host: address of this node that the others can reach.
    """

    def __init__(self, host: str) -> None:
        self._own = _serve(host)
        self._of_scripts: TCPStore | None = None
        self._first, self._key = "", ""
        self.address = join(host, self._own.port)

    def enter(self, first: str, number: int) -> tuple[str, str]:
        """Come to the store of a round; return where that of its scripts is, host and port.

        Args:
            first: address of the round's first member.
            number: of the round.

        Raises:
            RuntimeError: it does not answer: it is about to be taken out of the world.
        """
        self._first, self._key = first, f"round/{number}"
        host, _ = split(first)
        self._of_scripts = None
        if first == self.address:
            self._of_scripts = _serve(host)
            self._own.set(f"{self._key}/port", str(self._of_scripts.port))
        return host, self._reach().get(f"{self._key}/port").decode()

    def blame(self, worker: str) -> str:
        """Say whose script failed; return who was named first."""
        return str(self._reach().compare_set(f"{self._key}/failed", "", worker).decode())

    def count(self) -> int:
        """Say that one more script has ended with 0; return how many have in all."""
        return int(self._reach().add(f"{self._key}/ended", 1))

    def _reach(self) -> TCPStore:
        """Connect anew: firewalls forget a connection on which nothing was said for as long as a script trains."""
        if self._first == self.address:
            return self._own
        host, port = split(self._first)
        return TCPStore(host, port, None, False, _PATIENCE)


def _serve(host: str) -> TCPStore:
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    listener = socket.socket(family)  # torch's own would listen on all addresses of the machine
    listener.bind((host, 0))
    listener.listen(1024)
    port = listener.getsockname()[1]
    return TCPStore(host, port, None, True, _PATIENCE, wait_for_workers=False, master_listen_fd=listener.detach())
