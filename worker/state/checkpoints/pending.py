"""One process's view of a checkpoint that has been started."""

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


class SaveOutcome(enum.Enum):
    """What this process knows about the result of a checkpoint."""

    OPEN = enum.auto()
    COMMITTED = enum.auto()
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
    terms: RunConfiguration | None = None
    chain: int = 0
    verified_steps: Callable[[Manifest | None], int] | None = None


@dataclasses.dataclass(slots=True)
class StorageProgress:
    """What the ``SaveProcedure`` has stored so far, so that a retry can continue there.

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

    Instances compare by identity. Any thread may read them, but the fields have different writers:

    * The creator may complete ``manifest`` and ``cost`` until the checkpoint is verified.
    * The checkpoint's own thread updates ``progress`` and ``busy_since``.
    * Threads wait for ``stage``, ``is_verified``, ``expects_reports``, ``error`` and
      ``outcome``. After the start, they change only within `UnfinishedCheckpoints.changing`.

    Attributes:
        shares: The data to write, until :meth:`release_shares`.
        cost: Seconds of training time that the snapshot has taken.
        is_verified: If false, the report waits for `Committer.mark_verified`.
        retries_errors: Whether an error is retried instead of ending the checkpoint.
        awaits_commit: This process watches for the manifest even if it does not commit.
        busy_since: When its thread last completed an operation or a wait, and thus started the
            next operation. It is None during a wait.
        expects_reports: Whether a missing report may still arrive.
        error: The latest failure. It remains set if a retry succeeds.
    """

    spec: CheckpointSpec
    _: dataclasses.KW_ONLY
    shares: Sequence[Share] = ()
    cost: float = 0.0
    is_verified: bool = True
    retries_errors: bool = False
    awaits_commit: bool = False
    manifest: ManifestFields = dataclasses.field(default_factory=ManifestFields)

    stage: Stage = dataclasses.field(default=Stage.WRITING, init=False)
    progress: StorageProgress = dataclasses.field(default_factory=StorageProgress, init=False)
    start_time: float = dataclasses.field(default=0.0, init=False)
    busy_since: float | None = dataclasses.field(default=None, init=False)
    expects_reports: bool = dataclasses.field(default=True, init=False)
    error: str | None = dataclasses.field(default=None, init=False)
    outcome: SaveOutcome = dataclasses.field(default=SaveOutcome.OPEN, init=False)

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
        """Return whether this process has neither reached a stage nor failed."""
        return self.stage < stage and self.error is None

    def value_of(self, metric: str) -> float | None:
        """Return the value of a metric for the saved state, if it was evaluated."""
        if self.manifest.evaluation is None:
            return None
        return self.manifest.evaluation.get(metric)

    def require_commit(self) -> None:
        """Before the start, request to retry errors and to wait for the manifest."""
        self.retries_errors = True
        self.awaits_commit = True

    def stop_retrying(self) -> None:
        """Let the next error end the checkpoint."""
        self.retries_errors = False

    def mark_verified(self) -> None:
        """Allow this process to write its report."""
        self.is_verified = True

    def expect_no_more_reports(self) -> None:
        """Record that no other writer is still working on the checkpoint."""
        self.expects_reports = False

    def advance_to(self, stage: Stage) -> None:
        """Move to a stage, unless an earlier attempt has passed it."""
        self.stage = max(self.stage, stage)

    def abort_commit(self) -> None:
        """Leave ``COMMITTING`` after an error, so that the checkpoint can be cancelled."""
        self.stage = min(self.stage, Stage.REPORTED)

    def record_error(self, reason: str) -> None:
        """Record a failure, which does not end the checkpoint by itself."""
        self.error = reason

    def record_commit(self) -> None:
        """Record that the manifest exists, even if a cancellation has just ended the checkpoint."""
        self.outcome = SaveOutcome.COMMITTED

    def release_shares(self) -> None:
        """Let the snapshot's memory be reused.

        This happens at the end, or as soon as the files are written if no retry can need them.
        """
        self.shares = ()

    def end(self) -> None:
        """Move to ``ENDED``, and release the snapshot's memory."""
        if self.outcome is SaveOutcome.OPEN:
            self.outcome = SaveOutcome.NO_KNOWN_COMMIT
        self.stage = Stage.ENDED
        self.release_shares()
