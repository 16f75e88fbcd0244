"""Helpers for tests that use a real broker and real bus connections."""

from __future__ import annotations

import asyncio
import contextlib
import re
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

from harness.waiting import TIMEOUT
from reknit._utils.errors import ControlPlaneUnreachable
from reknit.bus.bus import Bus, Received
from reknit.config.child_process_env import Endpoint
from reknit.deploy.embedded_broker import Broker, binary
from reknit.events import JobScaled


async def until(
    condition: Callable[[], object], what: str = "it", timeout: float = TIMEOUT
) -> None:
    """Wait until `condition()` is truthy, and fail after `timeout` seconds."""
    deadline = time.monotonic() + timeout
    while not condition():
        assert time.monotonic() < deadline, f"timed out after {timeout:g} s waiting for: {what}"
        await asyncio.sleep(0.005)


async def assert_times_out(call: Callable[[float], Awaitable[object]], cause: str) -> None:
    """Assert that `call(timeout)` fails with a message that matches the pattern `cause`.

    A short timeout can expire before the client knows the cause, so each attempt doubles it.
    """
    timeout = 0.25
    while True:
        try:
            await call(timeout)
        except ControlPlaneUnreachable as error:
            if re.search(cause, str(error)):
                return
            if timeout > TIMEOUT / 4:
                raise
        else:
            raise AssertionError("the call succeeded")
        timeout *= 2


def numbered(n: int) -> JobScaled:
    """Return an arbitrary event that carries the number `n`."""
    return JobScaled(workers=n)


def numbers(received: list[Received]) -> list[int]:
    """Return the numbers of the received events that were created by `numbered`."""
    return [r.event.workers for r in received if isinstance(r.event, JobScaled)]


@contextlib.asynccontextmanager
async def joined(
    endpoint: Endpoint, source: str = "test", timeout: float = TIMEOUT
) -> AsyncIterator[Bus]:
    """Yield a connected bus, and close it on exit."""
    bus = await Bus.connect(endpoint, source=source, timeout=timeout)
    try:
        yield bus
    finally:
        await bus.close()


class PlainServer(Broker):
    """A nats-server whose JSON configuration the test modifies through the `make` callback."""

    def __init__(self, store: Path, make: Callable[[dict[str, object]], None]) -> None:
        super().__init__(store)
        self._make = make

    def _config(self, port: int, credentials: object) -> str:
        import json

        config = json.loads(super()._config(port, credentials))  # type: ignore[arg-type]
        self._make(config)
        return json.dumps(config)


@contextlib.contextmanager
def limited_broker(store: Path, account: dict | None = None, **server: object):
    """Yield the endpoint of a broker with other settings for the server or the account."""

    def make(config) -> None:
        config.update(server)
        config["accounts"]["REKNIT"].update(account or {})

    broker = PlainServer(store, make)
    try:
        yield broker.start()
    finally:
        broker.stop()


__all__ = [
    "Broker",
    "PlainServer",
    "assert_times_out",
    "binary",
    "joined",
    "limited_broker",
    "numbered",
    "numbers",
    "until",
]
