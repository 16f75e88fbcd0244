"""The reducer: `decide(view, told)` takes one input and returns the new view and what shall be done.

It has two halves. An input is *absorbed*: the log's events into the record, everything else into the sight. A tick
*concludes*: verdict, end of the run, next world, targeted checks. So whatever arrived together is decided together;
an event that may matter asks for a tick right behind it.
"""

from __future__ import annotations

import dataclasses

import xxhash

from reknit.events import (
    AgentLeft,
    DrainAsked,
    Event,
    JobFinished,
    JobInexact,
    JobScaled,
    NodeHeartbeat,
    NodeHeld,
    TargetsSet,
    WorkerFailed,
    WorkerHeartbeat,
    WorkerRefused,
    WorkerUnreachable,
    WorldChanged,
)
from reknit.service_runner.reducer_types import (
    Decision,
    Disconnected,
    Publication,
    ReducerInput,
    Tick,
    TraceStart,
    not_on_the_way,
)

from . import remediation, restart_mode, tracing
from .admission import JOIN_PATIENCE, JOIN_WINDOW, enough, joiners, kept_out, outside, unlisted
from .compatibility import mismatched_workers
from .event_handlers import apply_event
from .failure_detector import (
    BURST,
    CHECK_WAIT,
    LONGEST_BURST,
    SETTLE,
    UNSTABLE_WAIT,
    Verdict,
    judge,
    relink_wait,
    removable,
)
from .observations import disconnected, hear, is_cut_off, is_silent, node_is_gone, notice, report_in, told_of
from .quarantine import Quarantine
from .reconfiguration import finished, propose, propose_targets
from .run_outcome import outcome
from .state import Check, LocalObservations, LogState, Node, View, Worker, WorkerIncarnation

DRAIN = 0.001  # seconds from an event to the decision: what was caused by the same fault comes within it
WORTH = 1.0
"""Seconds in which a world that somebody is missing from on two kinds of evidence must be on the log, or never."""
RING_DIAL = 0.005
"""Seconds from a report of a broken link until its peer is dialled, if nothing has explained it by then."""
NEARLY = 0.02  # seconds until the next look at one who is about to be found dead
LOST_AFTER = 60.0
"""Seconds of an agent's silence after which its node, if none of its processes lives, is said to have left."""
HEARTBEAT_BATCH = 256  # The maximum number of heartbeats that are applied together.
DIAL_AGAIN = 1.0  # seconds between two checks of the same worker
DIALS = (0.0, 0.004, 0.006, 0.009, 0.014, 0.02, 0.03, 0.045, 0.07, 0.1, 0.15)
"""Seconds before each try of a check: a dying process may still listen for a moment after its connection ended."""
DIAL_TIMEOUT = 0.5  # seconds without an answer until a host counts as not answering


@dataclasses.dataclass(frozen=True, slots=True)
class Dial:
    """Targeted check: connect to the worker's address; the app publishes `worker.unreachable` if that fails."""

    worker: str
    incarnation: int
    address: str

    def failed(self, job: str, observer: str, error: str, *, refused: bool, unique: str) -> Publication:
        """Say that nobody is there; `unique` tells one time from another."""
        event = WorkerUnreachable(
            worker=self.worker,
            incarnation=self.incarnation,
            address=self.address,
            refused=refused,
            error=error,
            observer=observer,
        )
        # Refused is final, so the first to say it says it for all; no answer may come and go.
        unique = "refused" if refused else unique
        return Publication(event, id=f"unreachable/{job}/{self.worker}/{self.incarnation}/{unique}")


def decide(view: View, told: ReducerInput) -> Decision[View]:
    """Take one input."""
    what = told.event
    if isinstance(what, WorkerHeartbeat | NodeHeartbeat):
        # A changed reachability report needs a prompt decision. Other heartbeats wait for the next tick or event.
        changed = isinstance(what, NodeHeartbeat) and told_of(view.sight, what.node) != report_in(what)
        view = dataclasses.replace(view, pending_heartbeats=(*view.pending_heartbeats, (what, told.now)))
        if changed or len(view.pending_heartbeats) >= HEARTBEAT_BATCH:
            view = _apply_heartbeats(view)
        return Decision(view, wake=DRAIN if changed else None)
    view = _apply_heartbeats(view)
    if isinstance(what, Tick):
        if told.at:
            view = dataclasses.replace(view, sight=dataclasses.replace(view.sight, ahead=told.at - told.now))
        return _conclude(view, told.now)
    if isinstance(what, Disconnected):
        sight, lives = disconnected(view.record, view.sight, what.client_id, what.name, told.now)
        view, dials = _dial(dataclasses.replace(view, sight=sight), lives, told.now, urgent=True)
        return Decision(view, do=dials, wake=DRAIN if lives else None)
    return _absorb(view, what, told)


def _apply_heartbeats(view: View) -> View:
    if not view.pending_heartbeats:
        return view
    return dataclasses.replace(
        view, sight=hear(view.record, view.sight, view.pending_heartbeats), pending_heartbeats=()
    )


def _absorb(view: View, event: Event, told: ReducerInput) -> Decision[View]:
    record = restart_mode.apply(apply_event(view.record, event, told.seq, told.at), event)
    if record is view.record:
        return Decision(view)
    sight = notice(record, view.sight, event, told.now)
    sight = tracing.note(record, sight, event, told.trace, told.wall)
    if record.run != view.record.run:
        sight = LocalObservations(heard=sight.heard)
    return Decision(dataclasses.replace(view, record=record, sight=sight), wake=DRAIN)


def _conclude(view: View, now: float) -> Decision[View]:
    record = view.record
    if record.spec is None:
        return Decision(view)
    if record.over is not None:
        last = finished(view)
        return _ask(view, [_world_out(view, last, verdict=None)] if last else [], now, "the run is over")
    if (mixed := restart_mode.mixed_modes(record)) is not None:
        return _ask(view, [_finished_out(view, mixed)], now, mixed.reason)
    if record.mode != "ring":
        return _conclude_restart_mode(view, now)
    return _conclude_ring_mode(view, now)


def _conclude_restart_mode(view: View, now: float) -> Decision[View]:
    record = view.record
    assert record.spec is not None
    enough_nodes = len(restart_mode.available_nodes(record, view.sight, now)) >= record.spec.min_nodes
    # The wait for further nodes starts after the previous attempt, however long a spare has been ready.
    running = record.attempts.latest is not None and bool(record.attempts.latest.running)
    ready_since = _since(view.sight.ready_since, enough_nodes and not running, now)
    view = dataclasses.replace(view, sight=dataclasses.replace(view.sight, ready_since=ready_since))
    outs = _node_outs(view, now)
    if (targets := propose_targets(view)) is not None:
        # The agents must know their new sizes before ranks are assigned.
        return _ask(view, [*outs, _targets_out(view, targets)], now, targets.reason)
    match proposal := restart_mode.propose(view, now):
        case JobFinished():
            return _ask(view, [*outs, _finished_out(view, proposal)], now, proposal.reason)
        case WorkerFailed():
            failed = TraceStart("worker.died", proposal.error)
            outs.append(
                Publication(proposal, id=f"failed/{view.job}/{proposal.worker}/{proposal.incarnation}", opens=failed)
            )
            return _ask(view, outs, now, proposal.error)
        case WorldChanged():
            ident = f"world/{view.job}/{proposal.generation}/{view.proposer}"
            started = TraceStart("ranks.started") if proposal.status == "running" else None
            outs.append(Publication(proposal, id=ident, expect_last=record.world_seq, opens=started))
            return _ask(view, outs, now, proposal.reason)
    return _ask(view, outs, now, "")


def _node_outs(view: View, now: float) -> list[Publication]:
    """Return the events about lost, quarantined and unlisted nodes, which both modes publish."""
    record = view.record
    outs = [_lost(view, node) for node in _lost_nodes(record, view.sight, now)]
    shut = kept_out(record, view.sight, now)
    outs += [_held(view, node, why) for node, why in shut.items() if _is_news(record, node, why)]
    return outs + [_unlisted(view, node) for node in unlisted(record)]


def _finished_out(view: View, end: JobFinished) -> Publication:
    failed = TraceStart("run.failed", end.reason) if end.outcome == "failed" else None
    return Publication(end, id=f"finished/{view.job}/{end.run}", opens=failed)


def _conclude_ring_mode(view: View, now: float) -> Decision[View]:
    record = view.record
    verdict = judge(record, view.sight, now)
    view = dataclasses.replace(view, sight=_clocks(record, view.sight, verdict, now))
    outs = [_refusal(view, life, why) for life, why in record.refusals.items() if life not in record.refused]
    strange = mismatched_workers(record, view.sight, now)
    outs += [_refusal(view, life, why) for life, why in strange.items()]
    outs += [_inexact(view, life, why) for life, why in record.inexact.items() if life not in record.inexact_told]
    outs += [_out_of_reach(view, worker) for worker in _lost_outside(record, view.sight, now)]
    outs += _node_outs(view, now)
    reason = ""
    alive = [m for m in record.members if m.worker not in verdict.gone]
    end = outcome(record, view.sight, alive, now)
    if end is not None:
        reason = f"{end.outcome}: {end.reason}"
        outs.append(_finished_out(view, end))
    elif not strange and (world := propose(view, verdict, now)) is not None:  # without them, once they are told
        reason = world.reason
        outs.append(_world_out(view, world, verdict=verdict))
    elif (asked := remediation.due(record, now + view.sight.ahead)) is not None and not verdict.gone:
        reason = f"{asked.alert}: {asked.reason}"
        newest = record.scale_seq if isinstance(asked, JobScaled) else record.drain_seq
        outs.append(Publication(asked, id=f"foreseen/{view.job}/{asked.alert}", expect_last=newest))
    if end is None and (wanted := propose_targets(view)) is not None:
        reason = "; ".join(filter(None, [reason, wanted.reason]))
        outs.append(_targets_out(view, wanted))
    decision = _ask(view, outs, now, reason)
    view, dials = _dial(decision.state, _suspects(record, decision.state.sight, verdict, now), now, urgent=False)
    return dataclasses.replace(decision, state=view, do=dials, wake=_alarm(record, view.sight, verdict, now))


def _world_out(view: View, world: WorldChanged, *, verdict: Verdict | None) -> Publication:
    trace, opens = "", None
    if verdict is not None:  # else it ends a run, and tells nothing that was not told
        trace, opens = tracing.of_world(view.record, view.sight, world, frozenset(verdict.dead))
    return Publication(
        world,
        id=f"world/{view.job}/{world.generation}/{view.proposer}",
        expect_last=view.record.world_seq,
        trace=trace,
        opens=opens,
        within=None if verdict is None or verdict.certain else WORTH,
    )


def _targets_out(view: View, wanted: TargetsSet) -> Publication:
    spread = xxhash.xxh3_64_hexdigest(repr(sorted(wanted.targets.items())).encode())
    return Publication(
        wanted, id=f"targets/{view.job}/{view.record.targets_seq}/{spread}", expect_last=view.record.targets_seq
    )


def _refusal(view: View, life: WorkerIncarnation, why: str) -> Publication:
    event = WorkerRefused(worker=life[0], incarnation=life[1], reason=why)
    return Publication(
        event, id=f"refused/{view.job}/{life[0]}/{life[1]}", trace=view.sight.comes.get(life[0], ""), error=why
    )


def _inexact(view: View, life: WorkerIncarnation, why: str) -> Publication:
    worker, incarnation = life
    known = view.record.workers.get(worker)
    event = JobInexact(
        run=view.record.run,
        worker=worker,
        incarnation=incarnation,
        node=known.node if known is not None else "",
        difference=why,
    )
    return Publication(event, id=f"inexact/{view.job}/{worker}/{incarnation}")


def _lost_nodes(record: LogState, sight: LocalObservations, now: float) -> list[Node]:
    """Nodes whose agents cannot say any more that they left: silent for long, with no process that lives."""
    if is_cut_off(sight, now):
        return []
    # who takes leased shards may be in no world, so nobody else says of it that it is gone
    living = {node for life, node in record.living.items() if life not in record.leasing and record.mode == "ring"}
    return [
        node
        for node in record.nodes.values()
        if not node.left and node.node not in living and node_is_gone(sight, node.node, now, at_least=LOST_AFTER)
    ]


def _lost_outside(record: LogState, sight: LocalObservations, now: float) -> list[Worker]:
    """Workers outside the world that went with their machine: nobody refuses a dial there, and no world names them."""
    if is_cut_off(sight, now):
        return []
    return [
        worker
        for worker in record.waiting
        if worker.unreachable
        and is_silent(sight, worker.worker, now)
        and sight.streams[worker.worker].silence(now) >= LOST_AFTER
        and node_is_gone(sight, worker.node, now, at_least=LOST_AFTER)
    ]


def _out_of_reach(view: View, worker: Worker) -> Publication:
    event = WorkerUnreachable(
        worker=worker.worker,
        incarnation=worker.incarnation,
        address=worker.address,
        lost=True,
        error=f"neither it nor its agent was heard for {LOST_AFTER:.0f} s ({worker.unreachable})",
        observer=view.proposer,
    )
    return Publication(event, id=f"unreachable/{view.job}/{worker.worker}/{worker.incarnation}/lost")


def _lost(view: View, node: Node) -> Publication:
    # Its arrival and the generation make the id: said once for each time it was there, whoever says it.
    reason = "its agent is gone and none of its processes lives"
    event = AgentLeft(node=node.node, reason=reason, arrival=node.seq, lost=True)
    return Publication(event, id=f"lost/{view.job}/{node.node}/{node.seq}/{view.record.generation}")


def _unlisted(view: View, node: Node) -> Publication:
    # The sequence of its arrival makes the id: asked once for each time that it joined.
    asked = DrainAsked(target=node.node, reason=f"{node.host or node.node} is not in the list of hosts")
    return Publication(asked, id=f"unlisted/{view.job}/{node.node}/{node.seq}")


def _is_news(record: LogState, node: str, why: Quarantine) -> bool:
    return record.kept_told.get((node, why.kind)) != why.until


def _held(view: View, node: str, why: Quarantine) -> Publication:
    event = NodeHeld(
        node=node,
        run=view.record.run,
        cause=why.kind,
        until=why.until,
        seconds=why.seconds,
        count=why.count,
        reason=why.reason,
    )
    # The end is the log's time, folded from the log: whoever says it says the same.
    return Publication(event, id=f"held/{view.job}/{node}/{why.kind}/{round(why.until * 1000)}")


def _ask(view: View, outs: list[Publication], now: float, reason: str) -> Decision[View]:
    new, asked = not_on_the_way(outs, view.sight.asked, now)
    sight = dataclasses.replace(view.sight, asked=asked)
    return Decision(dataclasses.replace(view, sight=sight), out=new, reason=reason if new else "")


def _clocks(record: LogState, sight: LocalObservations, verdict: Verdict, now: float) -> LocalObservations:
    """Note since when things are as they are; decisions that wait for something to last read it."""
    gone = removable(record, verdict)
    changes: dict[str, object] = {}
    if gone != sight.gone:
        changes.update(gone=gone, gone_changed=now, gone_since=sight.gone_since if sight.gone else now)
    alive = [m for m in record.members if m.worker not in verdict.gone]
    ring = record.knit and bool(alive)
    ready = not ring and enough(record, [*alive, *(w.member("active") for w in outside(record))])
    changes["joins_since"] = _since(sight.joins_since, bool(joiners(record, sight, verdict.gone, now)), now)
    changes["ready_since"] = _since(sight.ready_since, ready, now)
    changes["ringless_since"] = _since(sight.ringless_since, not ring, now)
    changes["stop_since"] = _since(sight.stop_since, record.stop is not None, now)
    return dataclasses.replace(sight, **changes)  # type: ignore[arg-type]


def _since(before: float | None, holds: bool, now: float) -> float | None:
    return (now if before is None else before) if holds else None


def _suspects(
    record: LogState, sight: LocalObservations, verdict: Verdict, now: float
) -> tuple[WorkerIncarnation, ...]:
    """Whom a dial may clear up: silent ones, in the world or outside, and those whose ring link broke unexplained."""
    # one that was turned out may register in its last milliseconds: then nothing else tells that it is gone
    found = [w.life for w in record.waiting if is_silent(sight, w.worker, now) or record.has_left(w.node)]
    for worker in verdict.suspect:
        known = record.workers.get(worker)
        at = sight.noticed.get(("ring", worker))
        broken = at is not None and now - at >= RING_DIAL and not verdict.dead
        if known is not None and (broken or is_silent(sight, worker, now)):
            found.append(known.life)
    return tuple(found)


def _dial(
    view: View, lives: tuple[WorkerIncarnation, ...], now: float, *, urgent: bool
) -> tuple[View, tuple[Dial, ...]]:
    """Ask for dials, not more than one a life and second."""
    checks, dials = dict(view.sight.checks), []
    for worker, incarnation in lives:
        before, known = checks.get(worker), view.record.workers[worker]
        again = before is not None and before.incarnation == incarnation and now - before.at < DIAL_AGAIN
        if again and (not urgent or (before is not None and before.urgent)):
            continue
        checks[worker] = Check(incarnation, now, urgent)
        dials.append(Dial(worker, incarnation, known.address))
    return dataclasses.replace(view, sight=dataclasses.replace(view.sight, checks=checks)), tuple(dials)


def _alarm(record: LogState, sight: LocalObservations, verdict: Verdict, now: float) -> float | None:
    """Seconds until something is due that must not wait for the next regular tick."""
    due = []
    if verdict.gone:
        due += [check.at + CHECK_WAIT for check in sight.checks.values() if check.urgent]
        due += [sight.gone_changed + SETTLE, sight.gone_since + UNSTABLE_WAIT]
        due += [sight.gone_changed + BURST, sight.gone_since + LONGEST_BURST]
    if verdict.nearly:
        due.append(now + NEARLY)
    if sight.breaks_since is not None and not verdict.dead:
        due += [sight.breaks_since + RING_DIAL, sight.breaks_since + relink_wait(record)]
    if sight.joins_since is not None:
        due += [sight.joins_since + JOIN_WINDOW, sight.joins_since + JOIN_PATIENCE]
    # what is due this very moment may not be yet, by the last bit of the sum
    later = [at - now for at in due if at > now - 1e-6]
    return max(min(later), 0.0) + 0.001 if later else None
