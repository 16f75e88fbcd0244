"""The ring thread's `IDLE` stage, in which the worker is not connected to a ring."""

from __future__ import annotations

from reknit.events import WorldChanged

from . import instructions as op
from .catch_up_progress import CatchUpProgress
from .joining import Joining
from .leaving import Leaving
from .membership import Membership
from .output import ProtocolOutput
from .recovery import Recovery
from .stages import RingStage, Stages


class Idling:
    """Decides how a worker without a ring responds to the latest generation.

    The worker *skips* a generation that is paused or does not include it. Until the next generation
    or incarnation, it then only checks whether it may exit.
    """

    def __init__(
        self,
        output: ProtocolOutput,
        *,
        membership: Membership,
        stages: Stages,
        joining: Joining,
        catch_up: CatchUpProgress,
        leaving: Leaving,
        recovery: Recovery,
    ) -> None:
        self._output = output
        self._membership = membership
        self._stages = stages
        self._joining = joining
        self._catch_up = catch_up
        self._leaving = leaving
        self._recovery = recovery

    def next_operation(self) -> op.Operation | None:
        """React to the latest membership: connect to its ring, catch up with it, or exit."""
        membership = self._membership
        world = self._membership.world
        if membership.closed:
            self._stages.enter(RingStage.STOPPED)
            return None

        operation = None
        if world is not None and membership.outdated:
            operation = self._react_to_generation(world)

        is_waiting = operation is None and self._stages.current is RingStage.IDLE
        if is_waiting and self._output.phase not in {"starting", "sync"}:
            self._output.report_phase("wait")
        return operation

    def _react_to_generation(self, world: WorldChanged) -> op.StartCatchUp | None:
        """Exit, start a recovery, or stay outside the ring of a generation."""
        was_skipped = world.generation <= self._membership.last_skipped_generation
        has_finished = not was_skipped and world.status == "finished"
        if has_finished or self._leaving.may_exit(world):
            self._leaving.exit(world.reason or "the run has ended")
            self._stages.enter(RingStage.STOPPED)
            return None
        if was_skipped:
            return None

        is_member = self._membership.member_of(world) is not None
        if is_member and world.status == "running":
            self._recovery.start(world)
            return None
        return self._stay_outside(world)

    def _stay_outside(self, world: WorldChanged) -> op.StartCatchUp | None:
        """Record an eviction, or start to catch up if this worker is waiting for admission."""
        is_evicted = self._membership.skip_generation(world)
        if is_evicted:
            # Only the training thread registers the worker again, through a `Rejoin` task, so that
            # a script that hangs is not admitted again.
            self._joining.doubt_state()
            self._output.wake()

        is_member = self._membership.member_of(world) is not None
        if is_member or self._membership.evicted or not world.members:
            return None
        return self._catch_up.start(world)
