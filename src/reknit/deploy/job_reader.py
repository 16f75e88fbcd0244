"""Finds the job that a command refers to, and reads its event log and status.

Example::

    async with open_job(settings) as reader:
        log = await reader.log()
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Mapping, Sequence
from typing import Any, TypeVar

from reknit._utils import output
from reknit._utils.background_tasks import Tasks, wait_for_first
from reknit._utils.errors import ControlPlaneUnreachable, UsageError
from reknit._utils.formatting import did_you_mean, format_names
from reknit.bus.bus import Bus, Received, sender_of
from reknit.config.child_process_env import ROLE_OF_KEY, Endpoint
from reknit.config.home import Home, JobDirectory
from reknit.config.settings import Settings
from reknit.events import AnyHeartbeat, JobFinished, JobSubmitted, ServerHeartbeat
from reknit.events.subjects import valid_name
from reknit.job.status.liveness import ABSENT, RUNNING, Liveness, liveness_without_heartbeats
from reknit.job.status.model import Status
from reknit.security.key_file import read_key

from .broker_finder import BrokerFinder
from .broker_lookup import connected, open_broker_for_reading, parse_endpoint
from .service_health import check_services, missing_service_warnings, responding_nodes

_HEARTBEAT_WINDOW = 0.8  # Seconds. It covers the longest interval of an agent, which is 0.5 s.
T = TypeVar("T")


@dataclasses.dataclass(frozen=True, slots=True)
class JobReader:
    """A connection to one job's broker, for reading the job's events and heartbeats."""

    bus: Bus
    job: str
    directory: JobDirectory
    live: bool  # False if the broker was started only to read the event log.
    endpoint: Endpoint
    # Set if the run has ended on a broker that this reader could not reach in time.
    missed_end: asyncio.Event = dataclasses.field(default_factory=asyncio.Event)

    async def wait_for(self, arrival: Coroutine[Any, Any, T]) -> T:
        """Await something that depends on new events, and raise if none can arrive any more."""
        async with Tasks() as tasks:
            waiting: asyncio.Task[T] = tasks.start(arrival)
            await wait_for_first(waiting, tasks.start(self.missed_end.wait()))
            if waiting.done():
                return waiting.result()
        raise ControlPlaneUnreachable(
            f"job {self.job!r} ended while this command was disconnected from its broker",
            hint=f"`reknit status --job {self.job}` shows the outcome",
        )

    async def log(self, areas: Sequence[str] | None = None) -> list[Received]:
        """Return the job's stored events in order.

        `areas` optionally selects event categories, such as `worker`.
        """
        return await self.bus.backlog(job=self.job, areas=areas)

    async def heartbeats(self, seconds: float) -> list[AnyHeartbeat]:
        """Listen for `seconds`, and return the latest heartbeat of each sender.

        The result is empty if the job's broker is not running.
        """
        if not self.live:
            return []
        latest: dict[tuple[type, str], AnyHeartbeat] = {}

        def on_heartbeat(_job: str, heartbeat: AnyHeartbeat) -> None:
            latest[type(heartbeat), sender_of(heartbeat)] = heartbeat

        await self.bus.subscribe_heartbeats(on_heartbeat, job=self.job)
        await asyncio.sleep(seconds)
        return list(latest.values())

    async def check_services(self) -> dict[str, bool]:
        """Return whether each service replies. The result is empty without the job's broker."""
        return await check_services(self.bus) if self.live else {}

    def liveness_without_heartbeats(self, status: Status) -> Liveness:
        """Return whether the job can still be running, given that none of its nodes responds."""
        reachable = self.live and self.bus.connected
        return liveness_without_heartbeats(
            status, self.directory.launchers(), broker_reachable=reachable
        )


@contextlib.asynccontextmanager
async def open_job(settings: Settings, *, strict: bool = False) -> AsyncIterator[JobReader]:
    """Connect to the broker of the job that `--job` selects, and yield a `JobReader` for it.

    If no job is specified, the most recent job is used and its name is printed to stderr.
    A command that changes a job passes `strict`, which refuses to choose among several jobs.
    """
    home = settings.home
    control = settings.control
    name = settings.job.job
    names_directory = settings.is_from_flag("checkpoint_dir")
    if names_directory and not name and not home.jobs():
        raise UsageError("--checkpoint-dir needs the name of the job", hint="add --job NAME")
    if not (control.nats or name or _is_remote_job(home, name)):
        name = local_job_directory(home, name, strict=strict).name
    if name and not control.nats:
        finder = BrokerFinder(settings, home.job(name))
        if found := await finder.find():
            async with finder.connected(found) as bus:
                yield JobReader(bus, name, home.job(name), True, bus.endpoint, finder.ended)
            return
        if names_directory and not (home.job(name).path.is_dir() or home.up.is_broker_locked):
            raise UsageError(
                f"no job {name!r} has met through {settings.checkpoint.checkpoint_dir}",
                hint="pass the same --job and --checkpoint-dir as to its `reknit run` commands, "
                "or --nats if it has a separate control plane",
            )

    if not control.nats and not _is_remote_job(home, name):
        directory = local_job_directory(home, name, strict=strict)
        with open_broker_for_reading(home, directory) as (local_broker, live):
            endpoint = local_broker.acting_as(ROLE_OF_KEY, directory.name)
            async with connected(endpoint) as bus:
                yield JobReader(bus, directory.name, directory, live, endpoint)
        return

    broker = (
        parse_endpoint(control.nats, control.nats_replicas) if control.nats else home.up.endpoint()
    )
    if broker is None:
        raise _unknown_job_error(name, [job.name for job in home.jobs()])
    if name:
        valid_name(name, "job")
    elif broker.key:
        # A connection with credentials is scoped to one job, so a temporary connection has to
        # select the job first.
        async with connected(broker) as bus:
            name = await _resolve_on_broker(bus, name, read_key(broker.key).job, strict=strict)
    endpoint = broker.acting_as(ROLE_OF_KEY, name)
    async with connected(endpoint) as bus:
        name = await _resolve_on_broker(bus, name, endpoint.job, strict=strict)
        yield JobReader(bus, name, home.job(name), live=True, endpoint=endpoint)


def read_job(settings: Settings, read: Callable[[JobReader], Awaitable[T]]) -> T:
    """Connect to the selected job, and return the result of calling `read` with its reader."""

    async def connect_and_call() -> T:
        async with open_job(settings) as reader:
            return await read(reader)

    return asyncio.run(connect_and_call())


def read_broker(settings: Settings, read: Callable[[Bus, bool], Awaitable[T]]) -> T:
    """Like `read_job`, but a shared broker needs no job. `read` also receives `JobReader.live`."""
    control = settings.control
    up = Home.at(control.home).up
    shared = None
    if control.nats:
        shared = parse_endpoint(control.nats, control.nats_replicas)
    elif up.is_broker_locked:
        shared = up.endpoint()
    if settings.job.job or shared is None:
        return read_job(settings, lambda reader: read(reader.bus, reader.live))

    async def connect_and_call() -> T:
        async with connected(shared) as bus:
            return await read(bus, True)

    return asyncio.run(connect_and_call())


def needs_broker_lookup(settings: Settings) -> bool:
    """Return whether a command that needs only the job's checkpoint location must use the broker.

    A local job stores that location on disk, so it uses the broker only if `--nats` is on the
    command line. Unlike in `open_job`, a broker from the environment or a config file is ignored
    for such a job.
    """
    home = settings.home
    name = settings.job.job
    if not settings.control.nats:
        return _is_remote_job(home, name)
    is_local = bool(name) and home.job(name).path.is_dir()
    return not is_local or settings.is_from_flag("nats")


def local_job_directory(home: Home, name: str, *, strict: bool) -> JobDirectory:
    """Return a job's local directory. Without a name, select a job as `open_job` does."""
    jobs = home.jobs()
    if name:
        directory = home.job(name)
        if not directory.path.is_dir():
            error = _unknown_job_error(name, [job.name for job in jobs])
            if home.up.store.is_dir():
                error.hint += (
                    "; jobs of other machines are visible only while `reknit up` is running"
                )
            else:
                error.hint += (
                    "; for a job on other machines, run this command on one of its nodes, or "
                    "pass its --checkpoint-dir"
                )
            raise error
        return directory

    if not jobs:
        raise UsageError(
            "no jobs have been run on this machine",
            hint="start one with `reknit run script.py`, or select a job on other machines with "
            "--job and --checkpoint-dir",
        )
    running = [job for job in jobs if job.is_in_use] if strict else []
    return home.job(_default_job([job.name for job in running or jobs], strict=strict))


def _default_job(candidates: Sequence[str], *, strict: bool) -> str:
    """Print and return the first candidate. With `strict`, it must be the only one."""
    if strict and len(candidates) > 1:
        raise UsageError(
            f"the command is ambiguous: it could apply to {len(candidates)} jobs",
            hint=f"select a job with --job NAME: {format_names(candidates, 10)}",
        )
    output.note(f"job {candidates[0]}")
    return candidates[0]


def _is_remote_job(home: Home, name: str) -> bool:
    """Return whether only the broker of `reknit up` can know the job."""
    if not home.up.is_broker_locked:
        return False
    if name:
        return not home.job(name).path.is_dir()
    return not home.jobs()


async def _resolve_on_broker(bus: Bus, name: str, scope: str, *, strict: bool) -> str:
    """Return `name` after checking that the broker has a job of that name.

    An empty name selects the latest job. `scope` limits the search to the jobs that `bus` may read.
    """
    jobs: dict[str, bool] = {}  # Whether each job has an open run. The most recent job is last.
    for received in await bus.backlog(job=scope, areas=["job"]):
        if isinstance(received.event, JobSubmitted | JobFinished):
            jobs.pop(received.job, None)
            jobs[received.job] = isinstance(received.event, JobSubmitted)

    if name:
        if name not in jobs:
            raise _unknown_job_error(name, list(jobs))
        return name
    if not jobs:
        raise UsageError(
            "no jobs have been submitted to this broker",
            hint="start one with: reknit run script.py",
        )
    running = [job for job in reversed(jobs) if jobs[job]] if strict else []
    return _default_job(running or list(reversed(jobs)), strict=strict)


def _unknown_job_error(name: str, jobs: Sequence[str]) -> UsageError:
    """Build the error for an unknown job name, with a suggestion from `jobs`."""
    if not jobs:
        return UsageError(f"unknown job {name!r}", hint="no jobs have been run on this machine")
    return UsageError(f"unknown job {name!r}", hint=did_you_mean(name, jobs, "known jobs"))


async def build_status(reader: JobReader) -> tuple[Status, Liveness]:
    """Build a job's status from its events and heartbeats, and find out whether it is running."""
    return await with_heartbeats(reader, await read_timeline(reader.bus, reader.job, abridged=True))


async def read_timeline(bus: Bus, job: str, *, abridged: bool = False) -> Status:
    """Build a job's status from its events. Unless `abridged`, a month of them can take minutes."""
    status = Status(job)

    def apply(logged: Received) -> None:
        status.apply(logged.event, time.monotonic(), logged.time, logged.seq, stored=logged.stored)

    status.is_abridged = await bus.read(apply, job=job, abridged=abridged)
    return status


async def with_heartbeats(reader: JobReader, status: Status) -> tuple[Status, Liveness]:
    """Add heartbeats and the health of the services to a status, and warn of missing services.

    Also return the liveness of its nodes: `running`, `absent` or `unknown`.
    """
    if status.finished is not None:
        return status, ABSENT
    # This is first, because the heartbeats would age during the wait for a missing service.
    services = await reader.check_services()
    if status.state == "starting" and services.get("membership"):
        # A launcher starts the other services only after it has submitted the job.
        services = {name: is_up for name, is_up in services.items() if is_up}
    status.services = services
    warn_of_missing_services(services)

    heartbeats = await reader.heartbeats(_HEARTBEAT_WINDOW)
    for heartbeat in heartbeats:
        status.apply_heartbeat(heartbeat, time.monotonic())
    # Reduction servers can outlive the job's nodes, so their heartbeats do not show that the job is
    # running.
    has_live_node = any(not isinstance(heartbeat, ServerHeartbeat) for heartbeat in heartbeats)
    if has_live_node or (
        reader.live and await responding_nodes(reader.bus, reader.job, list(status.nodes))
    ):
        return status, RUNNING
    return status, reader.liveness_without_heartbeats(status)


def warn_of_missing_services(services: Mapping[str, bool]) -> None:
    """Print a warning for each service that is not up."""
    for warning in missing_service_warnings(services):
        output.warn(warning)


def unknown_state_error(job: str, liveness: Liveness) -> ControlPlaneUnreachable:
    """Build the error for a request to a job that may be running, but cannot be reached."""
    return ControlPlaneUnreachable(
        f"the state of job {job!r} is unknown: {liveness.reason}",
        hint=(
            "restore the connection to the broker (`reknit up` restarts a shared one), or send "
            "SIGTERM to `reknit run` on each node; if those nodes no longer exist, run `reknit "
            f"stop --force --job {job}`"
        ),
    )


@contextlib.asynccontextmanager
async def open_active_job(
    settings: Settings,
    *,
    require_running: bool = True,
    advise: Callable[[Status], str] | None = None,
) -> AsyncIterator[tuple[JobReader, Status, Liveness]]:
    """Connect to an unfinished job in order to publish a request to it.

    `advise` returns the next step for a job that is not running, in place of the default hint.

    Yields:
        The reader, the job's status, and the liveness of its nodes.

    Raises:
        UsageError: If the job has no unfinished run, or if `require_running` is set and none of
            its nodes is running.
        ControlPlaneUnreachable: If `require_running` is set and the job's state is unknown.
    """
    async with open_job(settings, strict=True) as reader:
        status, liveness = await build_status(reader)
        if status.spec is None:
            raise UsageError(f"job {reader.job!r} was never submitted")

        hint = None if advise is None else advise(status)
        if status.finished is not None:
            raise UsageError(
                f"job {reader.job!r} has already finished: {status.finished.outcome}",
                hint=hint or f"run it again with `reknit run --job {reader.job} …`",
            )
        if require_running and liveness.state == "unknown":
            raise unknown_state_error(reader.job, liveness)
        if require_running and liveness.state == "absent":
            resume_hint = (
                f"repeat its `reknit run --job {reader.job} …` command to resume it, or run "
                f"`reknit stop --job {reader.job}`"
            )
            raise UsageError(
                f"job {reader.job!r} was interrupted and is not running", hint=hint or resume_hint
            )
        yield reader, status, liveness
