"""The ring protocol of one worker, as a state machine without threads, clocks, I/O or tensors.

A driver calls it under one lock, and passes in the current time:

    protocol.handle(event, now)   # Process an input event.
    protocol.next_task(now)       # Get the training thread's next task. If None, wait for `Wake`.
    protocol.next_operation(now)  # Get the ring thread's next operation. If None, wait for `Wake`.
    protocol.take_effects()       # Collect the side effects after each of the calls above.

This module assembles the parts, routes events and stages to them, and prioritizes their tasks. Each
part changes only its own attributes. See docs/design/ring-protocol.md for the invariants.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from reknit._utils.errors import StaleGeneration
from reknit.worker.reduction.flat_layout import Shape
from reknit.worker.ring.collective.step_agreement import StepRequests

from . import events as ev
from . import instructions as op
from . import tasks
from .audit_handler import AuditHandler
from .audit_selection import DataQueries
from .audit_state import AuditState
from .catch_up_progress import CatchUpProgress
from .checkpoint_requests import CheckpointRequests
from .cold_start import ColdStartLeader
from .config import Config
from .contribution import Contribution
from .divergence import DivergenceHandler
from .finishing import Finishing
from .handshake_exchange import HandshakeExchange
from .handshaking import Handshaking
from .idling import Idling
from .joining import Joining
from .leaving import Leaving
from .membership import Membership
from .output import ProtocolOutput
from .recovery import Recovery
from .recovery_reporter import RecoveryReporter
from .stages import RingStage, Stages
from .state_source import StateSource
from .step_committer import StepCommitter
from .step_log import StepLog
from .stepping import Stepping
from .training_tasks import TrainingTasks
from .weights_check import WeightsCheck

_LEAVE_POLL_INTERVAL = 0.5

_QUIET_EVENTS = frozenset(
    {
        ev.Connected,
        ev.CopyRequestWithdrawn,
        ev.CopyStarted,
        ev.LedgerWaitEnded,
        ev.LoopEntered,
        ev.PhaseEntered,
        ev.PlanReceived,
        ev.SlotAbandoned,
        ev.SlotsComputed,
        ev.SlotShapeChanged,
        ev.StepStarted,
    }
)
"""The events that cannot unblock a thread, or whose handlers decide whether to wake one."""


class RingProtocol:
    """Decides what one worker does next: compute, all-reduce, recover, sync or leave.

    The argument `total` is the number of steps in the run.

    Attributes:
        output: The pending effects, the fatal error, and the phase that heartbeats report.
        membership: The received generations, and the current ring.
        reporter: Publishes the spans and events of a recovery.
        log: The step in progress, and the all-reduce results that are still needed.
        weights: The digests with which the workers compare their weights.
        audit: The schedule of redundant computation, which detects silent data corruption.
        stages: The ring thread's current stage. `_route_stages` lists the part that runs each one.
        joining: Obtains the training state for this worker.
        catch_up: Tracks how this worker follows the ring's results before its admission.
        source: Provides the training state to joining workers.
        checkpoints: When a checkpoint is due, and which steps are saved.
        leaving: Handles drains, stops and scripts that leave the loop.
        divergence: Responds to a mismatch of the weights.
        contribution: This worker's gradients, digests and part of the control message.
    """

    def __init__(
        self,
        config: Config,
        data: DataQueries,
        shape: Shape,
        *,
        incarnation: int,
        total: int,
        now: float,
    ) -> None:
        # Each part uses only the parts before it.
        self.config = config
        self.output = ProtocolOutput(now)
        self.membership = Membership(config, self.output, incarnation)
        self.reporter = RecoveryReporter(config.worker, self.output, self.membership)
        self.log = StepLog(
            config.worker, data, self.output, self.membership, shape=shape, total=total
        )
        self.weights = WeightsCheck(enabled=config.verify_weights)
        self.audit = AuditState(self.log, data, enabled=config.verify_weights and not config.alone)
        self.stages = Stages(self.output, self.membership, self.log, self.weights, self.reporter)
        self.joining = Joining(self.output, self.log, self.weights, self.audit)
        self.catch_up = CatchUpProgress(self.joining)
        self.source = StateSource()
        self.checkpoints = CheckpointRequests(config.checkpoints, config.grace, now)
        self.leaving = Leaving(
            self.output, self.membership, self.log, self.joining, self.checkpoints
        )
        self.divergence = DivergenceHandler(
            config,
            self.output,
            membership=self.membership,
            log=self.log,
            joining=self.joining,
            weights=self.weights,
        )
        self._audit_handler = AuditHandler(
            config,
            self.output,
            membership=self.membership,
            log=self.log,
            stages=self.stages,
            joining=self.joining,
            audit=self.audit,
        )
        self._training_tasks = TrainingTasks(
            log=self.log,
            source=self.source,
            leaving=self.leaving,
            divergence=self.divergence,
            weights=self.weights,
            audit=self.audit,
        )
        self._create_ring_parts()
        self._handlers = self._route_events()
        self._operations = self._route_stages()

    def _create_ring_parts(self) -> None:
        """Create the parts that serve the ring thread."""
        config = self.config
        self.contribution = Contribution(
            self.output,
            membership=self.membership,
            log=self.log,
            stages=self.stages,
            joining=self.joining,
            source=self.source,
            leaving=self.leaving,
            checkpoints=self.checkpoints,
            weights=self.weights,
            audit=self.audit,
            exact_gradients=config.exact_gradients,
        )
        self.committer = StepCommitter(
            self.output,
            log=self.log,
            leaving=self.leaving,
            checkpoints=self.checkpoints,
            weights=self.weights,
            audit=self.audit,
            num_slots=config.slots,
        )
        self.stepping = Stepping(
            self.output,
            membership=self.membership,
            log=self.log,
            stages=self.stages,
            leaving=self.leaving,
            committer=self.committer,
            audit_handler=self._audit_handler,
            reporter=self.reporter,
            num_slots=config.slots,
        )
        self.recovery = Recovery(
            self.output,
            membership=self.membership,
            log=self.log,
            stages=self.stages,
            joining=self.joining,
            catch_up=self.catch_up,
            divergence=self.divergence,
            stepping=self.stepping,
            weights=self.weights,
            audit=self.audit,
            reporter=self.reporter,
        )
        self._handshake_exchange = HandshakeExchange(
            membership=self.membership,
            log=self.log,
            joining=self.joining,
            leaving=self.leaving,
            weights=self.weights,
        )
        self._cold_start = ColdStartLeader(
            config,
            self.output,
            membership=self.membership,
            log=self.log,
            stages=self.stages,
            joining=self.joining,
        )
        self._idling = Idling(
            self.output,
            membership=self.membership,
            stages=self.stages,
            joining=self.joining,
            catch_up=self.catch_up,
            leaving=self.leaving,
            recovery=self.recovery,
        )
        self._handshaking = Handshaking(
            config,
            membership=self.membership,
            log=self.log,
            stages=self.stages,
            joining=self.joining,
            leaving=self.leaving,
            weights=self.weights,
            committer=self.committer,
            recovery=self.recovery,
        )
        self.finishing = Finishing(
            self.output,
            membership=self.membership,
            log=self.log,
            stages=self.stages,
            joining=self.joining,
            weights=self.weights,
        )

    def handle(self, event: ev.ProtocolEvent, now: float) -> None:
        """Update the protocol state in response to an event that occurred at time `now`."""
        self.output.now = now
        self._handlers[type(event)](event)
        if type(event) not in _QUIET_EVENTS:
            self.output.wake()

    def take_effects(self) -> list[op.Effect]:
        """Return and clear the pending side effects, which the driver must perform in order."""
        return self.output.take()

    def next_task(self, now: float) -> tasks.Task | None:
        """Assign the training thread's next task.

        Returns None if the thread must wait, or must raise `output.error`.
        """
        output = self.output
        output.now = now
        task = None
        if output.error is None:
            task = self._assign_task()

        if isinstance(task, (tasks.Compute, tasks.Audit)):
            output.report_phase("compute")
        elif task is None and output.phase in {"compute", "user"}:
            output.report_phase("reduce")
        return task

    def next_operation(self, now: float) -> op.Operation | None:
        """Return the ring thread's next operation, or None if it must wait (see `poll_interval`).

        The reply to the previous operation must have been handled.
        """
        self.output.now = now
        # If a handler only changes the stage, the new stage's handler runs immediately.
        while True:
            stage = self.stages.current
            operation = self._operations[stage]()
            if operation is not None or self.stages.current is stage:
                return operation

    def step_requests(self, observed: ev.Observations, now: float) -> StepRequests | None:
        """Return this worker's part of the control message, or None while digests are pending."""
        self.output.now = now
        if not self.contribution.requests_ready():
            return None
        return self.contribution.prepare_requests(observed)

    @property
    def poll_interval(self) -> float | None:
        """Seconds after which the idle ring thread must recheck the deadline to leave, if any."""
        if self.leaving.is_leaving and self.stages.current is RingStage.IDLE:
            return _LEAVE_POLL_INTERVAL
        return None

    # -------------------------------------------------------------------------------------- Routing

    def _assign_task(self) -> tasks.Task | None:
        """Assign a task by priority: rejoin, replace the state, run a step, leave, or start.

        A `Rejoin` task starts a new incarnation of this worker.
        """
        joining = self.joining
        exit_reason = self.leaving.exit_reason
        if self.membership.evicted and exit_reason is None:
            self.membership.start_incarnation()
            return tasks.Rejoin(joining.last_step, joining.has_state)
        if (task := joining.load_task()) is not None:
            return task
        if self.log.training_step is not None and not joining.awaits_weights:
            return self._training_tasks.take_next_task(
                self.log.training_step, finished=self.finishing.finished
            )
        if exit_reason is not None:
            return tasks.Leave(exit_reason)
        return joining.begin_task()

    def _route_stages(self) -> dict[RingStage, Callable[[], op.Operation | None]]:
        """Map each stage to a function that returns an operation, changes the stage, or waits."""
        return {
            RingStage.IDLE: self._idling.next_operation,
            RingStage.JOINING: self.recovery.finish_catch_up,
            RingStage.CONNECTING: self.recovery.connect,
            RingStage.HANDSHAKE: self._handshake_exchange.exchange_reports,
            RingStage.PREPARING_RESTORE: self._cold_start.prepare_restore,
            RingStage.RESTORING: self._cold_start.repeat_if_restored,
            RingStage.AWAITING_DIGEST: self._handshaking.repeat_if_hashed,
            RingStage.STARTING_SYNC: self.recovery.fetch_state,
            RingStage.RESENDING: self.recovery.resend_result,
            RingStage.REDUCING: self.stepping.start_all_reduce,
            RingStage.DRAINING: self.stepping.drain_links,
            RingStage.SWITCHING: self.stepping.end_ring_if_ready,
            RingStage.FINISHING: self.finishing.store_ledger,
            RingStage.FINAL_CHECK: self.finishing.gather_digests,
            RingStage.CLOSING: self.finishing.send_goodbye,
            RingStage.STOPPED: op.Stop,
        }

    def _route_events(self) -> dict[type[ev.ProtocolEvent], Callable[[Any], None]]:
        return {
            ev.PhaseEntered: lambda event: self.output.report_phase(event.phase),
            ev.Failed: lambda event: self.output.fail(event.error),
            ev.MembershipChanged: self._on_membership_changed,
            ev.DeathsReported: self._on_deaths_reported,
            ev.Closed: lambda _event: self.membership.close(),
            ev.PlanReceived: self.log.on_plan_received,
            ev.SlotAbandoned: self.log.on_slot_abandoned,
            ev.SlotShapeChanged: self.log.on_slot_shape_changed,
            ev.DataExhausted: self.log.on_data_exhausted,
            ev.OperationCancelled: lambda _event: self.stages.end_ring(),
            ev.LinkFailed: self.stages.on_link_failed,
            ev.Initialized: self.joining.on_initialized,
            ev.ResumeStepDeclared: lambda event: self.joining.add_restorable(event.step),
            ev.StateRestored: self._on_state_restored,
            ev.StateReceived: self.joining.on_state_received,
            ev.StateLoaded: self.joining.on_state_loaded,
            ev.CatchUpRestarted: self.catch_up.on_restarted,
            ev.CatchUpResultReceived: self._on_catch_up_result_received,
            ev.CopyRequested: self.source.on_copy_requested,
            ev.CopyRequestWithdrawn: self.source.on_copy_request_withdrawn,
            ev.CopyStarted: self._on_copy_started,
            ev.CopyFinished: self.source.on_copy_finished,
            ev.CopyFailed: self.source.on_copy_failed,
            ev.CheckpointDue: lambda event: self.checkpoints.request(event.step),
            ev.Saved: lambda event: self.checkpoints.record_saved(event.step),
            ev.PeerLeaving: self.leaving.on_peer_leaving,
            ev.LeaveRequested: self.leaving.on_leave_requested,
            ev.RunStopRequested: self.leaving.on_stop_requested,
            ev.RunEnded: self.leaving.on_run_ended,
            ev.LoopEntered: self.leaving.on_loop_entered,
            ev.LoopLeft: self._on_loop_left,
            ev.DigestComputed: self.divergence.on_digest_computed,
            ev.SlotAudited: self._audit_handler.on_slot_audited,
            ev.StepStarted: self.contribution.on_step_started,
            ev.SlotsComputed: self.contribution.on_slots_computed,
            ev.AllReduceFinished: self.stepping.on_all_reduce_finished,
            ev.CatchUpFinished: self.recovery.on_catch_up_finished,
            ev.Connected: self.recovery.on_connected,
            ev.ReportsReceived: self._handshaking.on_reports_received,
            ev.RestorePrepared: self._cold_start.on_restore_prepared,
            ev.ResultSent: self.recovery.on_result_sent,
            ev.ResultReceived: self.recovery.on_result_received,
            ev.ResultCorrupted: self.recovery.on_result_corrupted,
            ev.LedgerWaitEnded: self.finishing.on_ledger_wait_ended,
            ev.FinalDigestsReceived: self.finishing.on_final_digests_received,
            ev.GoodbyeSent: self.finishing.on_goodbye_sent,
        }

    # ---------------------------------------------------------------- Events for more than one part

    def _on_membership_changed(self, event: ev.MembershipChanged) -> None:
        if not self.membership.is_new(event.world):
            return
        self.reporter.on_membership_changed(event.trace)
        is_immediate = self.membership.receive(event.world, is_training=self.stages.is_training)
        has_had_ring = self.membership.generation > 0
        if is_immediate and has_had_ring:
            self.reporter.on_stalled()

    def _on_deaths_reported(self, event: ev.DeathsReported) -> None:
        self.membership.receive_deaths(event.deaths)
        if self.membership.outdated:
            self.reporter.on_stalled()

    def _on_state_restored(self, event: ev.StateRestored) -> None:
        if self.joining.accept_restored(event):
            self.checkpoints.record_restore(self.output.now, event.step, is_saved=event.saved)

    def _on_copy_started(self, event: ev.CopyStarted) -> None:
        self.source.on_copy_started(event)
        self.audit.join.state_copied(event.step)

    def _on_catch_up_result_received(self, event: ev.CatchUpResultReceived) -> None:
        try:
            # After a `break`, the worker leaves when it sees a further result.
            if not self.leaving.has_left_loop:
                self.log.check_can_reach(event.result.commit.step + 1)
        except StaleGeneration as error:
            self.output.fail(error)
            return
        self.stepping.commit_missed(event.result)
        self.catch_up.on_result()

    def _on_loop_left(self, _: ev.LoopLeft) -> None:
        self.leaving.leave_loop()
        # This worker's slots will be empty, so there is nothing to compare.
        self.audit.disable()
