"""Collects and prints the last lines of `reknit run`. The `summary` module formats them."""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Sequence

from reknit._utils.errors import ReknitError
from reknit._utils.formatting import format_bytes, format_count
from reknit._utils.output import Screen
from reknit.bus.bus import Bus
from reknit.checkpoint.lineage import Listed, RunSelection, candidates, readable_manifests
from reknit.checkpoint.local_cache import list_within
from reknit.checkpoint.manifest import base_bytes
from reknit.checkpoint.storage import in_thread
from reknit.deploy.job_reader import read_timeline
from reknit.events import (
    JobFinished,
)
from reknit.job.status.timeline import Timeline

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

# Seconds for which the summary of a run waits for the whole event log.
_TIMELINE_TIMEOUT = 3.0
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
    bus: Bus,
    summary: RunSummary,
    launch: LaunchSpec,
    observer: RunObserver,
    screen: Screen,
    *,
    hosts_broker: bool,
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

    timeline = await _complete_timeline(bus, observer, hosts_broker=hosts_broker)
    goodput = goodput_line(timeline, observer.status)
    # People and schedulers look for the cause of a failure at the end of the output.
    lines = goodput + summary_lines if outcome == "failed" else summary_lines + goodput
    for text, color in lines:
        screen.note(text, color)


async def update_status_from_storage(observer: RunObserver, screen: Screen) -> None:
    """Update the job's status if its latest checkpoint was saved while the broker was down.

    Such checkpoints may be missing from the event log, so the checkpoint directory is listed.
    In restart mode, the listing also finds the checkpoint from which the run has resumed.
    After a completed run, this also prints the location and size of the listed checkpoints.
    """
    spec = observer.spec
    is_ring = observer.status.mode == "ring"
    if not (is_ring or spec.resume or observer.status.reported.step is not None):
        return  # The script does not use `State`.
    try:
        listed = await in_thread(list_within, spec.checkpoint_dir, observer.status.job)
    except ReknitError as error:
        screen.note(
            f"failed to list the checkpoints, so the summary may be out of date: {error}",
            "yellow",
        )
        return

    selection = RunSelection(spec.run) if is_ring else RunSelection.of(spec)
    usable = candidates(listed, selection)
    latest = usable[0].manifest if usable else None
    if latest is not None:
        observer.on_checkpoint_found(latest, str(usable[0].path))
        finished = observer.status.finished
        if finished is not None and finished.outcome == "completed":
            screen.note(describe_stored(listed))


def describe_stored(listed: Sequence[Listed]) -> str:
    """Return the number, size and location of a job's checkpoints. There must be at least one."""
    manifests = readable_manifests(listed)
    size = format_bytes(sum(manifest.bytes for manifest in manifests) + base_bytes(*manifests))
    return (
        f"keeping {format_count(len(manifests), 'checkpoint')} ({size}) in {listed[0].path.parent}"
    )


async def _complete_timeline(
    bus: Bus, observer: RunObserver, *, hosts_broker: bool
) -> Timeline | None:
    """Return the run's timeline, or None if it is unavailable.

    If the observer's replay has omitted periodic events, the whole event log must be read. To limit
    the load on the broker, a node of a multi-node job does so only if it hosts the broker.
    """
    if not observer.is_abridged:
        return observer.timeline
    if not hosts_broker and observer.spec.max_nodes > 1:
        return None
    try:
        status = await asyncio.wait_for(read_timeline(bus, observer.status.job), _TIMELINE_TIMEOUT)
    except (TimeoutError, ReknitError):
        return None
    return status.timeline if status.run == observer.status.run else None
