"""The agent's one reducer: `decide(state, input) -> Decision(state, actions)`, no clock, no I/O."""

from __future__ import annotations

import signal
from dataclasses import replace

from reknit.events import (
    AgentJoined,
    DrainAsked,
    Event,
    JobFinished,
    JobScaled,
    JobStopAsked,
    JobSubmitted,
    ModeSelected,
    NodeHeld,
    TargetsSet,
    WorkerFailed,
    WorkerFinished,
    WorkerLeasing,
    WorkerLeaving,
    WorkerRefused,
    WorkerRegistered,
    WorkerStarted,
    WorkerStuck,
    WorkerUnreachable,
    WorldChanged,
)

from . import exits, membership, ranks, shutdown
from .frozen_process import follow
from .state import (
    Action,
    Began,
    Decision,
    Dying,
    Exited,
    Fork,
    Forked,
    ForkFailed,
    Heard,
    Input,
    Place,
    Post,
    Preloaded,
    Say,
    Selected,
    Signalled,
    State,
    Ticked,
)

_AS_ASKED = "as asked"
"""Why a node leaves that got a signal."""
_ONE_WISH = 2.0
"""Seconds in which a second signal says nothing new: Slurm signals every process, and our launcher hands on its own."""


def decide(state: State, told: Input) -> Decision:
    """Take one input into account."""
    if state.mode == "ended":
        return Decision(state)
    decision = _dispatch(state, told)
    for rule in (
        ranks.reconcile,
        membership.advance_replacements,
        membership.expire_quarantine,
        _fork_due,
        shutdown.over,
    ):
        if decision.state.mode != "ended":
            decision = rule(decision.state, told.now).onto(decision.do)
    return decision


def _dispatch(state: State, told: Input) -> Decision:
    match told:
        case Dying():
            decision = exits.on_dying(state, told)
        case Exited() if ranks.manages(state, told.worker):
            decision = ranks.on_exit(state, told)
        case Selected():
            decision = ranks.on_selected(state, told, told.now)
        case Preloaded():
            decision = ranks.on_preloaded(state, told.now)
        case Exited():
            decision = exits.on_exit(state, told)
        case Heard():
            decision = _heard(state, told)
        case Ticked():
            decision = _ticked(state, told)
        case Forked():
            decision = _forked(state, told)
        case ForkFailed():
            decision = exits.on_fork_failed(state, told)
        case Signalled():
            decision = _signalled(state, told)
        case Began():
            decision = Decision(replace(state, mode="running") if state.mode == "starting" else state)
    return decision


def _heard(state: State, told: Heard) -> Decision:  # noqa: PLR0911 - a table
    match told.event:
        case JobSubmitted(run=run):
            return Decision(replace(state, begun=state.begun or run == state.run))
        case JobFinished(run=state.run) as event if state.mode != "failing":
            return shutdown.finish(state, event, told.now)
        case ModeSelected() as event:
            return ranks.on_mode(state, event, told.now)
        case WorldChanged(mode="restart") as event:
            return ranks.on_world(state, event, told.now)
        case WorkerFailed() as event if event.rank >= 0:
            return ranks.on_failure(state, event, told.now)
        case WorldChanged() as event:
            return membership.on_world(state, event, told.now)
        case TargetsSet() as event:
            return membership.on_targets(state, event, told.now)
        case NodeHeld() as event:
            return membership.on_quarantined(state, event, told.ahead, told.now)
        case JobStopAsked(reason=reason, at_once=at_once) if state.begun or told.seq > state.joined:
            return _stop(state, reason, at_once, told.now)
        case event if told.seq > state.joined:
            return _heard_since_joining(state, event, told.now)
    return Decision(state)


def _heard_since_joining(state: State, event: Event, now: float) -> Decision:  # noqa: PLR0911 - a table
    match event:
        case DrainAsked(target=target, reason=reason, replace=replaced):
            return _drain(state, target, reason, now, replaced=replaced)
        case JobScaled():
            # what follows counts also if it is the number that was told before: who was drained since is replaced
            return Decision(replace(state, target=membership.UNTOLD))
        case WorkerRegistered():
            return membership.on_registered(state, event)
        case WorkerLeasing():
            return membership.on_leasing(state, event)
        case WorkerRefused():
            return membership.on_refused(state, event, now)
        case WorkerUnreachable(lost=True):
            return membership.taken_for_gone(state, event, now)
        case WorkerFailed() | WorkerFinished() | WorkerLeaving() if state.training_mode == "ring":
            return _of_worker(state, event)
        case AgentJoined(node=state.node, run=state.run, host=host, pid=pid) if (host, pid) != (state.host, state.pid):
            why = f"another agent (pid {pid} on {host}) has taken the name {state.node}"
            return shutdown.leave_at_once(replace(state, root=why), now, why, 1)
    return Decision(state)


def _of_worker(state: State, event: WorkerFailed | WorkerFinished | WorkerLeaving) -> Decision:
    place = state.place(event.worker)
    if place is None or event.incarnation < place.incarnation:
        return Decision(state)
    match event:
        case WorkerFailed(error=error, step=step):
            place = replace(place, error=error, step=max(place.step, step))
        case WorkerFinished(step=step):
            place = replace(place, finished=True, step=max(place.step, step))
        case WorkerLeaving():
            place = replace(place, leaving=True)
    return Decision(state.with_place(place))


def _stop(state: State, reason: str, at_once: bool, now: float) -> Decision:
    why = "the run is stopped" + (f": {reason}" if reason else "")
    if at_once:
        return shutdown.leave_at_once(state, now, why, state.code)
    return Decision(state) if state.mode in {"draining", "failing"} else shutdown.leave(state, now, why)


def _drain(state: State, target: str, reason: str, now: float, *, replaced: bool) -> Decision:
    why = "drained" + (f": {reason}" if reason else "")
    if target == state.node and state.mode == "draining":
        # a signal was faster than the reason for it
        return Decision(replace(state, why=why) if state.why == _AS_ASKED else state)
    if target == state.node:
        return Decision(state) if state.mode == "failing" else shutdown.leave(state, now, why)
    place = state.place(target)
    if place is None:
        return Decision(state)
    if replaced and state.training_mode != "ring":
        return ranks.restart(state, now, f"{target} was to be replaced")
    if replaced:
        return membership.start_replacement(state, place, now, reason or "as asked")
    place = replace(place, wanted=False)
    return shutdown.ask(state.with_place(place), place, now, state.grace, why).onto((Say(f"{target} leaves: {why}"),))


def _signalled(state: State, told: Signalled) -> Decision:
    if state.signals == 0:
        state = replace(state, signalled_at=told.now, stop_signal=told.number)
    elif told.now < state.signalled_at + _ONE_WISH:
        return Decision(state)
    state = replace(state, signals=state.signals + 1)
    name = signal.Signals(told.number).name
    if state.signals > 1:
        return shutdown.leave_at_once(state, told.now, f"{name} a second time", 128 + told.number)
    return Decision(state) if state.mode in {"draining", "failing"} else shutdown.leave(state, told.now, _AS_ASKED)


def _forked(state: State, told: Forked) -> Decision:
    place = state.place(told.worker)
    if place is None:
        return Decision(state)
    asked = place.why
    place = replace(
        place,
        phase="alive",
        incarnation=told.incarnation,
        pid=told.pid,
        forked_at=told.now,
        attempt=place.attempt + 1,
        error="",
        why="",
        result="",
        address=told.address,
        rank=-1,
    )
    started = WorkerStarted(
        worker=place.worker,
        incarnation=place.incarnation,
        node=state.node,
        pid=place.pid,
        attempt=place.attempt - 1,
    )
    first: tuple[Action, ...] = (Post(started, f"started/{place.worker}/{place.incarnation}"),)
    state = state.with_place(place)
    if state.hurry:
        return shutdown.kill(state, place, told.now, state.why).onto(first)
    if state.mode != "running" or not place.wanted:
        return shutdown.ask(state, place, told.now, state.grace, asked or state.why).onto(first)
    return Decision(state, first)


def _ticked(state: State, told: Ticked) -> Decision:
    decision = Decision(state)
    for place in state.places:
        look = told.looks.get(place.worker)
        if look is None or not place.living:
            continue
        stillness, notice = follow(place.stillness, look, told.now)
        decision = Decision(decision.state.with_place(replace(place, stillness=stillness)), decision.do)
        if notice is not None:
            decision = decision.then(*_stuck(state.node, place, notice.state, notice.seconds, told.now))
    for rule in (membership.not_back, shutdown.overdue):
        decision = rule(decision.state, told.now).onto(decision.do)
    return decision


def _stuck(node: str, place: Place, state: str, seconds: float, now: float) -> tuple[Action, ...]:
    event = WorkerStuck(worker=place.worker, incarnation=place.incarnation, node=node, state=state, seconds=seconds)
    ident = f"stuck/{place.worker}/{place.incarnation}/{state[0]}/{int(now * 1000)}"
    return Post(event, ident), Say(f"{place.worker} (pid {place.pid}): {state}, {seconds:.1f} s")


def _fork_due(state: State, now: float) -> Decision:
    if state.mode != "running" or membership.quarantine_blocks_forks(state):
        return Decision(state)
    decision = Decision(state)
    for place in state.places:
        if place.phase == "waiting" and place.due <= now:
            forking = replace(place, phase="forking", again=False, why="", stillness=type(place.stillness)())
            fork = Fork(place.worker, place.attempt, place.incarnation, behind=state.training)
            decision = Decision(decision.state.with_place(forking), (*decision.do, fork))
    return decision
