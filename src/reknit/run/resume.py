"""Decides whether a command resumes the job's previous run. All functions are pure.

The event log is lost if the broker's machine fails. The launcher therefore stores a record of the latest run
next to the job's checkpoints, and the decisions here use that record. They do not depend on the run's mode.
"""

from __future__ import annotations

from collections.abc import Collection

import msgspec

from reknit.events import JobSubmitted
from reknit.runtime.errors import UsageError

from .lifecycle import RunState, first_difference


class RunRecord(msgspec.Struct, frozen=True, kw_only=True):
    """The ID and command of a job's latest run, stored next to its checkpoints so that the run can be resumed.

    The fields without a comment are those of ``JobSubmitted``.
    """

    run: str
    script: str
    args: tuple[str, ...] = ()
    slots: int = 0
    init_from: str = ""
    resume_run: str = ""
    first_run: str = ""
    completed: bool = False  # Whether the run has completed.
    event_log: str = ""  # The `Bus.event_log_id` of the launcher that wrote the record.

    @classmethod
    def of(cls, spec: JobSubmitted) -> RunRecord:
        """Create the record to store next to the checkpoints for a newly submitted run."""
        return msgspec.convert(spec, cls, from_attributes=True)

    @property
    def runs(self) -> tuple[str, ...]:
        """The ID of this run, followed by the ID of the run that it resumed, if any."""
        return tuple(filter(None, (self.run, self.resume_run)))


def is_outdated(run_state: RunState, record: RunRecord | None) -> bool:
    """Return whether the checkpoint directory records a different latest run than the event log does.

    This happens if a launcher with another event log has started a run in the meantime.
    """
    return record is not None and record.run != run_state.run


def previous_run(run_state: RunState, record: RunRecord | None) -> RunRecord | None:
    """Return the job's latest run. If the checkpoint directory and the event log disagree, the directory is used."""
    if run_state.spec is None or is_outdated(run_state, record):
        return record
    completed = run_state.phase == "completed" or (record is not None and record.completed)
    return msgspec.structs.replace(RunRecord.of(run_state.spec), completed=completed)


def run_to_resume(job: str, command: JobSubmitted, previous: RunRecord | None, saved: Collection[str]) -> str:
    """Return the run that a command with ``--resume auto`` resumes; empty if it starts at step 0.

    ``saved`` holds the IDs of the runs that have checkpoints.

    Raises:
        UsageError: If there is a run to resume, but it was started with a different command.
    """
    if previous is None or previous.completed:
        return ""
    run = next((run for run in previous.runs if run in saved), "")
    theirs = msgspec.structs.replace(
        command, script=previous.script, args=previous.args, slots=previous.slots, init_from=previous.init_from
    )
    if run and (difference := first_difference(theirs, command)):
        raise UsageError(
            f"job {job!r} has an unfinished run in {command.checkpoint_dir} with a different {difference}",
            hint="add --resume latest to resume that run with this command, add --resume never to start at step 0, "
            "or choose another name with --job",
        )
    return run
