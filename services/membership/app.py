"""The membership service's process, which runs `decide` and performs its TCP probes."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import functools
import os
import secrets
import socket
from collections.abc import AsyncIterator

from reknit._utils import log
from reknit._utils.background_tasks import Tasks
from reknit._utils.errors import ReknitError, UsageError
from reknit.bus.bus import Bus
from reknit.bus.service import Service, run_process, run_service
from reknit.config.child_process_env import BROKER_HOST, PREVIOUS_BROKER_HOST
from reknit.config.hosts import split

from .decide import AREAS, QUIET_TICK, decide, is_quiet
from .job_expiry import expire_periodically
from .publications import PROBE_DELAYS, PROBE_TIMEOUT, TcpProbe
from .state import MembershipState

NAME = "membership"
_REFUSED = os.strerror(errno.ECONNREFUSED)
_UNREACHABLE = (errno.EHOSTUNREACH, errno.ENETUNREACH, errno.EHOSTDOWN)
_log = log.get(NAME)


def main() -> None:
    """Run the service until SIGTERM."""
    proposer = f"{NAME}-{socket.gethostname()}-{os.getpid()}-{secrets.token_hex(3)}"
    tasks = Tasks()

    async def start_probe(bus: Bus, job: str, probe: TcpProbe) -> None:
        tasks.start(_probe(bus, job, probe, proposer))  # Many workers are probed concurrently.

    @contextlib.asynccontextmanager
    async def run_background_tasks(bus: Bus, _runner: object) -> AsyncIterator[None]:
        async with tasks:
            tasks.start(expire_periodically(bus))
            yield

    service = Service(
        name=NAME,
        about="detects worker failures and publishes membership changes",
        initial=functools.partial(
            MembershipState,
            proposer=proposer,
            host=os.environ.get(BROKER_HOST, ""),
            previous_host=os.environ.get(PREVIOUS_BROKER_HOST, ""),
        ),
        decide=decide,
        areas=AREAS,
        is_quiet=is_quiet,
        quiet_tick=QUIET_TICK,
        heartbeats=True,
        disconnects=True,
        act=start_probe,
        resources=run_background_tasks,
    )
    run_process(NAME, run_service(service))


async def _probe(bus: Bus, job: str, probe: TcpProbe, observer: str) -> None:
    error = await _first_connection_error(probe.address)
    refused = error == _REFUSED
    if not error or not (refused or probe.reports_timeout):
        return
    report = probe.failed(job, observer, error, refused=refused, unique=secrets.token_hex(6))
    try:
        await bus.publish(job, report.event, id=report.id)
    except ReknitError as problem:
        message = "failed to publish the result of a TCP probe"
        _log.warning(message, job=job, worker=probe.worker, reason=str(problem))


async def _first_connection_error(address: str) -> str | None:
    for pause in PROBE_DELAYS:
        await asyncio.sleep(pause)
        try:
            async with asyncio.timeout(PROBE_TIMEOUT):
                _, writer = await asyncio.open_connection(*split(address))
        except UsageError:
            break  # The address is invalid.
        except ConnectionRefusedError:
            return _REFUSED
        except TimeoutError:
            return f"timed out after {PROBE_TIMEOUT:g} s"
        except OSError as error:
            # A local error, such as too many open files, is no evidence about the worker.
            if error.errno in _UNREACHABLE:
                return os.strerror(error.errno)
        else:
            writer.close()
            with contextlib.suppress(OSError):
                await writer.wait_closed()
    return None
