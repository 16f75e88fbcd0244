"""Commits checkpoints while the broker is unreachable.

Normally every worker writes a share of a checkpoint, and the checkpoint service commits it. Without the broker, the
ring agrees on an *offline checkpoint* instead. The worker that computed the first micro-batch writes all of its files,
commits it and applies the retention policy.
"""

from __future__ import annotations

import contextlib
import sys

from reknit.checkpoint.commit import commit
from reknit.checkpoint.delete import delete, remove_directory, tidy
from reknit.checkpoint.latest import candidates
from reknit.checkpoint.local_cache import note_uploaded
from reknit.checkpoint.manifest import (
    INDEX_NUMBER,
    MANIFEST,
    Manifest,
    StoredFile,
    directory_name,
    is_offline_checkpoint,
    list_manifests,
)
from reknit.checkpoint.object_store import folder_at
from reknit.checkpoint.policy import expendable
from reknit.checkpoint.storage import Folder, is_address
from reknit.events import CheckpointFailed, CheckpointWritten
from reknit.runtime import log
from reknit.runtime.errors import CheckpointError, StoreUnreachable
from reknit.sampling.sample_order import known_course
from reknit.worker.ring import events as ev
from reknit.worker.ring.driver import RingDriver

_STORAGE_ERRORS = (CheckpointError, StoreUnreachable, OSError)
_log = log.get("checkpoint")


class OfflineCommitter:
    """Commits offline checkpoints from the writer's reports, and publishes the reports of all other checkpoints."""

    def __init__(self, shared: RingDriver) -> None:
        self._shared = shared
        self._files: dict[str, dict[int, CheckpointWritten]] = {}

    def started(self, checkpoint: str) -> None:
        """Note that this worker has started to write an offline checkpoint."""
        self._shared.send(ev.OfflineCheckpointStarted(checkpoint))

    def wait(self, timeout: float) -> None:
        """Wait until all started checkpoints are committed or have failed."""
        shared = self._shared
        if not shared.wait_until(lambda: not shared.state.offline_schedule.writing, timeout):
            _print(f"checkpoint failed: it was not committed within {timeout:g} s")

    def report(self, event: CheckpointWritten | CheckpointFailed) -> None:
        """Handle a written file or a failure. The last file of a checkpoint commits it on the calling thread."""
        if not is_offline_checkpoint(event.checkpoint):
            self._shared.sink.post(event)
        elif isinstance(event, CheckpointFailed):
            self._fail(event.checkpoint, event.step, event.reason)
        elif not event.waits:
            files = self._files.setdefault(event.checkpoint, {})
            files[event.chunk] = event
            if len(files) == event.chunks + 1:
                try:
                    self._commit(files)
                except _STORAGE_ERRORS as error:
                    self._fail(event.checkpoint, event.step, str(error))
                else:
                    self._finish(event.checkpoint)

    def _commit(self, files: dict[int, CheckpointWritten]) -> None:
        shared, context = self._shared, self._shared.context
        root = folder_at(context.checkpoint_dir)
        listed = list_manifests(root, context.job)
        lineage = candidates(listed, run=context.run, resume=context.resume, after=context.resume_run)
        parent = next((item.manifest.checkpoint for item in lineage if item.manifest is not None), "")
        manifest = commit(root, self._draft(files, parent))
        _print(
            f"checkpoint of step {manifest.step} written without the broker: {root / context.job / manifest.directory}"
        )
        shared.send(ev.OfflineCheckpointCommitted(manifest.step, sum(file.cost for file in files.values())))
        try:
            if is_address(context.checkpoint_dir):
                note_uploaded(context.checkpoint_dir, manifest)
            self._apply_retention(root)
        except _STORAGE_ERRORS as error:
            _log.warning("failed to delete old checkpoints; will retry after the next checkpoint", reason=str(error))

    def _draft(self, files: dict[int, CheckpointWritten], parent: str) -> Manifest:
        context, terms, index = self._shared.context, self._shared.terms, files[INDEX_NUMBER]
        course = known_course(terms)
        stored = {
            number: StoredFile(number=number, file=file.file, bytes=file.bytes, hash=file.hash, worker=file.worker)
            for number, file in files.items()
        }
        return Manifest(
            checkpoint=index.checkpoint,
            number=0,
            job=context.job,
            run=context.run,
            step=index.step,
            index=stored[INDEX_NUMBER],
            chunks=tuple(stored[number] for number in range(index.chunks)),
            epoch=course.epoch_of(index.step) if course else 0,
            seed=terms.seed if terms else 0,
            terms=terms,
            generation=index.generation,
            chain=index.chain,
            parent=parent,
            bytes=sum(file.bytes for file in files.values()),
            finite=index.finite,
        )

    def _apply_retention(self, root: Folder) -> None:
        context = self._shared.context
        listed = list_manifests(root, context.job)
        for path, _, _ in expendable(listed, run=context.run, keep=context.checkpoint_keep, goal=context.keep_best):
            delete(path)

    def _fail(self, checkpoint: str, step: int, reason: str) -> None:
        _print(f"checkpoint failed: {reason}")
        context = self._shared.context
        if not is_address(context.checkpoint_dir):  # Free the disk for the next attempt.
            path = folder_at(context.checkpoint_dir) / context.job / directory_name(step, checkpoint)
            with contextlib.suppress(OSError):
                if not (path / MANIFEST).exists():
                    tidy(path, frozenset())
                    remove_directory(path)
        self._finish(checkpoint)

    def _finish(self, checkpoint: str) -> None:
        self._files.pop(checkpoint, None)
        self._shared.send(ev.OfflineCheckpointEnded(checkpoint))


def _print(text: str) -> None:
    print(f"reknit: {text}", file=sys.stderr, flush=True)  # noqa: T201 - the worker's log
