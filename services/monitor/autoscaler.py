"""Recommends a number of workers for a job, and requests the nodes that they need from the provider."""

from __future__ import annotations

import dataclasses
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

SETTLE_SECONDS = 20.0  # Seconds after a membership change during which step times are not measured.
# Seconds for which more workers must be better before scaling up is recommended.
SCALE_UP_DELAY = 30.0
# Seconds for which fewer workers must be better before scaling down is recommended.
SCALE_DOWN_DELAY = 300.0
# Seconds after which a request for nodes is repeated if it has not been met.
NODE_REQUEST_RETRY = 300.0
NODE_RELEASE_DELAY = 60.0  # Seconds after a request for nodes during which no node is released.
# Seconds for which ranks may run collectives without `reknit.State` before an alert.
NO_STATE_DELAY = 60.0
# Memory needed for a new worker, as a multiple of the largest worker's memory.
MEMORY_HEADROOM = 1.25


def is_steady(view: View, now: float) -> bool:
    """Return whether no worker has joined or left recently, so that measured step times are comparable."""
    status = view.status
    if (
        status.world is None
        or status.world.status != "running"
        or now - status.changed < SETTLE_SECONDS
    ):
        return False
    members = status.members
    if status.mode == "restart":
        return _workload(view) is not None and all(w.state == "active" for w in members)
    if any(w.state == "leaving" or not w.current for w in members):
        return False
    inside = {w.worker for w in members}
    return all(
        name in inside or w.state in GONE or w.state == "refused"
        for name, w in status.workers.items()
    )


def _workload(view: View) -> Workload | None:
    world = view.status.world
    return None if world is None else view.scalings.throughput.workload(world.generation)


def measure(view: View, now: float) -> ScalingState:
    """Return the autoscaler's state with the current speed of a steady job."""
    status = view.status
    if status.mode == "ring":
        return view.scalings.measured(view.recent_heartbeats(now), status.slots, now)
    workload = _workload(view)
    if workload is None or status.reported.step is None or status.reported.step_seconds is None:
        return view.scalings
    throughput = view.scalings.throughput.observed(
        len(status.members), status.reported.step, workload.step_work, now
    )
    return dataclasses.replace(view.scalings, throughput=throughput)


def _usable_sizes(view: View, now: float) -> list[int]:
    """Return the world sizes of whole nodes at which a job in restart mode can run, at least after the epoch."""
    spec = view.status.spec
    assert spec is not None
    limits = sizes.without_temporary(sizes.in_effect(view.status.size_limits, now + view.ahead))
    permitted = (nodes * spec.nproc_per_node for nodes in spec.permitted_node_counts)
    return [size for size in permitted if sizes.is_usable(limits, size)]


def _choose(view: View, goal: Goal, bounds: Bounds, now: float) -> Choice | None:
    status = view.status
    if status.mode == "ring":
        return choose(
            goal,
            view.scalings.speed,
            bounds,
            max(status.steps - status.committed, 0),
            now + view.ahead,
        )
    workload = _workload(view)
    assert workload is not None
    throughput = view.scalings.throughput
    step_times = throughput.step_times(workload.step_work)
    usable = _usable_sizes(view, now)
    allowed = [size for size in usable if bounds.least <= size <= bounds.most]
    if not allowed or bounds.now not in step_times:
        return None
    # The slowest rank waits only for communication.
    waits = (
        heartbeat.waits for heartbeat in view.recent_heartbeats(now) if heartbeat.waits is not None
    )
    waiting = min(
        (statistics.fmean(window.waiting for window in one.windows) for one in waits), default=0.0
    )
    model = ThroughputModel(step_times, usable, waiting)
    bounds = dataclasses.replace(bounds, least=allowed[0], most=allowed[-1])
    return choose(goal, model, bounds, throughput.remaining_steps() or 0, now + view.ahead)


def scale(view: View, now: float) -> Iterable[Finding] | None:
    """Recommend a different number of workers if that would better meet the job's `--autoscale` goal."""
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
    if (
        not is_steady(view, now)
        or now + view.ahead - view.scalings.manually_scaled_at < MANUAL_OVERRIDE_SECONDS
    ):
        return None
    bounds = bounds_of(view, goal)
    choice = _choose(view, goal, bounds, now)
    if choice is None:
        return ()
    nodes = nodes_for(choice.workers, bounds, view)
    up = choice.workers > bounds.now
    suggestion = (
        f"scaling the job to {choice.workers} automatically"
        if goal.act
        else f"reknit scale {choice.workers}"
    )
    more = nodes - len(node_capacities(view))
    if more > 0 and not goal.act:
        suggestion += f", with {format_count(more, 'more node')}"
    finding = Finding(
        AlertType.SCALING_RECOMMENDED,
        f"{choice.workers}-workers",
        choice.reason,
        suggestion,
        hold=SCALE_UP_DELAY if up else SCALE_DOWN_DELAY,
        remedy="scale",
        target=str(choice.workers),
    )
    return (finding,)


def goal_of(view: View) -> Goal | None:
    """Return the job's autoscaling goal, or None if it has no goal."""
    spec = view.status.spec
    return parse(spec.autoscale) if spec is not None and spec.autoscale else None


def bounds_of(view: View, goal: Goal) -> Bounds:
    """Return the possible range of worker counts, including the capacity of nodes that the provider can add."""
    spec = view.status.spec
    capacities = node_capacities(view)
    least = max(goal.least, spec.min_nodes if spec else 1)
    per_node = max(capacities.values(), default=1)
    most = sum(capacities.values())
    if view.has_provider and spec is not None:
        most += max(spec.max_nodes - len(capacities), 0) * per_node
    active = sum(w.heartbeat is not None and w.heartbeat.slots > 0 for w in view.status.members)
    if view.status.mode == "restart":
        active = len(view.status.members)
    return Bounds(active, least, min(most, goal.most or most), per_node)


def node_capacities(view: View) -> dict[str, int]:
    """Return how many workers each node can run, limited by its CPUs or accelerators and by its free memory."""
    spec = view.status.spec
    # A script may depend on its number of ranks per node.
    if spec is not None and spec.mode == "restart":
        return {name: spec.nproc_per_node for name, node in view.status.nodes.items() if node.up}
    found = {}
    largest = max(
        (w.heartbeat.rss for w in view.status.members if w.heartbeat is not None), default=0
    )
    for name, node in view.status.nodes.items():
        if not node.up:
            continue
        inside = sum(w.node == name for w in view.status.members)
        more = max(node.capacity - inside, 0)
        if largest and node.heartbeat is not None and node.heartbeat.memory_free:
            more = min(more, int(node.heartbeat.memory_free / (MEMORY_HEADROOM * largest)))
        found[name] = inside + more
    return found


def nodes_for(workers: int, bounds: Bounds, view: View) -> int:
    """Return the number of nodes that `workers` workers need.

    Existing nodes are filled in the order in which they joined. New nodes are assumed to match the
    largest node.
    """
    capacities = node_capacities(view)
    left = workers
    nodes = 0
    for name in sorted(capacities, key=lambda name: (view.status.nodes[name].arrival, name)):
        if left > 0:
            left = left - capacities[name]
            nodes = nodes + 1
    nodes += -(-max(left, 0) // max(bounds.per_node, 1))
    return max(nodes, view.status.spec.min_nodes if view.status.spec else 1)


def nodes_due(view: View, now: float) -> tuple[Publication, ...]:
    """Return the event that requests nodes from the provider, if automatic scaling needs a different node count.

    The event is published with compare-and-set, so only one of several monitors calls the provider.
    """
    goal = goal_of(view)
    scaling = view.scalings
    spec = view.status.spec
    if goal is None or not goal.act or not view.has_provider or not scaling.wanted or spec is None:
        return ()
    world = view.status.world
    if (
        view.status.finished is not None
        or view.status.stopping
        or (world is not None and world.status == "finished")
    ):
        return ()  # The nodes are shutting down, and a node that started now would begin a new run.
    node_count = len(node_capacities(view))
    before = scaling.asked.nodes if scaling.asked is not None else node_count
    # Without any node, the capacity of a node is unknown, so keep the previous request.
    workers = _workers_to_provide(view, now)
    nodes = before
    if node_count and workers is not None:
        nodes = min(nodes_for(workers, bounds_of(view, goal), view), spec.max_nodes)
    overdue = now + view.ahead - scaling.asked_at > NODE_REQUEST_RETRY and nodes != node_count
    # A node that has just joined may have no workers yet, and must not be released for that reason.
    too_early = now + view.ahead - scaling.asked_at < NODE_RELEASE_DELAY or not is_steady(view, now)
    if (nodes == before and not overdue) or (nodes < node_count and too_early):
        return ()
    current = f"the job has {node_count}"
    reason = (
        f"{format_count(nodes, 'node')} needed for "
        f"{format_count(workers or scaling.wanted, 'worker')}; {current}"
    )
    event = NodesRequested(
        run=view.status.run, nodes=nodes, reason=reason, decided_by=view.instance_id
    )
    return (
        Publication(
            event,
            f"nodes/{view.job}/{scaling.asked_seq}/{nodes}/{view.instance_id}",
            expect_last=scaling.asked_seq,
        ),
    )


def _workers_to_provide(view: View, now: float) -> int | None:
    """Return the number of workers for which the job needs nodes, or None to keep the previous request."""
    wanted = view.scalings.wanted
    if view.status.mode == "ring":
        return wanted
    if not is_steady(view, now):
        return None
    # A node is released only after the job has trained without it.
    running = len(view.status.members)
    return max(wanted, running) if wanted in _usable_sizes(view, now) else running


def provider_requests(view: View, event: object) -> tuple[ProviderRequest, ...]:
    """Return the request to start or stop nodes if `event` is a `NodesRequested` that this monitor published."""
    spec = view.status.spec
    if (
        not isinstance(event, NodesRequested)
        or event.decided_by != view.instance_id
        or spec is None
    ):
        return ()
    threads = view.status.terms.numerics.get("threads", "") if view.status.terms else ""
    number = int(threads) if threads.isdecimal() else 0
    return (
        ProviderRequest(view.job, event.nodes, tuple(sorted(node_capacities(view))), spec, number),
    )


RULES = (
    Rule(
        (AlertType.SCALING_UNAVAILABLE, AlertType.SCALING_RECOMMENDED),
        scale,
        clears_at_end=True,
        heartbeat_seconds=SETTLE_SECONDS,
    ),
)
