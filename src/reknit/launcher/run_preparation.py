"""Prepares the request for a new run, which needs access to the checkpoint storage.

A *term* is the numbered period in which one run may commit and delete the job's checkpoints (see
`term_lease`). Three fields determine where a new run starts:

* `spec.resume`: The command explicitly requests a resume.
* `spec.fresh`: The command has `--resume never`.
* `launch.auto_resume`: Without either of these, the run resumes an unfinished previous run.
"""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Callable

import msgspec

from reknit._utils.errors import CheckpointError
from reknit.checkpoint.commit import RunRecords
from reknit.checkpoint.storage import call_with_retries, in_thread
from reknit.events import JobSubmitted
from reknit.job.run import lifecycle, resume
from reknit.job.run.join_policy import StartDecision
from reknit.job.run.resume import RunRecord

from .run_spec import LaunchSpec
from .starting_point import check_previous_directory, choose_starting_point
from .storage_checks import wait_for_checkpoint_dir
from .term_lease import wait_for_next_term


@dataclasses.dataclass(frozen=True, slots=True)
class PreparedRun:
    """A run that is ready to be requested from the membership service."""

    spec: JobSubmitted
    notice: str  # Describes the starting point, and may be empty.


async def prepare_run(
    launch: LaunchSpec,
    run_state: lifecycle.RunState,
    decision: StartDecision,
    *,
    broker: str,
    notify: Callable[[str], None],
) -> PreparedRun:
    """Wait for the next term, and return the run to request and its starting point's notice.

    The run is also marked in the checkpoint directory, so that joining nodes can check that
    they share that directory.

    Args:
        launch: This launcher's command.
        run_state: The job's latest run according to the event log.
        decision: The decision to start a run, with the `spec` of this launcher's command.
        broker: The result of `term_lease.broker_key`.
        notify: Prints a message about a long wait.
    """
    await in_thread(wait_for_checkpoint_dir, launch.spec.checkpoint_dir, launch.job)
    # If another run holds the term, a run that neither resumes nor replaces any run starts
    # without a term, instead of being refused.
    is_independent = not (launch.auto_resume or launch.spec.resume or decision.canceled_run)
    term = await wait_for_next_term(launch, broker, notify, is_independent=is_independent)
    # The previous run may still commit checkpoints during the wait, so they are read only now.
    spec, notice = await in_thread(_build_submission, launch, run_state, decision)

    def mark() -> None:
        RunRecords.of(spec, launch.job).mark(spec.run, has_term=term is not None)

    with contextlib.suppress(OSError):  # `TermLease` tries again, and reports the cause.
        await in_thread(call_with_retries, mark, spec.checkpoint_dir)
    return PreparedRun(msgspec.structs.replace(spec, term=term), notice)


def _build_submission(
    launch: LaunchSpec, run_state: lifecycle.RunState, decision: StartDecision
) -> tuple[JobSubmitted, str]:
    """Return the `JobSubmitted` event for a new run, and a message about its starting point."""
    previous = resume.previous_run(run_state, read_latest_record(launch))
    # `--resume never` applies only to a command's first start. If a scheduler requeues the command,
    # the run keeps its progress.
    may_resume = decision.is_fresh_already_applied or not decision.spec.fresh
    automatic = launch.auto_resume and may_resume
    spec, notice = choose_starting_point(decision.spec, launch.job, previous, automatic=automatic)
    logged = resume.previous_run(run_state, record=None)
    if run_state.spec is not None and logged is not None and not logged.completed:
        moved = check_previous_directory(spec, launch.job, run_state.spec, automatic=automatic)
        notice = moved or notice
    return spec, notice


def read_latest_record(launch: LaunchSpec) -> RunRecord | None:
    """Read the record of the job's latest run from the checkpoint directory, if there is one.

    A damaged file raises an error only if it is needed to decide whether to resume.
    """
    try:
        return call_with_retries(
            lambda: RunRecords.of(launch.spec, launch.job).latest(), launch.spec.checkpoint_dir
        )
    except CheckpointError:
        has_explicit_start = launch.spec.fresh or launch.spec.resume
        if launch.auto_resume and not has_explicit_start:
            raise
        return None
