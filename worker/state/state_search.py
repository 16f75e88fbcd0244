"""Finds and reads the saved state with which a training starts in restart mode."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import NamedTuple

from reknit._utils import log
from reknit._utils.errors import CheckpointError
from reknit.config.child_process_env import WorkerContext

from .checkpoints.rank_checkpoints import Checkpoints
from .declared.items import Items
from .group import Group
from .restore_order import restore_order
from .saved import SavedState, Source
from .snapshots.parts import Copy, Part, choose, complete_snapshots
from .snapshots.replicated import ReplicatedSnapshots
from .trainings import Trainings

_Read = Callable[[Source], SavedState]

_log = log.get("state")


class FromSnapshot(NamedTuple):
    """A state that was read from memory, with one copy of each rank's part."""

    saved: SavedState
    copies: list[Copy]


class FromCheckpoint(NamedTuple):
    """A state that was read from a checkpoint."""

    saved: SavedState
    directory: str


class FromFinishedTraining(NamedTuple):
    """The final state of a training that is skipped, because the saved run has started a later one."""

    saved: SavedState


Found = FromSnapshot | FromCheckpoint | FromFinishedTraining


class StateSearch:
    """Tries the snapshots and checkpoints of a run in their order of precedence.

    The public methods are collective.

    ``announced`` is the generation and the step of the run's latest checkpoint in the event log, if
    there is one.
    """

    def __init__(
        self,
        group: Group,
        context: WorkerContext,
        memory: ReplicatedSnapshots,
        checkpoints: Checkpoints,
        trainings: Trainings,
        *,
        announced: tuple[int, int] | None,
    ) -> None:
        self._group = group
        self._context = context
        self._memory = memory
        self._checkpoints = checkpoints
        self._trainings = trainings
        self._announced_checkpoint = announced

    def has_candidates(self) -> bool:
        """Return whether the run has a snapshot or a checkpoint, without reading or verifying it."""
        if complete_snapshots(self._memory.copies) or self._context.resume_run:
            return True
        return self._checkpoints.latest_position() is not None or self._is_saved(1)

    def find_header(self, training: int) -> Part | None:
        """Return rank 0's header of the latest snapshot that has reached a training, or of the latest checkpoint."""
        complete = complete_snapshots(self._memory.copies)
        if complete and (header := complete[max(complete)][0].part).training >= training:
            return header
        found = self._checkpoints.open_latest(lambda source: source.parts[0])
        return None if found is None else found[1]

    def find(self, items: Items, *, fixed_interval: bool, is_rollback: bool) -> Found | None:
        """Return the state of the current training, if it has one.

        The options are those of :func:`choose`.
        """
        read = functools.partial(self._read, items)
        found = self._find_snapshot(read, fixed_interval=fixed_interval, is_rollback=is_rollback)
        return found or self._find_checkpoint(read)

    def _find_checkpoint(self, read: _Read) -> Found | None:
        found = self._checkpoints.open_latest(read)
        if found is None and self._announced_checkpoint is not None:
            # The mount point of a file system that is not mounted looks like an empty directory.
            raise CheckpointError(
                f"this run has saved step {self._announced_checkpoint[1]}, but "
                f"{self._context.checkpoint_dir} does not contain any of its checkpoints",
                hint=(
                    "check that the directory is mounted on all nodes, or add --resume never to "
                    "start at step 0"
                ),
            )
        if found is None:
            return None
        manifest, saved = found
        if saved.header.training > self._trainings.number:
            return FromFinishedTraining(self._trainings.skip(saved.header, read))
        return (
            FromCheckpoint(saved, manifest.directory)
            if saved.header.training == self._trainings.number
            else None
        )

    def _find_snapshot(
        self, read: _Read, *, fixed_interval: bool, is_rollback: bool
    ) -> Found | None:
        """Read the first intact snapshot that takes precedence over the checkpoints."""
        if not (complete := complete_snapshots(self._memory.copies)):
            return None
        preferred = choose(
            complete, self._group.size, fixed_interval=fixed_interval, is_rollback=is_rollback
        )
        headers = [copies[0].part for copies in complete.values()]
        for part in restore_order(
            headers, self._checkpoints.latest_position(), preferred=preferred
        ):
            if part.training > self._trainings.number:
                try:
                    return FromFinishedTraining(self._trainings.skip(part, read))
                except CheckpointError as error:
                    # The ranks may have failed before they could commit it.
                    self._group.report(
                        f"warning: skipped the snapshot of step {part.step}: {error}"
                    )
            if part.training != self._trainings.number:
                continue
            if (
                part.is_result
                and part.planned
                and part.previous in complete
                and not self._is_saved(part.step)
            ):
                # A Trainer that resumed after its last step would not write the final checkpoint
                # again.
                continue
            if (found := self._from_memory(complete[part.snapshot], read)) is not None:
                return found
        return None

    def _is_saved(self, step: int) -> bool:
        """Return whether the checkpoint directory or the event log has a checkpoint with at least this step."""
        listed, _ = self._checkpoints.latest_step_and_age()
        _, announced = self._announced_checkpoint or (0, 0)
        return self._group.maximum([max(listed, announced)])[0] >= step

    def _read(self, items: Items, source: Source) -> SavedState:
        try:
            saved = SavedState(source, self._group.rank, self._group.size)
            if saved.header.training == self._trainings.number:
                size = saved.verify(lambda: dict(items.sharded_tensors()))
                _log.debug("state verified", step=saved.step, rank=self._group.rank, bytes=size)
        except CheckpointError:
            source.close()
            raise
        return saved

    def _from_memory(self, copies: list[Copy], read: _Read) -> FromSnapshot | None:
        """Read a snapshot, or return ``None`` on all ranks if any rank finds no intact copy of what it needs."""
        part = copies[0].part
        saved = None
        problem = None
        try:
            saved = read(self._memory.source(part.snapshot))
        except CheckpointError as error:
            problem = str(error)
        if problem := self._group.first(problem, str):
            self._group.report(f"warning: skipped the snapshot of step {part.step}: {problem}")
            if saved is not None:
                saved.close()
            return None
        assert saved is not None
        return FromSnapshot(saved, copies)
