"""One process's view of a checkpoint that has been started."""

from __future__ import annotations

import dataclasses
import enum
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from reknit._utils.errors import CheckpointError
from reknit.checkpoint.manifest import Manifest, StoredFile, draft_manifest
from reknit.checkpoint.naming import directory_name
from reknit.checkpoint.policy import best_so_far, latest_regular
from reknit.checkpoint.reports import Report
from reknit.events import Terms


class Share(NamedTuple):
    """The files that a process writes from one piece of memory."""

    files: Mapping[int, memoryview]  # The data of each file, by number.
    is_finite: Callable[[], bool]


class DirectoryProgress(NamedTuple):
    """How much all writers have stored in the directory of a checkpoint."""

    complete_files: int
    incomplete_bytes: int


class Stage(enum.IntEnum):
    """The progress of one process with a checkpoint.

    Attributes:
        WRITING: The files are being written or uploaded, or wait for an earlier checkpoint.
        STORED: Its files are durable, and wait for the verification of the snapshot.
        REPORTED: The report that lists the files is visible to the first writer.
        COMMITTING: The first writer is writing the manifest, which cannot be cancelled.
        ENDED: This process has nothing more to do, whatever the outcome is.
    """

    WRITING = enum.auto()
    STORED = enum.auto()
    REPORTED = enum.auto()
    COMMITTING = enum.auto()
    ENDED = enum.auto()


@dataclasses.dataclass(slots=True, kw_only=True)
class ManifestFields:
    """What the creator of a checkpoint contributes to its :class:`Manifest`, which documents it.

    Attributes:
        evaluation: The manifest's field ``measured``.
        verified_steps: Computes the manifest's field of that name from the parent checkpoint.
    """

    workers: int = 0
    evaluation: Mapping[str, float] | None = None
    after_failure: bool = False
    ends_training: bool = False
    requires: Sequence[str] = ()
    steps_before_spikes: Sequence[int] = ()
    normal_loss_step: int | None = None
    has_parts: bool = False
    terms: Terms | None = None
    chain: int = 0
    verified_steps: Callable[[Manifest | None], int] | None = None


@dataclasses.dataclass(slots=True)
class StorageProgress:
    """What the ``Committer`` has stored so far, so that a retry can continue there.

    Attributes:
        assigned_files: The numbers of this process's files, which a discard removes.
        files: This process's files on a disk.
        synced_pieces: The progress within each file. See `Writer.write`.
        directories: The most progress that was seen in each directory.
        uploaded_files: The names of the files that the object store has received.
        operations: A key for each storage operation that has succeeded. Only a new key postpones
            the outage timeout, so that retries which repeat the same work eventually time out.
    """

    assigned_files: Sequence[int] = ()
    files: dict[int, StoredFile] = dataclasses.field(default_factory=dict)
    synced_pieces: dict[int, list[bytes]] = dataclasses.field(default_factory=dict)
    directories: dict[str, DirectoryProgress] = dataclasses.field(default_factory=dict)
    uploaded_files: set[str] = dataclasses.field(default_factory=set)
    operations: set[str] = dataclasses.field(default_factory=set)


@dataclasses.dataclass(slots=True, eq=False, kw_only=True)
class PendingCheckpoint:
    """A checkpoint that is being written.

    The arguments of the constructor describe the request. The remaining attributes belong to the
    ``Committer``, and other code only reads them. Instances compare by identity.

    Args:
        writers: The names of the processes that store files. The first one commits.
        shares: The data to write. It is emptied as soon as its memory may be reused.
        fingerprint: A value that must be equal in the reports of all writers.
        cost: Seconds of training time that the snapshot has taken.
        is_verified: If false, the report waits for `Committer.mark_verified`.
        is_final: No later checkpoint would replace it, so errors are retried.
        awaits_commit: This process watches for the manifest even if it does not commit.
        commits_locally: Whether the local copy becomes usable before its upload to an object store.

    Attributes:
        busy_since: The start of the current storage operation, or None while its thread waits.
        expects_reports: Whether a missing report may still arrive.
        error: The latest failure.
    """

    checkpoint: str
    step: int
    generation: int
    writers: Sequence[str]
    shares: Sequence[Share] = ()
    fingerprint: int = 0
    cost: float = 0.0

    is_verified: bool = True
    is_final: bool = False
    awaits_commit: bool = False
    commits_locally: bool = False
    manifest: ManifestFields = dataclasses.field(default_factory=ManifestFields)

    stage: Stage = dataclasses.field(default=Stage.WRITING, init=False)
    progress: StorageProgress = dataclasses.field(default_factory=StorageProgress, init=False)
    start_time: float = dataclasses.field(default=0.0, init=False)
    busy_since: float | None = dataclasses.field(default=None, init=False)
    expects_reports: bool = dataclasses.field(default=True, init=False)
    error: str | None = dataclasses.field(default=None, init=False)
    is_committed: bool = dataclasses.field(default=False, init=False)

    @property
    def directory(self) -> str:
        """The name of the checkpoint's directory."""
        return directory_name(self.step, self.checkpoint)

    @property
    def has_ended(self) -> bool:
        """Whether this process has nothing more to do for the checkpoint."""
        return self.stage is Stage.ENDED

    @property
    def has_ended_uncommitted(self) -> bool:
        """Whether the checkpoint has ended without a commit that this process knows of."""
        return self.has_ended and not self.is_committed

    def advance_to(self, stage: Stage) -> None:
        """Move to a stage, unless an earlier attempt has passed it."""
        self.stage = max(self.stage, stage)

    def abort_commit(self) -> None:
        """Leave ``COMMITTING`` after an error, so that the checkpoint can be cancelled."""
        self.stage = min(self.stage, Stage.REPORTED)

    def stop_retrying(self) -> None:
        """Treat a final checkpoint like a periodic one, which ends at its first error."""
        self.is_final = False

    def end(self) -> None:
        """Move to ``ENDED``, and release the snapshot's memory."""
        self.stage = Stage.ENDED
        self.shares = ()

    def complete_operation(self, key: str, now: float) -> bool:
        """Record the end of a storage operation, and return whether its ``key`` is new."""
        self.busy_since = now
        is_new = key not in self.progress.operations
        self.progress.operations.add(key)
        return is_new

    def observe_directory(self, name: str, current: DirectoryProgress) -> DirectoryProgress:
        """Record the progress in a directory, and return the highest that was ever seen there."""
        highest = max(current, self.progress.directories.get(name, current))
        self.progress.directories[name] = highest
        return highest

    def is_working_toward(self, stage: Stage) -> bool:
        """Return whether this process has neither reached a stage nor failed."""
        return self.stage < stage and self.error is None

    def value_of(self, metric: str) -> float | None:
        """Return the value of a metric for the saved state, if it was evaluated."""
        if self.manifest.evaluation is None:
            return None
        return self.manifest.evaluation.get(metric)

    def draft(
        self, reports: Sequence[Report], parent: Manifest | None, *, job: str, run: str, goal: str
    ) -> Manifest:
        """Return the manifest for the reports of all writers.

        Raises:
            CheckpointError: If the states of the writers differ.
        """
        for report in reports:
            if report.fingerprint != self.fingerprint:
                raise CheckpointError(
                    f"the steps or tensor sizes on {report.writer} differ from those on the other "
                    "workers",
                    hint="do not store per-worker data in the State",
                )

        verified_steps = 0
        if self.manifest.verified_steps is not None:
            verified_steps = self.manifest.verified_steps(parent)
        parent_id = ""  # This is how a manifest stores that it has no parent.
        regular_ancestor = None
        best_ancestor = None
        earlier_runs: set[str] = set()
        if parent is not None:
            parent_id = parent.checkpoint
            regular_ancestor = latest_regular(parent)
            best_ancestor = best_so_far(goal, parent)
            earlier_runs = {*parent.earlier_runs, parent.run} - {run}

        return draft_manifest(
            [file for report in reports for file in report.files],
            checkpoint=self.checkpoint,
            job=job,
            run=run,
            step=self.step,
            generation=self.generation,
            parent=parent_id,
            workers=self.manifest.workers,
            finite=all(report.finite for report in reports),
            terms=self.manifest.terms,
            chain=self.manifest.chain,
            verified_steps=verified_steps,
            measured=self.manifest.evaluation,
            steps_before_spikes=self.manifest.steps_before_spikes,
            normal_loss_step=self.manifest.normal_loss_step,
            has_parts=self.manifest.has_parts,
            after_failure=self.manifest.after_failure,
            requires=self.manifest.requires,
            ends_training=self.manifest.ends_training,
            regular_ancestor=regular_ancestor,
            best_ancestor=best_ancestor,
            earlier_runs=earlier_runs,
        )
