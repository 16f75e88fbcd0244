"""Decides on each tick what to publish and which workers to probe for a job in ring mode.

A ring starts when all expected workers have registered, or when the minimum number of nodes has
waited for `last_call`. It then changes only if a member has failed or left, a link has broken, a
worker has registered, or a spare can be promoted. A joiner receives the state as a member.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence

import msgspec

from reknit._utils.formatting import format_count
from reknit.bus.reducer_types import Decision, Publication
from reknit.events import (
    DrainRequested,
    JobInexact,
    JobScaled,
    JobStopRequested,
    Member,
    WorkerRefused,
    WorkerUnreachable,
    WorldChanged,
)
from reknit.job.status.text import describe_group_size
from reknit.services.membership.evidence import make_evidence
from reknit.services.membership.observations import LocalObservations
from reknit.services.membership.publications import (
    COOLDOWN,
    LOST_AFTER,
    TcpProbe,
    decide_to_publish,
    due_remediations,
    next_world,
    node_events,
    publication,
)
from reknit.services.membership.runs import describe_join_timeout
from reknit.services.membership.state import LogState, MembershipState, WorkerIncarnation, key_of

from .explanations import (
    clause,
    describe_additions,
    describe_awaited,
    describe_break,
    describe_departures,
    join_names,
)
from .failure_detector import MAX_DELAY, Verdict
from .order import (
    MAX_TRIES,
    exploratory_order,
    first_order,
    next_order,
    order_without,
    partition_evidence,
    route_around,
    surviving_partition,
)
from .registration import minority_datasets
from .run_outcome import next_attempt_at, outcome
from .state import RingState, Worker, names_of, nodes_of
from .targets import propose_targets
from .topology import Topology
from .traces import incident_trace, trace_for_change

# All durations are in seconds.
JOIN_WINDOW = 0.1  # Each join pauses the ring, so joiners wait this long for each other.
JOIN_START_WINDOW = 1.0  # Replaces `JOIN_WINDOW` while other workers are still starting.
QUIET_AFTER_WORLD = 0.3  # From a membership change to the next admission.
REGISTRATION_GRACE = 60.0  # For started workers to register, before the job is shown as paused.
ANNOUNCE_INTERVAL = 1.0  # Between two updates of what a paused job is waiting for.
# From a broken link to the rebuild, in case a death turns out to be the cause. No death follows a
# divergence. Both double with each retry.
REBUILD_DELAY = 0.15
DIVERGENCE_REBUILD_DELAY = 0.01
_MAX_DOUBLINGS = 8
LINK_PROBE_DELAY = 0.005  # From a broken link to a probe, so that a crash is reported first.
RECHECK_DELAY = 0.02  # Until a worker that is about to be declared dead is checked again.
# An unpublished eviction with uncertain evidence expires, because the worker may have responded.
EVICTION_TTL = 1.0
REPLACEMENT_TIMEOUT = 300.0  # The cooldown while a worker still waits for its replacement.
_WAKEUP_MARGIN = 0.001  # Keeps rounding from waking the service before a deadline.


def after_run(state: MembershipState[RingState]) -> Decision[MembershipState[LogState]]:
    """Publish the last membership of an ended run, unless it is stored or not needed.

    It still lists all workers, so that none of them concludes that it was evicted.
    """
    log_state = state.log_state
    end = log_state.finish_event
    if not end or log_state.status in (None, "finished"):
        return Decision(state)
    reason = f"run {end.outcome}: {end.reason}" if end.reason else end.outcome
    world = next_world(state, "finished", reason, members=log_state.members)
    return decide_to_publish(state, [publication(state, world)])


class RingTick:
    """One decision about an open run. The constructor assesses the run and updates its timers."""

    def __init__(self, state: MembershipState[RingState]) -> None:
        self._log_state = log_state = state.log_state
        self._state = state
        self._local = local = state.local
        self._verdict = verdict = Verdict(log_state, local)
        self._has_ring = log_state.has_ring and bool(verdict.staying)
        self._wakeups = [RECHECK_DELAY] if verdict.is_death_imminent else []
        # The explanation of the next membership:
        self._clauses = describe_departures(verdict)
        self._evidence = [item for items in verdict.dead.values() for item in items]
        self._partitioned: tuple[str, ...] = ()

        self._quarantined = log_state.quarantined_nodes(local.broker_time)
        self._waiting = [
            worker
            for worker in log_state.waiting
            if not (log_state.is_leaving(worker) or log_state.is_ending)
        ]
        self._unquarantined = [each for each in self._waiting if each.node not in self._quarantined]
        self._joiners = self._waiting
        has_source = any(worker.has_state for worker in log_state.workers_of(verdict.staying))
        if has_source and log_state.has_ring and log_state.status == "running":
            # An unresponsive worker would stall a running ring as soon as it was admitted.
            self._joiners = list(filter(verdict.is_responsive, self._unquarantined))

        could_start = not self._has_ring and _has_quorum(
            log_state, [*verdict.staying, *self._waiting]
        )
        self._missing_nodes = _count_missing_nodes(state)
        local.removal = verdict.pending_removal()
        local.joins_since = local.timer(local.joins_since, self._joiners)
        local.idle_since = local.timer(local.idle_since, not self._has_ring)
        local.stop_since = local.timer(local.stop_since, log_state.stop_request)
        local.ready_since = local.timer(local.ready_since, could_start)
        # If neither a detour nor an eviction has repaired the ring, the job lacks usable nodes.
        lacks_nodes = self._missing_nodes > 0 or log_state.rebuilds_without_progress > MAX_TRIES
        local.missing_since = local.timer(local.missing_since, lacks_nodes)

    def decide(self) -> Decision[MembershipState[LogState]]:
        """Return the events to publish, the workers to probe, and the time of the next decision."""
        state, log_state = self._state, self._log_state
        mismatched = {}
        if not (log_state.has_ring or log_state.has_committed) and self._may_start(
            log_state.live_workers
        ):
            mismatched = minority_datasets(log_state.live_workers)
        # Mismatched workers must be rejected before a ring starts.
        changes = list(self._run_changes(may_reconfigure=not mismatched))
        # The failure detector does not cover the workers that only process leased shards.
        monitored = {
            each.node
            for each in log_state.live_workers
            if each.key not in log_state.leasing_workers
        }
        publications = [
            *_worker_events(state, mismatched),
            *node_events(state, monitored),
            *changes,
        ]

        probes = probe_workers(self._local, self._suspects(), urgent=False)
        wake = min(self._wakeups) + _WAKEUP_MARGIN if self._wakeups else None
        return decide_to_publish(state, publications, probes, wake)

    def _run_changes(self, *, may_reconfigure: bool) -> Iterator[Publication]:
        """Yield the most urgent change of the run and any new targets."""
        state, log_state, local, verdict = self._state, self._log_state, self._local, self._verdict
        if end := outcome(log_state, local, verdict.staying):
            name = incident_trace(state) if end.outcome == "failed" else ""
            yield publication(state, end, trace_name=name)
            return
        timeout = log_state.spec.join_timeout
        propose = self._propose_change if self._has_ring else self._propose_start
        if (
            timeout > 0
            and not log_state.stop_request
            and local.has_elapsed(local.missing_since, timeout)
            and (awaited := self._describe_shortage())
        ):
            reason = describe_join_timeout(timeout, awaited)
            stop = JobStopRequested(reason=reason, missing_nodes=True)
            yield Publication(stop, f"stop/{state.job}/{log_state.run}")
        elif may_reconfigure and (world := propose()):
            tracing = trace_for_change(state, world, verdict.dead)
            ttl = None if verdict.is_certain else EVICTION_TTL
            yield publication(state, world, ttl=ttl, **tracing)
        elif not verdict.gone:
            is_replacing = log_state.replacing.items() - log_state.endings.keys()
            for request in due_remediations(
                state, REPLACEMENT_TIMEOUT if is_replacing else COOLDOWN
            ):
                if _can_remediate(log_state, request):
                    yield publication(state, request)
                    break
        if targets := propose_targets(state):
            yield publication(state, targets)

    def _describe_shortage(self) -> str | None:
        if self._missing_nodes > 0:
            return format_count(self._missing_nodes, "more node")
        if self._log_state.breaks:
            cause = describe_break(self._log_state)
            return f"a working network: {cause}; check the firewalls and the MTU"
        return None  # The latest ring may work, and be in a long step.

    def _suspects(self) -> Iterator[Worker]:
        """Yield the workers to probe, which are unresponsive or have an unexplained broken link."""
        local = self._local
        if self._log_state.spec.continuation:
            # The workers of the previous broker's node will never reconnect, and the ring waits.
            yield from filter(self._verdict.has_not_reconnected, self._log_state.live_workers)
        for worker in self._log_state.waiting:
            # A worker may register just before its departing node kills it.
            if local.is_unresponsive(worker.worker) or self._log_state.has_left(worker.node):
                yield worker
        for worker in self._verdict.suspects:
            broken_at = local.failure_reported_at.get(("ring", worker.worker))
            is_unexplained = not self._verdict.dead and self._has_waited(
                broken_at, LINK_PROBE_DELAY
            )
            if is_unexplained or local.is_unresponsive(worker.worker):
                yield worker

    def _has_waited(self, since: float | None, seconds: float) -> bool:
        """Return whether a timer has run for `seconds`, and otherwise wake up when it has."""
        if since is None:
            return False
        remaining = seconds - (self._local.now - since)
        if remaining > 0:
            self._wakeups.append(remaining)
        return remaining <= 0

    def _is_removal_due(self) -> bool:
        removal = self._local.removal
        return removal is not None and self._has_waited(
            self._local.now, self._verdict.removal_delay(removal)
        )

    # -------------------------------------------------------------------- Changing an existing ring

    def _propose_change(self) -> WorldChanged | None:
        log_state, verdict, joiners = self._log_state, self._verdict, self._joiners
        must_rebuild = self._is_rebuild_due()
        # If a paused job is preempted, its steps since the last checkpoint would be lost.
        must_save = log_state.status == "paused" and _has_unsaved_leaver(log_state, verdict.staying)
        can_promote = (
            not self._local.removal and _next_members(log_state, (), ()) != log_state.members
        )
        if not (
            must_rebuild
            or must_save
            or can_promote
            or self._is_removal_due()
            or self._is_admission_due()
        ):
            return None

        held_nodes = nodes_of(self._waiting).intersection(self._quarantined)
        if held_nodes and not _can_run(log_state, [*verdict.staying, *joiners]):
            joiners = self._waiting  # Admitting quarantined workers is better than pausing.
            held_nodes.clear()
        if must_rebuild and not verdict.gone:
            members = self._repair_links(joiners)
        else:
            members = _next_members(log_state, verdict.gone, joiners)

        self._clauses += describe_additions(log_state.members, members, joiners)
        if must_save:
            self._clauses.append("resuming to save a checkpoint before workers leave")
        for node in sorted(held_nodes):
            self._clauses.append(f"{node} is not admitted ({self._quarantined[node].reason})")
        return self._make_world(members)

    def _is_admission_due(self) -> bool:
        if not self._joiners or self._local.is_recent(self._local.world_at, QUIET_AFTER_WORLD):
            return False
        window = JOIN_START_WINDOW if _has_starting_workers(self._log_state) else JOIN_WINDOW
        return self._has_waited(self._local.joins_since, window)

    def _is_rebuild_due(self) -> bool:
        breaks = self._log_state.breaks
        if not breaks or self._verdict.dead:
            return False
        if any(report.unmade for report in breaks) and self._verdict.has_untried_links():
            return False  # Every link without a report would count as working.
        delay = DIVERGENCE_REBUILD_DELAY if any(each.diverged for each in breaks) else REBUILD_DELAY
        delay *= 2 ** min(self._log_state.rebuilds_without_progress, _MAX_DOUBLINGS)
        return self._has_waited(self._local.breaks_since, min(delay, MAX_DELAY))

    def _repair_links(self, joiners: Sequence[Worker]) -> tuple[Member, ...]:
        """Reorder a ring in which a link broke although no worker died, or evict a partition."""
        log_state = self._log_state
        breaks, members = log_state.breaks, log_state.members
        history = log_state.link_history.after(members, breaks)
        survivors = surviving_partition(
            members,
            history,
            log_state.rebuilds_without_progress,
            log_state.workers,
            log_state.partitioned,
        )
        evicted = (
            sorted(names_of(set(members) - set(survivors)))
            if _can_run(log_state, survivors)
            else []
        )
        members = _next_members(log_state, evicted, joiners)

        break_counts = log_state.count_breaks()
        failed = history.among(names_of(members)).failed_links
        if failed and (order := order_without(members, history.failed_links, break_counts)):
            paths = {"→".join(log_state.workers[name].node for name in link) for link in failed}
            names = join_names(sorted(paths))
            remedy = f"cannot connect {names}, so reordering the ring" if order != members else None
        elif failed and (order := exploratory_order(members, history)):
            remedy = "no ring order avoids the failed links, so trying untested links"
        else:
            order, remedy = route_around(members, break_counts)

        if evicted:
            self._partitioned = tuple(evicted)
            subject = clause(evicted, "is", "are")
            remedy = f"network partition: {subject} evicted until connectivity is restored"
            for worker in evicted:
                self._evidence += partition_evidence(worker, names_of(members), history)
        else:
            self._evidence += [
                make_evidence("ring", report.peer, report.worker, report.error) for report in breaks
            ]
        self._clauses += [describe_break(log_state), remedy]
        return order

    # -------------------------------------------------------------- Starting or awaiting a new ring

    def _propose_start(self) -> WorldChanged | None:
        """Return the membership that starts a new ring, or that states what the job waits for."""
        log_state = self._log_state
        if log_state.is_ending:
            return None
        staying = list(log_state.workers_of(self._verdict.staying))
        workers = staying + self._unquarantined
        if not _has_quorum(log_state, workers):
            workers = staying + self._waiting

        retry_at = next_attempt_at(log_state, self._local.broker_time)
        if not retry_at and self._may_start(workers):
            started = "restarted" if log_state.has_committed else "started"
            expected = log_state.max_active + log_state.spec.spares
            self._clauses.append(f"ring {started}: {len(workers)} of {expected} workers registered")
            topology = Topology(log_state.nodes, self._local.latencies)
            return self._make_world(first_order(workers, log_state.max_active, topology))

        # A paused job ignores latencies, whose fluctuations would cause needless changes.
        members = first_order(workers, log_state.max_active, Topology(log_state.nodes))
        if self._local.removal:  # This is first, because a retry keeps all members.
            is_due = self._is_removal_due()
        elif retry_at:
            return self._announce_retry(retry_at)
        else:
            is_due = self._should_announce_wait(members)
        return (
            self._make_world(members, awaiting="more workers (until --last-call expires)")
            if is_due
            else None
        )

    def _may_start(self, workers: Collection[Member | Worker]) -> bool:
        log_state = self._log_state
        if not _has_quorum(log_state, workers):
            return False
        expected = log_state.max_active
        # A rejected worker will not join, so the start does not wait for it.
        refused = {name for name, _ in log_state.refusals}.difference(names_of(workers))
        if log_state.status == "paused" and log_state.has_committed:
            # All members were lost. Only the nodes that are still present will start new workers.
            if capacity := sum(node.nproc for node in log_state.present_nodes.values()):
                expected = min(expected, capacity - len(refused))
        else:
            expected += log_state.spec.spares - len(refused)
        return len(workers) >= expected or self._local.has_elapsed(
            self._local.ready_since, log_state.spec.last_call
        )

    def _announce_retry(self, retry_at: float) -> WorldChanged | None:
        log_state = self._log_state
        if log_state.world and log_state.world.retry_at == retry_at:
            return None
        assert log_state.ring_attempt
        pause = log_state.ring_attempt.pause
        reason = f"the script failed again without progress, so training pauses for {pause:.0f} s"
        awaiting = "the next attempt"
        return msgspec.structs.replace(
            self._make_world(log_state.members, awaiting),
            reason=reason,
            awaiting=awaiting,
            retry_at=retry_at,
        )

    def _should_announce_wait(self, members: tuple[Member, ...]) -> bool:
        """Return whether the job has lacked nodes for long enough, and its members have changed."""
        log_state, world = self._log_state, self._log_state.world
        if not (log_state.started_processes or members):
            return False  # An agent can take minutes to import torch before its first fork.
        grace = log_state.spec.last_call
        if _has_starting_workers(log_state):
            grace += REGISTRATION_GRACE
        if (
            not self._local.has_elapsed(self._local.idle_since, grace)
            or self._local.is_recent(self._local.world_at, ANNOUNCE_INTERVAL)
            or _can_run(log_state, members)
        ):
            return False
        return (
            not world
            or world.members != members
            or world.awaiting != describe_awaited(log_state, members)
        )

    # ------------------------------------------------------------------------------------ The event

    def _make_world(self, members: tuple[Member, ...], awaiting: str = "") -> WorldChanged:
        """Return the next membership, which is paused if it lacks the quorum or is `awaiting`."""
        log_state = self._log_state
        if not _can_run(log_state, members):
            awaiting = describe_awaited(log_state, members)
        keys = set(map(key_of, members))
        added = names_of(
            member for member in members if key_of(member) not in log_state.member_keys
        )
        self._evidence += [
            make_evidence("join", name, name, "registered", certain=False) for name in added
        ]

        if not members:
            outlook = "no workers remain" if log_state.members else "no worker is ready yet"
        elif awaiting:
            outlook = "too few nodes to continue"
        else:
            verb = "continue" if self._has_ring else "start"
            outlook = f"{describe_group_size(members, log_state.slots)} {verb}"
            if len(members) == 1:
                outlook += "s"

        # Until training starts, each paused membership names itself as the first generation.
        first_generation = log_state.next_generation
        previous = log_state.world
        if previous and not (
            log_state.status == "paused" and previous.first_generation == previous.generation
        ):
            first_generation = previous.first_generation
        return next_world(
            self._state,
            "paused" if awaiting else "running",
            "; ".join(filter(None, [*self._clauses, outlook])),
            members=members,
            evidence=tuple(self._evidence),
            removed=names_of(member for member in log_state.members if key_of(member) not in keys),
            added=added,
            awaiting=awaiting,
            leaving=names_of(filter(log_state.is_leaving, members)),
            planned=not awaiting and self._can_finish_step(),
            partitioned=self._partitioned,
            first_generation=first_generation,
        )

    def _can_finish_step(self) -> bool:
        """Return whether every link still works, so that the ring can change at a step boundary."""
        log_state = self._log_state
        if self._verdict.dead or log_state.breaks or log_state.completions:
            return False
        # Only a worker that has announced its own departure has handed over its slots.
        return (
            self._has_ring
            and log_state.status == "running"
            and all(
                ending.how == "left" and ending.evidence.observer == name
                for name, ending in self._verdict.done.items()
            )
        )


def probe_workers(
    local: LocalObservations, suspects: Iterable[Worker], *, urgent: bool
) -> list[TcpProbe]:
    """Return the probes of the suspects that have not been probed recently."""
    return [
        TcpProbe(*worker.key, worker.address)
        for worker in suspects
        if local.start_probe(*worker.key, urgent=urgent)
    ]


def _worker_events(
    state: MembershipState[RingState], mismatched: dict[WorkerIncarnation, str]
) -> Iterator[Publication]:
    """Yield the events about joining workers that are rejected, differ in numerics or are lost."""
    log_state, local = state.log_state, state.local

    for (name, incarnation), reason in {**log_state.refusals, **mismatched}.items():
        if (name, incarnation) not in log_state.announced_refusals:
            yield Publication(
                WorkerRefused(name, incarnation, reason),
                f"refused/{state.job}/{name}/{incarnation}",
                trace=local.join_traces.get(name, ""),
                error=reason,
            )
    for (name, incarnation), difference in log_state.inexact_workers.items():
        node = log_state.workers[name].node
        inexact = JobInexact(log_state.run, name, incarnation, node, difference)
        yield Publication(inexact, f"inexact/{state.job}/{name}/{incarnation}")

    # Probes of a lost machine time out instead of being refused, and only members are evicted.
    for worker in log_state.waiting:
        name, incarnation = worker.key
        if (
            worker.probe_error
            and not local.is_cut_off
            and local.is_unresponsive(name, LOST_AFTER)
            and local.is_gone(worker.node, LOST_AFTER)
        ):
            error = (
                f"no heartbeat from the worker or its agent for {LOST_AFTER:.0f} s "
                f"({worker.probe_error})"
            )
            lost = WorkerUnreachable(
                name, incarnation, worker.address, lost=True, error=error, observer=state.proposer
            )
            yield Publication(lost, f"unreachable/{state.job}/{name}/{incarnation}/lost")


# ---------------------------------------------------------------------------------- Quorum and size


def _has_quorum(log_state: RingState, workers: Collection[Member | Worker]) -> bool:
    return len(nodes_of(workers)) >= max(1, log_state.spec.min_nodes)


def _can_run(log_state: RingState, workers: Collection[Member | Worker]) -> bool:
    # Results do not depend on the number of nodes, so fewer may finish or save before they leave.
    if workers and log_state.completions:
        return True
    return _has_quorum(log_state, workers) or _has_unsaved_leaver(log_state, workers)


def _has_unsaved_leaver(log_state: RingState, workers: Collection[Member | Worker]) -> bool:
    return any(worker.unsaved for worker in log_state.workers_of(workers))


def _has_starting_workers(log_state: RingState) -> bool:
    """Return whether workers are still starting, on enough nodes to reach the quorum."""
    processes = log_state.live_process_nodes
    if all(map(log_state.is_registered, processes)):
        return False
    return len(set(processes.values())) >= log_state.spec.min_nodes


def _count_missing_nodes(state: MembershipState[RingState]) -> int:
    """Return how many more agents must respond before an idle job has its minimum of nodes."""
    log_state = state.log_state
    if log_state.status == "running" or log_state.leasing_workers.intersection(
        log_state.live_process_nodes
    ):
        return 0
    responsive = sum(not state.local.is_gone(node) for node in log_state.present_nodes)
    # An interrupted run occupies no machines, and need not time out.
    return log_state.spec.min_nodes - responsive if responsive else 0


def _next_members(
    log_state: RingState, gone: Collection[str], joiners: Sequence[Worker]
) -> tuple[Member, ...]:
    holders = {name for name, worker in log_state.workers.items() if worker.has_state}
    return next_order(
        log_state.members,
        gone,
        joiners,
        log_state.max_active,
        holders,
        topology=Topology(log_state.nodes),
    )


def _can_remediate(log_state: RingState, request: JobScaled | DrainRequested) -> bool:
    """Return whether the ring is stable, and remains viable after a remediation."""
    members, minimum = log_state.members, log_state.spec.min_nodes
    is_changing = log_state.breaks or any(map(log_state.is_leaving, members))
    if is_changing or log_state.is_ending or log_state.status != "running":
        return False
    joining = {
        node
        for key, node in log_state.live_process_nodes.items()
        if key not in log_state.member_keys
    }
    if isinstance(request, JobScaled):
        return not joining and minimum <= request.workers <= log_state.slots
    target = request.target
    if request.replace:
        return not joining and target in names_of(members)
    remaining = nodes_of(members) - {target}
    return target in log_state.staying_nodes and joining <= {target} and len(remaining) >= minimum
