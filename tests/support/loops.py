"""Runs the loops of `State` in the test's own process, without an agent."""

from __future__ import annotations

from typing import Any
from unittest import mock

from reknit.events import StepRanges
from reknit.worker.state.group import Group
from reknit.worker.state.items.items import Items, Options
from reknit.worker.state.loops.nested_loops import Loops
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


def start_training(skipped_steps: str = "none") -> Loops:
    loops = Loops(unsaved_session(skipped_steps))
    loops.start_training(Items({}), Options())
    return loops
