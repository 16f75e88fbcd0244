"""A model of training progress and of which workers actually have the training state.

Training halts as soon as any member is down, suspended or partitioned, and resumes when a
membership change removes that member. A joining worker can sync only while a running membership
contains a worker with the state.
"""

from __future__ import annotations

from collections.abc import Callable

from reknit.events import StepsCommitted, WorldChanged
from support.simulation.clock import Clock

from .log_entry import Entry

STEP = 0.2  # Duration of a step in seconds.

WorkerKey = tuple[str, int]


class Training:
    """The training progress of the simulated ring, shared by all workers."""

    def __init__(self, clock: Clock, takes_part: Callable[[WorkerKey], bool]) -> None:
        self._clock = clock
        self._takes_part = takes_part
        # The latest membership, or None before the first one.
        self.world: WorldChanged | None = None
        self.holders: set[WorkerKey] = set()  # Incarnations that have the training state.
        # Time at which training halted, or None while it is running.
        self.halted: float | None = 0.0
        self.received_at: dict[
            int, float
        ] = {}  # Maps each generation to the time at which the last worker received it.
        self._members: frozenset[WorkerKey] = frozenset()
        self._stepped = 0.0  # Seconds of training before the most recent halt.
        self._since = 0.0

    @property
    def step(self) -> int:
        """The number of committed steps."""
        seconds = self._stepped + (
            0.0 if self.halted is not None else self._clock.now - self._since
        )
        return int(seconds / STEP)

    @property
    def has_state_source(self) -> bool:
        """Whether a running membership contains a healthy worker with the training state."""
        running = self.world is not None and self.world.status == "running"
        return running and any(
            self._takes_part(worker_key) for worker_key in self.holders & self._members
        )

    def on_world(self, entry: Entry) -> None:
        """Update the model if the appended log entry is a membership change."""
        if not isinstance(entry.event, WorldChanged):
            return
        before, self.world = self._members, entry.event
        self._members = frozenset((m.worker, m.incarnation) for m in entry.event.members)
        self.holders -= before - self._members  # An evicted worker has to sync again.
        if entry.event.status == "running" and not self.holders & self._members:
            self.holders |= self._members  # No member has the state, so all members start together.
        self.refresh()

    def refresh(self) -> None:
        """Halt or resume training after a fault, a recovery or a membership change."""
        running = self.world is not None and self.world.status == "running"
        steps = running and all(map(self._takes_part, self._members))
        now = self._clock.now
        if steps and self.halted is not None:
            self.halted, self._since = None, now
        elif not steps and self.halted is None:
            self._stepped += now - self._since
            self.halted = now

    def committed(self, first: int) -> StepsCommitted | None:
        """Return the event that commits the steps from `first` onward, or None if there are no new
        steps.
        """
        if self.step <= first or self.world is None:
            return None
        return StepsCommitted(
            run=self.world.run,
            first=first,
            last=self.step - 1,
            generation=self.world.generation,
            ranges=(),
            slots=1,
        )
