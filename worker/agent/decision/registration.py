"""Registers a running agent with a new event log, using the events of an ordinary start.

`on_sent` runs when the agent sends `node.joined`, and sets a provisional `joined_seq`, so that the
reducer accepts the events that follow. `on_registered` runs when the new log delivers that event,
and sets its actual sequence number.
"""

from __future__ import annotations

from dataclasses import replace

from reknit.events import WorkerExited, WorkerLeaving, WorkerStarted

from .actions import Post
from .inputs import Registered, RegistrationSent
from .state import AgentDecision, AgentState
from .worker_record import WorkerRecord


def started(state: AgentState, record: WorkerRecord) -> Post:
    """Return the action that announces a worker's process."""
    event = WorkerStarted(
        worker=record.worker,
        incarnation=record.incarnation,
        node=state.node,
        pid=record.pid,
        attempt=record.fork_count - 1,
    )
    return Post(event, f"started/{record.worker}/{record.incarnation}/{state.joined_seq}")


def on_sent(state: AgentState, sent: RegistrationSent) -> AgentDecision:
    """Record the position in the event log at which the node joins."""
    return AgentDecision(replace(state, joined_seq=sent.seq))


def on_registered(state: AgentState, registered: Registered) -> AgentDecision:
    """Announce the node's processes, its readiness and its health.

    Only the processes are published here. Clearing `announced_members` makes `ranks.reconcile`
    repeat `node.ready`, and a failing health check is rerun so that the new log receives its
    result.
    """
    state = replace(state, joined_seq=registered.seq)
    if not state.in_attempt:
        state = state.with_restart(announced_members=())
    if state.health is not None and state.health.retry_at is not None:
        state = replace(state, health=replace(state.health, retry_at=registered.now))
    running = [record for record in state.living_records if record.phase != "forking"]
    posts = [*_repeat_rank_reports(state), *(started(state, record) for record in running)]
    return AgentDecision(state, tuple(posts))


def _repeat_rank_reports(state: AgentState) -> list[Post]:
    """Report how the ranks have ended so far, if the new log must decide the attempt's result."""
    restart = state.restart
    if restart.known_to_resume:
        return []  # The ranks restart in any case.
    if restart.attempt_failed and all(exited.expected for exited in restart.exits):
        return []  # These exits would look like a success. Without them, the ranks count as lost.

    posts = []
    if restart.are_ranks_stopping and not restart.attempt_failed:
        # A stopped rank may exit with code 0, which must not complete the run.
        ranks: list[WorkerExited | WorkerRecord] = [*restart.exits, *state.living_ranks]
        for rank in ranks:
            reason = "the event log was lost while the ranks were stopping"
            leaving = WorkerLeaving(worker=rank.worker, incarnation=rank.incarnation, reason=reason)
            posts.append(Post(leaving, f"leaving-again/{rank.worker}/{state.joined_seq}"))
    posts += [
        Post(exited, f"exited-again/{exited.worker}/{state.joined_seq}") for exited in restart.exits
    ]
    return posts
