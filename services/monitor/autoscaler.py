"""Recommends a number of workers for a job, and requests their nodes from the provider."""

from __future__ import annotations

import dataclasses
import math
import statistics
from collections.abc import Iterable

from reknit._utils.formatting import format_count
from reknit.bus.service_runner.reducer_types import Publication
from reknit.config.scaling_goal import Goal, parse
from reknit.events import NodesRequested, Workload
from reknit.job.run import sizes
from reknit.job.status.alerts import AlertType
from reknit.job.status.status import GONE

from .alerting import Finding
from .providers.provider import ProviderRequest
from .rules.rule import Rule
from .scaling_policy import MANUAL_OVERRIDE_SECONDS, Bounds, Choice, ScalingState, choose
from .state import View
from .throughput import ThroughputModel

# Seconds after a membership change during which step times are not measured.
SETTLE_SECONDS = 20.0
# Seconds for which more workers must be better before scaling up is recommended.
SCALE_UP_DELAY = 30.0
# Seconds for which fewer workers must be better before scaling down is recommended.
SCALE_DOWN_DELAY = 300.0
# Seconds after which a request for nodes is repeated if it has not been met.
NODE_REQUEST_RETRY = 300.0
# Seconds after a request for nodes during which no node is released.
NODE_RELEASE_DELAY = 60.0
# Seconds for which ranks may run collectives without `reknit.State` before an alert.
NO_STATE_DELAY = 60.0
# Memory needed for a new worker, as a multiple of the largest worker's memory.
MEMORY_HEADROOM = 1.25


def is_steady(view: View, now: float) -> bool:
    """Return whether no worker has joined or left recently, so that step times are comparable."""
    status = view.status
    if not status.has_running_world or now - status.world_changed_at < SETTLE_SECONDS:
        return False
    members = status.members
    if status.mode == "restart":
        return _workload(view) is not None and all(worker.state == "active" for worker in members)
    if any(worker.state == "leaving" or not worker.has_current_state for worker in members):
        return False
    member_names = {worker.worker for worker in members}
    non_members = (worker for name, worker in status.workers.items() if name not in member_names)
    return all(worker.state in (*GONE, "refused") for worker in non_members)


def _workload(view: View) -> Workload | None:
    world = view.status.world
    if world is None:
        return None
    return view.scaling.throughput.workload(world.generation)


def measure(view: View, now: float) -> ScalingState:
    """Return the autoscaler's state with the current speed of a steady job."""
    status = view.status
    if status.mode == "ring":
        return view.scaling.with_heartbeats(view.recent_heartbeats(now), status.slots, now)
    workload = _workload(view)
    if workload is None or status.reported.step is None or status.reported.step_seconds is None:
        return view.scaling
    throughput = view.scaling.throughput.observed(
        len(status.members), status.reported.step, workload.step_work, now
    )
    return dataclasses.replace(view.scaling, throughput=throughput)


def _usable_sizes(view: View, now: float) -> list[int]:
    """Return the usable world sizes of whole nodes, ignoring limits that end with the epoch."""
    spec = view.status.spec
    assert spec is not None
    limits = sizes.without_temporary(
        sizes.in_effect(view.status.size_limits, view.broker_time(now))
    )
    permitted = (nodes * spec.nproc_per_node for nodes in spec.permitted_node_counts)
    return [size for size in permitted if sizes.is_usable(limits, size)]


def _choose(view: View, goal: Goal, bounds: Bounds, now: float) -> Choice | None:
    """Choose a worker count with the speed model of the job's mode, or return None to keep it."""
    status = view.status
    if status.mode == "ring":
        return choose(
            goal,
            view.scaling.speed,
            bounds,
            max(status.steps - status.committed, 0),
            view.broker_time(now),
        )
    workload = _workload(view)
    assert workload is not None
    throughput = view.scaling.throughput
    step_times = throughput.step_times(workload.step_work)
    usable = _usable_sizes(view, now)
    allowed = [size for size in usable if bounds.minimum <= size <= bounds.maximum]
    if not allowed or bounds.current not in step_times:
        return None
    # The slowest rank waits only for communication.
    waiting = []
    for heartbeat in view.recent_heartbeats(now):
        if heartbeat.waits is None:
            continue
        waiting.append(statistics.fmean(window.waiting for window in heartbeat.waits.windows))
    model = ThroughputModel(step_times, usable, min(waiting, default=0.0))
    bounds = dataclasses.replace(bounds, minimum=allowed[0], maximum=allowed[-1])
    return choose(goal, model, bounds, throughput.remaining_steps() or 0, view.broker_time(now))


def scale(view: View, now: float) -> Iterable[Finding] | None:
    """Recommend a number of workers that would better meet the job's `--autoscale` goal.

    As for any rule, an empty result clears the alerts. None leaves them unchanged, which applies
    while the job is not steady and after a user has scaled it.
    """
    goal = goal_of(view)
    status = view.status
    if goal is None:
        return ()
    if view.lacks_state:
        # A setup may take any time, but does not keep running collectives.
        if not status.reported.collective_rate:
            return ()
        reason = (
            "--autoscale has no effect, because the script has not started a loop of reknit.State"
        )
        hint = (
            "if the script has finished its setup, add reknit.State, so that a resize loses no "
            "steps"
        )
        return (
            Finding(AlertType.SCALING_UNAVAILABLE, view.job, reason, hint, hold=NO_STATE_DELAY),
        )

    since_manual_scaling = view.broker_time(now) - view.scaling.manually_scaled_at
    if not is_steady(view, now) or since_manual_scaling < MANUAL_OVERRIDE_SECONDS:
        return None
    bounds = bounds_of(view, goal)
    choice = _choose(view, goal, bounds, now)
    if choice is None:
        return ()

    if goal.act:
        suggestion = f"scaling the job to {choice.workers} automatically"
    else:
        suggestion = f"reknit scale {choice.workers}"
        additional = nodes_for(choice.workers, bounds, view) - len(node_capacities(view))
        if additional > 0:
            suggestion += f", with {format_count(additional, 'more node')}"
    delay = SCALE_UP_DELAY if choice.workers > bounds.current else SCALE_DOWN_DELAY
    finding = Finding(
        AlertType.SCALING_RECOMMENDED,
        f"{choice.workers}-workers",
        choice.reason,
        suggestion,
        hold=delay,
        remedy="scale",
        target=str(choice.workers),
    )
    return (finding,)


def goal_of(view: View) -> Goal | None:
    """Return the job's autoscaling goal, or None if it has no goal."""
    spec = view.status.spec
    if spec is None or not spec.autoscale:
        return None
    return parse(spec.autoscale)


def bounds_of(view: View, goal: Goal) -> Bounds:
    """Return the range of worker counts, including the nodes that the provider can add."""
    spec = view.status.spec
    capacities = node_capacities(view)
    minimum = max(goal.min_workers, view.min_nodes)
    per_node = max(capacities.values(), default=1)
    maximum = sum(capacities.values())
    if view.has_provider and spec is not None:
        maximum += max(spec.max_nodes - len(capacities), 0) * per_node
    if goal.max_workers:
        maximum = min(maximum, goal.max_workers)

    active = sum(
        worker.heartbeat is not None and worker.heartbeat.slots > 0
        for worker in view.status.members
    )
    if view.status.mode == "restart":
        active = len(view.status.members)
    return Bounds(active, minimum, maximum, per_node)


def node_capacities(view: View) -> dict[str, int]:
    """Return how many workers each node can run, given its processors and its free memory."""
    spec = view.status.spec
    # A script may depend on its number of ranks per node.
    if spec is not None and spec.mode == "restart":
        return {name: spec.nproc_per_node for name, node in view.status.nodes.items() if node.up}
    capacities = {}
    heartbeats = [worker.heartbeat for worker in view.status.members if worker.heartbeat]
    largest = max((heartbeat.rss for heartbeat in heartbeats), default=0)
    for name, node in view.status.nodes.items():
        if not node.up:
            continue
        running = sum(worker.node == name for worker in view.status.members)
        additional = max(node.capacity - running, 0)
        if largest and node.heartbeat is not None and node.heartbeat.memory_free:
            memory_limit = int(node.heartbeat.memory_free / (MEMORY_HEADROOM * largest))
            additional = min(additional, memory_limit)
        capacities[name] = running + additional
    return capacities


def nodes_for(workers: int, bounds: Bounds, view: View) -> int:
    """Return the number of nodes that `workers` workers need.

    Existing nodes are filled in the order in which they joined. New nodes are assumed to match the
    largest node.
    """
    capacities = node_capacities(view)
    left = workers
    nodes = 0
    for name in sorted(capacities, key=lambda name: (view.status.nodes[name].join_seq, name)):
        if left > 0:
            left -= capacities[name]
            nodes += 1
    if left > 0:
        nodes += math.ceil(left / max(bounds.per_node, 1))
    return max(nodes, view.min_nodes)


def _scales_nodes(view: View, goal: Goal) -> bool:
    """Return whether the autoscaler currently controls the number of the job's nodes."""
    status = view.status
    # While the nodes shut down, an additional node would start a new run.
    if status.finished is not None or status.stop_reason:
        return False
    if status.world is not None and status.world.status == "finished":
        return False
    return goal.act and view.has_provider and bool(view.scaling.wanted)


def nodes_due(view: View, now: float) -> tuple[Publication, ...]:
    """Return the event that requests nodes, if autoscaling needs a different number of them.

    The event is published with compare-and-set, so only one of several monitors calls the provider.
    """
    goal = goal_of(view)
    scaling = view.scaling
    spec = view.status.spec
    if goal is None or spec is None or not _scales_nodes(view, goal):
        return ()

    node_count = len(node_capacities(view))
    before = scaling.request.nodes if scaling.request is not None else node_count
    # Without any node, the capacity of a node is unknown, so keep the previous request.
    workers = _workers_to_provide(view, now)
    nodes = before
    if node_count and workers is not None:
        nodes = min(nodes_for(workers, bounds_of(view, goal), view), spec.max_nodes)

    request_age = view.broker_time(now) - scaling.requested_at
    is_overdue = request_age > NODE_REQUEST_RETRY and nodes != node_count
    if nodes == before and not is_overdue:
        return ()
    # A node that has just joined may have no workers yet, and must not be released for that reason.
    may_release = request_age >= NODE_RELEASE_DELAY and is_steady(view, now)
    if nodes < node_count and not may_release:
        return ()

    current = f"the job has {node_count}"
    reason = (
        f"{format_count(nodes, 'node')} needed for "
        f"{format_count(workers or scaling.wanted, 'worker')}; {current}"
    )
    event = NodesRequested(
        run=view.status.run, nodes=nodes, reason=reason, decided_by=view.instance_id
    )
    message_id = f"nodes/{view.job}/{scaling.request_seq}/{nodes}/{view.instance_id}"
    return (Publication(event, message_id, expect_last=scaling.request_seq),)


def _workers_to_provide(view: View, now: float) -> int | None:
    """Return the number of workers that need nodes, or None to keep the previous request."""
    wanted = view.scaling.wanted
    if view.status.mode == "ring":
        return wanted
    if not is_steady(view, now):
        return None
    # A node is released only after the job has trained without it.
    running = len(view.status.members)
    if wanted in _usable_sizes(view, now):
        return max(wanted, running)
    return running


def provider_requests(view: View, event: object) -> tuple[ProviderRequest, ...]:
    """Return the request to the provider if this monitor published `event` to request nodes."""
    spec = view.status.spec
    if not isinstance(event, NodesRequested) or event.decided_by != view.instance_id:
        return ()
    if spec is None:
        return ()

    threads = view.status.terms.numerics.get("threads", "") if view.status.terms else ""
    thread_count = int(threads) if threads.isdecimal() else 0
    current_nodes = tuple(sorted(node_capacities(view)))
    return (ProviderRequest(view.job, event.nodes, current_nodes, spec, thread_count),)


RULES = (
    Rule(
        (AlertType.SCALING_UNAVAILABLE, AlertType.SCALING_RECOMMENDED),
        scale,
        clears_at_end=True,
        heartbeat_seconds=SETTLE_SECONDS,
    ),
)
