"""Starts resume tests and concludes resume checks, in the required order with a rank's saves.

A *resume check* verifies that the steps which are repeated after a restart give the same results.
A *resume test* (``--test-resume``) takes a snapshot, and later causes such a restart on purpose.
"""

from __future__ import annotations

import dataclasses

from reknit._utils.errors import UsageError

from .checks.resume_check import Conclusion, ResumeCheck
from .final_save import FinalSave
from .measurements import Measurements
from .snapshotter import RankSnapshotter
from .step_tracker import StepTracker


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class ResumeCheckProcedure:
    """Drives a ``ResumeCheck``. All ranks must make the same calls after the same steps."""

    steps: StepTracker
    resume_check: ResumeCheck
    snapshotter: RankSnapshotter
    final_save: FinalSave

    def is_test_due(self) -> bool:
        """Return whether the ranks should take the snapshot of a resume test."""
        return self.resume_check.is_test_due(self.steps.launched)

    def on_snapshot(self, *, starts_test: bool) -> None:
        """Start or restart a resume test from the snapshot that has just been taken."""
        if starts_test and not self.snapshotter.intervals.in_memory:
            raise UsageError(
                "--test-resume needs snapshots in memory",
                hint="raise --snapshot-memory, or omit the test",
            )
        # A test replays from the latest snapshot. If another snapshot is taken during a test, as
        # for a SIGTERM that the script then ignores, the test starts again from that snapshot.
        if starts_test or self.resume_check.is_testing:
            self.resume_check.start_test(self.steps.launched)

    def conclude_before_stop(self) -> None:
        """Conclude a check that is not a test, with the steps that it has compared so far."""
        if self.resume_check.awaits_verdict:
            self.conclude()

    def conclude_at_end(self, measured: Measurements) -> None:
        """Conclude the resume check if it has found a mismatch, or ends with the training."""
        if measured.resume_mismatch or self.resume_check.ends_with_loop(self.steps.launched):
            self.conclude()

    def conclude(self) -> None:
        """Publish whether the resume was exact.

        This is collective. If a resume test needs a replay first, this does not return.
        """
        if self.resume_check.conclude() is Conclusion.NEEDS_REPLAY:
            self.final_save.wait()
            self.resume_check.restart()
