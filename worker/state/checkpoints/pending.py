"""One process's view of a checkpoint that has been started.

Several processes, the *writers*, save a checkpoint together. Each stores its files and then a
*report* that lists them. The first writer *commits* by combining all reports into the manifest.
"""

from __future__ import annotations

import dataclasses
import enum
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from reknit.checkpoint.manifest import Manifest, StoredFile
from reknit.checkpoint.naming import directory_name
from reknit.events import RunConfiguration


class Share(NamedTuple):
    """The files that a process writes from one piece of memory."""

    files: Mapping[int, memoryview]  # The data of each file, by number.
    is_finite: Callable[[], bool]  # Returns False if a weight in the data is NaN or Inf.


class DirectoryProgress(NamedTuple):
    """How much all writers have stored in the directory of a checkpoint.

    Values compare as tuples, so completing a file is progress although it lowers the second field.
    """

    complete_files: int
    incomplete_bytes: int


class Stage(enum.IntEnum):
    """The progress of one process with a checkpoint.

    Stages are compared by order. These are the only transitions::

        advance_to:    WRITING -> STORED -> REPORTED -> COMMITTING  (STORED may be skipped)
        abort_commit:  COMMITTING -> REPORTED
        end:           any stage -> ENDED, which is permanent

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


class SaveOutcome(enum.Enum):
    """What this process knows about the result of a checkpoint."""

    OPEN = enum.auto()  # The checkpoint has neither ended nor been committed.
    COMMITTED = enum.auto()  # This outcome is permanent.
    # It has failed or was cancelled, or this process has not waited for another writer's commit.
    NO_KNOWN_COMMIT = enum.auto()


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class CheckpointSpec:
    """The properties of a checkpoint that never change.

    Attributes:
        checkpoint: The checkpoint's ID.
        writers: The names of the processes that store files. The first one commits.
        fingerprint: A value that must be equal in the reports of all writers.
        commits_locally: Whether the local copy becomes usable before its upload to an object store.
    """

    checkpoint: str
    step: int
    generation: int
    writers: Sequence[str]
    fingerprint: int = 0
    commits_locally: bool = False


@dataclasses.dataclass(slots=True, kw_only=True)
class ManifestFields:
    """The fields of :class:`Manifest` that the creator of a checkpoint provides.

    ``Manifest`` documents the fields, which have the same names and meanings except for this one.

    Attributes:
        verified_steps: Computes the manifest's field of that name from the parent checkpoint.
    """

    workers: int = 0
    after_failure: bool = False
    ends_training: bool = False
    requires: Sequence[str] = ()
    steps_before_spikes: Sequence[int] = ()
    normal_loss_step: int | None = None
    has_parts: bool = False
    terms: RunConfiguration | None = None
    chain: int = 0
    verified_steps: Callable[[Manifest | None], int] | None = None


@dataclasses.dataclass(slots=True)
class StorageProgress:
    """What the ``SaveProcedure`` has stored so far, so that a retry can continue there.

    Attributes:
        assigned_files: The numbers of this process's files, which a discard removes.
        files: This process's files that are complete on a disk, by number.
        synced_pieces: The hashes of the durable blocks of each file, which a retry can skip.
        directories: The most progress that was seen in each checkpoint directory, by name.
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

    def record_operation(self, key: str) -> bool:
        """Record a successful storage operation, and return whether its ``key`` is new."""
        is_new = key not in self.operations
        self.operations.add(key)
        return is_new

    def observe_directory(self, name: str, current: DirectoryProgress) -> DirectoryProgress:
        """Record the progress in a directory, and return the highest that was ever seen there."""
        highest = max(current, self.directories.get(name, current))
        self.directories[name] = highest
        return highest


@dataclasses.dataclass(slots=True, eq=False)
class PendingCheckpoint:
    """The progress of this process with the checkpoint that ``spec`` describes.

    Instances compare by identity.

    **Synchronization.** This class has no lock. All checkpoints of a process share the condition
    variable of ``UnfinishedCheckpoints``, because a thread may wait for several of them. Any thread
    may read a single field without it. Until ``Committer.start``, the creator may set any field.
    Afterward, the comments on the groups of fields state who may write them.

    **Valid states.**

    ============  ===============  =========================================================
    stage         outcome          meaning
    ============  ===============  =========================================================
    before ENDED  OPEN             In progress. With ``last_error``, an attempt has failed.
    before ENDED  COMMITTED        Saved. The checkpoint's thread is about to end it.
    ENDED         COMMITTED        Saved, even if ``last_error`` is set.
    ENDED         NO_KNOWN_COMMIT  Failed, cancelled, or left to the first writer to commit.
    ============  ===============  =========================================================

    ``awaits_commit``, ``awaits_verification``, ``retries_errors`` and ``expects_reports`` are
    independent of each other. After the start, none changes from false to true.

    Attributes:
        awaits_commit: Whether this process watches for the manifest if another writer commits.
        manifest_fields: The metadata from which the first writer drafts the manifest.
        cost: Seconds of training time that the snapshot has taken.
        awaits_verification: Whether the creator is still checking that the snapshot is valid. The
            files are written meanwhile, but the report is withheld, which prevents the commit.
        retries_errors: Whether an error is retried instead of ending the checkpoint.
        expects_reports: Whether a missing report may still arrive.
        last_error: The latest failure. A retry does not clear it, so that a repeated error is
            announced only once. Use :attr:`is_committed` to test for success.
        busy_since: The monotonic time at which the current storage operation started, or None
            while the checkpoint's thread waits. The watchdog detects a hang from it.
        shares: The data to write. It is empty once the snapshot's memory may be reused.
    """

    # Constant after the start.
    spec: CheckpointSpec
    _: dataclasses.KW_ONLY
    awaits_commit: bool = False
    start_time: float = dataclasses.field(default=0.0, init=False)

    # Written by the creator, and only while `awaits_verification` is true.
    manifest_fields: ManifestFields = dataclasses.field(default_factory=ManifestFields)
    cost: float = 0.0

    # Written by any thread, through the transition methods and with the lock held.
    awaits_verification: bool = False
    retries_errors: bool = False
    expects_reports: bool = dataclasses.field(default=True, init=False)
    stage: Stage = dataclasses.field(default=Stage.WRITING, init=False)
    outcome: SaveOutcome = dataclasses.field(default=SaveOutcome.OPEN, init=False)
    last_error: str | None = dataclasses.field(default=None, init=False)

    # Written without the lock by the checkpoint's thread and the file threads that it starts.
    progress: StorageProgress = dataclasses.field(default_factory=StorageProgress, init=False)
    busy_since: float | None = dataclasses.field(default=None, init=False)

    # Written only by `release_shares`.
    shares: Sequence[Share] = ()

    @property
    def checkpoint(self) -> str:
        """The checkpoint's ID."""
        return self.spec.checkpoint

    @property
    def step(self) -> int:
        """The step whose state is saved."""
        return self.spec.step

    @property
    def writers(self) -> Sequence[str]:
        """The names of the processes that store files."""
        return self.spec.writers

    @property
    def directory(self) -> str:
        """The name of the checkpoint's directory."""
        return directory_name(self.step, self.checkpoint)

    @property
    def has_ended(self) -> bool:
        """Whether this process has nothing more to do for the checkpoint."""
        return self.stage is Stage.ENDED

    @property
    def is_committed(self) -> bool:
        """Whether this process has written or seen the manifest."""
        return self.outcome is SaveOutcome.COMMITTED

    def is_working_toward(self, stage: Stage) -> bool:
        """Return whether the first attempt is still running, and has not reached a stage.

        Retries do not count, because they may continue for as long as the storage fails.
        """
        return self.stage < stage and self.last_error is None

    def require_commit(self) -> None:
        """Before the start, request to retry errors and to wait for the manifest."""
        self.retries_errors = True
        self.awaits_commit = True

    def release_shares(self) -> None:
        """Let the snapshot's memory be reused. This is idempotent, and needs no lock.

        This happens at the end, or as soon as the files are written if no retry can need them.
        """
        self.shares = ()

    # The remaining methods are transitions, which must run in `UnfinishedCheckpoints.changing()`.
    # Each is safe in every stage, because another thread may cancel the checkpoint at any time.

    def stop_retrying(self) -> None:
        """Let the next error end the checkpoint."""
        self.retries_errors = False

    def mark_verified(self) -> None:
        """Allow this process to write its report."""
        self.awaits_verification = False

    def expect_no_more_reports(self) -> None:
        """Record that no other writer is still working on the checkpoint."""
        self.expects_reports = False

    def advance_to(self, stage: Stage) -> None:
        """Move forward to a stage before ``ENDED``.

        This has no effect if the checkpoint has ended, or if a retry repeats an earlier stage.
        """
        assert stage is not Stage.ENDED, "use end(), which also sets the outcome"
        self.stage = max(self.stage, stage)

    def abort_commit(self) -> None:
        """Make a failed commit cancellable again. This has no effect outside ``COMMITTING``."""
        if self.stage is Stage.COMMITTING:
            self.stage = Stage.REPORTED

    def record_error(self, reason: str) -> None:
        """Record a failure, which changes neither the stage nor the outcome."""
        self.last_error = reason

    def record_commit(self) -> None:
        """Record that the manifest exists, even if a cancellation has just ended the checkpoint."""
        self.outcome = SaveOutcome.COMMITTED

    def end(self) -> None:
        """Move to ``ENDED``, and release the snapshot's memory."""
        if self.outcome is SaveOutcome.OPEN:
            self.outcome = SaveOutcome.NO_KNOWN_COMMIT
        self.stage = Stage.ENDED
        self.release_shares()
