"""Decides when an exiting agent saves the latest snapshot, and how long it waits for the save.

A *snapshot* is a copy of the training state in the node's memory, so it is lost when the agent
exits. After SIGTERM, the workers normally write a checkpoint at the end of their step. If they
hang, run a long evaluation, or have crashed, the agent must save the snapshot instead:

1. `on_snapshots_changed` sets `may_be_unsaved`, which delays the exit, as a running save does.
2. Once the agent is exiting, `reconcile` gives the workers time to save, and then returns
   `SaveSnapshot`. That action does nothing if a checkpoint already contains the snapshot.
3. `on_save_ended` lets the agent exit, unless the snapshots have changed again. If the deadline
   passes first, `reconcile` abandons the save.

See "Saving without the script" in docs/design/state.md.
"""

from __future__ import annotations

from dataclasses import replace

from reknit.events import CheckpointCommitted, Event, JobFinished, ResumeChecked, WorldChanged
from reknit.job.run.grace import saver_delay

from .actions import PrintMessage, SaveSnapshot
from .inputs import SnapshotsChanged
from .state import AgentDecision, AgentState

SAVE_TIMEOUT = 1800.0
"""Seconds for which a finished run may try to write its latest snapshot, for example to a file
system that hangs.
"""


def note_event(state: AgentState, event: Event) -> AgentState:
    """Record checkpoint durations, and the events that determine how a snapshot is saved.

    The snapshot is discarded in these cases:

    - The run has completed in ring mode, where the workers have already saved the final state.
    - The run has completed without this node, whose snapshot is therefore outdated.
    - A worker has made the run fail, and steps that were repeated after an earlier resume gave
      different results. The snapshot may then derive from an incorrectly restored state.
    """
    saving = state.saving
    match event:
        case CheckpointCommitted() if event.seconds:
            saving = replace(saving, checkpoint_seconds=event.seconds)
        case ResumeChecked(run=state.run, verdict="differs"):
            saving = replace(saving, resume_differed=True)
        case WorldChanged(run=state.run, mode="restart", status="running"):
            is_spare = all(member.node != state.node for member in event.members)
            saving = replace(saving, was_excluded_from_attempt=is_spare)
        case JobFinished(run=state.run, outcome="completed"):
            if state.training_mode == "ring" or saving.was_excluded_from_attempt:
                return discard(state)
        case JobFinished(run=state.run, outcome="failed") if _is_caused_by_worker(event):
            if saving.resume_differed:
                return discard(state)
            saving = replace(saving, after_failure=True)
        case _:
            return state
    return replace(state, saving=saving)


def _is_caused_by_worker(failure: JobFinished) -> bool:
    # `unattributed` means that the ranks have failed, but the evidence identifies none of them.
    return bool(failure.root_worker) or failure.unattributed


def discard(state: AgentState) -> AgentState:
    """Let the agent exit without saving a snapshot or waiting for a save in progress."""
    return replace(state, saving=replace(state.saving, is_discarded=True))


def on_snapshots_changed(state: AgentState, changed: SnapshotsChanged) -> AgentDecision:
    """Record that the node may hold an unsaved snapshot."""
    saving = replace(state.saving, may_be_unsaved=True, ranks_are_saving=changed.ranks_are_saving)
    return AgentDecision(replace(state, saving=saving))


def on_save_ended(state: AgentState) -> AgentDecision:
    """Record that a `SaveSnapshot` action has ended."""
    return AgentDecision(replace(state, saving=replace(state.saving, is_running=False)))


def reconcile(state: AgentState, now: float) -> AgentDecision:
    """Start or abandon the save of an exiting agent. Called after every reducer input."""
    if not state.is_exiting:
        return AgentDecision(state)
    since = now if state.saving.exiting_since is None else state.saving.exiting_since
    saving = replace(state.saving, exiting_since=since)
    state = replace(state, saving=saving)
    if not saving.delays_exit:
        return AgentDecision(state)
    if now >= _deadline(state, since):
        decision = AgentDecision(discard(state))
        if saving.is_running:
            message = PrintMessage(f"failed to save the latest snapshot within {now - since:.0f} s")
            decision = decision.then(message)
        return decision
    if saving.is_running or _may_workers_save(state, since, now):
        return AgentDecision(state)
    # The flag is cleared before the save, so that a change during the save causes a second one.
    saving = replace(saving, may_be_unsaved=False, is_running=True)
    return AgentDecision(replace(state, saving=saving), (SaveSnapshot(saving.after_failure),))


def _may_workers_save(state: AgentState, exiting_since: float, now: float) -> bool:
    """Return whether the workers are saving, or may still reach a step boundary in time to save."""
    has_training_workers = any(
        record.rank is not None or record.participation.registered
        for record in state.living_records
    )
    if not has_training_workers:
        return False
    if state.saving.ranks_are_saving:
        return True
    return now < exiting_since + saver_delay(state.config.grace, state.saving.checkpoint_seconds)


def _deadline(state: AgentState, exiting_since: float) -> float:
    """Return the time at which to abandon the save.

    A node that is drained or signaled must exit within its grace period. After a run has completed
    or failed, the much longer `SAVE_TIMEOUT` applies.
    """
    if state.phase == "draining":
        return exiting_since + state.config.grace
    if state.stop_signal_count:
        return state.signaled_at + state.config.grace
    return exiting_since + SAVE_TIMEOUT
