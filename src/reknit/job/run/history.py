"""The rules for rollbacks and skipped steps, which an operator or a numerical fault causes.

For example, an operator reacts to a loss spike with `--rollback-to 100 --skip-steps 101-120`:

1. The options become a `HistoryRequest`, which waits in `History.pending`.
2. The ranks apply the request when they start, and `HistoryChanged` reports the result. That event,
   or `HistoryChangeRefused`, removes the request from `pending`.
3. A `RecordedChange` next to the checkpoints preserves the change for later runs. They skip the
   same steps, and do not resume from the *abandoned* checkpoints after step 100.

See docs/design/state.md.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from msgspec.structs import replace

from reknit._utils.errors import UsageError
from reknit._utils.formats import FIRST_FORMAT
from reknit._utils.formatting import format_names
from reknit.events import (
    Event,
    History,
    HistoryChanged,
    HistoryChangeRefused,
    HistoryRequest,
    JobRestartRequested,
    JobSubmitted,
    NumericalChecks,
    NumericalFault,
    NumericalFaultReported,
    Record,
    RollbackPoint,
    StepRanges,
    WorldChanged,
)

_MAX_SAMPLES = 64  # In the description of a fault.


class RecordedChange(Record, frozen=True):
    """A rollback or a skip, as it is stored next to the checkpoints."""

    event: HistoryChanged
    # The run that has applied the change, and the runs that it was resumed from.
    runs: tuple[str, ...]
    # The position of the rollback's checkpoint in the commit order.
    target_number: int | None = None
    format: int = FIRST_FORMAT

    def abandons(self, *, run: str, generation: int, step: int, number: int) -> bool:
        """Return whether this change abandons a checkpoint, whose commit order is `number`.

        A checkpoint is abandoned if it was started before the rollback, even if its commit ends
        later, and if it has a later step than the target or was committed after the target.
        """
        event = self.event
        if event.request.rollback_to is None or self.target_number is None or run not in self.runs:
            return False
        precedes_rollback = run != event.run or generation < event.generation
        follows_target = step > event.request.rollback_to or number > self.target_number
        return precedes_rollback and follows_target


def with_event(history: History, run: str, event: Event) -> History:
    """Return the history of a run after one event."""
    match event:
        case JobSubmitted() if event.run == run:
            # A continuation resubmits the run after the loss of its event log, so its history may
            # lack the latest changes.
            return replace(event.history, may_be_stale=event.continuation is not None)
        case JobRestartRequested(request=request) | WorldChanged(request=request) if (
            request and event.run == run
        ):
            return replace(history, pending=(*_without_request(history, request).pending, request))
        case HistoryChanged() if event.run == run:
            return _with_change(history, run, event)
        case HistoryChangeRefused() if event.run == run:
            return _without_request(history, event.request)
    return history


def with_records(history: History, run: str, changes: Sequence[RecordedChange]) -> History:
    """Return the history of a run after the recorded changes of its lineage, oldest first."""
    for change in changes:
        history = _with_change(history, run, change.event)
    return history


def of_lineage(changes: Sequence[RecordedChange], runs: Collection[str]) -> list[RecordedChange]:
    """Return the changes that concern a lineage, given some of its runs.

    No earlier change applies to a run that starts from scratch.
    """
    return [change for change in changes if not set(change.runs).isdisjoint(runs)]


def _with_change(history: History, run: str, event: HistoryChanged) -> History:
    """Mark a request as applied, and record its skips and its rollback.

    Only a rollback of `run` itself sets `rollback`, which refers to that run's generations.
    """
    history = replace(_without_request(history, event.request), skipped_steps=event.skipped_steps)
    step = event.request.rollback_to
    if step is None:
        return history
    if event.run == run:
        history = replace(history, rollback=RollbackPoint(generation=event.generation, step=step))
    return replace(history, rollback_steps=tuple(sorted({*history.rollback_steps, step})))


def _without_request(history: History, request: HistoryRequest) -> History:
    return replace(
        history, pending=tuple(other for other in history.pending if other.id != request.id)
    )


def has_same_options(first: HistoryRequest | None, second: HistoryRequest | None) -> bool:
    """Return whether two commands request the same change, or both request none."""
    if first is None or second is None:
        return first is second
    return replace(first, id=second.id) == second


def without_repeated_rollback(
    request: HistoryRequest, changes: Sequence[RecordedChange]
) -> HistoryRequest | None:
    """Return the part of a `reknit run` request that the lineage has not applied yet.

    Suppose that `--rollback-to 100` remains in a batch script, and the scheduler requeues the job
    at step 500. A second rollback would discard 400 good steps, so it is removed from the request.
    The result is then None, unless the request has new steps to skip.

    To repeat the rollback on purpose, the user adds `--resume RUN`. This works once for each run
    ID, because that command may be requeued too.
    """
    if request.rollback_to is None:
        return request
    applied = (change.event.request for change in changes)
    earlier = [previous for previous in applied if previous.rollback_to == request.rollback_to]
    if not earlier:
        return request

    earlier_resumes = {previous.resume for previous in earlier}
    if request.resume not in {"auto", "latest", *earlier_resumes}:
        return request

    earlier_skips = [previous.skip_steps for previous in earlier]
    has_new_skips = request.skip_steps is not None and request.skip_steps not in earlier_skips
    if has_new_skips:
        return replace(request, rollback_to=None)
    return None


def skipped_after(request: HistoryRequest, skipped: StepRanges, latest_step: int) -> StepRanges:
    """Return the skipped steps after a request, given those before it and the run's latest step.

    `skip_steps=None` keeps the skipped steps, and an empty value clears them.

    Raises:
        UsageError: If the run would never reach one of the additional ranges.
    """
    if request.skip_steps is None:
        return skipped
    if not request.skip_steps:
        return StepRanges()
    check_skips(request, skipped, latest_step)
    return skipped | request.skip_steps


def check_skips(request: HistoryRequest, skipped: StepRanges, latest_step: int) -> None:
    """Raise `UsageError` if a request adds a range to `skipped` that the run would never reach."""
    if not request.skip_steps:
        return
    step = latest_step if request.rollback_to is None else request.rollback_to
    for first, last in request.skip_steps.ranges:
        steps = StepRanges.of([(first, last)])
        is_already_skipped = (skipped | steps) == skipped
        if not is_already_skipped and last <= step:
            raise UsageError(
                f"--skip-steps {steps} would have no effect, because training continues after "
                f"step {step}",
                hint=(
                    f"choose a checkpoint before step {first} with --rollback-to; steps count "
                    "from 1"
                ),
            )


def format_flags(request: HistoryRequest) -> str:
    """Return the command-line options of a request."""
    values = {"--rollback-to": request.rollback_to, "--skip-steps": request.skip_steps}
    return " ".join(f"{flag} {value}" for flag, value in values.items() if value is not None)


def describe_change(event: HistoryChanged) -> str:
    """Return a message for the user about a change that the ranks have applied."""
    parts = []
    if event.request.rollback_to is not None:
        parts.append(
            f"rolled back from step {event.previous_step} to step {event.request.rollback_to}"
        )
    if event.request.skip_steps is not None:
        parts.append(f"recorded the steps to skip: {event.skipped_steps}")
    return ", and ".join(parts)


# --- Automatic rollbacks ---
# A *fault* is a tensor that is non-finite, differs between the replicas, or has a flipped bit. With
# `--max-skipped-steps`, so is a step that runs out of memory. The job then rolls back and *replays*
# the steps up to the fault, with a check after each. The ranks report these outcomes:
#
#   detected     The attempt ends, and the next one replays the fault.
#   transient    The replay has passed, so training continues.
#   recurred     The replay has the fault too, which ends the attempt again. A flipped bit is then
#                an edit by the script, and training continues.
#   skippable    The fault has recurred and ends the attempt. Unless a node explains the fault, the
#                next attempt starts with a `HistoryRequest` that skips its steps.
#   ignored      Training continues without a replay.


def checks_after(checks: NumericalChecks, report: NumericalFaultReported) -> NumericalChecks:
    """Return the checks that the next attempt must run after a report."""
    if report.ends_attempt:
        return replace(checks, replay=report.fault)
    return checks if report.outcome == "ignored" else replace(checks, replay=None)


def may_skip(steps: tuple[int, int], skipped: StepRanges, limit: int) -> bool:
    """Return whether `--max-skipped-steps` permits another range in addition to `skipped`.

    A range that adjoins a skipped one is refused. Only a step that succeeds after a skip shows that
    the data was the cause, whereas a run that has diverged or never fits would skip all its steps.
    """
    return len(skipped.ranges) < len((skipped | StepRanges.of([steps])).ranges) <= limit


def describe_fault(fault: NumericalFault) -> str:
    """Return a clause that names the tensor and the step of a fault, and its origin if known."""
    problems = {
        "non-finite": f"{fault.tensor} contained NaN or infinity after",
        "replicas-differ": f"{fault.tensor} differed between the replicas after",
        "flipped-bit": f"a bit of the frozen {fault.tensor} had flipped after",
        "out-of-memory": "a rank ran out of memory in",
    }
    text = f"{problems[fault.kind]} step {fault.step}"
    if fault.rank is None:
        return text
    origin = f"rank {fault.rank} on {fault.node}"
    if fault.samples:
        indices = format_names([str(index) for index in fault.samples], _MAX_SAMPLES)
        origin += f", sample indices {indices}"
    return f"{text} (origin: {origin})"


def describe_failure(fault: NumericalFault) -> str:
    """Return why a run fails whose fault has recurred."""
    if fault.kind == "replicas-differ":
        return (
            f"{describe_fault(fault)}, and a rollback did not help; look for an update that "
            "depends on the rank, or pass replicas_may_differ=True to reknit.State if you intend it"
        )
    return (
        f"{describe_fault(fault)}, and a rollback did not help; the data, the model or the "
        "hardware may be the cause"
    )


def describe_report(report: NumericalFaultReported) -> str:
    """Return a fault together with its consequence."""
    consequences = {
        "detected": f"rolling back to step {report.fault.good_step}",
        "transient": "the fault was transient, and a rollback has corrected it",
        "skippable": "this recurred, so --max-skipped-steps skips the step on healthy nodes",
        "ignored": "training continued without a rollback",
        "recurred": "this recurred after a rollback, so it is an edit by the script",
    }
    if report.blocks_training:
        consequences["recurred"] = "the fault recurred after a rollback"
    return f"{describe_fault(report.fault)}; {consequences[report.outcome]}"
