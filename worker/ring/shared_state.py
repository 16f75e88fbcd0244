"""Where the run stands, as both threads see it: the world, the step, whose slots are whose, and what is computed."""

from __future__ import annotations

import functools
import threading
import time
from collections.abc import Callable, Collection
from typing import Literal

from reknit.config.child_process_env import WorkerContext
from reknit.events import Range, WorldChanged
from reknit.run.ring_repair_without_broker import Death, left_out
from reknit.runtime.large_buffers import Buffer
from reknit.sampling.sample_order import SampleSchedule

from .event_sink import Outlet

Phase = Literal["starting", "compute", "reduce", "mend", "wait", "learn", "user", "evaluate", "finish"]


class SharedState:
    """What everybody who works for one worker needs of each other: who it is, where it tells, and where it stands.

    Attributes:
        upcoming: newest planned world heard: the ring goes over to it at the end of a step.
        learning: the weights in memory are not the run's until the copy that was asked for is loaded.
    """

    def __init__(self, context: WorkerContext, outlet: Outlet, course: SampleSchedule) -> None:
        self.cv = threading.Condition()  # guards everything here
        self.context = context  # what this worker was told at its start; only `incarnation` counts on since
        self.worker, self.incarnation = context.worker, context.incarnation
        self.outlet = outlet  # where events go
        self.slots, self.total = course.slots, course.steps
        # how many slots of a step hold samples: both threads ask again and again for the same step
        self.used: Callable[[int], int] = functools.lru_cache(maxsize=8)(course.used)
        self.world: WorldChanged | None = None  # newest world heard, of any status, that ends the ring being served
        self.upcoming: WorldChanged | None = None
        self.generation = 0  # generation being served
        self.without: tuple[str, ...] = ()  # its members that the ring being served is closed over
        self.dead: tuple[str, ...] = ()  # members of `world` that its ring is to be closed over
        self._deaths: set[Death] = set()
        self.reducing = False  # a ring is linked and agreed: planned worlds wait for the end of a step
        self.listed = False  # a world had this incarnation in it, whether it was served or not
        self.step = 0  # step the engine reduces next; `step - 1` is the last result held
        self.owners: tuple[Range, ...] = ()  # owners of `step`
        self._own: tuple[int, tuple[Range, ...], list[int]] = -1, (), []
        self.main_step: int | None = None  # step the main thread is at, None before it has the state
        self.computed: dict[int, Buffer] = {}  # slots of `step` that are computed here
        self.learning = self.closed = False
        self.phase: Phase = "starting"
        self.phase_since = time.monotonic()

    def hear(self, world: WorldChanged) -> bool:
        """Take in a newer world; True if the ring being served ends at once, False if at the end of a step or never.

        A planned world may wait only while the ring works: whoever links or calls the roll would wait for peers that
        have gone over already.
        """
        with self.cv:
            newest = max((w.generation for w in (self.world, self.upcoming) if w is not None), default=0)
            if world.generation <= newest:
                return False
            self.listed |= any((m.worker, m.incarnation) == (self.worker, self.incarnation) for m in world.members)
            if world.planned and self.reducing and not self.moved():
                self.upcoming = world
                return False
            self.upcoming = None
            self._take(world)
            return True

    def hear_deaths(self, deaths: Collection[Death]) -> bool:
        """Take in what an agent tells; True if the ring being served ends at once."""
        with self.cv:
            self._deaths.update(deaths)
            if self.world is not None:
                self._take(self.world)
            return self.outdated()

    def _take(self, world: WorldChanged) -> None:
        self.world = world
        self.dead = left_out(world, self._deaths, self.context.min_nodes)
        self.cv.notify_all()

    def switch(self) -> None:
        """The ring being served is over: what was planned to follow it follows now."""
        with self.cv:
            self.reducing = False
            if self.upcoming is not None:
                self._take(self.upcoming)
                self.upcoming = None

    def outdated(self) -> bool:
        """True if a newer world than the one being served exists, or more of its members are known to be dead."""
        world = self.world
        return world is not None and (world.generation, len(self.dead)) > (self.generation, len(self.without))

    def moved(self) -> bool:
        """True if the ring being served is outdated, or the session is over."""
        return self.closed or self.outdated()

    def own_slots(self) -> list[int]:
        """This worker's slots of `step` that hold samples, in order."""
        step, owners, slots = self._own  # asked for ten times a step
        if step != self.step or owners is not self.owners:
            with self.cv:
                slots = self.slots_of(self.step)
                self._own = self.step, self.owners, slots
        return slots

    def slots_of(self, step: int) -> list[int]:
        """The slots that it has in a step if the owners stay as they are (any thread)."""
        used = self.used(step)
        return [s for r in self.owners if r.worker == self.worker for s in range(r.first, min(r.end, used))]

    def notify(self) -> None:
        """Wake every waiter."""
        with self.cv:
            self.cv.notify_all()

    def wait(self, seconds: float | None = None) -> None:
        """Wait for any change."""
        with self.cv:
            self.cv.wait(seconds)

    def enter(self, phase: Phase) -> None:
        """Note what this worker is doing, for its heartbeats."""
        if phase != self.phase or phase == "evaluate":  # there each micro-batch is news
            self.phase = phase
            self.phase_since = time.monotonic()
