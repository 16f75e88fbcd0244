"""Tracks the lease loops of a session, which determine how its worker can leave the job.

A *lease loop* is a loop of the script over work items (shards) that it leases from the job.
"""

from __future__ import annotations

from collections.abc import Callable


class LeaseLoops:
    """Counts the running lease loops, and releases the shards of those that have ended."""

    def __init__(self) -> None:
        self._num_running = 0
        self._releases: list[Callable[[], None]] = []

    @property
    def is_running(self) -> bool:
        """Whether a loop is running, which checks for a request to leave between shards."""
        return self._num_running > 0

    def open(self) -> None:
        """Record the start of a loop."""
        self._num_running += 1

    def close(self, release: Callable[[], None] | None = None) -> None:
        """Record the end of a loop, and defer ``release`` until :meth:`release_shards`.

        ``release`` gives up the loop's unfinished shards. If the loop has raised an exception, the
        worker must still hold its shard when it reports the failure.
        """
        self._num_running -= 1
        if release is not None:
            self._releases.append(release)

    def release_shards(self) -> None:
        """Give up the shards of all loops that have ended."""
        while self._releases:
            self._releases.pop(0)()
