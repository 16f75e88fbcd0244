"""Recommends a number of workers for a job, and requests the nodes that they need from the provider."""

from __future__ import annotations

from collections.abc import Iterable

from reknit.config.scaling_goal import Goal, parse
from reknit.events import NodesAsked
from reknit.runtime.formatting import counted
from reknit.service_runner.reducer_types import Publication
from reknit.status.alerts import AlertType
from reknit.status.status import GONE

from .alerting import Finding
from .providers.provider import Wanted
from .rules.rule import Rule
from .scaling_policy import MANUAL_OVERRIDE_SECONDS, Bounds, choose
from .state import View

STEADY = 20.0  # seconds after a change of the world in which nothing is measured
UP = 30.0  # seconds for which more workers must be worth it
DOWN = 300.0  # ... and fewer
NODES_AGAIN = 300.0  # seconds after which nodes that have not come are asked for once more
GIVE_BACK = 60.0  # seconds after any question for nodes in which none is given back
A_WORKER = 1.25  # times the memory of the largest worker that another one may take


def is_steady(view: View, now: float) -> bool:
    """True if the ring has been at work for a while with nobody on the way in or out: what is heard can be compared."""
    status = view.status
    if status.world is None or status.world.status != "running" or now - status.changed < STEADY:
        return False
    members = status.members
    if any(w.state == "leaving" or not w.current for w in members):
        return False
    inside = {w.worker for w in members}
    return all(name in inside or w.state in GONE or w.state == "refused" for name, w in status.workers.items())


def scale(view: View, now: float) -> Iterable[Finding] | None:
    """Another number of workers would reach the job's goal, or reach it better."""
    goal, status = goal_of(view), view.status
    if goal is None:
        return ()
    if not is_steady(view, now) or now + view.ahead - view.scalings.by_hand < MANUAL_OVERRIDE_SECONDS:
        return None
    bounds = bounds_of(view, goal)
    left = max(status.steps - status.committed, 0)
    choice = choose(goal, view.scalings.speed, bounds, left, now + view.ahead)
    if choice is None:
        return ()
    nodes = nodes_for(choice.workers, bounds, view)
    up = choice.workers > bounds.now
    suggestion = f"the job is scaled to {choice.workers}" if goal.act else f"reknit scale {choice.workers}"
    more = nodes - len(rooms(view))
    if more > 0 and not goal.act:
        suggestion += f", with {counted(more, 'more node')}"
    finding = Finding(
        AlertType.SCALING_RECOMMENDED,
        f"{choice.workers}-workers",
        choice.reason,
        suggestion,
        hold=UP if up else DOWN,
        remedy="scale",
        target=str(choice.workers),
    )
    return (finding,)


def goal_of(view: View) -> Goal | None:
    """Return what the number of workers follows; None: nothing, or the job is a group that starts again each time."""
    spec = view.status.spec
    return parse(spec.autoscale) if spec is not None and spec.autoscale and view.status.mode == "ring" else None


def bounds_of(view: View, goal: Goal) -> Bounds:
    """Return how many workers the nodes have room for, with those that a provider can add."""
    spec, there = view.status.spec, rooms(view)
    least = max(goal.least, spec.min_nodes if spec else 1)
    a_node = max(there.values(), default=1)
    most = sum(there.values())
    if view.provides and spec is not None:
        most += max(spec.max_nodes - len(there), 0) * a_node
    active = sum(w.pulse is not None and w.pulse.slots > 0 for w in view.status.members)
    return Bounds(active, least, min(most, goal.most or most), a_node)


def rooms(view: View) -> dict[str, int]:
    """Return how many workers each node has room for, by processors or accelerators, and by memory."""
    found = {}
    largest = max((w.pulse.rss for w in view.status.members if w.pulse is not None), default=0)
    for name, node in view.status.nodes.items():
        if not node.up:
            continue
        inside = sum(w.node == name for w in view.status.members)
        more = max(node.room - inside, 0)
        if largest and node.pulse is not None and node.pulse.memory_free:
            more = min(more, int(node.pulse.memory_free / (A_WORKER * largest)))
        found[name] = inside + more
    return found


def nodes_for(workers: int, bounds: Bounds, view: View) -> int:
    """Return how many nodes so many workers need: those that came first stay, more have as much room as the largest."""
    there = rooms(view)
    left, nodes = workers, 0
    for name in sorted(there, key=lambda name: (view.status.nodes[name].arrival, name)):
        if left > 0:
            left, nodes = left - there[name], nodes + 1
    nodes += -(-max(left, 0) // max(bounds.a_node, 1))
    return max(nodes, view.status.spec.min_nodes if view.status.spec else 1)


def nodes_due(view: View, now: float) -> tuple[Publication, ...]:
    """Ask the provider for as many nodes as the workers need that the job was scaled to; once, whoever asks."""
    goal, scaling, spec = goal_of(view), view.scalings, view.status.spec
    if goal is None or not goal.act or not view.provides or not scaling.wanted or spec is None:
        return ()
    world = view.status.world
    if view.status.finished is not None or view.status.stopping or (world is not None and world.status == "finished"):
        return ()  # its nodes leave, and one that is started now would begin the job anew
    there = len(rooms(view))
    before = scaling.asked.nodes if scaling.asked is not None else there
    # while none is there nobody tells for how many workers one has room
    nodes = min(nodes_for(scaling.wanted, bounds_of(view, goal), view), spec.max_nodes) if there else before
    late = now + view.ahead - scaling.asked_at > NODES_AGAIN and nodes != there
    # a node that has just come may have no workers yet
    fresh = now + view.ahead - scaling.asked_at < GIVE_BACK or not is_steady(view, now)
    if (nodes == before and not late) or (nodes < there and fresh):
        return ()
    have = f"{there} {'is' if there == 1 else 'are'} there"
    reason = f"{counted(scaling.wanted, 'worker')} need {counted(nodes, 'node')}, and {have}"
    event = NodesAsked(run=view.status.run, nodes=nodes, reason=reason, decided_by=view.me)
    return (
        Publication(event, f"nodes/{view.job}/{scaling.asked_seq}/{nodes}/{view.me}", expect_last=scaling.asked_seq),
    )


def asked_of_us(view: View, event: object) -> tuple[Wanted, ...]:
    """Return what this monitor has to ask its provider for, as it was the one that said so on the log."""
    spec = view.status.spec
    if not isinstance(event, NodesAsked) or event.decided_by != view.me or spec is None:
        return ()
    threads = view.status.terms.numerics.get("threads", "") if view.status.terms else ""
    number = int(threads) if threads.isdecimal() else 0
    return (Wanted(view.job, event.nodes, tuple(sorted(rooms(view))), spec, number),)


RULES = (Rule((AlertType.SCALING_RECOMMENDED,), scale, clears_at_end=True, heartbeat_seconds=STEADY),)
