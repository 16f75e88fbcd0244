"""Tracks which state a replica holds, how it has obtained it, and whether it is up to date.

The *owners* of a step are the workers that were assigned its micro-batches. They share the writing
of a checkpoint of the state after that step.
"""

from __future__ import annotations

import enum
import time

from reknit.events import Range, WorkerCaughtUp
from reknit.worker.ring.collective.step_agreement import Committed, StepDecision
from reknit.worker.ring.protocol.status import ProtocolStatus
from reknit.worker.ring.runtime.driver import RingDriver


class StateOrigin(enum.Enum):
    """The source of a state that does not result from a step that this worker has applied."""

    SCRIPT = enum.auto()  # The script has created it.
    RESTORE = enum.auto()  # This worker has restored it, because no running worker had a state.
    PEER = enum.auto()  # A peer has sent it.


class ReplicaProgress:
    """The position and the origin of a replica's state.

    Attributes:
        position: The number of committed steps in the weights.
        chain: The rolling hash of the results of those steps.
    """

    def __init__(self) -> None:
        self.position = 0
        self.chain = 0
        self._origin: Committed | StateOrigin = StateOrigin.SCRIPT

    @property
    def last_applied(self) -> Committed | None:
        """The step that has produced the state, or None if this worker has not applied it."""
        return self._origin if isinstance(self._origin, Committed) else None

    def record_step(self, committed: Committed) -> None:
        """Record that the result of a step was applied."""
        self.position = committed.step + 1
        self.chain = committed.chain
        self._origin = committed

    def record_load(self, position: int, chain: int, origin: StateOrigin) -> None:
        """Record that the state was replaced."""
        is_same_state = (position, chain) == (self.position, self.chain)
        is_own_state = self.last_applied is not None or self._origin is StateOrigin.RESTORE
        if is_same_state and is_own_state:
            # This worker has reloaded a state that it had computed or restored itself. The origin
            # is kept, because `final_step` would otherwise leave this worker's files to its peers.
            return
        self.position = position
        self.chain = chain
        self._origin = origin

    def final_step(self, state: ProtocolStatus) -> Committed | None:
        """Return the step whose owners write the final checkpoint, or None to leave it to peers.

        Normally this worker has applied the last step, and returns it. But all workers may have
        been killed before they saved, after which this worker has restored the final state from a
        snapshot. No peer will write the checkpoint then, so the result is a synthetic step whose
        only owner is this worker. The same applies if this worker is alone in the ring.
        """
        if self.position != state.total:
            return None  # This worker does not have the final state.
        if isinstance(self._origin, Committed):
            return self._origin
        if self._origin is not StateOrigin.RESTORE and len(state.ring) > 1:
            return None  # Only the peer that has sent the state knows the owners.

        owners = (Range(worker=state.config.worker, first=0, end=state.config.slots),)
        return Committed(
            step=state.total - 1,
            generation=state.generation,
            owners=owners,
            decision=StepDecision(owners=owners),
            chain=self.chain,
            computed_again=0,
        )


class CatchUpTracker:
    """Times the replay of missed steps, and publishes ``worker.caught_up`` at its end."""

    def __init__(self, driver: RingDriver) -> None:
        self._driver = driver
        self._started_at: float | None = None

    @property
    def is_replaying(self) -> bool:
        """Whether this worker is replaying missed steps."""
        return self._started_at is not None

    def start(self) -> None:
        """Record the start of a replay."""
        self._started_at = time.monotonic()

    def finish_if_current(self, step: int) -> None:
        """End the replay if ``step``, which the script is starting, has no result yet."""
        state = self._driver.state
        if self._started_at is None or step < state.step:
            return
        seconds = time.monotonic() - self._started_at
        self._started_at = None

        generation = state.generation
        if state.world is not None:
            generation = max(generation, state.world.generation)
        event = WorkerCaughtUp(
            worker=self._driver.worker,
            incarnation=state.incarnation,
            generation=generation,
            step=step,
            seconds=seconds,
        )
        self._driver.sink.post(event)
