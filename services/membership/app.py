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
from typing import Any

from reknit._utils import log
from reknit._utils.background_tasks import Tasks
from reknit._utils.errors import ReknitError, UsageError
from reknit.bus.bus import Bus
from reknit.bus.service_runner.service import Service, run_process, run_service
from reknit.config.address import split

from .decide import PROBE_DELAYS, PROBE_TIMEOUT, QUIET_TICK, TcpProbe, decide, is_quiet
from .job_expiry import expire_periodically
from .state import MembershipState

NAME = "membership"
_UNREACHABLE = frozenset({errno.EHOSTUNREACH, errno.ENETUNREACH, errno.EHOSTDOWN, errno.ETIMEDOUT})

_log = log.get(NAME)


def main() -> None:
    """Run the service until SIGTERM."""
    proposer = f"{NAME}-{socket.gethostname()}-{os.getpid()}-{secrets.token_hex(3)}"
    prober = TcpProber(proposer)

    @contextlib.asynccontextmanager
    async def beside(bus: Bus, _runner: object) -> AsyncIterator[None]:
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
        beside=beside,
    )
    run_process(NAME, run_service(service))


class TcpProber:
    """Probes possibly failed workers over TCP, and publishes `worker.unreachable` for each failed probe."""

    def __init__(self, observer: str) -> None:
        self._observer = observer
        self.probes = Tasks()  # The probes in progress.

    async def act(self, bus: Bus, job: str, action: Any) -> None:
        """Start a probe in the background, so that many workers can be probed concurrently."""
        self.probes.start(self._check(bus, job, action))

    async def _check(self, bus: Bus, job: str, probe: TcpProbe) -> None:
        found = await check(probe.address)
        if found is None:
            return
        refused, error = found
        if not refused and not probe.reports_timeout:
            return
        out = probe.failed(job, self._observer, error, refused=refused, unique=secrets.token_hex(6))
        try:
            await bus.publish(job, out.event, id=out.id)
        except ReknitError as problem:
            _log.warning(
                "failed to publish the result of a TCP probe",
                job=job,
                worker=probe.worker,
                reason=str(problem),
            )


async def check(address: str) -> tuple[bool, str] | None:
    """Probe an address by connecting to it repeatedly.

    Returns:
        ``None`` if no attempt failed or the address is invalid. Otherwise ``(refused, error)``,
        where ``refused`` is True if the port is closed and False if the host is unreachable.
    """
    try:
        host, port = split(address)
    except UsageError:
        return None
    for pause in PROBE_DELAYS:
        await asyncio.sleep(pause)
        if (failed := await _connect(host, port)) is not None:
            return failed
    return None


async def _connect(host: str, port: int) -> tuple[bool, str] | None:
    try:
        async with asyncio.timeout(PROBE_TIMEOUT):
            _, writer = await asyncio.open_connection(host, port)
    except ConnectionRefusedError as error:
        return True, os.strerror(error.errno or errno.ECONNREFUSED)
    except TimeoutError:
        return False, f"timed out after {PROBE_TIMEOUT:g} s"
    except OSError as error:
        if error.errno in _UNREACHABLE:
            return False, os.strerror(error.errno)
        return None  # A local error, such as too many open files, is no evidence about the worker.
    writer.close()
    with contextlib.suppress(OSError):
        await writer.wait_closed()
    return None
