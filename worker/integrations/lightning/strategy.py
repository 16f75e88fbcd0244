"""Who writes, and which files there are, as Lightning asks its strategy."""

from __future__ import annotations

import functools
import os
from typing import Any

from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.strategies import SingleDeviceStrategy
from lightning.pytorch.utilities.rank_zero import rank_zero_only
from torchmetrics.utilities import prints

from reknit.config.child_process_env import WORKER
from reknit.worker.integrations.lead_saves import LeadSaves


def reset_cached_ranks() -> None:
    """Reset the ranks that Lightning and torchmetrics cached if they were imported before ring mode was selected.

    Every ring worker is rank 0 until training starts. All Lightning modules share one ``rank_zero_only`` function.
    """
    if os.environ.get(WORKER):
        rank_zero_only.rank = 0
        vars(prints.rank_zero_only)["rank"] = 0


class RingStrategy(SingleDeviceStrategy):  # type: ignore[misc]
    """One device a worker; what processes would do together the ring does.

    Attributes:
        files: checkpoints that lie where callbacks put theirs, as all workers know them. On the disk there may be more:
            the lead writes while another one still comes to that place.
    """

    lead: bool  # this worker writes files and logs
    files: set[str]
    saves = LeadSaves()  # The Trainer replaces this default when it joins the ring.

    @classmethod
    def take(cls, strategy: SingleDeviceStrategy) -> RingStrategy:
        """Make this one of a strategy that Lightning has chosen."""
        strategy.__class__ = cls
        strategy.lead, strategy.files = True, set()
        return strategy  # type: ignore[no-any-return]

    def be_lead(self, *, lead: bool) -> None:
        """Write, or leave it to another worker."""
        self.lead = lead
        rank_zero_only.rank = int(not lead)

    @property
    def is_global_zero(self) -> bool:
        """See `Strategy`."""
        return self.lead

    def save_checkpoint(self, checkpoint: dict[str, Any], filepath: Any, storage_options: Any = None) -> None:
        """See `Strategy`."""
        self.files.add(os.fspath(filepath))
        write = functools.partial(self.checkpoint_io.save_checkpoint, checkpoint, filepath, storage_options)
        self.saves.save(write, lead=self.lead)

    def remove_checkpoint(self, filepath: Any) -> None:
        """See `Strategy`."""
        self.files.discard(os.fspath(filepath))
        super().remove_checkpoint(filepath)

    def look_at(self, callback: ModelCheckpoint) -> None:
        """Have a callback ask us whether a file is there; by that it chooses names."""
        folder = os.fspath(callback.dirpath or "")
        if os.path.isdir(folder):  # noqa: PTH112 - names as the callback has them
            self.files |= {os.path.join(folder, name) for name in os.listdir(folder)}  # noqa: PTH118, PTH208
        callback.file_exists = lambda filepath, _: os.fspath(filepath) in self.files
