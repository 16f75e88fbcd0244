"""Passes the state along the ring, to each member that lacks it from its predecessor."""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING, Any, cast

from .replica import PIECE_BYTES

if TYPE_CHECKING:
    from reknit.network.links.ring_links import RingLinks
    from reknit.worker.ring.job.job import Job


class Transfer:
    """One member's messages in a transfer from the ``sources``.

    Between two messages, the phase is "user", so that a hang in the script's ``state_dict`` or
    ``load_state_dict`` is attributed to this worker.

    Attributes:
        forwards: Whether the next member needs the state.
    """

    def __init__(self, job: Job, links: RingLinks, sources: Collection[str]) -> None:
        self.is_source = job.worker in sources
        self.forwards = links.world.members[(links.rank + 1) % links.size].worker not in sources
        self._job = job
        self._links = links
        # New memory for each piece would take three times as long as receiving it.
        self._buffer = bytearray(PIECE_BYTES)
        job.set_phase("user")

    def agree_on_omitted(self, held: Collection[int]) -> set[int]:
        """Return the tensors that all receivers hold. A frozen base is usually among them."""

        def intersect(earlier: set[int] | None) -> set[int] | None:
            if self.is_source:
                return earlier
            return set(held) if earlier is None else earlier.intersection(held)

        self._job.set_phase("recover")
        omitted = self._links.fold(cast(Any, set[int] | None), intersect)
        self._job.set_phase("user")
        return omitted or set()

    def send(self, piece: bytes | memoryview) -> None:
        """Send a piece, which may change once this returns."""
        self._job.set_phase("recover")
        self._links.send(piece)
        self._links.flush()
        self._job.set_phase("user")

    def receive(self) -> memoryview:
        """Return the next piece, which the one after it overwrites. Forward it if necessary."""
        self._job.set_phase("recover")
        piece = self._links.receive_into(self._buffer)
        if self.forwards:
            self.send(piece)
        self._job.set_phase("user")
        return piece
