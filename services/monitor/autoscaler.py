"""Recommends the number of workers that best meets `--autoscale`, and requests nodes for them.

The recommendation is an alert with a remedy. Ring mode can add single workers, whereas restart mode
adds whole nodes.
"""

from __future__ import annotations

import math
from collections import Counter
from dataclasses import dataclass
from statistics import fmean

from reknit._utils.formatting import format_count
from reknit.bus.reducer_types import Publication
from reknit.config.value_types import Goal, parse_goal
from reknit.events import JobSubmitted, NodesRequested
from reknit.job.run import sizes
from reknit.job.status.alerts import AlertType
from reknit.job.status.cluster import ABSENT_STATES

from .alerting import Finding
from .rules import Findings, rule
from .scaling_policy import AmdahlModel, Choice, choose
from .state import View

SETTLE_SECONDS = 20.0  # Step times are not measured this soon after a membership change.
SCALE_UP_HOLD = 30.0
SCALE_DOWN_HOLD = 300.0
MANUAL_OVERRIDE_SECONDS = 600.0  # Autoscaling is suspended after a user has scaled the job.
MEMORY_HEADROOM = 1.25  # A new worker needs this multiple of the largest worker's memory.
NODE_REQUEST_RETRY = 300.0
NODE_RELEASE_DELAY = 60.0


@dataclass(frozen=True)
class ProviderRequest:
    """A request to run a job on a total number of nodes."""

    job: str
    nodes: int
    current_nodes: tuple[str, ...]
    spec: JobSubmitted
    threads: int = 0  # Intra-op threads per worker, which must be equal on all nodes. 0 if unknown.


def measure(view: View) -> None:
    """Record the speed of a steady job that has a goal."""
    status = view.status
    if not status.spec or not status.spec.autoscale or not _is_steady(view):
        return
    progress = status.restart.reported
    if status.mode == "ring":
        view.ring_speed.measure(view.computing, status.slots, view.now)
    elif progress.step is not None and progress.step_seconds is not None:
        view.throughput.measure(len(status.members), progress.step, _step_work(view), view.now)


def _is_steady(view: View) -> bool:
    """Return whether no worker is joining or leaving, so that step times are comparable."""
    status = view.status
    if not status.has_running_world or view.now - status.world_changed_at < SETTLE_SECONDS:
        return False
    if status.mode == "restart":
        return _step_work(view) > 0 and all(worker.state == "active" for worker in status.members)
    return all(
        worker.has_current_state and worker.state != "leaving"
        if name in status.ranks
        else worker.state in ABSENT_STATES
        for name, worker in status.workers.items()
    )


def _step_work(view: View) -> float:
    """Return the work of a step in the current attempt, or 0 before its first step."""
    step, world = view.first_step, view.status.world
    if step and world and step.generation == world.generation:
        return step.step_work or 0.0
    return 0.0


@rule(AlertType.SCALING_UNAVAILABLE, AlertType.SCALING_RECOMMENDED, heartbeats=SETTLE_SECONDS)
def _better_size(view: View) -> Findings | None:
    status = view.status
    spec = status.spec
    if not spec or not (goal := parse_goal(spec.autoscale)):
        return []
    if view.lacks_state:
        # A script that runs no collectives may be in a long setup, and create its `State` later.
        if not status.restart.reported.collective_rate:
            return []
        reason = (
            "--autoscale has no effect, because the script has not started a loop of reknit.State"
        )
        hint = (
            "if the script has finished its setup, add reknit.State, so that a resize loses no "
            "steps"
        )
        return [Finding(AlertType.SCALING_UNAVAILABLE, view.job, reason, hint, hold=60.0)]
    if not _is_steady(view) or view.broker_time - view.manually_scaled_at < MANUAL_OVERRIDE_SECONDS:
        return None

    current = len(status.members)
    if status.mode == "ring":  # A member without micro-batches does not add to the speed.
        current = sum(heartbeat.slots > 0 for heartbeat in status.member_heartbeats)
    capacities = _capacities(view, spec)
    choice = _choose(view, spec, goal, current, capacities)
    if not choice:
        return []
    workers, reason = choice
    hint = f"reknit scale {workers}"
    if goal.act:
        hint = f"scaling the job to {workers} automatically"
    elif (missing := _nodes_for(workers, capacities, spec) - len(capacities)) > 0:
        hint += f", with {format_count(missing, 'more node')}"
    return [
        Finding(
            AlertType.SCALING_RECOMMENDED,
            f"{workers}-workers",
            reason,
            hint,
            hold=SCALE_UP_HOLD if workers > current else SCALE_DOWN_HOLD,
            remedy="scale",
            target=str(workers),
        )
    ]


def _choose(
    view: View, spec: JobSubmitted, goal: Goal, current: int, capacities: list[int]
) -> Choice | None:
    minimum = max(goal.min_workers, spec.min_nodes)
    maximum = sum(capacities)
    if view.instance_id:  # The provider can add nodes.
        maximum += max(spec.max_nodes - len(capacities), 0) * max(capacities, default=1)
    maximum = min(maximum, goal.max_workers or maximum)
    if spec.mode == "ring":
        return choose(goal, view.ring_speed, current, minimum, maximum)

    step_times = view.throughput.step_times(_step_work(view))
    usable = _usable_sizes(view, spec)
    allowed = [size for size in usable if minimum <= size <= maximum]
    if not allowed or current not in step_times:
        return None
    # A rank's time in collectives includes its wait for slower ranks. The smallest such time, that
    # of the slowest rank, is therefore the best estimate of the cost of communication.
    reports = [rank.waits for rank in view.heartbeats if rank.waits]
    waiting = [fmean(window.waiting for window in waits.windows) for waits in reports]
    model = AmdahlModel(step_times, usable, min(waiting, default=0.0))
    return choose(goal, model, current, allowed[0], allowed[-1])


def _usable_sizes(view: View, spec: JobSubmitted) -> list[int]:
    """Return the usable world sizes of whole nodes, ignoring limits that end with the epoch."""
    limits = sizes.without_temporary(
        sizes.in_effect(view.status.restart.size_limits, view.broker_time)
    )
    permitted = (nodes * spec.nproc_per_node for nodes in spec.permitted_node_counts)
    return [size for size in permitted if sizes.is_usable(limits, size)]


def _capacities(view: View, spec: JobSubmitted) -> list[int]:
    """Return how many workers each node can run, in the order in which the nodes have joined."""
    nodes = view.status.nodes_up
    if spec.mode == "restart":  # A script may depend on its number of ranks per node.
        return [spec.nproc_per_node] * len(nodes)
    running = Counter(worker.node for worker in view.status.members)
    largest = max((heartbeat.rss for heartbeat in view.status.member_heartbeats), default=0)
    capacities = []
    for node in sorted(nodes, key=lambda node: (node.join_seq, node.node)):
        free = max(node.capacity - running[node.node], 0)
        if largest and node.heartbeat and node.heartbeat.memory_free:
            free = min(free, int(node.heartbeat.memory_free / (MEMORY_HEADROOM * largest)))
        capacities.append(running[node.node] + free)
    return capacities


def _nodes_for(workers: int, capacities: list[int], spec: JobSubmitted) -> int:
    """Fill the existing nodes first, and assume that new ones match the largest of them."""
    nodes = 0
    while workers > 0 and nodes < len(capacities):
        workers -= capacities[nodes]
        nodes += 1
    if workers > 0:
        nodes += math.ceil(workers / max([1, *capacities]))
    return max(nodes, spec.min_nodes)


def nodes_due(view: View) -> tuple[Publication, ...]:
    """Return the event that requests nodes, if the wanted workers need a different number."""
    status = view.status
    spec = status.spec
    if not spec or not view.instance_id or not view.wanted_workers:
        return ()
    # While the nodes shut down, an additional node would start a new run.
    is_finishing = status.world and status.world.status == "finished"
    goal = parse_goal(spec.autoscale)
    if status.finished or status.stop_reason or is_finishing or not goal or not goal.act:
        return ()

    workers = view.wanted_workers
    is_steady = _is_steady(view)
    if spec.mode == "restart" and is_steady:
        # A node is released only after the job has trained without it. If the job cannot restart
        # at the wanted size, new nodes would stay idle.
        running = len(status.members)
        workers = max(workers, running) if workers in _usable_sizes(view, spec) else running
    capacities = _capacities(view, spec)
    current = len(capacities)
    desired = previous = view.requested_nodes or current
    # The previous request remains while the capacity of a node or the number of ranks is unknown.
    if capacities and (spec.mode == "ring" or is_steady):
        desired = min(_nodes_for(workers, capacities, spec), spec.max_nodes)

    age = view.broker_time - view.nodes_requested_at
    if desired == previous and (desired == current or age <= NODE_REQUEST_RETRY):
        return ()
    # A node that has just joined may have no workers yet, and must not be released for that reason.
    if desired < current and (age < NODE_RELEASE_DELAY or not is_steady):
        return ()
    reason = (
        f"{format_count(desired, 'node')} needed for {format_count(workers, 'worker')}; the job "
        f"has {current}"
    )
    event = NodesRequested(status.run, desired, reason, decided_by=view.instance_id)
    seq = view.node_request_seq
    return (Publication(event, f"nodes/{view.job}/{seq}/{desired}/{view.instance_id}", seq),)


def provider_request(view: View, spec: JobSubmitted, nodes: int) -> ProviderRequest:
    """Return the action for a `NodesRequested` event."""
    terms = view.status.terms
    threads = terms.numerics.get("threads", "") if terms else ""
    current = tuple(sorted(node.node for node in view.status.nodes_up))
    return ProviderRequest(
        view.job, nodes, current, spec, int(threads) if threads.isdecimal() else 0
    )
