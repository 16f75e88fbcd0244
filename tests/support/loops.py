"""Runs the loops of `State` in the test's own process, without an agent."""

from __future__ import annotations

from typing import Any
from unittest import mock

import numpy as np

from reknit.checkpoint.description import LOOP_STATE_KEY
from reknit.events import StepRanges
from reknit.worker.state.group import Group
from reknit.worker.state.items.capture import capture
from reknit.worker.state.items.items import Items, Options
from reknit.worker.state.loops.nested_loops import Loops
from reknit.worker.state.snapshots.contents import PartContents
from reknit.worker.state.snapshots.parts import Part
from reknit.worker.state.snapshots.saved import SavedState
from reknit.worker.state.stopping import DeferredSigterm


def unsaved_session(skipped_steps: str = "none") -> Any:
    """Return a stand-in for `Session` that counts the steps, and saves nothing."""
    session = mock.MagicMock(step=0, group=Group())
    session.protecting_workers = DeferredSigterm(lambda: False).protecting_workers
    session.start_training.return_value = None
    session.trainings.is_skipped = False
    session.trainings.number = 1
    session.guard.replay = None
    session.attached.allow_dataset_change = False
    session.attached.history.skipped_steps = StepRanges.parse(skipped_steps)

    def count_step(*_: object, **__: object) -> None:
        session.step += 1

    session.step_completed = count_step
    return session


def start_training(skipped_steps: str = "none", saved: SavedState | None = None) -> Loops:
    session = unsaved_session(skipped_steps)
    loops = Loops(session)
    session.start_training.return_value = saved
    session.step = saved.step if saved else 0
    loops.start_training(Items({}), Options())
    return loops


def snapshot(loops: Loops) -> SavedState:
    """Save the position of the open loops, from which `start_training` can resume."""
    session: Any = loops.session
    session.batches.state_dict.return_value = session.bucket_orders.read.return_value = None
    with mock.patch.object(session, "step_completed") as step_completed:
        loops.complete_step(irregular=False, resumable=True)
    (locate,) = step_completed.call_args.args
    position, values = locate()
    captured = capture(Items({}), {LOOP_STATE_KEY: values})
    header = Part(step=session.step, rank=0, world_size=1)
    contents = PartContents.agree(captured, position, header, session.group)
    written, _ = contents.write(np.zeros(contents.part.size, np.uint8))

    def read_into(_rank: int, offset: int, target: Any, _copy: int) -> None:
        target[:] = written.data[offset : offset + len(target)]

    return SavedState(mock.Mock(parts=[written.part], max_copies=1, read_into=read_into), 0, 1)
