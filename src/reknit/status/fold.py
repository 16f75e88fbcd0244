"""The fold behind `status`: one event of the log, or one heartbeat, and what was known give what is known now."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Iterator

from reknit.checkpoint.manifest import last_checkpoint_id, run_of
from reknit.events import (
    AgentJoined,
    AgentLeft,
    Alert,
    AlertSilenced,
    AnyPulse,
    CheckpointCommitted,
    CheckpointFailed,
    CheckpointRequested,
    CheckpointRestored,
    CheckpointWritten,
    Event,
    HostsListed,
    JobFinished,
    JobInexact,
    JobScaled,
    JobStopAsked,
    JobSubmitted,
    ModeSelected,
    NodeHeartbeat,
    NodeHeld,
    NodeReady,
    RingRecovered,
    ShardsPlanned,
    StepsCommitted,
    WorkerFailed,
    WorkerHeartbeat,
    WorldChanged,
)
from reknit.leases import job_leases
from reknit.run import lifecycle

from . import restart_mode
from .alerts import alerts_of, with_alert, with_silence
from .nodes import seen, with_node
from .status import MOST_LOSSES, Node, Saving, Status, finite
from .workers import WorkerTold, with_worker, with_world


def see(status: Status, event: Event, now: float, wall: float = 0.0, seq: int = 0) -> Status:
    """Take in one event of the log, heard at `now` (monotonic) and said at `wall` (seconds since the epoch).

    With `seq` 0 its place is not told: then late words of an agent before the present one count too.
    """
    leases = job_leases.see(status.leases, event)
    status = seen(_see(status, event, now, wall, seq), event, wall)
    return status if status.leases is leases else dataclasses.replace(status, leases=leases)


def _see(  # noqa: C901, PLR0911, PLR0912 - one line a kind
    status: Status, event: Event, now: float, wall: float, seq: int
) -> Status:
    change, over = dataclasses.replace, status.finished is not None
    match event:
        case ModeSelected() | NodeReady() | WorldChanged(mode="restart"):
            return restart_mode.see(status, event, now, wall) if event.run == status.run else status
        case WorkerFailed() if event.rank >= 0:
            return change(with_worker(status, event, now), failure=event)
        case WorldChanged():
            return with_world(status, event, now, wall)
        case JobSubmitted() if lifecycle.begins(event, status.run, over=over):
            return _submitted(status, event, now)
        case JobScaled():
            return change(status, wanted=event.workers, lost={}, apart=frozenset())
        case JobStopAsked():
            return change(status, stopping=event.reason or "asked to stop")
        case JobInexact() if event.run == status.run:
            return change(status, inexact={**status.inexact, event.worker: event.difference})
        case JobFinished() if lifecycle.ends(event, status.run, over=over):
            return change(status, finished=event, lost={}, apart=frozenset())
        case AgentJoined() | AgentLeft() | NodeHeld():
            return with_node(status, event, wall, seq)
        case HostsListed() if event.run == status.run:
            return change(status, hosts=event.hosts)
        case ShardsPlanned():
            return change(status, plan=event)
        case StepsCommitted() if event.run == status.run:
            return _committed(status, event, now)
        case CheckpointRestored() if event.run == status.run:
            return _restored(status, event)
        case RingRecovered():
            worlds = tuple(
                change(w, recovered=event.seconds) if w.generation == event.generation else w for w in status.worlds
            )
            return change(status, worlds=worlds, committed_in=max(event.generation, status.committed_in))
        case CheckpointRequested() | CheckpointWritten() | CheckpointCommitted() | CheckpointFailed():
            return change(status, saving=_saving(status.saving, event, now))
        case Alert():
            return with_alert(status, event, wall)
        case AlertSilenced():
            return with_silence(status, event)
    return with_worker(status, event, now) if isinstance(event, WorkerTold) else status


def hear(status: Status, pulse: AnyPulse, now: float) -> Status:
    """Take in one heartbeat; those of an older incarnation, or of nobody known, change nothing."""
    return hear_all(status, ((pulse, now),))


def hear_all(status: Status, pulses: Iterable[tuple[AnyPulse, float]]) -> Status:
    """Take in heartbeats, each with when it was heard; of a thousand workers that is far cheaper than one by one."""
    nodes, workers = dict(status.nodes), dict(status.workers)
    for pulse, now in _with_ranks(pulses):
        if isinstance(pulse, NodeHeartbeat):
            node = nodes.get(pulse.node) or Node(pulse.node)
            nodes[pulse.node] = dataclasses.replace(node, pulse=pulse, heard=now)
            continue
        worker = workers.get(pulse.worker)
        if worker is None or worker.incarnation != pulse.incarnation:
            continue
        workers[pulse.worker] = dataclasses.replace(worker, pulse=pulse, heard=now)
        if (pulse.generation, pulse.committed) > status.ahead:
            status = _furthest(status, pulse, now)
    return dataclasses.replace(status, nodes=nodes, workers=workers)


def _with_ranks(pulses: Iterable[tuple[AnyPulse, float]]) -> Iterator[tuple[AnyPulse, float]]:
    """Yield heartbeats, including those of ranks, which are part of their node's heartbeat."""
    for pulse, now in pulses:
        yield pulse, now
        if isinstance(pulse, NodeHeartbeat):
            yield from ((rank, now) for rank in pulse.ranks)


def _furthest(status: Status, pulse: WorkerHeartbeat, now: float) -> Status:
    """Take in how far the run is: only who is furthest tells of the newest step."""
    moved = now if pulse.committed > 0 else status.moved
    status = dataclasses.replace(status, ahead=(pulse.generation, pulse.committed), moved=moved)
    if pulse.loss_finite and pulse.loss is not None and finite(pulse.loss) is not None:
        return dataclasses.replace(status, not_finite=-1, finite_at=pulse.committed)
    if not pulse.loss_finite and status.not_finite < 0:
        return dataclasses.replace(status, not_finite=max(pulse.committed - 1, 0))
    return status


def _submitted(status: Status, event: JobSubmitted, now: float) -> Status:
    return Status(
        status.job,
        run=event.run,
        spec=event,
        mode=event.mode,
        changed=now,
        nodes={
            name: Node(name, node.host, labels=node.labels, room=node.room, seen=node.seen, arrival=node.arrival)
            for name, node in status.nodes.items()
            if node.up
        },
        wanted=event.max_nodes * event.nproc_per_node,
        **alerts_of(status),
    )


def _restored(status: Status, event: CheckpointRestored) -> Status:
    """Whoever restored has the state: the others learn from it."""
    worker = status.workers.get(event.worker)
    role = next((m.role for m in status.world.members if m.worker == event.worker), None) if status.world else None
    workers = status.workers
    if worker is not None and role is not None and worker.state == "learning":
        workers = {**workers, event.worker: dataclasses.replace(worker, state=role, current=True)}
    losses = tuple(point for point in status.losses if point[0] < event.step)
    saving = dataclasses.replace(status.saving, restored=event.step) if event.checkpoint else status.saving
    return dataclasses.replace(
        status,
        committed=event.step,
        committed_in=event.generation,
        losses=losses,
        loss=losses[-1][1] if losses else None,
        saving=saving,
        not_finite=-1,
        finite_at=0,
        workers=workers,
    )


def _committed(status: Status, event: StepsCommitted, now: float) -> Status:
    count = event.last + 1
    if event.generation < status.committed_in or count <= status.committed:
        return status
    status = dataclasses.replace(
        status,
        committed=count,
        committed_in=event.generation,
        moved=now,
        computed_again=status.computed_again + event.computed_again,
    )
    if event.loss is None:
        return status
    if finite(event.loss) is None:
        if count < status.finite_at and status.not_finite < 0:
            return dataclasses.replace(status, loss=event.loss)  # records come late: it is finite again by now
        first = event.last if status.not_finite < 0 else status.not_finite
        return dataclasses.replace(status, loss=event.loss, not_finite=first)
    losses = (*status.losses, (event.last, event.loss))
    losses = losses[::2] if len(losses) > MOST_LOSSES else losses
    return dataclasses.replace(status, loss=event.loss, losses=losses, not_finite=-1)


def _saving(
    saving: Saving, event: CheckpointRequested | CheckpointWritten | CheckpointCommitted | CheckpointFailed, now: float
) -> Saving:
    match event:
        case CheckpointRequested():
            return dataclasses.replace(
                saving, in_flight=event.checkpoint, begun=saving.begun and saving.in_flight == event.checkpoint
            )
        case CheckpointWritten():
            last = last_checkpoint_id(run_of(event.checkpoint), event.step, event.generation)
            if event.checkpoint == last != saving.checkpoint:
                return dataclasses.replace(saving, in_flight=event.checkpoint, begun=True)  # nobody asks for that one
            begun = saving.begun or event.checkpoint == saving.in_flight
            return saving if begun == saving.begun else dataclasses.replace(saving, begun=begun)
        case CheckpointCommitted():
            return Saving(event.step, event.checkpoint, event.path, now)
        case CheckpointFailed() if event.checkpoint in (saving.checkpoint, saving.failed_id):
            return saving  # each writer says it of its own part, and one may be late: the checkpoint is there
        case CheckpointFailed():
            in_flight = "" if saving.in_flight == event.checkpoint else saving.in_flight
            # one that was asked for at a later step than the run stops at is followed by the last one: nothing failed
            counts = not event.superseded
            return dataclasses.replace(
                saving,
                in_flight=in_flight,
                begun=saving.begun and bool(in_flight),
                failed=event.reason if counts else saving.failed,
                failed_id=event.checkpoint,
                failures=saving.failures + counts,
            )
