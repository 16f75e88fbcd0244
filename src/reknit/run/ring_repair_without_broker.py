"""Closing a ring over dead members while no new world comes: what an agent tells, and whom a worker leaves out. Pure.

A repaired ring is its world's ring, in the same generation, without members that are certain to have died in it. All
others must take part. So it can commit a step only where the whole ring could have, had they lived: never beside
another one. docs/membership.md has the argument, tests/simulation/test_ring_repair.py tries it.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Collection

import xxhash

from reknit.events import WorldChanged

PURPOSE = "deaths"  # of the connection over which an agent tells a worker


@dataclasses.dataclass(frozen=True, slots=True)
class Death:
    """A worker's process was reaped by its agent."""

    worker: str
    pid: int
    generation: int  # the last one whose ring it has begun to link, 0 if none


def left_out(world: WorldChanged, deaths: Collection[Death], min_nodes: int) -> tuple[str, ...]:
    """Return the members that the ring of this world is closed over, in ring order; () if it has to wait."""
    # dead or alive, a worker counts for one generation: else two worlds that share it could both go on without it
    ended = {(death.worker, death.pid) for death in deaths if death.generation == world.generation}
    dead = tuple(m.worker for m in world.members if (m.worker, m.pid) in ended)
    return dead if len({m.node for m in world.members if m.worker not in dead}) >= min_nodes else ()


def name_in_ring(worker: str, without: tuple[str, ...]) -> str:
    """Return what a worker calls itself when it links: neighbours that leave out different members do not meet."""
    return f"{worker}/{xxhash.xxh3_64_hexdigest(' '.join(without).encode())}" if without else worker
