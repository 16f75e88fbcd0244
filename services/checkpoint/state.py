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
    last_checkpoint_id,
    measured_checkpoint_id,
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
    JobStopAsked,
    JobSubmitted,
    StepsCommitted,
    Terms,
    WorkerDying,
    WorkerExited,
    WorkerHeartbeat,
    WorkerLeaving,
    WorkerRegistered,
    WorldChanged,
)
from reknit.run import lifecycle
from reknit.sampling.sample_order import SampleSchedule, known_course

from .pending_checkpoint import PendingCheckpoint, contradiction, without


@dataclasses.dataclass(frozen=True, slots=True)
class View:
    """What is known of one job."""

    job: str  # its name
    spec: JobSubmitted | None = None  # how the present run was submitted; None before
    terms: Terms | None = None  # what its workers agreed on
    over: bool = False  # the run is finished
    stopping: bool = False  # somebody asked for a polite stop
    running: bool = False  # the newest world trains
    # worker -> incarnation in the newest world, in ring order.
    members: Mapping[str, int] = dataclasses.field(default_factory=dict)
    nodes: Mapping[str, str] = dataclasses.field(default_factory=dict)  # worker -> its node, in the newest world
    generation: int = 0  # of the newest world
    # worker -> generation in which its present life became a member.
    came: Mapping[str, int] = dataclasses.field(default_factory=dict)
    ended: frozenset[str] = frozenset()  # members whose processes have ended since
    step: int = 0  # committed steps, as far as the log tells; it comes in lots, some seconds late
    ledger: int = 0  # committed steps with a record in the ledger
    beaten: int = 0  # committed steps, as far as the newest heartbeats of this generation tell
    asked: int = 0  # checkpoints asked for in this run so far, as this log tells
    # the newest multiple of `STRIDE` that the log has come to. One that follows on a lost log begins above the next, so
    # ids that are counted from here never come again: workers take no checkpoint twice under one id.
    log_from: int = 0
    mark: int = 0  # committed steps at the newest checkpoint that was asked for or restored
    marked_at: float = 0.0  # when that was (own clock, seconds)
    cost: float = 0.0  # seconds that the newest committed checkpoint took from the training
    saved: int = -1  # committed steps in the newest committed checkpoint of this run, -1 without one
    parent: str = ""  # id of the newest committed or restored checkpoint
    leaving: Mapping[str, int] = dataclasses.field(default_factory=dict)  # worker -> incarnation that asked to leave
    # lives that leave, whose last checkpoint could not be written: it is not tried again for them.
    final: frozenset[tuple[str, int]] = frozenset()
    flight: PendingCheckpoint | None = None  # the checkpoint being made
    last: PendingCheckpoint | None = (
        None  # the next one: of the run's end, or beside one that workers took of a measured state
    )
    # committed steps -> what `--keep-best` names, of states that no newer checkpoint follows
    measured: Mapping[int, float] = dataclasses.field(default_factory=dict)
    kept: tuple[str, ...] = ()  # ids of the committed ones of this run that are not deleted
    given_up: tuple[str, ...] = ()  # ids of failed ones, whose files may have to be removed
    refused: tuple[str, ...] = ()  # ids of requests that came while another one was under way
    live: bool = False  # inputs are live; False while the log is replayed

    @property
    def run(self) -> str:
        """Id of the present run, empty before the first."""
        return self.spec.run if self.spec else ""

    @property
    def reached(self) -> int:
        """Committed steps, as well as is known."""
        return max(self.step, self.beaten)

    @property
    def going(self) -> frozenset[tuple[str, int]]:
        """Lives that leave where too few stay to go on, or all if the run stops politely: soon nobody has the state."""
        members = frozenset(self.members.items())
        if self.stopping:
            return members
        leaving = members & frozenset(self.leaving.items())
        stay = {self.nodes.get(worker, "") for worker, _ in members - leaving}
        return leaving if len(stay) < max(self.spec.min_nodes if self.spec else 1, 1) else frozenset()

    @property
    def ending(self) -> bool:
        """A last checkpoint is due, or was asked for."""
        return bool(self.going)

    @property
    def course(self) -> SampleSchedule | None:
        """The run's course over its data; None before its workers told it."""
        return known_course(self.terms)


def see(view: View, event: Event, now: float, trace: str = "") -> View:  # noqa: C901, PLR0911, PLR0912 - one line a kind
    """Fold one event of the log into the view."""
    match event:
        case JobSubmitted():
            return _submitted(view, event, now)
        case JobFinished():
            return dataclasses.replace(view, over=view.over or lifecycle.ends(event, view.run, over=view.over))
        case JobStopAsked():
            return dataclasses.replace(view, stopping=not event.at_once)
        case WorkerRegistered() if view.spec is not None and event.run == view.spec.run and view.terms is None:
            return dataclasses.replace(view, terms=event.terms)
        case WorkerLeaving():
            return dataclasses.replace(view, leaving={**view.leaving, event.worker: event.incarnation})
        case WorldChanged(mode="ring"):
            return _world(view, event)
        case WorkerDying() | WorkerExited():
            return _ended(view, {event.worker} if view.members.get(event.worker) == event.incarnation else set())
        case AgentLeft():
            return _ended(view, {worker for worker, node in view.nodes.items() if node == event.node})
        case StepsCommitted() if view.spec is not None and event.run == view.spec.run:
            step = max(view.step, event.last + 1)
            return dataclasses.replace(view, step=step, ledger=max(view.ledger, event.last + 1))
        case CheckpointRestored() if view.spec is not None and event.run == view.spec.run:
            return _restored(view, event, now)
        case CheckpointRequested():
            return _requested(view, event, now, trace)
        case CheckpointWritten() | CheckpointHeld():
            return _heard_of_files(view, event, now)
        case EvaluationFinished() if view.spec is not None and event.run == view.spec.run:
            value = policy.value_of(view.spec.keep_best, event.name, event.means)
            return view if value is None else dataclasses.replace(view, measured={**view.measured, event.step: value})
        case CheckpointCommitted():
            return _committed(view, event)
        case CheckpointFailed():
            return _failed(view, event)
        case CheckpointDeleted():
            return dataclasses.replace(view, kept=tuple(c for c in view.kept if c != event.checkpoint))
    return view


def hear(view: View, pulse: WorkerHeartbeat) -> View:
    """Take in a heartbeat: how far the run is."""
    if pulse.generation != view.generation or pulse.committed <= view.beaten:
        return view
    return dataclasses.replace(view, beaten=pulse.committed)


def _submitted(view: View, event: JobSubmitted, now: float) -> View:
    if not lifecycle.begins(event, view.run, over=view.over):
        return view
    given_up = (*view.given_up, view.flight.checkpoint) if view.flight else view.given_up
    return View(view.job, spec=event, marked_at=now, given_up=given_up, live=view.live)


def _world(view: View, event: WorldChanged) -> View:
    members = {member.worker: member.incarnation for member in event.members}
    gone = {worker for worker, incarnation in view.members.items() if members.get(worker) != incarnation}
    gone.update(event.removed)
    return dataclasses.replace(
        view,
        generation=event.generation,
        came={w: view.came[w] if view.members.get(w) == life else event.generation for w, life in members.items()},
        ended=frozenset(),
        members=members,
        nodes={member.worker: member.node for member in event.members},
        running=event.status == "running",
        flight=without(view.flight, gone, members),
        last=without(view.last, gone, members),
    )


def _ended(view: View, workers: set[str]) -> View:
    """Processes have ended; once the first worker is done with the run no world tells it any more."""
    if not workers:
        return view
    flight, last = (without(one, workers, view.members) for one in (view.flight, view.last))
    return dataclasses.replace(view, flight=flight, last=last, ended=view.ended | workers)


def _holds(view: View, worker: str, generation: int) -> bool:
    """True if this worker was a member in that generation, and its process lives."""
    return worker in view.members and view.came[worker] <= generation and worker not in view.ended


def _restored(view: View, event: CheckpointRestored, now: float) -> View:
    fault = f"all workers were lost; the run goes on from step {event.step}"
    flight, last = (
        dataclasses.replace(one, fault=fault) if one is not None and not 0 <= one.step <= event.step else one
        for one in (view.flight, view.last)
    )
    return dataclasses.replace(
        view,
        step=event.step,
        ledger=event.step,
        beaten=event.step,
        mark=event.step,
        marked_at=now,
        saved=event.step if event.checkpoint else -1,
        parent=event.checkpoint or view.parent,
        flight=flight,
        last=last,
    )


def _requested(view: View, event: CheckpointRequested, now: float, trace: str) -> View:
    flight = view.flight
    if flight is not None and flight.checkpoint == event.checkpoint:
        owners = {number: worker for worker, numbers in event.reassigned.items() for number in numbers}
        if not owners:
            return view
        return dataclasses.replace(
            view, flight=dataclasses.replace(flight, owners={**flight.owners, **owners}, moved_at=now)
        )
    if event.reassigned or event.checkpoint in view.given_up:
        return view
    if flight is not None:
        return dataclasses.replace(view, refused=(*view.refused, event.checkpoint))
    return dataclasses.replace(
        view,
        asked=view.asked + 1,
        mark=max(view.mark, event.at_step),
        marked_at=now,
        # where all leave the ring ends with it; else others go on for a while, and may be told to leave too
        final=view.final | view.going if event.final and len(view.going) == len(view.members) else view.final,
        flight=PendingCheckpoint(
            event.checkpoint, event.at_step, event.reason, final=event.final, trace=trace, began_at=now, moved_at=now
        ),
    )


def _heard_of_files(view: View, event: CheckpointWritten | CheckpointHeld, now: float) -> View:
    """Of a checkpoint under way, or of one that nobody asks for: of the run's last state, or of a measured one."""
    run = view.run
    flights = [one for one in (view.flight, view.last) if one is not None]
    place = next((i for i, one in enumerate(flights) if one.checkpoint == event.checkpoint), -1)
    ends = event.checkpoint == last_checkpoint_id(run, event.step, event.generation)
    if place < 0:
        if not ends and event.checkpoint != measured_checkpoint_id(run, event.step, event.generation):
            return view
        if event.checkpoint in (*view.kept, *view.given_up):
            return view
        if not ends and len(flights) > 1:
            return dataclasses.replace(view, given_up=(*view.given_up, event.checkpoint))
        # what was asked for at a later step never comes once the run is over, else it comes after this one
        later = [one for one in flights if one.step < 0]
        flights = [one for one in flights if one.step >= 0][:1]
        place = len(flights)
        # one may have gone, or come back without a copy, before anybody told of this checkpoint
        left = frozenset(worker for worker in event.writers if not _holds(view, worker, event.generation))
        why = "the run is over" if ends else "its state was measured"
        flights.append(PendingCheckpoint(event.checkpoint, event.step, why, began_at=now, moved_at=now, gone=left))
        if ends:
            dropped = {one.checkpoint for one in (view.flight, view.last) if one is not None and one not in flights}
            everybody = view.final | frozenset(view.members.items())
            view = dataclasses.replace(view, given_up=(*view.given_up, *sorted(dropped)), final=everybody)
        else:
            flights += later
    folded = dataclasses.replace(view, flight=flights[place])
    folded = _written(folded, event, now) if isinstance(event, CheckpointWritten) else _told(folded, event, now)
    assert folded.flight is not None
    flights[place] = folded.flight
    return dataclasses.replace(folded, flight=flights[0], last=flights[1] if len(flights) > 1 else None)


def _written(view: View, event: CheckpointWritten, now: float) -> View:
    view = _told(view, event, now)
    flight = view.flight
    if flight is None or flight.checkpoint != event.checkpoint or flight.fault:
        return view
    if not INDEX_NUMBER <= event.chunk < flight.chunks:
        fault = f"{event.worker} wrote chunk {event.chunk} of {flight.chunks}"
        return dataclasses.replace(view, flight=dataclasses.replace(flight, fault=fault))
    stored = StoredFile(number=event.chunk, file=event.file, bytes=event.bytes, hash=event.hash, worker=event.worker)
    if event.waits:
        return dataclasses.replace(
            view,
            flight=dataclasses.replace(
                flight, waits={**flight.waits, event.chunk: stored}, finite=flight.finite and event.finite
            ),
        )
    files = {event.chunk: stored, **flight.files}  # written twice: the first one counts
    costs = {**flight.costs, event.worker: flight.costs.get(event.worker, 0.0) + event.cost}
    return dataclasses.replace(
        view, flight=dataclasses.replace(flight, files=files, finite=flight.finite and event.finite, costs=costs)
    )


def _told(view: View, event: CheckpointWritten | CheckpointHeld, now: float) -> View:
    """Somebody holds the copy: what is to be written and by whom is known from the first one on."""
    flight = view.flight
    if flight is None or flight.checkpoint != event.checkpoint or flight.fault:
        return view
    if flight.step < 0:
        flight = _first_told(view, flight, event)
    if isinstance(event, CheckpointWritten) and not flight.files and not flight.waits:
        flight = dataclasses.replace(flight, layout=event.layout)
    fault = contradiction(flight, event)
    if fault:
        return dataclasses.replace(view, flight=dataclasses.replace(flight, fault=fault))
    flight = dataclasses.replace(flight, moved_at=now)
    return dataclasses.replace(view, flight=flight, mark=max(view.mark, event.step), step=max(view.step, event.step))


def _first_told(view: View, flight: PendingCheckpoint, event: CheckpointWritten | CheckpointHeld) -> PendingCheckpoint:
    writers = event.writers or tuple(view.members) or (event.worker,)
    parts = assign(file_numbers(event.chunks), writers)
    return dataclasses.replace(
        flight,
        step=event.step,
        chunks=event.chunks,
        chain=event.chain,
        generation=event.generation,
        writers=writers,
        owners={number: worker for worker, numbers in parts.items() for number in numbers},
    )


def _committed(view: View, event: CheckpointCommitted) -> View:
    if view.flight is not None and view.flight.checkpoint == event.checkpoint:
        cost = max(view.flight.costs.values(), default=0.0)  # the ring waits for the slowest
        view = dataclasses.replace(view, flight=view.last, last=None, cost=cost)
    return dataclasses.replace(
        view,
        parent=event.checkpoint,
        saved=event.step,
        measured={step: value for step, value in view.measured.items() if step > event.step},
        kept=(*(c for c in view.kept if c != event.checkpoint), event.checkpoint),
        given_up=tuple(c for c in view.given_up if c != event.checkpoint),
    )


def _failed(view: View, event: CheckpointFailed) -> View:
    refused = tuple(c for c in view.refused if c != event.checkpoint)
    view = dataclasses.replace(view, refused=refused)
    flight = view.flight
    if flight is None or flight.checkpoint != event.checkpoint:
        lost = view.last is not None and view.last.checkpoint == event.checkpoint
        return dataclasses.replace(view, last=None, given_up=(*view.given_up, event.checkpoint)) if lost else view
    # a worker says what is wrong with its disk; where its writers are gone the others may still have a later state
    final = view.final
    if flight.final:
        final = final | view.going if event.worker else final - view.going
    given_up = (*view.given_up, event.checkpoint)
    return dataclasses.replace(view, flight=view.last, last=None, given_up=given_up, final=final)
