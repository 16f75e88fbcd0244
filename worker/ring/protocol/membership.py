"""Tracks the generations that a worker has received, and the ring that it currently belongs to."""

from __future__ import annotations

from collections.abc import Collection, Iterable

import msgspec

from reknit.events import Member, WorldChanged
from reknit.job.run.ring_repair_without_broker import ConfirmedExit, bypassed_members

from . import instructions as op
from .config import Config
from .output import ProtocolOutput


class Membership:
    """One worker's view of the job's membership.

    A *generation* is a numbered list of members (`WorldChanged`) from the membership service.
    Suppose that the ring trains in generation 4, and generation 5 adds a worker:

        after                   pending_world  world  ring_world  outdated
        receive                 5              4      4           False
        activate_pending_world  None           5      4           True
        enter_ring              None           5      5           False

    Only such a graceful change waits in `pending_world` for a step boundary. After a failure,
    `receive` sets `world` directly, and aborts the step's all-reduce.

    While the broker is unreachable, no generation can arrive, so agents report failed workers
    directly. These workers appear in `dead`, and also in `bypassed` once `enter_ring` has excluded
    them. The number of the generation does not change.
    """

    def __init__(self, config: Config, output: ProtocolOutput, incarnation: int) -> None:
        self.incarnation = incarnation

        # --- The membership that the job requires ---
        # The latest generation that has taken effect, of any status.
        self.world: WorldChanged | None = None
        # A graceful change that waits for a step boundary.
        self.pending_world: WorldChanged | None = None
        # The members of `world` that agents have reported as failed. It is empty if bypassing them
        # would leave fewer than `min_nodes` nodes.
        self.dead: tuple[str, ...] = ()

        # --- The current ring, which `enter_ring` and `ring_recovered` set ---
        # The generation of the current ring, or 0 before the first one.
        self.generation = 0
        # The members of that generation that the current ring excludes.
        self.bypassed: tuple[str, ...] = ()
        # The membership of the current ring, without the bypassed workers.
        self.ring_world = WorldChanged(generation=0, run=config.run, status="running", members=())
        # The worker IDs of `ring_world`, in ring order.
        self.ring: tuple[str, ...] = ()
        # The nodes of the members of the latest ring that has recovered.
        self.nodes: dict[str, str] = {}

        # --- This worker's participation ---
        # A generation has excluded this worker, and it has not registered again yet.
        self.evicted = False
        # The latest generation that was passed to `skip_generation`.
        self.last_skipped_generation = 0

        self.closed = False
        self._config = config
        self._output = output
        # Some generation has included this incarnation.
        self._admitted = False

        self._deaths: set[ConfirmedExit] = set()

    @property
    def latest_generation(self) -> int:
        """The highest generation that this worker has received."""
        for world in (self.pending_world, self.world):
            if world is not None:
                return world.generation
        return 0

    @property
    def outdated(self) -> bool:
        """Whether a membership change or further failures require a new ring."""
        world = self.world
        if world is None:
            return False
        # Within a generation, a longer `dead` means new failures. It becomes empty if too few nodes
        # remain, and the next ring then needs a new generation.
        required = (world.generation, len(self.dead))
        current = (self.generation, len(self.bypassed))
        return required > current

    @property
    def interrupted(self) -> bool:
        """Whether a membership change or a shutdown cancels the operations on the current ring."""
        return self.closed or self.outdated

    @property
    def rank(self) -> int:
        """This worker's position in the current ring."""
        return self.ring.index(self._config.worker)

    def neighbor(self, offset: int) -> str:
        """Return the worker that is `offset` positions after this one in the current ring."""
        return self.ring[(self.rank + offset) % len(self.ring)]

    def member_of(self, world: WorldChanged) -> Member | None:
        """Return this incarnation's entry in a generation, if it has one."""
        identity = self._config.worker, self.incarnation
        for member in world.members:
            if (member.worker, member.incarnation) == identity:
                return member
        return None

    def too_few(self, staying: Collection[str]) -> bool:
        """Return whether the given members of the ring are on too few nodes to continue.

        Call this only after `ring_recovered`, which updates `nodes`.
        """
        return len({self.nodes[worker] for worker in staying}) < self._config.min_nodes

    def is_new(self, world: WorldChanged) -> bool:
        """Return whether a generation belongs to this run, and is later than all known ones."""
        return world.run == self._config.run and world.generation > self.latest_generation

    def receive(self, world: WorldChanged, *, is_training: bool) -> bool:
        """Record a new generation, and return whether it takes effect immediately."""
        if self.member_of(world) is not None:
            self._admitted = True

        # A graceful change can only wait while the ring is training. A worker that is still
        # connecting or recovering would wait forever for members that have already switched.
        if world.planned and is_training and not self.interrupted:
            self.pending_world = world
            return False
        self.pending_world = None
        self._set_world(world)
        self._output.emit(op.AbortLinks(before=world.generation))
        return True

    def receive_deaths(self, deaths: Iterable[ConfirmedExit]) -> None:
        """Record failures that an agent has reported, and abort the ring if it must bypass them."""
        self._deaths.update(deaths)
        if self.world is not None:
            self._set_world(self.world)
        if self.outdated:
            self._output.emit(op.AbortLinks())

    def activate_pending_world(self) -> None:
        """Let a graceful change take effect."""
        if self.pending_world is not None:
            self._set_world(self.pending_world)
            self.pending_world = None

    def enter_ring(self, world: WorldChanged) -> None:
        """Form the current ring from the members of `world`, except those in `dead`.

        Pass the generation that is in effect (`self.world`), because `dead` refers to its members.
        """
        self.generation = world.generation
        self.bypassed = self.dead
        members = tuple(member for member in world.members if member.worker not in self.bypassed)
        self.ring_world = msgspec.structs.replace(world, members=members)
        self.ring = tuple(member.worker for member in members)
        self._output.emit(op.EnterGeneration(world.generation))

    def ring_recovered(self) -> None:
        """Record that the current ring is ready to train."""
        self.nodes = {member.worker: member.node for member in self.ring_world.members}

    def skip_generation(self, world: WorldChanged) -> bool:
        """Record that this worker does not train in a generation. Return True if it is evicted."""
        self.last_skipped_generation = world.generation
        evicts = self._admitted and self.member_of(world) is None
        if evicts:
            self.evicted = True
        return evicts

    def start_incarnation(self) -> None:
        """Start a new incarnation after an eviction."""
        self.evicted = False
        self._admitted = False
        self.incarnation += 1
        self.last_skipped_generation = 0
        self._output.wake()

    def close(self) -> None:
        """Abort the ring permanently."""
        self.closed = True
        self._output.emit(op.AbortLinks())

    def _set_world(self, world: WorldChanged) -> None:
        self.world = world
        self.dead = bypassed_members(world, self._deaths, self._config.min_nodes)
        self._output.wake()
