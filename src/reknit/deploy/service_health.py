"""Waits for services to start, and detects those that no longer reply to pings."""

from __future__ import annotations

import asyncio
import dataclasses
import signal
import time
from collections import Counter
from collections.abc import Callable, Mapping

from reknit._utils.errors import ControlPlaneUnreachable
from reknit.bus.bus import Bus
from reknit.bus.service_runner.service import PING
from reknit.job.status.text import describe_missing_service

from .notify import Notify
from .pings import ping_all
from .process_supervisor import ProcessSupervisor

SERVICES = ("membership", "shards", "checkpoint", "monitor")

# Consecutive pings without a reply after which a local service is restarted. A duration would also
# count the time for which the launcher itself was suspended.
MAX_MISSED_PINGS = 10
# Seconds between pings while a service is not replying.
PING_INTERVAL = 1.0
# Seconds between pings while all services have replied to the last one.
HEALTHY_PING_INTERVAL = 3.0
# Seconds that a service has to reply to a ping.
_PING_TIMEOUT = 0.8
# The timeout of `check_services`. It is longer, so that a busy service is not reported as missing.
_HEALTH_TIMEOUT = 3.0
# Consecutive failed checks after which a service is missing. They take about 20 seconds, in which a
# service can start, restart or reconnect.
MAX_FAILED_CHECKS = 4
# Seconds of waiting for an external membership service after which a warning is printed.
_NOTICE_DELAY = 5.0

_START_SERVICES_HINT = (
    f"use the broker of `reknit up`, or run `reknit service NAME` for each of {', '.join(SERVICES)}"
)


@dataclasses.dataclass(slots=True)
class _ServiceHealth:
    """The ping history of a service, which counts as starting until its first reply."""

    has_replied: bool = False
    missed_pings: int = 0

    @property
    def is_healthy(self) -> bool:
        return self.has_replied and self.missed_pings == 0

    @property
    def is_hung(self) -> bool:
        return self.has_replied and self.missed_pings >= MAX_MISSED_PINGS


async def ping_services(bus: Bus, timeout: float = _PING_TIMEOUT) -> set[str]:
    """Ping all services once, and return the names of those that reply."""
    return await ping_all(bus, {name: (name, PING) for name in SERVICES}, timeout)


async def check_services(bus: Bus) -> dict[str, bool]:
    """Return whether each service replies. The result is empty if the broker does not reply."""
    responding = await ping_services(bus, _HEALTH_TIMEOUT)
    if responding or await bus.is_broker_responding(_PING_TIMEOUT):
        return {name: name in responding for name in SERVICES}
    return {}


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
            if on_change is not None and self.health != previous:
                on_change(self.health)
            await asyncio.sleep(HEALTHY_PING_INTERVAL)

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


def warn_if_unmonitored(health: Mapping[str, bool], notify: Notify) -> None:
    """Warn of the missing services if the monitor, which would raise alerts, is one of them."""
    missing = [name for name, is_up in health.items() if not is_up]
    if "monitor" in missing:
        for name in missing:
            problem, hint = describe_missing_service(name)
            notify(f"{problem}; {hint}", warning=True)


async def wait_for_services(bus: Bus, timeout: float) -> list[str]:
    """Wait up to `timeout` seconds for all services to reply.

    Return the names of those that did not.
    """
    deadline = time.monotonic() + timeout
    missing = list(SERVICES)
    while missing and time.monotonic() < deadline:
        responding = await ping_services(bus)
        missing = [name for name in SERVICES if name not in responding]
    return missing


async def wait_for_membership_service(
    bus: Bus, url: str, timeout: float | None, notify: Notify
) -> None:
    """Wait for the membership service on the broker at `url`, and warn once if it is late."""
    problem = f"no membership service is responding on the broker {url}"
    started = time.monotonic()
    has_warned = False
    while not await ping_all(bus, {"membership": ("membership", PING)}, HEALTHY_PING_INTERVAL):
        if not bus.connected:
            return  # The next request waits for the broker, and reports it as the cause.
        waited = time.monotonic() - started
        if timeout is not None and waited >= timeout:
            raise ControlPlaneUnreachable(problem, hint=_START_SERVICES_HINT)
        if waited >= _NOTICE_DELAY and not has_warned:
            notify(f"waiting, because {problem}; {_START_SERVICES_HINT}", warning=True)
            has_warned = True
        await asyncio.sleep(PING_INTERVAL)


class ServiceMonitor:
    """Kills a hung local service, so that its supervisor restarts it."""

    def __init__(self, supervisor: ProcessSupervisor, notify: Notify) -> None:
        self._supervisor = supervisor
        self._notify = notify
        self._services = {name: _ServiceHealth() for name in SERVICES}
        self._pinged_at = time.monotonic()

    async def poll(self, bus: Bus) -> None:
        """Ping the services if that is due, and kill the unresponsive ones."""
        are_healthy = all(service.is_healthy for service in self._services.values())
        interval = HEALTHY_PING_INTERVAL if are_healthy else PING_INTERVAL
        if time.monotonic() - self._pinged_at < interval or not bus.connected:
            return

        self._pinged_at = time.monotonic()
        responding = await ping_services(bus)
        for name, state in self._services.items():
            if name in responding:
                state.has_replied = True
            # A ping that is missed while the broker is unreachable is not the service's fault.
            if name in responding or not bus.connected:
                state.missed_pings = 0
            else:
                state.missed_pings += 1
            if state.is_hung and self._supervisor.pid(name):
                self._notify(f"the {name} service is not responding; restarting it", warning=True)
                state.has_replied = False
                self._supervisor.signal(name, signal.SIGKILL)
