"""Requests the nodes for an autoscaled job from the provider.

`nodes_due` publishes the desired number of nodes. When that event is read back from the log,
`provider_requests` calls the provider in the monitor that has published it.
"""

from __future__ import annotations

from reknit._utils.formatting import format_count
from reknit.bus.reducer_types import Publication
from reknit.config.scaling_goal import Goal
from reknit.events import NodesRequested

from .autoscaler import goal_of, is_steady
from .capacity import bounds_of, node_capacities, nodes_for, usable_sizes
from .providers.provider import ProviderRequest
from .state import View

# Seconds after which a request for nodes is repeated if it has not been met.
NODE_REQUEST_RETRY = 300.0
# Seconds after a request for nodes during which no node is released.
NODE_RELEASE_DELAY = 60.0


def _is_node_scaling_active(view: View, goal: Goal) -> bool:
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
    if goal is None or spec is None or not _is_node_scaling_active(view, goal):
        return ()

    current_nodes = len(node_capacities(view))
    previous_request = scaling.request.nodes if scaling.request is not None else current_nodes
    workers = _workers_to_provide(view, now)
    # Without any node, the capacity of a node is unknown, so keep the previous request.
    desired_nodes = previous_request
    if current_nodes and workers is not None:
        desired_nodes = min(nodes_for(workers, bounds_of(view, goal), view), spec.max_nodes)
    if not _is_request_due(
        view, now, desired=desired_nodes, current=current_nodes, previous_request=previous_request
    ):
        return ()

    reason = (
        f"{format_count(desired_nodes, 'node')} needed for "
        f"{format_count(workers or scaling.wanted, 'worker')}; the job has {current_nodes}"
    )
    event = NodesRequested(
        run=view.status.run, nodes=desired_nodes, reason=reason, decided_by=view.instance_id
    )
    message_id = f"nodes/{view.job}/{scaling.request_seq}/{desired_nodes}/{view.instance_id}"
    return (Publication(event, message_id, expect_last=scaling.request_seq),)


def _is_request_due(
    view: View, now: float, *, desired: int, current: int, previous_request: int
) -> bool:
    """Return whether to request `desired` nodes now, for a job that has `current` nodes."""
    request_age = view.broker_time(now) - view.scaling.requested_at
    needs_retry = request_age > NODE_REQUEST_RETRY and desired != current
    if desired == previous_request and not needs_retry:
        return False
    if desired >= current:
        return True
    # A node that has just joined may have no workers yet, and must not be released for that reason.
    return request_age >= NODE_RELEASE_DELAY and is_steady(view, now)


def _workers_to_provide(view: View, now: float) -> int | None:
    """Return the number of workers that need nodes, or None to keep the previous request.

    Ring mode follows the wanted size directly. Restart mode releases a node only after the job has
    trained without it: while 8 ranks run and 4 are wanted, the result remains 8.
    """
    wanted = view.scaling.wanted
    if view.status.mode == "ring":
        return wanted
    if not is_steady(view, now):
        return None  # The number of running ranks may still change.
    running = len(view.status.members)
    if wanted not in usable_sizes(view, now):
        return running  # The job cannot restart at the wanted size, so new nodes would stay idle.
    return max(wanted, running)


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
