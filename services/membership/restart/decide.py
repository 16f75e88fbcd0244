"""Decides how the exit of a rank becomes a pause, a root cause and the next attempt.

`RestartTick` proposes the service's next event, and `apply` records each event of the log. Suppose
that rank 1 is killed:

    Publisher  Event                    Decided in           Recorded in
    agent      worker.exited (rank 1)                        Attempt.exits, so that it must_stop
    service    world.changed (paused)   _while_ranks_run     Attempt.stopping
    agents     worker.exited (others)                        Attempt.exits, until none is running
    service    worker.failed (rank 1)   _after_ranks_exited  Attempt.failure, and handle_failure
    agents     node.ready                                    RestartState.ready
    service    world.changed (running)  _start               a new Attempt

This is one possible order, because the other exits and `node.ready` race with the service's events.
The root cause waits for all exits, so the order in which a failure and its consequences were
reported does not matter. Only a hang is published first, and then causes the pause. A planned stop,
such as a resize, has no root cause, and ranks that have all exited need no pause. The service's
events are spans of one trace.

`retries.handle_failure` decides whether a failure is retried or ends the run. A script's failure is
retried only if the script is `known_to_resume`, which means that it has used `reknit.State` or that
the user has set a positive `--max-restarts`.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Any, Literal

from msgspec.structs import replace

from reknit._utils.formatting import format_count
from reknit.bus.reducer_types import Decision, Disconnected, Publication
from reknit.events import (
    AgentJoined,
    AgentLeft,
    Alert,
    Event,
    Evidence,
    GrowthDeferred,
    HistoryChanged,
    JobFinished,
    JobRestartRequested,
    JobScaled,
    NodeJudged,
    NodeReady,
    NodeUnhealthy,
    NumericalFaultReported,
    ResizePlanned,
    RestoreFailed,
    SizeLimited,
    WorkerExited,
    WorkerFailed,
    WorkerLeaving,
    WorkerUnreachable,
    WorldChanged,
)
from reknit.events.worker import FailureCause
from reknit.job.run.retries import explain_no_restart, spec_after
from reknit.job.run.sizes import limits_after
from reknit.job.status.incidents import trace_name
from reknit.services.membership import runs
from reknit.services.membership.observations import node_key
from reknit.services.membership.publications import (
    TcpProbe,
    decide_to_publish,
    next_world,
    node_events,
    publication,
)
from reknit.services.membership.quarantine import CLOCK_TOLERANCE
from reknit.services.membership.state import LogState, MembershipState, key_of

from . import bad_nodes, growth, inheritance, resizing, retries, world_sizes
from .nodes import Nodes
from .root_cause import detect_hang, root_cause
from .state import Attempt, RestartState
from .targets import largest_share, propose_targets

_ANNOUNCE_AFTER = 1.0  # Seconds from a membership change to the announcement of missing nodes.
_STORAGE_ALERTS = ("checkpoint-failed", "checkpoint-overdue", "state-directory-failing")


class RestartTick:
    """One decision about an open run."""

    def __init__(self, state: MembershipState[RestartState]) -> None:
        self._state = state
        self._log_state = state.log_state
        self._local = state.local
        self._nodes = Nodes(state)

    def decide(self) -> Decision[MembershipState[LogState]]:
        """Return the events to publish, and the agents to probe."""
        state, log_state, attempt = self._state, self._log_state, self._log_state.attempt
        publications = list(node_events(state, log_state.running_nodes))
        # New targets make the agents restart their ranks.
        targets = propose_targets(state) if log_state.spec.may_resize or not attempt else None
        deferred = None
        if targets and attempt:
            deferred = growth.deferral_of_targets(state, attempt, targets)
            if deferred and deferred != attempt.announced_deferral:
                publications.append(resizing.announcement(state.job, attempt, deferred))

        event: Event | None
        if targets and not deferred:
            event = targets  # The agents must know their new sizes before ranks are assigned.
        elif attempt and attempt.running:
            event = self._while_ranks_run(attempt) or resizing.remediate(
                state, self._nodes, attempt
            )
        else:
            event = self._after_ranks_exited(attempt)
        publications += [publication(state, judgment) for judgment in self._judgments(event)]
        # Only the latest deferral is recorded, so two different ones would alternate without end.
        if event and not (deferred and isinstance(event, GrowthDeferred)):
            publications.append(self._with_span(event))
        probes = _probe_agents(state, self._nodes.unresponsive)
        return decide_to_publish(state, publications, probes)

    def _judgments(self, event: Event | None) -> Iterable[NodeJudged]:
        """Return the changed verdicts, once it is known which nodes the job uses after `event`."""
        attempt = self._log_state.attempt
        used = attempt.nodes if attempt else set(self._log_state.nodes)
        if isinstance(event, WorldChanged) and event.status == "running":
            used = {member.node for member in event.members}
        elif isinstance(event, JobFinished):
            used.difference_update(event.bad_nodes)
        elif event or not (attempt and attempt.keeps_all_ranks):
            return ()
        return bad_nodes.announcements(self._log_state, self._local.broker_time, used)

    def _while_ranks_run(self, attempt: Attempt) -> Event | None:  # noqa: PLR0911 - One per rule.
        log_state, nodes = self._log_state, self._nodes
        if lost := nodes.evidence_of_losses(attempt):
            if nodes.has_timed_out:
                return self._time_out(lost)
            reason = f"node {lost[0].about} was lost: {lost[0].detail}"
            return self._world("paused", reason, evidence=lost)
        if attempt.stopping:
            return None
        if attempt.planned_stop_reason:
            return self._world("paused", attempt.planned_stop_reason, planned=True)
        if attempt.must_stop or attempt.has_unhealthy_node:
            return self._world("paused", "a rank failed, so all ranks are being stopped")

        # A stop makes the rules below unnecessary. An outage suspends them, because the ranks of an
        # unresponsive node would appear to hang, and could not save for a resize.
        if log_state.stop_request or nodes.is_in_outage:
            return None
        if hang := detect_hang(attempt, self._local, log_state):
            return hang
        # Once a rank has finished, a restart would repeat the end of the script.
        if attempt.exits or not log_state.spec.may_resize:
            return None
        if slow := resizing.slow_node(self._state, nodes, attempt):
            return self._world("paused", f"a spare replaces the slow node {slow}", planned=True)
        step = resizing.next_step(self._state, nodes, attempt)
        return self._world("paused", step, planned=True) if isinstance(step, str) else step

    def _after_ranks_exited(self, attempt: Attempt | None) -> Event | None:  # noqa: PLR0911 - One per rule.
        log_state, nodes, ready = self._log_state, self._nodes, self._log_state.ready
        end = retries.failure_of_run(log_state, nodes.live)
        skip = retries.skip_instead(log_state, end)
        # A bad node may have caused the numerical fault. The job therefore waits for the health
        # checks before it skips steps, just as it does before it ends the run.
        if end and (not skip or nodes.delays_end(end)):
            if attempt and attempt.has_failed_to_start and not log_state.stop_request:
                end = self._exit_for_replacement(retries.bad_suspects(log_state)) or end
            return None if nodes.delays_end(end) else end
        if stop := log_state.stop_request:
            return JobFinished(log_state.run, "stopped", stop.reason or "a stop was requested")
        if not attempt:
            return self._wait_or_start(None)

        planned = attempt.planned_stop_reason
        if not (attempt.failure or planned):
            is_early = any(exit_.left_loop_early for exit_ in attempt.exits.values())
            return root_cause(attempt) or JobFinished(
                log_state.run, "completed", "all ranks exited with code 0", left_loop_early=is_early
            )
        if attempt.is_stopped_by_node and not log_state.spec.may_resize:
            # The run fails only if a node is ready to continue. If all nodes leave, as at a
            # preemption, the run stays open, and counts as interrupted.
            reason = f"{planned}; {explain_no_restart(log_state.spec)}"
            return JobFinished(log_state.run, "failed", reason) if ready else None
        if planned and not attempt.stopping:
            # An attempt that was inherited from a lost event log counts as ended, although no event
            # has stopped its ranks. A pause must stop them, because a rank that is blocked in a
            # collective would keep its node from becoming ready.
            busy = {member.node for member in attempt.members if member.worker not in attempt.exits}
            if busy.difference(ready) & nodes.live:
                # Without a peer, the ranks cannot save, and would only use up their grace period.
                can_save = not any(map(nodes.is_replaced_host, attempt.nodes))
                return self._world("paused", planned, planned=can_save)
        event = self._wait_or_start(attempt)
        if isinstance(event, WorldChanged) and event.status == "running":
            return replace(event, request=skip)
        return event

    def _wait_or_start(self, previous: Attempt | None) -> Event | None:  # noqa: PLR0911 - One per rule.
        nodes, local = self._nodes, self._local
        if previous and (
            nodes.awaits_snapshot_reports(previous) or nodes.awaits_handover(previous)
        ):
            return None
        if end := self._exit_for_replacement(nodes.to_replace()):
            return None if nodes.awaits_alternatives() or nodes.delays_end(end) else end
        if nodes.has_timed_out:
            return self._time_out()
        if nodes.is_waiting:
            is_announced = nodes.shortage == self._log_state.awaiting
            if is_announced or local.is_recent(local.world_at, _ANNOUNCE_AFTER):
                return None
            return self._world("paused", "nodes are missing", awaiting=nodes.shortage)

        # If the failure was attributed to the world size, a different size needs no pause.
        if (
            previous
            and (pause := previous.retry_pause)
            and not (previous.has_failed_size and nodes.suffice(nodes.usable))
        ):
            if previous.retry_at is None:
                reason = (
                    "the script failed again without progress, so the ranks restart in "
                    f"{pause:.0f} s"
                )
                return self._world("paused", reason, retry_at=local.broker_time + pause)
            # Wait until `retry_at`, unless more than the whole pause remains, which means that the
            # broker's clock was set back.
            if 0 < previous.retry_at - local.broker_time <= pause + CLOCK_TOLERANCE:
                return None
        return self._start(previous)

    def _start(self, previous: Attempt | None) -> WorldChanged | None:
        nodes = self._nodes
        selected = nodes.select()
        if not selected or nodes.awaits_more(selected):
            return None
        reports = [nodes.available[node] for node in world_sizes.keep_positions(selected, previous)]
        # Nodes without `--node-rank` have a negative value, and are sorted last.
        reports.sort(key=lambda report: (report.node_rank < 0, report.node_rank))
        members = tuple(member for report in reports for member in report.members)

        before = {member.worker for member in previous.members} if previous else ()
        size = f"{format_count(len(members), 'rank')} on {format_count(len(reports), 'node')}"
        world = self._world(
            "running",
            f"started {size}",
            members=members,
            added=tuple(member.worker for member in members if member.worker not in before),
            spare_announcements=self._log_state.spare_announcements,
        )
        if not previous:
            return world
        cause = previous.failure.error if previous.failure else previous.planned_stop_reason
        reason = f"restarted {size}, because {cause}"
        if previous.has_hang_expired and not self._log_state.stuck_factor:
            reason += "; the script may need more time there, so only its own timeout applies now"
        return replace(
            world,
            reason=reason,
            removed=tuple(member.worker for member in previous.suspects),
            planned=not previous.failure,
            snapshot_spares=nodes.snapshot_spares(previous, selected),
        )

    def _exit_for_replacement(self, nodes: Collection[str]) -> JobFinished | None:
        bad = {node: verdict for node, verdict in self._nodes.bad.items() if node in nodes}
        if not (bad and self._log_state.spec.exit_on_bad_node):
            return None
        reason = "; ".join(f"node {node} must be replaced ({bad[node].evidence})" for node in bad)
        run, faults = self._log_state.run, self._log_state.node_faults
        return JobFinished(run, "failed", reason, bad_nodes=tuple(bad), node_faults=faults)

    def _time_out(self, lost: tuple[Evidence, ...] = ()) -> WorldChanged:
        reason = runs.describe_join_timeout(self._log_state.spec.join_timeout, self._nodes.shortage)
        return self._world("paused", reason, evidence=lost, missing_nodes=True)

    def _world(
        self, status: Literal["running", "paused"], reason: str, **fields: Any
    ) -> WorldChanged:
        """Return the next membership, with the run's totals for readers that skip old attempts."""
        log_state = self._log_state
        return next_world(
            self._state,
            status,
            reason,
            mode="restart",
            worked_seconds=log_state.worked_seconds,
            restarts_without_progress=log_state.restarts_without_progress,
            numerical_checks=log_state.numerical_checks,
            size_limits=log_state.size_limits,
            node_faults=log_state.node_faults,
            stuck_factor=log_state.stuck_factor,
            **fields,
        )

    def _with_span(self, event: Event) -> Publication:
        """Return a publication, as a span of the trace of its restart if it belongs to one."""
        ending = None if self._log_state.stop_request else self._log_state.attempt
        if not ending:
            return publication(self._state, event)
        span = error = ""
        lost = [] if ending.stopping else list(ending.lost)  # Otherwise, the stop has named them.
        failed = []
        match event:
            case WorkerFailed():
                span, error = "find root cause", event.error
                if event.cause is FailureCause.HANG:
                    subject = "all workers" if event.unattributed else f"worker {event.worker}"
                    failed.append((subject, "hung"))
            case WorldChanged(status="running"):
                span = "start new attempt"
            case WorldChanged():
                span = "stop all ranks" if ending.running else "delay the restart"
                lost += [evidence.about for evidence in event.evidence]
            case ResizePlanned() | SizeLimited() | GrowthDeferred():
                return resizing.announcement(self._state.job, ending, event)
            case _ if not (isinstance(event, JobFinished) and event.outcome == "failed"):
                return publication(self._state, event)
        if not ending.planned_stop_reason:
            failed += [(f"node {node}", "lost") for node in lost]
        name = trace_name(self._log_state.run, ending.generation)
        return publication(
            self._state, event, trace_name=name, span=span, error=error, failed=tuple(failed)
        )


def on_disconnect(state: MembershipState[RestartState], client: Disconnected) -> list[TcpProbe]:
    """Probe an agent that has lost the broker. A refusal proves its death without any timeout."""
    role, _, name = client.name.partition("/")
    node = state.log_state.nodes.get(name)
    if role != "agent" or not node or node.left:
        return []
    state.local.disconnected[node_key(name)] = state.local.now
    return _probe_agents(state, {name})


def _probe_agents(state: MembershipState[RestartState], nodes: Collection[str]) -> list[TcpProbe]:
    attempt = state.log_state.attempt
    if not attempt:
        return []
    # A failure is published as `WorkerUnreachable`, so each probe names the node's first rank.
    return [
        TcpProbe(ranks[0].worker, ranks[0].incarnation, address, reports_timeout=False)
        for node, ranks in attempt.by_node.items()
        if node in nodes
        and (address := state.log_state.nodes[node].liveness_address)
        and state.local.start_probe(node_key(node))
    ]


# ----------------------------------------------------------------------------- Recording the events


def apply(state: MembershipState[RestartState], event: Event, seq: int, at: float) -> bool:
    """Record an event of an open run, and return whether it is relevant.

    The caller has already recorded the generation of a `WorldChanged`, and has marked the node of
    an `AgentLeft` as departed.
    """
    log_state = state.log_state
    spec, attempt, dead_agents = log_state.spec, log_state.attempt, log_state.dead_agents
    was_running = bool(log_state.running_nodes)

    log_state.spec = spec_after(spec, event)
    if attempt or isinstance(event, WorldChanged):
        log_state.size_limits = limits_after(log_state.size_limits, event, log_state.run)
    is_relevant = _record(state, event, seq) or log_state.spec is not spec
    if not attempt or attempt is not log_state.attempt:
        return is_relevant

    is_relevant |= resizing.apply(log_state, attempt, event)
    if was_running and not attempt.running:
        world_sizes.record_end(log_state, attempt)
        retries.record_end(log_state, attempt)
        growth.record_end(log_state.growth, attempt, at)
        if attempt.failure:  # A hang, whose root cause has preceded the exits.
            retries.handle_failure(log_state, attempt, attempt.failure)
    retries.reconsider_failed_start(log_state, attempt)
    growth.apply(log_state, attempt, event, at)
    if log_state.dead_agents != dead_agents:
        growth.record_departures(log_state.growth, log_state.dead_agents)
    return is_relevant


def _record(state: MembershipState[RestartState], event: Event, seq: int) -> bool:  # noqa: C901, PLR0912, PLR0915 - One case per event.
    log_state = state.log_state
    attempt = log_state.attempt
    match event:
        case WorkerExited() | WorkerLeaving():
            if isinstance(event, WorkerExited):
                log_state.discard_idle_process(event)
            if log_state.is_inherited:
                log_state.inherited_reports.append(event)
            if attempt:
                attempt.record_departure(event, is_inherited=log_state.is_inherited)
        case WorldChanged(run=log_state.run, generation=log_state.generation):
            _record_membership(state, event)
        case WorkerFailed(is_root_cause=True) if attempt and not attempt.failure:
            if key_of(event) in attempt.ranks:
                attempt.failure = event
                attempt.has_hang_expired = bool(attempt.running)
                log_state.blamed |= {member.node: attempt.generation for member in attempt.suspects}
                if not attempt.running:
                    retries.handle_failure(log_state, attempt, event)
        case NodeReady(node=node):
            log_state.unhealthy.pop(node, None)
            log_state.failed_device_checks.pop(node, None)
            if event.device_fault:
                log_state.failed_device_checks[node] = event.device_fault
            if not inheritance.has_missed_start(log_state, event):
                log_state.end_processes(node, "its agent restarted the ranks")
                log_state.dead_agents -= {node}
                log_state.ready[node], log_state.ready_seqs[node] = event, seq

        case AgentJoined(node=node, is_reregistration=False):
            log_state.end_processes(node, "its agent was restarted")
            log_state.forget_node(node)
        case AgentLeft(node=node) if log_state.has_left(node):
            log_state.end_processes(node, event.reason or "its agent exited")
        case WorkerUnreachable(refused=True):
            for node, record in log_state.nodes.items():
                if record.liveness_address == event.address:
                    # The kernel kills the ranks of an agent that has died.
                    log_state.end_processes(node, "its agent has died")
                    log_state.dead_agents |= {node}
        case NodeUnhealthy(node=node):
            log_state.ready.pop(node, None)
            log_state.unhealthy[node] = event
            if attempt and node in attempt.by_node:
                attempt.has_unhealthy_node = True
        case NodeJudged(node=node):
            log_state.judgments[node] = event
        case Alert(state="raised") if event.alert in _STORAGE_ALERTS:
            log_state.storage_alerts.add(event.incident)
        case Alert(state="cleared"):
            log_state.storage_alerts.discard(event.incident)
        case Alert(remedy="replace", target=node) if attempt and node in attempt.running:
            if log_state.spec.predict_failures == "act":
                bad_nodes.record_slowness(log_state, attempt, node, event.reason)

        case JobScaled():
            log_state.requested_per_node = largest_share(log_state, max(0, event.workers))
        case JobRestartRequested() if attempt:
            retries.record_requested_restart(log_state, attempt, event.reason)
        case NumericalFaultReported() if attempt:
            retries.record_fault(log_state, attempt, event)
        case RestoreFailed() if attempt and event.generation == attempt.generation:
            attempt.excuse_exits(event.reason)
        case HistoryChanged():
            # An operator has changed the steps that led to the latest fault or failure.
            log_state.reset_rollbacks(replace(log_state.numerical_checks, replay=None))
            if event.request.rollback_to is not None:
                log_state.last_steps = None
        case _:
            return False
    return True


def _record_membership(state: MembershipState[RestartState], world: WorldChanged) -> None:
    log_state = state.log_state
    attempt = log_state.attempt
    log_state.awaiting = world.awaiting
    for alert in list(log_state.remediations.values()):
        if alert.remedy == "replace":  # A restart replaces all ranks.
            del log_state.remediations[alert.incident]
    if world.missing_nodes:
        log_state.pending_end = JobFinished(world.run, "failed", world.reason, missing_nodes=True)
    if not attempt:  # Earlier attempts may have been skipped by the replay, or lost with their log.
        log_state.restarts = max(log_state.restarts, world.restarts)
        log_state.worked_seconds = world.worked_seconds
        log_state.restarts_without_progress = world.restarts_without_progress
        log_state.node_faults = world.node_faults
        log_state.stuck_factor = world.stuck_factor
        log_state.reset_rollbacks(world.numerical_checks)

    if world.status == "running":
        log_state.attempt = new = Attempt.start(world, log_state.clock)
        if log_state.is_inherited:
            inheritance.inherit_attempt(state, new, world)
        else:
            _use_idle_processes(log_state, new)
        log_state.spare_announcements = tuple(
            log_state.ready_seqs[node] for node in log_state.ready
        )
        if attempt:
            growth.record_restart(log_state, attempt, new)
    elif attempt:
        attempt.stopping = True
        if world.retry_at is not None:
            attempt.retry_at = world.retry_at
        if world.planned and not attempt.planned_stop_reason:
            attempt.planned_stop_reason = world.reason
        for evidence in world.evidence:
            attempt.lose(evidence.about, evidence.detail)


def _use_idle_processes(log_state: RestartState, attempt: Attempt) -> None:
    for node, ranks in attempt.by_node.items():
        report = log_state.ready.get(node)
        if report and set(ranks).issuperset(report.members):
            del log_state.ready[node]
            if report.checked_generation is not None:
                attempt.checked_nodes.add(node)
        else:
            # The node's idle processes have changed while the membership was being published, so
            # its agent will not start the listed ranks.
            reason = f"the processes on {node} have changed"
            attempt.lose(node, reason)
            attempt.planned_stop_reason = attempt.planned_stop_reason or reason
