"""Collects and prints the last lines of `reknit run`. The `summary` module formats them."""

from __future__ import annotations

import functools

from reknit._utils.output import Screen
from reknit.bus.bus import Bus
from reknit.events import (
    JobFinished,
)

from .command_line import repeat_command
from .observer import RunObserver
from .run_spec import (
    LaunchSpec,
)
from .summary import (
    RunSummary,
    final_summary,
    goodput_line,
    loss_spike_advice,
    next_steps,
    numerical_fault_advice,
)

# The event categories needed for the summary of a run. They exclude the per-step events.
_SUMMARY_AREAS = ("job", "node", "worker", "world", "checkpoint")


async def report_finished_run(
    bus: Bus, end: JobFinished, launch: LaunchSpec, observer: RunObserver, screen: Screen
) -> None:
    """Print the outcome of a run that finished before this node joined it."""
    await bus.read(observer.on_event, job=launch.job, areas=_SUMMARY_AREAS, abridged=True)
    verb = "completed" if end.outcome == "completed" else "finished"
    screen.note(
        f"run {end.run} of job {launch.job} {verb} before this node joined, so "
        "there is nothing to do; add --resume never to train again from step 0"
    )
    summary = RunSummary(end.outcome, end.reason, 0.0, observer.status, observer.failures)
    for text, color in final_summary(summary):
        screen.note(text, color)


async def print_summary(
    bus: Bus, summary: RunSummary, launch: LaunchSpec, observer: RunObserver, screen: Screen
) -> None:
    """Replace the progress bar with this node's outcome, advice on what to do, and the goodput."""
    screen.status("")
    status = summary.status
    outcome = summary.outcome
    command = functools.partial(repeat_command, launch)
    summary_lines = final_summary(summary)
    summary_lines += next_steps(status, outcome)
    summary_lines += loss_spike_advice(status, command)
    summary_lines += numerical_fault_advice(status, command)

    timeline = await observer.complete_timeline(bus)
    goodput = goodput_line(timeline, observer.status)
    # People and schedulers look for the cause of a failure at the end of the output.
    lines = goodput + summary_lines if outcome == "failed" else summary_lines + goodput
    for text, color in lines:
        screen.note(text, color)
