"""The membership service's decision logic, which maps a state and an input to a new state and the resulting actions.

Events, heartbeats and disconnect notifications only update the state. Decisions are made on ticks:
which workers have failed, whether the run has ended, the next membership, and which workers to
probe. Inputs that arrive together are thus decided together. A relevant event requests an immediate
tick.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Collection

import xxhash

from reknit.bus.service_runner.reducer_types import (
    Decision,
    Disconnected,
    Publication,
    ReducerInput,
    Tick,
    TraceStart,
    not_yet_requested,
)
from reknit.events import (
    AgentLeft,
    DrainRequested,
    Event,
    GrowthDeferred,
    JobFinished,
    JobInexact,
    JobScaled,
    NodeHeartbeat,
    NodeQuarantined,
    ResizePlanned,
    ServerHeartbeat,
    SizeLimited,
    TargetsSet,
    WorkerFailed,
    WorkerHeartbeat,
    WorkerRefused,
    WorkerUnreachable,
    WorldChanged,
)

from . import remediation, runs, tracing
from .admission import (
    JOIN_SYNC_WINDOW,
    JOIN_WINDOW,
    has_quorum,
    quarantined_nodes,
    unlisted_nodes,
    waiting_workers,
    workers_to_admit,
)
from .event_handlers import apply_event
from .failure_detector import (
    BURST,
    CHECK_WAIT,
    MAX_BURST,
    SETTLE,
    UNSTABLE_WAIT,
    Verdict,
    classify_workers,
    removable_workers,
    ring_rebuild_delay,
)
from .observations import (
    apply_heartbeats,
    is_cut_off,
    is_local_outage,
    is_unresponsive,
    latest_report,
    node_is_gone,
    note_event,
    record_disconnect,
    reported_unreachable,
)
from .quarantine import Quarantine
from .restart import growth, missing_nodes, node_selection, restart_mode
from .ring.compatibility import mismatched_workers
from .ring.reconfiguration import final_membership, propose, propose_targets
from .run_outcome import count_missing_nodes, outcome, stop_for_missing_nodes
from .state import (
    LocalObservations,
    LogState,
    MembershipState,
    Node,
    PendingProbe,
    Worker,
    WorkerIncarnation,
    node_key,
    put,
)

# Seconds from an event to the decision, so that events caused by the same fault are batched.
BATCH_DELAY = 0.001
EVICTION_TTL = 1.0
"""Seconds within which an eviction based on uncertain evidence must be published.

After that, it is dropped.
"""
LINK_PROBE_DELAY = 0.005
"""Seconds after which the peer of a broken link is probed, unless the break has been explained."""
RECHECK_DELAY = 0.02  # Seconds until a worker that is about to be declared dead is checked again.
LOST_AFTER = 60.0
"""Seconds without agent heartbeats after which a node with no live workers is declared lost."""
QUIET_TICK = 1.2  # Maximum seconds between two decisions while `is_quiet` holds.
HEARTBEAT_BATCH = 256  # The maximum number of heartbeats that are applied together.
PROBE_INTERVAL = 1.0  # Minimum seconds between two probes of the same worker.
PROBE_DELAYS = (0.0, 0.004, 0.006, 0.009, 0.014, 0.02, 0.03, 0.045, 0.07, 0.1, 0.15)
"""Delay in seconds before each connection attempt of a probe.

A dying process may keep its port open briefly.
"""
PROBE_TIMEOUT = 0.5  # Timeout of one connection attempt, in seconds.


@dataclasses.dataclass(frozen=True, slots=True)
class TcpProbe:
    """A request to test whether a worker still accepts TCP connections.

    A failure is published as an event.
    """

    worker: str
    incarnation: int
    address: str
    reports_timeout: bool = True  # If not, only a refusal is published.

    def failed(
        self, job: str, observer: str, error: str, *, refused: bool, unique: str
    ) -> Publication:
        """Return the `worker.unreachable` event to publish when this TCP probe has failed.

        `unique` is added to the message ID, so that the broker does not deduplicate repeated
        timeouts.
        """
        event = WorkerUnreachable(
            worker=self.worker,
            incarnation=self.incarnation,
            address=self.address,
            refused=refused,
            error=error,
            observer=observer,
        )
        # A refused connection is final, so all reports of it share one ID. Timeouts can recur.
        unique = "refused" if refused else unique
        return Publication(event, id=f"unreachable/{job}/{self.worker}/{self.incarnation}/{unique}")


def decide(state: MembershipState, input_: ReducerInput) -> Decision[MembershipState]:
    """Update a job's membership state with one event, heartbeat or timer tick, and decide what to do next.

    The result lists the events to publish and the workers to probe over TCP.
    """
    event = input_.event
    if isinstance(event, ServerHeartbeat):
        # Reduction servers are not members. The workers handle their failures.
        return Decision(state)
    if isinstance(event, WorkerHeartbeat | NodeHeartbeat):
        # A changed reachability report needs a prompt decision. Other heartbeats wait for the next
        # tick or event.
        changed = isinstance(event, NodeHeartbeat) and latest_report(
            state.local, event.node
        ) != reported_unreachable(event)
        state = dataclasses.replace(
            state, pending_heartbeats=(*state.pending_heartbeats, (event, input_.now))
        )
        if changed or len(state.pending_heartbeats) >= HEARTBEAT_BATCH:
            state = _apply_heartbeats(state)
        return Decision(state, wake=BATCH_DELAY if changed else None)
    state = _apply_heartbeats(state)
    if isinstance(event, Tick):
        if input_.at:
            state = dataclasses.replace(
                state, local=dataclasses.replace(state.local, ahead=input_.at - input_.now)
            )
        return _conclude(state, input_.now)
    if isinstance(event, Disconnected) and state.log_state.mode != "ring":
        return _agent_disconnected(state, event, input_.now)
    if isinstance(event, Disconnected):
        local, processes = record_disconnect(
            state.log_state, state.local, event.client_id, event.name, input_.now
        )
        state, probes = _start_probes(
            dataclasses.replace(state, local=local), processes, input_.now, urgent=True
        )
        return Decision(state, do=probes, wake=BATCH_DELAY if processes else None)
    return _apply_event(state, event, input_)


def is_quiet(state: MembershipState) -> bool:
    """Return whether all ranks of a job in restart mode are running, and there is no sign that a node has failed.

    Only long timeouts, such as that of a hang, can expire in this state.
    """
    log_state = state.log_state
    attempt = state.log_state.attempts.latest
    if log_state.mode == "ring" or log_state.over is not None or attempt is None:
        return False
    return not (
        attempt.stopping
        or attempt.exits
        or attempt.lost
        or state.local.reports
        or state.local.disconnected
    )


def _apply_heartbeats(state: MembershipState) -> MembershipState:
    if not state.pending_heartbeats:
        return state
    return dataclasses.replace(
        state,
        local=apply_heartbeats(state.log_state, state.local, state.pending_heartbeats),
        pending_heartbeats=(),
    )


def _apply_event(
    state: MembershipState, event: Event, input_: ReducerInput
) -> Decision[MembershipState]:
    log_state = restart_mode.apply(
        apply_event(state.log_state, event, input_.seq, input_.at), event, input_.seq
    )
    log_state = growth.apply(state.log_state, log_state, event, max(input_.at, log_state.clock))
    requests = runs.apply(state.runs, log_state, event, input_.seq, input_.at)
    if requests is not state.runs:
        state = dataclasses.replace(state, runs=requests)
    elif log_state is state.log_state:
        return Decision(state)
    local = note_event(log_state, state.local, event, input_.now)
    local = tracing.record_trace_cause(log_state, local, event, input_.trace, input_.wall)
    if log_state.run != state.log_state.run:
        local = LocalObservations(last_heartbeat=local.last_heartbeat)
    return Decision(dataclasses.replace(state, log_state=log_state, local=local), wake=BATCH_DELAY)


def _conclude(state: MembershipState, now: float) -> Decision[MembershipState]:
    log_state = state.log_state
    proposal = runs.propose(state.runs, log_state, now + state.local.ahead)
    if isinstance(proposal, JobFinished):
        return _request_publications(
            state, [_finished_event(state, proposal)], now, proposal.reason
        )
    if proposal:
        return _request_publications(state, proposal, now, "a launcher has requested a run")
    if log_state.spec is None:
        return Decision(state)
    if log_state.over is not None:
        last = final_membership(state)
        return _request_publications(
            state,
            [_world_event(state, last, verdict=None)] if last else [],
            now,
            "the run has ended",
        )
    if log_state.mode != "ring":
        state, probes = _probe_agents(
            state, missing_nodes.unresponsive_nodes(log_state, state.local, now), now
        )
        decision = _conclude_restart_mode(_update_restart_mode_timers(state, now), now)
        return dataclasses.replace(decision, do=probes)
    return _conclude_ring_mode(state, now)


def _update_restart_mode_timers(state: MembershipState, now: float) -> MembershipState:
    log_state = state.log_state
    local = state.local
    assert log_state.spec is not None
    attempt = log_state.attempts.latest
    running = set(attempt.running_nodes) if attempt is not None else set()
    local = dataclasses.replace(local, idle_since=_since(local.idle_since, not running, now))
    if is_local_outage(local, now) or running & missing_nodes.unresponsive_nodes(
        log_state, local, now
    ):
        local = dataclasses.replace(local, outage_at=now)
    lacks_nodes = missing_nodes.awaited_nodes(log_state, local, now) is not None
    local = dataclasses.replace(local, missing_since=_since(local.missing_since, lacks_nodes, now))
    available = (report.node for report in restart_mode.available_nodes(log_state, local, now))
    enough_nodes = node_selection.can_run(log_state, available, now + local.ahead)
    # The wait for further nodes starts after the previous attempt, however long a spare has been
    # ready.
    could_start = (
        enough_nodes and not running and not missing_nodes.is_waiting(log_state, local, now)
    )
    local = dataclasses.replace(local, ready_since=_since(local.ready_since, could_start, now))
    return dataclasses.replace(state, local=local)


def _conclude_restart_mode(state: MembershipState, now: float) -> Decision[MembershipState]:
    log_state = state.log_state
    publications = _node_events(state, now)
    targets = propose_targets(state)
    deferred = (
        None
        if targets is None
        else growth.deferral_of_targets(log_state, targets, now + state.local.ahead)
    )
    if deferred is not None and deferred != log_state.growth.announced:
        publications.append(_deferral_event(state, deferred))
    if targets is not None and deferred is None:
        # The agents must know their new sizes before ranks are assigned.
        return _request_publications(
            state, [*publications, _targets_event(state, targets)], now, targets.reason
        )
    match proposal := restart_mode.propose(state, now):
        case JobFinished():
            return _request_publications(
                state, [*publications, _finished_event(state, proposal)], now, proposal.reason
            )
        case ResizePlanned() if (attempt := log_state.attempts.latest) is not None:
            name = f"planned/{state.job}/{attempt.generation}/{attempt.plan.announcements}"
            return _request_publications(
                state, [*publications, Publication(proposal, id=name)], now, "a resize is planned"
            )
        case GrowthDeferred() if deferred is None:
            publications.append(_deferral_event(state, proposal))
        case SizeLimited() if (attempt := log_state.attempts.latest) is not None:
            name = f"limited/{state.job}/{attempt.generation}/{attempt.limit_announcements}"
            publications.append(Publication(proposal, id=name))
        case WorkerFailed():
            name = f"failed/{state.job}/{proposal.worker}/{proposal.incarnation}"
            publications.append(Publication(proposal, id=name))
            return _request_publications(state, publications, now, proposal.error)
        case WorldChanged():
            ident = f"world/{proposal.run}/{proposal.generation}/{state.proposer}"
            publications.append(Publication(proposal, id=ident, expect_last=log_state.world_seq))
            return _request_publications(state, publications, now, proposal.reason)
        case None if log_state.pending_remediations and state.local.outage_at != now:
            spares = [
                report.node for report in restart_mode.available_nodes(log_state, state.local, now)
            ]
            if (
                requested := remediation.next_remediation(
                    log_state, now + state.local.ahead, spares
                )
            ) is not None:
                publications.append(_remediation_event(state, requested))
    return _request_publications(state, publications, now, "")


def _remediation_event(
    state: MembershipState, requested: DrainRequested | JobScaled
) -> Publication:
    latest_seq = (
        state.log_state.scale_seq if isinstance(requested, JobScaled) else state.log_state.drain_seq
    )
    return Publication(
        requested, id=f"foreseen/{state.job}/{requested.alert}", expect_last=latest_seq
    )


def _deferral_event(state: MembershipState, deferred: GrowthDeferred) -> Publication:
    number = state.log_state.growth.announcements
    return Publication(deferred, id=f"deferred/{state.job}/{deferred.generation}/{number}")


def _node_events(state: MembershipState, now: float) -> list[Publication]:
    """Return the events to publish about nodes that were lost, quarantined or removed from the host list."""
    log_state = state.log_state
    publications = [
        _node_lost_event(state, node) for node in _lost_nodes(log_state, state.local, now)
    ]
    quarantined = quarantined_nodes(log_state, state.local, now)
    publications += [
        _quarantine_event(state, node, why)
        for node, why in quarantined.items()
        if _is_unannounced(log_state, node, why)
    ]
    return publications + [_drain_event(state, node) for node in unlisted_nodes(log_state)]


def _finished_event(state: MembershipState, end: JobFinished) -> Publication:
    failed = TraceStart("run.failed", end.reason) if end.outcome == "failed" else None
    return Publication(end, id=f"finished/{state.job}/{end.run}", opens=failed)


def _conclude_ring_mode(state: MembershipState, now: float) -> Decision[MembershipState]:
    log_state = state.log_state
    verdict = classify_workers(log_state, state.local, now)
    state = dataclasses.replace(state, local=_update_timers(log_state, state.local, verdict, now))
    publications = [
        _refusal(state, process, why)
        for process, why in log_state.refusals.items()
        if process not in log_state.refused
    ]
    mismatched = mismatched_workers(log_state, state.local, now)
    publications += [_refusal(state, process, why) for process, why in mismatched.items()]
    publications += [
        _inexact(state, process, why)
        for process, why in log_state.inexact.items()
        if process not in log_state.inexact_announced
    ]
    publications += [
        _unreachable_event(state, worker)
        for worker in _lost_waiting_workers(log_state, state.local, now)
    ]
    publications += _node_events(state, now)
    reason = ""
    alive = [m for m in log_state.members if m.worker not in verdict.gone]
    end = outcome(log_state, state.local, alive, now)
    if end is not None:
        reason = f"{end.outcome}: {end.reason}"
        publications.append(_finished_event(state, end))
    elif (stop := stop_for_missing_nodes(log_state, state.local, now)) is not None:
        reason = stop.reason
        publications.append(Publication(stop, id=f"stop/{state.job}/{log_state.run}"))
    # Mismatched workers must be rejected first.
    elif not mismatched and (world := propose(state, verdict, now)) is not None:
        reason = world.reason
        publications.append(_world_event(state, world, verdict=verdict))
    elif (
        requested := remediation.next_remediation(log_state, now + state.local.ahead)
    ) is not None and not verdict.gone:
        reason = f"{requested.alert}: {requested.reason}"
        publications.append(_remediation_event(state, requested))
    if end is None and (wanted := propose_targets(state)) is not None:
        reason = "; ".join(filter(None, [reason, wanted.reason]))
        publications.append(_targets_event(state, wanted))
    decision = _request_publications(state, publications, now, reason)
    state, probes = _start_probes(
        decision.state, _suspects(log_state, decision.state.local, verdict, now), now, urgent=False
    )
    return dataclasses.replace(
        decision, state=state, do=probes, wake=_next_wakeup(log_state, state.local, verdict, now)
    )


def _world_event(
    state: MembershipState, world: WorldChanged, *, verdict: Verdict | None
) -> Publication:
    trace = ""
    opens = None
    if verdict is not None:  # The final generation of a run has no verdict and needs no trace.
        trace, opens = tracing.trace_for_change(
            state.log_state, state.local, world, frozenset(verdict.dead)
        )
    return Publication(
        world,
        id=f"world/{world.run}/{world.generation}/{state.proposer}",
        expect_last=state.log_state.world_seq,
        trace=trace,
        opens=opens,
        within=None if verdict is None or verdict.certain else EVICTION_TTL,
    )


def _targets_event(state: MembershipState, wanted: TargetsSet) -> Publication:
    spread = xxhash.xxh3_64_hexdigest(repr(sorted(wanted.targets.items())).encode())
    return Publication(
        wanted,
        id=f"targets/{state.job}/{state.log_state.targets_seq}/{spread}",
        expect_last=state.log_state.targets_seq,
    )


def _refusal(state: MembershipState, process: WorkerIncarnation, why: str) -> Publication:
    event = WorkerRefused(worker=process[0], incarnation=process[1], reason=why)
    return Publication(
        event,
        id=f"refused/{state.job}/{process[0]}/{process[1]}",
        trace=state.local.join_traces.get(process[0], ""),
        error=why,
    )


def _inexact(state: MembershipState, process: WorkerIncarnation, why: str) -> Publication:
    worker, incarnation = process
    known = state.log_state.workers.get(worker)
    event = JobInexact(
        run=state.log_state.run,
        worker=worker,
        incarnation=incarnation,
        node=known.node if known is not None else "",
        difference=why,
    )
    return Publication(event, id=f"inexact/{state.job}/{worker}/{incarnation}")


def _lost_nodes(log_state: LogState, local: LocalObservations, now: float) -> list[Node]:
    """Return the nodes whose agents have been unresponsive for `LOST_AFTER` and that have no live workers."""
    if is_cut_off(local, now):
        return []
    # No other check would detect the loss of a worker that has not registered, or that holds leases
    # and is no member.
    living = {
        worker.node
        for worker in log_state.workers.values()
        if worker.key in log_state.living
        and worker.key not in log_state.leasing
        and log_state.mode == "ring"
    }
    # `missing_nodes` decides about the nodes of running ranks.
    if (attempt := log_state.attempts.latest) is not None:
        living.update(attempt.running_nodes)
    return [
        node
        for node in log_state.nodes.values()
        if not node.left
        and node.node not in living
        and node_is_gone(local, node.node, now, at_least=LOST_AFTER)
    ]


def _lost_waiting_workers(
    log_state: LogState, local: LocalObservations, now: float
) -> list[Worker]:
    """Return the workers whose machine became unreachable while they were waiting to join the job.

    TCP probes of such workers time out instead of being refused, and the failure detector only
    covers workers that have already joined.
    """
    if is_cut_off(local, now):
        return []
    return [
        worker
        for worker in log_state.waiting
        if worker.unreachable
        and is_unresponsive(local, worker.worker, now)
        and local.streams[worker.worker].silence(now) >= LOST_AFTER
        and node_is_gone(local, worker.node, now, at_least=LOST_AFTER)
    ]


def _unreachable_event(state: MembershipState, worker: Worker) -> Publication:
    event = WorkerUnreachable(
        worker=worker.worker,
        incarnation=worker.incarnation,
        address=worker.address,
        lost=True,
        error=(
            f"no heartbeat from the worker or its agent for {LOST_AFTER:.0f} s "
            f"({worker.unreachable})"
        ),
        observer=state.proposer,
    )
    return Publication(
        event, id=f"unreachable/{state.job}/{worker.worker}/{worker.incarnation}/lost"
    )


def _node_lost_event(state: MembershipState, node: Node) -> Publication:
    # The ID contains the join sequence and the generation, so all instances publish each loss only
    # once.
    reason = "agent is unresponsive and no workers are alive"
    event = AgentLeft(node=node.node, reason=reason, arrival=node.seq, lost=True)
    return Publication(
        event, id=f"lost/{state.job}/{node.node}/{node.seq}/{state.log_state.generation}"
    )


def _drain_event(state: MembershipState, node: Node) -> Publication:
    # The ID contains the join sequence, so the drain is requested once each time the node joins.
    requested = DrainRequested(
        target=node.node, reason=f"{node.host or node.node} is not in the host list"
    )
    return Publication(requested, id=f"unlisted/{state.job}/{node.node}/{node.seq}")


def _is_unannounced(log_state: LogState, node: str, why: Quarantine) -> bool:
    return log_state.announced_quarantines.get((node, why.kind)) != why.until


def _quarantine_event(state: MembershipState, node: str, why: Quarantine) -> Publication:
    event = NodeQuarantined(
        node=node,
        run=state.log_state.run,
        cause=why.kind,
        until=why.until,
        seconds=why.seconds,
        count=why.count,
        reason=why.reason,
    )
    # The end time comes from the event log, so all instances derive the same ID.
    return Publication(event, id=f"held/{state.job}/{node}/{why.kind}/{round(why.until * 1000)}")


def _request_publications(
    state: MembershipState, publications: list[Publication], now: float, reason: str
) -> Decision[MembershipState]:
    new, requested = not_yet_requested(publications, state.local.requested_at, now)
    local = dataclasses.replace(state.local, requested_at=requested)
    return Decision(dataclasses.replace(state, local=local), out=new, reason=reason if new else "")


def _update_timers(
    log_state: LogState, local: LocalObservations, verdict: Verdict, now: float
) -> LocalObservations:
    """Update the start times from which the delays for evictions, admissions and the start of training are measured."""
    gone = removable_workers(log_state, verdict)
    changes: dict[str, object] = {}
    if gone != local.gone:
        changes.update(
            gone=gone, gone_changed=now, gone_since=local.gone_since if local.gone else now
        )
    alive = [m for m in log_state.members if m.worker not in verdict.gone]
    ring = log_state.has_ring and bool(alive)
    ready = not ring and has_quorum(
        log_state, [*alive, *(w.member("active") for w in waiting_workers(log_state))]
    )
    changes["joins_since"] = _since(
        local.joins_since, bool(workers_to_admit(log_state, local, verdict.gone, now)), now
    )
    changes["ready_since"] = _since(local.ready_since, ready, now)
    changes["no_ring_since"] = _since(local.no_ring_since, not ring, now)
    changes["missing_since"] = _since(
        local.missing_since, count_missing_nodes(log_state, local, now) > 0, now
    )
    changes["stop_since"] = _since(local.stop_since, log_state.stop is not None, now)
    return dataclasses.replace(local, **changes)  # type: ignore[arg-type]


def _since(before: float | None, holds: bool, now: float) -> float | None:
    return (now if before is None else before) if holds else None


def _suspects(
    log_state: LogState, local: LocalObservations, verdict: Verdict, now: float
) -> tuple[WorkerIncarnation, ...]:
    """Return the workers to probe: those that are unresponsive, and those with an unexplained broken link."""
    # A worker may register just before its departing node kills it. Only a probe detects that.
    found = [
        w.key
        for w in log_state.waiting
        if is_unresponsive(local, w.worker, now) or log_state.has_left(w.node)
    ]
    for worker in verdict.suspect:
        known = log_state.workers.get(worker)
        at = local.noticed.get(("ring", worker))
        broken = at is not None and now - at >= LINK_PROBE_DELAY and not verdict.dead
        if known is not None and (broken or is_unresponsive(local, worker, now)):
            found.append(known.key)
    return tuple(found)


def _agent_disconnected(
    state: MembershipState, client: Disconnected, now: float
) -> Decision[MembershipState]:
    """Probe an agent that has lost its broker connection in restart mode.

    Only a refusal stops the ranks early.
    """
    log_state = state.log_state
    role, _, name = client.name.partition("/")
    node = log_state.nodes.get(name)
    if role != "agent" or node is None or node.left:
        return Decision(state)
    local = dataclasses.replace(
        state.local, disconnected=put(state.local.disconnected, node_key(name), now)
    )
    state, probes = _probe_agents(dataclasses.replace(state, local=local), {name}, now)
    return Decision(state, do=probes)


def _probe_agents(
    state: MembershipState, nodes: Collection[str], now: float
) -> tuple[MembershipState, tuple[TcpProbe, ...]]:
    """Schedule TCP probes of agents that took part in the latest attempt, at most one per agent per second."""
    attempt = state.log_state.attempts.latest
    if attempt is None or not nodes:
        return state, ()
    checks = dict(state.local.checks)
    probes = []
    for member in attempt.members:
        before = checks.get(node_key(member.node))
        is_due = before is None or now - before.at >= PROBE_INTERVAL
        if (
            member.node in nodes
            and is_due
            and (address := state.log_state.nodes[member.node].liveness)
        ):
            checks[node_key(member.node)] = PendingProbe(member.incarnation, now, urgent=False)
            probes.append(
                TcpProbe(member.worker, member.incarnation, address, reports_timeout=False)
            )
    return dataclasses.replace(state, local=dataclasses.replace(state.local, checks=checks)), tuple(
        probes
    )


def _start_probes(
    state: MembershipState, processes: tuple[WorkerIncarnation, ...], now: float, *, urgent: bool
) -> tuple[MembershipState, tuple[TcpProbe, ...]]:
    """Schedule TCP probes of possibly failed workers, limited to one probe per worker per second."""
    checks = dict(state.local.checks)
    probes = []
    for worker, incarnation in processes:
        before = checks.get(worker)
        known = state.log_state.workers[worker]
        again = (
            before is not None
            and before.incarnation == incarnation
            and now - before.at < PROBE_INTERVAL
        )
        if again and (not urgent or (before is not None and before.urgent)):
            continue
        checks[worker] = PendingProbe(incarnation, now, urgent)
        probes.append(TcpProbe(worker, incarnation, known.address))
    return dataclasses.replace(state, local=dataclasses.replace(state.local, checks=checks)), tuple(
        probes
    )


def _next_wakeup(
    log_state: LogState, local: LocalObservations, verdict: Verdict, now: float
) -> float | None:
    """Return the seconds until the next time-critical decision, or ``None`` if there is none."""
    due = []
    if verdict.gone:
        due += [check.at + CHECK_WAIT for check in local.checks.values() if check.urgent]
        due += [local.gone_changed + SETTLE, local.gone_since + UNSTABLE_WAIT]
        due += [local.gone_changed + BURST, local.gone_since + MAX_BURST]
    if verdict.nearly:
        due.append(now + RECHECK_DELAY)
    if local.breaks_since is not None and not verdict.dead:
        due += [
            local.breaks_since + LINK_PROBE_DELAY,
            local.breaks_since + ring_rebuild_delay(log_state),
        ]
    if local.joins_since is not None:
        due += [local.joins_since + JOIN_WINDOW, local.joins_since + JOIN_SYNC_WINDOW]
    # Include deadlines that have just passed, because floating-point rounding may have kept them
    # from firing.
    later = [at - now for at in due if at > now - 1e-6]
    return max(min(later), 0.0) + 0.001 if later else None
