"""Checks which services and launchers reply through the broker, and which version they have."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence

from reknit._utils.background_tasks import until_next_period
from reknit._utils.errors import ControlPlaneUnreachable
from reknit._utils.version import VERSION, mismatch_error
from reknit.bus.bus import Bus
from reknit.bus.service import PING
from reknit.job.run.lifecycle import RunState, apply_event
from reknit.job.status.text import describe_missing_service

SERVICES = ("membership", "shards", "checkpoint", "monitor")
# When it exits, the monitor service writes a line to this file for each recipient that lost alerts.
UNDELIVERED_FILE = "monitor.undelivered"
ACTIVE_RUN = "_run"  # The request to which a job's launchers reply with the ID of the active run.
SCRIPT_REQUEST = b"script"  # A ping to which a launcher replies with the digest of its script.
LEAVING_REQUEST = b"leaving"  # A ping to which a launcher replies with itself if it is leaving.

PING_TIMEOUT = 0.8
# The interval and the timeout of a check, which is long so that a busy service is not reported.
CHECK_SECONDS = 3.0
# Consecutive failed checks after which a service is missing. They take about 20 seconds, in which a
# service can start, restart or reconnect.
MAX_FAILED_CHECKS = 4


def run_service(job: str) -> str:
    """Return the NATS service name under which a job's launchers reply."""
    return f"run-{job}"


async def ping(bus: Bus, service: str, timeout: float, request: str = PING) -> bool:
    """Return whether a service replies in time."""
    try:
        await bus.request(service, request, timeout=timeout)
    except ControlPlaneUnreachable:
        return False
    return True


async def responding_nodes(
    bus: Bus, job: str, nodes: Sequence[str], *, timeout: float = 0.4
) -> set[str]:
    """Return the subset of `nodes` whose launchers reply in time."""
    replies = await asyncio.gather(*(ping(bus, run_service(job), timeout, node) for node in nodes))
    return set(itertools.compress(nodes, replies))


async def launcher_replies(
    bus: Bus, job: str, nodes: Iterable[str], request: bytes, timeout: float
) -> list[bytes]:
    """Return the reply of each node's launcher, which is empty if it does not arrive in time."""

    async def reply_of(node: str) -> bytes:
        try:
            return await bus.request(run_service(job), node, request, timeout)
        except ControlPlaneUnreachable:
            return b""  # The node may have exited in the meantime.

    return await asyncio.gather(*map(reply_of, nodes))


async def count_leaving_nodes(bus: Bus, job: str, nodes: Iterable[str]) -> int:
    """Return how many of `nodes` are about to exit, for example after a preemption notice."""
    replies = await launcher_replies(bus, job, nodes, LEAVING_REQUEST, PING_TIMEOUT)
    return replies.count(LEAVING_REQUEST)


async def ping_services(bus: Bus, timeout: float = PING_TIMEOUT) -> dict[str, bool]:
    """Return whether each service replies in time."""
    replies = await asyncio.gather(*(ping(bus, name, timeout) for name in SERVICES))
    return dict(zip(SERVICES, replies, strict=True))


async def check_services(bus: Bus) -> dict[str, bool]:
    """Return whether each service replies. The result is empty if the broker does not reply."""
    replies = await ping_services(bus, CHECK_SECONDS)
    if any(replies.values()) or await bus.is_broker_responding(PING_TIMEOUT):
        return replies
    return {}


async def check_service_versions(bus: Bus) -> None:
    """Raise `UsageError` if a service that replies has another version than this node."""
    for name in SERVICES:
        with contextlib.suppress(ControlPlaneUnreachable):  # A node can join during an outage.
            reply = await bus.request_once(name, PING, timeout=PING_TIMEOUT)
            if reply and (version := json.loads(reply).get("version", "")) != VERSION:
                raise mismatch_error(f"the {name} service", version, "this node", VERSION)


async def check_job_versions(bus: Bus) -> None:
    """Raise `UsageError` if services must not start, because a job of another version is running.

    An interrupted run is also open in the log, but none of its launchers replies.
    """
    runs: dict[str, RunState] = defaultdict(RunState)
    for received in await bus.backlog(areas=("job.submitted", "job.finished")):
        runs[received.job] = apply_event(runs[received.job], received.event, received.seq)
    others = {
        job: run.spec.version
        for job, run in runs.items()
        if run.spec and run.open and run.spec.version != VERSION
    }
    pings = (ping(bus, run_service(job), CHECK_SECONDS, ACTIVE_RUN) for job in others)
    for job in itertools.compress(others, await asyncio.gather(*pings)):
        raise mismatch_error(f"the running job {job!r}", others[job], "this command", VERSION)


def missing_service_warnings(health: Mapping[str, bool]) -> list[str]:
    """Return the problem and a hint for each service that is not up."""
    return ["; ".join(describe_missing_service(name)) for name in health if not health[name]]


class ServiceWatcher:
    """Checks the services repeatedly, and tolerates their short absences.

    Attributes:
        health: Whether each service is up. It omits a service whose health is not known yet, and
            all services while the broker is unreachable.
    """

    def __init__(self) -> None:
        self.health: Mapping[str, bool] = {}
        self._failed_checks: Counter[str] = Counter()

    async def run(
        self, bus: Bus, on_change: Callable[[Mapping[str, bool]], None] | None = None
    ) -> None:
        """Keep `health` up to date until the task is canceled."""
        while True:
            previous = self.health
            self.record(await check_services(bus))
            if on_change and self.health != previous:
                on_change(self.health)
            # The launcher pings at the same times, so each service wakes up once for both.
            await asyncio.sleep(until_next_period(time.monotonic(), CHECK_SECONDS))

    def record(self, replies: Mapping[str, bool]) -> None:
        """Update `health` with one result of `check_services`."""
        self._failed_checks = Counter(
            {name: self._failed_checks[name] + 1 for name in replies if not replies[name]}
        )
        health = {}
        for name, has_replied in replies.items():
            if self._failed_checks[name] >= MAX_FAILED_CHECKS:
                health[name] = False
            elif has_replied or name in self.health:
                health[name] = True
        self.health = health
