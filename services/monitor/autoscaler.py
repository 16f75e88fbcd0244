"""Recommends the number of workers that best meets a job's `--autoscale` goal.

While the job `is_steady`, `measure` records its speed. `recommend_size` passes a speed model and
the bounds from `capacity` to `scaling_policy`, and reports the choice as an alert. `node_requests`
obtains the nodes for it.

Ring mode can add single workers, and models their speed from heartbeats. Restart mode adds whole
nodes, and models the step time at each world size.
"""

from __future__ import annotations

import dataclasses
import statistics
from collections.abc import Iterable

from reknit._utils.formatting import format_count
from reknit.config.scaling_goal import Goal, parse
from reknit.job.status.alerts import AlertType
from reknit.job.status.cluster import GONE

from .alerting import Finding
from .capacity import bounds_of, node_capacities, nodes_for, usable_sizes
from .rules.rule import CLEAR_ALERTS, KEEP_ALERTS, Rule
from .scaling_policy import MANUAL_OVERRIDE_SECONDS, Bounds, Choice, ScalingState, choose
from .state import View
from .throughput import ThroughputModel

# Seconds after a membership change during which step times are not measured.
SETTLE_SECONDS = 20.0
# Seconds for which more workers must be better before scaling up is recommended.
SCALE_UP_DELAY = 30.0
# Seconds for which fewer workers must be better before scaling down is recommended.
SCALE_DOWN_DELAY = 300.0
# Seconds for which ranks may run collectives without `reknit.State` before an alert.
NO_STATE_DELAY = 60.0


def is_steady(view: View, now: float) -> bool:
    """Return whether no worker has joined or left recently, so that step times are comparable."""
    status = view.status
    if not status.has_running_world or now - status.world_changed_at < SETTLE_SECONDS:
        return False
    if status.mode == "ring":
        return _is_ring_steady(view)
    are_active = all(worker.state == "active" for worker in status.members)
    return are_active and _step_work(view) is not None


def _is_ring_steady(view: View) -> bool:
    """Return whether no worker is leaving, catching up or waiting for admission."""
    status = view.status
    members = status.members
    if any(worker.state == "leaving" or not worker.has_current_state for worker in members):
        return False
    member_names = {worker.worker for worker in members}
    non_members = (worker for name, worker in status.workers.items() if name not in member_names)
    return all(worker.state in (*GONE, "refused") for worker in non_members)


def _step_work(view: View) -> float | None:
    world = view.status.world
    if world is None:
        return None
    return view.scaling.throughput.step_work(world.generation)


def measure(view: View, now: float) -> ScalingState:
    """Return the autoscaler's state with the current speed of a steady job."""
    status = view.status
    if status.mode == "ring":
        return view.scaling.with_heartbeats(view.recent_heartbeats(now), status.slots, now)
    step_work = _step_work(view)
    if step_work is None or status.reported.step is None or status.reported.step_seconds is None:
        return view.scaling
    throughput = view.scaling.throughput.observed(
        len(status.members), status.reported.step, step_work, now
    )
    return dataclasses.replace(view.scaling, throughput=throughput)


def _choose_for_restart(view: View, goal: Goal, bounds: Bounds, now: float) -> Choice | None:
    """Return a better world size for a steady job in restart mode, if one is known."""
    step_work = _step_work(view)
    assert step_work is not None
    step_times = view.scaling.throughput.step_times(step_work)
    usable = usable_sizes(view, now)
    allowed = [size for size in usable if bounds.minimum <= size <= bounds.maximum]
    if not allowed or bounds.current not in step_times:
        return None
    # A rank's time in collectives includes its wait for slower ranks. The smallest such time, that
    # of the slowest rank, is therefore the best estimate of the cost of communication.
    waiting = []
    for heartbeat in view.recent_heartbeats(now):
        if heartbeat.waits is None:
            continue
        waiting.append(statistics.fmean(window.waiting for window in heartbeat.waits.windows))
    model = ThroughputModel(step_times, usable, min(waiting, default=0.0))
    bounds = dataclasses.replace(bounds, minimum=allowed[0], maximum=allowed[-1])
    return choose(goal, model, bounds)


def recommend_size(view: View, now: float) -> Iterable[Finding] | None:
    """Recommend a number of workers that would better meet the job's `--autoscale` goal."""
    goal = goal_of(view)
    if goal is None:
        return CLEAR_ALERTS
    if view.lacks_state:
        return _report_missing_state(view)

    since_manual_scaling = view.broker_time(now) - view.scaling.manually_scaled_at
    if not is_steady(view, now) or since_manual_scaling < MANUAL_OVERRIDE_SECONDS:
        return KEEP_ALERTS
    bounds = bounds_of(view, goal)
    if view.status.mode == "ring":
        choice = choose(goal, view.scaling.speed, bounds)
    else:
        choice = _choose_for_restart(view, goal, bounds, now)
    if choice is None:
        return CLEAR_ALERTS
    return (_recommendation(view, goal, bounds, choice),)


def _report_missing_state(view: View) -> Iterable[Finding]:
    """Report a script that appears to train without `reknit.State`."""
    # A script that runs no collectives may still be in a long setup, and create its `State` later.
    if not view.status.reported.collective_rate:
        return CLEAR_ALERTS
    reason = "--autoscale has no effect, because the script has not started a loop of reknit.State"
    hint = "if the script has finished its setup, add reknit.State, so that a resize loses no steps"
    return (Finding(AlertType.SCALING_UNAVAILABLE, view.job, reason, hint, hold=NO_STATE_DELAY),)


def _recommendation(view: View, goal: Goal, bounds: Bounds, choice: Choice) -> Finding:
    if goal.act:
        suggestion = f"scaling the job to {choice.workers} automatically"
    else:
        suggestion = f"reknit scale {choice.workers}"
        additional = nodes_for(choice.workers, bounds, view) - len(node_capacities(view))
        if additional > 0:
            suggestion += f", with {format_count(additional, 'more node')}"
    delay = SCALE_UP_DELAY if choice.workers > bounds.current else SCALE_DOWN_DELAY
    return Finding(
        AlertType.SCALING_RECOMMENDED,
        f"{choice.workers}-workers",
        choice.reason,
        suggestion,
        hold=delay,
        remedy="scale",
        target=str(choice.workers),
    )


def goal_of(view: View) -> Goal | None:
    """Return the job's autoscaling goal, or None if it has no goal."""
    spec = view.status.spec
    if spec is None or not spec.autoscale:
        return None
    return parse(spec.autoscale)


RULES = (
    Rule(
        (AlertType.SCALING_UNAVAILABLE, AlertType.SCALING_RECOMMENDED),
        recommend_size,
        clears_at_end=True,
        heartbeat_seconds=SETTLE_SECONDS,
    ),
)
