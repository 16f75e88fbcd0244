"""The Lightning strategy for ring mode. It decides which worker writes files, and tracks the checkpoint files."""

from __future__ import annotations

import functools
import os
from typing import Any

from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.strategies import SingleDeviceStrategy
from lightning.pytorch.utilities.rank_zero import rank_zero_only
from torchmetrics.utilities import prints

from reknit.config.child_process_env import WORKER
from reknit.worker.integrations.coordinated_saves import CoordinatedSaves


def reset_cached_ranks() -> None:
    """Reset the ranks that Lightning and torchmetrics cached if they were imported before ring mode was selected.

    Every ring worker is rank 0 until training starts. All Lightning modules share one ``rank_zero_only`` function.
    """
    if os.environ.get(WORKER):
        rank_zero_only.rank = 0
        vars(prints.rank_zero_only)["rank"] = 0


class RingStrategy(SingleDeviceStrategy):  # type: ignore[misc]
    """A single-device Lightning strategy for ring workers. The ring performs all communication between workers.

    Attributes:
        files: The checkpoint paths that all workers agree on. The disk may hold more, because the main process can
            write a checkpoint before the other workers reach that point.
    """

    is_main: bool  # Whether this worker writes files and logs.
    files: set[str]
    saves = CoordinatedSaves()  # The Trainer replaces this default when it joins the ring.

    @classmethod
    def take(cls, strategy: SingleDeviceStrategy) -> RingStrategy:
        """Convert, in place, the single-device strategy that Lightning selected into a `RingStrategy`."""
        strategy.__class__ = cls
        strategy.is_main, strategy.files = True, set()
        return strategy  # type: ignore[no-any-return]

    def set_main_process(self, *, is_main: bool) -> None:
        """Set whether this worker is the main process, which writes logs and checkpoints."""
        self.is_main = is_main
        rank_zero_only.rank = int(not is_main)

    @property
    def is_global_zero(self) -> bool:
        """Whether this worker is the main process."""
        return self.is_main

    def save_checkpoint(self, checkpoint: dict[str, Any], filepath: Any, storage_options: Any = None) -> None:
        """Write a checkpoint from the main process. If that process fails, the new main process writes it."""
        self.files.add(os.fspath(filepath))
        write = functools.partial(self.checkpoint_io.save_checkpoint, checkpoint, filepath, storage_options)
        self.saves.save(write, is_main=self.is_main)

    def remove_checkpoint(self, filepath: Any) -> None:
        """Delete a checkpoint file, and remove it from the set of known files."""
        self.files.discard(os.fspath(filepath))
        super().remove_checkpoint(filepath)

    def track_files_of(self, callback: ModelCheckpoint) -> None:
        """Make a `ModelCheckpoint` look up existing files in memory, so that all workers choose the same names."""
        directory = os.fspath(callback.dirpath or "")
        if os.path.isdir(directory):  # noqa: PTH112 - The paths must match the callback's strings.
            self.files |= {os.path.join(directory, name) for name in os.listdir(directory)}  # noqa: PTH118, PTH208
        callback.file_exists = lambda filepath, _: os.fspath(filepath) in self.files
