"""Formats the summary and the advice that `reknit run` prints on exit."""

from __future__ import annotations

import dataclasses
from collections import Counter
from collections.abc import Callable, Mapping

from reknit._utils.formatting import format_count, format_duration, format_names
from reknit._utils.output import Color
from reknit.checkpoint.manifest import run_of
from reknit.events import HistoryRequest, StepRanges
from reknit.job.leases.progress import progress_of, summary_lines
from reknit.job.ledger.exactly_once import Proof
from reknit.job.status.goodput import describe_goodput, summarize, upper_bound_caveat
from reknit.job.status.json_report import decisive_test, summarize_checks
from reknit.job.status.model import SavingStatus, Status
from reknit.job.status.text import advise_rollback, describe_spike, most_important
from reknit.job.status.timeline import Timeline

from .outcome import Failures, WorkerFailure

_MAX_FOLLOW_UPS = 5
_NEVER_JOINED = (
    "each worker ran the whole script independently; to train together, the script must loop "
    "over ring.steps(…) inside reknit.join()"
)
_OUTCOME_COLORS: dict[str, Color] = {"completed": "green", "failed": "red"}


@dataclasses.dataclass(frozen=True, slots=True)
class RunSummary:
    """The information from which the final summary of a run is built.

    Attributes:
        outcome: `completed`, `failed`, `stopped`, or `drained` if only this node has left.
        reason: The cause of the outcome.
        seconds: The run time of this launcher; 0 if it had nothing to run.
        status: The job's final status.
        failures: The worker failures of the run.
        proof: The result of the ledger verification, or None if it was not done.
        code: The exit code of this node's agent. After a completed run, 1 means that the script
            failed after its last step.
        fatal_error: The description of a fatal error in the launcher.
    """

    outcome: str
    reason: str
    seconds: float
    status: Status
    failures: Failures
    proof: Proof | None = None
    code: int = 0
    fatal_error: str | None = None

    @property
    def color(self) -> Color:
        """The color of the line that states the outcome."""
        return _OUTCOME_COLORS.get(self.outcome, "yellow")


def final_summary(summary: RunSummary) -> list[tuple[str, Color]]:
    """Return the summary that `reknit run` prints on exit, as `(text, color)` pairs.

    In ring mode, a root cause is listed first. The line with the outcome looks like this::

        completed: demo (300 steps, 12.5 s, 1 membership change, latest checkpoint at step 300)
    """
    if summary.status.mode == "ring":
        lines = _ring_mode_lines(summary)
    else:
        lines = _restart_mode_lines(summary)
    if summary.outcome != "failed":
        lines += [(f"  {line}", "yellow") for line in summary.status.numerical_faults.summarize()]
    if warning := summary.status.saving.non_finite_warning:
        lines.append((f"  {warning}", "red"))
    return lines


def _ring_mode_lines(summary: RunSummary) -> list[tuple[str, Color]]:
    """Return the summary lines for a run in ring mode."""
    lines: list[tuple[str, Color]] = []
    status = summary.status
    is_completed = summary.outcome == "completed"
    failed_after_training = is_completed and summary.code == 1
    if summary.outcome == "failed" or failed_after_training:
        lines += _root_cause_lines(summary)

    color = summary.color
    job = _with_facts(status.job, _ring_mode_facts(summary))
    message = f"{summary.outcome}: {job}"
    if summary.reason and not is_completed:
        message += f": {summary.reason}"
    if failed_after_training:
        message = f"training completed, but the script failed afterwards: {job}"
        color = "red"

    leases = summary_lines(progress_of(status.leases))
    # The first worker that registers for training provides the run configuration (`terms`).
    has_registered_worker = status.terms is not None
    if is_completed and not has_registered_worker and not leases:
        message += ": the script exited, but no step was trained in the ring"
        lines.append(_with_resume_checks(summary, message, "yellow"))
        lines.append((f"  {_NEVER_JOINED}", "yellow"))
    else:
        lines.append(_with_resume_checks(summary, message, color))

    lines += [(f"  {line}", "") for line in leases]
    if warning := checkpoint_warning(status, summary.outcome):
        lines.append((f"  {warning}", "yellow"))
    return lines + _verification_lines(summary)


def _verification_lines(summary: RunSummary) -> list[tuple[str, Color]]:
    """Return the line with the result of the ledger verification and the hash of the state."""
    checks = []
    color: Color = ""
    proof = summary.proof
    if proof is not None and proof.steps:
        checks.append(f"ledger: {proof.text().splitlines()[0]}")
        if proof.problems:
            color = "red"

    finished = summary.status.finished
    if finished is not None and finished.state_hash:
        checks.append(f"state hash {finished.state_hash}")
    if not checks:
        return []
    return [(f"  {'; '.join(checks)}", color)]


def _with_facts(job: str, facts: list[str]) -> str:
    if not facts:
        return job
    return f"{job} ({', '.join(facts)})"


def _restart_mode_lines(summary: RunSummary) -> list[tuple[str, Color]]:
    """Return the summary lines for a run in restart mode.

    Tracebacks are omitted, because they were printed earlier.
    """
    status = summary.status
    facts = []
    if summary.seconds:
        facts.append(f"{summary.seconds:.1f} s")
    if status.world is not None and status.world.restarts:
        facts.append(format_count(status.world.restarts, "restart"))
    if rollbacks := status.numerical_faults.rollbacks:
        facts.append(format_count(rollbacks, "rollback"))

    text = f"{summary.outcome}: {_with_facts(status.job, facts)}"
    saved = _describe_saved_steps(summary)
    if summary.outcome == "completed":
        text, color = _with_resume_checks(summary, text, summary.color)
        if saved is not None:
            text += f"; {saved}"
        return [(text, color)]

    lines = [_with_resume_checks(summary, f"{text}: {summary.reason}", summary.color)]
    if saved is not None:
        lines.append((f"  {saved}", ""))
    if status.saving.failures:
        lines.append((f"  {_describe_failed_saves(status.saving)}", "yellow"))
    return lines


def _with_resume_checks(summary: RunSummary, text: str, color: Color) -> tuple[str, Color]:
    """Append any inexact resume and the coverage of `--test-resume` to the outcome's line."""
    status = summary.status
    ended = summary.outcome in {"completed", "failed", "stopped"}
    # Omit the details unless the run completed, because the reason in `text` often describes the
    # same mismatch.
    checks = summarize_checks(
        status, ended=ended, detail=summary.outcome == "completed", verified=False
    )
    test = decisive_test(status)
    is_verified = test is not None and test.verdict == "verified"
    if status.resumes.mismatch is not None:
        color = "red"
    elif checks and color == "green" and (status.resumes.inconclusive or not is_verified):
        color = "yellow"
    return "; ".join([text, *checks]), color


def next_steps(status: Status, outcome: str) -> list[tuple[str, Color]]:
    """Return a line that suggests commands to run after training, such as exporting the weights."""
    commands = []
    has_registered_worker = status.terms is not None
    if has_registered_worker:
        commands.append(f"`reknit dashboard --job {status.job}`")
    if _is_worth_exporting(status, outcome):
        commands.append(f"`reknit checkpoints export --job {status.job} --to model.safetensors`")
    if not commands:
        return []
    return [(f"  next: {' or '.join(commands)}", "")]


def _is_worth_exporting(status: Status, outcome: str) -> bool:
    """Return whether a stopped run has a finite checkpoint, or a completed run a final one."""
    if status.saving.step is None or not status.saving.finite:
        return False
    if status.finished is not None and status.finished.left_loop_early:
        return False
    if outcome == "completed":
        reached = _reached_step(status)
        return reached is None or status.saving.step >= reached
    return outcome == "stopped"


def numerical_fault_advice(
    status: Status, command: Callable[[Mapping[str, str]], str]
) -> list[tuple[str, Color]]:
    """Return the ways to continue a run that a numerical fault has ended.

    `command` adds flags to the run's command.
    """
    fault = None if status.finished is None else status.finished.numerical_fault
    if fault is None:
        return []
    lines = []
    if fault.skip_steps is not None:
        # Include the steps that are already skipped. Without a checkpoint, the next run starts at
        # step 0 and does not inherit them.
        steps = str(status.history.skipped_steps | StepRanges.of([fault.skip_steps]))
        lines.append(
            f"to skip the data that leads to the fault: `{command({'--skip-steps': steps})}`"
        )
        lines.append(
            "a bad sample returns in each epoch; to avoid that, replace it and keep the "
            "dataset's length"
        )
    if fault.good_step:  # 0 means that no good state was saved.
        lines.append(f"to resume from the last good state after a correction: `{command({})}`")
        lines.append(
            "to go back further, add --rollback-to with a step from `reknit checkpoints ls --job "
            f"{status.job}`"
        )
    lines.append("if the script handles non-finite values itself, add --on-numerical-fault alert")
    return [(f"  {line}", "") for line in lines]


def loss_spike_advice(
    status: Status, command: Callable[[Mapping[str, str]], str]
) -> list[tuple[str, Color]]:
    """Return the loss spikes of a run and how to undo them.

    `command` adds flags to the run's command.
    """
    lines: list[tuple[str, Color]] = []
    for spike in most_important(status.loss_spikes):
        flags = rollback_flags(status, spike.good_step)
        advice = advise_rollback(spike, status.job, command(flags))
        color: Color = "" if spike.has_recovered else "yellow"
        lines.append((f"  {describe_spike(spike)}; {advice}", color))
    return lines


def rollback_flags(status: Status, step: int) -> dict[str, str]:
    """Return the flags of `reknit run` that roll an ended run back to `step`.

    A second `--rollback-to` with the same step looks like a requeue and is ignored, unless
    `--resume` names a new run. This function adds that flag if it is needed.
    """
    flags = {"--rollback-to": str(step)}
    if status.spec is not None and step in status.history.rollback_steps:
        flags["--resume"] = run_of(status.saving.checkpoint) or status.spec.resume_run
    return flags


def advise_resubmission(status: Status, request: HistoryRequest) -> str:
    """Return how to apply the options of `reknit restart` to a job that is no longer running."""
    flags = {} if request.rollback_to is None else rollback_flags(status, request.rollback_to)
    if request.skip_steps is not None:
        flags["--skip-steps"] = str(request.skip_steps)
    options = " ".join(f"{flag} {value}" for flag, value in flags.items())
    return f"repeat its `reknit run --job {status.job} …` command with {options}"


def goodput_line(timeline: Timeline | None, status: Status) -> list[tuple[str, Color]]:
    """Return the goodput for the summary of `reknit run`, unless the job has not trained."""
    if timeline is None:
        return [(f"  goodput: see `reknit report --job {status.job}`", "")]
    if timeline.has_lost_events:
        return [("  goodput: unknown, because the event log was lost during the job", "")]
    report = summarize(dataclasses.replace(status, timeline=timeline))
    if not report["goodput"]:
        return []

    total = format_duration(report["wall_seconds"])
    if len(report["runs"]) > 1:
        total += f" in {len(report['runs'])} runs"
    total += upper_bound_caveat(report)
    text = f"  goodput: {describe_goodput(report)} of {total} (`reknit report --job {status.job}`)"
    return [(text, "")]


def summarize_outcome(status: Status, outcome: str) -> str:
    """Describe this node's outcome for the list of jobs, as in `interrupted at step 40 of 300`."""
    message = outcome
    if outcome == "drained":
        message = "left"
    elif outcome == "stopped" and status.finished is None:
        message = "interrupted"
    if outcome == "completed" or not status.committed:
        return message

    message += f" at step {status.committed}"
    if status.steps:
        message += f" of {status.steps}"
    return message


def _committed_steps(status: Status) -> int:
    if status.finished is None:
        return status.committed
    return max(status.committed, status.finished.step)


def _ring_mode_facts(summary: RunSummary) -> list[str]:
    status = summary.status
    facts = []
    steps = _committed_steps(status)
    if 0 < steps < status.steps:
        facts.append(f"{format_count(steps, 'step')} of {status.steps}")
    elif steps:
        facts.append(format_count(steps, "step"))
    if summary.seconds:
        facts.append(f"{summary.seconds:.1f} s")
    # The initial formation of the ring adds workers too, but is not counted as a change.
    changes = sum(1 for world in status.worlds if world.removed or world.added) - 1
    if changes > 0:
        facts.append(format_count(changes, "membership change"))
    if status.world is not None and status.world.restarts:
        facts.append(format_count(status.world.restarts, "restart"))
    if saved := _describe_saved_steps(summary):
        facts.append(saved)
    return facts


def _describe_saved_steps(summary: RunSummary) -> str | None:
    """Describe which step is saved, how many are not, and how to resume.

    Returns None if no step is known.
    """
    status = summary.status
    saved = status.saving.step if status.saving.step is not None else status.saving.restored
    reached = _reached_step(status)
    # The step in which a script leaves its loop is not counted, but it may have been completed.
    bound = "at least " if status.finished and status.finished.left_loop_early else ""
    if saved is None:
        if reached:
            return f"no checkpoint; {bound}{format_count(reached, 'step')} not saved"
        if reached is None and status.reported.step is not None:
            return "no checkpoint"
        return None

    parts = [f"latest checkpoint at step {saved}"]
    if reached is None:
        parts.append("the ranks could not report their last step")
    elif reached > saved:
        parts.append(f"{bound}{format_count(reached - saved, 'later step')} not saved")
    if summary.outcome == "stopped":
        parts.append(f"to resume, repeat the command with --job {status.job}")
    return "; ".join(parts)


def _reached_step(status: Status) -> int | None:
    """Return the number of completed steps, or None if it is unknown, as after a broker outage."""
    if status.mode == "ring":
        return _committed_steps(status)

    world = status.world
    if world is not None and world.members:
        # A rank reports its last step when it exits.
        has_reported = status.restart.last_step_generation == world.generation
        if status.finished is None and not has_reported:
            return None
    return status.reported.step or 0


def _root_cause_lines(summary: RunSummary) -> list[tuple[str, Color]]:
    """Return the root cause with its traceback, followed by the other failures in groups."""
    root = summary.failures.root
    # If a fatal error interrupted the run, earlier worker failures are not its cause.
    was_interrupted = bool(summary.fatal_error) and summary.status.finished is None
    if root is None or was_interrupted:
        return []

    lines: list[tuple[str, Color]] = [
        (f"root cause: {_describe_worker(root)}: {root.description}", "red")
    ]
    lines += [(f"  {text}", "") for text in root.traceback.rstrip().splitlines()]
    if root.log:
        lines.append((f"  log: {root.log}", ""))

    workers = Counter([root.worker])
    follow_ups: Counter[str] = Counter()
    for failure in summary.failures.other_failures:
        if failure.description == root.description:
            workers[failure.worker] += 1
        else:
            follow_ups[f"{_describe_worker(failure)}: {failure.description}"] += 1

    if workers.total() > 1:
        counts = [f"{worker} ({times})" for worker, times in workers.most_common()]
        names = format_names(counts, _MAX_FOLLOW_UPS)
        lines.append((f"  occurred {workers.total()} times: {names}", ""))
    for message, times in list(follow_ups.items())[:_MAX_FOLLOW_UPS]:
        repetitions = f" ({times} times)" if times > 1 else ""
        lines.append((f"  then: {message}{repetitions}", "dim"))
    omitted = len(follow_ups) - _MAX_FOLLOW_UPS
    if omitted > 0:
        lines.append((f"  and {omitted} more, see reknit events --job {summary.status.job}", "dim"))
    return lines


def _describe_worker(failure: WorkerFailure) -> str:
    text = f"worker {failure.worker}"
    if failure.node:
        text += f" on {failure.node}"
    if failure.step is not None:
        text += f" in step {failure.step}"
    return text


def checkpoint_warning(status: Status, outcome: str) -> str | None:
    """Return a warning if the run's checkpoints have failed or are missing."""
    saving = status.saving
    if saving.failures:
        return _describe_failed_saves(saving)

    steps = _committed_steps(status)
    has_trained = steps > (saving.restored or 0)
    if outcome == "stopped" and has_trained and saving.step is None:
        return _no_checkpoint_warning(saving, steps)
    return None


def _describe_failed_saves(saving: SavingStatus) -> str:
    if saving.step is None:
        return (
            f"no checkpoint was written: {saving.failures} failed; last error: "
            f"{saving.failure_reason}"
        )
    later = "a later checkpoint" if saving.failures == 1 else f"{saving.failures} later checkpoints"
    return (
        f"the latest checkpoint is at step {saving.step}; {later} failed: {saving.failure_reason}"
    )


def _no_checkpoint_warning(saving: SavingStatus, steps: int) -> str:
    if saving.restored is not None:
        return (
            f"no checkpoint was written: --resume latest will resume from step {saving.restored} "
            "again"
        )
    unsaved = format_count(steps, "step")
    return f"no checkpoint was written: the {unsaved} of this run cannot be resumed"
