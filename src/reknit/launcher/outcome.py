"""Determines a run's outcome and the root cause of a failure, and formats the final summary.

A broken all-reduce connection is never reported as the root cause, because it only results from a
neighbor's exit.
"""

from __future__ import annotations

import asyncio
import dataclasses
import functools
import signal
from collections import Counter
from collections.abc import Callable, Mapping
from typing import Literal, NamedTuple

from reknit._utils.errors import ReknitError
from reknit._utils.formatting import format_count, format_duration, format_names
from reknit._utils.output import Color
from reknit.bus.bus import Bus
from reknit.checkpoint.manifest import run_of
from reknit.events import (
    AgentLeft,
    Event,
    HistoryRequest,
    JobFinished,
    JobSubmitted,
    Mode,
    StepRanges,
    WorkerExited,
    WorkerFailed,
    WorkerFinished,
    WorkerRefused,
)
from reknit.job.leases.progress import progress_of, summary_lines
from reknit.job.ledger.report import Proof
from reknit.job.report.summary import summarize
from reknit.job.report.text import describe_goodput, upper_bound_caveat
from reknit.job.report.timeline import Timeline
from reknit.job.run import lifecycle
from reknit.job.status.loss_spikes import advise_rollback, describe_spike, most_important
from reknit.job.status.resume_checks import decisive_test, summarize_checks
from reknit.job.status.status import CheckpointStatus, Status

_MAX_FOLLOW_UPS = 5
_NEVER_JOINED = (
    "each worker ran the whole script independently; to train together, the script must loop "
    "over ring.steps(…) inside reknit.join()"
)


@dataclasses.dataclass(frozen=True, slots=True)
class Failure:
    """One failure of a worker."""

    worker: str
    incarnation: int
    node: str
    what: str  # One line that describes the exception or the exit status.
    traceback: str = ""  # The script's traceback or the last lines of stderr; may be empty.
    log: str = ""  # Path of the worker's log file on its node; empty if unknown.
    step: int = -1  # Step in which the worker failed; -1 if unknown.


class Failures:
    """Collects the worker failures of a job's latest run from its events."""

    def __init__(self) -> None:
        self.all: list[Failure] = []
        self.finished: JobFinished | None = None
        self.nan_parameter = ""  # A trained parameter that contained NaN when a worker finished.
        self._run = ""
        self._mode: Mode = "ring"
        self._trained: dict[tuple[str, int], WorkerFinished] = {}

    def observe(self, event: Event) -> None:
        """Update the list of worker failures with the job's next event."""
        match event:
            case JobSubmitted():
                if lifecycle.is_run_start(event, self._run, over=self.finished is not None):
                    self._run = event.run
                    self.finished = None
                    self.nan_parameter = ""
                    self._mode = event.mode
                    self.all.clear()
                    self._trained.clear()
            case JobFinished() if lifecycle.is_run_end(
                event, self._run, over=self.finished is not None
            ):
                self.finished = event
            case WorkerFinished():
                self._trained[event.worker, event.incarnation] = event
                self.nan_parameter = self.nan_parameter or event.nan_parameter
            case WorkerFailed():
                self.all.append(
                    Failure(
                        event.worker,
                        event.incarnation,
                        "",
                        event.error,
                        event.traceback,
                        step=event.step,
                    )
                )
            # In restart mode, all ranks may fail in each attempt, and `worker.failed` names the
            # cause.
            case WorkerExited() if self._mode == "ring" or not self.all:
                self._exited(event)
            case WorkerRefused() if event.final:
                self.all.append(
                    Failure(event.worker, event.incarnation, "", f"rejected: {event.reason}")
                )
            case _:
                pass

    def _exited(self, event: WorkerExited) -> None:
        for i, failure in enumerate(self.all):
            if (failure.worker, failure.incarnation) == (event.worker, event.incarnation):
                # An exit after an exception is the same failure. It only adds the location of the
                # log file.
                step = failure.step if failure.step >= 0 else event.last_step
                self.all[i] = dataclasses.replace(
                    failure, node=event.node, log=event.log, step=step
                )
                return
        if event.expected or event.code == 0:
            return
        what = (
            f"killed by signal {-event.code} ({event.signal})"
            if event.code < 0
            else f"exit code {event.code}"
        )
        if event.out_of_memory:
            what += ": out of memory"
        # A process cannot write anything about SIGKILL, so its latest output is unrelated.
        output = "" if event.code == -signal.SIGKILL else event.stderr_tail
        self.all.append(
            Failure(
                event.worker,
                event.incarnation,
                event.node,
                what,
                output,
                event.log,
                event.last_step,
            )
        )

    @property
    def unsaved_result(self) -> str | None:
        """Why the run fails although training has reached its end, if its final checkpoint was not saved."""
        return lifecycle.describe_unsaved_result(
            [e.save_error for e in self._trained.values() if not e.interrupted]
        )

    @property
    def root(self) -> Failure | None:
        """The worker failure that is reported as the run's root cause, or None if there is none.

        This is the failure that the `job.finished` event names, or else the earliest one. If
        training has reached its end, only a failure after the last training step counts.
        """
        is_completed = self.finished is not None and self.finished.outcome == "completed"
        if is_completed or self.nan_parameter or self.unsaved_result:
            return next((f for f in self.all if (f.worker, f.incarnation) in self._trained), None)
        named = self.finished.root_worker if self.finished else ""
        return next((f for f in self.all if f.worker == named), self.all[0] if self.all else None)

    @property
    def secondary_failures(self) -> list[Failure]:
        """All worker failures of the run except the root cause, in chronological order."""
        return [failure for failure in self.all if failure is not self.root]


class LocalOutcome(NamedTuple):
    """What the last node reports if it has not seen the end of its run.

    This does not end the run.
    """

    outcome: Literal["completed", "failed", "stopped"]
    reason: str


def local_outcome(
    status: Status,
    failures: Failures,
    *,
    node: str,
    code: int,
    # The signal name or preemption notice that stopped this launcher, if any.
    stop_reason: str = "",
    fatal: str = "",  # Description of a fatal error in the launcher, if any.
    agent_left: AgentLeft | None = None,  # The event with which the agent left.
) -> LocalOutcome:
    """Derive the outcome from this node's view of the run, given the agent's exit code `code`."""
    if stop_reason:
        return LocalOutcome("stopped", stop_reason)
    if failures.nan_parameter:
        return LocalOutcome("failed", lifecycle.describe_nan_weights(failures.nan_parameter))
    if failure := fatal or (None if status.stopping else failures.unsaved_result):
        return LocalOutcome("failed", failure)
    signaled = code > 128  # A stop signal made the agent exit without a grace period.
    if code != 0 and not signaled:
        root = failures.root
        return LocalOutcome(
            "failed",
            f"{root.worker}: {root.what}" if root else f"the agent exited with code {code}",
        )
    # In restart mode, only the membership service knows if all ranks finished.
    if code == 0 and status.mode == "ring" and _has_finished_work(status, failures, node):
        return LocalOutcome("completed", "all scripts exited")
    detail = f": {agent_left.reason}" if agent_left is not None else ""
    return LocalOutcome("stopped", f"the last node has left{detail}")


def _has_finished_work(status: Status, failures: Failures, node: str) -> bool:
    ends = [worker.exit for worker in status.workers.values() if worker.node == node]
    if not ends or not all(end is not None and _succeeded_or_left(end) for end in ends):
        return False
    if status.terms is None:
        return any(end is not None and not end.asked_to_leave for end in ends)
    return 0 < status.steps <= status.committed and failures.unsaved_result is None


def _succeeded_or_left(end: WorkerExited) -> bool:
    """Return whether a worker exited with code 0, or left on request before it had registered."""
    return end.code == 0 or (end.asked_to_leave and end.code == 128 + signal.SIGTERM)


def nodes_that_may_continue(status: Status, end: LocalOutcome, node: str) -> list[str]:
    """Return the other nodes that may continue the run, so that `end` applies only to `node`.

    A node that misses a ping may only be busy or reconnecting, so it counts until the event log
    shows that it has left.
    """
    is_work_done = end.outcome == "completed" and (
        status.terms is not None or bool(status.leases.current_leases)
    )
    if end.outcome == "stopped" or is_work_done:
        return []
    return sorted(name for name, other in status.nodes.items() if other.up and name != node)


async def verify_ledger(bus: Bus, job: str, notify: Callable[[str, bool], None]) -> Proof | None:
    """Verify from the event log that the run used each sample exactly once per epoch, and return the result.

    Returns None if the event log is unreadable or the check takes more than 30 seconds.
    """
    # Imported here because NumPy would slow down startup.
    from reknit.job.ledger import exactly_once

    try:
        async with asyncio.timeout(30.0):
            log = functools.partial(bus.read, job=job, areas=exactly_once.AREAS)
            ledger = await exactly_once.read(log)
            return await asyncio.to_thread(exactly_once.prove, ledger.line())
    except TimeoutError:
        notify(
            "skipped verifying the sample ledger because the event log is long; run `reknit "
            f"ledger verify --job {job}`",
            False,
        )
    except ReknitError:
        pass
    return None


@dataclasses.dataclass(frozen=True, slots=True)
class RunSummary:
    """The information from which the final summary of a run is built."""

    # One of completed, failed, stopped, drained (only this node left) or lost (unknown).
    outcome: str
    reason: str
    seconds: float  # Run time of this launcher; 0 if it had nothing to run.
    status: Status
    failures: Failures
    proof: Proof | None = None  # Result of the ledger verification; None if it was not done.
    # Exit code of this node's agent. After a completed run, 1 means that the script failed after
    # its last step.
    code: int = 0
    fatal: str = ""  # Description of a fatal error in the launcher, if any.


def final_summary(ending: RunSummary) -> list[tuple[str, Color]]:
    """Return the summary that `reknit run` prints on exit, as `(text, color)` pairs.

    A root cause is listed first.
    """
    shown = _ring_mode(ending) if ending.status.mode == "ring" else _restart_mode(ending)
    if ending.outcome != "failed":
        shown += [(f"  {line}", "yellow") for line in ending.status.numerical_faults.summarize()]
    if warning := ending.status.saving.non_finite_warning:
        shown.append((f"  {warning}", "red"))
    return shown


def _ring_mode(ending: RunSummary) -> list[tuple[str, Color]]:
    """Return the summary lines for a run in ring mode."""
    shown: list[tuple[str, Color]] = []
    after = ending.outcome == "completed" and ending.code == 1
    if ending.outcome == "failed" or after:
        shown += _failure(ending)
    status = ending.status
    color: Color = {"completed": "green", "failed": "red"}.get(ending.outcome, "yellow")  # type: ignore[assignment]
    facts = _facts(ending)
    job = status.job + (f" ({', '.join(facts)})" if facts else "")
    message = f"{ending.outcome}: {job}"
    if ending.reason and ending.outcome != "completed":
        message += f": {ending.reason}"
    if after:
        message = f"training completed, but the script failed afterwards: {job}"
        color = "red"
    leases = summary_lines(progress_of(status.leases))
    alone = ending.outcome == "completed" and status.terms is None and not leases
    if alone:
        message = f"{message}: the script exited, but no step was trained in the ring"
        color = "yellow"
    shown.append(_with_resume_checks(ending, message, color))
    if alone:
        shown.append((f"  {_NEVER_JOINED}", "yellow"))
    shown += [(f"  {line}", "") for line in leases]
    if warning := unsaved(status, ending.outcome):
        shown.append((f"  {warning}", "yellow"))
    proof = ending.proof
    checks = []
    if proof is not None and proof.steps:
        checks.append(f"ledger: {proof.text().splitlines()[0]}")
    if status.finished is not None and status.finished.state_hash:
        checks.append(f"state hash {status.finished.state_hash}")
    if checks:
        shown.append(
            (
                f"  {'; '.join(checks)}",
                "red" if proof is not None and proof.steps and not proof.ok else "",
            )
        )
    return shown


def _restart_mode(ending: RunSummary) -> list[tuple[str, Color]]:
    """Return the summary lines for a run in restart mode.

    Tracebacks are omitted, because they were printed earlier.
    """
    status = ending.status
    restarts = status.world.restarts if status.world is not None else 0
    facts = [f"{ending.seconds:.1f} s"] if ending.seconds else []
    facts += [format_count(restarts, "restart")] if restarts else []
    if rollbacks := status.numerical_faults.rollbacks:
        facts.append(format_count(rollbacks, "rollback"))
    text = f"{ending.outcome}: {status.job}" + (f" ({', '.join(facts)})" if facts else "")
    saved = _describe_saved_steps(ending)
    if ending.outcome == "completed":
        text, color = _with_resume_checks(ending, text, "green")
        return [(text if saved is None else f"{text}; {saved}", color)]
    shown = [
        _with_resume_checks(
            ending, f"{text}: {ending.reason}", "red" if ending.outcome == "failed" else "yellow"
        )
    ]
    if saved is not None:
        shown.append((f"  {saved}", ""))
    if status.saving.failures:
        shown.append((f"  {_failed(status.saving)}", "yellow"))
    return shown


def _with_resume_checks(ending: RunSummary, text: str, color: Color) -> tuple[str, Color]:
    """Add a resume that differed and the result of `--test-resume` to the line that states the run's outcome."""
    status = ending.status
    ended = ending.outcome in {"completed", "failed", "stopped"}
    # The line of a run that did not complete already has a reason, which is often the same
    # difference.
    checks = summarize_checks(status, ended=ended, detail=ending.outcome == "completed")
    test = decisive_test(status)
    if status.resume_mismatch is not None:
        color = "red"
    elif checks and color == "green" and (test is None or test.verdict != "verified"):
        color = "yellow"
    return "; ".join([text, *checks]), color


def next_steps(status: Status, outcome: str) -> list[tuple[str, Color]]:
    """Return a line that suggests commands to run after training, such as exporting the weights."""
    commands = []
    if status.terms is not None:
        commands.append(f"`reknit dashboard --job {status.job}`")
    has_result = outcome == "completed" and status.saving.step >= (_reached_step(status) or 0)
    if status.saving.step >= 0 and status.saving.finite and (has_result or outcome == "stopped"):
        commands.append(f"`reknit checkpoints export --job {status.job} --to model.safetensors`")
    return [(f"  next: {' or '.join(commands)}", "")] if commands else []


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
        # A run without a checkpoint starts again, and would forget the steps that it skips already.
        steps = str(status.history.skipped_steps | StepRanges.of([fault.skip_steps]))
        lines.append(
            f"to skip the data that leads to the fault: `{command({'--skip-steps': steps})}`"
        )
        lines.append(
            "a bad sample returns in each epoch; to avoid that, replace it and keep the "
            "dataset's length"
        )
    if fault.good_step:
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
        advice = advise_rollback(
            spike, status.job, command(rollback_flags(status, spike.good_step))
        )
        lines.append(
            (f"  {describe_spike(spike)}; {advice}", "" if spike.has_recovered else "yellow")
        )
    return lines


def rollback_flags(status: Status, step: int) -> dict[str, str]:
    """Return the flags that roll an ended run back, even if its lineage has returned to that step before."""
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
    report = summarize(timeline, status)
    if not report["goodput"]:
        return []
    runs = f" in {len(report['runs'])} runs" if len(report["runs"]) > 1 else ""
    total = f"{format_duration(report['wall_seconds'])}{runs}{upper_bound_caveat(report)}"
    return [
        (
            (
                f"  goodput: {describe_goodput(report)} of {total} (`reknit report --job "
                f"{status.job}`)"
            ),
            "",
        )
    ]


def summarize_outcome(status: Status, outcome: str) -> str:
    """Summarize this node's outcome for the list of jobs, for example `interrupted at step 40 of 300`."""
    word = {
        "drained": "left",
        "stopped": "stopped" if status.finished is not None else "interrupted",
    }
    message = word.get(outcome, outcome)
    if outcome == "completed" or not status.committed:
        return message
    return f"{message} at step {status.committed}" + (f" of {status.steps}" if status.steps else "")


def _facts(ending: RunSummary) -> list[str]:
    status = ending.status
    facts = []
    steps = max(status.committed, status.finished.step if status.finished else 0)
    if steps:
        facts.append(f"{steps} steps" + (f" of {status.steps}" if status.steps > steps else ""))
    if ending.seconds:
        facts.append(f"{ending.seconds:.1f} s")
    changes = sum(1 for world in status.worlds if world.removed or world.added) - 1
    if changes > 0:
        facts.append(format_count(changes, "membership change"))
    if status.world is not None and status.world.restarts:
        facts.append(format_count(status.world.restarts, "restart"))
    if saved := _describe_saved_steps(ending):
        facts.append(saved)
    return facts


def _describe_saved_steps(ending: RunSummary) -> str | None:
    """Say which step is saved, how many are not, and how to resume.

    Returns None if no step is known.
    """
    status = ending.status
    saved = status.saving.step if status.saving.step >= 0 else status.saving.restored
    reached = _reached_step(status)
    if saved < 0:
        if reached is None:
            return None if status.reported.step is None else "no checkpoint"
        return f"no checkpoint; {format_count(reached, 'step')} not saved" if reached else None
    parts = [f"latest checkpoint at step {saved}"]
    if reached is None:
        parts.append("the ranks could not report their last step")
    elif reached > saved:
        parts.append(f"{format_count(reached - saved, 'later step')} not saved")
    if ending.outcome == "stopped":
        parts.append(f"to resume, repeat the command with --job {status.job}")
    return "; ".join(parts)


def _reached_step(status: Status) -> int | None:
    """Return the number of completed steps, or None if it is unknown, for example because the broker was lost."""
    if status.mode == "ring":
        return max(status.committed, status.finished.step if status.finished else 0)
    world = status.world
    # A rank reports its last step when it exits.
    if (
        world is not None
        and world.members
        and status.finished is None
        and status.last_step_in != world.generation
    ):
        return None
    return status.reported.step or 0


def _failure(ending: RunSummary) -> list[tuple[str, Color]]:
    root = ending.failures.root
    # If a fatal error interrupted the run, earlier worker failures are not its cause.
    if root is None or (ending.fatal and ending.status.finished is None):
        return []
    shown: list[tuple[str, Color]] = [(f"root cause: {_where(root)}: {root.what}", "red")]
    shown += [(f"  {text}", "") for text in root.traceback.rstrip().splitlines()]
    if root.log:
        shown.append((f"  log: {root.log}", ""))
    secondary_failures = ending.failures.secondary_failures
    same = [failure for failure in secondary_failures if failure.what == root.what]
    if same:
        by_worker = Counter(failure.worker for failure in (root, *same)).most_common()
        workers = format_names(
            [f"{worker} ({times})" for worker, times in by_worker], _MAX_FOLLOW_UPS
        )
        shown.append((f"  occurred {len(same) + 1} times: {workers}", ""))
    rest = Counter(f"{_where(f)}: {f.what}" for f in secondary_failures if f.what != root.what)
    for message, times in list(rest.items())[:_MAX_FOLLOW_UPS]:
        shown.append((f"  then: {message}" + (f" ({times} times)" if times > 1 else ""), "dim"))
    if len(rest) > _MAX_FOLLOW_UPS:
        shown.append(
            (
                (
                    f"  and {len(rest) - _MAX_FOLLOW_UPS} more, see reknit events --job "
                    f"{ending.status.job}"
                ),
                "dim",
            )
        )
    return shown


def _where(failure: Failure) -> str:
    step = f" in step {failure.step}" if failure.step >= 0 else ""
    node = f" on {failure.node}" if failure.node else ""
    return f"worker {failure.worker}{node}{step}"


def unsaved(status: Status, outcome: str) -> str:
    """Return a warning about the run's failed or missing checkpoints, or an empty string."""
    saving = status.saving
    steps = max(status.committed, status.finished.step if status.finished else 0)
    if saving.failures:
        return _failed(saving)
    if saving.step >= 0 or outcome == "drained" or steps <= max(saving.restored, 0):
        return ""
    return _no_checkpoint_warning(saving, steps) if outcome == "stopped" else ""


def _failed(saving: CheckpointStatus) -> str:
    if saving.step < 0:
        return f"no checkpoint was written: {saving.failures} failed; last error: {saving.failed}"
    later = "a later checkpoint" if saving.failures == 1 else f"{saving.failures} later checkpoints"
    return f"the latest checkpoint is at step {saving.step}; {later} failed: {saving.failed}"


def _no_checkpoint_warning(saving: CheckpointStatus, steps: int) -> str:
    if saving.restored >= 0:
        return (
            f"no checkpoint was written: --resume latest will resume from step {saving.restored} "
            "again"
        )
    return f"no checkpoint was written: the {steps} steps of this run cannot be resumed"
