"""Decides whether a new run starts at step 0 or resumes from a checkpoint."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from reknit._utils.errors import CheckpointError, StoreUnreachable, UsageError
from reknit._utils.formatting import format_count, format_names
from reknit.checkpoint.lineage import (
    Lineage,
    Listed,
    RunSelection,
    candidates,
    check_formats,
    group_lineages,
    readable_manifests,
    run_of_listed,
    select_lineage,
    usable_manifests,
)
from reknit.checkpoint.local_cache import list_checkpoints, list_within
from reknit.checkpoint.storage import call_with_retries
from reknit.events import JobSubmitted
from reknit.job.run import resume
from reknit.job.run.resume import RunRecord
from reknit.job.sampling.sample_order import schedule_of
from reknit.job.status.text import format_worker_counts

from . import history_options

FRESH_START_HINT = "add --resume never to start at step 0"


def choose_starting_point(
    spec: JobSubmitted, job: str, last: RunRecord | None = None, *, automatic: bool = False
) -> tuple[JobSubmitted, str]:
    """Decide whether a new run starts from scratch or resumes from a checkpoint.

    `--rollback-to` first sets `spec.resume` and selects the run (`history_options.select_run`).
    Then the first rule that matches applies:

    1. With `spec.resume`, the run resumes. `spec.resume_run` optionally selects the earlier run.
    2. With `automatic`, it resumes the previous run if that is unfinished and has a checkpoint.
    3. It starts at step 0. Unless `spec.fresh` is set, the message lists the unused checkpoints.

    Finally, `history_options.with_history` adds any rollback and the steps to skip.

    Args:
        spec: The `JobSubmitted` event of the new run.
        job: The name of the job.
        last: The job's previous run.
        automatic: Whether to resume ``last`` if it is unfinished and has a checkpoint. It overrides
            `spec.fresh`, for a repeated command whose `--resume never` has already been applied.

    Returns:
        The updated event, and a message for the user, which may be empty.
    """
    all_checkpoints = call_with_retries(
        lambda: list_checkpoints(spec.checkpoint_dir, job), spec.checkpoint_dir
    )
    # Checkpoints that a rollback has abandoned are visible, so their run can still be selected.
    runs_with_checkpoints = {
        run_of_listed(checkpoint) for checkpoint in all_checkpoints if checkpoint.is_visible
    }
    spec = history_options.select_run(spec, job, last, runs_with_checkpoints)

    # These are not abandoned, but may be damaged, which a resume must report.
    eligible = [checkpoint for checkpoint in all_checkpoints if not checkpoint.is_excluded]
    # Check the formats first, so that an unsupported format is not mistaken for damage.
    check_formats(_possible_sources(eligible, spec, last, automatic=automatic))
    if automatic and not spec.resume and not spec.fresh:
        _refuse_copied_checkpoints(spec, job, eligible)

    def find_unfinished_run() -> str:
        previous = resume.run_to_resume(job, spec, last, runs_with_checkpoints)
        return _run_after_rollback(all_checkpoints, previous)

    if spec.resume:
        run = _run_after_rollback(all_checkpoints, spec.resume_run)
        spec, notice = _resume_on_request(spec, job, run, eligible, last)
    elif automatic and (run := find_unfinished_run()):
        spec, notice = _resume_unfinished(spec, job, run, eligible, last)
    elif spec.fresh:
        notice = ""
    else:
        notice = _unused_checkpoints_message(all_checkpoints)
    return history_options.with_history(spec, job, all_checkpoints, notice)


def _refuse_copied_checkpoints(spec: JobSubmitted, job: str, eligible: Sequence[Listed]) -> None:
    manifests = readable_manifests(eligible)
    if manifests and all(manifest.job != job for manifest in manifests):
        raise UsageError(
            f"{spec.checkpoint_dir}/{job} contains checkpoints of job {manifests[0].job!r}, the "
            f"latest at step {manifests[0].step}",
            hint=f"add --resume latest to resume from that checkpoint, or {FRESH_START_HINT}",
        )


def check_previous_directory(
    spec: JobSubmitted, job: str, unfinished: JobSubmitted, *, automatic: bool
) -> str:
    """Return a notice if a run starts at step 0 and an unfinished run used another directory.

    Raises:
        UsageError: If the command resumes automatically, and that run still has checkpoints.
    """
    directory = unfinished.checkpoint_dir
    if spec.resume or spec.fresh or directory in ("", spec.checkpoint_dir):
        return ""
    try:
        listed = list_within(directory, job)
    except (StoreUnreachable, UsageError):
        listed = []  # The user may have changed the directory because it is unavailable.

    message = (
        f"the unfinished run {unfinished.run} of job {job!r} used the checkpoint directory "
        f"{directory}, not {spec.checkpoint_dir}"
    )
    runs = RunRecord.of(unfinished).runs
    if automatic and any(run_of_listed(checkpoint) in runs for checkpoint in listed):
        raise UsageError(
            message,
            hint=f"pass --checkpoint-dir {directory} to resume that run, or {FRESH_START_HINT}",
        )
    return f"starting at step 0; {message}"


def _run_after_rollback(all_checkpoints: Sequence[Listed], run: str) -> str:
    """Return `run`, or its predecessor if a rollback has abandoned all of its checkpoints.

    For example, run B resumes run A at step 500, saves step 600, and is rolled back to step 400.
    If B stops before it saves again, the checkpoint to resume from belongs to A.

    An empty `run` means that no run has been selected.
    """
    abandoned_runs = {
        run_of_listed(checkpoint) for checkpoint in all_checkpoints if checkpoint.is_abandoned
    }
    if run not in abandoned_runs:
        return run
    usable = candidates(all_checkpoints, RunSelection(resume_from=run))
    return run_of_listed(usable[0]) if usable else run


def _manifest_errors(eligible: Sequence[Listed]) -> list[str]:
    return [checkpoint.problem for checkpoint in eligible if checkpoint.manifest is None]


def _resume_unfinished(
    spec: JobSubmitted, job: str, run: str, eligible: Sequence[Listed], last: RunRecord | None
) -> tuple[JobSubmitted, str]:
    """Resume the unfinished run of a named job."""
    manifests = readable_manifests(eligible)
    if not any(manifest.run == run for manifest in manifests):
        raise CheckpointError(
            f"failed to resume run {run}: {'; '.join(_manifest_errors(eligible))}",
            hint=f"repair or remove the damaged checkpoints, or {FRESH_START_HINT}",
        )

    lineage = select_lineage(job, manifests, run)
    assert lineage is not None
    left_loop_early = last is not None and last.left_loop_early
    ending = "left its training loop early" if left_loop_early else "did not complete"
    message = (
        f"the previous run {ending}; resuming from {lineage}, checkpoint "
        f"{lineage.latest.checkpoint}; {FRESH_START_HINT}"
    )
    return _with_lineage(spec, lineage, last), message


def _resume_on_request(
    spec: JobSubmitted, job: str, run: str, eligible: Sequence[Listed], last: RunRecord | None
) -> tuple[JobSubmitted, str]:
    """Resume the run that `--resume` or `--rollback-to` has selected."""
    lineage = select_lineage(job, readable_manifests(eligible), run)
    problems = _manifest_errors(eligible)
    if lineage is None:
        if problems:
            # Only unreadable checkpoints exist. The workers will fail and report the cause.
            return spec, ""
        request = spec.history_request
        rolls_back = request is not None and request.rollback_to is not None
        flag = "--rollback-to" if rolls_back else "--resume"
        raise UsageError(
            f"there is nothing to resume: job {job!r} has no checkpoint in {spec.checkpoint_dir}",
            hint=(
                f"remove {flag}; with --job, the same command resumes an unfinished run if there "
                "is one"
            ),
        )

    message = f"resuming from {lineage}, checkpoint {lineage.latest.checkpoint}"
    for problem in problems:
        message += f"; skipped an unreadable checkpoint: {problem}"
    terms = lineage.latest.terms
    if terms is not None and lineage.latest.step >= schedule_of(terms).steps:
        message += (
            f"; all {terms.epochs} epochs are complete, so training continues only if the script "
            "requests more"
        )
    if lineage.latest.workers:
        workers = format_worker_counts(lineage.latest.workers)
        message += f"; saved with {workers}, resuming with {describe_size(spec)}"
    if last is not None and last.run == lineage.run:
        difference = last.difference_from(spec)
        if difference:
            message += f"; that run had a different {difference}"
    return _with_lineage(spec, lineage, last), message


def _possible_sources(
    eligible: Sequence[Listed], spec: JobSubmitted, last: RunRecord | None, *, automatic: bool
) -> Sequence[Listed]:
    """Return the checkpoints of the runs that the command is expected to resume, if any."""
    if spec.resume_run:
        return [item for item in eligible if run_of_listed(item) == spec.resume_run]
    has_completed = last is not None and last.completed
    resumes_automatically = automatic and not has_completed
    if not spec.resume and not resumes_automatically:
        return []
    if last is None:  # Without a record, any run may be the latest.
        return eligible
    # `last.runs` holds the previous run, and the run that it had resumed.
    return [item for item in eligible if run_of_listed(item) in last.runs]


def _with_lineage(spec: JobSubmitted, lineage: Lineage, last: RunRecord | None) -> JobSubmitted:
    """Return a copy of `spec` that resumes from the latest checkpoint of a lineage.

    The ID of the original run is taken from `last` if possible, because that run's checkpoints may
    have been deleted.
    """
    if last is not None and lineage.runs.intersection(last.runs):
        first_run = last.first_run or last.run
    else:
        first_run = min(lineage.runs)  # A generated run ID starts with its time of submission.
    saved_size = lineage.latest.workers or None
    return msgspec.structs.replace(
        spec,
        resume=True,
        resume_run=lineage.run,
        resume_size=saved_size,
        first_run=first_run,
        known_to_resume=True,  # Only a script with `State` has a lineage of checkpoints.
    )


def _unused_checkpoints_message(listed: Sequence[Listed]) -> str:
    """List the checkpoints that a run from step 0 ignores. The text may be empty."""
    if not listed:
        return ""
    lineages = group_lineages(usable_manifests(listed))
    if not lineages:
        problems = format_names([checkpoint.problem for checkpoint in listed], 3)
        return f"starting at step 0, because no checkpoint is usable: {problems}"
    if len(lineages) == 1:
        step = lineages[0].latest.step
        return (
            f"starting at step 0; add --resume latest to resume from the checkpoint at step {step}"
        )
    runs = "; ".join(str(lineage) for lineage in lineages)
    return f"starting at step 0; add --resume RUN to resume an earlier run: {runs}"


def describe_size(spec: JobSubmitted) -> str:
    """Describe the number of workers and spares of a job, for example `2 workers and 1 spare`."""
    least = spec.min_nodes * spec.nproc_per_node
    most = spec.max_nodes * spec.nproc_per_node
    active = min(most, spec.slots) if spec.slots else most
    spares = most + spec.spares - active

    text = format_worker_counts(active, spares)
    if least < active:
        text = f"{least} to {text}"
    if active < most:
        text += f" (limited by {format_count(spec.slots, 'slot')} per step)"
    return text
