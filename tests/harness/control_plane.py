"""Observes and disturbs brokers and agents in ways that no command offers."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator
from pathlib import Path

import msgspec
import nats
import psutil

from harness.waiting import TIMEOUT
from reknit.bus.bus import Bus, Received
from reknit.bus.bus_thread import BusThread
from reknit.config import child_process_env
from reknit.config.home import Home
from reknit.deploy.embedded_broker import Broker, binary
from reknit.events import Alert, JobExpired, JobSubmitted, RunRequested
from reknit.job.run import lifecycle
from reknit.job.status.model import Status, sort_by_severity
from reknit.services.membership.job_expiry import expire_jobs


def broker_executable() -> str:
    return str(binary())


@contextlib.contextmanager
def external_broker(directory: Path) -> Iterator[str]:
    """Yield the URL, with credentials, of a broker without services. Kill it on exit."""
    broker = Broker(directory)
    endpoint = broker.start()
    try:
        yield endpoint.url.replace("//", f"//{endpoint.user}:{endpoint.password}@")
    finally:
        broker.kill()


async def flood_broker(home: Path, job: str, worker: str, count: int) -> None:
    """Publish `count` invalid heartbeats of a worker, and as many invalid membership changes."""
    endpoint = Home(home).job(job).endpoint()
    client = await nats.connect(endpoint.url, user=endpoint.user, password=endpoint.password)
    for index in range(count):
        for subject in (f"reknit.{job}.heartbeat.{worker}", f"live.reknit.{job}.world.changed"):
            await client.publish(subject, b"\xc1junk" * 20)
        if index % 1000 == 0:
            await client.flush(int(TIMEOUT))
    await client.drain()


async def expire_finished_jobs(home: Path) -> None:
    """Delete events from the broker of `reknit up`, as if their retention period had passed."""
    bus = await Bus.connect(Home(home).up.endpoint(), source="test", timeout=TIMEOUT)
    try:
        await expire_jobs(bus, time.time() + lifecycle.RETENTION_SECONDS)
        remaining = await bus.backlog(areas=("job", "world"))
        assert {type(received.event) for received in remaining} == {JobExpired}
    finally:
        await bus.close()


async def request_replacement(home: Path, job: str) -> None:
    """Request a run in place of the open one, like a launcher whose request was delayed."""
    bus = await Bus.connect(Home(home).up.endpoint(), source="test", timeout=TIMEOUT)
    try:
        stored = await bus.backlog(job=job, areas=("job",))
        latest = [one for one in stored if isinstance(one.event, JobSubmitted)][-1]
        spec = msgspec.structs.replace(latest.event, run="requested", term=latest.event.term + 1)
        await bus.publish(job, RunRequested(spec=spec, after=latest.seq))
    finally:
        await bus.close()


def _configuration_of(agent: int) -> bytes:
    variable = psutil.Process(agent).environ().get(child_process_env.AGENT)
    return Path(variable.replace("@/proc/self", f"/proc/{agent}")).read_bytes() if variable else b""


def is_configured(agent: int) -> bool:
    """Return whether the launcher has entered a run, and has released the agent with this PID."""
    try:
        return bool(_configuration_of(agent))
    except (OSError, psutil.Error):
        return False  # The process has exited, or is a descendant of the agent.


def is_told_to_resume(agent: int) -> bool:
    """Return whether the agent with this PID may restore a checkpoint of an earlier run."""
    context = msgspec.json.decode(_configuration_of(agent), type=child_process_env.AgentContext)
    return context.resume or context.resume_run != ""


class LiveStatus:
    """Follows a job's status without the delay of a `reknit status` command for each poll.

    Attributes:
        alerts: All `monitor.alert` events so far.
    """

    def __init__(self, home: Path, job: str) -> None:
        self.job = job
        self.alerts: list[Alert] = []
        self._status = Status(job)
        self._bus = BusThread(Home(home).job(job).endpoint(), "test")
        self._bus.start()
        self._bus.follow(self._receive, job=job)

    def close(self) -> None:
        self._bus.close(0.0)

    def _receive(self, received: Received) -> None:
        self._status.apply(received.event, time.monotonic(), received.time, received.seq)
        if isinstance(received.event, Alert):
            self.alerts.append(received.event)

    def pids(self) -> dict[str, int]:
        return {worker.worker: worker.pid for worker in self._status.members}

    def active(self) -> set[str]:
        """Return the names of the alerts that have not cleared."""
        return {alert.alert for alert in sort_by_severity(self._status.alerts)}

    def committed_steps(self) -> int:
        return self._status.ring.committed

    def saved_step(self) -> int:
        return self._status.saving.step or 0

    def membership(self) -> object:
        """Return an opaque object, which each membership change replaces."""
        return self._status.world


def endpoint_file_of_up(home: Path) -> Path:
    """Return the file that `reknit up` prints as the value for `--nats`."""
    return Home(home).up.endpoint_file
