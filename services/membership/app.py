"""The service's process: the runner over the reducer, and the one thing it does itself: dialling.

The only asyncio of this folder.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import functools
import os
import secrets
import socket
from typing import Any

from reknit.bus.bus import Bus
from reknit.config.address import split
from reknit.runtime import log
from reknit.runtime.background_tasks import Tasks
from reknit.runtime.errors import ReknitError, UsageError
from reknit.service_runner.service import Service, run_process, run_service

from .decide import DIAL_TIMEOUT, DIALS, Dial, decide
from .state import View

NAME = "membership"
_UNREACHABLE = frozenset({errno.EHOSTUNREACH, errno.ENETUNREACH, errno.EHOSTDOWN, errno.ETIMEDOUT})

_log = log.get(NAME)


def main() -> None:
    """Run the service until SIGTERM."""
    proposer = f"{NAME}-{socket.gethostname()}-{os.getpid()}-{secrets.token_hex(3)}"
    dialler = Dialler(proposer)
    service = Service(
        name=NAME,
        about="decides which workers take part in a job, and tells them",
        initial=functools.partial(View, proposer=proposer),
        decide=decide,
        pulses=True,
        disconnects=True,
        act=dialler.act,
        span="verdict",
        beside=lambda _bus, _runner: dialler.dials,
    )
    run_process(NAME, run_service(service))


class Dialler:
    """Dials workers that may be gone, side by side, and publishes what it learns."""

    def __init__(self, observer: str) -> None:
        self._observer = observer
        self.dials = Tasks()  # those under way

    async def act(self, bus: Bus, job: str, action: Any) -> None:
        """Begin a dial; returns at once, so that many workers are dialled at the same time."""
        self.dials.start(self._check(bus, job, action))

    async def _check(self, bus: Bus, job: str, dial: Dial) -> None:
        found = await check(dial.address)
        if found is None:
            return
        refused, error = found
        out = dial.failed(job, self._observer, error, refused=refused, unique=secrets.token_hex(6))
        try:
            await bus.publish(job, out.event, id=out.id)
        except ReknitError as problem:
            _log.warning("dial result not published", job=job, worker=dial.worker, reason=str(problem))


async def check(address: str) -> tuple[bool, str] | None:
    """Dial an address a few times; None if somebody answers, or nothing is known as the address makes no sense.

    Else (True, error) if nobody listens there any more, (False, error) if host or path do not answer.
    """
    try:
        host, port = split(address)
    except UsageError:
        return None
    for pause in DIALS:
        await asyncio.sleep(pause)
        if (failed := await _dial(host, port)) is not None:
            return failed
    return None


async def _dial(host: str, port: int) -> tuple[bool, str] | None:
    try:
        async with asyncio.timeout(DIAL_TIMEOUT):
            _, writer = await asyncio.open_connection(host, port)
    except ConnectionRefusedError as error:
        return True, os.strerror(error.errno or errno.ECONNREFUSED)
    except TimeoutError:
        return False, f"no answer within {DIAL_TIMEOUT:g} s"
    except OSError as error:
        if error.errno in _UNREACHABLE:
            return False, os.strerror(error.errno)
        return None  # our own trouble, such as too many open files, says nothing about the worker
    writer.close()
    with contextlib.suppress(OSError):
        await writer.wait_closed()
    return None
