"""How a worker leaves the run gracefully: after a drain, a stop, or a `break` in the script."""

from __future__ import annotations

from collections.abc import Iterable

from reknit.events import WorkerLeaving, WorldChanged
from reknit.worker.ring.collective.step_agreement import Committed, can_exit

from . import events as ev
from . import instructions as op
from .checkpoint_requests import CheckpointRequests
from .joining import Joining
from .membership import Membership
from .output import Output
from .step_log import StepLog


class Leaving:
    """Tracks which members are leaving, and decides when this worker may exit."""

    def __init__(
        self,
        output: Output,
        membership: Membership,
        log: StepLog,
        joining: Joining,
        checkpoint: CheckpointRequests,
    ) -> None:
        self.reason = ""  # Not empty once this worker is leaving.
        self.drained = False  # It has handed over its slots, and has reported that it is idle.
        self.stopping = False  # The whole run was asked to stop.
        self.exit_reason = ""  # Not empty once this worker is out of the run for good.
        self.left_loop = False  # The script has left the training loop before the last step.
        self.loop_start = 0  # The step at which the script has entered the loop.
        self._output = output
        self._membership = membership
        self._log = log
        self._joining = joining
        self._checkpoint = checkpoint
        self._leavers: frozenset[str] = frozenset()  # The members that are known to be leaving.
        self._announced: set[tuple[str, int]] = set()  # The incarnations from `PeerLeaving`.

    def requests(self) -> frozenset[str]:
        """Return the workers for which this worker asks that they get no further slots."""
        return self._leavers | {self._log.worker} if self.reason else self._leavers

    def may_exit(self, world: WorldChanged) -> bool:
        """Return whether this worker is leaving, and is needed neither to train nor to save its steps."""
        if not self.reason:
            return False
        return self._membership.member_of(world) is None or not (
            world.status == "running" or self._is_unsaved()
        )

    def exit(self, reason: str) -> None:
        """Make the training thread leave its loop."""
        self.exit_reason = reason
        self._output.wake()

    def on_run_ended(self, event: ev.RunEnded) -> None:
        """Exit, because the run has ended without completing."""
        self.exit_reason = self.exit_reason or event.reason

    def on_leave_requested(self, event: ev.LeaveRequested) -> None:
        """Start the grace period, and announce that this worker is leaving."""
        if self.reason:
            return
        self.reason = event.reason
        self._checkpoint.leave_requested(self._output.now, self._log.step)
        # This worker has never been in a ring, so it has nothing to hand over.
        if self._membership.generation == 0:
            self.exit_reason = event.reason
        worker = self._log.worker
        incarnation = self._membership.incarnation
        self._output.publish(
            WorkerLeaving(
                worker=worker,
                incarnation=incarnation,
                reason=event.reason,
                grace=self._checkpoint.grace,
                unsaved=self._is_unsaved(),
            )
        )

    def on_stop_requested(self, _: ev.StopRequested) -> None:
        """Record that all workers are leaving."""
        self.stopping = True

    def on_peer_leaving(self, event: ev.PeerLeaving) -> None:
        """Request the checkpoint for which a leaving spare waits, because a spare cannot write the control message."""
        members = {
            (member.worker, member.incarnation) for member in self._membership.ring_world.members
        }
        self._announced = (self._announced | {(event.worker, event.incarnation)}) & members
        leaving = {worker for worker, _ in self._announced}
        has_spare = bool(leaving - {owner.worker for owner in self._log.owners})
        if has_spare and self._membership.too_few(self._membership.nodes.keys() - leaving):
            self._checkpoint.request(self._log.step + 1)

    def on_loop_entered(self, event: ev.LoopEntered) -> None:
        """Record the first step that the script runs."""
        self.loop_start = event.step

    def leave_loop(self) -> None:
        """Record that the script has left the training loop."""
        self.left_loop = True

    def set_leavers(self, workers: Iterable[str]) -> None:
        """Record the members that have reported in the handshake that they are leaving."""
        self._leavers = frozenset(workers)

    def continue_without(self, workers: frozenset[str]) -> None:
        """Record that the ring repeats a step without the workers whose scripts have left the loop."""
        self._leavers |= workers
        if self._log.worker in workers:
            self._report_drained()

    def follow(self, committed: Committed) -> None:
        """After a step, report this worker as idle if it is leaving and the other workers no longer need it."""
        decision = committed.decision
        me = self._log.worker
        # A member without slots cannot repeat its request, so its peers do.
        self._leavers |= decision.leaving
        if decision.stop or self.stopping or not (self.reason or self.left_loop):
            return
        idle = all(r.worker != me for r in decision.owners)
        if me in self._leavers:
            may_go = can_exit(me, decision, committed.owners)
        else:
            # A spare does not write the control message. If too few members remain, it waits for a
            # checkpoint.
            staying = [
                worker
                for worker in self._membership.nodes
                if worker != me and worker not in self._leavers
            ]
            waits = self._membership.too_few(staying) and self._checkpoint.is_unwritten(
                self._output.now
            )
            may_go = idle and not waits
        if (self.reason and may_go) or (self.left_loop and idle):
            self._report_drained()

    def _is_unsaved(self) -> bool:
        return self._joining.has_state and self._checkpoint.is_unsaved(
            self._output.now, self._log.step
        )

    def _report_drained(self) -> None:
        if self.drained:
            return
        self.drained = True
        self.reason = self.reason or "its script left the loop"
        self._output.emit(op.FlushLedger())
        worker = self._log.worker
        incarnation = self._membership.incarnation
        self._output.publish(
            WorkerLeaving(worker=worker, incarnation=incarnation, reason=self.reason, idle=True)
        )
