"""Copies the training state at step boundaries for checkpoints, in-memory snapshots and joining workers.

A background thread copies the state from the start of a step while that step's forward and backward passes run.
Checkpoint files are written immediately, but are reported as complete only after the step is committed and the copy has
been verified against the workers' state digests.

Normally, each worker copies and writes only its part of a checkpoint, and the checkpoint service commits it. If a
writer is lost, the checkpoint fails and a new one is taken. While the broker is unreachable, the workers take an
*offline checkpoint* instead: the worker that computed the first micro-batch writes all files, commits the checkpoint
and applies the retention policy.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from functools import partial

import msgspec

from reknit.checkpoint.commit import commit
from reknit.checkpoint.delete import delete, remove_directory, remove_leftover_files
from reknit.checkpoint.latest import candidates
from reknit.checkpoint.local_cache import mark_uploaded
from reknit.checkpoint.manifest import (
    INDEX_NUMBER,
    MANIFEST,
    Manifest,
    StoredFile,
    assign,
    directory_name,
    draft_manifest,
    file_numbers,
    is_offline_checkpoint,
    last_checkpoint_id,
    list_manifests,
    measured_checkpoint_id,
    offline_checkpoint_id,
)
from reknit.checkpoint.object_store import storage_path
from reknit.checkpoint.policy import find_deletable
from reknit.checkpoint.storage import StoragePath, is_address
from reknit.checkpoint.tensor_layout import chunk_count, chunk_span
from reknit.config.child_process_env import RunContext
from reknit.events import (
    CheckpointCommitted,
    CheckpointFailed,
    CheckpointHeld,
    CheckpointWritten,
    Event,
    Range,
    Terms,
)
from reknit.runtime import _torch_compat, log
from reknit.runtime.errors import CheckpointError, StateError, StoreUnreachable
from reknit.worker.process.script_misuse import print_notice
from reknit.worker.ring.collective.step_agreement import Committed
from reknit.worker.ring.protocol import events as ev
from reknit.worker.ring.protocol.checkpoint_timing import FINAL_RETRY_PAUSES
from reknit.worker.ring.protocol.tasks import StateCopy
from reknit.worker.ring.runtime.driver import RingDriver
from reknit.worker.ring.runtime.ledger_queue import LedgerQueue
from reknit.worker.state.checkpoints.writer import Writer
from reknit.worker.state.snapshots.buffers import Snapshot

from .background_snapshots import BackgroundSnapshots
from .digest import OptimizerDigest, Tensors, WeightsDigest
from .flat_state import views, weights_are_finite
from .snapshotter import Snapshotter
from .tracked import Tracked

STANDBY_WRITERS = 2
"""The number of workers, besides the first, that report a checkpoint even if they write none of its files."""
_MAX_ABANDONED = 2  # Each cancelled checkpoint keeps its copy of the state for as long as the storage hangs.
_UNCONFIRMED = "the workers that were writing it did not confirm it"
_Versions = tuple[dict[int, int], dict[int, int]]
"""The version counters of the parameters and of the buffers, by tensor ID."""


class Checkpointer:
    """Copies the training state at step boundaries for checkpoints, in-memory snapshots and joining workers.

    Args:
        driver: The interface to the ring protocol.
        tracked: The tracked objects.
        snapshotter: Copies the state for checkpoints and joining workers.
        digests: The digests that a copy must match, or None if the workers do not compare their weights.
        export_script: Returns the serialized ``ScriptState``.
        export_ledger: Returns the records of committed steps that may not be in the event log yet.
        event_log: Returns the ID of the event log, which fences the commits that bypass the broker.
        done: The number of completed steps in a state that the script has loaded itself.

    Attributes:
        checkpoint_id: The ID of the latest checkpoint, or an empty string.
        checkpoint_step: The step before which the latest checkpoint is taken, or -1.
        stall_seconds: The CPU time that the training thread has spent on that checkpoint.
        memory: The snapshots in the node's memory.
    """

    def __init__(
        self,
        driver: RingDriver,
        tracked: Tracked,
        snapshotter: Snapshotter,
        digests: tuple[WeightsDigest, OptimizerDigest] | None,
        *,
        export_script: Callable[[], bytes] = bytes,
        export_ledger: Callable[[], bytes] = bytes,
        event_log: Callable[[], str] = str,
        done: int = 0,
    ) -> None:
        context = driver.context
        self.memory = BackgroundSnapshots(context, tracked, export_ledger, export_script)
        self.checkpoint_step = self._changed_at = self._torn_at = -1
        self.stall_seconds = 0.0
        self._digests = digests
        self._export_script = export_script
        self._lock = threading.Lock()
        self._copied: dict[int, tuple[str, Snapshot, tuple[str, ...]]] = {}
        self._agreed_digests: tuple[int, int, int] = (-1, 0, 0)
        self._worker = context.worker
        self._driver = driver
        self._offline = OfflineCommitter(driver, done, event_log)
        self._post = self._offline.report
        self._tracked = tracked
        self._snapshotter = snapshotter
        self._export_ledger = export_ledger
        self._versions: _Versions = {}, {}
        self._changes_weights_early = False  # Whether the script modifies weights before its micro-batch loop.
        self._writer = self._create_writer() if context.checkpoint_dir else None
        self._warm = False
        self._scheduled: tuple[str, Committed] | None = None
        self.checkpoint_id = ""
        self._agreed_id = ""  # The latest checkpoint that the ring agreed on.

    def _create_writer(self) -> Writer:
        context = self._driver.context
        return Writer(
            context.worker,
            job=context.job,
            checkpoint_dir=context.checkpoint_dir,
            keep=context.checkpoint_keep,
            upload_limit=context.upload_limit * 2**20 / max(1, context.nproc_per_node),
            post=self._post,
            finite=self._is_finite,
        )

    def on_event(self, event: Event) -> None:
        """Handle an event of the checkpoint service. This runs on the bus thread."""
        if isinstance(event, CheckpointCommitted | CheckpointFailed) and self._writer is not None:
            self._writer.cancel(event.checkpoint)

    def schedule(self, committed: Committed) -> None:
        """Schedule the checkpoint that the ring agreed to take after a step, if there is one.

        The ring can agree on the same ID twice if a worker received the request late. The second time is ignored.
        """
        checkpoint = committed.decision.checkpoint
        if checkpoint and checkpoint != self._agreed_id:
            self._agreed_id = checkpoint
            self._schedule(committed, checkpoint)

    def _schedule(self, committed: Committed, checkpoint: str) -> None:
        self._scheduled = (checkpoint, committed)
        self.checkpoint_id, self.checkpoint_step = checkpoint, committed.step + 1

    def begin_step(self, step: int, last: Committed | None) -> None:
        """Start a checkpoint or an in-memory snapshot of the state before ``step``, if either is due.

        ``last`` is the preceding step. Pass None to skip the in-memory snapshot.
        """
        self.start_checkpoint(step)
        if last is not None and step != self.checkpoint_step:
            self.memory.begin(step, last)
        copying = self._is_copying(step)
        if copying and self._changes_weights_early:
            self.wait()
        self._versions = self._tensor_versions() if copying else ({}, {})

    def before_micro_batches(self, step: int) -> None:
        """Check whether the script has modified the training state while it is being copied in the background.

        Such a copy cannot be compared with the step's digests. If the script modified weights without waiting for the
        copy, the copy may be inconsistent and is discarded.
        """
        if self._is_copying(step) and self._versions[0] and self._versions != (current := self._tensor_versions()):
            self._changed_at = step
            before = self._versions[0]
            if not self._changes_weights_early and any(before.get(key, new) != new for key, new in current[0].items()):
                self._changes_weights_early, self._torn_at = True, step

    def save_evaluated(self, committed: Committed, *, next_step_started: bool) -> None:
        """Take a checkpoint of the state that was just evaluated, because it may be the best so far."""
        step = committed.step + 1
        if self._writer is not None and self.checkpoint_step != step:
            self._schedule(committed, measured_checkpoint_id(self._driver.context.run, step, committed.generation))
            if next_step_started:
                self.start_checkpoint(step)
        self.wait()  # The script can modify the weights before its micro-batch loop.

    def save_final(self, last: Committed | None) -> str | None:
        """Save the final state, and wait until it is durable.

        Args:
            last: The last step of the run, or None if other workers save the state.

        Returns:
            Why this worker cannot confirm that the state is saved. None if it is, or if the run has no checkpoints.
        """
        state = self._driver.state
        self.wait()
        if self._writer is None or state.saved_step >= state.total:
            return None
        try:
            self._snapshotter.measure()
        except StateError:  # `SerializabilityCheck` has warned that this run cannot have checkpoints.
            return None
        error = _UNCONFIRMED if last is None else self._save_with_retries(last)
        return None if state.saved_step >= state.total else error

    def _save_with_retries(self, last: Committed) -> str | None:
        """Write the final checkpoint until an attempt succeeds, or return the reason for giving up.

        All workers receive the same failures, so they derive the same writers and ID for each attempt.
        """
        driver = self._driver
        pauses = iter(FINAL_RETRY_PAUSES)
        lost: set[str] = set()
        offline = last.decision.offline
        attempt = 0
        while owners := _final_writers(last.owners, driver.state.ring, lost):
            self._start_final(msgspec.structs.replace(last, owners=owners), attempt, offline=offline)
            if offline and owners[0].worker != self._worker:
                self.close(self._remaining_wait())  # The other workers may still reach the broker and need these files.
                break
            failure = self._wait_for_final_commit(offline=offline)
            if driver.state.saved_step >= driver.state.total:
                if offline:
                    self.close(self._remaining_wait())  # The writer's thread applies the retention policy.
                return None
            if failure is None and not self._remaining_wait():
                if driver.state.leave_reason:
                    return "it was not committed within the grace period"
                return f"timed out waiting for {driver.context.checkpoint_dir} or for the checkpoint service"
            if failure is None:
                offline = True
                continue
            if failure.unshared and driver.context.max_nodes > 1:
                return None  # As in restart mode, the launcher has warned that such nodes cannot have checkpoints.
            pause = 0.0 if failure.lost else next(pauses, None)
            if pause is None or pause >= self._remaining_wait():
                return failure.reason
            time.sleep(pause)
            lost.update(failure.lost)
            attempt += 1
        return _UNCONFIRMED

    def _remaining_wait(self) -> float:
        return self._driver.state.checkpoint_wait(time.monotonic())

    def _confirm_final(self) -> None:
        """Wait for the copy of the final state, and verify it against the digests that all workers agreed on."""
        self.wait()
        state = self._driver.state
        self.confirm(state.total, *state.digests(state.total))

    def _wait_for_final_commit(self, *, offline: bool) -> CheckpointFailed | None:
        """Wait until the final checkpoint is committed, fails, times out or loses the broker. Return its failure."""
        driver = self._driver
        with driver.lock:
            while driver.state.saved_step < driver.state.total:
                if (failure := driver.state.checkpoint_failure(self.checkpoint_id)) is not None:
                    return failure
                has_lost_broker = driver.sink.offline and not offline
                if has_lost_broker or not self._remaining_wait():
                    break
                driver.wait(0.25)
        return None

    def _start_final(self, last: Committed, attempt: int, *, offline: bool) -> None:
        """Start an attempt to save the state after the step ``last``. A checkpoint in progress serves as the first."""
        step = last.step + 1
        is_started = self.checkpoint_step == step and is_offline_checkpoint(self.checkpoint_id) == offline
        if attempt or not is_started:
            make_id = offline_checkpoint_id if offline else last_checkpoint_id
            if self._torn_at == step:  # Only the earlier copies are invalid, because the script is blocked now.
                self.memory.discard()
                self._torn_at = -1
            self._schedule(last, make_id(self._driver.context.run, step, last.generation, attempt))
        self.start_checkpoint(step)
        self._confirm_final()
        self._driver.send(ev.FinalCheckpointTaken(self.checkpoint_id))

    def start_checkpoint(self, step: int) -> None:
        """Start to copy the state before ``step`` if a checkpoint is scheduled for it."""
        if not self._warm and step > 0 and (self._writer is not None or self._driver.state.generation > 0):
            # The state has its final size after the first optimizer step. Touch the memory before it is needed.
            self._warm = True
            # `SerializabilityCheck` reports an unserializable state, and training continues.
            with contextlib.suppress(StateError):
                if self._writer is not None:
                    expected = [owner.worker for owner in self._driver.state.owners] or [self._worker]
                    self._snapshotter.prepare(partial(self._assigned_bytes, expected))
                else:
                    self._snapshotter.measure()
        if self._scheduled is None or self._writer is None:
            return
        checkpoint, committed = self._scheduled
        self._scheduled = None
        if committed.step + 1 != step:
            return
        writers = [r.worker for r in committed.owners]
        offline = is_offline_checkpoint(checkpoint)
        if offline:
            writers = writers[:1]
        if self._worker not in writers or not self._prepare_writer(checkpoint, step):
            return
        if offline:
            self._offline.started(checkpoint)
        cpu_start = time.thread_time()
        if self._digests is not None:
            self._digests[0].renew()
        future = self._start(committed, checkpoint, writers)
        if future is not None:
            script = self._export_script()
            self.stall_seconds = time.thread_time() - cpu_start
            future.add_done_callback(lambda done: self._write(done, checkpoint, writers, script))

    def _prepare_writer(self, checkpoint: str, step: int) -> bool:
        """Handle cancelled checkpoints that block the writer, and return whether a new one may start."""
        assert self._writer is not None
        abandoned = self._writer.count_abandoned()
        if abandoned and step == self._driver.state.total:  # The final checkpoint must not wait for those files.
            self._writer.close(0.0)
            self._writer = self._create_writer()
        elif abandoned >= _MAX_ABANDONED and not is_offline_checkpoint(checkpoint):
            self._fail(checkpoint, step, f"earlier writes to {self._driver.context.checkpoint_dir} are still blocked")
            return False
        return True

    def copy_for_joining_workers(self, step: int, chain: int) -> None:
        """Copy the state before ``step`` for all joining workers that wait for it."""
        generation, ledger = self._driver.state.generation, self._export_ledger()
        self._driver.send(ev.CopyStarted(step))
        try:
            script = self._export_script()
            future = self._snapshotter.begin(step, chain=chain, generation=generation, for_joining_workers=True)
        except StateError as error:  # Every other worker would fail in the same way.
            self._driver.send(ev.CopyFailed(str(error), permanent=True))
            return
        future.add_done_callback(lambda done: self._serve_copy(done, ledger, script))

    def wait(self) -> None:
        """Wait until all background copies of the training state are done, so that the weights can be modified."""
        self._snapshotter.wait()
        self.memory.wait()

    def close(self, seconds: float) -> None:
        """Close the checkpoint writer, waiting up to ``seconds`` for the files that it is still writing."""
        if self._writer is not None:
            self._writer.close(seconds)

    def _start(self, committed: Committed, checkpoint: str, writers: Sequence[str]) -> Future[Snapshot] | None:
        step, digests = committed.step + 1, self._digests
        try:
            return self._snapshotter.begin(
                step,
                chain=committed.chain,
                generation=committed.generation,
                part=partial(self._assigned_bytes, writers),
                digest=partial(_digests_of, digests[0].reader(), digests[1]) if digests is not None else None,
            )
        except StateError as error:
            self._post(CheckpointFailed(checkpoint=checkpoint, reason=str(error), step=step, worker=self._worker))
            return None

    def _write(self, done: Future[Snapshot], checkpoint: str, writers: Sequence[str], script: bytes) -> None:
        assert self._writer is not None
        error = done.exception()
        if error is not None:
            self._post(CheckpointFailed(checkpoint=checkpoint, reason=str(error), worker=self._worker))
            return
        snapshot = done.result()
        snapshot.script = script
        # The files are written while the step that confirms them is computed.
        files = self._assigned_files(writers, snapshot.layout.total)
        self._writer.write(snapshot, checkpoint, files, writers=writers, held=True)
        with self._lock:
            self._copied[snapshot.step] = (checkpoint, snapshot, tuple(writers))
        self._release_if_confirmed()

    def _is_copying(self, step: int) -> bool:
        return self.checkpoint_step == step or self.memory.is_pending(step)

    def _tensor_versions(self) -> _Versions:
        parameters, buffers = (
            {id(tensor): _torch_compat.tensor_version(tensor) for _, tensor in named}
            for named in (self._tracked.parameters(), self._tracked.buffers())
        )
        return parameters, buffers

    def _is_finite(self, snapshot: Snapshot) -> bool:
        parameters = {name for name, _ in self._tracked.parameters()}
        return weights_are_finite(snapshot.layout, snapshot.memory, parameters, snapshot.first)

    def confirm(self, step: int, weights: int, state: int) -> None:
        """Record the workers' agreed digests of the state before ``step``, and verify the snapshots against them."""
        if step == self._changed_at:
            weights = state = 0
        with self._lock:
            self._agreed_digests = (step, weights, state)
        self._release_if_confirmed()
        self.memory.committed(step, partial(self._check_memory_snapshot, weights))

    def _check_memory_snapshot(self, weights: int, snapshot: Snapshot) -> str:
        found = 0
        if weights and self._digests is not None:
            with contextlib.suppress(KeyError, ValueError):  # The script has replaced layers since the copy was taken.
                found = self._digests[0].reader()(views(snapshot.layout, snapshot.memory))
        return self._describe_mismatch(snapshot.step, (found,), (weights,))

    def discard(self) -> None:
        """Discard all pending snapshots and fail their checkpoints, because a peer's state was loaded."""
        self.memory.discard()
        with self._lock:
            discarded, self._copied = list(self._copied.values()), {}
        for checkpoint, snapshot, _ in discarded:
            assert self._writer is not None
            self._writer.cancel(checkpoint)
            self._fail(checkpoint, snapshot.step, "its state differed from the state of the other workers")

    def _release_if_confirmed(self) -> None:
        """Let the writer report a checkpoint once both its snapshot and the workers' agreed digests are available."""
        with self._lock:
            step, weights, state = self._agreed_digests
            ready = self._copied.pop(step, None)
            # The checkpoint service times out checkpoints that missed their comparison, but not offline ones.
            missed = [
                copied_step
                for copied_step, (name, _, _) in self._copied.items()
                if copied_step < step and is_offline_checkpoint(name)
            ]
            abandoned = [(self._copied.pop(copied_step)[0], copied_step) for copied_step in missed]
        for name, copied_step in abandoned:
            assert self._writer is not None
            self._writer.cancel(name)
            self._fail(name, copied_step, "the snapshot was completed too late to be verified")
        if ready is None:
            return
        checkpoint, snapshot, writers = ready
        check = partial(self._describe_mismatch, step, snapshot.digests, (weights, state))
        self._release(checkpoint, snapshot, writers, check)

    def _describe_mismatch(self, step: int, found: Sequence[int], agreed: Sequence[int]) -> str:
        """Return why the snapshot of ``step`` is invalid, or an empty string. A digest of 0 is not compared."""
        if step == self._torn_at:
            return (
                "the script modified the weights during the snapshot; later snapshots will block the script until "
                "they are complete"
            )
        if any(own and other and own != other for own, other in zip(found, agreed, strict=True)):
            return "its snapshot does not match the digest that the workers agreed on, which may indicate faulty memory"
        return ""

    def _fail(self, checkpoint: str, step: int, reason: str) -> None:
        reason = f"{self._worker}: {reason}"
        self._post(CheckpointFailed(checkpoint=checkpoint, reason=reason, step=step, worker=self._worker))

    def _assigned_files(self, writers: Sequence[str], total: int) -> Sequence[int]:
        """Return the numbers of the files that this worker writes for a state of ``total`` bytes."""
        assert self._writer is not None
        return assign(file_numbers(chunk_count(total, self._writer.chunk_bytes)), writers).get(self._worker, ())

    def _assigned_bytes(self, writers: Sequence[str], total: int) -> range:
        """Return the byte range of this worker's files, which are consecutive, in a state of ``total`` bytes."""
        assert self._writer is not None
        chunks = (number for number in self._assigned_files(writers, total) if number != INDEX_NUMBER)
        spans = [chunk_span(total, self._writer.chunk_bytes, chunk) for chunk in chunks]
        return range(spans[0][0], spans[-1][1]) if spans else range(0)

    def _release(self, checkpoint: str, snapshot: Snapshot, writers: tuple[str, ...], check: Callable[[], str]) -> None:
        assert self._writer is not None
        snapshot.seconds += self.stall_seconds
        self._writer.release(checkpoint, check)
        if not self._assigned_files(writers, snapshot.layout.total) and self._worker in writers[: 1 + STANDBY_WRITERS]:
            # The first worker writes a small state alone. If it dies before its first report, the service learns from
            # this event that the checkpoint has lost a writer.
            self._driver.sink.post(
                CheckpointHeld(
                    checkpoint=checkpoint,
                    step=snapshot.step,
                    worker=self._worker,
                    chunks=chunk_count(snapshot.layout.total, self._writer.chunk_bytes),
                    generation=snapshot.generation,
                    chain=snapshot.chain,
                    writers=writers,
                )
            )

    def _serve_copy(self, done: Future[Snapshot], ledger: bytes, script: bytes) -> None:
        error = done.exception()
        if error is not None:  # The joining workers then try a different source.
            self._driver.send(ev.CopyFailed(f"the snapshot failed: {error}"))
            return
        snapshot = done.result()
        self._driver.send(
            ev.CopyFinished(
                StateCopy(snapshot.step, snapshot.chain, snapshot.layout.encode(), snapshot.memory, ledger, script)
            )
        )


def _final_writers(owners: Sequence[Range], ring: Sequence[str], lost: set[str]) -> tuple[Range, ...]:
    """Return the remaining owners of the last step or, if all are lost, one other member, such as a spare."""
    remaining = tuple(owner for owner in owners if owner.worker not in lost)
    others = tuple(Range(worker=worker, first=0, end=0) for worker in ring if worker not in lost)
    return remaining or others[:1]


def _digests_of(weights: Callable[[Tensors], int], optimizers: OptimizerDigest, tensors: Tensors) -> tuple[int, int]:
    try:
        return weights(tensors), optimizers.of(tensors)
    except KeyError:  # The script has replaced layers, so the names differ.
        return 0, 0


_STORAGE_ERRORS = (CheckpointError, StoreUnreachable, OSError)
_log = log.get("checkpoint")


class OfflineCommitter:
    """Commits the checkpoints that are written without the broker, and publishes the progress of all others."""

    def __init__(self, driver: RingDriver, done: int, event_log: Callable[[], str]) -> None:
        self._driver = driver
        self._event_log = event_log
        self._done = done  # The steps in a state that the script has loaded itself have no ledger records.
        self._files: dict[str, dict[int, CheckpointWritten]] = {}

    def started(self, checkpoint: str) -> None:
        """Record that this worker has started to write a checkpoint while the broker is unreachable."""
        self._driver.send(ev.OfflineCheckpointStarted(checkpoint))

    def report(self, event: CheckpointWritten | CheckpointFailed) -> None:
        """Publish a checkpoint writer's report or, without the broker, commit the checkpoint after its last file."""
        if not is_offline_checkpoint(event.checkpoint):
            self._driver.sink.post(event)
        elif isinstance(event, CheckpointFailed):
            self._fail(event.checkpoint, event.step, event.reason)
        elif not event.waits:
            self._driver.send(ev.CheckpointEventReceived(event))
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
        driver, context = self._driver, self._driver.context
        root = storage_path(context.checkpoint_dir)
        parent = latest_manifest(root, context)
        draft = draft_offline(files, parent, context=context, terms=driver.terms, ledger=driver.ledger, done=self._done)
        manifest = commit(root, draft, self._event_log())
        print_notice(
            f"checkpoint of step {manifest.step} written without the broker: {root / context.job / manifest.directory}"
        )
        driver.send(ev.OfflineCheckpointCommitted(manifest.step, sum(file.cost for file in files.values())))
        try:
            if is_address(context.checkpoint_dir):
                mark_uploaded(context.checkpoint_dir, manifest)
            self._apply_retention(root)
        except _STORAGE_ERRORS as error:
            _log.warning("failed to delete old checkpoints; will retry after the next checkpoint", reason=str(error))

    def _apply_retention(self, root: StoragePath) -> None:
        context = self._driver.context
        listed = list_manifests(root, context.job)
        for path, _, _ in find_deletable(listed, run=context.run, keep=context.checkpoint_keep, goal=context.keep_best):
            delete(path)

    def _fail(self, checkpoint: str, step: int, reason: str) -> None:
        print_notice(f"checkpoint failed: {reason}")
        context = self._driver.context
        if not is_address(context.checkpoint_dir):  # Free the disk for the next attempt.
            path = storage_path(context.checkpoint_dir) / context.job / directory_name(step, checkpoint)
            with contextlib.suppress(OSError):
                if not (path / MANIFEST).exists():
                    remove_leftover_files(path, frozenset())
                    remove_directory(path)
        self._driver.send(ev.CheckpointEventReceived(CheckpointFailed(checkpoint=checkpoint, reason=reason)))
        self._finish(checkpoint)

    def _finish(self, checkpoint: str) -> None:
        self._files.pop(checkpoint, None)
        self._driver.send(ev.OfflineCheckpointEnded(checkpoint))


def latest_manifest(root: StoragePath, context: RunContext) -> Manifest | None:
    """Return the latest checkpoint in the lineage of a run."""
    listed = list_manifests(root, context.job)
    lineage = candidates(listed, run=context.run, resume=context.resume, after=context.resume_run)
    return next((item.manifest for item in lineage if item.manifest is not None), None)


def draft_offline(
    files: dict[int, CheckpointWritten],
    parent: Manifest | None,
    *,
    context: RunContext,
    terms: Terms | None,
    ledger: LedgerQueue,
    done: int,
) -> Manifest:
    """Return the manifest of a checkpoint that one process has written without the checkpoint service."""
    index = files[INDEX_NUMBER]
    stored = [
        StoredFile(number=number, file=file.file, bytes=file.bytes, hash=file.hash, worker=file.worker)
        for number, file in files.items()
    ]
    return draft_manifest(
        stored,
        checkpoint=index.checkpoint,
        job=context.job,
        run=context.run,
        step=index.step,
        terms=terms,
        generation=index.generation,
        chain=index.chain,
        verified_steps=_verified_steps(index.step, parent, terms, ledger, done),
        parent=parent.checkpoint if parent is not None else "",
        workers=0,
        finite=index.finite,
    )


def _verified_steps(step: int, parent: Manifest | None, terms: Terms | None, ledger: LedgerQueue, done: int) -> int:
    """Extend the verified steps of the previous checkpoint with the records that were not published."""
    first, verified = (parent.step, parent.verified_steps_for(terms)) if parent is not None else (0, 0)
    if done > first:
        return 0
    return step if verified == first and ledger.covers(first, step) else min(verified, step)
