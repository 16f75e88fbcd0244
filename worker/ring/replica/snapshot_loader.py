"""Loads the training state from the in-memory snapshots of this node."""

from __future__ import annotations

from collections.abc import Callable

from reknit._utils.errors import CheckpointError, StateError
from reknit.worker.state.snapshots.parts import Part

from . import serialization, snapshot_contents
from .flat_state import weights_are_finite
from .node_snapshot_files import NodeSnapshotFiles
from .snapshot_contents import Snapshot
from .tracked import Tracked


class UnusableSnapshot(LookupError):
    """Raised when a snapshot cannot be loaded. The tracked objects are then unchanged."""


class SnapshotLoader:
    """Verifies and loads the snapshots that any worker of this node has written.

    Args:
        files: The node's snapshot files.
        tracked: The objects that receive the state.
        invalidate_all: Discards all snapshots, including one that is being written.
    """

    def __init__(
        self, files: NodeSnapshotFiles, tracked: Tracked, invalidate_all: Callable[[], None]
    ) -> None:
        self._files = files
        self._tracked = tracked
        self._invalidate_all = invalidate_all

    def headers(self) -> list[Part]:
        """Return the headers of the snapshots on this node."""
        return list(self._files.pair.headers().values())

    def load(self, part: Part) -> tuple[Snapshot, bytes]:
        """Load a snapshot into the tracked objects, and return it with its sample ledger records.

        Raises:
            UnusableSnapshot: If the snapshot is unusable. The tracked objects are then unchanged.
            StateError: If the snapshot does not match the tracked objects.
        """
        with self._files.locked_for_reading() as is_locked:
            if not is_locked:
                raise UnusableSnapshot(
                    f"the snapshot of step {part.step} in the node's memory is being replaced"
                )
            try:
                snapshot, ledger = self._read(part)
            except (CheckpointError, OSError) as error:
                if (file := self._files.pair.find(part)) is not None:
                    # Snapshots alternate between two files. The next snapshot must overwrite this
                    # damaged file, because the second file may hold the only intact state.
                    file.invalidate()
                raise UnusableSnapshot(str(error)) from error

            try:
                serialization.load(self._tracked, snapshot.layout, snapshot.memory)
            except StateError:  # The next worker then resumes from a checkpoint.
                self._invalidate_all()
                raise
            return snapshot, ledger

    def _read(self, part: Part) -> tuple[Snapshot, bytes]:
        snapshot, ledger = snapshot_contents.read(self._files.pair, part)
        parameters = {name for name, _ in self._tracked.parameters()}
        if not weights_are_finite(snapshot.layout, snapshot.memory, parameters):
            raise CheckpointError(
                f"the snapshot of step {part.step} in the node's memory contains NaN or Inf weights"
            )
        return snapshot, ledger
