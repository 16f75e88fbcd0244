"""How a worker leaves the run gracefully: after a drain, a stop, or a `break` in the script."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from reknit.events import WorkerLeaving, WorldChanged
from reknit.worker.ring.collective.step_agreement import NEVER, Committed, can_exit

from . import events as ev
from . import instructions as op
from .checkpoint_requests import CheckpointRequests
from .joining import Joining
from .membership import Membership
from .output import ProtocolOutput
from .step_log import StepLog


class LoopStatus(NamedTuple):
    """The fields of `StepRequests` from which the ring decides whether a `break` ends the run.

    Suppose that worker A has trained since step 0, and worker B has joined at step 50. A `break` on
    A ends the run. A `break` on B only removes B, because B's local variables, such as a counter
    for early stopping, do not reflect the whole run. `early_exit.decide_step` therefore takes
    the minimum of each entry step over all workers, and ends the run if
    `left_since <= runs_since`. After B's `break`, these are 50 and 0.
    """

    left_loop: frozenset[str] = frozenset()  # The workers whose gradients the step lacks.
    left_since: int = NEVER  # The entry step of a script that has left its loop voluntarily.
    runs_since: int = NEVER  # The entry step of a script that is still in its loop.


class Leaving:
    """Tracks which members are leaving, and decides when this worker may exit.

    The workers that have micro-batches (*slots*) in a step add their requests to the step's
    *control message*, from which the ring decides the next assignment. A spare has no slots, and
    cannot add requests.

    A member normally leaves in three steps:

    - A request to leave sets `reason`. The worker keeps training, and requests in the control
      message that its slots be reassigned.
    - Once the ring no longer needs the worker, it sets `drained` and publishes that it is idle.
    - A generation without the worker arrives, and `exit` sets `exit_reason`, which ends the
      training loop.

    The other cases set the attributes in these orders:

    - A `break` that removes only this worker: `has_left_loop`, then `drained` together with
      `reason`, then `exit_reason`.
    - A request before the worker's first ring: `reason` together with `exit_reason`.
    - A stop of the whole run: `stopping`, after which no commit sets `drained`.
    - The run ends without completing: `exit_reason`, regardless of the other attributes.

    Other classes only read these attributes.
    """

    def __init__(
        self,
        output: ProtocolOutput,
        membership: Membership,
        log: StepLog,
        joining: Joining,
        checkpoint: CheckpointRequests,
    ) -> None:
        self.reason: str | None = None  # Why this worker is leaving.
        self.drained = False  # It has handed over its slots, and has reported that it is idle.
        self.stopping = False  # The whole run was asked to stop.
        self.exit_reason: str | None = None  # Why it has permanently left the run.
        self.has_left_loop = False  # The script has left the training loop before the last step.
        self._loop_start = 0  # The step at which the script has entered the loop.
        self._output = output
        self._membership = membership
        self._log = log
        self._joining = joining
        self._checkpoint = checkpoint
        # The leaving members that the ring knows of, from the handshake or a control message.
        self._leavers: frozenset[str] = frozenset()
        # The leaving members that the event log has announced, with their incarnations. These
        # include spares, and only serve to request a checkpoint.
        self._announced: set[tuple[str, int]] = set()

    @property
    def is_leaving(self) -> bool:
        """Whether this worker has started to leave the run."""
        return self.reason is not None

    def loop_status(self) -> LoopStatus:
        """Return whether and how this worker's script has left its training loop."""
        if not self.has_left_loop:
            return LoopStatus(runs_since=self._loop_start)
        if not self._log.own_slots():
            return LoopStatus()  # This worker has no slots, so the step can commit without it.
        this_worker = frozenset({self._log.worker})
        if self.is_leaving:
            return LoopStatus(this_worker)  # The request to leave may have caused the `break`.
        return LoopStatus(this_worker, left_since=self._loop_start)

    def leaving_workers(self) -> frozenset[str]:
        """Return the workers that should get no further slots, as far as this worker knows."""
        if self.is_leaving:
            return self._leavers | {self._log.worker}
        return self._leavers

    def may_exit(self, world: WorldChanged) -> bool:
        """Return whether this leaving worker is needed neither to train nor to save in `world`."""
        if not self.is_leaving:
            return False
        if self._membership.member_of(world) is None:
            return True
        return world.status != "running" and not self._waits_to_save_state()

    def exit(self, reason: str) -> None:
        """Make the training thread leave its loop."""
        self.exit_reason = reason
        self._output.wake()

    def on_run_ended(self, event: ev.RunEnded) -> None:
        """Exit, because the run has ended without completing."""
        if self.exit_reason is None:
            self.exit(event.reason)

    def on_leave_requested(self, event: ev.LeaveRequested) -> None:
        """Start the grace period, and announce that this worker is leaving."""
        if self.is_leaving:
            return

        self.reason = event.reason
        self._checkpoint.leave_requested(self._output.now, self._log.step)
        # This worker has never been in a ring, so it has nothing to hand over.
        if self._membership.generation == 0:
            self.exit(event.reason)

        self._output.publish(
            WorkerLeaving(
                worker=self._log.worker,
                incarnation=self._membership.incarnation,
                reason=event.reason,
                grace=self._checkpoint.grace,
                unsaved=self._waits_to_save_state(),
            )
        )

    def on_stop_requested(self, _: ev.RunStopRequested) -> None:
        """Record that all workers are leaving."""
        self.stopping = True

    def on_peer_leaving(self, event: ev.PeerLeaving) -> None:
        """Request a checkpoint if a spare is leaving and too few nodes will remain.

        For example, a job needs two nodes, and the node that has only a spare is preempted. The run
        will pause, so it should save first. The spare cannot request that in the control message,
        so its peers act on the announcement in the event log.
        """
        members = {
            (member.worker, member.incarnation) for member in self._membership.ring_world.members
        }
        self._announced.add((event.worker, event.incarnation))
        self._announced &= members

        leaving = {worker for worker, _ in self._announced}
        is_spare_leaving = bool(leaving - {owner.worker for owner in self._log.owners})
        if is_spare_leaving and self._membership.too_few(self._membership.nodes.keys() - leaving):
            self._checkpoint.request(self._log.step + 1)

    def on_loop_entered(self, event: ev.LoopEntered) -> None:
        """Record the first step that the script runs."""
        self._loop_start = event.step

    def leave_loop(self) -> None:
        """Record that the script has left the training loop."""
        self.has_left_loop = True

    def set_leavers(self, workers: Iterable[str]) -> None:
        """Record the members that have reported in the handshake that they are leaving."""
        self._leavers = frozenset(workers)

    def continue_without(self, workers: frozenset[str]) -> None:
        """Record that the ring repeats a step without the workers that have left the loop."""
        self._leavers |= workers
        if self._log.worker in workers:
            self._report_drained()

    def on_step_committed(self, committed: Committed) -> None:
        """After a step, report this worker as idle if it is leaving and is no longer needed."""
        decision = committed.decision
        # Once a leaving member has no slots, it cannot add to the control message. Its peers
        # therefore remember its request, and repeat it in each step through `leaving_workers`.
        self._leavers |= decision.leaving
        if decision.stop or self.stopping:
            return

        is_idle_after_break = self.has_left_loop and self._is_idle_after(committed)
        if is_idle_after_break or (self.is_leaving and self._is_released_by(committed)):
            self._report_drained()

    def _is_idle_after(self, committed: Committed) -> bool:
        return all(owner.worker != self._log.worker for owner in committed.decision.owners)

    def _is_released_by(self, committed: Committed) -> bool:
        """Return whether the ring no longer needs this leaving worker after a step."""
        worker = self._log.worker
        if worker in self._leavers:
            # The ring knows of the request. It must have granted it, and keep an active worker.
            return can_exit(worker, committed.decision, committed.owners)

        # The ring does not know of the request, because this worker is a spare, or because the
        # request followed the control message. If too few members remain, a checkpoint is needed.
        staying = self._membership.nodes.keys() - self._leavers - {worker}
        will_pause = self._membership.too_few(staying)
        if will_pause and self._checkpoint.waits_for_save(self._output.now):
            return False
        return self._is_idle_after(committed)

    def _waits_to_save_state(self) -> bool:
        """Return whether this worker has unsaved steps, and can wait for a ring to save them."""
        if not self._joining.has_state:
            return False
        return self._checkpoint.waits_for_ring(self._output.now, self._log.step)

    def _report_drained(self) -> None:
        """Flush the ledger and publish, only once, that this worker can be removed."""
        if self.drained:
            return

        self.drained = True
        if self.reason is None:
            self.reason = "its script left the loop"
        self._output.emit(op.FlushLedger())
        worker = self._log.worker
        incarnation = self._membership.incarnation
        self._output.publish(
            WorkerLeaving(worker=worker, incarnation=incarnation, reason=self.reason, idle=True)
        )
