"""Applies worker events to the replicated state: start, registration, refusal, departure and failure.

A *life* is a worker ID together with its incarnation.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Iterable
from typing import Literal

from reknit.events import (
    Event,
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
)
from reknit.sampling.sample_order import known_course
from reknit.services.membership.detection.evidence_kinds import observe
from reknit.services.membership.state import damping
from reknit.services.membership.state.damping import Damper
from reknit.services.membership.state.job_compatibility import arithmetic, essential
from reknit.services.membership.state.record_updates import alive, change, end, found, put
from reknit.services.membership.state.view import Ending, Failure, LogState, Node, Started, Worker, WorkerIncarnation
from reknit.services.membership.world.dataset_or_script_mismatch import changed, is_strange, other_code

_KEPT_FAILURES = 256
_RUNS = frozenset("RSI")  # kernel process states of a process that runs or could: running, sleeping, idle


def read(record: LogState, event: Event, seq: int) -> LogState:  # noqa: C901, PLR0911, PLR0912 - one line a kind
    """Return the record after one event of a worker; the same object if it changes nothing."""
    match event:
        case WorkerStarted() if record.open:
            return _started(record, event)
        case WorkerRegistered():
            return registered(record, event, seq)
        case WorkerRefused():
            return refused(record, event)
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
            worker = alive(record, event.worker, event.incarnation)
        case _:
            return record
    match event:  # of one that lives
        case _ if worker is None:
            return record
        case WorkerLeaving(idle=True):  # it has handed its slots over: the ring goes on without it
            detail = f"it left as asked: {event.reason}" if event.reason else "it left as asked"
            evidence = observe("leave", event.worker, event.worker, detail)
            return end(record, worker.life, Ending("left", evidence, worker.node))
        case WorkerLeaving():
            return change(record, worker, leaving=True, unsaved=event.unsaved)
        case WorkerCaughtUp():
            return change(record, worker, current=True)
        case WorkerFinished():
            return _finished(record, worker, event) if record.open else record
        case WorkerStuck():
            return change(record, worker, frozen="" if event.state[:1] in _RUNS else event.state)
        case WorkerUnreachable():
            return _unreachable(record, worker, event) if worker.address == event.address else record


def _started(record: LogState, event: WorkerStarted) -> LogState:
    record = _ended_with_their_agent(record, event)
    known = record.workers.get(event.worker)
    older = known is not None and known.node == event.node and known.incarnation < event.incarnation
    if known is not None and older and known.life not in record.endings:
        detail = f"its agent started it anew (pid {event.pid})"
        record = end(record, known.life, Ending("died", observe("join", event.worker, event.node, detail), known.node))
    started = Started(event.worker, event.incarnation, event.node)
    record = found(record, event.node)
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
            record = end(record, known.life, Ending("died", evidence, known.node))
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
    ended = [alive(record, *_life_of(record, event)), *(_of_pid(record, event, *o) for o in event.others.items())]
    for worker in ended:
        if worker is not None:
            detail = f"its process (pid {worker.pid}) is ending"
            asked = event.expected or record.stop is not None or record.is_leaving(worker.member("active"))
            evidence = observe("dying", worker.worker, f"agent of {event.node}", detail)
            record = end(record, worker.life, Ending("left" if asked else "died", evidence, worker.node))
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
    worker = alive(record, *life)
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
        return end(record, life, dataclasses.replace(before, code=event.code))
    evidence = observe("exit", event.worker, f"agent of {event.node}", f"its agent reaped it ({how_it_ended(event)})")
    return end(record, life, Ending("left" if polite else "died", evidence, event.node, code=event.code))


def _is_of(failure: Failure, life: WorkerIncarnation) -> bool:
    return (failure.worker, failure.incarnation) == life


def _at_the_door(record: LogState, node: str, life: WorkerIncarnation) -> bool:
    """True if the life is in no world and its node is in quarantine: what it does there costs the job nothing."""
    damper = record.dampers.get(node)
    return damper is not None and record.clock < damper.quarantined_until and life not in record.lives


def how_it_ended(event: WorkerExited) -> str:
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
    worker = alive(record, *life)
    record = _fail(record, life, event, registered=worker is not None)
    evidence = observe("exit", event.worker, event.worker, f"its script raised {_summary(event)}")
    if before is not None:  # that it is gone was seen first; this is why
        return end(record, life, dataclasses.replace(before, evidence=evidence))
    if worker is None:
        return record  # its exit follows and ends it
    return end(record, life, Ending("died", evidence, worker.node))


def _summary(event: WorkerFailed) -> str:
    lines = _last_words(event.traceback)
    return lines[-1] if lines else event.error


def _cause_of_exit(event: WorkerExited) -> Literal["exit", "crash", "external"]:
    if event.code >= 0 and not event.signal:
        return "exit"
    return "external" if damping.is_external(event) else "crash"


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
        failure = new_failure(text=how_it_ended(event), cause=_cause_of_exit(event), log=event.log)
    dampers = record.dampers
    if not failure.leased and failure.cause != "external":  # A failure in a leased shard counts against the shard.
        alone = one_node(record.nodes.values())
        dampers = damping.failed(dampers, _node_of(record, life), record.clock, failure.text, alone=alone)
    return dataclasses.replace(
        record,
        dampers=dampers,
        failures=(*record.failures, failure)[-_KEPT_FAILURES:],
        # The earlier steps are committed, even if their ledger records have not arrived yet.
        began=record.began or step > record.base,
    )


def one_node(nodes: Iterable[Node]) -> bool:
    """True if one node at most is there."""
    return sum(not node.left for node in nodes) <= 1


def _node_of(record: LogState, life: WorkerIncarnation) -> str:
    known, forked = record.workers.get(life[0]), record.started.get(life[0])
    return known.node if known is not None else forked.node if forked is not None else ""


def _finished(record: LogState, worker: Worker, event: WorkerFinished) -> LogState:
    asked = record.stop is not None or record.is_leaving(worker.member("active"))
    complete = not asked or (record.terms is not None and event.step >= steps_of(record.terms))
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
    return end(record, worker.life, ending)


def steps_of(terms: Terms) -> int:
    """Steps of the whole run."""
    course = known_course(terms)
    return course.steps if course else 0


def _unreachable(record: LogState, worker: Worker, event: WorkerUnreachable) -> LogState:
    if event.lost:  # should it live after all, its agent replaces it
        evidence = observe("unreachable", event.worker, event.observer, event.error)
        return end(record, worker.life, Ending("died", evidence, worker.node))
    if not event.refused:
        return change(record, worker, unreachable=event.error or "no answer")
    detail = f"nobody listens at {event.address} any more"
    asked = record.stop is not None or record.is_leaving(worker.member("active"))
    evidence = observe("refused", event.worker, event.observer, detail)
    return end(record, worker.life, Ending("left" if asked else "died", evidence, worker.node))


def registered(record: LogState, event: WorkerRegistered, seq: int) -> LogState:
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
        record = end(record, known.life, Ending("died", evidence, known.node))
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
        essential(record.terms, event.terms)
        or (arithmetic(record.terms, event.terms) if strict else "")
        or (other_code(record, event) if strict else "")
        or is_strange(record, event)
    )


def _note_arithmetic(record: LogState, event: WorkerRegistered) -> LogState:
    """One that is let in although it may compute other bits: the run is not exact with it."""
    difference = arithmetic(record.terms, event.terms) if record.terms is not None else changed(record, event)
    if not difference:
        return record
    return dataclasses.replace(record, inexact=put(record.inexact, (event.worker, event.incarnation), difference))


def _again(record: LogState, known: Worker, event: WorkerRegistered, seq: int) -> LogState:
    """The same process registers once more: back after an eviction, or its connection is new."""
    ending = record.endings.get(known.life)
    if ending is None:
        return change(record, known, client_id=event.client_id)
    if ending.how != "evicted":
        return record
    endings = {life: e for life, e in record.endings.items() if life != known.life}
    return change(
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
    damper = damping.returned(record.dampers.get(known.node, Damper()), record.clock)
    return dataclasses.replace(found(record, known.node), dampers=put(record.dampers, known.node, damper))


def _retire_address(record: LogState, event: WorkerRegistered) -> LogState:
    """Whoever had the address before is gone: two processes cannot listen there."""
    for other in record.workers.values():
        if other.address == event.address and other.worker != event.worker and other.life not in record.endings:
            evidence = observe(
                "join", other.worker, event.worker, f"its address {other.address} is now {event.worker}'s"
            )
            record = end(record, other.life, Ending("died", evidence, other.node))
    return record


def refused(record: LogState, event: WorkerRefused) -> LogState:
    """A worker was told that it is not let in; or by the others of its ring, that it must not go on."""
    life = (event.worker, event.incarnation)
    record = dataclasses.replace(record, refused=record.refused | {life})
    known = alive(record, *life)
    if known is None or life in record.refusals:  # that was another claimant of its name
        return record
    evidence = observe("audit", event.worker, "the others", "it read other data or computed otherwise than the others")
    return end(
        dataclasses.replace(record, refusals=put(record.refusals, life, event.reason)),
        life,
        Ending("died", evidence, known.node),
    )
