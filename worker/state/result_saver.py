"""Saves the final state of a training, which is called its result."""

from __future__ import annotations

from collections.abc import Callable

from reknit._utils.errors import CheckpointError

from .checkpoints.job_result import ResultOutcome
from .coordination_points import CoordinationPoints
from .live_state import Locate
from .measurement_collector import MeasurementCollector
from .measurements import Measurements
from .rank_components import RankComponents
from .snapshot_procedure import SnapshotKind
from .trainings import RankState, fits_in_memory


class ResultSaver:
    """Writes the checkpoint at the end of a training.

    After a loop that has finished, :meth:`save` writes it immediately. Otherwise, :meth:`hold`
    copies the state, and :meth:`save_held` writes the copy only if the script starts a further
    training. Both saves are collective.
    """

    def __init__(
        self,
        components: RankComponents,
        collector: MeasurementCollector,
        points: CoordinationPoints,
    ) -> None:
        self._components = components
        self._collector = collector
        self._points = points
        self._group = components.group
        self._trainings = components.trainings
        self._guard = components.guard
        self._keep_best = components.keep_best
        self._steps = components.steps

    def save(self, locate: Locate, *, resumable: bool) -> None:
        """Save the live state. :meth:`Coordinator.loop_ended` describes the arguments."""
        measured = self._collector.measure_at_end()
        self._conclude_resume_check_if_due(measured)
        evaluation = self._keep_best.take() if measured.evaluated else {}
        self._keep_best.warn_if_unused()
        self._save_result(
            lambda: self._components.live_state.capture_and_validate(locate),
            measured,
            evaluation=evaluation,
            kind=SnapshotKind.RESULT if resumable else SnapshotKind.RESULT_NEEDING_LAST_STEP,
        )
        self._guard.end_replay_if_passed(self._steps.launched)

    def hold(self, locate: Locate, *, on_all_ranks: bool) -> None:
        """Copy the live state. With ``on_all_ranks``, this is collective and may roll back."""
        self._trainings.hold(
            lambda: self._components.live_state.copy(locate, on_all_ranks=on_all_ranks)
        )
        if on_all_ranks:
            self._roll_back_if_faulty()

    def _roll_back_if_faulty(self) -> None:
        # The loop may have been left within a step, which has changed the weights but is not
        # counted.
        self._guard.roll_back_if_faulty(self._steps.launched + 1)

    def save_held(self) -> None:
        """Save the state from :meth:`hold`, which a restart now needs.

        If memory is short, this also waits until the final checkpoints have released theirs.
        """
        if (final_state := self._trainings.take_held()) is not None:
            self._roll_back_if_faulty()
            measured = self._collector.measure_at_end()
            self._conclude_resume_check_if_due(measured)
            self._save_result(
                lambda: final_state, measured, evaluation={}, kind=SnapshotKind.RESULT
            )

        if self._group.is_true_on_all(
            fits_in_memory(self._components.checkpoints.unsaved_final_bytes)
        ):
            return
        if not self._components.final_save.wait():
            raise CheckpointError(
                f"failed to save the final state of training {self._trainings.number}, which "
                "cannot remain in memory",
                hint=(
                    f"check that {self._components.context.checkpoint_dir} is available and has "
                    "free space"
                ),
            )

    def _conclude_resume_check_if_due(self, measured: Measurements) -> None:
        """Publish a verdict at the end of a training. A resume test may restart the ranks here."""
        if measured.resume_mismatch or self._components.resume_check.ends_with_loop(
            self._steps.launched
        ):
            self._points.conclude_resume_check()

    def _save_result(
        self,
        read: Callable[[], RankState],
        measured: Measurements,
        *,
        evaluation: dict[str, float],
        kind: SnapshotKind,
    ) -> None:
        """Save the final state of a training. See :meth:`SnapshotProcedure.take_snapshot`."""
        components = self._components
        components.final_save.start(
            measured, checkpoint_step=components.snapshotter.last_checkpoint.step
        )
        with self._steps.counter.saving():
            components.snapshot_procedure.take_snapshot(
                components.items,
                read,
                checkpoint=True,
                evaluation=evaluation,
                kind=kind,
            )
            self._trainings.record_final_checkpoint(components.checkpoints.newest_directory)
            components.memory.wait_for_replication()
            outcome = components.checkpoints.finish_result()
            components.final_save.end(is_saved=outcome is not ResultOutcome.RETRYING)
            self._group.exit_barrier()
