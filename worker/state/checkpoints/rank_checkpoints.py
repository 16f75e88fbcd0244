"""Writes the in-memory snapshots of restart mode to storage.

Each rank writes the chunk files of its part in the background, directly from its snapshot, and rank 0 then writes the
manifest. Saving works even if the message broker is unavailable.
"""

from __future__ import annotations

import dataclasses
import itertools
import math
import os
import queue
import socket
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress

import xxhash

from reknit.checkpoint.commit import commit
from reknit.checkpoint.delete import remove_directory, remove_leftover_files
from reknit.checkpoint.latest import candidates, read_latest_on_all_ranks
from reknit.checkpoint.local_cache import list_checkpoints, mark_uploaded
from reknit.checkpoint.manifest import (
    INDEX_NUMBER,
    MANIFEST,
    Manifest,
    StoredFile,
    draft_manifest,
    parse_directory,
    run_of,
)
from reknit.checkpoint.object_store import RETRY_TIMEOUT, storage_path
from reknit.checkpoint.run_record import is_fenced
from reknit.checkpoint.storage import StoragePath, is_address
from reknit.checkpoint.tensor_layout import Layout
from reknit.config.child_process_env import WorkerContext
from reknit.events import CheckpointCommitted, CheckpointFailed, CheckpointWritten
from reknit.runtime import msgpack_codec
from reknit.runtime.errors import CheckpointError, ReknitError, StoreUnreachable
from reknit.worker.process import agent_channel
from reknit.worker.state.description import Description
from reknit.worker.state.group import Group
from reknit.worker.state.saved import SavedState, Source
from reknit.worker.state.snapshots.buffers import Snapshot
from reknit.worker.state.snapshots.contents import WrittenPart
from reknit.worker.state.snapshots.parts import Part, SnapshotId

from .chunk_plan import ChunkPlan
from .layout import build_layout
from .source import CheckpointSource, encode_parts
from .writer import CHUNK_BYTES, Writer

_Outcome = tuple[list[StoredFile], bool, str]
"""The files that a rank has written, whether its parameters are finite, and its error, if any."""


@dataclasses.dataclass(slots=True)
class _Pending:
    """A checkpoint that is being written."""

    checkpoint: str
    parts: list[Part]
    after_failure: bool
    evaluation: Mapping[str, float] | None
    unwritten: int  # The number of this rank's files that are not on a disk yet.
    missing: int  # The number of this rank's files that are not in their final location yet.
    start_time: float = dataclasses.field(default_factory=time.monotonic)
    files: list[StoredFile] = dataclasses.field(default_factory=list)
    finite: bool = True
    cpu_seconds: float = 0.0
    error: str = ""

    @property
    def step(self) -> int:
        return self.parts[0].step


class Checkpoints:
    """The checkpoints of one run. The methods that find, start or finish a checkpoint are collective."""

    def __init__(self, group: Group, agent: socket.socket, context: WorkerContext, event_log: str = "") -> None:
        self.event_log = event_log
        """The event log on whose behalf rank 0 commits. See :func:`commit`."""
        self._group, self._agent, self._context = group, agent, context
        self._results: queue.SimpleQueue[CheckpointWritten | CheckpointFailed] = queue.SimpleQueue()
        # A run that has two event logs can give two checkpoints the same ID, so the files must have different names.
        suffix = f"-{xxhash.xxh32_hexdigest(event_log.encode())[:4]}" if event_log else ""
        self._writer = Writer(
            f"rank{group.rank}{suffix}",
            job=context.job,
            checkpoint_dir=context.checkpoint_dir,
            post=self._results.put,
            finite=lambda snapshot: self._finite_checks.pop(snapshot, lambda: True)(),
            keep=context.checkpoint_keep,
            upload_limit=context.upload_limit * 2**20 / int(os.environ["LOCAL_WORLD_SIZE"]),
        )
        self._finite_checks: dict[Snapshot, Callable[[], bool]] = {}
        self._background = ThreadPoolExecutor(1, "reknit-commit")
        self._committed: Future[bool] | None = None
        self.cpu_seconds = 0.0
        """The CPU time that this rank spent on the files of the latest checkpoint."""
        self._pending: _Pending | None = None
        self._parent = ""
        self._listed: Manifest | None = None

    @property
    def has_pending(self) -> bool:
        """Whether a checkpoint has been started but not yet committed. The value is the same on all ranks."""
        return self._pending is not None

    @property
    def snapshot_in_use(self) -> SnapshotId | None:
        """The snapshot from whose memory this rank may still be writing files."""
        self.is_writing()
        pending = self._pending
        return pending.parts[0].snapshot if pending is not None and pending.unwritten > 0 else None

    def _latest(self, *, timeout: float = 0.0) -> Manifest | None:
        """Return the manifest of the latest checkpoint that this run may resume from, without reading its files.

        Raises:
            StoreUnreachable: If the object store does not respond within ``timeout`` seconds.
        """
        context = self._context
        listed = list_checkpoints(context.checkpoint_dir, context.job, timeout=timeout)
        usable = candidates(listed, run=context.run, resume=context.resume, after=context.resume_run)
        manifest = next((item.manifest for item in usable if not item.problem), None)
        self._parent = manifest.checkpoint if manifest is not None else ""
        return manifest

    def latest_step_and_age(self) -> tuple[int, float]:
        """Return the step of the checkpoint that :meth:`has_newer` found, and the seconds since its commit.

        Without a checkpoint, the step is 0 and the age is infinite.
        """
        latest = self._listed
        ours = (latest.step, max(0.0, time.time() - latest.created)) if latest is not None else (0, math.inf)
        step, age = self._group.maximum(ours if self._group.rank == 0 else (0, 0.0))
        return int(step), age

    def has_newer(self, part: Part) -> bool:
        """Return whether the latest checkpoint is newer than an in-memory snapshot, which may be stale."""
        latest = None
        if self._group.rank == 0:
            with suppress(StoreUnreachable):
                latest = self._listed = self._latest()
        newer = (
            latest is not None
            and latest.run == self._context.run
            and (latest.generation, latest.step) > (part.snapshot[0], part.step)
        )
        return bool(self._group.maximum([newer])[0])

    def open_latest(self, read: Callable[[Source], SavedState]) -> tuple[Manifest, SavedState] | None:
        """Return the latest checkpoint that all ranks can read, or ``None`` if there is no checkpoint at all.

        Args:
            read: Reads this rank's state from a checkpoint, and raises ``CheckpointError`` if it is damaged.

        Raises:
            CheckpointError: If all checkpoints are damaged, or only some ranks find one.
        """
        context = self._context

        def read_checkpoint(path: StoragePath) -> tuple[Manifest, SavedState]:
            source = CheckpointSource(path)
            try:
                return source.manifest, read(source)
            except CheckpointError as error:
                raise CheckpointError(f"{path.name}: {error}") from error

        found, skipped = read_latest_on_all_ranks(
            context.checkpoint_dir,
            context.job,
            read_checkpoint,
            lambda name: self._group.all_gather(name, str),
            run=context.run,
            resume=context.resume,
            after=context.resume_run,
        )
        for reason in skipped:
            self._group.report(f"warning: skipped a checkpoint: {reason}")
        self._parent = found[0].checkpoint if found is not None else ""
        return found

    def start(
        self,
        written: Sequence[WrittenPart],
        *,
        after_failure: bool = False,
        evaluation: Mapping[str, float] | None = None,
    ) -> None:
        """Start to write a snapshot as a checkpoint in the background. Each part must be passed by exactly one rank.

        Args:
            written: The parts that this rank writes. They must not change while they are :attr:`snapshot_in_use`.
            after_failure: Whether the job is failing, so that the checkpoint must not displace older ones.
            evaluation: The value of the metric of ``--keep-best`` for this state, by name.
        """
        self.finish(wait=True)
        gathered = self._group.all_gather([one.part for one in written], list[Part])
        parts = sorted(itertools.chain.from_iterable(gathered), key=lambda part: part.rank)
        # The index describes the state of rank 0, and needs only the shards of the other ranks.
        indexed = [one for one in written if one.part.rank == 0 or any(t.sharded_like for t in one.description.tensors)]
        descriptions = self._group.gather({one.part.rank: one.encoded_description for one in indexed})
        plan = ChunkPlan(parts, CHUNK_BYTES)
        generation, number = parts[0].snapshot
        checkpoint = f"{self._context.run}-g{generation}n{number}{'f' if after_failure else ''}"
        count = sum(len(plan.places(one.part.rank)) for one in written) + (self._group.rank == 0)
        self._pending = _Pending(checkpoint, parts, after_failure, evaluation, count, count)
        empty = Snapshot(
            parts[0].step, 0, generation, Layout(total=plan.total), memoryview(b""), chunk_starts=plan.starts
        )
        for one in written:
            places = plan.places(one.part.rank)
            snapshot = dataclasses.replace(empty, memory=one.data.data, chunk_places=places)
            self._finite_checks[snapshot] = one.has_finite_parameters
            self._writer.write(snapshot, checkpoint, list(places))
        if self._group.rank == 0:
            self._background.submit(self._write_index, empty, checkpoint, descriptions, plan)

    def is_writing(self, *, wait: bool = False) -> bool:
        """Return whether this rank is still writing files for the pending checkpoint."""
        pending = self._pending
        while pending is not None and pending.missing and not pending.error:
            try:
                result = self._results.get(block=wait)
            except queue.Empty:
                return True
            if result.checkpoint != pending.checkpoint:
                continue
            if isinstance(result, CheckpointFailed):
                pending.error = result.reason
                continue
            pending.unwritten -= result.waits or not is_address(self._context.checkpoint_dir)
            if not result.waits:
                pending.files.append(StoredFile(result.chunk, result.file, result.bytes, result.hash, result.worker))
                pending.missing -= 1
                pending.finite &= result.finite
                pending.cpu_seconds += result.cost
        return False

    def finish(self, *, wait: bool) -> bool:
        """Wait for the files of the pending checkpoint, and commit it. A failure is reported, and training continues.

        Args:
            wait: Whether to wait for the commit too, which otherwise runs in the background.

        Returns:
            With ``wait``, whether this rank has committed the latest checkpoint, which only rank 0 does.
        """
        self.is_writing(wait=True)
        pending, self._pending = self._pending, None
        if pending is not None:
            self._finite_checks.clear()
            self.cpu_seconds = pending.cpu_seconds
            outcomes = self._group.gather((pending.files, pending.finite, pending.error))
            self._committed = self._background.submit(self._conclude, pending, outcomes)
        return wait and self._committed is not None and self._committed.result()

    def _write_index(self, empty: Snapshot, checkpoint: str, gathered: Sequence[bytes], plan: ChunkPlan) -> None:
        try:
            encoded: dict[int, bytes] = {}
            for data in gathered:
                encoded |= msgpack_codec.decode(data, dict[int, bytes])
            descriptions: list[Description] = [
                msgpack_codec.decode(encoded[rank], Description) for rank in sorted(encoded)
            ]
            layout = build_layout(descriptions, plan.segment_starts, plan.total)
            self._writer.write(dataclasses.replace(empty, layout=layout), checkpoint, [INDEX_NUMBER])
        except Exception as error:  # noqa: BLE001 - The training thread would otherwise wait for the index forever.
            self._results.put(CheckpointFailed(checkpoint=checkpoint, reason=f"failed to build the index: {error!r}"))

    def _conclude(self, pending: _Pending, gathered: Sequence[bytes]) -> bool:
        """Commit a checkpoint on rank 0, given the files and errors of all ranks."""
        if os.environ["LOCAL_RANK"] == "0":  # On each node, in case the directory is not shared.
            with suppress(OSError, ReknitError):
                self._remove_uncommitted(pending.step)
        if self._group.rank != 0:
            return False
        outcomes: list[_Outcome] = [msgpack_codec.decode(data, _Outcome) for data in gathered]
        error = next((error for *_, error in outcomes if error), "")
        if not error:
            files = [file for files, *_ in outcomes for file in files]
            try:
                self._commit(pending, files, finite=all(finite for _, finite, _ in outcomes))
            except ReknitError as failure:
                error = f"{failure}; {failure.hint}" if failure.hint else str(failure)
            except OSError as failure:
                error = str(failure)
        if error:
            self._group.report(f"warning: failed to write the checkpoint of step {pending.step}: {error}")
            failed = CheckpointFailed(checkpoint=pending.checkpoint, reason=error, step=pending.step)
            agent_channel.send(self._agent, agent_channel.CheckpointEnded(failed))
        return not error

    def _commit(self, pending: _Pending, files: Sequence[StoredFile], *, finite: bool) -> None:
        context = self._context
        root = storage_path(context.checkpoint_dir)
        if context.resume and not self._parent:
            # The ranks resumed from memory during a store outage. Retention needs the link to the resumed run.
            self._latest(timeout=RETRY_TIMEOUT)
        draft = draft_manifest(
            files,
            checkpoint=pending.checkpoint,
            job=context.job,
            run=context.run,
            step=pending.step,
            generation=pending.parts[0].snapshot[0],
            parent=self._parent,
            workers=len(pending.parts),
            finite=finite,
            parts=encode_parts(pending.parts, CHUNK_BYTES),
            after_failure=pending.after_failure,
            measured=pending.evaluation,
        )
        manifest = commit(root, draft, self.event_log)
        if is_address(context.checkpoint_dir):
            with suppress(OSError):  # The store has the checkpoint, whatever is wrong with the local copy.
                mark_uploaded(context.checkpoint_dir, manifest)
        self._parent = manifest.checkpoint
        committed = CheckpointCommitted(
            checkpoint=manifest.checkpoint,
            step=manifest.step,
            path=str(root / context.job / manifest.directory),
            bytes=manifest.bytes,
            seconds=time.monotonic() - pending.start_time,
            parent=manifest.parent,
            finite=manifest.finite,
        )
        agent_channel.send(self._agent, agent_channel.CheckpointEnded(committed))

    def _remove_uncommitted(self, before_step: int) -> None:
        """Remove the leftover files of this run's failed or interrupted checkpoints."""
        root, job, run = storage_path(self._context.checkpoint_dir), self._context.job, self._context.run
        for path in (root / job).iterdir():
            step, checkpoint = parse_directory(path.name) or (0, "")
            if run_of(checkpoint) == run and step < before_step and not (path / MANIFEST).exists():
                if is_fenced(root, job, run, self.event_log):
                    return  # The nodes that have taken over may be writing these files.
                remove_leftover_files(path, frozenset())
                remove_directory(path)
