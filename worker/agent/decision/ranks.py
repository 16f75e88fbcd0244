"""The agent's decisions while the job is not in ring mode.

The agent keeps one idle process per local rank, publishes ``node.ready``, and starts the processes when the membership
service assigns their ranks. When an attempt ends, the agent stops all of its ranks and forks new idle processes.
"""

from __future__ import annotations

from dataclasses import replace

import msgspec

from reknit.config.address import split
from reknit.events import (
    Member,
    ModeSelected,
    NodeReady,
    RankError,
    WorkerExited,
    WorkerFailed,
    WorkerLeaving,
    WorldChanged,
)
from reknit.status.exit_status import signal_name

from . import shutdown
from .state import Decision, Exited, Place, Post, Selected, StartRanks, State, one_more

STOPPED_AFTER = 3.0
"""Seconds for which a rank may be stopped by a signal before it counts as failed. A debugger may stop it for longer."""
_RESTART = "the ranks restart"
_RESPAWN_PAUSE = 0.5  # Seconds before an idle process that died is replaced.


def on_world(state: State, world: WorldChanged, now: float) -> Decision:
    """Stop the current attempt, or start the one that a world describes."""
    if world.run != state.run or state.training_mode == "ring" or world.generation <= state.attempt:
        return Decision(state)
    state = replace(state, others_run=world.status == "running")
    if state.attempt:
        return _stop_attempt(replace(state, attempt_failed=state.attempt_failed or not world.planned), now)
    ranks = {member: rank for rank, member in enumerate(world.members) if member.node == state.node}
    if not ranks or tuple(ranks) != state.announced or state.announced != _idle_members(state):
        return Decision(state)
    for member, rank in ranks.items():
        place = state.place(member.worker)
        assert place is not None
        state = state.with_place(replace(place, rank=rank, member=True))
    spans_hosts = len({split(member.address)[0] for member in world.members}) > 1
    state = replace(state, attempt=world.generation, stopping=False, attempt_failed=False)
    state = replace(state, untrusted=spans_hosts and not state.allow_remote)
    return Decision(state, (StartRanks(world, serve_store=not state.untrusted),))


def on_selected(state: State, selected: Selected, now: float) -> Decision:
    """Publish the mode that a local script selected."""
    place = state.place(selected.worker)
    if place is None or place.phase != "alive":
        return Decision(state)
    if selected.mode == "restart" and selected.uses_network and state.untrusted and state.training_mode != "ring":
        return _refuse_untrusted_network(state, place, now)
    if selected.mode in (state.training_mode, *state.selections):
        return Decision(state)
    event = ModeSelected(run=state.run, mode=selected.mode, worker=selected.worker, reason=selected.reason)
    state = replace(state, selections=state.selections | {selected.mode})
    return Decision(state, (Post(event, f"mode/{state.run}/{selected.mode}"),))


def _refuse_untrusted_network(state: State, place: Place, now: float) -> Decision:
    error = (
        "this cluster is secured, but the connections of torch.distributed are not authenticated or encrypted; "
        "pass --trust-network on all nodes to allow them between hosts"
    )
    place = replace(place, rank_error=RankError(summary=error, traceback="", origin="", fatal=True))
    return _kill_failed(state, place, now)


def on_mode(state: State, event: ModeSelected, now: float) -> Decision:
    """Adopt the job's mode. In ring mode, idle processes are replaced with ring workers and spares are started."""
    if event.run != state.run or state.training_mode != "undecided":
        return Decision(state)
    decision = Decision(replace(state, training_mode=event.mode))
    if event.mode == "restart" or state.mode not in {"starting", "running"}:
        return decision
    for place in state.places:
        if place.wanted and place.phase == "empty":
            decision = Decision(decision.state.with_place(replace(place, phase="waiting", due=now)), decision.do)
        elif place.phase == "alive" and place.rank >= 0:
            decision = Decision(decision.state.with_place(replace(place, member=False)), decision.do)
    for _ in range(state.spares):
        decision = Decision(one_more(decision.state, now)[0], decision.do)
    return decision


def on_failure(state: State, failure: WorkerFailed, now: float) -> Decision:
    """Kill a rank that the membership service found hanging. It would probably not react to SIGTERM."""
    place = state.place(failure.worker)
    if place is None or place.incarnation != failure.incarnation or not place.living:
        return Decision(state)
    return shutdown.kill(state, place, now, "it hangs")


def on_preloaded(state: State, now: float) -> Decision:
    """Replace the idle processes of a spare node with ones that have the script's imports loaded."""
    is_spare = state.others_run and not state.attempt
    return _replace_idle_processes(state, now) if is_spare else Decision(state)


def manages(state: State, worker: str) -> bool:
    """Return whether this module handles the exit of a worker's process.

    In ring mode it only handles processes that were idle, or that were being stopped, when the mode was selected.
    """
    place = state.place(worker)
    if state.training_mode != "ring" or place is None:
        return True
    return bool(place.address) and (place.rank < 0 or place.why == _RESTART)


def on_exit(state: State, exited: Exited) -> Decision:
    """Publish the exit of a rank or of an idle process. If a rank failed, stop the other ranks of this node."""
    place = state.place(exited.worker)
    if place is None or not place.living or place.pid != exited.pid:
        return Decision(state)
    error = exited.error
    if place.rank_error is not None:
        error = msgspec.structs.replace(place.rank_error, traceback="" if place.rank_error.fatal else exited.stack)
    requested = bool(place.why) and place.rank_error is None
    event = WorkerExited(
        worker=place.worker,
        incarnation=place.incarnation,
        node=state.node,
        pid=place.pid,
        code=exited.code,
        signal=signal_name(exited.code),
        out_of_memory=exited.out_of_memory,
        stderr_tail=exited.stderr_tail,
        seconds_alive=exited.now - place.forked_at,
        expected=requested or exited.code == 0,
        log=exited.log,
        error=error if exited.code != 0 else None,
    )
    post = Post(event, f"exited/{place.worker}/{place.incarnation}")
    vacant = Place(place.worker, "empty", place.wanted, attempt=place.attempt, incarnation=place.incarnation)
    if place.rank < 0 or state.training_mode == "ring":  # Nothing else has to stop.
        if place.wanted and state.mode == "running":
            vacant = replace(vacant, phase="waiting", due=exited.now + (0.0 if requested else _RESPAWN_PAUSE))
        return Decision(state.with_place(vacant), (post,))
    state = replace(state.with_place(vacant), attempt_failed=state.attempt_failed or not event.expected)
    return Decision(state, (post,)) if event.expected else _stop_attempt(state, exited.now).onto((post,))


def reconcile(state: State, now: float) -> Decision:
    """Bring the node closer to running or announcing exactly its wanted ranks. Called after every input."""
    if state.training_mode == "ring":
        return _replace_idle_processes(state, now)
    if state.attempt:
        return _supervise(state, now)
    if state.mode != "running":
        return Decision(state)
    if any(place.result == "failed" for place in state.places):
        # Either no process could be forked, or a rank survived SIGKILL and may still hold its device.
        return shutdown.leave_at_once(state, now, state.root or "a rank could not be killed", 1)
    members = _idle_members(state)
    if not members or members == state.announced:
        return Decision(state)
    ready = NodeReady(node=state.node, run=state.run, members=members, node_rank=state.node_rank)
    state = replace(state, announced=members, announcements=state.announcements + 1)
    return Decision(state, (Post(ready, f"ready/{state.node}/{state.joined}/{state.announcements}"),))


def _supervise(state: State, now: float) -> Decision:
    if state.stopping:
        if any(place.living and place.rank >= 0 for place in state.places):
            return Decision(state)
        for place in state.places:
            if place.wanted and place.phase == "empty" and not place.result and state.mode == "running":
                state = state.with_place(replace(place, phase="waiting", due=now))
        return reconcile(replace(state, attempt=0, announced=()), now)
    if state.mode == "draining":
        return restart(state, now, f"node {state.node} left ({state.why})")
    wanted = [place.worker for place in state.places if place.wanted]
    if state.mode == "running" and wanted != [member.worker for member in state.announced]:
        return restart(state, now, f"the number of ranks on node {state.node} changed to {len(wanted)}")
    for place in state.places:
        still = place.stillness
        stopped = still.look is not None and still.look.letter == "T" and still.since is not None
        if place.phase == "alive" and place.rank >= 0 and stopped and now - (still.since or now) >= STOPPED_AFTER:
            summary = f"the process was stopped by a signal for {STOPPED_AFTER:g} s"
            return _kill_failed(
                state, replace(place, rank_error=RankError(summary=summary, traceback="", origin="")), now
            )
    return Decision(state)


def restart(state: State, now: float, reason: str) -> Decision:
    """Stop the attempt, after telling the membership service that the exits which follow are not failures."""
    leaving = tuple(
        Post(
            WorkerLeaving(worker=p.worker, incarnation=p.incarnation, reason=reason),
            f"leaving/{p.worker}/{p.incarnation}",
        )
        for p in state.places
        if p.living and p.rank >= 0
    )
    return _stop_attempt(state, now).onto(leaving)


def _stop_attempt(state: State, now: float) -> Decision:
    decision = Decision(replace(state, stopping=True))
    for place in state.places:
        if place.phase == "alive" and place.rank >= 0:
            decision = shutdown.ask(decision.state, place, now, state.grace, _RESTART).onto(decision.do)
    return decision


def _kill_failed(state: State, place: Place, now: float) -> Decision:
    return shutdown.kill(state.with_place(place), place, now, "it failed")


def _replace_idle_processes(state: State, now: float) -> Decision:
    decision = Decision(state)
    for place in state.places:
        if place.phase == "alive" and place.address and place.rank < 0:
            decision = shutdown.kill(decision.state, place, now, "it is idle").onto(decision.do)
    return decision


def _idle_members(state: State) -> tuple[Member, ...]:
    """Return the node's idle processes if it has one for each wanted rank and no other process, or else nothing."""
    if any(place.phase != ("alive" if place.wanted else "empty") for place in state.places):
        return ()
    return tuple(
        Member(worker=p.worker, incarnation=p.incarnation, node=state.node, pid=p.pid, address=p.address)
        for p in state.places
        if p.wanted
    )
