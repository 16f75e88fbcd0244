"""The agent's part in a planned resize of restart mode.

See ``services/membership/restart/resize_plan.py``.

A *standby* is a process that imports the script's packages in advance, so that a restart is fast.
A package may read `RANK` or `WORLD_SIZE` during its import, which makes the standby valid only for
those values. If a user then drains one of three nodes, the remaining nodes need new standbys.

In such a job, the agent holds back a drain (`DrainRequested`) or a new worker count (`TargetsSet`),
and training continues until all nodes have their new standbys. Signals and failures are never
delayed, nor are drains that an alert has caused or that replace a worker. The sequence is:

1. The agent holds the event in `Resize.held_events`, and publishes `NodeResizing`.
2. `ResizePlanned` arrives with the future layout, and the standbys start (stage `importing`).
3. The standbys become ready, or `PREPARE_TIMEOUT` expires (stage `imported`).
4. The agent publishes `NodePrepared` (stage `reported`).
5. `ResizePlanned` arrives with `ready` set, and the agent handles the held events.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from reknit.events import (
    DrainRequested,
    Event,
    NodePrepared,
    NodeResizing,
    ResizePlanned,
    TargetsSet,
    WorldChanged,
)

from . import ranks
from .actions import Post, PrepareStandbys, PrintMessage
from .inputs import EventReceived, StandbysChecked
from .state import AgentDecision, AgentState, Resize

# Seconds after which a node reports itself as prepared, although its standbys are still importing.
PREPARE_TIMEOUT = 300.0
# Seconds after which the held events are handled even if no plan has become ready.
_HOLD_TIMEOUT = PREPARE_TIMEOUT + 30.0

# Handles an event without postponing it.
Handler = Callable[[AgentState, EventReceived], AgentDecision]


def on_event(state: AgentState, received: EventReceived, handle: Handler) -> AgentDecision:
    """Handle an event of the job, or postpone it if it would resize this node."""
    match event := received.event:
        case ResizePlanned(run=state.run):
            return _on_planned(state, event, received.now, handle)
        case WorldChanged(status="running") if state.resize.plan is not None:
            # A new attempt has started, so the plan is obsolete. Empty arguments select standbys
            # for the current layout.
            cleared = replace(state, resize=replace(state.resize, plan=None))
            return handle(cleared, received).preceded_by(PrepareStandbys(nodes=(), workers=()))

    needs_preparation = state.restart.depends_on_rank and _is_training(state)
    if needs_preparation and _may_wait(event):
        return _postpone(state, received, handle)
    return handle(state, received)


def _may_wait(event: Event) -> bool:
    if isinstance(event, DrainRequested):
        return not event.alert and not event.replace
    return isinstance(event, TargetsSet)


def _postpone(state: AgentState, received: EventReceived, handle: Handler) -> AgentDecision:
    """Hold an event if it changes the node's workers.

    While any event is held, later drains and worker counts are held too, to preserve their order.
    """
    held = (*state.resize.held_events, received)
    before = _future_workers(state, state.resize.held_events, handle)
    after = _future_workers(state, held, handle)
    changes_workers = before != after
    if not changes_workers and not state.resize.held_events:
        return handle(state, received)

    resize = replace(state.resize, held_events=held)
    if not state.resize.held_events:
        resize = replace(resize, held_until=received.now + _HOLD_TIMEOUT)

    decision = AgentDecision(replace(state, resize=resize))
    if not changes_workers:
        return decision
    resizing = NodeResizing(
        node=state.node,
        run=state.run,
        generation=state.restart.attempt_generation,
        ranks=len(after),
    )
    message = PrintMessage(
        "training continues until the standby processes for the new size are ready"
    )
    return decision.then(
        Post(resizing, f"resizing/{state.node}/{state.restart.attempt_generation}/{received.seq}"),
        message,
    )


def on_standbys_checked(state: AgentState, checked: StandbysChecked) -> AgentDecision:
    """Record whether the standbys depend on their rank, and whether they are ready."""
    state = state.with_restart(depends_on_rank=checked.depends_on_rank)
    if not checked.are_ready:
        return AgentDecision(state)
    return _end_imports(state, checked.now)


def _end_imports(state: AgentState, now: float) -> AgentDecision:
    """Stop waiting for the standbys.

    A joining node kills its idle processes, so that the standbys take their place.
    """
    resize = state.resize
    if resize.plan is None or resize.stage != "importing":
        return AgentDecision(state)
    state = replace(state, resize=replace(resize, stage="imported"))
    if resize.is_joining and state.restart.is_job_running:
        return ranks.replace_idle_processes(state, now)
    return AgentDecision(state)


def reconcile(state: AgentState, now: float, handle: Handler) -> AgentDecision:
    """Handle the postponed events that can no longer wait, or report that the node is prepared."""
    resize = state.resize
    may_hold = _is_training(state) and now < resize.held_until
    if resize.held_events and not may_hold:
        return _handle_held_events(state, now, handle)

    plan = resize.plan
    if plan is None:
        return AgentDecision(state)
    if resize.stage == "importing" and now >= resize.deadline:
        return _end_imports(state, now)
    # A joining node is prepared only once `NodeReady` has announced its new idle processes.
    has_processes = state.in_attempt or ranks.has_announced(state)
    if resize.stage != "imported" or not has_processes:
        return AgentDecision(state)

    prepared = NodePrepared(
        node=state.node, run=state.run, generation=plan.generation, layout=plan.layout
    )
    decision = AgentDecision(replace(state, resize=replace(resize, stage="reported")))
    # Each plan has a new deadline, so the broker does not drop a later report as a duplicate.
    return decision.then(
        Post(prepared, f"prepared/{state.node}/{state.joined_seq}/{resize.deadline}")
    )


def _on_planned(
    state: AgentState, plan: ResizePlanned, now: float, handle: Handler
) -> AgentDecision:
    """Prepare standbys for a new plan, or handle the held events if the plan is ready."""
    if plan.ready:
        if plan.generation != state.restart.attempt_generation:
            return AgentDecision(state)
        return _handle_held_events(state, now, handle)

    node_by_rank = tuple(node for node, count in plan.layout for _ in range(count))
    resize = Resize(
        held_events=state.resize.held_events,
        held_until=state.resize.held_until,
        deadline=now + PREPARE_TIMEOUT,
        is_joining=not state.in_attempt,
    )
    workers: tuple[str, ...] = ()
    if state.node in node_by_rank:
        resize = replace(resize, plan=plan)
        workers = _future_workers(state, resize.held_events, handle)
    return AgentDecision(replace(state, resize=resize), (PrepareStandbys(node_by_rank, workers),))


def _is_training(state: AgentState) -> bool:
    return state.are_ranks_running and state.phase == "running"


def _future_workers(
    state: AgentState, events: tuple[EventReceived, ...], handle: Handler
) -> tuple[str, ...]:
    """Return the workers that the node would have after some events.

    This is a dry run: `handle` is pure, and its actions are discarded.
    """
    for received in events:
        state = handle(state, received).state
    if state.is_exiting:
        return ()
    return tuple(record.worker for record in state.wanted_records)


def _handle_held_events(state: AgentState, now: float, handle: Handler) -> AgentDecision:
    decision = AgentDecision(replace(state, resize=replace(state.resize, held_events=())))
    for received in state.resize.held_events:
        decision = decision.chain(handle, replace(received, now=now))
    return decision
