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
from reknit.deploy.job_reader import (
    JobReader,
    open_active_job,
    responding_nodes,
    unknown_state_error,
)
from reknit.events import JobFinished, JobStopRequested, RunEndRequested
from reknit.job.status.status import Status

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
            parser=options.value(NonNegativeFloat),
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
    settings = options.settings(job=job, nats=nats)
    asyncio.run(
        _stop(settings, reason or "requested by reknit stop", at_once=now, force=force, wait=wait)
    )


async def _stop(
    settings: Settings, reason: str, *, at_once: bool, force: bool, wait: float
) -> None:
    async with open_active_job(settings, must_live=False) as (reader, found, liveness):
        assert found.spec is not None
        unknown = liveness.state == "unknown"
        if liveness.state == "absent" or (unknown and force):
            request = RunEndRequested(run=found.spec.run, outcome="stopped", reason=reason)
            await reader.bus.publish(reader.job, request)
            with (
                contextlib.nullcontext()
                if reader.live
                else temporary_membership_service(reader.endpoint)
            ):
                await _wait_for_membership_service(reader, found.run)
            if unknown:
                output.warn(f"job {reader.job} is now marked as stopped, but {liveness.reason}")
            else:
                output.note(f"job {reader.job} had been interrupted and is now marked as stopped")
            return
        if not reader.live:
            raise unknown_state_error(reader.job, liveness)
        if unknown:
            output.warn(
                f"{liveness.reason}; a node receives the request when it reconnects. If those "
                "nodes no longer exist, add --force"
            )
        await reader.bus.publish(reader.job, JobStopRequested(reason=reason, at_once=at_once))
        output.note(f"requested that job {reader.job} stop" + (" immediately" if at_once else ""))
        if not at_once and (lost := _unsaved(found)):
            output.note(lost)
        if wait:
            await _wait_until_finished(reader, found, wait)


def _unsaved(found: Status) -> str:
    """Return a warning if a job has unsaved steps but no worker left to save them, or else an empty string."""
    saved = max(found.saving.step, found.saving.restored)
    if found.members or found.committed <= max(saved, 0):
        return ""
    latest = (
        f"the latest checkpoint is at step {saved}" if saved >= 0 else "the run has no checkpoint"
    )
    return (
        "cannot save a final checkpoint, because no worker has the state of step "
        f"{found.committed}; {latest}"
    )


async def _end_of(reader: JobReader, run: str) -> JobFinished:
    finished: asyncio.Future[JobFinished] = asyncio.get_running_loop().create_future()

    def on_event(received: Received) -> None:
        if (
            isinstance(received.event, JobFinished)
            and received.event.run == run
            and not finished.done()
        ):
            finished.set_result(received.event)

    await reader.bus.follow(on_event, job=reader.job, areas=["job"])
    return await finished


async def _wait_for_membership_service(reader: JobReader, run: str) -> None:
    try:
        await asyncio.wait_for(_end_of(reader, run), _SERVICE_TIMEOUT)
    except TimeoutError:
        raise ControlPlaneUnreachable(
            f"the membership service did not end run {run} within {_SERVICE_TIMEOUT:g} s",
            hint=(
                "check that `reknit up` or `reknit service membership` runs; it then applies "
                "this request"
            ),
        ) from None


async def _wait_until_finished(reader: JobReader, found: Status, wait: float) -> None:
    started = time.monotonic()
    try:
        async with asyncio.timeout(wait):
            end = await _end_of(reader, found.run)
            # In restart mode, the nodes may still be saving the latest snapshot.
            while found.mode != "ring" and await responding_nodes(
                reader.bus, reader.job, list(found.nodes)
            ):  # noqa: ASYNC110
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
