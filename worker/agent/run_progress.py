"""Follows the progress of a run in the event log, for the ranks of later attempts."""

from __future__ import annotations

from reknit.checkpoint.manifest import generation_of, run_of
from reknit.events import (
    CheckpointCommitted,
    Event,
    History,
    HistoryChanged,
    JobSubmitted,
    LastStepReported,
)
from reknit.job.run import history


class RunProgress:
    """The highest step, the latest checkpoint, and the rollbacks and skips of a run."""

    def __init__(self, run: str) -> None:
        self._run = run
        self._first_run: str | None = None  # The start of the lineage that `reached_step` is in.
        self.reached_step = 0  # The highest step that a rank has reported at its exit.
        self.history = History()
        self.latest_checkpoint: tuple[int, int] | None = None  # Its generation and step.

    def on_event(self, event: Event) -> None:
        """Apply an event of this run, or of an earlier run that it resumes."""
        self.history = history.with_event(self.history, self._run, event)
        match event:
            case JobSubmitted():
                first_run = event.first_run or event.run
                if first_run != self._first_run:
                    self._first_run = first_run
                    self.reached_step = 0
            case HistoryChanged() if event.request.rollback_to is not None:
                self.reached_step = event.request.rollback_to
            case LastStepReported() if event.step is not None:
                self.reached_step = max(self.reached_step, event.step)
            case CheckpointCommitted() if run_of(event.checkpoint) == self._run:
                self.latest_checkpoint = generation_of(event.checkpoint), event.step
