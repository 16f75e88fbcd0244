"""How a worker leaves a ring for good: at the end of the run all together, or early, with what it had begun sent.

Who wants to leave says so in the control piece, goes on until the others have its slots, and then says that it is idle.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Sequence

from reknit.events import Range, WorkerLeaving, WorldChanged
from reknit.worker.collective.all_gather import circulate
from reknit.worker.collective.step_agreement import Settled, relieved
from reknit.worker.links.connect_neighbours import Neighbours, WorldMoved
from reknit.worker.links.link import LinkBroken

from . import recovery_decision
from .ledger_queue import Pending
from .thread_exchange import Exchange

FLUSH_PATIENCE = 120.0
"""Seconds to wait at the end of a run for the broker to take the last ledger records."""
_OFFLINE_SHARE = 0.1
"""The share of the grace period that a leaving worker waits for an unreachable broker before it saves."""


class GracefulLeave:
    """The end of a run, for one worker."""

    def __init__(self, shared: Exchange, neighbours: Neighbours, ledger: Pending) -> None:
        self.leavers: frozenset[str] = frozenset()  # who of the ring wants to leave, as far as known
        self.stopping = False  # the job was asked to stop: nobody is waited for
        self._nodes: dict[str, str] = {}
        self._shared = shared
        self._neighbours = neighbours
        self._ledger = ledger

    def serving(self, world: WorldChanged) -> None:
        """The ring of this world reduces now."""
        self._nodes = {member.worker: member.node for member in world.members}

    def short(self, staying: Collection[str]) -> bool:
        """True if these members of the ring are too few to go on."""
        return len({self._nodes[worker] for worker in staying}) < self._shared.context.min_nodes

    def committed(self, settled: Settled, owners: Sequence[Range]) -> None:
        """A step of these `owners` is committed: who wants to leave, and is in nobody's way any more, says so."""
        self.leavers |= settled.leaving  # one without slots has no voice any more: the others remember its wish
        if settled.stop or self.stopping:
            return  # all go together
        # who reduces nothing (a spare, a learner) has no say in the control piece; it sees that it has no slots
        shared, me = self._shared, self._shared.worker
        idle = all(r.worker != me for r in settled.owners)
        goes = relieved(me, settled, owners) if me in self.leavers else idle and not self._stays(me)
        if shared.leaving and goes:
            self._say_idle()
        elif shared.away and idle:
            self.left_alone()

    def left_alone(self) -> None:
        """Our script has left the loop and others go on: we are in nobody's way."""
        with self._shared.cv:
            self._shared.leaving = self._shared.leaving or "its script left the loop"
        self._say_idle()

    def _stays(self, me: str) -> bool:
        """Without slots (the plan is made for those who stay) we still leave after the checkpoint, if too few stay."""
        stay = [worker for worker in self._nodes if worker != me and worker not in self.leavers]
        return self.short(stay) and self._shared.last_save.unwritten(time.monotonic())

    def _say_idle(self) -> None:
        shared = self._shared
        if shared.leaving != "idle":
            self._ledger.flush()
            shared.outlet.post(
                WorkerLeaving(worker=shared.worker, incarnation=shared.incarnation, reason=shared.leaving, idle=True)
            )
            shared.leaving = "idle"

    def finish(self, ring: Sequence[str]) -> None:
        """After the last step: everybody's script has left the loop, the ledger is stored; then BYE."""
        shared = self._shared
        with shared.cv:
            while shared.main_step is None or shared.main_step < shared.total:
                if shared.moved():
                    raise WorldMoved("a newer world arrived at the end of the run")
                shared.cv.wait()
        if ring[0] == self._shared.worker:
            self._store_ledger()
        links = self._neighbours
        mine = [shared.own_weights(), shared.weights.state]
        ends = circulate(ring.index(self._shared.worker), len(ring), links.previous, links.following, mine)
        if not recovery_decision.agreed([(int(weights), int(state)) for weights, state in ends]):
            raise LinkBroken(
                "previous", f"diverged: the states after step {shared.total - 1} are not equal", diverged=True
            )
        self.bye()

    def bye(self) -> None:
        """The run is over for us, and well."""
        shared = self._shared
        self._neighbours.bye(shared.total)
        with shared.cv:
            shared.finished = True
            shared.enter("finish")
            shared.cv.notify_all()

    def hand_over(self, seconds: float) -> None:
        """The script leaves the loop early: what was begun is sent, the ledger is stored, as far as can be."""
        deadline = time.monotonic() + seconds
        if self._neighbours.following is not None:
            self._neighbours.following.drain(seconds)
        self._ledger.flush()
        with self._shared.cv:
            while not self._ledger.empty and time.monotonic() < deadline:
                self._shared.cv.wait(0.1)

    def _store_ledger(self) -> None:
        shared, started = self._shared, time.monotonic()
        self._ledger.flush()
        with self._shared.cv:
            while not self._ledger.empty and (waited := time.monotonic() - started) < FLUSH_PATIENCE:
                if shared.leaving and shared.outlet.offline and waited > _OFFLINE_SHARE * shared.context.grace:
                    return
                if self._shared.moved():
                    raise WorldMoved("a newer world arrived while the ledger was being stored")
                self._shared.cv.wait(0.25)
