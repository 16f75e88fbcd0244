"""Tells the processes of a node where the job's broker runs after a failover.

The launcher keeps the URL in a file in memory, whose path is `Endpoint.url_file`. Each client reads
that file before it tries to connect, so it needs no access to the checkpoint directory.
"""

from __future__ import annotations

import os

from reknit._utils import memfd, procfs

_SIZE = 512  # Each URL is padded, so that one write replaces the previous one.


class UrlFile:
    """A file that exists as long as this process, and that this user's processes can read."""

    def __init__(self) -> None:
        self._descriptor = memfd.create("broker-url")
        self.path = f"/proc/{os.getpid()}/fd/{self._descriptor}"

    def write(self, url: str) -> None:
        """Direct all further connection attempts to `url`."""
        memfd.write_all(self._descriptor, url.encode().ljust(_SIZE), 0)

    def close(self) -> None:
        """Delete the file. Its clients must have disconnected."""
        os.close(self._descriptor)


def read_url(path: str) -> str:
    """Return the URL in a `UrlFile`, or an empty string if its process has exited."""
    return procfs.read(path).strip()
