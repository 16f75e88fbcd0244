"""The membership service's process, which runs the decision logic and performs its TCP probes."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import functools
import os
import secrets
import socket
from collections.abc import AsyncIterator
from typing import Any, NamedTuple

from reknit._utils import log
from reknit._utils.background_tasks import Tasks
from reknit._utils.errors import ReknitError, UsageError
from reknit.bus.bus import Bus
from reknit.bus.service import Service, run_process, run_service
from reknit.config.hosts import split

from .decide import QUIET_TICK, decide, is_quiet
from .job_expiry import expire_periodically
from .probes import PROBE_DELAYS, PROBE_TIMEOUT, TcpProbe
from .state import MembershipState

NAME = "membership"
_UNREACHABLE = frozenset({errno.EHOSTUNREACH, errno.ENETUNREACH, errno.EHOSTDOWN, errno.ETIMEDOUT})

_log = log.get(NAME)


def main() -> None:
    """Run the service until SIGTERM."""
    proposer = f"{NAME}-{socket.gethostname()}-{os.getpid()}-{secrets.token_hex(3)}"
    prober = TcpProber(proposer)

    @contextlib.asynccontextmanager
    async def run_background_tasks(bus: Bus, _runner: object) -> AsyncIterator[None]:
        async with prober.probes, Tasks() as tasks:
            tasks.start(expire_periodically(bus))
            yield

    service = Service(
        name=NAME,
        about="detects worker failures and publishes membership changes",
        initial=functools.partial(MembershipState, proposer=proposer),
        decide=decide,
        is_quiet=is_quiet,
        quiet_tick=QUIET_TICK,
        heartbeats=True,
        disconnects=True,
        act=prober.act,
        span="verdict",
        resources=run_background_tasks,
    )
    run_process(NAME, run_service(service))


class _ProbeFailure(NamedTuple):
    error: str
    refused: bool  # True if the port is closed, and False if the host is unreachable.


class TcpProber:
    """Probes suspected workers over TCP, and publishes `worker.unreachable` for each failure."""

    def __init__(self, observer: str) -> None:
        self._observer = observer
        self.probes = Tasks()  # The probes in progress.

    async def act(self, bus: Bus, job: str, action: Any) -> None:
        """Start a probe in the background, so that many workers can be probed concurrently."""
        self.probes.start(self._check(bus, job, action))

    async def _check(self, bus: Bus, job: str, probe: TcpProbe) -> None:
        failure = await _probe(probe.address)
        if failure is None:
            return
        if not failure.refused and not probe.reports_timeout:
            return

        report = probe.failed(
            job, self._observer, failure.error, refused=failure.refused, unique=secrets.token_hex(6)
        )
        try:
            await bus.publish(job, report.event, id=report.id)
        except ReknitError as problem:
            _log.warning(
                "failed to publish the result of a TCP probe",
                job=job,
                worker=probe.worker,
                reason=str(problem),
            )


async def _probe(address: str) -> _ProbeFailure | None:
    """Connect to an address repeatedly, and return the first failure. Ignore an invalid address."""
    try:
        host, port = split(address)
    except UsageError:
        return None
    # One success proves nothing, because a dying process may keep its port open briefly.
    for pause in PROBE_DELAYS:
        await asyncio.sleep(pause)
        if (failed := await _connect(host, port)) is not None:
            return failed
    return None


async def _connect(host: str, port: int) -> _ProbeFailure | None:
    try:
        async with asyncio.timeout(PROBE_TIMEOUT):
            _, writer = await asyncio.open_connection(host, port)
    except ConnectionRefusedError:
        return _ProbeFailure(os.strerror(errno.ECONNREFUSED), refused=True)
    except TimeoutError:
        return _ProbeFailure(f"timed out after {PROBE_TIMEOUT:g} s", refused=False)
    except OSError as error:
        if error.errno in _UNREACHABLE:
            return _ProbeFailure(os.strerror(error.errno), refused=False)
        return None  # A local error, such as too many open files, is no evidence about the worker.
    writer.close()
    with contextlib.suppress(OSError):
        await writer.wait_closed()
    return None
