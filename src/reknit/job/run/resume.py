"""Decides whether a command resumes the job's previous run. All functions are pure.

The event log is lost if the broker's machine fails. The launcher therefore stores a record of the
latest run next to the job's checkpoints, and the decisions here use that record. They do not depend
on the run's mode.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Collection

import msgspec

from reknit._utils.errors import UsageError
from reknit.events import HistoryRequest, JobSubmitted

from .join_policy import first_difference
from .lifecycle import RunState

_HASH_ITERATIONS = 100_000  # Makes guessing a password among the arguments expensive.


class RunRecord(msgspec.Struct, frozen=True, kw_only=True):
    """The ID and command of a job's latest run, which are stored next to its checkpoints.

    The fields without a comment are those of ``JobSubmitted``.
    """

    run: str
    script: str
    args: tuple[str, ...] = ()  # Known only from the event log.
    args_hash: str | None = None  # Replaces `args` in a stored record.
    slots: int = 0
    resume_run: str = ""
    first_run: str = ""
    history_request: HistoryRequest | None = None
    completed: bool = False  # Whether the run has completed, and has left nothing to resume.
    left_loop_early: bool = False  # Set instead of `completed`. See `JobFinished`.
    term: int = 0  # A fencing token. Only the highest term may write the job's checkpoints.
    event_log: str = ""  # The incarnation of the event log that controls the run in this term.

    @classmethod
    def of(cls, spec: JobSubmitted) -> RunRecord:
        """Create the record to store next to the checkpoints for a newly submitted run."""
        return msgspec.convert(
            msgspec.structs.replace(spec, term=spec.term or 0), cls, from_attributes=True
        )

    def redacted(self) -> RunRecord:
        """Return the record with a hash in place of the arguments, which may contain secrets.

        A file mode cannot protect them: object stores have none, and the checkpoint service may run
        as another user.
        """
        if not self.args:
            return self
        return msgspec.structs.replace(self, args=(), args_hash=_hash_args(self.args, self.run))

    def difference_from(self, command: JobSubmitted) -> str:
        """Describe how a new command differs from that of this run; empty if they match."""
        args = self.args
        if self.args_hash is not None:
            if self.args_hash != _hash_args(command.args, self.run):
                return "list of script arguments"
            args = command.args
        recorded = msgspec.structs.replace(command, script=self.script, args=args, slots=self.slots)
        return first_difference(recorded, command)

    def after_success(self, *, left_loop_early: bool) -> RunRecord:
        """Return the record of this run after its script has exited with code 0."""
        return msgspec.structs.replace(
            self, completed=not left_loop_early, left_loop_early=left_loop_early
        )

    @property
    def has_succeeded(self) -> bool:
        """Whether the script has exited with code 0, so that only a new run can train further."""
        return self.completed or self.left_loop_early

    @property
    def runs(self) -> tuple[str, ...]:
        """The ID of this run, followed by the ID of the run that it resumed, if any."""
        return tuple(filter(None, (self.run, self.resume_run)))


def hash_command(command: bytes, salt: bytes) -> str:
    """Return a hash that may be public, although the command may contain a password."""
    return hashlib.pbkdf2_hmac("sha256", command, salt, _HASH_ITERATIONS).hex()


def _hash_args(args: tuple[str, ...], salt: str) -> str:
    # One hash covers all arguments, so that they cannot be guessed one at a time.
    return hash_command(json.dumps(args).encode(), salt.encode())


def is_log_outdated(run_state: RunState, record: RunRecord | None) -> bool:
    """Return whether the checkpoint directory and the event log disagree on the latest run.

    This happens if a launcher with another event log has started or continued a run in the
    meantime.
    """
    if record is None or run_state.spec is None:
        return record is not None
    return record.run != run_state.run or record.term > (run_state.spec.term or 0)


def previous_run(run_state: RunState, record: RunRecord | None) -> RunRecord | None:
    """Return the job's latest run.

    If the checkpoint directory and the event log disagree, the directory is used.
    """
    if run_state.spec is None or is_log_outdated(run_state, record):
        return record
    previous = RunRecord.of(run_state.spec)
    if run_state.end is not None and run_state.end.outcome == "completed":
        return previous.after_success(left_loop_early=run_state.end.left_loop_early)
    if record is not None and record.has_succeeded:
        return previous.after_success(left_loop_early=record.left_loop_early)
    return previous


def run_to_resume(
    job: str, command: JobSubmitted, previous: RunRecord | None, saved: Collection[str]
) -> str:
    """Return the run that a command with ``--resume auto`` resumes; empty if it starts at step 0.

    ``saved`` holds the IDs of the runs that have checkpoints.

    Raises:
        UsageError: If there is a run to resume, but it was started with a different command.
    """
    if previous is None or previous.completed:
        return ""
    run = next((run for run in previous.runs if run in saved), "")
    if not run:
        return ""
    if difference := previous.difference_from(command):
        kind = "a run that ended early" if previous.left_loop_early else "an unfinished run"
        raise UsageError(
            f"job {job!r} has {kind} in {command.checkpoint_dir} with a different {difference}",
            hint=(
                "add --resume latest to resume that run with this command, add --resume never to "
                "start at step 0, or choose another name with --job"
            ),
        )
    return run
