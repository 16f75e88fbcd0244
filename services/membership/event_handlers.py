"""Applies the events of a job's log to `LogState`.

The result depends only on the events, their order and their broker timestamps, so every reader of the log derives
the same state. Events of another run, of a terminated incarnation or of an earlier generation change nothing.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Iterable
from typing import Literal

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
    Terms,
    WorkerCaughtUp,
    WorkerDying,
    WorkerExited,
    WorkerFailed,
    WorkerFinished,
    WorkerLeasing,
    WorkerLeaving,
    WorkerRefused,
    WorkerRegistered,
    WorkerStarted,
    WorkerStuck,
    WorkerUnreachable,
    WorldChanged,
)
from reknit.run import lifecycle
from reknit.sampling.sample_order import known_course

from . import admission, compatibility, quarantine, remediation
from .compatibility import (
    configuration_difference,
    dataset_change,
    dataset_difference,
    numerics_difference,
    script_difference,
)
from .failure_detector import observe
from .quarantine import Damper
from .state import (
    Ending,
    Failure,
    LinkHistory,
    LogState,
    Node,
    Started,
    Worker,
    WorkerIncarnation,
    end_incarnation,
    links_with_this_break,
    live_worker,
    mark_node_found,
    put,
    update_worker,
)

# -------------------------------------------------------------------------------------------- Job, node and ring events


def apply_event(record: LogState, event: Event, seq: int, at: float = 0.0) -> LogState:
    """Return the record after one event of the job's log; the same object if the event changes nothing."""
    now = dataclasses.replace(record, clock=max(record.clock, at))
    after = _dispatch(now, event, seq)
    return record if after is now else after


def _dispatch(record: LogState, event: Event, seq: int) -> LogState:  # noqa: C901, PLR0911, PLR0912 - one line a kind
    change = dataclasses.replace
    match event:
        case JobSubmitted() if lifecycle.begins(event, record.run, over=record.over is not None):
            return _submitted(record, event)
        case JobScaled():
            record = change(record, scale_seq=max(seq, record.scale_seq))
            scaled = change(record, scaled=max(0, event.workers), scaled_for=event.alert)
            return remediation.done(scaled, event) if record.open else record
        case HostsListed() if record.open and event.run == record.run:
            return change(record, hosts=event.hosts, nodes=admission.match_hosts(record.nodes, event.hosts))
        case DrainAsked():
            return _drain(change(record, drain_seq=max(seq, record.drain_seq)), event)
        case Alert() if record.open:
            return remediation.note(record, event)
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
    return _apply_worker_event(record, event, seq)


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
        content=compatibility.content_of(record) if event.resume else Content(),
    )


def _drain(record: LogState, event: DrainAsked) -> LogState:
    if not record.open:
        return record
    record, target = remediation.done(record, event), event.target
    if event.replace:
        return remediation.replaced(record, target)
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
        damper = quarantine.came(dampers.get(event.node, Damper()), record.clock)
        dampers = put(dampers, event.node, damper)
    if record.hosts:
        node = admission.match_hosts({node.node: node}, record.hosts)[node.node]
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
        record = end_incarnation(record, life, ending)
    return record


def _broken(record: LogState, event: RingBroken) -> LogState:
    names = {m.worker for m in record.members}
    if (event.worker, event.incarnation) not in record.lives or event.peer not in names - {event.worker}:
        return record
    return dataclasses.replace(record, breaks=(*record.breaks, event))


def _whole(record: LogState) -> LogState:
    """A step came round: the ring of the present world is whole."""
    inside = {m.worker for m in record.members}
    return dataclasses.replace(record, relinks=0, linkage=LinkHistory(), apart=record.apart - inside)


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
            record = end_incarnation(record, life, Ending("evicted", evidence, member.node))
            if any(e.source == "progress" and e.certain for e in about):  # it hung until the others gave it up
                alone, hung = _one_node(record.nodes.values()), f"{member.worker} hung"
                dampers = quarantine.failed(record.dampers, member.node, record.clock, hung, alone=alone)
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
        return dataclasses.replace(record, relinks=0, linkage=LinkHistory(), apart=record.apart | set(event.apart))
    return dataclasses.replace(
        record,
        relinks=record.relinks + 1,
        links=links_with_this_break(record),
        linkage=record.linkage.after(record.members, record.breaks),
    )


# -------------------------------------------------------------------------------------------------------- Worker events
# A *life* is a worker ID together with its incarnation.


_KEPT_FAILURES = 256
_RUNS = frozenset("RSI")  # kernel process states of a process that runs or could: running, sleeping, idle


def _apply_worker_event(record: LogState, event: Event, seq: int) -> LogState:  # noqa: C901, PLR0911, PLR0912 - one line a kind
    """Return the record after one event of a worker; the same object if it changes nothing."""
    match event:
        case WorkerStarted() if record.open:
            return _started(record, event)
        case WorkerRegistered():
            return _on_registered(record, event, seq)
        case WorkerRefused():
            return _on_refused(record, event)
        case WorkerDying() if record.open:
            return _dying(record, event)
        case WorkerExited() if record.open:
            return _exited(record, event)
        case WorkerFailed() if record.open and event.rank < 0:
            return _failed(record, event)
        case WorkerLeasing() if record.open:
            life = {(event.worker, event.incarnation)}
            return dataclasses.replace(record, leasing=record.leasing - life if event.over else record.leasing | life)
        case WorkerLeaving() | WorkerCaughtUp() | WorkerFinished() | WorkerStuck() | WorkerUnreachable():
            worker = live_worker(record, event.worker, event.incarnation)
        case _:
            return record
    match event:  # of one that lives
        case _ if worker is None:
            return record
        case WorkerLeaving(idle=True):  # it has handed its slots over: the ring goes on without it
            detail = f"it left as asked: {event.reason}" if event.reason else "it left as asked"
            evidence = observe("leave", event.worker, event.worker, detail)
            return end_incarnation(record, worker.life, Ending("left", evidence, worker.node))
        case WorkerLeaving():
            return update_worker(record, worker, leaving=True, unsaved=event.unsaved)
        case WorkerCaughtUp():
            return update_worker(record, worker, current=True)
        case WorkerFinished():
            return _finished(record, worker, event) if record.open else record
        case WorkerStuck():
            return update_worker(record, worker, frozen="" if event.state[:1] in _RUNS else event.state)
        case WorkerUnreachable():
            return _unreachable(record, worker, event) if worker.address == event.address else record


def _started(record: LogState, event: WorkerStarted) -> LogState:
    record = _ended_with_their_agent(record, event)
    known = record.workers.get(event.worker)
    older = known is not None and known.node == event.node and known.incarnation < event.incarnation
    if known is not None and older and known.life not in record.endings:
        detail = f"its agent started it anew (pid {event.pid})"
        record = end_incarnation(
            record, known.life, Ending("died", observe("join", event.worker, event.node, detail), known.node)
        )
    started = Started(event.worker, event.incarnation, event.node)
    record = mark_node_found(record, event.node)
    return dataclasses.replace(
        record, started=put(record.started, event.worker, started), drains=record.drains - {event.worker}
    )


def _ended_with_their_agent(record: LogState, event: WorkerStarted) -> LogState:
    """An agent that starts workers was alone in its name: whoever an agent before it started went with that one.

    Its own may have registered before its `node.joined` was stored: theirs are later incarnations.
    """
    node = record.nodes.get(event.node)
    if node is None:
        return record
    for known in record.workers.values():
        earlier = known.seq < node.seq and known.incarnation < event.incarnation
        if known.node == event.node and earlier and known.life not in record.endings:
            evidence = observe("join", known.worker, event.node, f"the agent of {event.node} was started anew")
            record = end_incarnation(record, known.life, Ending("died", evidence, known.node))
    return record


def _of_this_run(record: LogState, life: WorkerIncarnation) -> bool:
    """True if the process was forked or let in during this run; late news of an earlier run's processes is not ours."""
    forked, known = record.started.get(life[0]), record.workers.get(life[0])
    return (
        life in record.endings
        or (forked is not None and forked.incarnation == life[1])
        or (known is not None and known.life == life)
    )


def _life_of(record: LogState, event: WorkerDying | WorkerExited) -> WorkerIncarnation:
    """The life that ended; a process that came back after an eviction may have a newer one than its agent knows."""
    known = record.workers.get(event.worker)
    if (
        known is not None
        and (known.node, known.pid) == (event.node, event.pid)
        and known.incarnation > event.incarnation
    ):
        return known.life
    return event.worker, event.incarnation


def _dying(record: LogState, event: WorkerDying) -> LogState:
    """The process ends; what that means beyond its place in the ring is told by its exit."""
    ended = [live_worker(record, *_life_of(record, event)), *(_of_pid(record, event, *o) for o in event.others.items())]
    for worker in ended:
        if worker is not None:
            detail = f"its process (pid {worker.pid}) is ending"
            asked = event.expected or record.stop is not None or record.is_leaving(worker.member("active"))
            evidence = observe("dying", worker.worker, f"agent of {event.node}", detail)
            record = end_incarnation(record, worker.life, Ending("left" if asked else "died", evidence, worker.node))
    return record


def _of_pid(record: LogState, event: WorkerDying, name: str, pid: int) -> Worker | None:
    """The worker that is this very process, if its life goes on."""
    known = record.workers.get(name)
    if known is None or (known.node, known.pid) != (event.node, pid) or known.life in record.endings:
        return None
    return known


def _exited(record: LogState, event: WorkerExited) -> LogState:
    life = _life_of(record, event)
    before = record.endings.get(life)
    if not _of_this_run(record, life) or (before is not None and before.code is not None):
        return record
    worker = live_worker(record, *life)
    known = record.workers.get(event.worker)
    registered = known is not None and known.life == life
    asked = record.stop is not None or (worker is not None and record.is_leaving(worker.member("active")))
    polite = (
        event.expected
        or asked
        or record.mode != "ring"  # Restart mode counts one failure per attempt, not one per process.
        or (event.code == 0 and not registered)  # a script that never joined the ring and ended well
        or (before is not None and (before.how in ("finished", "left") or before.evidence.source == "audit"))
    )
    if not polite:
        if not _at_the_door(record, event.node, life):
            record = dataclasses.replace(record, restarts=record.restarts + 1)
        if not any(_is_of(f, life) for f in record.failures):
            record = _fail(record, life, event, registered=registered)
    if before is not None:
        return end_incarnation(record, life, dataclasses.replace(before, code=event.code))
    evidence = observe("exit", event.worker, f"agent of {event.node}", f"its agent reaped it ({_how_it_ended(event)})")
    return end_incarnation(record, life, Ending("left" if polite else "died", evidence, event.node, code=event.code))


def _is_of(failure: Failure, life: WorkerIncarnation) -> bool:
    return (failure.worker, failure.incarnation) == life


def _at_the_door(record: LogState, node: str, life: WorkerIncarnation) -> bool:
    """True if the life is in no world and its node is in quarantine: what it does there costs the job nothing."""
    damper = record.dampers.get(node)
    return damper is not None and record.clock < damper.quarantined_until and life not in record.lives


def _how_it_ended(event: WorkerExited) -> str:
    """Say how a process ended: signal, memory, exit code, and its last words."""
    if event.code < 0 or event.signal:
        text = f"signal {-event.code}" if event.code < 0 else f"signal {event.signal}"
        return text + (", out of memory" if event.out_of_memory else "")
    text = f"exit code {event.code}"
    last = _last_words(event.stderr_tail)
    return f"{text}: {last[-1]}" if event.code and last else text


def _last_words(text: str) -> list[str]:
    """Lines of a traceback or of what was printed, without the hints that stand behind an error."""
    lines = [line.strip() for line in text.splitlines()]
    return [line for line in lines if line and not line.startswith("hint:")]


def _failed(record: LogState, event: WorkerFailed) -> LogState:
    life = (event.worker, event.incarnation)
    before = record.endings.get(life)
    told = before is not None and (before.how != "died" or any(_is_of(f, life) for f in record.failures))
    if told or not _of_this_run(record, life):
        return record
    worker = live_worker(record, *life)
    record = _fail(record, life, event, registered=worker is not None)
    evidence = observe("exit", event.worker, event.worker, f"its script raised {_summary(event)}")
    if before is not None:  # that it is gone was seen first; this is why
        return end_incarnation(record, life, dataclasses.replace(before, evidence=evidence))
    if worker is None:
        return record  # its exit follows and ends it
    return end_incarnation(record, life, Ending("died", evidence, worker.node))


def _summary(event: WorkerFailed) -> str:
    lines = _last_words(event.traceback)
    return lines[-1] if lines else event.error


def _cause_of_exit(event: WorkerExited) -> Literal["exit", "crash", "external"]:
    if event.code >= 0 and not event.signal:
        return "exit"
    return "external" if quarantine.is_external(event) else "crash"


def _fail(
    record: LogState, life: WorkerIncarnation, event: WorkerFailed | WorkerExited, *, registered: bool
) -> LogState:
    """Record a failure, and count it against the worker's node unless the node cannot be at fault."""
    step = event.step if isinstance(event, WorkerFailed) else event.last_step
    new_failure = functools.partial(
        Failure,
        worker=life[0],
        incarnation=life[1],
        step=step if step >= 0 else record.committed,
        registered=registered,
        committed=record.committed,
        at=record.clock,
        leased=life in record.leasing,
    )
    if isinstance(event, WorkerFailed):
        failure = new_failure(
            text=_summary(event), cause="exception", error_type=event.error_type, usage_error=event.usage_error
        )
    else:
        failure = new_failure(text=_how_it_ended(event), cause=_cause_of_exit(event), log=event.log)
    dampers = record.dampers
    if not failure.leased and failure.cause != "external":  # A failure in a leased shard counts against the shard.
        alone = _one_node(record.nodes.values())
        dampers = quarantine.failed(dampers, _node_of(record, life), record.clock, failure.text, alone=alone)
    return dataclasses.replace(
        record,
        dampers=dampers,
        failures=(*record.failures, failure)[-_KEPT_FAILURES:],
        # The earlier steps are committed, even if their ledger records have not arrived yet.
        began=record.began or step > record.base,
    )


def _one_node(nodes: Iterable[Node]) -> bool:
    """True if one node at most is there."""
    return sum(not node.left for node in nodes) <= 1


def _node_of(record: LogState, life: WorkerIncarnation) -> str:
    known, forked = record.workers.get(life[0]), record.started.get(life[0])
    return known.node if known is not None else forked.node if forked is not None else ""


def _finished(record: LogState, worker: Worker, event: WorkerFinished) -> LogState:
    asked = record.stop is not None or record.is_leaving(worker.member("active"))
    complete = not asked or (record.terms is not None and event.step >= _steps_of(record.terms))
    evidence = observe("leave", event.worker, event.worker, f"it finished at step {event.step}")
    ending = Ending(
        "finished",
        evidence,
        worker.node,
        complete=complete,
        step=event.step,
        state_hash=event.state_hash,
        generation=event.generation,
    )
    return end_incarnation(record, worker.life, ending)


def _steps_of(terms: Terms) -> int:
    """Steps of the whole run."""
    course = known_course(terms)
    return course.steps if course else 0


def _unreachable(record: LogState, worker: Worker, event: WorkerUnreachable) -> LogState:
    if event.lost:  # should it live after all, its agent replaces it
        evidence = observe("unreachable", event.worker, event.observer, event.error)
        return end_incarnation(record, worker.life, Ending("died", evidence, worker.node))
    if not event.refused:
        return update_worker(record, worker, unreachable=event.error or "no answer")
    detail = f"nobody listens at {event.address} any more"
    asked = record.stop is not None or record.is_leaving(worker.member("active"))
    evidence = observe("refused", event.worker, event.observer, detail)
    return end_incarnation(record, worker.life, Ending("left" if asked else "died", evidence, worker.node))


def _on_registered(record: LogState, event: WorkerRegistered, seq: int) -> LogState:
    """A worker registers: anew, once more, or it is not welcome."""
    life = (event.worker, event.incarnation)
    known = record.workers.get(event.worker)
    if record.spec is None or life in record.refusals:
        return record
    if known is not None and known.life == life and (known.pid, known.address) == (event.pid, event.address):
        return _again(record, known, event, seq)
    if life in record.endings:
        return record
    reason = _unwelcome(record, known, event)
    if reason:
        return dataclasses.replace(record, refusals=put(record.refusals, life, reason))
    if known is not None and known.life not in record.endings:
        detail = f"incarnation {event.incarnation} registered under its id"
        evidence = observe("join", event.worker, event.worker, detail)
        record = end_incarnation(record, known.life, Ending("died", evidence, known.node))
    if known is not None and (known.node, known.pid) == (event.node, event.pid):
        record = _back(record, known)
    record = _note_arithmetic(_retire_address(record, event), event)
    worker = Worker(
        worker=event.worker,
        incarnation=event.incarnation,
        node=event.node,
        pid=event.pid,
        address=event.address,
        client_id=event.client_id,
        has_state_of=event.has_state_of,
        seq=seq,
        content=event.terms.content,
        code=event.terms.code,
    )
    return dataclasses.replace(
        record,
        terms=record.terms or event.terms,
        workers=put(record.workers, event.worker, worker),
        drains=record.drains - {event.worker},
    )


def _unwelcome(record: LogState, known: Worker | None, event: WorkerRegistered) -> str:
    """Why this registration must not be let in; empty if it may."""
    if event.run != record.run:
        return f"it belongs to run {event.run}, the job is in run {record.run}"
    alive = known is not None and known.life not in record.endings
    if known is not None and alive and (event.incarnation <= known.incarnation or event.node != known.node):
        return (
            f"the id {event.worker} is taken by pid {known.pid} on {known.node} at {known.address} "
            f"(incarnation {known.incarnation})"
        )
    if record.terms is None:
        return ""
    strict = record.spec is None or record.spec.numerics == "strict"
    return (
        configuration_difference(record.terms, event.terms)
        or (numerics_difference(record.terms, event.terms) if strict else "")
        or (script_difference(record, event) if strict else "")
        or dataset_difference(record, event)
    )


def _note_arithmetic(record: LogState, event: WorkerRegistered) -> LogState:
    """One that is let in although it may compute other bits: the run is not exact with it."""
    difference = (
        numerics_difference(record.terms, event.terms) if record.terms is not None else dataset_change(record, event)
    )
    if not difference:
        return record
    return dataclasses.replace(record, inexact=put(record.inexact, (event.worker, event.incarnation), difference))


def _again(record: LogState, known: Worker, event: WorkerRegistered, seq: int) -> LogState:
    """The same process registers once more: back after an eviction, or its connection is new."""
    ending = record.endings.get(known.life)
    if ending is None:
        return update_worker(record, known, client_id=event.client_id)
    if ending.how != "evicted":
        return record
    endings = {life: e for life, e in record.endings.items() if life != known.life}
    return update_worker(
        dataclasses.replace(_back(record, known), endings=endings),
        known,
        client_id=event.client_id,
        has_state_of=event.has_state_of,
        seq=seq,
        current=False,
        frozen="",
        unreachable="",
    )


def _back(record: LogState, known: Worker) -> LogState:
    """The process of this life is there again: if it was evicted, its node has flapped."""
    ending = record.endings.get(known.life)
    if ending is None or ending.how != "evicted":
        return record
    damper = quarantine.returned(record.dampers.get(known.node, Damper()), record.clock)
    return dataclasses.replace(mark_node_found(record, known.node), dampers=put(record.dampers, known.node, damper))


def _retire_address(record: LogState, event: WorkerRegistered) -> LogState:
    """Whoever had the address before is gone: two processes cannot listen there."""
    for other in record.workers.values():
        if other.address == event.address and other.worker != event.worker and other.life not in record.endings:
            evidence = observe(
                "join", other.worker, event.worker, f"its address {other.address} is now {event.worker}'s"
            )
            record = end_incarnation(record, other.life, Ending("died", evidence, other.node))
    return record


def _on_refused(record: LogState, event: WorkerRefused) -> LogState:
    """A worker was told that it is not let in; or by the others of its ring, that it must not go on."""
    life = (event.worker, event.incarnation)
    record = dataclasses.replace(record, refused=record.refused | {life})
    known = live_worker(record, *life)
    if known is None or life in record.refusals:  # that was another claimant of its name
        return record
    evidence = observe("audit", event.worker, "the others", "it read other data or computed otherwise than the others")
    return end_incarnation(
        dataclasses.replace(record, refusals=put(record.refusals, life, event.reason)),
        life,
        Ending("died", evidence, known.node),
    )
