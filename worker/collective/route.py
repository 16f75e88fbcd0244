"""Where a worker stands in the reduction of one step: what comes to it, what it adds, who needs the result after it."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence

from reknit.events import Range


@dataclasses.dataclass(frozen=True, slots=True)
class Route:
    """Where this worker stands in the reduction of one step."""

    place: int  # distance from the first active along the ring
    last: int  # place of the last active
    size: int  # workers in the ring
    before: int  # slots covered when a partly summed piece reaches this worker
    own: int  # slots this worker adds

    @property
    def passes_final(self) -> bool:
        """True if the next worker still needs the final piece."""
        return self.size > 1 and (self.place + 1) % self.size != self.last


def route(ring: Sequence[str], owners: Sequence[Range], me: str) -> Route:
    """Find this worker's place. `owners`: non-empty ranges in slot order; their order along the ring is the same."""
    start = ring.index(owners[0].worker)
    rotated = [*ring[start:], *ring[:start]]
    places = {worker: place for place, worker in enumerate(rotated)}
    mine = places[me]
    before = max((r.end for r in owners if places[r.worker] < mine), default=0)
    own = sum(r.end - r.first for r in owners if r.worker == me)
    return Route(place=mine, last=places[owners[-1].worker], size=len(ring), before=before, own=own)
