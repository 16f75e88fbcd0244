"""Finds and reads the saved state with which a training starts in restart mode.

A *training* is an outermost ``state.loop()`` or one call of a Trainer, and they are numbered from
1. If a script pretrains and then fails while it fine-tunes, a restart skips training 1 by restoring
its final checkpoint, and resumes training 2 from the latest state.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import NamedTuple

from reknit._utils import log
from reknit._utils.errors import CheckpointError
from reknit.config.child_process_env import WorkerContext

from .checkpoints.finder import CheckpointFinder
from .group import Group
from .items.items import Items
from .snapshots.parts import Part, PartCopy, choose, complete_snapshots
from .snapshots.replicated import ReplicatedSnapshots
from .snapshots.restore_order import restore_order
from .snapshots.saved import PartSource, SavedState
from .trainings import Trainings

_Read = Callable[[PartSource], SavedState]

_log = log.get("state")


class FromSnapshot(NamedTuple):
    """A state that was read from memory, with one copy of each rank's part."""

    saved: SavedState
    copies: list[PartCopy]


class FromCheckpoint(NamedTuple):
    """A state that was read from a checkpoint."""

    saved: SavedState
    directory: str


class FromFinishedTraining(NamedTuple):
    """The final state of a training that is skipped, because a later one had already started."""

    saved: SavedState


FoundState = FromSnapshot | FromCheckpoint | FromFinishedTraining


class StateSearch:
    """Tries the snapshots and checkpoints of a run in their order of precedence.

    Snapshots in memory are tried first, unless a checkpoint is newer than all of them. If any rank
    cannot read a snapshot, all ranks continue with the next one, and finally with the checkpoints.
    The public methods are collective. The caller must close the ``SavedState`` that it receives.

    Args:
        group: The ranks.
        context: This rank's configuration.
        memory: Provides the snapshots from before the restart.
        checkpoints: Finds the checkpoints in storage.
        trainings: Provides the number of the current training, and skips a finished one.
        announced_step: The step of the run's latest checkpoint in the event log, if there is one.
    """

    def __init__(
        self,
        group: Group,
        context: WorkerContext,
        memory: ReplicatedSnapshots,
        checkpoints: CheckpointFinder,
        trainings: Trainings,
        *,
        announced_step: int | None,
    ) -> None:
        self._group = group
        self._context = context
        self._memory = memory
        self._checkpoints = checkpoints
        self._trainings = trainings
        self._announced_step = announced_step

    def has_candidates(self) -> bool:
        """Return whether the run has a snapshot or a checkpoint, without reading it."""
        # All ranks take the same branch. They have the same options, have exchanged their lists of
        # copies, and receive the position from rank 0.
        if complete_snapshots(self._memory.inherited.copies) or self._context.resume_run:
            return True
        if self._checkpoints.find_latest_position() is not None:
            return True
        # The event log may have a checkpoint that the storage lacks. Step 0 stands for none.
        return self._is_saved_on_any_rank(min_step=1)

    def find_header(self, training: int) -> Part | None:
        """Return rank 0's header of the latest saved state, or None if the run has none.

        A snapshot counts only if it has reached the training with the given number.
        """
        complete = complete_snapshots(self._memory.inherited.copies)
        if complete:
            latest_copies = complete[max(complete)]
            if latest_copies[0].part.training >= training:
                return latest_copies[0].part

        opened = self._checkpoints.open_latest(lambda source: source.parts[0])
        if opened is None:
            return None
        _, header = opened
        return header

    def find_or_skip_training(
        self, items: Items, *, fixed_interval: bool, is_rollback: bool
    ) -> FoundState | None:
        """Return the state of the current training, if it has one.

        If a later training has a saved state, this also marks the current one as skipped.

        The ranks may resume from the second latest snapshot, so that they repeat some steps and can
        verify the resume. The two flags limit that.

        Args:
            items: The script's objects, whose sharding determines what this rank reads.
            fixed_interval: Whether the script has set ``snapshot_every``. At most one step is then
                repeated for the verification.
            is_rollback: Whether the ranks have restarted after a numerical fault. No step is then
                repeated for the verification.

        Raises:
            CheckpointError: If the run has saved a checkpoint that is needed but unreadable.
            StateError: If the saved state does not match the script or the world size.
        """
        read = functools.partial(self._read, items)
        snapshot = self._find_snapshot(read, fixed_interval=fixed_interval, is_rollback=is_rollback)
        if snapshot is not None:
            return snapshot
        return self._find_checkpoint(read)

    def _find_checkpoint(self, read: _Read) -> FoundState | None:
        """Read the latest checkpoint, or this training's final one if a later training has run.

        Return None if no checkpoint has reached this training.
        """
        opened = self._checkpoints.open_latest(read)
        if opened is None:
            if self._announced_step is None:
                return None
            # The mount point of a file system that is not mounted looks like an empty directory.
            raise CheckpointError(
                f"this run has saved step {self._announced_step}, but "
                f"{self._context.checkpoint_dir} does not contain any of its checkpoints",
                hint=(
                    "check that the directory is mounted on all nodes, or add --resume never to "
                    "start at step 0"
                ),
            )

        manifest, saved = opened
        if saved.header.training == self._trainings.number:
            return FromCheckpoint(saved, manifest.directory)
        saved.close()  # Only its header is needed.
        if saved.header.training > self._trainings.number:
            return FromFinishedTraining(self._trainings.skip(saved.header, read))
        return None

    def _find_snapshot(
        self, read: _Read, *, fixed_interval: bool, is_rollback: bool
    ) -> FoundState | None:
        """Read the first intact snapshot that takes precedence over the checkpoints.

        Snapshots of earlier trainings are ignored. A snapshot of a later training shows that the
        current one has finished, so the result is then the current training's final checkpoint.
        """
        complete = complete_snapshots(self._memory.inherited.copies)
        if not complete:
            return None

        preferred = choose(
            complete, self._group.size, fixed_interval=fixed_interval, is_rollback=is_rollback
        )
        headers = [copies[0].part for copies in complete.values()]
        checkpoint = self._checkpoints.find_latest_position()
        for part in restore_order(headers, checkpoint, preferred=preferred):
            if part.training < self._trainings.number:
                continue
            found: FoundState | None
            if part.training > self._trainings.number:
                found = self._try_skip_training(part, read)
            elif part.previous in complete and self._is_uncommitted_result(part):
                # A Trainer that resumed after its last step would not write the final checkpoint
                # again, so it repeats the steps since the previous snapshot.
                continue
            else:
                found = self._from_memory(complete[part.snapshot], read)
            if found is not None:
                return found
        return None

    def _try_skip_training(self, later: Part, read: _Read) -> FromFinishedTraining | None:
        """Read this training's final checkpoint, which the snapshot of a later training names.

        Return None on all ranks if it is unreadable, as when the ranks failed before its commit. An
        earlier snapshot may then still be usable.
        """
        try:
            return FromFinishedTraining(self._trainings.skip(later, read))
        except CheckpointError as error:
            self._report_skipped(later, str(error))
            return None

    def _is_uncommitted_result(self, part: Part) -> bool:
        """Return whether the ranks failed between this final snapshot and its checkpoint."""
        # All ranks have gathered the same headers, so all or none enter the collective.
        return part.is_resumable_result and not self._is_saved_on_any_rank(min_step=part.step)

    def _report_skipped(self, part: Part, problem: str) -> None:
        self._group.report(f"warning: skipped the snapshot of step {part.step}: {problem}")

    def _is_saved_on_any_rank(self, *, min_step: int) -> bool:
        """Return whether the storage or the event log has a checkpoint of at least ``min_step``.

        This is collective. It reuses the listing of ``find_latest_position``, which must precede
        it.
        """
        latest, _ = self._checkpoints.latest_step_and_age()
        if self._announced_step is not None:
            latest = max(latest, self._announced_step)
        return self._group.is_true_on_any(latest >= min_step)

    def _read(self, items: Items, source: PartSource) -> SavedState:
        """Open a state, and verify its tensors if it belongs to the current training."""
        try:
            saved = SavedState(source, self._group.rank, self._group.size)
            if saved.header.training == self._trainings.number:
                size = saved.verify(lambda: dict(items.sharded_tensors()))
                _log.debug("state verified", step=saved.step, rank=self._group.rank, bytes=size)
        except BaseException:
            source.close()
            raise
        return saved

    def _from_memory(self, copies: list[PartCopy], read: _Read) -> FromSnapshot | None:
        """Read a snapshot, or return ``None`` on all ranks if any rank finds no intact copy."""
        part = copies[0].part
        saved = None
        problem = None
        try:
            saved = read(self._memory.inherited.source(part.snapshot))
        except CheckpointError as error:
            problem = str(error)
        if problem := self._group.first(problem, str):
            self._report_skipped(part, problem)
            if saved is not None:
                saved.close()
            return None
        assert saved is not None
        return FromSnapshot(saved, copies)
