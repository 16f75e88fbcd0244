"""Applies `--rollback-to`, `--skip-steps` and the job's recorded history to a new run.

A scheduler repeats a command with the same options after a requeue. For example:

1. Run A reaches step 900, and the user submits a command with `--rollback-to 500`.
2. That command starts run B, which records the rollback in the checkpoint directory. B saves step
   700, and is then preempted.
3. The scheduler repeats the command, which starts run C.

C must resume B at step 700, because a second rollback would discard 200 steps. The options are
therefore compared with the changes that are recorded for the *lineage*, the chain of runs that
resumed each other. To roll back to step 500 again, the user adds `--resume B`.

`starting_point` calls `select_run` before it chooses a checkpoint, and `with_history` afterwards.
"""

from __future__ import annotations

import secrets
from collections.abc import Collection, Sequence

from msgspec.structs import replace

from reknit._utils.errors import UsageError
from reknit.checkpoint.directory import read_changes
from reknit.checkpoint.lineage import Listed, Resume, RunSelection, candidates, rollback_target
from reknit.checkpoint.storage import call_with_retries, storage_path
from reknit.events import History, HistoryRequest, JobSubmitted, StepRanges
from reknit.job.run import history
from reknit.job.run.resume import RunRecord


def create_request(
    rollback_to: int | None, skip_steps: str | None, *, resume: str | None = None
) -> HistoryRequest | None:
    """Return the request for the options of a command, or None if it has neither.

    `resume` is the value of `--resume` for `reknit run`, and None for `reknit restart`.
    """
    if rollback_to is None and not skip_steps:
        return None
    steps = StepRanges.parse(skip_steps) if skip_steps else None
    return HistoryRequest(
        id=secrets.token_hex(8), rollback_to=rollback_to, skip_steps=steps, resume=resume
    )


def select_run(
    spec: JobSubmitted, job: str, last: RunRecord | None, saved: Collection[str]
) -> JobSubmitted:
    """Select the run that `--rollback-to` refers to.

    A command that repeats the options of the unfinished previous run, as a requeue does, inherits
    that run's request. A rollback always sets `resume`, and the first matching case determines
    `resume_run`:

    - If the job has no previous run, `resume_run` is unchanged.
    - If `--resume RUN` is combined with a new rollback, `resume_run` remains RUN. A rollback is new
      unless the command is a repetition, or the checkpoint directory already records the rollback.
    - Otherwise, `resume_run` is the first run in `last.runs` (the previous run and its
      predecessors) that has a checkpoint. It is empty if no such run exists.

    Args:
        spec: The `JobSubmitted` event of the new run.
        job: The name of the job.
        last: The job's previous run.
        saved: The runs that have checkpoints.

    Returns:
        `spec` with the request to apply, and for a rollback, with the run to resume.
    """
    request = spec.history_request
    if request is None:
        return spec

    is_repetition = last is not None and _repeats_request(last, request)
    if last is not None and is_repetition:
        spec = replace(spec, history_request=last.history_request)
    if request.rollback_to is None:
        return spec

    if last is None:
        return replace(spec, resume=True)
    if spec.resume_run:
        is_new_rollback = not is_repetition and not _has_applied_rollback(spec, job, last, request)
        if is_new_rollback:
            return replace(spec, resume=True)

    # This overrides `--resume`. If `--resume A --rollback-to 500` has already started run B,
    # resuming A again would lose the progress of B.
    run = next((earlier for earlier in last.runs if earlier in saved), "")
    return replace(spec, resume=True, resume_run=run)


def _has_applied_rollback(
    spec: JobSubmitted, job: str, last: RunRecord, request: HistoryRequest
) -> bool:
    # The new run has no lineage until its checkpoint is chosen, so use that of the previous run.
    changes = _read_changes(spec, job, (last.first_run, *last.runs))
    return history.without_repeated_rollback(request, changes) != request


def _repeats_request(last: RunRecord, request: HistoryRequest) -> bool:
    return not last.completed and history.has_same_options(last.history_request, request)


def with_history(
    spec: JobSubmitted, job: str, listed: Sequence[Listed], notice: str
) -> tuple[JobSubmitted, str]:
    """Add the recorded skips and the command's request to a new run.

    Returns:
        The updated event, and the message about the run's starting point. The message extends
        `notice`, unless a pending rollback selects a different checkpoint and thus replaces it.

    Raises:
        UsageError: If the ranks would have to refuse the request.
    """
    request = spec.history_request
    # A run from scratch has no lineage, and only restart mode records rollbacks and skips.
    if not spec.resume or spec.mode == "ring":
        return replace(spec, history=_pending_history(request)), notice

    changes = _read_changes(spec, job, (spec.first_run, spec.resume_run))
    unapplied = None if request is None else history.without_repeated_rollback(request, changes)
    run_history = history.with_records(_pending_history(unapplied), spec.run, changes)
    repetition_notice = None
    if request is not None and unapplied != request:
        repetition_notice = (
            f"an earlier run has already applied --rollback-to {request.rollback_to} (to roll "
            f"back again, pass --resume {spec.resume_run})"
        )
        notice += f"; {repetition_notice}"

    if run_history.pending:
        pending = run_history.pending[0]  # A command has at most one request.
        usable = candidates(listed, RunSelection(resume_from=spec.resume_run or Resume.LATEST))
        # `rollback_target` and `_check_skips` reject an invalid request before any rank starts.
        if pending.rollback_to is not None:
            target = rollback_target(usable, pending.rollback_to)
            notice = (
                f"rolling back run {spec.resume_run} to step {target.step}, "
                f"checkpoint {target.checkpoint}"
            )
        _check_skips(pending, run_history.skipped_steps, usable, hint=repetition_notice)

    if run_history.skipped_steps:
        notice += f"; recorded steps to skip: {run_history.skipped_steps}"
    return replace(spec, history=run_history), notice


def _check_skips(
    request: HistoryRequest, skipped: StepRanges, usable: Sequence[Listed], *, hint: str | None
) -> None:
    """Reject skips that the run would never reach. A `hint` replaces the hint of that error."""
    try:
        history.check_skips(request, skipped, _latest_finite_step(usable))
    except UsageError as error:
        raise UsageError(str(error), hint=hint or error.hint) from None


def _pending_history(request: HistoryRequest | None) -> History:
    if request is None:
        return History()
    return History(pending=(request,))


def _latest_finite_step(checkpoints: Sequence[Listed]) -> int:
    """Return the step of the first checkpoint without NaN or Inf in a latest-first list, or 0."""
    for checkpoint in checkpoints:
        if checkpoint.manifest is not None and checkpoint.manifest.finite:
            return checkpoint.manifest.step
    return 0


def _read_changes(
    spec: JobSubmitted, job: str, runs: Collection[str]
) -> list[history.RecordedChange]:
    """Read the rollbacks and skips that were recorded for the lineage of `runs`."""
    changes = call_with_retries(
        lambda: read_changes(storage_path(spec.checkpoint_dir) / job), spec.checkpoint_dir
    )
    return history.of_lineage(changes, runs)
