"""The ring protocol of one worker, as a state machine without threads, locks, clocks, sockets or tensors.

A driver calls it under one lock, and passes in the current time:

    protocol.handle(event, now)     # Process an input event.
    protocol.next_task(now)         # Get the training thread's next task. If None, wait for `Wake`.
    protocol.next_operation(now)    # Get the ring thread's next operation. If None, wait for `Wake`.
    protocol.take_effects()         # Collect the side effects after each of the calls above.

Other code may read the public attributes, but only this module changes them. docs/design/ring-protocol.md describes
the stages and the invariants.
"""

from __future__ import annotations

import collections
import dataclasses
import enum
from collections.abc import Callable, Collection, Iterable
from typing import Any, TypeVar

import msgspec

from reknit.checkpoint.manifest import offline_checkpoint_id
from reknit.events import (
    CheckpointCommitted,
    CheckpointRequested,
    CheckpointRestored,
    JobInexact,
    JobUnverified,
    Member,
    Range,
    RingBroken,
    RingLinked,
    RingRecovered,
    RingRepaired,
    WorkerDiverged,
    WorkerLeaving,
    WorkerRefused,
    WorldChanged,
)
from reknit.events import Event as JobEvent
from reknit.reduction.block_sum import SlotSum
from reknit.run.ring_repair_without_broker import ConfirmedExit, bypassed_members
from reknit.runtime.errors import RefusedByJob, UsageError
from reknit.worker.reduction.flat_layout import Shape
from reknit.worker.ring.collective import redundant_computation
from reknit.worker.ring.collective.redundant_computation import Verdict
from reknit.worker.ring.collective.step_agreement import (
    NEVER,
    Committed,
    Plan,
    Settled,
    SlotNote,
    StepRequests,
    can_exit,
)

from . import events as ev
from . import instructions as op
from . import recovery, tasks
from .checkpoint_timing import CheckpointPolicy, LeaveCheckpoint, OfflineSchedule
from .recovery import RecoveryPlan, Report
from .tasks import CopyRequest, Result, StateCopy
from .verification import UPDATE_HINT, AuditState, DataQueries, Diverged, Mismatch, WeightsCheck

RECONNECT_GRACE = 10.0
"""Seconds for which a joining worker still counts as syncing after its catch-up stream was interrupted."""
LAST_CHECKPOINT_TIMEOUT = 10.0
"""Seconds for which the workers of a stopping run keep training while they wait for the last checkpoint request."""
_LEAVE_POLL_INTERVAL = 0.5


@dataclasses.dataclass(frozen=True, slots=True)
class Config:
    """The settings of one worker's ring protocol, which do not change during a run."""

    run: str
    worker: str
    node: str
    slots: int
    block_size: int = 1  # The number of slots per block of the canonical sum.
    min_nodes: int = 1
    verify_weights: bool = True
    exact_gradients: bool = True  # Healthy workers compute bitwise identical gradients, so a mismatch is a fault.
    alone: bool = False  # The job cannot have other workers.
    checkpoints: CheckpointPolicy = dataclasses.field(default_factory=CheckpointPolicy)


class Observations(msgspec.Struct, frozen=True):
    """The state of the broker connection and of joining workers, which a worker reports in each step."""

    ledger_stored: int = -1  # The latest step whose ledger record is known to be stored.
    offline: bool = False  # The broker is unreachable.
    open_streams: int = 0  # The number of catch-up streams that this worker serves.
    interrupted_streams: int = 0  # The number of its catch-up streams that have ever ended prematurely.


class Stage(enum.Enum):
    """The states of the ring thread. A failed or canceled operation returns to `IDLE` from any state."""

    IDLE = enum.auto()  # Waiting for a running generation that includes this worker.
    JOINING = enum.auto()  # Reading the rest of the catch-up stream.
    CONNECTING = enum.auto()
    HANDSHAKE = enum.auto()
    PREPARING_RESTORE = enum.auto()  # No member has the state, and this worker has to provide it.
    RESTORING = enum.auto()  # Waiting for the training thread to restore the state.
    AWAITING_DIGEST = enum.auto()  # The handshake needs this worker's vote on the weights.
    STARTING_SYNC = enum.auto()  # This worker needs a copy of the state.
    RESENDING = enum.auto()  # Some member has missed the latest result.
    REDUCING = enum.auto()
    DRAINING = enum.auto()  # The members have agreed on a graceful membership change.
    SWITCHING = enum.auto()  # Waiting for the generation that they have agreed on.
    FINISHING = enum.auto()  # Waiting for the script to finish the last step, and for the ledger.
    FINAL_CHECK = enum.auto()  # Comparing the members' final states.
    CLOSING = enum.auto()
    STOPPED = enum.auto()


_TRAINING_STAGES = (Stage.REDUCING, Stage.DRAINING, Stage.SWITCHING)
_WAKE = op.Wake()

_E = TypeVar("_E", bound=ev.Event)
_Handler = Callable[["RingProtocol", _E], None]
_HANDLERS: dict[type[ev.Event], tuple[_Handler[Any], bool]] = {}


def _on(event: type[_E], *, wake: bool = True) -> Callable[[_Handler[_E]], _Handler[_E]]:
    """Register the handler of an event. With `wake=False`, the handler decides whether waiting threads are woken."""

    def register(handler: _Handler[_E]) -> _Handler[_E]:
        _HANDLERS[event] = handler, wake
        return handler

    return register


class RingProtocol:
    """The state machine that decides what one worker does next: compute, all-reduce, recover, sync or leave."""

    def __init__(
        self, config: Config, data: DataQueries, shape: Shape, *, incarnation: int, total: int, now: float
    ) -> None:
        self.config = config
        self.data = data
        self.worker = config.worker
        self.incarnation = incarnation
        self.stage = Stage.IDLE
        self.phase: ev.Phase = "starting"
        self.phase_since = now
        self._now = now
        self._effects: list[op.Effect] = []
        self._reporter = _RecoveryReporter(self._effects.append)
        self._init_membership()
        self._init_step(shape, total)
        self._init_replica()
        self._init_checkpoints()
        self._init_exit()

    def _init_membership(self) -> None:
        self.world: WorldChanged | None = None  # The latest generation that has taken effect, of any status.
        self.pending_world: WorldChanged | None = None  # A graceful change that waits for a step boundary.
        self.dead: tuple[str, ...] = ()  # The members of `world` that agents have reported as failed.
        self.generation = 0  # The generation of the current ring.
        self.bypassed: tuple[str, ...] = ()  # The members of that generation that the current ring excludes.
        self.connections = 0  # The number of rings that this worker has started to connect.
        self.catching_up = False  # This worker follows the run from outside the ring.
        self.evicted = False  # A generation has excluded this worker, and it has not registered again yet.
        self.examined_generation = 0  # The latest generation in which this worker was found to have no part.
        self._admitted = False  # Some generation has included this incarnation.
        self._deaths: set[ConfirmedExit] = set()
        self._ring_world = WorldChanged(generation=0, run=self.config.run, status="running", members=())
        self._ring: tuple[str, ...] = ()  # The names of the members of `_ring_world`, which omits bypassed workers.
        self._nodes: dict[str, str] = {}  # The nodes of the members of the latest ring that has recovered.
        self._recovery = RecoveryPlan(0, "")  # The outcome of the latest handshake.
        self._cold_start = False  # In the current ring, one member had to restore the state for all.
        self._switch_to = 0

    def _init_step(self, shape: Shape, total: int) -> None:
        self.step = 0  # The step in progress. This worker has the results of all earlier steps that it needs.
        self.total = total  # The run ends with the state before this step.
        self.chain = 0  # The rolling hash of all results before `step`.
        self.owners: tuple[Range, ...] = ()  # The slot assignment of `step`.
        self.shape = shape  # The shape of the latest result.
        self.slot_shape = shape  # The shape of the slots that the training thread computes.
        self.computed: dict[int, SlotSum] = {}  # This worker's finished slots of `step`, and the sum that has each.
        self.results: dict[int, Result] = {}  # The results that are not applied yet, and always the latest one.
        self._plan: Plan | None = None
        self._notes: dict[int, SlotNote] = {}
        self._computing: set[int] = set()
        self._orphans: set[int] = set()
        self._recomputed = 0  # The number of slots of `step` that changed owners in the recovery.
        self._own_slots: tuple[int, tuple[Range, ...], list[int]] = -1, (), []
        self._all_reduce = op.AllReduce(0, 0, (), (), shape, 0, announce_shape=False)  # The latest one.
        self._all_reduce_start = 0.0

    def _init_replica(self) -> None:
        self.training_step: int | None = None  # The training thread's step, or None before it has a state.
        self.has_state = False  # The weights and `results` reach `step` without a gap. An eviction keeps this.
        self.up_to_date = False  # In addition, that state is known to be the state of the run.
        self.syncing = False  # The weights are invalid until a copy of the state is loaded.
        self.pending_load: StateCopy | None = None
        self.copy_requests: list[CopyRequest] = []
        self.weights = WeightsCheck(enabled=self.config.verify_weights)
        self.audit = AuditState(self, self.data, enabled=self.config.verify_weights and not self.config.alone)
        self._first_step = 0  # The step at which the training thread starts.
        self._initial_digest = 0  # 0 once the initial state has been replaced by a received one.
        self._restorable = -1
        self._restore_requested = False
        self._sync_from = 0  # The first result that was queued while syncing.
        self._received: tuple[int, int] | None = None  # The step and hash of a copy received since the last handshake.

    def _init_checkpoints(self) -> None:
        self.leave_checkpoint = LeaveCheckpoint(self.config.checkpoints)
        self.offline_schedule = OfflineSchedule(self.config.checkpoints, self.config.min_nodes, self._now)
        self._checkpoint = ""  # The requested checkpoint, which must contain at least `_checkpoint_step` steps.
        self._checkpoint_step = 0
        self._closed_checkpoints: collections.deque[str] = collections.deque(maxlen=16)

    def _init_exit(self) -> None:
        self.leave_reason = ""  # Not empty once this worker is leaving.
        self.drained = False  # It has handed over its slots, and has reported that it is idle.
        self.stopping = False  # The whole run was asked to stop.
        self.exit_reason = ""  # Not empty once this worker is out of the run for good.
        self.ended_by: frozenset[str] = frozenset()  # The workers whose scripts have ended the run early.
        self.data_exhausted = False
        self.finished = False  # All members have agreed on the final state.
        self.closed = False
        self.error: BaseException | None = None
        self._leavers: frozenset[str] = frozenset()  # The members that are known to be leaving.
        self._left_loop = False
        self._loop_start = 0
        self._stay_until = 0.0
        self._interrupted_streams = 0
        self._reconnect_deadline = 0.0, -1  # A time and a step, both of which must have passed.

    # --------------------------------------------------------------------------------------------------- Interface

    def handle(self, event: ev.Event, now: float) -> None:
        """Update the protocol state in response to an event that occurred at time `now`."""
        self._now = now
        handler, wake = _HANDLERS[type(event)]
        handler(self, event)
        if wake:
            self._emit(_WAKE)

    def take_effects(self) -> list[op.Effect]:
        """Return and clear the pending side effects of the protocol, which the driver must perform in order."""
        if not self._effects:
            return []
        effects = self._effects.copy()
        self._effects.clear()
        return effects

    def next_task(self, now: float) -> tasks.Task | None:
        """Assign the training thread's next task. Returns None if the thread must wait, or must raise `error`."""
        self._now = now
        task = self._select_task() if self.error is None else None
        if isinstance(task, tasks.Compute):
            self._computing.add(task.slot)
            self.weights.invalidate()
        if isinstance(task, (tasks.Compute, tasks.Audit)):
            self._enter("compute")
        elif task is None and self.phase in {"compute", "user"}:
            self._enter("reduce")
        return task

    def next_operation(self, now: float) -> op.Operation | None:
        """Return the ring thread's next network operation, or None if the thread must wait (see `poll_interval`).

        The reply to the previous operation must have been handled.
        """
        self._now = now
        while True:
            stage = self.stage
            operation = _STAGES[stage](self)
            if operation is not None or self.stage is stage:
                return operation

    @property
    def poll_interval(self) -> float | None:
        """Seconds after which the idle ring thread must recheck a leaving worker's deadline, or None for no limit."""
        return _LEAVE_POLL_INTERVAL if self.leave_reason and self.stage is Stage.IDLE else None

    # ----------------------------------------------------------------------------------------------------- Queries

    @property
    def outdated(self) -> bool:
        """Whether the ring must be rebuilt, because the membership has changed or more workers have failed."""
        world = self.world
        return world is not None and (world.generation, len(self.dead)) > (self.generation, len(self.bypassed))

    @property
    def interrupted(self) -> bool:
        """Whether operations on the current ring must be canceled, due to a membership change or a shutdown."""
        return self.closed or self.outdated

    @property
    def trace(self) -> str:
        """The trace context of the latest membership change, to which recovery spans are added."""
        return self._reporter.latest_trace

    def slots_of(self, step: int) -> list[int]:
        """Return the indices of this worker's nonempty micro-batches in `step`. The lock need not be held."""
        used = self.data.used_slots(step)
        return [slot for r in self.owners if r.worker == self.worker for slot in range(r.first, min(r.end, used))]

    def own_slots(self) -> list[int]:
        """Return the indices of this worker's nonempty micro-batches in the current step, in order."""
        step, owners, slots = self._own_slots  # The result is cached, because each step needs it about ten times.
        if step != self.step or owners is not self.owners:
            step, owners = self.step, self.owners
            slots = self.slots_of(step)
            self._own_slots = step, owners, slots
        return slots

    def computed_slots(self) -> list[SlotSum] | None:
        """Return the gradient sums of this worker's micro-batches in order, or None until all are computed."""
        slots = self.own_slots()
        if slots and not (self.training_at_step and all(slot in self.computed for slot in slots)):
            return None
        return list(dict.fromkeys(self.computed[slot] for slot in slots))

    @property
    def has_free_slot(self) -> bool:
        """Whether this worker has a micro-batch in the current step that the training thread has not started."""
        return self._free_slot() is not None

    @property
    def training_at_step(self) -> bool:
        """Whether the training thread has valid weights for the step in progress."""
        return self.training_step == self.step and not self.syncing

    @property
    def can_serve_catch_up(self) -> bool:
        """Whether this worker may stream results to a joining worker.

        A worker that is catching up itself may not, because two such workers could wait for each other forever.
        """
        return self.has_state and not (self.syncing or self.catching_up or self.closed)

    def weights_digest(self) -> int | None:
        """Return the digest of the weights for the step in progress, 0 if they are not compared, or None if pending."""
        if not self.weights.enabled:
            return 0
        return self.weights.digest if self.training_at_step and self.weights.step == self.step else None

    def _member_of(self, world: WorldChanged) -> Member | None:
        return next((m for m in world.members if (m.worker, m.incarnation) == (self.worker, self.incarnation)), None)

    @property
    def _training_finished(self) -> bool:
        return self.training_step is not None and self.training_step >= self.total

    @property
    def _last_step(self) -> int:
        return self.step - 1 if self.has_state else -1

    @property
    def _current_plan(self) -> Plan | None:
        return self._plan if self._plan is not None and self._plan.generation == self.generation else None

    def _emit(self, effect: op.Effect) -> None:
        self._effects.append(effect)

    def _publish(self, event: JobEvent) -> None:
        self._emit(op.Publish(event))

    def _enter(self, phase: ev.Phase) -> None:
        # During an evaluation, each micro-batch restarts the timer, so that the worker does not appear to hang.
        if phase != self.phase or phase == "evaluate":
            self.phase, self.phase_since = phase, self._now

    @_on(ev.PhaseEntered, wake=False)
    def _on_phase_entered(self, event: ev.PhaseEntered) -> None:
        self._enter(event.phase)

    # -------------------------------------------------------------------------------------------------- Membership

    @_on(ev.MembershipChanged)
    def _on_membership_changed(self, event: ev.MembershipChanged) -> None:
        world = event.world
        latest = self.pending_world or self.world
        if world.run != self.config.run or world.generation <= (latest.generation if latest else 0):
            return
        self._reporter.latest_trace = event.trace
        self._admitted |= self._member_of(world) is not None
        # A graceful change can only wait while the ring is training. A worker that is still connecting or recovering
        # would wait forever for members that have already switched.
        if world.planned and self.stage in _TRAINING_STAGES and not self.interrupted:
            self.pending_world = world
            return
        self.pending_world = None
        self._set_world(world)
        if self.generation:
            self._reporter.stalled(self._now)
        self._emit(op.AbortLinks(before=world.generation))

    @_on(ev.DeathsReported)
    def _on_deaths_reported(self, event: ev.DeathsReported) -> None:
        self._deaths.update(event.deaths)
        if self.world is not None:
            self._set_world(self.world)
        if self.outdated:
            self._reporter.stalled(self._now)
            self._emit(op.AbortLinks())

    @_on(ev.PlanReceived, wake=False)
    def _on_plan_received(self, event: ev.PlanReceived) -> None:
        plan, known = event.plan, self._plan
        if known is None or (plan.generation, plan.version) > (known.generation, known.version):
            self._plan = plan

    def _set_world(self, world: WorldChanged) -> None:
        self.world = world
        self.dead = bypassed_members(world, self._deaths, self.config.min_nodes)
        self._emit(_WAKE)

    def _activate_pending_world(self) -> None:
        if self.pending_world is not None:
            self._set_world(self.pending_world)
            self.pending_world = None

    def _idle(self) -> op.Operation | None:
        """React to the latest membership: connect to its ring, catch up with it as a joining worker, or exit."""
        if self.closed:
            self.stage = Stage.STOPPED
            return None
        world = self.world
        if world is not None and self.outdated:
            member = self._member_of(world) is not None
            may_leave = bool(self.leave_reason) and not (member and self._is_needed(world))
            unexamined = world.generation > self.examined_generation
            if may_leave or (unexamined and world.status == "finished"):
                self.exit_reason = world.reason or "the run has ended"
                self.stage = Stage.STOPPED
                self._emit(_WAKE)
                return None
            if unexamined and member and world.status == "running":
                self._serve(world)
                return None
            if unexamined and (operation := self._stay_outside(world, member=member)) is not None:
                return operation
        if self.phase not in {"starting", "sync"}:
            self._enter("wait")
        return None

    def _is_needed(self, world: WorldChanged) -> bool:
        """Return whether a leaving worker must stay, because the ring is running or its steps are not saved yet."""
        return world.status == "running" or (self.has_state and self.leave_checkpoint.is_due(self._now, self.step))

    def _stay_outside(self, world: WorldChanged, *, member: bool) -> op.StartCatchUp | None:
        self.examined_generation = world.generation
        if not member and self._admitted:
            # The training thread has to request the return, so that a script that hangs is not admitted again.
            self.up_to_date, self.evicted = False, True
            self._emit(_WAKE)
        if member or self.evicted or not world.members:
            return None
        self.catching_up = True
        return op.StartCatchUp(world.members, world.generation, self.step - 1 if self.has_state else None)

    def _rejoin(self) -> tasks.Rejoin:
        self.evicted = self._admitted = False
        self.incarnation += 1
        self.examined_generation = 0
        self._emit(_WAKE)
        return tasks.Rejoin(self._last_step, self.has_state)

    def _serve(self, world: WorldChanged) -> None:
        self.generation, self.bypassed = world.generation, self.dead
        members = tuple(member for member in world.members if member.worker not in self.bypassed)
        self._ring_world = msgspec.structs.replace(world, members=members)
        self._ring = tuple(member.worker for member in members)
        self._cold_start = False
        self._reporter.serving(bypassed=bool(self.bypassed))
        self._emit(op.EnterGeneration(world.generation))
        if self.catching_up:
            self.stage = Stage.JOINING
        else:
            self._enter("recover")
            self.stage = Stage.CONNECTING

    def _joining(self) -> op.FinishCatchUp:
        return op.FinishCatchUp(self._ring_world.members, self.generation, wait=not self.syncing)

    @_on(ev.CatchUpFinished)
    def _on_catch_up_finished(self, event: ev.CatchUpFinished) -> None:
        self.catching_up = False
        self.up_to_date = self.has_state and (self.up_to_date or event.complete)
        self._enter("recover")
        self.stage = Stage.CONNECTING

    def _connecting(self) -> op.Connect:
        self.connections += 1
        self._reporter.connect_start = self._now
        return op.Connect(self._ring_world, self.incarnation, self.bypassed)

    @_on(ev.Connected, wake=False)
    def _on_connected(self, _: ev.Connected) -> None:
        self._reporter.connect_end = self._now
        self.stage = Stage.HANDSHAKE

    def _draining(self) -> op.DrainLinks:
        self.stage = Stage.SWITCHING
        return op.DrainLinks()

    def _switching(self) -> None:
        # A member without slots takes no part in the agreement, so it may not have received the generation yet.
        latest = self.pending_world or self.world
        if self.interrupted or (latest is not None and latest.generation >= self._switch_to):
            self._end_ring()

    def _end_ring(self) -> None:
        self.stage = Stage.IDLE
        self.weights.requested = False
        self._activate_pending_world()
        self._emit(_WAKE)

    @_on(ev.OperationCancelled)
    def _on_operation_cancelled(self, _: ev.OperationCancelled) -> None:
        self._end_ring()

    @_on(ev.LinkFailed)
    def _on_link_failed(self, failure: ev.LinkFailed) -> None:
        if failure.orderly and self._training_finished:  # The neighbor has already seen that all final states agree.
            self._end_ring()
            self.stage = Stage.CLOSING
            return
        self._reporter.stalled(self._now)
        self._enter("wait")
        if not self.interrupted and self.pending_world is None:
            self._report_broken_link(failure)
        self._end_ring()

    def _report_broken_link(self, failure: ev.LinkFailed) -> None:
        if self.weights.mismatch or failure.invalidated:  # This worker has aborted the link itself.
            reason = self.weights.mismatch or failure.invalidated
            failure = ev.LinkFailed(failure.side, reason, diverged=bool(self.weights.mismatch))
        elif failure.send_error:
            failure = ev.LinkFailed("next", failure.send_error)
        peer = self._neighbor(-1 if failure.side == "previous" else 1)
        self._publish(
            RingBroken(
                worker=self.worker,
                incarnation=self.incarnation,
                generation=self.generation,
                step=self.step,
                peer=peer,
                side="previous" if failure.side == "previous" else "next",
                error=failure.reason,
                unmade=failure.unmade,
                diverged=failure.diverged,
            )
        )
        self._reporter.last_break = self._now, f"{peer}: {failure.reason}"

    def _neighbor(self, offset: int) -> str:
        return self._ring[(self._ring.index(self.worker) + offset) % len(self._ring)]

    # ---------------------------------------------------------------------------------------------------- Recovery

    def _handshake(self) -> op.Handshake:
        # A received state may be ahead of the results that arrived over the ring before it broke.
        if self._received is not None and self.up_to_date and self._received[0] > self.step:
            self._release_slots()
            (self.step, self.chain), self.owners = self._received, ()
        self._received = None
        return op.Handshake(self._ring.index(self.worker), len(self._ring), self._report())

    def _report(self) -> Report:
        member, weights = self._member_of(self._ring_world), self.weights
        assert member is not None
        digest = weights.digest_of(self.step)
        return Report(
            worker=self.worker,
            incarnation=self.incarnation,
            role=member.role,
            held=self.step - 1,
            current=self.up_to_date,
            result=self.step - 1 in self.results,
            owners=self.owners,
            computed=tuple(sorted(self.computed)),
            plan=self._current_plan,
            chain=self.chain,
            digest=self._initial_digest if self.step == 0 and weights.verified else 0,
            memory=self._last_step,
            restorable=self._restorable,
            leaving=bool(self.leave_reason),
            finished=self._training_finished,
            weights=digest,
            sketch=weights.sketch if digest else 0,
            state=weights.state if digest else 0,
            vouched=weights.verified,
            ended_by=tuple(sorted(self.ended_by)),
        )

    @_on(ev.ReportsReceived)
    def _on_reports_received(self, event: ev.ReportsReceived) -> None:
        if not self.up_to_date and any(report.current for report in event.reports if report.worker == self.worker):
            # This worker discarded its state after it had sent its report, so the others' plan is invalid.
            self._on_link_failed(ev.LinkFailed("next", self.weights.mismatch, diverged=True))
            return
        self._leavers = frozenset(report.worker for report in event.reports if report.leaving)
        for report in event.reports:
            if report.ended_by and not self.ended_by:  # This worker has missed the agreement to end the run.
                self._end_run_before(report.held + 1, frozenset(report.ended_by))
        try:
            plan = self._recovery = recovery.plan_recovery(event.reports, self.config.slots, self.generation)
        except Diverged as error:
            self._abort(error)
            return
        # In the first three cases the handshake is repeated. The other members enter it at once, and wait there.
        if plan.leader and self.bypassed:
            self._end_ring()  # A restore loses steps, and only a new generation can fence those.
        elif plan.leader:
            self._cold_start = True
            self.stage = Stage.PREPARING_RESTORE if plan.leader == self.worker else Stage.HANDSHAKE
        elif plan.need_digest:
            if self.worker in plan.need_digest:
                self.weights.requested = True
                self.stage = Stage.AWAITING_DIGEST
        else:
            self._adopt(plan)

    def _awaiting_digest(self) -> None:
        if self.interrupted:
            self._end_ring()
        elif self.weights_digest() is not None:
            self.stage = Stage.HANDSHAKE

    def _preparing_restore(self) -> op.PrepareRestore:
        # While this worker was evicted, other workers may have saved more steps than it has in memory.
        return op.PrepareRestore(list_checkpoints=self.has_state)

    @_on(ev.RestorePrepared)
    def _on_restore_prepared(self, event: ev.RestorePrepared) -> None:
        self._restorable = max(self._restorable, event.restorable)
        self.owners = ()  # Otherwise the training thread would compute slots of the old assignment in vain.
        self.up_to_date = self.has_state and self.step >= max(1, self._restorable)
        if self.up_to_date:
            self._publish(
                CheckpointRestored(
                    run=self.config.run,
                    checkpoint="",
                    step=self.step,
                    worker=self.worker,
                    generation=self.generation,
                    chain=self.chain,
                    memory=True,
                )
            )
        else:
            self._restore_requested = True
        self.stage = Stage.RESTORING

    def _restoring(self) -> None:
        if self.up_to_date:
            self._emit(op.RewindLedger(self.step))
            self.stage = Stage.HANDSHAKE
        elif self.interrupted:
            self._restore_requested = False
            self._end_ring()

    def _adopt(self, plan: RecoveryPlan) -> None:
        self.weights.requested = False
        self._emit(op.ResendLedger())
        if self.worker in plan.up_to_date:
            self.up_to_date = self.has_state = True
            self.weights.invalidate()  # The all-reduce must not reuse the digest that the handshake has compared.
            # A member that lacks the latest result keeps its slots of that step, because the sender may fail too.
            if self.worker not in plan.lacking:
                self._assign(plan.step, plan.owners)
        else:
            causes = [mismatch.by for mismatch in plan.diverged if mismatch.worker == self.worker]
            self.weights.corrupted |= bool(causes)
            self.weights.script_mismatches += causes.count("script")
            self._start_syncing(plan.step, plan.owners, plan.chain)
        if self._cold_start:  # All members have started together, so none of them counts as a joining worker.
            self.audit.unproven = False
        if self.worker == next((worker for worker in self._ring if worker in plan.up_to_date), None):
            for mismatch in plan.diverged:
                member = next(member for member in self._ring_world.members if member.worker == mismatch.worker)
                step = plan.furthest if mismatch.what == "result" else plan.step
                self._report_mismatch(mismatch, step, member.incarnation, member.node)
        self.stage = Stage.STARTING_SYNC if dict(plan.syncing).get(self.worker) else Stage.RESENDING

    def _starting_sync(self) -> op.FetchState:
        self.stage = Stage.RESENDING
        sources = tuple(member for member in self._ring_world.members if member.worker in self._recovery.up_to_date)
        return op.FetchState(sources, self.generation, self._recovery.step)

    def _resending(self) -> op.SendResult | op.ReceiveResult | None:
        plan = self._recovery
        if not plan.donor:
            self._finish_recovery()
            return None
        if plan.donor == self.worker:
            return op.SendResult(self.results[plan.furthest])
        return op.ReceiveResult(plan.furthest, forward=self._neighbor(1) != plan.donor)

    @_on(ev.ResultSent)
    def _on_result_sent(self, _: ev.ResultSent) -> None:
        self._finish_recovery()

    @_on(ev.ResultReceived)
    def _on_result_received(self, event: ev.ResultReceived) -> None:
        plan = self._recovery
        if self.worker in plan.lacking:
            self._commit(event.result, publish=False)
            self._assign(plan.step, plan.owners)
        self._finish_recovery()

    @_on(ev.ResultCorrupted)
    def _on_result_corrupted(self, event: ev.ResultCorrupted) -> None:
        step = self._recovery.furthest
        reason = f"diverged: the stored result of step {step} was corrupted in memory"
        if self.training_step is not None and self.training_step > step:
            del self.results[step]  # It was applied before it changed, so only the stored copy is lost.
        else:
            expected = self.results[step].of.chain
            self._discard_state(reason, Mismatch(self.worker, "result", event.chain, expected, "own"))
        self._on_link_failed(ev.LinkFailed("next", reason, diverged=True))

    def _finish_recovery(self) -> None:
        plan, world = self._recovery, self._ring_world
        self._recomputed = plan.orphans
        self._reporter.recovered(self, plan, len(self._ring), self._now)
        self._nodes = {member.worker: member.node for member in world.members}
        if self.connections == 1 and not world.planned:  # All members start here together.
            self.audit.start_step = plan.step
        self.stage = Stage.REDUCING

    def _assign(self, step: int, owners: tuple[Range, ...]) -> None:
        """Continue `step` with a new micro-batch assignment, keeping the gradients that this worker still owns."""
        before = set(self.own_slots()) if step == self.step else set()
        if step != self.step:
            self._release_slots()
            self._computing.clear()
        self.step, self.owners = step, owners
        own = set(self.own_slots())
        self._orphans = own - before if before else set()
        self._release_sums([item for item in self.computed.values() if not own.issuperset(item.slots)])

    # -------------------------------------------------------------------------------------------------- All-reduce

    def _reducing(self) -> op.AllReduce | None:
        if self.step >= self.total:
            self.stage = Stage.FINISHING
            self._activate_pending_world()
            return None
        first = self._reporter.awaits_first_commit
        self._all_reduce = op.AllReduce(
            self.step, self.generation, self._ring, self.owners, self.shape, self.chain, announce_shape=first
        )
        self._all_reduce_start = self._now
        return self._all_reduce

    def requests_ready(self) -> bool:
        """Return whether the training thread has computed all digests for this step's control message."""
        return self.audit.next_slot() is None and (not self.own_slots() or self.weights_digest() is not None)

    def step_requests(self, observed: Observations, now: float) -> StepRequests:
        """Return this worker's contribution to the control message of the all-reduce in progress."""
        self._now = now
        has_slots, checkpoint = bool(self.own_slots()), self.leave_checkpoint
        weights = (self.weights_digest() or 0) if has_slots else 0
        away = self._left_loop and has_slots  # Nothing is missing from the step if a worker without slots has left.
        leaves = bool(self.leave_reason) and now >= self._stay_until
        return StepRequests(
            plan=self._current_plan,
            leaving=self._leavers | {self.worker} if leaves else self._leavers,
            checkpoint=self._checkpoint if self.step + 1 >= self._checkpoint_step else "",
            ledger=observed.ledger_stored,
            chain=self.chain,
            weights=weights,
            state=self.weights.state if weights else 0,
            notes=tuple(self._notes[slot] for slot in sorted(self._notes)),
            switch=self.pending_world.generation if self.pending_world is not None else 0,
            fed=self._serves_joining_worker(observed) and not checkpoint.is_urgent(now),
            stopping=self.stopping,
            tries=self.audit.report(),
            exact_gradients=self.config.exact_gradients,
            away=frozenset({self.worker}) if away else frozenset(),
            left_since=self._loop_start if away and not self.leave_reason else NEVER,
            runs_since=NEVER if self._left_loop else self._loop_start,
            unsaved=not self.stopping and checkpoint.is_due(now, self.step + 1),
            unwritten=not self.stopping and checkpoint.is_unwritten(now),
            offline=observed.offline,
            offline_checkpoint=self._due_offline_checkpoint(),
        )

    def _serves_joining_worker(self, observed: Observations) -> bool:
        if observed.interrupted_streams > self._interrupted_streams:
            self._interrupted_streams = observed.interrupted_streams
            self._reconnect_deadline = self._now + RECONNECT_GRACE, self.step + 1
        time, step = self._reconnect_deadline
        return observed.open_streams > 0 or self._now < time or self.step <= step

    def settle(self, requests: StepRequests) -> Settled:
        """Turn the merged requests of all workers into this step's decision. The last active worker calls this."""
        current = self._all_reduce
        return recovery.settle_step(
            requests,
            current.owners,
            self.config.slots,
            generation=current.generation,
            ring=current.ring,
            current=self._recovery.up_to_date,
            used=self.data.used_slots(current.step),
            too_few=self._too_few,
        )

    @_on(ev.AllReduceFinished)
    def _on_all_reduce_finished(self, event: ev.AllReduceFinished) -> None:
        settled, step, owners = event.settled, self._all_reduce.step, self._all_reduce.owners
        if not settled.audit.commits:
            self._handle_failed_audit(step, settled.audit)
            return
        if settled.away:
            self._handle_left_loop(step, settled)
            return
        self._handle_passed_audit(step, settled.audit)
        recomputed, self._recomputed = self._recomputed, 0
        committed = Committed(step, self.generation, owners, settled, event.chain, recomputed, len(self.bypassed))
        first = owners[0].worker == self.worker
        result = Result(event.buffer, committed, event.shape, event.link, event.ticket, event.on_device)
        self._commit(result, publish=first)
        self._reporter.committed(self, committed, self._all_reduce_start, self._now, publish=first)
        if settled.switch:
            self._reporter.stalled(self._now)
            self._switch_to, self.stage = settled.switch, Stage.DRAINING

    def _commit(self, result: Result, *, publish: bool) -> None:
        """Store the all-reduce result of a committed step, and advance to the next step."""
        step, settled = result.of.step, result.of.settled
        if settled.checkpoint:
            self._close_checkpoint(settled.checkpoint)
            if settled.offline:
                self.offline_schedule.restart(self._now, step + 1, leaving=bool(self.leave_reason))
        if settled.stop:
            self.total = min(self.total, step + 1)
        if sum(note.ended and note.last for _, note in settled.lanes) == self.config.slots:
            self._on_data_exhausted(ev.DataExhausted(step + 1))
        self.results[step] = result
        self.weights.compare(step, settled.weights)
        self.step, self.chain, self.owners, self.shape = step + 1, result.of.chain, settled.owners, result.shape
        self.audit.follow(result.of)
        self._orphans.clear()
        self._release_slots()
        self._release_applied_results()
        self._emit(op.Commit(result, publish))
        if publish and settled.checkpoint:
            self._emit(op.FlushLedger())  # A checkpoint only counts once the ledger has reached its step.
        self._check_drained(result.of)

    def _release_slots(self) -> None:
        self._release_sums(self.computed.values())

    def _release_sums(self, sums: Iterable[SlotSum]) -> None:
        distinct = dict.fromkeys(sums)
        if distinct:
            self._emit(op.ReleaseBuffers(tuple(item.buffer for item in distinct)))
        for item in distinct:
            for slot in item.slots:
                del self.computed[slot]
                self._notes.pop(slot, None)

    def _release_applied_results(self) -> None:
        # The latest result is kept, because after a failure some member may lack exactly that one.
        self._release_results_before(min(self.training_step or 0, self.step - 1))

    def _release_results_before(self, end: int) -> None:
        for step in [step for step in self.results if step < end]:
            self._emit(op.ReleaseResult(self.results.pop(step)))

    # ---------------------------------------------------------------------------------------------- Training tasks

    def _select_task(self) -> tasks.Task | None:
        if self.evicted and not self.exit_reason:
            return self._rejoin()
        if self._restore_requested:
            return tasks.Restore()
        if self.pending_load is not None:
            return tasks.Load(self.pending_load)
        if self.training_step is not None and not self.syncing:
            return self._task_in_step(self.training_step)
        if self.exit_reason:
            return tasks.Leave(self.exit_reason)
        # The ring may already be past `_first_step`. The training thread then applies the queued results.
        return tasks.Begin(self._first_step) if self.up_to_date and not self.syncing else None

    def _task_in_step(self, step: int) -> tasks.Task | None:
        if any(not request.started and step >= request.min_step for request in self.copy_requests):
            return tasks.Copy(step)
        result = self.results.get(step)
        if self._needs_digest(step, result):
            return tasks.Verify(step)
        if result is not None:
            return tasks.Apply(step, result) if self._check_weights(step, result) else None
        if self.exit_reason:
            return tasks.Leave(self.exit_reason)
        if step == self.total and self.finished:
            return tasks.Done()
        return self._slot_task() if step == self.step < self.total and not self.weights.requested else None

    def _slot_task(self) -> tasks.Compute | tasks.Audit | None:
        if (slot := self._free_slot()) is not None:
            return tasks.Compute(self.step, slot, slot in self._orphans)
        slot = self.audit.next_slot()
        return None if slot is None else tasks.Audit(self.step, slot)

    def _free_slot(self) -> int | None:
        if self.step < self.total:
            for slot in self.own_slots():
                if slot not in self.computed and slot not in self._computing:
                    return slot
        return None

    def _needs_digest(self, step: int, result: Result | None) -> bool:
        if not self.weights.enabled or self.weights.step == step:
            return False
        if result is not None:
            return result.of.settled.weights != 0
        # The digest follows the last slot, so that it also detects a change of the weights between two slots.
        return step == self.step and (self.weights.requested or self._slot_task() is None)

    @_on(ev.StepStarted, wake=False)
    def _on_step_started(self, event: ev.StepStarted) -> None:
        self.training_step = event.step
        self._computing.clear()
        if not self.syncing:
            self._release_applied_results()
        # Usually the ring thread now waits for this worker's slots. Waking it would only take the CPU from them.
        if not (self.stage is Stage.REDUCING and event.step == self.step and self.own_slots() and not self.computed):
            self._emit(_WAKE)

    @_on(ev.SlotsComputed, wake=False)
    def _on_slots_computed(self, event: ev.SlotsComputed) -> None:
        slots = event.sum.slots
        self._computing.difference_update(slots)
        missing = set(self.own_slots()) - self.computed.keys()
        if event.step != self.step or not missing.issuperset(slots) or self.syncing:
            # A recovery has made some of these slots obsolete. A sum cannot be divided, so the others are recomputed.
            self._emit(op.ReleaseBuffers((event.sum.buffer,)))
            return
        self.computed |= dict.fromkeys(slots, event.sum)
        self._notes |= {note.slot: note for note in event.notes}
        if event.urgent or not self.weights.enabled:
            self._emit(_WAKE)

    @_on(ev.SlotAbandoned, wake=False)
    def _on_slot_abandoned(self, event: ev.SlotAbandoned) -> None:
        self._computing.discard(event.slot)

    @_on(ev.SlotShapeChanged, wake=False)
    def _on_slot_shape_changed(self, event: ev.SlotShapeChanged) -> None:
        self.slot_shape = event.shape

    # ------------------------------------------------------------------------------------------------ Verification

    @_on(ev.DigestComputed)
    def _on_digest_computed(self, event: ev.DigestComputed) -> None:
        if event.step == self.training_step and not self.syncing:
            self.weights.record(event.step, event.digest, state=event.state, sketch=event.sketch)

    @_on(ev.SlotAudited)
    def _on_slot_audited(self, event: ev.SlotAudited) -> None:
        if not self.syncing:
            self.audit.record(event.step, event.slot, event.batch, event.gradient, event.caught)

    def _check_weights(self, step: int, result: Result) -> bool:
        """Return whether this worker has the weights that a result was computed with. If not, resync or fail."""
        agreed, own = result.of.settled.weights, self.weights.digest
        if self.weights.compare(step, agreed):
            return True
        reason = f"diverged: step {step} was computed with weight digest {agreed:016x}, but this worker has {own:016x}"
        used = self.data.used_slots(step)
        if sum(r.first < min(r.end, used) for r in result.of.owners) > 1:  # The owners have compared their weights.
            self._discard_state(reason, Mismatch(self.worker, "weights", own, agreed, "majority"))
        else:  # Either the only owner or this worker is wrong, and the step is already committed.
            self._publish(JobUnverified(run=self.config.run, step=step, worker=self.worker, reason=reason))
            hint = (
                "two workers have no majority to decide which is correct, so the run resumes from its latest checkpoint"
            )
            self.error = Diverged(reason, hint=f"{hint}; {UPDATE_HINT}")
        return False

    def _discard_state(self, reason: str, mismatch: Mismatch) -> None:
        """Discard this worker's corrupted state, and abort its connections so that the recovery resyncs it."""
        self.weights.record_corruption(reason, mismatch)
        self.up_to_date = self.has_state = False
        self.syncing = True
        self._report_mismatch(mismatch, self.training_step or 0, self.incarnation, self.config.node)
        self._effects += op.RestartCatchUp(), op.AbortLinks(), _WAKE

    def _report_mismatch(self, mismatch: Mismatch, step: int, incarnation: int, node: str) -> None:
        self._publish(
            WorkerDiverged(
                worker=mismatch.worker,
                incarnation=incarnation,
                node=node,
                generation=self.generation,
                step=step,
                what=mismatch.what,
                digest=mismatch.digest,
                right=mismatch.right,
                by=mismatch.by,
                observer=self.worker,
            )
        )

    def _handle_passed_audit(self, step: int, verdict: Verdict) -> None:
        """Handle a comparison that allows the commit. If it has found a difference, mark the run as inexact."""
        self.audit.committed(step, verdict)
        if verdict.cause == "chance":
            self.audit.enabled = False  # The script is not deterministic, so further comparisons would be meaningless.
        elif verdict.cause != "kernels" or self.audit.reported_inexact:
            return
        if self.worker == verdict.right:
            self.audit.reported_inexact = True
            samples = self.data.samples(step, verdict.slot)
            difference = redundant_computation.describe(verdict, step, samples)
            run, node = self.config.run, self.config.node
            self._publish(
                JobInexact(run=run, worker="", incarnation=self.incarnation, node=node, difference=difference)
            )

    def _handle_failed_audit(self, step: int, verdict: Verdict) -> None:
        """Handle a mismatch in redundant computation: repeat the comparison on all workers, or evict faulty ones."""
        if verdict.cause == "contested":
            self.audit.contest(verdict.slot)
            return
        compared = self.audit.last_verified_step(verdict.wrong, step)
        reason = redundant_computation.describe(verdict, step, self.data.samples(step, verdict.slot), compared=compared)
        faulty = self.worker in verdict.wrong
        if verdict.cause == "unknown":
            self._abort(Diverged(reason, hint=redundant_computation.HINT))
        elif verdict.cause == "left out" and faulty:
            hint = (
                "do not catch the exception; reknit then replaces this worker and recomputes the micro-batch on a "
                "different one"
            )
            self._abort(UsageError(f"{reason}: {self.audit.caught}", hint=hint))
        elif verdict.cause == "left out":
            self._on_link_failed(ev.LinkFailed("previous", reason))
        elif faulty:
            self._abort(RefusedByJob(reason))
        else:
            if self.worker == verdict.right:
                self._report_faulty_members(step, verdict, reason)
            reason = f"diverged: {', '.join(verdict.wrong)} must be evicted"
            self._on_link_failed(ev.LinkFailed("previous", reason, diverged=True))

    def _report_faulty_members(self, step: int, verdict: Verdict, reason: str) -> None:
        for member in self._ring_world.members:
            if member.worker in verdict.wrong:
                self._publish(
                    WorkerDiverged(
                        worker=member.worker,
                        incarnation=member.incarnation,
                        node=member.node,
                        generation=self.generation,
                        step=step,
                        what="data" if verdict.cause == "data" else "gradient",
                        digest=0,
                        right=0,
                        observer=self.worker,
                    )
                )
                self._publish(WorkerRefused(worker=member.worker, incarnation=member.incarnation, reason=reason))

    # ---------------------------------------------------------------------------------------------- State transfer

    @_on(ev.Initialized)
    def _on_initialized(self, event: ev.Initialized) -> None:
        self._initial_digest, self._restorable = event.digest, event.restorable

    @_on(ev.ResumeStepDeclared)
    def _on_resume_step_declared(self, event: ev.ResumeStepDeclared) -> None:
        self._restorable = max(self._restorable, event.step)

    @_on(ev.StateRestored)
    def _on_state_restored(self, event: ev.StateRestored) -> None:
        if self.syncing and not self._restore_requested:
            return  # During the restore, a later handshake chose a different worker's state.
        if event.announcement is not None:
            self._publish(event.announcement)
        self._restore_requested = self.syncing = False
        self.pending_load = self._received = None
        self.weights.invalidate()
        if event.saved:
            self.leave_checkpoint.saved = event.step
            self.offline_schedule.restart(self._now, event.step)
        self.step = self._first_step = event.step
        self.chain = event.chain
        self.up_to_date = self.has_state = True

    def _start_syncing(self, step: int, owners: tuple[Range, ...], chain: int) -> None:
        """Discard everything that depends on this worker's weights, and queue the results from `step` on."""
        self.up_to_date = self.has_state = False
        self.syncing = True
        self.weights.reset_for_sync()
        self.audit.reset_for_sync()
        self._sync_from = step
        self.pending_load = self._received = None
        # These buffers do not return to the pool, because a link may still be sending them.
        self.computed.clear()
        self.results.clear()
        self._notes.clear()
        self._computing.clear()
        self._assign(step, owners)
        self.chain = chain
        self._enter("sync")
        self._emit(op.RewindLedger(step))

    @_on(ev.CatchUpRestarted)
    def _on_catch_up_restarted(self, event: ev.CatchUpRestarted) -> None:
        self._start_syncing(event.step, (), event.chain)

    @_on(ev.CatchUpResultReceived)
    def _on_catch_up_result_received(self, event: ev.CatchUpResultReceived) -> None:
        self._commit(event.result, publish=False)
        # The result continues this worker's rolling hash, which proves that its state belongs to the run.
        self.up_to_date = self.has_state and not self.syncing

    @_on(ev.StateReceived)
    def _on_state_received(self, event: ev.StateReceived) -> None:
        copy = event.copy
        if not self.syncing or copy.step < self._sync_from:  # The queued results cannot continue an older state.
            return
        self.pending_load, self._received = copy, (copy.step, copy.chain)
        self.up_to_date = self.has_state = True
        self._initial_digest = 0
        self.weights.corrupted = False

    @_on(ev.StateLoaded)
    def _on_state_loaded(self, event: ev.StateLoaded) -> None:
        self.training_step = event.step
        if self.pending_load is None or self.pending_load.step != event.step:
            return  # The sync restarted during the load, so another copy will follow.
        self.pending_load = None
        self.syncing = False
        self.weights.invalidate()
        self._computing.clear()
        self._release_results_before(event.step)

    @_on(ev.CopyRequested)
    def _on_copy_requested(self, event: ev.CopyRequested) -> None:
        self.copy_requests.append(event.request)

    @_on(ev.CopyRequestWithdrawn, wake=False)
    def _on_copy_request_withdrawn(self, event: ev.CopyRequestWithdrawn) -> None:
        self.copy_requests = [request for request in self.copy_requests if request is not event.request]

    @_on(ev.CopyStarted, wake=False)
    def _on_copy_started(self, event: ev.CopyStarted) -> None:
        for request in self.copy_requests:
            request.started |= event.step >= request.min_step

    @_on(ev.CopyFinished)
    def _on_copy_finished(self, event: ev.CopyFinished) -> None:
        for request in self.copy_requests:
            if event.copy.step >= request.min_step:
                request.copy = event.copy
        self.copy_requests = [request for request in self.copy_requests if request.copy is None]

    @_on(ev.CopyFailed)
    def _on_copy_failed(self, event: ev.CopyFailed) -> None:
        for request in self.copy_requests:
            if request.started:
                request.error, request.permanent = event.error, event.permanent
        self.copy_requests = [request for request in self.copy_requests if not request.error]

    # ------------------------------------------------------------------------------------------------- Checkpoints

    @_on(ev.CheckpointEventReceived)
    def _on_checkpoint_event_received(self, received: ev.CheckpointEventReceived) -> None:
        event = received.event
        self.leave_checkpoint.observe(event)
        if isinstance(event, CheckpointRequested):
            # The ring may have agreed on the checkpoint before this worker received the request.
            if self.config.checkpoints.enabled and event.checkpoint not in self._closed_checkpoints:
                self._checkpoint, self._checkpoint_step = event.checkpoint, event.at_step
            self._stay_until = 0.0  # If the run is stopping, this is the last checkpoint that it was waiting for.
        else:
            self._close_checkpoint(event.checkpoint)
            if isinstance(event, CheckpointCommitted):
                self.offline_schedule.restart(self._now, event.step)

    def _close_checkpoint(self, checkpoint: str) -> None:
        self._closed_checkpoints.append(checkpoint)
        if self._checkpoint == checkpoint:
            self._checkpoint = ""

    def _due_offline_checkpoint(self) -> str:
        """Return the ID of the checkpoint that is due after this step if the broker is unreachable, or ""."""
        writer = bool(self.owners) and self.owners[0].worker == self.worker
        due = self.offline_schedule.is_due(self._now, self.step + 1, writer=writer, leaving=bool(self.leave_reason))
        return offline_checkpoint_id(self.config.run, self.step + 1, self.generation) if due else ""

    @_on(ev.FinalCheckpointTaken)
    def _on_final_checkpoint_taken(self, event: ev.FinalCheckpointTaken) -> None:
        self.leave_checkpoint.run_finished(self._now, self.total, event.checkpoint)

    @_on(ev.OfflineCheckpointStarted, wake=False)
    def _on_offline_checkpoint_started(self, event: ev.OfflineCheckpointStarted) -> None:
        self.offline_schedule.writing.add(event.checkpoint)

    @_on(ev.OfflineCheckpointCommitted)
    def _on_offline_checkpoint_committed(self, event: ev.OfflineCheckpointCommitted) -> None:
        self.leave_checkpoint.saved = max(self.leave_checkpoint.saved, event.step)
        self.offline_schedule.cost = event.cost

    @_on(ev.OfflineCheckpointEnded)
    def _on_offline_checkpoint_ended(self, event: ev.OfflineCheckpointEnded) -> None:
        self.offline_schedule.writing.discard(event.checkpoint)

    # ---------------------------------------------------------------------------------------------- Graceful leave

    @_on(ev.LeaveRequested)
    def _on_leave_requested(self, event: ev.LeaveRequested) -> None:
        if self.leave_reason:
            return
        self.leave_reason = event.reason
        self.leave_checkpoint.leave_requested(self._now, self.step)
        if self.generation == 0:  # This worker has never been in a ring, so it has nothing to hand over.
            self.exit_reason = event.reason
        unsaved = self.has_state and self.leave_checkpoint.is_due(self._now, self.step)
        self._publish(
            WorkerLeaving(worker=self.worker, incarnation=self.incarnation, reason=event.reason, unsaved=unsaved)
        )

    @_on(ev.StopRequested)
    def _on_stop_requested(self, event: ev.StopRequested) -> None:
        self.stopping = True
        self._stay_until = self._now + (LAST_CHECKPOINT_TIMEOUT if event.awaits_checkpoint else 0.0)

    def _too_few(self, staying: Collection[str]) -> bool:
        return len({self._nodes[worker] for worker in staying}) < self.config.min_nodes

    def _check_drained(self, committed: Committed) -> None:
        """Report this worker as idle if it is leaving and the other workers no longer need it."""
        settled = committed.settled
        self._leavers |= settled.leaving  # A member without slots cannot repeat its request, so its peers do.
        if settled.stop or self.stopping or not (self.leave_reason or self._left_loop):
            return
        idle = all(r.worker != self.worker for r in settled.owners)
        if self.worker in self._leavers:
            may_go = can_exit(self.worker, settled, committed.owners)
        else:  # A spare does not write the control message. If too few members remain, it waits for a checkpoint.
            staying = [worker for worker in self._nodes if worker != self.worker and worker not in self._leavers]
            may_go = idle and not (self._too_few(staying) and self.leave_checkpoint.is_unwritten(self._now))
        if (self.leave_reason and may_go) or (self._left_loop and idle):
            self._report_drained()

    def _report_drained(self) -> None:
        if self.drained:
            return
        self.drained = True
        self.leave_reason = self.leave_reason or "its script left the loop"
        self._emit(op.FlushLedger())
        self._publish(
            WorkerLeaving(worker=self.worker, incarnation=self.incarnation, reason=self.leave_reason, idle=True)
        )

    # ---------------------------------------------------------------------------------------------- End of the run

    @_on(ev.LoopEntered, wake=False)
    def _on_loop_entered(self, event: ev.LoopEntered) -> None:
        self._loop_start = event.step

    @_on(ev.LoopLeft)
    def _on_loop_left(self, _: ev.LoopLeft) -> None:
        self._left_loop = True
        self.audit.enabled = False  # This worker's slots will be empty, so there is nothing to compare.

    def _handle_left_loop(self, step: int, settled: Settled) -> None:
        """Handle a step in which some scripts left the training loop: end the run, or repeat the step without them."""
        if settled.over:
            self._end_run_before(step, settled.away)
            return
        self._leavers |= settled.away
        self._assign(step, settled.owners)
        if self.worker in settled.away:
            self._report_drained()

    def _end_run_before(self, step: int, ended_by: frozenset[str]) -> None:
        self.total, self.ended_by = step, ended_by
        self._release_slots()
        self.weights.invalidate()  # The final digest also covers the optimizer state.

    @_on(ev.DataExhausted)
    def _on_data_exhausted(self, event: ev.DataExhausted) -> None:
        self.total, self.data_exhausted = min(self.total, event.step), True

    def _finishing(self) -> op.StoreLedger | None:
        if not self._training_finished:
            if self.interrupted:
                self._end_ring()
        elif self._ring[0] == self.worker:
            return op.StoreLedger()
        else:
            self.stage = Stage.FINAL_CHECK
        return None

    @_on(ev.LedgerStored, wake=False)
    def _on_ledger_stored(self, _: ev.LedgerStored) -> None:
        self.stage = Stage.FINAL_CHECK

    def _final_check(self) -> op.GatherFinalDigests | None:
        if self.weights.enabled and self.interrupted:
            self._end_ring()
        elif (digest := self.weights_digest()) is not None:
            return op.GatherFinalDigests(self._ring.index(self.worker), len(self._ring), digest, self.weights.state)
        return None

    @_on(ev.FinalDigestsReceived)
    def _on_final_digests_received(self, event: ev.FinalDigestsReceived) -> None:
        if recovery.final_states_agree(event.digests):
            self.stage = Stage.CLOSING
        else:
            reason = f"diverged: the workers have different states after step {self.total - 1}"
            self._on_link_failed(ev.LinkFailed("previous", reason, diverged=True))

    def _closing(self) -> op.SendGoodbye:
        return op.SendGoodbye(self.total)

    @_on(ev.GoodbyeSent)
    def _on_goodbye_sent(self, _: ev.GoodbyeSent) -> None:
        self.finished = True
        self._enter("finish")
        self.stage = Stage.STOPPED

    @_on(ev.RunEnded)
    def _on_run_ended(self, event: ev.RunEnded) -> None:
        self.exit_reason = self.exit_reason or event.reason

    @_on(ev.Failed)
    def _on_failed(self, event: ev.Failed) -> None:
        self.error = event.error

    @_on(ev.Closed)
    def _on_closed(self, _: ev.Closed) -> None:
        self.closed = True
        self._emit(op.AbortLinks())

    def _abort(self, error: Exception) -> None:
        self.error = error
        self.stage = Stage.STOPPED


# Each function returns the operation of its stage, moves to another stage, or does neither in order to wait.
# ruff: noqa: SLF001
_STAGES: dict[Stage, Callable[[RingProtocol], op.Operation | None]] = {
    Stage.IDLE: RingProtocol._idle,
    Stage.JOINING: RingProtocol._joining,
    Stage.CONNECTING: RingProtocol._connecting,
    Stage.HANDSHAKE: RingProtocol._handshake,
    Stage.PREPARING_RESTORE: RingProtocol._preparing_restore,
    Stage.RESTORING: RingProtocol._restoring,
    Stage.AWAITING_DIGEST: RingProtocol._awaiting_digest,
    Stage.STARTING_SYNC: RingProtocol._starting_sync,
    Stage.RESENDING: RingProtocol._resending,
    Stage.REDUCING: RingProtocol._reducing,
    Stage.DRAINING: RingProtocol._draining,
    Stage.SWITCHING: RingProtocol._switching,
    Stage.FINISHING: RingProtocol._finishing,
    Stage.FINAL_CHECK: RingProtocol._final_check,
    Stage.CLOSING: RingProtocol._closing,
    Stage.STOPPED: lambda _protocol: op.Stop(),
}


class _RecoveryReporter:
    """Measures each recovery of the ring and emits its spans and events, without affecting the protocol."""

    def __init__(self, emit: Callable[[op.Effect], None]) -> None:
        self.latest_trace = ""
        self.awaits_first_commit = False
        self.connect_start = self.connect_end = 0.0
        self.last_break: tuple[float, str] | None = None  # The time and the cause of a break that was reported.
        self._emit = emit
        self._trace = ""  # The trace of the current ring.
        self._stalled_since: float | None = None

    def stalled(self, now: float) -> None:
        """Record the time at which the ring stopped committing steps, from which the recovery is measured."""
        if self._stalled_since is None:
            self._stalled_since = now

    def serving(self, *, bypassed: bool) -> None:
        """Select the trace for a new ring. A ring that is repaired without the broker is not traced."""
        self._trace = "" if bypassed else self.latest_trace

    def recovered(self, state: RingProtocol, plan: RecoveryPlan, size: int, now: float) -> None:
        """Emit the spans and the `RingLinked` event of a ring that has been rebuilt and is ready to train."""
        self.awaits_first_commit = True
        if state.bypassed:
            self.stalled(now)  # This ensures that its first commit is reported.
            return
        start, connected, trace = self.connect_start, self.connect_end, self._trace
        if self.last_break is not None:
            self._emit(op.RecordSpan("ring.broken", self.last_break[0], start, trace, error=self.last_break[1]))
            self.last_break = None
        self._emit(
            op.RecordSpan("ring.link", start, connected, trace, {"generation": state.generation, "members": size})
        )
        attributes: dict[str, str | int] = {"decision": plan.description, "step": plan.step}
        self._emit(op.RecordSpan("ring.handshake", connected, now, trace, attributes))
        linked = RingLinked(
            worker=state.worker,
            incarnation=state.incarnation,
            generation=state.generation,
            step=plan.step,
            link_seconds=connected - start,
            handshake_seconds=now - connected,
            decision=plan.description,
        )
        self._emit(op.Publish(linked, trace))

    def committed(self, state: RingProtocol, of: Committed, start: float, now: float, *, publish: bool) -> None:
        """Report the first step that a rebuilt ring commits. With `publish`, also publish the recovery time."""
        if self.awaits_first_commit:
            self.awaits_first_commit = False
            attributes = {"step": of.step, "computed_again": of.computed_again}
            self._emit(op.RecordSpan("ring.first_commit", start, now, self._trace, attributes))
        if self._stalled_since is None:
            return
        seconds, self._stalled_since = now - self._stalled_since, None
        worker, generation, step = state.worker, of.generation, of.step
        if publish and state.bypassed:
            repaired = RingRepaired(
                worker=worker, generation=generation, without=state.bypassed, step=step, seconds=seconds
            )
            self._emit(op.Publish(repaired))
        elif publish:
            recovered = RingRecovered(
                worker=worker, generation=generation, step=step, seconds=seconds, computed_again=of.computed_again
            )
            self._emit(op.Publish(recovered, self._trace))
