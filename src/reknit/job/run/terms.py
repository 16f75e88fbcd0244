"""The rules by which one run at a time owns a job's checkpoints.

A user can submit a job twice, and a network partition can leave one run with two brokers, each
with its own event log. Ownership is therefore divided into numbered terms. For example:

1. Run A claims term 1 by creating a `RunRecord` in the checkpoint directory. Each of its launchers
   renews a *lease* file there every `RENEW_SECONDS`.
2. A second submission sees the renewals, and is refused.
3. The nodes of A are suspended. A third submission sees no renewal for `EXPIRY_SECONDS`, and claims
   term 2 as run B.
4. A resumes, but can no longer commit, because term 1 is not the latest.

Leases only prevent the takeover of a healthy run. The terms alone protect the checkpoints. See
docs/design/membership.md.
"""

from __future__ import annotations

import json
from collections.abc import Container, Mapping
from typing import Literal

import msgspec
from msgspec.structs import replace

from reknit._utils.formats import FIRST_FORMAT
from reknit.events import HistoryRequest, JobSubmitted

from .inputs import Changes, Previous
from .lifecycle import first_difference, hash_command

RENEW_SECONDS = 5.0
EXPIRY_SECONDS = 30.0
SUPERSEDED = (
    "the job continues with another broker or as a later run, which has taken over its checkpoints"
)

LeaseState = Literal["running", "disconnected", "stopping"]
Standing = Literal["held", "claimable", "superseded"]


class RunRecord(msgspec.Struct, frozen=True, kw_only=True):
    """The ID and command of a job's latest run, which are stored next to its checkpoints.

    Unlike the event log, this survives the broker's machine. The fields without a comment are those
    of `JobSubmitted`.
    """

    run: str
    script: str
    args: tuple[str, ...] = ()  # Known only from the event log.
    args_hash: str | None = None  # Replaces `args` in a stored record.
    script_digest: str = ""
    slots: int = 0
    seed: int = -1
    resume_run: str = ""
    first_run: str = ""
    explicit_run: str = ""
    first_lease_term: int = 0
    requeue_key: str = ""
    repetition: int = 0
    history_request: HistoryRequest | None = None
    checkpoint_keep: int | None = None  # None before 0.7.0, like `keep_every`.
    keep_every: float | None = None
    completed: bool = False  # Whether the run has completed, and has left nothing to resume.
    left_loop_early: bool = False  # Set instead of `completed`. See `JobFinished`.
    term: int = 0  # A fencing token. Only the highest term may write the job's checkpoints.
    event_log: str = ""  # The incarnation of the event log that controls the run in this term.
    format: int = FIRST_FORMAT

    @classmethod
    def of(cls, spec: JobSubmitted) -> RunRecord:
        """Create the record to store next to the checkpoints for a newly submitted run."""
        return msgspec.convert(replace(spec, term=spec.term or 0), cls, from_attributes=True)

    def redacted(self) -> RunRecord:
        """Return the record with a hash in place of the arguments, which may contain secrets.

        A file mode cannot protect them: object stores have none, and the checkpoint service may run
        as another user.
        """
        if not self.args:
            return self
        return replace(self, args=(), args_hash=_hash_args(self.args, self.run))

    def difference_from(self, command: JobSubmitted) -> str:
        """Describe how a new command differs from that of this run; empty if they match."""
        args = self.args
        if self.args_hash is not None:
            if self.args_hash != _hash_args(command.args, self.run):
                return "list of script arguments"
            args = command.args
        inherits_slots = command.attach and not command.slots
        slots = command.slots if inherits_slots else self.slots
        recorded = replace(command, script=self.script, args=args, slots=slots)
        return first_difference(recorded, command)

    def changes_in(self, command: JobSubmitted, files: Changes) -> Changes:
        """Add the difference in a new command to the changes that its files have."""
        other = [self.difference_from(command), *files.other]
        if self.seed != command.seed:
            other.append("--seed")
        return Changes(files.code, list(filter(None, other)))

    @property
    def outcome(self) -> Previous:
        """How the run has ended, unless it is still running."""
        if self.completed:
            return "completed"
        return "left early" if self.left_loop_early else "unfinished"

    def after_success(self, *, left_loop_early: bool) -> RunRecord:
        """Return the record of this run after its script has exited with code 0."""
        return replace(self, completed=not left_loop_early, left_loop_early=left_loop_early)

    @property
    def has_succeeded(self) -> bool:
        """Whether the script has exited with code 0, so that only a new run can train further."""
        return self.completed or self.left_loop_early

    @property
    def runs(self) -> tuple[str, ...]:
        """The ID of this run, followed by the ID of the run that it resumed, if any."""
        return tuple(filter(None, (self.run, self.resume_run)))


def _hash_args(args: tuple[str, ...], salt: str) -> str:
    # One hash covers all arguments, so that they cannot be guessed one at a time.
    return hash_command(json.dumps(args).encode(), salt.encode())


def holds_term(latest: RunRecord | None, run: str, event_log: str) -> bool:
    """Return whether a run may commit and delete checkpoints, given the job's latest record."""
    return latest is not None and latest.run == run and latest.event_log == event_log


def term_status(latest: RunRecord | None, spec: JobSubmitted, event_log: str) -> Standing:
    """Return whether a run holds, may claim or has lost its term, given the latest record.

    For example, run A started in term 3, and its continuation requests term 5. It may follow its
    own term 4, or another run's term 2, but not a term 4 that run B has claimed with another log.
    """
    assert spec.term is not None
    if latest is None:
        return "claimable"
    if holds_term(latest, spec.run, event_log):
        return "held"
    if latest.term >= spec.term:
        return "superseded"
    if spec.continuation is None:
        # The launcher has read the records and the leases before it requested the run.
        return "claimable"
    if latest.run == spec.run and latest.has_succeeded:
        return "superseded"
    # A continuation is opened without reading the storage, where another submission may have taken
    # over.
    follows_own_term = latest.run == spec.run
    first_term = spec.continuation.first_term
    follows_older_run = first_term is not None and latest.term < first_term
    # A replacement node opened a new run on this broker before the surviving nodes reconnected.
    # The membership service has withdrawn that run in favor of the continuation.
    follows_withdrawn_run = latest.event_log == event_log
    may_claim = follows_own_term or follows_older_run or follows_withdrawn_run
    return "claimable" if may_claim else "superseded"


def decide_registration(
    record: RunRecord | None, spec: JobSubmitted
) -> Literal["now", "defer", "completed"]:
    """Decide when a node that has lost its event log registers its run with the new log.

    The first node to register determines the next term. Suppose that this node was disconnected in
    term 3 (`spec`), and the run has since continued in term 4 (`record`). This node would request
    term 4 again and fail the run, so it defers to the nodes that know of term 4.
    """
    if record is None or spec.term is None:
        return "now"
    if record.has_succeeded:
        return "completed"
    return "defer" if record.term > spec.term else "now"


def is_late(checkpoint: str, unfinished: Container[str]) -> bool:
    """Return whether readers ignore a checkpoint, because its term ended before its commit.

    `unfinished` lists the checkpoint directories that had no manifest when the next term was
    claimed. A directory that is created later cannot be committed in the old term, because a commit
    checks its term before it writes the manifest.
    """
    return checkpoint in unfinished


class LauncherLease(msgspec.Struct, frozen=True, kw_only=True):
    """One launcher's evidence that it still takes part in a term."""

    node: str
    renewals: int
    state: LeaseState
    # A hash of the address at which the launcher expects its broker.
    broker: str
    # A requeue of this Slurm job proves that the launcher's allocation has ended.
    slurm_job: str | None = None
    slurm_restarts: int = 0
    # The remaining fields let a process on the same machine prove that the launcher has died.
    machine: str | None = None
    pid: int = 0
    started: int = 0  # The start time of the process, in clock ticks since boot.
    format: int = FIRST_FORMAT


class Silence:
    """The time for which an observer has seen no renewal of files with a given renewal `period`.

    It is measured on the observer's own clock, so the clocks of the nodes need not agree.

    Slow storage prolongs it. If the period is 5 s and the readings are 10 s apart, the second one
    restarts the count, and each further one adds only 5 s, so 30 s of silence take 70 s.
    """

    def __init__(self, period: float) -> None:
        self.seconds = 0.0
        self.read_at: float | None = None
        self._period = period
        self._was_slow = False  # The seconds count from a slow reading.

    def observe(self, now: float, *, has_changed: bool) -> None:
        """Apply one successful reading."""
        gap = 0.0 if self.read_at is None else now - self.read_at
        is_slow = gap > self._period
        # A storage outage that delayed this reading may have prevented the renewals too, so the
        # count restarts. It does so only once, or leases on slow storage would never expire.
        if has_changed or (is_slow and not self._was_slow):
            self.seconds = 0.0
            self._was_slow = is_slow
        else:
            self.seconds += min(gap, self._period)
        self.read_at = now


class LeaseWatch:
    """What a new submission has observed of the leases of the latest term.

    A renewal proves that the term is alive, and `EXPIRY_SECONDS` without a change make it free.
    """

    def __init__(self) -> None:
        self.leases: Mapping[str, LauncherLease | None] = {}  # None if a file is incomplete.
        self.renewed_lease: LauncherLease | None = None  # Since the previous reading.
        self._silence = Silence(RENEW_SECONDS)

    @property
    def read_at(self) -> float | None:
        """The time of the latest reading."""
        return self._silence.read_at

    def observe(self, leases: Mapping[str, LauncherLease | None], now: float) -> None:
        """Apply one successful reading of all lease files."""
        # A new or rewritten file is a change, but a deleted file is not.
        changed = [entry for entry in leases.items() if entry not in self.leases.items()]
        self._silence.observe(now, has_changed=bool(changed))

        # A lease that is seen for the first time may belong to a launcher that has died.
        rewritten = (lease for name, lease in changed if lease and name in self.leases)
        self.renewed_lease = next((lease for lease in rewritten if lease.state != "stopping"), None)
        self.leases = leases

    def verdict(self, broker: str, *, awaits_survivors: bool) -> Literal["free", "wait", "refuse"]:
        """Decide whether a submission that uses `broker` may request the next term.

        With `awaits_survivors`, it waits for live lease holders that may connect to `broker`.
        """
        if self.read_at is None:
            return "wait"
        if not self.leases or self._silence.seconds >= EXPIRY_SECONDS:
            return "free"
        if self.renewed_lease is None:
            return "wait"
        readable = [lease for lease in self.leases.values() if lease is not None]
        # This node may replace the one that ran the broker of the lease holders. They will then
        # continue their run on this node's broker, so it waits to join them instead of refusing.
        may_arrive = any(
            lease.broker == broker or lease.state == "disconnected" for lease in readable
        )
        if may_arrive and awaits_survivors:
            return "wait"
        return "refuse"
