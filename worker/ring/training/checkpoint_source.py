"""Reads the checkpoints of a ring mode run from storage that may be unavailable."""

from __future__ import annotations

import time
from collections.abc import Callable

from reknit._utils import log
from reknit._utils.errors import CheckpointError, StoreUnreachable
from reknit.checkpoint import ring_format
from reknit.checkpoint.lineage import RunSelection, candidates
from reknit.checkpoint.local_cache import list_within
from reknit.checkpoint.manifest import Manifest
from reknit.checkpoint.ring_format import FlatCheckpoint
from reknit.checkpoint.storage import is_outage
from reknit.config.child_process_env import WorkerContext

_STORE_TIMEOUT = 3.0  # Seconds to wait for the storage while other workers may have the state.
_RETRY_PAUSE = 10.0  # Seconds between attempts to download a checkpoint.
_log = log.get("checkpoint")


class CheckpointSource:
    """Finds, opens and reads the latest checkpoint of a run.

    Attributes:
        error: The latest storage error while a method waits for the storage, and otherwise None.
    """

    def __init__(self, context: WorkerContext) -> None:
        self._context = context
        self.error: str | None = None

    def latest_manifest(self) -> Manifest | None:
        """Return the latest manifest, or raise ``StoreUnreachable`` after a short timeout."""
        context = self._context
        if not context.checkpoint_dir:
            return None
        listed = list_within(context.checkpoint_dir, context.job, timeout=_STORE_TIMEOUT)
        lineage = candidates(listed, RunSelection.of(context))
        for candidate in lineage:
            if candidate.manifest is not None:
                return candidate.manifest
        return None

    def read(self, checkpoint: FlatCheckpoint, offset: int, target: memoryview) -> None:
        """Read from a verified checkpoint, and retry for as long as the storage is unavailable."""
        while True:
            try:
                checkpoint.read(offset, target)
                return
            except CheckpointError as error:
                if not is_outage(error):
                    raise
                _log.warning("failed to read the checkpoint; retrying", error=str(error))
                self.error = str(error)
                time.sleep(_RETRY_PAUSE)
                self.error = None

    def wait_for_latest(
        self, earlier_error: str | None
    ) -> tuple[FlatCheckpoint | None, tuple[str, ...]]:
        """Call ``wait_for_latest_state``, and keep ``error`` up to date meanwhile.

        ``earlier_error`` is reported immediately, because an attempt can take minutes to fail.

        Returns:
            The checkpoint, if any, and the reasons why later checkpoints were skipped.
        """

        def record(error: str) -> None:
            self.error = error

        context = self._context
        self.error = earlier_error
        try:
            return wait_for_latest_state(
                context.checkpoint_dir,
                context.job,
                RunSelection.of(context),
                on_error=record,
            )
        finally:
            self.error = None


def wait_for_latest_state(
    directory: str, job: str, selection: RunSelection, *, on_error: Callable[[str], None]
) -> tuple[FlatCheckpoint | None, tuple[str, ...]]:
    """Call ``open_latest``, and retry while the store is unreachable or the local cache is full.

    An exception would reach the script and count as its failure, which can fail the run.
    ``on_error`` receives the message of each error.
    """
    while True:
        try:
            return ring_format.open_latest(directory, job, selection)
        except StoreUnreachable as error:
            _log.warning(
                "failed to restore the latest checkpoint; retrying",
                error=str(error),
                hint=error.hint,
            )
            on_error(str(error))
        time.sleep(_RETRY_PAUSE)
