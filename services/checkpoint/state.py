"""The checkpoint service's state for one job, derived from the event log."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping

from reknit.checkpoint import policy
from reknit.checkpoint.manifest import (
    INDEX_NUMBER,
    StoredFile,
    assign,
    file_numbers,
    is_last_checkpoint,
    measured_checkpoint_id,
    run_of,
)
from reknit.events import (
    AgentLeft,
    CheckpointCommitted,
    CheckpointDeleted,
    CheckpointFailed,
    CheckpointHeld,
    CheckpointRequested,
    CheckpointRestored,
    CheckpointWritten,
    EvaluationFinished,
    Event,
    JobFinished,
    JobStopRequested,
    JobSubmitted,
    Spans,
    StepsCommitted,
    Terms,
    WorkerDying,
    WorkerExited,
    WorkerHeartbeat,
    WorkerLeaving,
    WorkerRegistered,
    WorldChanged,
)
from reknit.leases import ranges
from reknit.ledger.committed_steps import Restore, end_after_restores, record_fault
from reknit.run import lifecycle
from reknit.sampling.sample_order import SampleSchedule, known_schedule

from .pending_checkpoint import PendingCheckpoint, mark_workers_unavailable, state_mismatch


@dataclasses.dataclass(frozen=True, slots=True)
class CheckpointState:
    """The checkpoint service's state for one job."""

    job: str  # The job's name.
    spec: JobSubmitted | None = None  # The submission of the current run.
    terms: Terms | None = None  # The workers' run configuration.
    over: bool = False  # Whether the run has finished.
    stopping: bool = False  # Whether a graceful stop was requested.
    running: bool = False  # Whether the latest generation is running, as opposed to paused.
    # The incarnation of each current member, in ring order.
    members: Mapping[str, int] = dataclasses.field(default_factory=dict)
    nodes: Mapping[str, str] = dataclasses.field(default_factory=dict)  # The node of each current member.
    generation: int = 0  # The latest generation.
    # The generation in which each member's current incarnation was admitted.
    admitted_in: Mapping[str, int] = dataclasses.field(default_factory=dict)
    ended: frozenset[str] = frozenset()  # Members that have exited since the latest membership change.
    step: int = 0  # Committed steps according to the event log, which lags by a few seconds.
    ledger: int = 0  # Committed steps that are recorded in the sample ledger.
    verified: Spans = ()  # The steps with a valid record, in the event log or according to a restored checkpoint.
    restores: tuple[Restore, ...] = ()  # The run's rollbacks, which void late records of earlier generations.
    heartbeat_step: int = 0  # Committed steps according to the heartbeats of this generation.
    request_count: int = 0  # Number of checkpoints requested in this run, according to the event log.
    # The highest multiple of `STRIDE` that the stream sequence has reached. Checkpoint IDs are counted from here. If
    # the event log is lost, its replacement starts above the next multiple, so IDs are never reused.
    log_from: int = 0
    mark: int = 0  # The step of the latest requested or restored checkpoint.
    marked_at: float = 0.0  # Time of that request or restore, in local monotonic seconds.
    cost: float = 0.0  # Seconds for which the latest committed checkpoint blocked training.
    saved: int = -1  # The step of this run's latest committed checkpoint; -1 if there is none.
    parent: str = ""  # ID of the latest committed or restored checkpoint.
    leaving: Mapping[str, int] = dataclasses.field(default_factory=dict)  # The incarnation of each leaving worker.
    left_at: float = 0.0  # When the latest of those workers was asked to leave.
    grace: float | None = None  # Its grace period.
    write_seconds: float | None = None  # The duration of the latest checkpoint, from its step to its commit.
    # Leaving incarnations for which no further final checkpoint is requested.
    final: frozenset[tuple[str, int]] = frozenset()
    pending: PendingCheckpoint | None = None  # The checkpoint in progress.
    last: PendingCheckpoint | None = (
        None  # The checkpoint queued behind it, when workers save a final or evaluated state unrequested.
    )
    # The `--keep-best` metric by step, for steps after the latest committed checkpoint.
    measured: Mapping[int, float] = dataclasses.field(default_factory=dict)
    kept: tuple[str, ...] = ()  # IDs of this run's committed checkpoints that have not been deleted.
    aborted: tuple[str, ...] = ()  # IDs of aborted checkpoints, whose files may need to be deleted.
    refused: tuple[str, ...] = ()  # IDs of requests that arrived while another checkpoint was in progress.
    retry: bool = False  # Whether the latest checkpoint lost a writer and must be requested again.
    live: bool = False  # False while the event log is being replayed.

    @property
    def run(self) -> str:
        """The ID of the current run; empty before the first run."""
        return self.spec.run if self.spec else ""

    @property
    def reached(self) -> int:
        """The number of completed training steps, according to the event log or the latest worker heartbeats."""
        return max(self.step, self.heartbeat_step)

    @property
    def departing(self) -> frozenset[tuple[str, int]]:
        """The workers that need a final checkpoint before they exit, as (worker ID, incarnation) pairs.

        These are all workers during a graceful stop, or the leaving workers if too few nodes would remain.
        """
        members = frozenset(self.members.items())
        if self.stopping:
            return members
        leaving = members & frozenset(self.leaving.items())
        stay = {self.nodes.get(worker, "") for worker, _ in members - leaving}
        return leaving if len(stay) < max(self.spec.min_nodes if self.spec else 1, 1) else frozenset()

    @property
    def ending(self) -> bool:
        """Whether a final checkpoint is due or has been requested."""
        return bool(self.departing)

    @property
    def sample_schedule(self) -> SampleSchedule | None:
        """The mapping of training steps to dataset samples, or ``None`` until the workers have reported it."""
        return known_schedule(self.terms)

    @property
    def verified_steps(self) -> int:
        """The number of consecutive steps, from step 0 on, that have a valid record in the sample ledger."""
        return next((end for first, end in self.verified if first == 0), 0)


def apply_event(state: CheckpointState, event: Event, now: float, trace: str = "") -> CheckpointState:  # noqa: C901, PLR0911, PLR0912 - one case per event type
    """Return a job's checkpoint state after applying one event from the event log."""
    match event:
        case JobSubmitted():
            return _submitted(state, event, now)
        case JobFinished():
            return dataclasses.replace(
                state, over=state.over or lifecycle.is_run_end(event, state.run, over=state.over)
            )
        case JobStopRequested():
            return dataclasses.replace(state, stopping=not event.at_once)
        case WorkerRegistered() if state.spec is not None and event.run == state.spec.run and state.terms is None:
            return dataclasses.replace(state, terms=event.terms)
        case WorkerLeaving():
            if event.grace is not None:
                state = dataclasses.replace(state, left_at=now, grace=event.grace)
            return dataclasses.replace(state, leaving={**state.leaving, event.worker: event.incarnation})
        case WorldChanged(mode="ring"):
            return _world(state, event)
        case WorkerDying() | WorkerExited():
            return _record_exits(
                state, {event.worker} if state.members.get(event.worker) == event.incarnation else set()
            )
        case AgentLeft():
            return _record_exits(state, {worker for worker, node in state.nodes.items() if node == event.node})
        case StepsCommitted() if state.spec is not None and event.run == state.spec.run:
            return _recorded(state, event)
        case CheckpointRestored() if state.spec is not None and event.run == state.spec.run:
            return _restored(state, event, now)
        case CheckpointRequested():
            return _requested(state, event, now, trace)
        case CheckpointWritten() | CheckpointHeld():
            return _on_writer_report(state, event, now)
        case EvaluationFinished() if state.spec is not None and event.run == state.spec.run:
            value = policy.value_of(state.spec.keep_best, event.name, event.means)
            return (
                state if value is None else dataclasses.replace(state, measured={**state.measured, event.step: value})
            )
        case CheckpointCommitted():
            return _committed(state, event, now)
        case CheckpointFailed():
            return _failed(state, event)
        case CheckpointDeleted():
            return dataclasses.replace(state, kept=tuple(c for c in state.kept if c != event.checkpoint))
    return state


def apply_heartbeat(state: CheckpointState, heartbeat: WorkerHeartbeat) -> CheckpointState:
    """Update the number of committed steps from a worker's heartbeat."""
    if heartbeat.generation != state.generation or heartbeat.committed <= state.heartbeat_step:
        return state
    return dataclasses.replace(state, heartbeat_step=heartbeat.committed)


def _recorded(state: CheckpointState, event: StepsCommitted) -> CheckpointState:
    end, verified = event.last + 1, state.verified
    if not record_fault(event, state.sample_schedule):
        verified = ranges.union(verified, ((event.first, end_after_restores(event, state.restores)),))
    return dataclasses.replace(state, step=max(state.step, end), ledger=max(state.ledger, end), verified=verified)


def _submitted(state: CheckpointState, event: JobSubmitted, now: float) -> CheckpointState:
    if not lifecycle.is_run_start(event, state.run, over=state.over):
        return state
    aborted = (*state.aborted, state.pending.checkpoint) if state.pending else state.aborted
    return CheckpointState(state.job, spec=event, marked_at=now, aborted=aborted, live=state.live)


def _world(state: CheckpointState, event: WorldChanged) -> CheckpointState:
    members = {member.worker: member.incarnation for member in event.members}
    gone = {worker for worker, incarnation in state.members.items() if members.get(worker) != incarnation}
    gone.update(event.removed)
    return dataclasses.replace(
        state,
        generation=event.generation,
        admitted_in={
            w: state.admitted_in[w] if state.members.get(w) == member_incarnation else event.generation
            for w, member_incarnation in members.items()
        },
        ended=frozenset(),
        members=members,
        nodes={member.worker: member.node for member in event.members},
        running=event.status == "running",
        pending=mark_workers_unavailable(state.pending, gone, members),
        last=mark_workers_unavailable(state.last, gone, members),
    )


def _record_exits(state: CheckpointState, workers: set[str]) -> CheckpointState:
    """Record that workers have exited, so that a checkpoint does not wait for their files.

    At the end of a run, exits no longer cause membership changes, so they must be tracked separately.
    """
    if not workers:
        return state
    pending, last = (
        mark_workers_unavailable(candidate, workers, state.members) for candidate in (state.pending, state.last)
    )
    return dataclasses.replace(state, pending=pending, last=last, ended=state.ended | workers)


def _is_member_since(state: CheckpointState, worker: str, generation: int) -> bool:
    """Return whether a worker is alive and has been a member since the given generation."""
    return worker in state.members and state.admitted_in[worker] <= generation and worker not in state.ended


def _restored(state: CheckpointState, event: CheckpointRestored, now: float) -> CheckpointState:
    # A heartbeat with the restored step can overtake this event, so a request may be pending after an ordinary resume.
    fault = f"the workers are resuming from step {event.step}"
    pending, last = (
        dataclasses.replace(candidate, fault=fault, obsolete=candidate.step < 0 and not candidate.gone)
        if candidate is not None and not 0 <= candidate.step <= event.step
        else candidate
        for candidate in (state.pending, state.last)
    )
    return dataclasses.replace(
        state,
        step=event.step,
        ledger=event.step,
        verified=ranges.union(ranges.intersection(state.verified, ((0, event.step),)), ((0, event.verified_steps),)),
        restores=(*state.restores, Restore(event.generation, event.step)),
        heartbeat_step=event.step,
        mark=event.step,
        marked_at=now,
        saved=event.step if event.checkpoint else -1,
        retry=False,
        parent=event.checkpoint or state.parent,
        pending=pending,
        last=last,
    )


def _requested(state: CheckpointState, event: CheckpointRequested, now: float, trace: str) -> CheckpointState:
    pending = state.pending
    if (pending is not None and pending.checkpoint == event.checkpoint) or event.checkpoint in state.aborted:
        return state
    if pending is not None:
        return dataclasses.replace(state, refused=(*state.refused, event.checkpoint))
    return dataclasses.replace(
        state,
        request_count=state.request_count + 1,
        retry=False,
        mark=max(state.mark, event.at_step),
        marked_at=now,
        # If all members leave, this is the last checkpoint. Otherwise the others may still be asked to leave.
        final=state.final | state.departing
        if event.final and len(state.departing) == len(state.members)
        else state.final,
        pending=PendingCheckpoint(
            event.checkpoint,
            event.at_step,
            event.reason,
            final=event.final,
            trace=trace,
            requested_at=now,
            started_at=now,
            progressed_at=now,
        ),
    )


def _on_writer_report(state: CheckpointState, event: CheckpointWritten | CheckpointHeld, now: float) -> CheckpointState:
    """Update an in-progress checkpoint with a worker's report that it has taken a snapshot or written a file.

    Workers also save checkpoints without a request, at the end of a run and after an evaluation.
    """
    run = state.run
    queue = [candidate for candidate in (state.pending, state.last) if candidate is not None]
    index = next((i for i, candidate in enumerate(queue) if candidate.checkpoint == event.checkpoint), -1)
    ends = run_of(event.checkpoint) == run and is_last_checkpoint(event.checkpoint)
    if index < 0:
        if not ends and event.checkpoint != measured_checkpoint_id(run, event.step, event.generation):
            return state
        if event.checkpoint in (*state.kept, *state.aborted):
            return state
        if not ends and len(queue) > 1:  # The workers are told, because this may be the last state of the run.
            aborted, refused = (*state.aborted, event.checkpoint), (*state.refused, event.checkpoint)
            return dataclasses.replace(state, aborted=aborted, refused=refused)
        # A checkpoint requested for a later step is dropped if the run has ended, and otherwise queued.
        later = [candidate for candidate in queue if candidate.step < 0]
        queue = [candidate for candidate in queue if candidate.step >= 0][:1]
        index = len(queue)
        # A writer may have exited, or rejoined without a copy, before the first report on this checkpoint.
        left = frozenset(worker for worker in event.writers if not _is_member_since(state, worker, event.generation))
        why = "the run has ended" if ends else "the model was evaluated"
        queue.append(
            PendingCheckpoint(
                event.checkpoint, event.step, why, requested_at=now, started_at=now, progressed_at=now, gone=left
            )
        )
        if ends:
            dropped = {
                candidate.checkpoint
                for candidate in (state.pending, state.last)
                if candidate is not None and candidate not in queue
            }
            all_members = state.final | frozenset(state.members.items())
            state = dataclasses.replace(state, aborted=(*state.aborted, *sorted(dropped)), final=all_members)
        else:
            queue += later
    updated = dataclasses.replace(state, pending=queue[index])
    updated = (
        _written(updated, event, now)
        if isinstance(event, CheckpointWritten)
        else _on_snapshot_taken(updated, event, now)
    )
    assert updated.pending is not None
    queue[index] = updated.pending
    return dataclasses.replace(updated, pending=queue[0], last=queue[1] if len(queue) > 1 else None)


def _written(state: CheckpointState, event: CheckpointWritten, now: float) -> CheckpointState:
    state = _on_snapshot_taken(state, event, now)
    pending = state.pending
    if pending is None or pending.checkpoint != event.checkpoint or pending.fault:
        return state
    if not INDEX_NUMBER <= event.chunk < pending.chunks:
        fault = f"{event.worker} wrote chunk {event.chunk} of {pending.chunks}"
        return dataclasses.replace(state, pending=dataclasses.replace(pending, fault=fault))
    stored = StoredFile(number=event.chunk, file=event.file, bytes=event.bytes, hash=event.hash, worker=event.worker)
    if event.waits:
        return dataclasses.replace(
            state,
            pending=dataclasses.replace(
                pending, waits={**pending.waits, event.chunk: stored}, finite=pending.finite and event.finite
            ),
        )
    files = {event.chunk: stored, **pending.files}  # If a file is written twice, the first copy counts.
    costs = {**pending.costs, event.worker: pending.costs.get(event.worker, 0.0) + event.cost}
    return dataclasses.replace(
        state, pending=dataclasses.replace(pending, files=files, finite=pending.finite and event.finite, costs=costs)
    )


def _on_snapshot_taken(
    state: CheckpointState, event: CheckpointWritten | CheckpointHeld, now: float
) -> CheckpointState:
    """Record that a worker has taken a snapshot of the training state for the checkpoint in progress.

    The first such report determines the checkpoint's files and which worker writes each of them.
    """
    pending = state.pending
    if pending is None or pending.checkpoint != event.checkpoint or pending.fault:
        return state
    if pending.step < 0:
        pending = _assign_files(state, pending, event)
    if isinstance(event, CheckpointWritten) and not pending.files and not pending.waits:
        pending = dataclasses.replace(pending, layout=event.layout)
    fault = state_mismatch(pending, event)
    if fault:
        return dataclasses.replace(state, pending=dataclasses.replace(pending, fault=fault))
    pending = dataclasses.replace(pending, progressed_at=now)
    return dataclasses.replace(
        state, pending=pending, mark=max(state.mark, event.step), step=max(state.step, event.step)
    )


def _assign_files(
    state: CheckpointState, pending: PendingCheckpoint, event: CheckpointWritten | CheckpointHeld
) -> PendingCheckpoint:
    writers = event.writers or tuple(state.members) or (event.worker,)
    parts = assign(file_numbers(event.chunks), writers)
    # A worker that was admitted after the snapshot only has the name of a writer, but not its copy of the state.
    replaced = {worker for worker in writers if state.admitted_in.get(worker, 0) > event.generation}
    return dataclasses.replace(
        pending,
        step=event.step,
        chunks=event.chunks,
        chain=event.chain,
        generation=event.generation,
        writers=writers,
        gone=pending.gone | replaced,
        owners={number: worker for worker, numbers in parts.items() for number in numbers},
    )


def _committed(state: CheckpointState, event: CheckpointCommitted, now: float) -> CheckpointState:
    if state.pending is not None and state.pending.checkpoint == event.checkpoint:
        cost = max(state.pending.costs.values(), default=0.0)  # The ring waits for the slowest worker.
        seconds = now - state.pending.started_at if state.live else None
        state = dataclasses.replace(state, pending=state.last, last=None, cost=cost, write_seconds=seconds)
    return dataclasses.replace(
        state,
        parent=event.checkpoint,
        saved=event.step,
        retry=False,
        measured={step: value for step, value in state.measured.items() if step > event.step},
        kept=(*(c for c in state.kept if c != event.checkpoint), event.checkpoint),
        aborted=tuple(c for c in state.aborted if c != event.checkpoint),
    )


def _failed(state: CheckpointState, event: CheckpointFailed) -> CheckpointState:
    refused = tuple(c for c in state.refused if c != event.checkpoint)
    state = dataclasses.replace(state, refused=refused)
    pending = state.pending
    if pending is None or pending.checkpoint != event.checkpoint:
        if state.last is not None and state.last.checkpoint == event.checkpoint:
            return dataclasses.replace(state, last=None, aborted=(*state.aborted, event.checkpoint))
        if is_last_checkpoint(event.checkpoint) and event.checkpoint not in (*state.kept, *state.aborted):
            # The reports of other writers may follow, and must not delay the next attempt.
            return dataclasses.replace(state, aborted=(*state.aborted, event.checkpoint))
        return state
    # Do not retry after a worker's storage error. Do retry if the writers were lost, since others have the state.
    final = state.final
    if pending.final:
        final = final | state.departing if event.worker else final - state.departing
    aborted = (*state.aborted, event.checkpoint)
    # The workers repeat the last checkpoint of a run without a request, and an evaluated state no longer exists.
    is_evaluated = event.checkpoint == measured_checkpoint_id(state.run, pending.step, pending.generation)
    was_requested = not is_last_checkpoint(event.checkpoint) and not is_evaluated
    retry = was_requested and 0 < len(event.lost) < len(pending.writers)
    return dataclasses.replace(state, pending=state.last, last=None, aborted=aborted, final=final, retry=retry)
