"""`reknit stop`: stop a job's run, gracefully or immediately."""

from __future__ import annotations

import asyncio
import contextlib
import time
from typing import Annotated

import typer

from reknit._utils import output
from reknit._utils.errors import ControlPlaneUnreachable
from reknit.bus.bus import Received
from reknit.cli import options
from reknit.cli.app import app, command_handler
from reknit.config.settings import Settings
from reknit.config.value_types import NonNegativeFloat
from reknit.deploy.control_plane import temporary_membership_service
from reknit.deploy.job_reader import JobReader, open_active_job, unknown_state_error
from reknit.deploy.service_health import responding_nodes
from reknit.events import JobFinished, JobStopRequested, RunEndRequested
from reknit.job.status.model import Status

_POLL_INTERVAL = 0.25
_SERVICE_TIMEOUT = 60.0


@app.command()
@command_handler
def stop(
    *,
    now: Annotated[
        bool,
        typer.Option(
            "--now", help="Stop immediately, without finishing the step or saving a checkpoint."
        ),
    ] = False,
    force: Annotated[
        bool,
        typer.Option(
            "--force",
            help="Mark the run as stopped even if unreachable nodes may still be training.",
        ),
    ] = False,
    wait: Annotated[
        float,
        typer.Option(
            "--wait",
            metavar="SECONDS",
            parser=options.parser_for(NonNegativeFloat),
            help="Seconds to wait for the job to stop. 0 returns immediately.",
        ),
    ] = 60.0,
    reason: Annotated[
        str, typer.Option("--reason", help="Reason to record in the event log.")
    ] = "",
    job: options.JobFlag = None,
    nats: options.NatsFlag = None,
) -> None:
    """Stop a job gracefully.

    All workers leave at a step boundary, after saving a final checkpoint from which the job can
    resume.
    """
    settings = options.resolve_and_export_settings(job=job, nats=nats)
    reason = reason or "requested by reknit stop"
    asyncio.run(_stop(settings, reason, immediately=now, force=force, wait=wait))


async def _stop(
    settings: Settings, reason: str, *, immediately: bool, force: bool, wait: float
) -> None:
    """Request a stop from the job's nodes, or end the run directly if no node is running.

    If it is unknown whether nodes are running, only `force` ends the run directly.
    """
    async with open_active_job(settings, require_running=False) as (reader, status, liveness):
        if liveness.state == "absent":
            await _mark_as_stopped(reader, status.run, reason)
            output.note(f"job {reader.job} had been interrupted and is now marked as stopped")
            return
        if liveness.state == "unknown" and force:
            await _mark_as_stopped(reader, status.run, reason)
            output.warn(f"job {reader.job} is now marked as stopped, but {liveness.reason}")
            return

        if not reader.live:
            raise unknown_state_error(reader.job, liveness)
        if liveness.state == "unknown":
            output.warn(
                f"{liveness.reason}; a node receives the request when it reconnects. If those "
                "nodes no longer exist, add --force"
            )

        await reader.bus.publish(reader.job, JobStopRequested(reason=reason, at_once=immediately))
        if immediately:
            output.note(f"requested that job {reader.job} stop immediately")
        else:
            output.note(f"requested that job {reader.job} stop")
            _report_unsaved_steps(status)
        if wait:
            await _wait_until_finished(reader, status, wait)


async def _mark_as_stopped(reader: JobReader, run: str, reason: str) -> None:
    """End a run whose nodes cannot be asked to stop."""
    await reader.bus.publish(reader.job, RunEndRequested(run=run, outcome="stopped", reason=reason))
    with contextlib.ExitStack() as stack:
        # Only the membership service can end a run, and a temporary broker has no services.
        if not reader.live:
            stack.enter_context(temporary_membership_service(reader.endpoint))
        await _wait_for_membership_service(reader, run)


def _report_unsaved_steps(status: Status) -> None:
    """Print a notice if a job has unsaved steps, but no worker left to save them."""
    saved = status.saving.resumable_step
    if status.members or status.committed <= (saved or 0):
        return

    latest = "the run has no checkpoint"
    if saved is not None:
        latest = f"the latest checkpoint is at step {saved}"
    output.note(
        "cannot save a final checkpoint, because no worker has the state of step "
        f"{status.committed}; {latest}"
    )


async def _wait_for_end(reader: JobReader, run: str) -> JobFinished:
    finished: asyncio.Future[JobFinished] = asyncio.get_running_loop().create_future()

    def on_event(received: Received) -> None:
        event = received.event
        if isinstance(event, JobFinished) and event.run == run and not finished.done():
            finished.set_result(event)

    await reader.bus.follow(on_event, job=reader.job, areas=["job"])
    return await finished


async def _wait_for_membership_service(reader: JobReader, run: str) -> None:
    try:
        await asyncio.wait_for(_wait_for_end(reader, run), _SERVICE_TIMEOUT)
    except TimeoutError:
        raise ControlPlaneUnreachable(
            f"the membership service did not end run {run} within {_SERVICE_TIMEOUT:g} s",
            hint=(
                "check that `reknit up` or `reknit service membership` runs; it then applies "
                "this request"
            ),
        ) from None


async def _wait_until_finished(reader: JobReader, status: Status, wait: float) -> None:
    started = time.monotonic()
    try:
        async with asyncio.timeout(wait):
            end = await _wait_for_end(reader, status.run)
            if status.mode != "ring":
                # The nodes may still be saving the latest snapshot.
                nodes = list(status.nodes)
                while await responding_nodes(reader.bus, reader.job, nodes):  # noqa: ASYNC110
                    await asyncio.sleep(_POLL_INTERVAL)
    except TimeoutError:
        raise ControlPlaneUnreachable(
            f"job {reader.job} did not stop within {wait:g} s",
            hint="add --now to stop it immediately",
        ) from None
    output.note(
        f"job {reader.job} ended {time.monotonic() - started:.1f} s after the request: "
        f"{end.outcome}"
    )
