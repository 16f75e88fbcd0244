"""Passes the job's generations from the bus thread to the training thread.

The bus thread only stores events, and aborts the links of a ring that cannot continue.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, NamedTuple, NoReturn

import xxhash

from reknit._utils.errors import RefusedByJob
from reknit.events import (
    Event,
    JobFinished,
    JobStopRequested,
    Member,
    RingBroken,
    ShardsPlanned,
    WorkerDiverged,
    WorkerFinished,
    WorkerLeaving,
    WorkerRefused,
    WorkerRolledBack,
    WorldChanged,
)
from reknit.network.links.ring_links import LinkBroken, RingLinks
from reknit.worker.process.failure import Left
from reknit.worker.ring.agreement import Owners, Position, Report, nonempty

if TYPE_CHECKING:
    from .job import Job

_POLL_INTERVAL = 0.5  # A leaving worker checks its grace period this often.
_REMOVAL_TIMEOUT = 5.0  # Seconds for which a worker that has left keeps its links open.


class Plan(NamedTuple):
    """An assignment from the shards service."""

    generation: int = 0
    owners: Owners = ()
    digest: int = 0


class Membership:
    """One worker's view of the members, and its links in the current generation.

    Attributes:
        links: Those of the latest generation that this worker has entered.
        is_connected: Whether they are in use. Broken links stay open until the next generation, so
            that only the ends of the faulty link report it.
        is_established: Whether all members are known to have connected.
        succession: All members of the latest handshake. See `agreement.succession`.
        up_to_date: Those of them that had the state.
        error: Raised by the training thread's next call.
        ends_with_main: Whether the run lasts until the script of its main process has ended.
            Otherwise it ends with the final checkpoint.
        has_peer_finished: Whether another worker has published that the run is complete.
    """

    def __init__(
        self, job: Job, create_links: Callable[[WorldChanged], RingLinks], *, ends_with_main: bool
    ) -> None:
        self.links: RingLinks | None = None
        self.is_connected = False
        self.is_established = False
        self.succession: tuple[Member, ...] = ()
        self.up_to_date: tuple[Member, ...] = ()
        self.plan = Plan()
        self.error: BaseException | None = None
        self.leave_reason: str | None = None
        self.is_stopping = False
        self.has_finished = False
        self.ends_with_main = ends_with_main
        self.has_peer_finished = False
        self._job = job
        self._create_links = create_links
        self._latest = WorldChanged(generation=0, run=job.context.run, status="paused")
        self._flip: WorkerDiverged | None = None  # The job's latest, if no peer has confirmed it.
        self.latest_rollback: WorkerRolledBack | None = None
        self._was_admitted = False
        self._is_partitioned = False
        self._is_released = False
        self._changed = threading.Condition()

    @property
    def is_broken_permanently(self) -> bool:
        """Whether the ring has broken after the last step, when no new generation follows."""
        return self.has_finished and not self.is_connected

    @property
    def is_evicted(self) -> bool:
        """Whether the job has removed this worker, although it was neither leaving nor failing."""
        is_removed = self._was_admitted and not self._job.is_among(self._latest.members)
        return is_removed and not self._is_released and self.error is None

    # ------------------------------------------------------------------------------ The bus thread

    def on_event(self, event: Event) -> None:
        """Store an event of the job."""
        job = self._job
        match event:
            case WorldChanged(mode="ring", run=job.context.run):
                if self.ends_with_main or not self.has_finished:
                    self._on_world(event)
            case ShardsPlanned():
                owners = nonempty(event.ranges)
                digest = xxhash.xxh3_64_intdigest(repr(owners).encode())
                self.plan = Plan(event.generation, owners, digest)
            case WorkerDiverged(attribution="checksum"):
                self._flip = event
            case WorkerRolledBack():
                self.latest_rollback = event
            case JobStopRequested():
                self.is_stopping = True
            case WorkerRefused(worker=job.worker, incarnation=job.incarnation):
                self.fail(RefusedByJob(event.reason))
            case WorkerFinished(interrupted=False) if self.ends_with_main or not job.is_up_to_date:
                # This worker can neither receive the state nor become the main process any more.
                self.has_peer_finished = True
                self.fail(Left("the run has ended"))
            case JobFinished(run=job.context.run, outcome="failed") if self.has_finished:
                pass  # A run can fail after its last step, and the script may still evaluate.
            case JobFinished(run=job.context.run) if event.outcome != "completed":
                self.fail(Left(f"the run has ended: {event.outcome}"))

    def _on_world(self, world: WorldChanged) -> None:
        with self._changed:
            if world.generation <= self._latest.generation:
                return
            self._latest = world
            self._was_admitted |= self._job.is_among(world.members)
            self._is_partitioned |= self._job.worker in world.partitioned
            # A ring that is still connecting cannot reach a step boundary, because some members
            # may skip its generation.
            if not (world.planned and self.is_established):
                self.abort()
            self._changed.notify_all()

    def abort(self) -> None:
        """Make the training thread's use of the links raise `LinkBroken`."""
        if self.links is not None:
            self.links.abort()

    def fail(self, error: BaseException) -> None:
        """Make the training thread raise an exception, even if it waits for its peers."""
        with self._changed:
            self.error = self.error or error
            self.abort()
            self._changed.notify_all()

    def request_leave(self, reason: str, *, is_unsaved: bool) -> None:
        """Announce that this worker is leaving. It trains until the ring releases it."""
        self._job.announce(
            WorkerLeaving, reason=reason, grace=self._job.context.grace, unsaved=is_unsaved
        )
        with self._changed:
            self.leave_reason = reason
            if not self.up_to_date:  # Before its first handshake, it has nothing to hand over.
                self.fail(Left(reason))
            self._changed.notify_all()

    # ------------------------------------------------------------------------- The training thread

    @property
    def is_outdated(self) -> bool:
        """Whether a generation has arrived after that of the links."""
        return self._latest.generation > self._job.generation

    @property
    def members(self) -> tuple[Member, ...]:
        """The workers that run the script's current step, in the order of `succession`."""
        world = self._latest
        if world.planned or world.status != "running" or not self.up_to_date:
            return self.up_to_date
        known = {(member.worker, member.incarnation) for member in world.members}
        alive = (each for each in self.up_to_date if (each.worker, each.incarnation) in known)
        return tuple(alive) or world.members

    @property
    def is_main(self) -> bool:
        """Whether this worker is the main process. Any thread may read this.

        A successor takes over when it learns of the failure. With `ends_with_main`, it waits for
        the next handshake, which gives it the decisions that its predecessor has already made.
        """
        candidates = self.succession if self.ends_with_main else self.members
        return self._job.is_among(candidates[:1])

    def on_handshake(self, succession: Sequence[Report]) -> None:
        """Store the order in which the members become the main process."""
        assert self.links is not None
        members = {member.worker: member for member in self.links.world.members}
        self.succession = tuple(members[each.worker] for each in succession)
        self.up_to_date = tuple(members[each.worker] for each in succession if each.is_up_to_date)

    def repeats_flip(self, position: Position) -> bool:
        """Return whether the base was last compared before a flip that has caused a rollback."""
        flip = self._flip
        if flip is None or position.base_unverified_since > flip.step:
            return False
        return self._latest.first_generation <= flip.generation < self._job.generation

    def check(self) -> RingLinks:
        """Return the links, or raise the reason why they cannot be used."""
        if self.error is not None:
            raise self.error
        assert self.links is not None
        if self.links.is_aborted:
            raise LinkBroken("next", "the links were aborted")
        return self.links

    def enter_next_generation(self, *, is_at_end: bool, has_unsaved: Callable[[], bool]) -> bool:
        """Wait for a generation with this worker, and create its links. Return False if evicted.

        Args:
            is_at_end: Whether only the final save remains, which a paused job may still do.
            has_unsaved: Returns whether a leaving worker should wait for a ring that can save.
        """
        with self._changed:
            while self.error is None:
                world = self._latest
                is_member = self._job.is_among(world.members)
                can_run = world.status == "running" or is_at_end
                is_needed = is_member and (can_run or has_unsaved())
                if world.status == "finished" or (self.leave_reason and not is_needed):
                    self.error = Left(world.reason or "the run has ended")
                elif is_member and can_run and self.is_outdated:
                    self.close()
                    self.links = self._create_links(world)
                    self.is_connected = True
                    self._job.on_connecting(world)
                    return True
                elif self._was_admitted and not is_member:
                    return False
                else:
                    self._job.set_phase("wait")
                    self._changed.wait(_POLL_INTERVAL)
            raise self.error

    def rejoin(self, last_step: int) -> None:
        """Register again after an eviction. A script that hangs never gets here."""
        with self._changed:
            self.close()
            self._was_admitted = False
            self._job.incarnation += 1
        # Each admission of a worker that is still cut off would stall the ring.
        while self._is_partitioned and (world := self._latest).status == "running":
            if self.error or self.leave_reason:
                return
            self._job.set_phase("wait")
            # Any node can become a neighbor, and the workers of a node share its network path.
            peers = {member.node: member for member in world.members}
            if self.links is None or all(map(self.links.can_reach, peers.values())):
                break
            time.sleep(_POLL_INTERVAL)
        self._is_partitioned = False
        self._job.register(last_step)

    def disconnect(self, error: LinkBroken | None = None) -> None:
        """Stop using the links. Report a break, unless the job already knows its cause."""
        assert self.links is not None
        self.is_connected = False
        self.is_established = False
        self._job.on_stalled()
        if self.has_finished:
            self.close()  # No generation follows, so the break must propagate around the ring.
        elif error is not None and self.error is None and not self.is_outdated:
            links = self.links
            offset = -1 if error.side == "previous" else 1
            self._job.announce(
                RingBroken,
                generation=links.world.generation,
                step=self._job.committed,
                peer=links.world.members[(links.rank + offset) % links.size].worker,
                side=error.side,
                error=error.reason,
                unmade=error.unmade,
                diverged=error.diverged,
            )

    def release(self, reason: str, *, restarts: bool = False) -> None:
        """Publish, only once, that the next generation can omit this worker."""
        if not self._is_released:
            self._is_released = True
            self._job.announce(WorkerLeaving, reason=reason, idle=True, restarts=restarts)

    def leave_now(self, reason: str, *, restarts: bool = False) -> NoReturn:
        """Leave the ring after the peers can know why, so that they report no broken link."""
        restarts &= self.leave_reason is None
        self.release(reason, restarts=restarts)
        with self._changed:
            self._changed.wait_for(
                lambda: not self._job.is_among(self._latest.members), _REMOVAL_TIMEOUT
            )
        # If its removal is late, this worker must not consider itself the main process.
        own = self._job.worker
        self.up_to_date = tuple(sorted(self._latest.members, key=lambda each: each.worker == own))
        self.close()
        # The exit code also restarts the worker if its agent has not received the event in time.
        raise Left(reason, os.EX_TEMPFAIL if restarts else 0)

    def close(self) -> None:
        """Close the links."""
        if self.links is not None:
            self.links.close()
