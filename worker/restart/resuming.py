"""Starts each training from its saved state, or from the beginning."""

from __future__ import annotations

import os
import time

from reknit._utils.formatting import format_count
from reknit.worker.state.checkpoints.step_record import read_trace
from reknit.worker.state.items.items import Items, Options
from reknit.worker.state.snapshots.cost import SnapshotCost
from reknit.worker.state.snapshots.saved import SavedState

from . import resizing
from .results import Results
from .session import Session
from .snapshots.base_tracker import BaseTracker
from .trainings import FoundState


def start_training(
    session: Session, results: Results, items: Items, options: Options
) -> SavedState | None:
    """Return the state that the loops must load and then close, if any. Collective."""
    session.set_items(items)
    if session.agent.has_stopped:
        return None

    is_first = session.trainings.number == 0
    # Once a training has run in this process, the script is past everything that was saved.
    may_have_saved_state = is_first or session.trainings.is_skipped
    if not is_first:
        session.group.renew()
        results.save_held_state()
        session.losses.start_training(session.step)
    session.trainings.start_next(items, options.max_trainings)
    session.guard.start_training(items, replicas_may_differ=options.replicas_may_differ)
    session.schedule.start_training(options.snapshot_every or session.attached.snapshot_steps)
    session.cost = SnapshotCost()
    session.steps.reset_timer(time.monotonic())

    saved = None
    if may_have_saved_state:
        found = session.trainings.find_state(
            items,
            fixed_interval=session.schedule.snapshot_steps is not None,
            is_rollback=session.guard.replay is not None,
        )
        if found is None:
            _start_from_beginning(session)
        else:
            saved = found.saved
            _resume(session, found)
    session.base = BaseTracker(session.group, saved)
    resizing.restrict_for_schedulers(items, saved, session.group)
    return saved


def _start_from_beginning(session: Session) -> None:
    session.resume_check.start(None, {})
    if session.memory.inherited.copies:
        session.group.report(
            "warning: no complete snapshot or checkpoint exists, so training starts again"
        )
    session.group.report(
        "State is saved to memory, so a failure costs only the steps since the latest snapshot"
    )
    _count_from(session, session.step)
    session.restored()


def _resume(session: Session, found: FoundState) -> None:
    """Move the counters and checks to a saved step. The loops load the items later."""
    saved = found.saved
    resizing.restrict_for_state(
        saved.header, session.items, session.group, is_reshardable=saved.is_reshardable
    )
    if saved.resized and saved.header.inside_accumulation:
        session.resume_check.note_caveat(
            f"a training ended inside a gradient accumulation at step {saved.step}",
            "If the script applies these gradients later, they are weighted for the previous "
            "world size.",
        )
    session.losses.restore(saved.losses)
    if session.trainings.is_skipped:
        session.steps.skip_to(saved.step)
        return
    _count_from(session, saved.step)
    session.schedule.stable_since = time.monotonic() - saved.header.uptime
    session.guard.resume(saved)

    # A trace has the original digests of the steps that will be repeated. It is of no use after
    # a resize, which changes all digests.
    if found.directory:
        session.group.report(f"resuming after step {saved.step} from checkpoint {found.directory}")
        trace = {} if saved.resized else read_trace(session.context, found.directory, session.group)
    else:
        inherited = session.memory.inherited
        snapshot = saved.header.snapshot
        session.memory.latest = snapshot
        session.steps.counter.store_snapshot_step(saved.step)
        # If the interval counted from the restart, frequent failures would prevent checkpoints.
        step, age = session.checkpoints.finder.latest_step_and_age()
        session.schedule.record_checkpoint(step, time.monotonic() - age)
        if saved.resized and int(os.environ["LOCAL_WORLD_SIZE"]) == session.group.size:
            session.schedule.request_checkpoint(saved.step + 1)  # No other node has the state.
        cost = saved.header.cost_seconds
        # Repeated failures must not prevent all saves, and a lost replica must be replaced.
        is_first_resume = saved.header.generation == session.attached.generation - 1
        can_wait = is_first_resume and not saved.resized and inherited.is_replicated(snapshot)
        if can_wait and session.schedule.keep_interval(cost, time.monotonic()):
            session.cost = SnapshotCost(cost)
        session.reached_step = max(session.reached_step, inherited.last_step_since(snapshot))
        repeated = format_count(session.reached_step - saved.step, "completed step")
        session.group.report(f"resuming after step {saved.step} from memory, repeating {repeated}")
        trace = {} if saved.resized else inherited.read_digests(found.copies[session.group.rank])
    session.resume_check.start(saved, trace)


def _count_from(session: Session, step: int) -> None:
    """Continue as if a snapshot had just been taken at ``step``."""
    session.steps.start_at(step)
    session.schedule.record_checkpoint(step, session.schedule.checkpoint_time)
    session.schedule.snapshot_step = session.recorder.snapshot_step = step
    session.guard.good_step = step
    session.optimizer_steps.start_at(step)
