"""Saves the final state of a training, which is called its result."""

from __future__ import annotations

from collections.abc import Callable

from .checks.guard import NumericalGuard
from .live_state import LiveState, Locate
from .measurement_collector import MeasurementCollector
from .measurements import Measurements
from .result_writer import ResultWriter
from .snapshot_procedure import SnapshotKind
from .step_tracker import StepTracker
from .trainings import Trainings


class ResultSaver:
    """Checks and saves the state at the end of a training.

    A *training* is an outermost ``state.loop()``, or one call of a Trainer. If it runs to its end,
    :meth:`save` saves the live state. A training that ends early takes two calls::

        for batch in state.loop(pretraining_loader):
            if has_converged():
                break  # `hold` copies the state to host memory.
        for batch in state.loop(finetuning_loader):  # `save_held` writes the copy.
            ...

    Both saves are collective. The ranks cannot save at the ``break``, because the loop cannot
    distinguish it from an exception on a single rank. Without a further training, the copy is never
    written.

    Both saves block until the checkpoint is committed, unless the storage stalls or fails. The
    write then continues in the background, so a return does not guarantee a durable checkpoint.

    Args:
        steps: Provides the current step.
        trainings: Owns the held copy.
        guard: Rolls back a faulty state, such as one with NaN weights. A rollback restarts the
            ranks from an earlier snapshot, so the calling method does not return.
        live_state: Reads or copies the script's state.
        collector: Provides measurements that are equal on all ranks.
        conclude_resume_check_if_due: Publishes whether the steps that were repeated after a restart
            had the same results. It may also restart the ranks.
        writer: Takes the snapshot, and writes its checkpoint.
    """

    def __init__(
        self,
        *,
        steps: StepTracker,
        trainings: Trainings,
        guard: NumericalGuard,
        live_state: LiveState,
        collector: MeasurementCollector,
        conclude_resume_check_if_due: Callable[[Measurements], None],
        writer: ResultWriter,
    ) -> None:
        self._steps = steps
        self._trainings = trainings
        self._guard = guard
        self._live_state = live_state
        self._collector = collector
        self._conclude_resume_check_if_due = conclude_resume_check_if_due
        self._writer = writer

    def save(self, locate: Locate, *, resumable: bool) -> None:
        """Save the live state of a training that has run to its end.

        Args:
            locate: Returns the position of the loops.
            resumable: Whether restarted ranks can continue after the loop. If False, the ranks
                repeat the last iteration if possible, because the code after the loop may use
                variables that the iteration assigns.
        """
        measured = self._collector.measure_at_end()
        self._conclude_resume_check_if_due(measured)
        self._writer.write(
            lambda: self._live_state.capture_and_validate(locate),
            measured,
            kind=SnapshotKind.RESULT if resumable else SnapshotKind.RESULT_NEEDING_LAST_STEP,
        )
        self._guard.end_replay_if_passed(self._steps.launched)

    def hold(self, locate: Locate, *, on_all_ranks: bool) -> None:
        """Copy the live state for :meth:`save_held`, which also reports a failure to copy it.

        Args:
            locate: Returns the position of the loops.
            on_all_ranks: Whether all ranks are known to make this call. Only then is it collective.
        """
        self._trainings.hold(lambda: self._live_state.copy(locate, on_all_ranks=on_all_ranks))
        if on_all_ranks:
            self._roll_back_if_faulty()

    def _roll_back_if_faulty(self) -> None:
        # The loop may have been left within a step, which has changed the weights but is not
        # counted.
        self._guard.roll_back_if_faulty(self._steps.launched + 1)

    def save_held(self) -> None:
        """Save the copy from :meth:`hold`, if there is one, before the next training starts.

        Ranks that restart during the next training skip the finished training, and restore the
        checkpoint that this method writes.

        A final checkpoint stays in host memory until it is written. If a node could not allocate
        as much memory again, this method waits even for stalled storage.

        Raises:
            CheckpointError: If that wait ends without a saved checkpoint.
        """
        if (final_state := self._trainings.take_held()) is not None:
            self._roll_back_if_faulty()  # `hold` may have been unable to compare the ranks.
            measured = self._collector.measure_at_end()
            self._conclude_resume_check_if_due(measured)
            self._writer.write(lambda: final_state, measured, kind=SnapshotKind.RESULT)
        self._writer.wait_if_memory_is_low()
