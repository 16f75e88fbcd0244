"""The agent's part in a planned resize of restart mode.

See ``services/membership/restart/resize_plan.py``.

If the script's packages may read the rank, the agent postpones a drain or a new target until all
nodes have standbys for their future ranks. It postpones nothing after a signal, a failure or an
alert.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from reknit.events import (
    DrainRequested,
    NodePrepared,
    NodeResizing,
    ResizePlanned,
    TargetsSet,
    WorldChanged,
)

from . import ranks
from .state import (
    Decision,
    EventReceived,
    Post,
    PrepareStandbys,
    Report,
    Resize,
    StandbysChecked,
    State,
)

PREPARE_TIMEOUT = 300.0
"""Seconds after which a node reports itself as prepared, although its standbys are still
importing.
"""
_HOLD_TIMEOUT = PREPARE_TIMEOUT + 30.0

Handler = Callable[[State, EventReceived], Decision]
"""Handles an event without postponing it."""


def on_event(state: State, received: EventReceived, handle: Handler) -> Decision:
    """Handle an event of the job, or postpone it if it would resize this node."""
    event = received.event
    if isinstance(event, ResizePlanned) and event.run == state.run:
        return _on_planned(state, event, received.now, handle)
    if (
        isinstance(event, WorldChanged)
        and event.status == "running"
        and state.resize.plan is not None
    ):
        cleared = replace(state, resize=replace(state.resize, plan=None))
        return handle(cleared, received).onto((PrepareStandbys((), ()),))
    may_wait = isinstance(event, TargetsSet) or (
        isinstance(event, DrainRequested) and not event.alert and not event.replace
    )
    if not may_wait or not state.depends_on_rank or not _is_training(state):
        return handle(state, received)
    held = (*state.resize.held, received)
    before = _future_workers(state, state.resize.held, handle)
    after = _future_workers(state, held, handle)
    if before == after and not state.resize.held:
        return handle(state, received)
    until = state.resize.held_until if state.resize.held else received.now + _HOLD_TIMEOUT
    decision = Decision(replace(state, resize=replace(state.resize, held=held, held_until=until)))
    if before == after:
        return decision
    resizing = NodeResizing(
        node=state.node, run=state.run, generation=state.attempt, ranks=len(after)
    )
    message = Report("training continues until the standby processes for the new size are ready")
    return decision.then(
        Post(resizing, f"resizing/{state.node}/{state.attempt}/{received.seq}"), message
    )


def on_standbys_checked(state: State, checked: StandbysChecked) -> Decision:
    """Note the state of the standbys."""
    state = replace(state, depends_on_rank=checked.depends_on_rank)
    return _end_imports(state, checked.now) if checked.are_ready else Decision(state)


def _end_imports(state: State, now: float) -> Decision:
    """Stop waiting for the standbys. A joining node makes them its idle processes."""
    resize = state.resize
    if resize.plan is None or resize.stage != "importing":
        return Decision(state)
    state = replace(state, resize=replace(resize, stage="imported"))
    return (
        ranks.replace_idle_processes(state, now)
        if resize.is_joining and state.others_run
        else Decision(state)
    )


def reconcile(state: State, now: float, handle: Handler) -> Decision:
    """Report that the node is prepared, and handle the postponed events if they can no longer wait."""
    resize = state.resize
    if resize.held and (not _is_training(state) or now >= resize.held_until):
        return _release(state, now, handle)
    if resize.plan is not None and resize.stage == "importing" and now >= resize.deadline:
        return _end_imports(state, now)
    if (
        resize.plan is None
        or resize.stage != "imported"
        or not (state.attempt or ranks.has_announced(state))
    ):
        return Decision(state)
    plan = resize.plan
    prepared = NodePrepared(
        node=state.node, run=state.run, generation=plan.generation, layout=plan.layout
    )
    decision = Decision(replace(state, resize=replace(resize, stage="reported")))
    return decision.then(Post(prepared, f"prepared/{state.node}/{state.joined}/{resize.deadline}"))


def _on_planned(state: State, plan: ResizePlanned, now: float, handle: Handler) -> Decision:
    if plan.ready:
        return _release(state, now, handle) if plan.generation == state.attempt else Decision(state)
    nodes = tuple(node for node, count in plan.layout for _ in range(count))
    takes_part = state.node in nodes
    resize = Resize(
        state.resize.held,
        state.resize.held_until,
        plan if takes_part else None,
        deadline=now + PREPARE_TIMEOUT,
        is_joining=not state.attempt,
    )
    workers = _future_workers(state, resize.held, handle) if takes_part else ()
    return Decision(replace(state, resize=resize), (PrepareStandbys(nodes, workers),))


def _is_training(state: State) -> bool:
    return bool(state.attempt) and not state.stopping and state.mode == "running"


def _future_workers(
    state: State, events: tuple[EventReceived, ...], handle: Handler
) -> tuple[str, ...]:
    """Return the workers that the node would have after some events."""
    for received in events:
        state = handle(state, received).state
    return tuple(
        record.worker
        for record in state.records
        if record.wanted and state.mode in ("starting", "running")
    )


def _release(state: State, now: float, handle: Handler) -> Decision:
    decision = Decision(replace(state, resize=replace(state.resize, held=())))
    for received in state.resize.held:
        decision = handle(decision.state, replace(received, now=now)).onto(decision.do)
    return decision
