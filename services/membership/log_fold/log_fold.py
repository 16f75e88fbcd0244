"""The log, folded: `read(record, event, seq)` returns the record with one more event in it.

Only what is on the log comes in here, in the log's order, so every reader of the log holds the same record; times are
the log's own. Events of
another run, of a life that is over or of a past generation leave it unchanged.
"""

from __future__ import annotations

import dataclasses

from reknit.events import (
    AgentJoined,
    AgentLeft,
    Alert,
    CheckpointRestored,
    Content,
    DrainAsked,
    Event,
    HostsListed,
    JobFinished,
    JobInexact,
    JobScaled,
    JobStopAsked,
    JobSubmitted,
    NodeHeld,
    RingBroken,
    RingRecovered,
    StepsCommitted,
    TargetsSet,
    WorldChanged,
)
from reknit.run import lifecycle
from reknit.services.membership.detection.evidence_kinds import observe
from reknit.services.membership.state import damping
from reknit.services.membership.state.damping import Damper
from reknit.services.membership.state.linkage import Linkage
from reknit.services.membership.state.record_updates import end, links_with_this_break, put
from reknit.services.membership.state.view import Ending, LogState, Node
from reknit.services.membership.world import dataset_or_script_mismatch, host_list_check, preventive_actions

from . import worker_lifecycle as lives


def read(record: LogState, event: Event, seq: int, at: float = 0.0) -> LogState:
    """Return the record after one event of the job's log; the same object if the event changes nothing."""
    now = dataclasses.replace(record, clock=max(record.clock, at))
    after = _fold(now, event, seq)
    return record if after is now else after


def _fold(record: LogState, event: Event, seq: int) -> LogState:  # noqa: C901, PLR0911, PLR0912 - one line a kind
    change = dataclasses.replace
    match event:
        case JobSubmitted() if lifecycle.begins(event, record.run, over=record.over is not None):
            return _submitted(record, event)
        case JobScaled():
            record = change(record, scale_seq=max(seq, record.scale_seq))
            scaled = change(record, scaled=max(0, event.workers), scaled_for=event.alert)
            return preventive_actions.done(scaled, event) if record.open else record
        case HostsListed() if record.open and event.run == record.run:
            return change(record, hosts=event.hosts, nodes=host_list_check.place(record.nodes, event.hosts))
        case DrainAsked():
            return _drain(change(record, drain_seq=max(seq, record.drain_seq)), event)
        case Alert() if record.open:
            return preventive_actions.note(record, event)
        case JobStopAsked() if record.open and (record.stop is None or event.at_once):
            return change(record, stop=event)
        case JobInexact() if event.run == record.run:
            return change(record, inexact_told=record.inexact_told | {(event.worker, event.incarnation)})
        case JobFinished() if lifecycle.ends(event, record.run, over=record.over is not None):
            return change(record, over=event)
        case AgentJoined() if event.run == record.run:
            return _node_joined(record, event, seq)
        case AgentLeft():
            return _node_left(record, event)
        case NodeHeld() if event.run == record.run:
            return change(record, kept_told=put(record.kept_told, (event.node, event.cause), event.until))
        case RingBroken() if event.generation == record.generation:
            return _broken(record, event)
        case RingRecovered() if event.generation == record.generation:
            return _whole(record)
        case StepsCommitted() if event.run == record.run:
            record = _whole(record) if event.generation == record.generation else record
            return change(record, began=True, committed=max(record.committed, event.last + 1))
        case CheckpointRestored() if event.run == record.run:
            return _restored(record, event)
        case WorldChanged():
            return _world(record, event, seq)
        case TargetsSet():
            record = change(record, targets_seq=max(seq, record.targets_seq))
            return change(record, targets=event.targets) if event.run == record.run else record
    return lives.read(record, event, seq)


def _submitted(record: LogState, event: JobSubmitted) -> LogState:
    # Members of an earlier run are forgotten; the generation goes on, it is the fencing token of all runs.
    return LogState(
        spec=event,
        mode=event.mode,
        generation=record.generation,
        world_seq=record.world_seq,
        targets_seq=record.targets_seq,
        drain_seq=record.drain_seq,
        scale_seq=record.scale_seq,
        clock=record.clock,
        content=dataset_or_script_mismatch.content_of(record) if event.resume else Content(),
    )


def _drain(record: LogState, event: DrainAsked) -> LogState:
    if not record.open:
        return record
    record, target = preventive_actions.done(record, event), event.target
    if event.replace:
        return preventive_actions.replaced(record, target)
    node = record.nodes.get(target)
    if node is None:
        return dataclasses.replace(record, drains=record.drains | {target})
    return dataclasses.replace(record, nodes=put(record.nodes, target, dataclasses.replace(node, draining=True)))


def _node_joined(record: LogState, event: AgentJoined, seq: int) -> LogState:
    node = Node(event.node, event.nproc, event.client_id, seq, event.host, event.labels, event.gossip, room=event.room)
    if event.again:
        record = _with_workers_of(record, event.node, seq)
        before = record.nodes.get(event.node)
        if before is not None and not before.left:
            same = dataclasses.replace(before, client_id=event.client_id, seq=seq)
            return dataclasses.replace(record, nodes=put(record.nodes, event.node, same))
    goes_on = bool(record.nodes) and all(known.left for known in record.nodes.values())
    # the platform took all nodes away and gives them back: nobody has flapped, and what had failed is tried again
    dampers = {} if goes_on else record.dampers
    if event.node in record.nodes and not goes_on:
        damper = damping.came(dampers.get(event.node, Damper()), record.clock)
        dampers = put(dampers, event.node, damper)
    if record.hosts:
        node = host_list_check.place({node.node: node}, record.hosts)[node.node]
    started = {name: s for name, s in record.started.items() if s.node != event.node}  # a new agent starts anew
    return dataclasses.replace(record, nodes=put(record.nodes, event.node, node), started=started, dampers=dampers)


def _with_workers_of(record: LogState, node: str, seq: int) -> LogState:
    """An agent says once more that it is there, for the log was lost: its workers are those that it had."""
    workers = {
        name: dataclasses.replace(w, seq=max(w.seq, seq)) if w.node == node else w for name, w in record.workers.items()
    }
    return dataclasses.replace(record, workers=workers)


def _node_left(record: LogState, event: AgentLeft) -> LogState:
    node = record.nodes.get(event.node)
    going = [life for life, where in record.living.items() if where == event.node]
    if lifecycle.is_old_news(event, node.seq if node is not None else -1, lives=bool(going) and record.mode == "ring"):
        return record
    if node is not None:
        left = dataclasses.replace(node, left=True, lost=event.lost)
        record = dataclasses.replace(record, nodes=put(record.nodes, event.node, left))
    detail = f"agent of {event.node} left" + (f": {event.reason}" if event.reason else "")
    for life in going:
        ending = Ending("left", observe("leave", life[0], event.node, detail), event.node)
        if event.swept and record.stop is None:
            killed = f"{event.reason}, and its guard kills what is left of node {event.node}"
            ending = Ending("died", observe("dying", life[0], f"guard of {event.node}", killed), event.node)
        record = end(record, life, ending)
    return record


def _broken(record: LogState, event: RingBroken) -> LogState:
    names = {m.worker for m in record.members}
    if (event.worker, event.incarnation) not in record.lives or event.peer not in names - {event.worker}:
        return record
    return dataclasses.replace(record, breaks=(*record.breaks, event))


def _whole(record: LogState) -> LogState:
    """A step came round: the ring of the present world is whole."""
    inside = {m.worker for m in record.members}
    return dataclasses.replace(record, relinks=0, linkage=Linkage(), apart=record.apart - inside)


def _restored(record: LogState, event: CheckpointRestored) -> LogState:
    base = record.base if record.began else event.step
    workers, who = record.workers, record.workers.get(event.worker)
    if who is not None and who.life not in record.endings:  # the others learn from it
        workers = put(workers, who.worker, dataclasses.replace(who, current=True))
    # what comes from memory was committed, though the log may not say so yet
    return dataclasses.replace(
        record, committed=event.step, base=base, began=record.began or event.memory, workers=workers
    )


def _world(record: LogState, event: WorldChanged, seq: int) -> LogState:
    if event.generation <= record.generation:
        return dataclasses.replace(record, world_seq=max(seq, record.world_seq))
    before = record.members
    record = dataclasses.replace(record, generation=event.generation, world_seq=seq)
    if event.run != record.run or event.mode == "restart":
        return record
    record = _count_break(record, event)
    now = {(m.worker, m.incarnation) for m in event.members}
    for member in before:
        life = (member.worker, member.incarnation)
        if life not in now and life not in record.endings:
            about = [e for e in event.evidence if e.about == member.worker]
            evidence = about[0] if about else observe("join", member.worker, event.decided_by, event.reason)
            record = end(record, life, Ending("evicted", evidence, member.node))
            if any(e.source == "progress" and e.certain for e in about):  # it hung until the others gave it up
                alone, hung = lives.one_node(record.nodes.values()), f"{member.worker} hung"
                dampers = damping.failed(record.dampers, member.node, record.clock, hung, alone=alone)
                record = dataclasses.replace(record, dampers=dampers)
    if event.status == "running" and not any(w.current and w.life in now for w in record.workers.values()):
        # nobody has state: all begin together, from a checkpoint or from fresh weights
        workers = {
            name: dataclasses.replace(w, current=True) if w.life in now else w for name, w in record.workers.items()
        }
        record = dataclasses.replace(record, workers=workers)
    old = {(m.worker, m.incarnation) for m in before}
    knit = bool(now) and (event.status == "running" or (record.knit and bool(old & now)))
    at_work = record.at_work if event.planned else event.generation
    return dataclasses.replace(record, world=event, breaks=(), knit=knit, at_work=at_work)


def _count_break(record: LogState, event: WorldChanged) -> LogState:
    """Count a relink of unchanged members, and the link that made it necessary."""
    lives = {(m.worker, m.incarnation) for m in event.members}
    if lives < record.lives and not event.apart:  # a death mends no link
        return dataclasses.replace(record, linkage=record.linkage.among({worker for worker, _ in lives}))
    if lives != record.lives or not record.breaks:
        return dataclasses.replace(record, relinks=0, linkage=Linkage(), apart=record.apart | set(event.apart))
    return dataclasses.replace(
        record,
        relinks=record.relinks + 1,
        links=links_with_this_break(record),
        linkage=record.linkage.after(record.members, record.breaks),
    )
