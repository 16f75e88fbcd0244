"""Saves the final state of a training, which is called its result."""

from __future__ import annotations

from collections.abc import Callable

from reknit._utils.errors import CheckpointError

from .checkpoints.job_result import ResultOutcome
from .checkpoints.rank_checkpoints import Checkpoints
from .coordination_points import CoordinationPoints
from .final_save import FinalSave
from .group import Group
from .keep_best import KeepBest
from .live_state import LiveState, Locate
from .measurement_collector import MeasurementCollector
from .measurements import Measurements
from .numerics.guard import NumericalGuard
from .snapshot_procedure import SnapshotKind, SnapshotProcedure
from .snapshots.replicated import ReplicatedSnapshots
from .snapshotter import RankSnapshotter
from .step_tracker import StepTracker
from .trainings import RankState, Trainings, fits_in_memory
from .verification.resume_check import ResumeCheck


class ResultSaver:
    """Writes the checkpoint at the end of a training.

    A *training* is an outermost ``state.loop()``, or one call of a Trainer. If it runs to its end,
    :meth:`save` writes the checkpoint immediately. A training that ends early takes two calls::

        for batch in state.loop(pretraining_loader):
            if has_converged():
                break  # `hold` copies the state to host memory.
        for batch in state.loop(finetuning_loader):  # `save_held` writes the copy.
            ...

    Both saves are collective. The ranks cannot save at the ``break``, because the loop cannot
    distinguish it from an exception on a single rank. Without a further training, the copy is never
    written.

    Args:
        group: The ranks.
        steps: Provides the current step, and accounts for the time spent on saving.
        trainings: Owns the held copy, and records each training's final checkpoint.
        keep_best: Provides the final value of the metric of ``--keep-best``.
        memory: Replicates the snapshot to other nodes.
        checkpoints: Writes and commits the checkpoint in the background.
        snapshotter: Provides the step of the previous checkpoint.
        resume_check: Verifies the steps that were repeated after a restart.
        guard: Rolls back a faulty state, such as one with NaN weights. A rollback restarts the
            ranks from an earlier snapshot, so the calling method does not return.
        live_state: Reads or copies the script's state.
        final_save: Notifies the agent of the start and the outcome of the save.
        snapshot_procedure: Takes the snapshot, and starts its checkpoint.
        checkpoint_dir: The directory that errors name.
        collector: Provides measurements that are equal on all ranks.
        points: Publishes the verdict of ``resume_check``.
    """

    def __init__(
        self,
        *,
        group: Group,
        steps: StepTracker,
        trainings: Trainings,
        keep_best: KeepBest,
        memory: ReplicatedSnapshots,
        checkpoints: Checkpoints,
        snapshotter: RankSnapshotter,
        resume_check: ResumeCheck,
        guard: NumericalGuard,
        live_state: LiveState,
        final_save: FinalSave,
        snapshot_procedure: SnapshotProcedure,
        checkpoint_dir: str,
        collector: MeasurementCollector,
        points: CoordinationPoints,
    ) -> None:
        self._group = group
        self._steps = steps
        self._trainings = trainings
        self._keep_best = keep_best
        self._memory = memory
        self._checkpoints = checkpoints
        self._snapshotter = snapshotter
        self._resume_check = resume_check
        self._guard = guard
        self._live_state = live_state
        self._final_save = final_save
        self._snapshot_procedure = snapshot_procedure
        self._checkpoint_dir = checkpoint_dir
        self._collector = collector
        self._points = points

    def save(self, locate: Locate, *, resumable: bool) -> None:
        """Save the live state. If the storage stalls, the write continues in the background.

        Args:
            locate: Returns the position of the loops.
            resumable: Whether a restart can continue after the loop. Otherwise, it prefers to
                repeat the last iteration, whose variables the following code may use.
        """
        measured = self._collector.measure_at_end()
        self._conclude_resume_check_if_due(measured)
        evaluation = self._keep_best.take() if measured.evaluated else {}
        self._keep_best.warn_if_unused()
        self._save_result(
            lambda: self._live_state.capture_and_validate(locate),
            measured,
            evaluation=evaluation,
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

        A restart in that training skips this one, and restores its final checkpoint instead.

        A final checkpoint stays in host memory until it is written. If the node could not allocate
        as much memory again, this waits for the storage.

        Raises:
            CheckpointError: If that wait ends without a saved checkpoint.
        """
        if (final_state := self._trainings.take_held()) is not None:
            self._roll_back_if_faulty()  # `hold` may have been unable to compare the ranks.
            measured = self._collector.measure_at_end()
            self._conclude_resume_check_if_due(measured)
            self._save_result(
                lambda: final_state, measured, evaluation={}, kind=SnapshotKind.RESULT
            )
        self._wait_if_memory_is_low()

    def _wait_if_memory_is_low(self) -> None:
        """Wait for the unwritten final checkpoints, unless all nodes can afford to keep them."""
        if self._group.is_true_on_all(fits_in_memory(self._checkpoints.unsaved_final_bytes)):
            return
        if not self._final_save.wait():
            raise CheckpointError(
                f"failed to save the final state of training {self._trainings.number}, which "
                "cannot remain in memory",
                hint=(f"check that {self._checkpoint_dir} is available and has free space"),
            )

    def _conclude_resume_check_if_due(self, measured: Measurements) -> None:
        """Publish a verdict at the end of a training. A resume test may restart the ranks here."""
        if measured.resume_mismatch or self._resume_check.ends_with_loop(self._steps.launched):
            self._points.conclude_resume_check()

    def _save_result(
        self,
        read: Callable[[], RankState],
        measured: Measurements,
        *,
        evaluation: dict[str, float],
        kind: SnapshotKind,
    ) -> None:
        """Take the final snapshot of the state that ``read`` returns, and wait for its checkpoint.

        ``evaluation`` has the metric of ``--keep-best`` by name, or is empty if none was logged.
        """
        # This is first, so that the agent does not start to save an older snapshot meanwhile.
        self._final_save.start(measured, checkpoint_step=self._snapshotter.last_checkpoint.step)
        with self._steps.counter.saving():
            self._snapshot_procedure.take_snapshot(
                read,
                checkpoint=True,
                evaluation=evaluation,
                kind=kind,
            )
            self._trainings.record_final_checkpoint(self._checkpoints.newest_directory)
            # The script may exit after this method, so the replicas and the report to the agent
            # must be complete before any rank passes the barrier.
            self._memory.wait_for_replication()
            outcome = self._checkpoints.finish_result()
            self._final_save.end(is_saved=outcome is not ResultOutcome.RETRYING)
            self._group.exit_barrier()
