"""Sends the last lines of each worker's output to the monitor, for the job's stored history."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import defaultdict, deque

from reknit._utils import msgpack_codec
from reknit._utils.errors import ReknitError
from reknit.bus.bus import Bus
from reknit.events.subjects import HISTORY_OUTPUT, history_service
from reknit.job.status.history_limits import limit_output, routine_interval

_MAX_LINES = 100
_MAX_LINE_BYTES = 500
_TIMEOUT = 2.0  # This includes the wait for a monitor that is still starting.


class LastLines:
    """The lines of all processes of each worker. They are in memory, because a disk can be full."""

    def __init__(self) -> None:
        self._lines: dict[str, deque[bytes]] = defaultdict(lambda: deque(maxlen=_MAX_LINES))

    def add(self, worker: str, line: bytes) -> None:
        """Append a line of stdout or stderr."""
        self._lines[worker].append(line[:_MAX_LINE_BYTES])

    async def send(self, bus: Bus, job: str) -> None:
        """Send all lines, even if none is new, because the monitor may be a new one."""
        texts = {
            worker: b"\n".join([*lines, b""]).decode(errors="replace")
            for worker, lines in self._lines.items()
        }
        if texts and bus.connected:
            request = msgpack_codec.encode(limit_output(texts))
            with contextlib.suppress(ReknitError):
                await bus.request(history_service(job), HISTORY_OUTPUT, request, _TIMEOUT)

    async def send_periodically(self, bus: Bus, job: str) -> None:
        """Call `send` until the task is canceled."""
        started = time.monotonic()
        while True:
            await asyncio.sleep(routine_interval(time.monotonic() - started))
            await self.send(bus, job)
