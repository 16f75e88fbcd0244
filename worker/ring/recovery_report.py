"""What a worker tells of its ring: that it broke, was linked, and commits again; and how long each of it took."""

from __future__ import annotations

import time

from reknit.events import RingBroken, RingLinked, RingRecovered, RingRepaired, WorldChanged
from reknit.worker.collective.resend_result import Committed
from reknit.worker.links.link import LinkBroken

from .recovery_decision import Decision
from .thread_exchange import Exchange


class RecoveryReport:
    """Follows one ring after the other, for the engine thread."""

    def __init__(self, shared: Exchange) -> None:
        self.trace = ""  # traceparent of the newest world that was heard
        self.fresh = False  # nothing was committed in the present world yet
        self._shared = shared
        self._of = ""  # trace of the world that is served
        self._since: float | None = None  # from then on nothing is committed, until a ring does again
        self._break: tuple[float, str] | None = None  # the link lost last, until a world follows: when, and why

    def stopped(self) -> None:
        """Nothing is committed from now on (any thread)."""
        if self._since is None:
            self._since = time.monotonic()

    def serves(self) -> None:
        """The newest world is served now."""
        self._of = "" if self._shared.without else self.trace  # a repair is no part of the change that made the world

    def linked(self, world: WorldChanged, decision: Decision, began: float, linked: float) -> None:
        """The roll was called in a ring that was linked between these two moments."""
        called = time.monotonic()
        self.fresh = True
        if self._shared.without:
            self.stopped()  # so that its first commit is told
            return
        span = self._shared.outlet.span
        if self._break is not None:
            broke, why = self._break
            span("ring.broken", broke, began, self._of, error=why)
            self._break = None
        span("ring.link", began, linked, self._of, generation=world.generation, members=len(world.members))
        span("ring.roll_call", linked, called, self._of, decision=decision.words, step=decision.step)
        self._shared.outlet.post(
            RingLinked(
                worker=self._shared.worker,
                incarnation=self._shared.incarnation,
                generation=world.generation,
                step=decision.step,
                link_seconds=linked - began,
                roll_call_seconds=called - linked,
                decision=decision.words,
            ),
            trace=self._of,
        )

    def committed(self, of: Committed, began: float, *, first: bool) -> None:
        """A step is committed whose reduction began then; `first`: we are the first of the ring, who tells the job."""
        if self.fresh:
            self.fresh = False
            span, now = self._shared.outlet.span, time.monotonic()
            span("ring.first_commit", began, now, self._of, step=of.step, computed_again=of.computed_again)
        if self._since is None:
            return
        seconds, self._since = time.monotonic() - self._since, None
        if first and (dead := self._shared.without):
            me = self._shared.worker
            self._shared.outlet.post(
                RingRepaired(worker=me, generation=of.generation, without=dead, step=of.step, seconds=seconds)
            )
        elif first:
            self._shared.outlet.post(
                RingRecovered(
                    worker=self._shared.worker,
                    generation=of.generation,
                    step=of.step,
                    seconds=seconds,
                    computed_again=of.computed_again,
                ),
                trace=self._of,
            )

    def broke(self, world: WorldChanged, broken: LinkBroken) -> None:
        """A link of this world's ring was lost, and no newer world tells why."""
        shared = self._shared
        ring = [m.worker for m in world.members]
        place = ring.index(shared.worker)
        peer = ring[place - 1] if broken.side == "previous" else ring[(place + 1) % len(ring)]
        shared.outlet.post(
            RingBroken(
                worker=shared.worker,
                incarnation=shared.incarnation,
                generation=world.generation,
                step=shared.step,
                peer=peer,
                side="previous" if broken.side == "previous" else "next",
                error=broken.reason,
                unmade=broken.unmade,
                diverged=broken.diverged,
            )
        )
        self._break = time.monotonic(), f"{peer}: {broken.reason}"
