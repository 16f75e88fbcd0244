"""Decides whether a new run starts at step 0, resumes from a checkpoint or rolls back.

A scheduler repeats a command with the same options after a requeue. For example:

1. Run A reaches step 900, and the user submits a command with `--rollback-to 500`.
2. That command starts run B, which records the rollback, saves step 700, and is preempted.
3. The scheduler repeats the command, which starts run C.

C must resume B at step 700, because a second rollback would discard 200 steps. The options are
therefore compared with the changes that are recorded for the lineage. To roll back to step 500
again, the user adds `--resume B`.
"""

from __future__ import annotations

import secrets
from collections.abc import Collection, Sequence

from msgspec.structs import replace

from reknit._utils.errors import CheckpointError, StoreUnreachable, UsageError
from reknit._utils.formatting import format_count, format_names
from reknit.checkpoint.commit import RunRecords
from reknit.checkpoint.directory import read_changes
from reknit.checkpoint.lineage import (
    Lineage,
    Listed,
    Resume,
    RunSelection,
    candidates,
    check_formats,
    check_not_newer,
    group_lineages,
    readable_manifests,
    rollback_target,
    run_of_listed,
    select_lineage,
    usable_manifests,
)
from reknit.checkpoint.local_cache import list_checkpoints, list_within
from reknit.checkpoint.storage import call_with_retries, storage_path
from reknit.config.settings import Settings
from reknit.events import History, HistoryRequest, JobSubmitted, StepRanges
from reknit.job.run.history import (
    RecordedChange,
    check_skips,
    has_same_options,
    of_lineage,
    with_records,
    without_repeated_rollback,
)
from reknit.job.run.inputs import Changes
from reknit.job.run.join_policy import is_requeue_of, run_to_resume
from reknit.job.run.retries import as_resumable
from reknit.job.run.terms import RunRecord
from reknit.job.sampling.sample_order import schedule_of
from reknit.job.status.text import format_worker_counts

FRESH_START_HINT = "add --resume never to start at step 0"


def choose_starting_point(
    spec: JobSubmitted,
    job: str,
    last: RunRecord | None = None,
    *,
    automatic: bool = False,
    has_leases: bool = False,
    files: Changes = Changes(),  # noqa: B008 - It is immutable.
) -> tuple[JobSubmitted, str]:
    """Return `spec` with its starting point, and a message for the user, which may be empty.

    With `automatic`, the run resumes the job's `last` run if that is unfinished. This overrides
    `spec.fresh`, for a repeated command whose `--resume never` has already been applied. With
    `has_leases`, the event log holds progress of `reknit.lease`, which needs no checkpoint.
    `files` has the files that were edited since the `last` run.
    """
    directory = spec.checkpoint_dir
    listed = call_with_retries(lambda: list_checkpoints(directory, job), directory)
    listed = [each for each in listed if not each.is_for_export]
    # Checkpoints that a rollback has abandoned are visible, so their run can still be selected.
    saved_runs = {run_of_listed(each) for each in listed if each.is_visible}
    spec = _select_rollback_run(spec, job, last, saved_runs)
    if automatic and spec.resume and is_requeue_of(last, spec):
        # The option has accepted the files of the command's first start, and no later edit.
        assert last
        run = run_to_resume(job, spec, replace(last, left_loop_early=False), saved_runs, files)
        spec = replace(spec, resume_run=spec.resume_run and (run or spec.resume_run))
    # These are not abandoned, but may be damaged, which a resume must report.
    eligible = [each for each in listed if not each.is_excluded]
    manifests = readable_manifests(eligible)
    problems = [each.problem for each in eligible if not each.manifest]

    # Check the formats first, so that an unsupported format is not mistaken for damage.
    if spec.resume_run:
        check_formats([each for each in eligible if run_of_listed(each) == spec.resume_run])
    elif spec.resume or (automatic and not (last and last.completed)):
        check_formats([each for each in eligible if not last or run_of_listed(each) in last.runs])
    is_copy = manifests and all(manifest.job != job for manifest in manifests)
    if is_copy and automatic and not spec.resume and not spec.fresh:
        raise UsageError(
            f"{directory}/{job} contains checkpoints of job {manifests[0].job!r}, the latest at "
            f"step {manifests[0].step}",
            hint=f"add --resume latest to resume from that checkpoint, or {FRESH_START_HINT}",
        )

    lineage, notice = None, ""
    if spec.resume:
        check_not_newer(() if spec.resume_run else eligible)  # Any of them may be the latest.
        lineage = select_lineage(job, manifests, _run_after_rollback(listed, spec.resume_run))
        if lineage:
            notice = _describe_requested_resume(spec, lineage, last, problems)
        elif not problems:  # With only unreadable checkpoints, the workers report the cause.
            spec = _without_checkpoint(spec, job, has_leases=has_leases)
    elif automatic and (run := run_to_resume(job, spec, last, saved_runs, files)):
        run = _run_after_rollback(listed, run)
        if all(manifest.run != run for manifest in manifests):
            raise CheckpointError(
                f"failed to resume run {run}: {'; '.join(problems)}",
                hint=f"repair or remove the damaged checkpoints, or {FRESH_START_HINT}",
            )
        lineage = select_lineage(job, manifests, run)
        assert lineage
        assert last
        spec = replace(spec, follows_early_end=last.left_loop_early)
        end = "left its training loop early" if last.left_loop_early else "did not complete"
        edits = describe_edits(files, has_saved=lineage.latest.run == last.run)
        notice = (
            f"the previous run {end}; resuming from {lineage}, checkpoint "
            f"{lineage.latest.checkpoint}{edits}; {FRESH_START_HINT}"
        )
    elif listed or automatic or spec.fresh:
        notice = _describe_new_start(spec, listed)
        notice = _describe_other_inputs(spec, last, files) + notice

    if lineage:
        spec = _with_lineage(spec, lineage, last)
    return _with_history(spec, job, listed, notice)


def _without_checkpoint(spec: JobSubmitted, job: str, *, has_leases: bool) -> JobSubmitted:
    """Return a run that resumes only its leases, or raise `UsageError` if there are none."""
    if has_leases:
        return replace(spec, resume=False)
    request = spec.history_request
    flag = "--rollback-to" if request and request.rollback_to is not None else "--resume"
    raise UsageError(
        f"there is nothing to resume: job {job!r} has no checkpoint in {spec.checkpoint_dir}",
        hint=f"remove {flag}; with --job, the same command resumes an unfinished run if there is "
        "one",
    )


def _select_rollback_run(
    spec: JobSubmitted, job: str, last: RunRecord | None, saved_runs: Collection[str]
) -> JobSubmitted:
    """Select the run to which `--rollback-to` refers. A repeated command inherits its request."""
    request = spec.history_request
    if not request:
        return spec
    is_repetition = False
    if last and not last.completed and has_same_options(last.history_request, request):
        is_repetition = True
        spec = replace(spec, history_request=last.history_request)
    if request.rollback_to is None:
        return spec
    spec = replace(spec, resume=True)
    if not last:
        return spec
    if spec.resume_run and not is_repetition:
        # The new run has no lineage until its checkpoint is chosen, so use that of the last run.
        changes = _read_changes(spec, job, last.first_run, *last.runs)
        if without_repeated_rollback(request, changes) == request:
            return spec
    # This overrides `--resume`. If `--resume A --rollback-to 500` has already started run B,
    # resuming A again would lose the progress of B.
    return replace(spec, resume_run=next((run for run in last.runs if run in saved_runs), ""))


def _run_after_rollback(listed: Sequence[Listed], run: str) -> str:
    """Return `run`, or its predecessor if a rollback has abandoned all of its checkpoints."""
    if not any(each.is_abandoned and run_of_listed(each) == run for each in listed):
        return run
    usable = candidates(listed, RunSelection(resume_from=run))
    return run_of_listed(usable[0]) if usable else run


def _with_lineage(spec: JobSubmitted, lineage: Lineage, last: RunRecord | None) -> JobSubmitted:
    if last and lineage.runs.intersection(last.runs):
        first_run = last.first_run or last.run  # That run's checkpoints may have been deleted.
        spec = replace(spec, explicit_run=last.explicit_run)  # That run may have saved nothing.
    else:
        first_run = min(lineage.runs)  # A generated run ID starts with its time of submission.
    if spec.explicit_resume or spec.new_hyperparameters:
        spec = replace(spec, explicit_run=spec.run)
    if spec.attach and spec.mode == "ring" and not spec.slots and lineage.latest.terms:
        spec = replace(spec, slots=lineage.latest.terms.slots)
    return replace(
        as_resumable(spec),  # Only a script with `State` has a lineage of checkpoints.
        resume=True,
        resume_run=lineage.run,
        resume_size=lineage.latest.workers or None,
        first_run=first_run,
        setup_seed=lineage.latest.setup_seed,
    )


def inherit_retention(
    spec: JobSubmitted, job: str, last: RunRecord | None, settings: Settings
) -> tuple[JobSubmitted, str]:
    """Take `--keep` and `--keep-every` from the resumed run, unless the user has set them.

    The defaults would delete what that run has kept. The returned text extends the run's notice.
    """
    resumed, records = last, RunRecords.of(spec, job)
    if not resumed or spec.resume_run not in resumed.runs:
        resumed = call_with_retries(
            lambda: records.latest_continuing(spec.resume_run), spec.checkpoint_dir
        )
    if not resumed:
        return spec, ""
    notice = ""
    keep, interval = resumed.checkpoint_keep, resumed.keep_every
    if keep and keep != spec.checkpoint_keep and not settings.given("keep"):
        spec = replace(spec, checkpoint_keep=keep)
        notice += f"; inheriting --keep {keep}"
    if interval and not settings.given("keep_every"):
        spec = replace(spec, keep_every=interval)
        notice += f"; inheriting --keep-every {interval:.0f}s"
    return spec, notice


def _with_history(
    spec: JobSubmitted, job: str, listed: Sequence[Listed], notice: str
) -> tuple[JobSubmitted, str]:
    """Add the recorded skips and the command's request, unless the ranks would refuse it."""
    request, run = spec.history_request, spec.resume_run
    # A run from scratch has no lineage, and only restart mode records rollbacks and skips.
    if not spec.resume or spec.mode == "ring":
        return replace(spec, history=History(pending=(request,) if request else ())), notice

    changes = _read_changes(spec, job, spec.first_run, run)
    unapplied = without_repeated_rollback(request, changes) if request else None
    history = with_records(History(pending=(unapplied,) if unapplied else ()), spec.run, changes)
    repetition = ""
    if request and unapplied != request:
        repetition = (
            f"an earlier run has already applied --rollback-to {request.rollback_to} (to roll "
            f"back again, pass --resume {run})"
        )
        notice += f"; {repetition}"
    for pending in history.pending:
        usable = candidates(listed, RunSelection(resume_from=run or Resume.LATEST))
        if pending.rollback_to is not None:
            target = rollback_target(usable, pending.rollback_to)
            notice = f"rolling back run {run} to step {target.step}, checkpoint {target.checkpoint}"
        finite_steps = (each.step for each in readable_manifests(usable) if each.finite)
        try:
            check_skips(pending, history.skipped_steps, next(finite_steps, 0))
        except UsageError as error:
            raise UsageError(str(error), hint=repetition or error.hint) from None
    if history.skipped_steps:
        notice += f"; recorded steps to skip: {history.skipped_steps}"
    return replace(spec, history=history), notice


def _read_changes(spec: JobSubmitted, job: str, *runs: str) -> list[RecordedChange]:
    root = spec.checkpoint_dir
    return of_lineage(call_with_retries(lambda: read_changes(storage_path(root) / job), root), runs)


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


def describe_edits(files: Changes, *, has_saved: bool = True) -> str:
    """Return a phrase for the notice of a resume that names the edited code, if there is any.

    Unless the previous run `has_saved` the state, an edit may have restored the state's code.
    """
    if not files.code:
        return ""
    reference = "" if has_saved else " (compared with the previous run, which has no checkpoint)"
    return f", with the edited code in {files.edited_code}{reference}"


def _describe_requested_resume(
    spec: JobSubmitted, lineage: Lineage, last: RunRecord | None, problems: Sequence[str]
) -> str:
    latest = lineage.latest
    message = f"resuming from {lineage}, checkpoint {latest.checkpoint}"
    for problem in problems:
        message += f"; skipped an unreadable checkpoint: {problem}"
    if latest.terms and latest.step >= schedule_of(latest.terms).steps:
        message += (
            f"; all {latest.terms.epochs} epochs are complete, so training continues only if the "
            "script requests more"
        )
    if latest.workers:
        workers = format_worker_counts(latest.workers)
        message += f"; saved with {workers}, resuming with {describe_size(spec)}"
    if last and last.run == lineage.run and (difference := last.difference_from(spec)):
        message += f"; that run had a different {difference}"
    return message


def _describe_other_inputs(spec: JobSubmitted, last: RunRecord | None, files: Changes) -> str:
    """Return why a run that has left its loop early is not resumed, as the start of a notice."""
    changes = str(last.changes_in(spec, files)) if last and last.left_loop_early else ""
    return changes and f"the previous run had {changes}; "


def _describe_new_start(spec: JobSubmitted, listed: Sequence[Listed]) -> str:
    # A script without `State` may load its own checkpoint, so these two do not promise step 0.
    if spec.fresh:
        return "starting a new run, as --resume never requests"
    if not listed:
        return f"starting a new run; reknit has no checkpoint of this job in {spec.checkpoint_dir}"
    lineages = group_lineages(usable_manifests(listed))
    if not lineages:
        problems = format_names([each.problem for each in listed], 3)
        return f"starting at step 0, because no checkpoint is usable: {problems}"
    if len(lineages) == 1:
        return (
            "starting at step 0; add --resume latest to resume from the checkpoint at step "
            f"{lineages[0].latest.step}"
        )
    runs = "; ".join(map(str, lineages))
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
