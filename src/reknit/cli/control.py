"""The commands that send a request to a running job: stop, restart, scale, drain and debug."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import time
from collections.abc import AsyncIterator
from typing import Annotated, Literal, cast

from typer import Argument, Option

from reknit._utils import output
from reknit._utils.errors import ControlPlaneUnreachable, RunFailed, StoreUnreachable, UsageError
from reknit._utils.formatting import did_you_mean
from reknit.bus.bus import Received
from reknit.config.settings import Settings, get_help_text
from reknit.config.value_types import (
    PositiveInt,
    Steps,
)
from reknit.deploy.control_plane import temporary_membership_service
from reknit.deploy.job_reader import JobReader, open_active_job, unknown_state_error
from reknit.deploy.service_health import responding_nodes
from reknit.events import (
    ChaosRequested,
    HistoryChanged,
    HistoryChangeRefused,
    HistoryRequest,
    JobFinished,
    JobStopRequested,
    JobSubmitted,
    RunEndRequested,
    WorldChanged,
)
from reknit.events.options import NonNegativeFloat, OptionalIndex
from reknit.job.run import history, sizes
from reknit.job.status import requests
from reknit.job.status.cluster import ABSENT_STATES
from reknit.job.status.model import Status
from reknit.job.status.text import describe_group_size, format_worker_counts

from .app import (
    JOB,
    command,
    command_group,
    parser_for,
)

_POLL_INTERVAL = 0.25
_SERVICE_TIMEOUT = 60.0
_TARGETS = ("weights", "moments", "result")

chaos = command_group(
    "chaos",
    "Inject a fault into a running job.",
    command_group("debug", "Inject faults into a job."),
)


@command(JOB)
async def stop(
    settings: Settings,
    *,
    now: Annotated[
        bool,
        Option(
            "--now", help="Stop immediately, without finishing the step or saving a checkpoint."
        ),
    ] = False,
    force: Annotated[
        bool,
        Option(
            "--force",
            help="Mark the run as stopped even if unreachable nodes may still be training.",
        ),
    ] = False,
    wait: Annotated[
        float,
        Option(
            "--wait",
            metavar="SECONDS",
            parser=parser_for(NonNegativeFloat),
            help="Seconds to wait for the job to stop. 0 returns immediately.",
        ),
    ] = 60.0,
    reason: Annotated[str, Option("--reason", help="Reason to record in the event log.")] = "",
) -> None:
    """Stop a job gracefully.

    In ring mode, or with reknit.State or an attached Trainer, all workers leave at a step boundary,
    after saving a final checkpoint from which the job can resume. Any other script receives
    SIGTERM.
    """
    reason = reason or "requested by reknit stop"
    async with open_active_job(settings, require_running=False) as (reader, status, liveness):
        job = reader.job
        if liveness.state == "absent":
            await _end_without_nodes(reader, status.run, reason)
            output.note(f"job {job} had been interrupted and is now marked as stopped")
            return
        if liveness.state == "unknown":
            if force:
                await _end_without_nodes(reader, status.run, reason)
                output.warn(f"job {job} is now marked as stopped, but {liveness.reason}")
                return
            if not reader.live:
                raise unknown_state_error(job, liveness)
            output.warn(
                f"{liveness.reason}; a node receives the request when it reconnects. If those "
                "nodes no longer exist, add --force"
            )

        await reader.bus.publish(job, JobStopRequested(reason=reason, at_once=now))
        output.note(f"requested that job {job} stop{' immediately' if now else ''}")
        if not wait:
            return
        started = time.monotonic()
        async with _within(wait, f"job {job} did not stop", "add --now to stop it immediately"):
            end = await _wait_for_end(reader, status.run)
            # The nodes may still be saving the latest snapshot.
            nodes = list(status.nodes)
            while status.mode != "ring" and await responding_nodes(reader.bus, job, nodes):  # noqa: ASYNC110
                await asyncio.sleep(_POLL_INTERVAL)
        seconds = time.monotonic() - started
        output.note(f"job {job} ended {seconds:.1f} s after the request: {end.outcome}")


async def _end_without_nodes(reader: JobReader, run: str, reason: str) -> None:
    await reader.bus.publish(reader.job, RunEndRequested(run, "stopped", reason))
    hint = (
        "check that `reknit up` or `reknit service membership` runs; it then applies this request"
    )
    # Only the membership service can end a run, and a temporary broker has no services.
    with contextlib.nullcontext() if reader.live else temporary_membership_service(reader.endpoint):
        async with _within(_SERVICE_TIMEOUT, f"the membership service did not end run {run}", hint):
            await _wait_for_end(reader, run)
    reader.directory.mark_stopped()


@contextlib.asynccontextmanager
async def _within(seconds: float, problem: str, hint: str) -> AsyncIterator[None]:
    try:
        async with asyncio.timeout(seconds):
            yield
    except TimeoutError:
        raise ControlPlaneUnreachable(f"{problem} within {seconds:g} s", hint=hint) from None


async def _subscribe(reader: JobReader, *areas: str) -> asyncio.Queue[Received]:
    events: asyncio.Queue[Received] = asyncio.Queue()
    await reader.bus.follow(events.put_nowait, job=reader.job, areas=areas)
    return events


async def _wait_for_end(reader: JobReader, run: str) -> JobFinished:
    events = await _subscribe(reader, "job")
    while True:
        event = (await reader.wait_for(events.get())).event
        if isinstance(event, JobFinished) and event.run == run:
            return event


@command(JOB)
async def restart(
    settings: Settings,
    *,
    rollback_to: Annotated[
        int | None,
        Option(
            "--rollback-to",
            metavar="STEP",
            parser=parser_for(PositiveInt),
            help=(
                "Continue from the checkpoint of this step, and abandon all later ones. See "
                "`reknit checkpoints ls`."
            ),
        ),
    ] = None,
    skip_steps: Annotated[
        str | None,
        Option(
            "--skip-steps",
            metavar="STEPS",
            parser=parser_for(Steps),
            help=get_help_text("skip_steps"),
        ),
    ] = None,
    wait: Annotated[
        float,
        Option(
            "--wait",
            metavar="SECONDS",
            parser=parser_for(NonNegativeFloat),
            help=(
                "Seconds to wait until the new ranks have started and applied the options. 0 "
                "returns immediately."
            ),
        ),
    ] = 1800.0,
) -> None:
    """Restart a job's ranks with the current code, or roll back.

    A script with reknit.State saves first, and repeats no step unless --rollback-to is given. Any
    other script receives SIGTERM and starts again. The restart does not count toward
    --max-restarts. Ring mode does not support this command.
    """
    from reknit.checkpoint.storage import in_thread
    from reknit.launcher.starting_point import create_request
    from reknit.launcher.summary import advise_resubmission

    request = create_request(rollback_to, skip_steps)
    advise = functools.partial(advise_resubmission, request=request) if request else None
    async with open_active_job(settings, advise=advise) as (reader, status, _):
        job = reader.job
        event = requests.restart(status, request)
        if status.spec and rollback_to is not None:
            await in_thread(_check_target, status.spec, job, rollback_to)
        events = await _subscribe(reader, "job", "world")
        await reader.bus.publish(job, event)
        output.note(f"requested that job {job} restart its ranks")
        if wait:
            hint = f"the request remains pending; check `reknit status --job {job}`"
            async with _within(wait, f"job {job} has not completed the request", hint):
                output.note(await _wait_for_restart(status, request, events))


def _check_target(spec: JobSubmitted, job: str, step: int) -> None:
    """Raise an error if `step` is not a valid rollback target, before any rank is restarted.

    If this machine does not see the checkpoints, the ranks check it.
    """
    from reknit.checkpoint.commit import RunRecords
    from reknit.checkpoint.lineage import RunSelection, candidates, rollback_target
    from reknit.checkpoint.local_cache import list_within

    with contextlib.suppress(StoreUnreachable, OSError):
        listed = list_within(spec.checkpoint_dir, job)
        usable = candidates(listed, RunSelection.of(spec))
        # Each run creates a marker file, which distinguishes a directory without checkpoints from
        # a directory that is not mounted on this machine.
        if usable or RunRecords.of(spec, job).is_marked(spec.run):
            rollback_target(usable, step)


async def _wait_for_restart(
    status: Status, request: HistoryRequest | None, events: asyncio.Queue[Received]
) -> str:
    """Wait until a request has taken effect, and describe that. `status` precedes the request."""
    while True:
        event = (await events.get()).event
        match event:
            case WorldChanged(run=status.run, status="running") if request is None:
                if status.world is None or event.generation > status.world.generation:
                    return event.reason
            case HistoryChanged() if event.request == request:
                return history.describe_change(event)
            case HistoryChangeRefused() if event.request == request:
                raise UsageError(
                    f"the ranks {event.reason}", hint="the job continues from its latest state"
                )
            case JobFinished(run=status.run):
                flags = f" with {history.format_flags(request)}" if request else ""
                raise RunFailed(
                    f"job {status.job} has {event.outcome} before it completed the request: "
                    f"{event.reason}",
                    hint=f"repeat its `reknit run --job {status.job} …` command{flags}",
                )


@command(JOB)
async def scale(
    settings: Settings,
    workers: Annotated[
        int,
        Argument(
            metavar="N",
            parser=parser_for(PositiveInt),
            help="Total number of workers to train with across all nodes, excluding spares.",
        ),
    ],
) -> None:
    """Change the number of workers of a running job.

    Workers are started or gracefully removed until the job has the requested number. In restart
    mode, the number is rounded to a usable world size.
    """
    async with open_active_job(settings) as (reader, status, _):
        await reader.bus.publish(reader.job, requests.scale(status, workers))
    if status.world and status.world.members:
        current = describe_group_size(status.world.members, status.slots)
    else:  # Training has not started, so count the workers that are starting.
        current = format_worker_counts(
            sum(worker.state not in ABSENT_STATES for worker in status.workers.values())
        )
    target = format_worker_counts(workers, status.spec.spares if status.spec else 0)
    output.note(f"requested scaling job {status.job} from {current} to {target}")
    # A scale request makes the job retry sizes that have failed, so those do not limit it.
    if cause := sizes.reason_against(sizes.without_failures(status.restart.size_limits), workers):
        output.note(f"the request is rounded to a usable size (down, if possible): {cause}")


@command(JOB)
async def drain(
    settings: Settings,
    target: Annotated[
        str, Argument(metavar="TARGET", help="Name of the node or worker to remove.")
    ],
    *,
    replace: Annotated[
        bool,
        Option(
            "--replace",
            help=(
                "Start a replacement worker, and keep the old worker running until the "
                "replacement has joined."
            ),
        ),
    ] = False,
    reason: Annotated[str, Option("--reason", help="Reason to record in the event log.")] = "",
) -> None:
    """Gracefully remove a node or worker from a job.

    In ring mode, or with reknit.State or an attached Trainer, the target leaves after the current
    step, so nothing is recomputed. Any other script starts again. The last worker cannot be
    drained; use `reknit stop` instead. Draining the last node stops training as that command does.
    """
    async with open_active_job(settings) as (reader, status, _):
        await reader.bus.publish(
            reader.job, requests.drain(status, target, reason, replace=replace)
        )
    condition = " after its replacement has joined" if replace else ""
    output.note(f"requested that {target} leave job {status.job}{condition}")
    if requests.is_last_node(status, target):
        output.warn(f"{target} is the last node of job {status.job}, so the training ends")


@command(JOB, chaos)
async def flip_bit(
    settings: Settings,
    *,
    worker: Annotated[
        str,
        Option(
            "--worker", "-w", metavar="WORKER", help="Name of the worker in which to flip the bit."
        ),
    ],
    at_step: Annotated[
        int,
        Option(
            "--at-step",
            metavar="STEP",
            parser=parser_for(OptionalIndex),
            help="Earliest step in which to flip the bit. -1 means now.",
        ),
    ] = -1,
    target: Annotated[
        str,
        Option(
            "--target",
            metavar="weights|moments|result",
            help=(
                "Tensors to corrupt: the model weights, the optimizer's moments, or the next "
                "all-reduce result."
            ),
        ),
    ] = "weights",
    bit: Annotated[
        int,
        Option(
            "--bit",
            metavar="N",
            parser=parser_for(OptionalIndex),
            help=(
                "Index of the bit to flip within the tensors of --target. With -1, the worker "
                "selects a bit."
            ),
        ),
    ] = -1,
) -> None:
    """Flip one bit in a worker's memory.

    The target is the weights, the optimizer's moments, or the next all-reduce result. The job must
    have been started with --allow-chaos.
    """
    if target not in _TARGETS:
        raise UsageError(
            f"invalid --target {target!r}", hint=did_you_mean(target, _TARGETS, "valid targets")
        )
    tensors = cast("Literal['weights', 'moments', 'result']", target)
    async with open_active_job(settings) as (reader, status, _):
        if status.spec is None or not status.spec.chaos:
            raise UsageError(
                f"fault injection is not enabled for job {status.job!r}",
                hint="start it with `reknit run --ring --allow-chaos …`",
            )
        if worker not in status.ranks:
            hint = did_you_mean(worker, sorted(status.ranks), "known workers")
            raise UsageError(f"job {status.job!r} has no worker {worker!r}", hint=hint)
        await reader.bus.publish(
            reader.job, ChaosRequested(worker, "flip-bit", tensors, at_step, bit)
        )
    when = f"in step {at_step} or later" if at_step >= 0 else "now"
    output.note(f"requested a bit flip in the {target} of worker {worker} {when}")
