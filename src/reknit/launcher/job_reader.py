"""Finds the job that a command refers to, and reads its event log and status, whether or not the job is still running.

async with looking(settings, name) as reader:
    log = await reader.log()
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from typing import Any, TypeVar

from reknit.bus.bus import Bus, Received
from reknit.config.child_process_env import Endpoint
from reknit.config.home import Home, JobFolder
from reknit.config.settings import Settings
from reknit.events import AnyPulse, JobFinished, JobSubmitted, WorkerHeartbeat
from reknit.events.subjects import valid_name
from reknit.runtime.errors import ControlPlaneUnreachable, UsageError
from reknit.runtime.formatting import did_you_mean
from reknit.security.key_file import ALL_JOBS, read_key
from reknit.status.json_report import report
from reknit.status.reducer import hear, see
from reknit.status.status import Status

from . import broker_lookup, output

_LISTEN = 0.6
T = TypeVar("T")
SOURCE = "cli"
ANSWER = 0.4  # seconds that a node's launcher gets to say that it is there


@dataclasses.dataclass(frozen=True, slots=True)
class JobReader:
    """One job within reach."""

    bus: Bus
    job: str
    folder: JobFolder
    live: bool  # False: the broker was started only to read
    endpoint: Endpoint  # where that is

    async def log(self, areas: Sequence[str] | None = None) -> list[Received]:
        """All stored events of the job, in order."""
        return await self.bus.backlog(job=self.job, areas=areas)

    async def pulses(self, seconds: float) -> list[AnyPulse]:
        """The newest heartbeat of each member that is heard within so many seconds; none if nothing is live."""
        newest: dict[str, AnyPulse] = {}
        if self.live:
            # a heartbeat comes four times a second
            await self.bus.pulses(lambda _job, pulse: newest.update({_member(pulse): pulse}), job=self.job)
            await asyncio.sleep(seconds)
        return list(newest.values())

    async def alive(self, nodes: Sequence[str]) -> set[str]:
        """Which of these nodes have a launcher that answers."""
        return await answering(self.bus, self.job, nodes) if self.live else set()


def _member(pulse: AnyPulse) -> str:
    return f"worker/{pulse.worker}" if isinstance(pulse, WorkerHeartbeat) else f"node/{pulse.node}"


LIVES = "_run"  # verb that any of a job's launchers answers with the id of its run while that goes on


def run_service(job: str) -> str:
    """Name under which the launchers of a job answer; the verb is the node's name."""
    return f"run-{job}"


async def answering(bus: Bus, job: str, nodes: Sequence[str], *, within: float = ANSWER) -> set[str]:
    """Which of these nodes have a launcher that answers within so many seconds."""
    return await who_answers(bus, {node: (run_service(job), node) for node in nodes}, within)


async def who_answers(bus: Bus, asked: Mapping[str, tuple[str, str]], within: float) -> set[str]:
    """Which of these answer within so many seconds; each is asked by a service and a verb."""

    async def asks(service: str, verb: str) -> bool:
        try:
            await bus.request(service, verb, timeout=within)
        except ControlPlaneUnreachable:
            return False
        return True

    answers = await asyncio.gather(*(asks(*how) for how in asked.values()))
    return {name for name, there in zip(asked, answers, strict=True) if there}


@contextlib.asynccontextmanager
async def looking(settings: Settings) -> AsyncIterator[JobReader]:
    """Reach the job that is meant: the one named, else the most recent one (said on stderr)."""
    home, control, name = Home.at(settings.control.home), settings.control, settings.job.job
    folder = None if control.nats or _of_others(home, name) else folder_here(home, name)
    if folder is not None:
        with broker_lookup.reading(home, folder) as (found, live):
            endpoint = found.acting_as("", folder.name)
            async with _connected(endpoint) as bus:
                yield JobReader(bus, folder.name, folder, live, endpoint)
        return
    known = broker_lookup.given(control.nats, control.nats_replicas) if control.nats else home.up.endpoint()
    if known is None:
        raise unknown(name, [job.name for job in home.jobs()])
    only = read_key(known.key).job if known.key else ALL_JOBS
    if known.key and not name:  # a connection with a key is one of a single job
        async with _connected(known) as bus:
            name = await _on_broker(bus, name, only)
    known = known.acting_as("", name and valid_name(name, "job"))
    async with _connected(known) as bus:
        job = await _on_broker(bus, name, known.job)
        yield JobReader(bus, job, home.job(job), True, known)


def look_at(settings: Settings, what: Callable[[JobReader], Awaitable[T]]) -> T:
    """Reach the job that is meant, as `looking` does, and return what is found there."""

    async def whole() -> T:
        async with looking(settings) as look:
            return await what(look)

    return asyncio.run(whole())


def folder_of(settings: Settings) -> JobFolder:
    """The folder of the job that is meant, for verbs that read what lies on this machine.

    With `nats` the broker says which job is meant, unless it is named and known here and no flag says otherwise.
    """

    async def folder(look: JobReader) -> JobFolder:
        return look.folder

    if asks_broker(settings):
        return look_at(settings, folder)
    return folder_here(Home.at(settings.control.home), settings.job.job)


def asks_broker(settings: Settings) -> bool:
    """True if a broker has to say which job is meant, and where its checkpoints are."""
    if not settings.control.nats:
        return _of_others(Home.at(settings.control.home), settings.job.job)
    known = bool(settings.job.job) and Home.at(settings.control.home).job(settings.job.job).path.is_dir()
    return not known or settings.sources["nats"].startswith("flag")


def folder_here(home: Home, name: str) -> JobFolder:
    """The folder of the job that is meant, for verbs that read only what lies on this machine."""
    known = home.jobs()
    if name:
        folder = home.job(name)
        if not folder.path.is_dir():
            error = unknown(name, [job.name for job in known])
            if home.up.store.is_dir():
                error.hint += "; jobs of other machines are known while `reknit up` runs"
            raise error
        return folder
    if not known:
        raise UsageError("no job was run here yet", hint="start one with: reknit run script.py")
    output.note(f"job {known[0].name}")
    return known[0]


def _of_others(home: Home, name: str) -> bool:
    return home.up.controlled and (not home.job(name).path.is_dir() if name else not home.jobs())


async def _on_broker(bus: Bus, name: str, among: str) -> str:
    """The job that is meant among those in a broker's log, most recently submitted last."""
    known: dict[str, None] = {}
    for received in await bus.backlog(job=among, areas=["job"]):
        if isinstance(received.event, JobSubmitted | JobFinished):
            known.pop(received.job, None)
            known[received.job] = None
    if name:
        if name not in known:
            raise unknown(name, list(known))
        return name
    if not known:
        raise UsageError("no job was ever submitted to this broker", hint="start one with: reknit run script.py")
    newest = list(known)[-1]
    output.note(f"job {newest}")
    return newest


def unknown(name: str, known: Sequence[str]) -> UsageError:
    """The error for a job that does not exist."""
    if not known:
        return UsageError(f"there is no job {name!r}", hint="no job was run here yet")
    return UsageError(f"there is no job {name!r}", hint=did_you_mean(name, known, "known jobs"))


@contextlib.asynccontextmanager
async def _connected(endpoint: Endpoint) -> AsyncIterator[Bus]:
    bus = await Bus.connect(endpoint, source=SOURCE, timeout=5.0)
    try:
        yield bus
    finally:
        await bus.close()


async def status_of(look: JobReader) -> tuple[Status, bool]:
    """Fold a job's log and heartbeats; True if a launcher of it is there."""
    found = Status(look.job)
    for received in await look.log():
        found = see(found, received.event, time.monotonic(), received.time, received.seq)
    if found.finished is not None:
        return found, False
    pulses = await look.pulses(_LISTEN)
    for pulse in pulses:
        found = hear(found, pulse, time.monotonic())
    live = bool(pulses) or bool(await look.alive(list(found.nodes)))
    return found, live


def told_of(found: Status, *, live: bool) -> dict[str, Any]:
    """A job's state as plain values; a run that nobody runs any more is `interrupted`."""
    told = report(found, time.monotonic() if live else None)
    if not live and found.spec is not None and found.finished is None:
        told["state"] = "interrupted"
    return told


@contextlib.asynccontextmanager
async def acting(settings: Settings, *, must_live: bool = True) -> AsyncIterator[tuple[JobReader, Status, bool]]:
    """Reach a job whose run is not over, to say something to its log; who has to do it hears it there.

    Gives the job, its state, and whether somebody runs it, which must be by default.
    """
    async with looking(settings) as look:
        found, live = await status_of(look)
        if found.spec is None:
            raise UsageError(f"job {look.job!r} was never submitted")
        if found.finished is not None:
            raise UsageError(
                f"job {look.job!r} is over: {found.finished.outcome}",
                hint=f"`reknit run --job {look.job} …` runs it again",
            )
        if must_live and not live:
            raise UsageError(
                f"nobody runs job {look.job!r} now: it was interrupted",
                hint=f"go on with it by the same `reknit run --job {look.job} …`, or end it: "
                f"reknit stop --job {look.job}",
            )
        yield look, found, live
