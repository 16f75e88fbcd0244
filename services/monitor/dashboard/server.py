"""The monitor's HTTP server, which serves the dashboard, `/metrics`, `/livez` and `/readyz`."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path

import uvicorn
from starlette.applications import Starlette
from starlette.middleware import Middleware
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response
from starlette.routing import Route

from reknit._utils import log
from reknit._utils.errors import UsageError
from reknit.config.address import join
from reknit.config.address_family import family_of, loopback
from reknit.config.home import write_private
from reknit.config.resolve import MONITOR_PORT_FILE
from reknit.config.settings import MonitorSettings
from reknit.config.value_types import Port, convert
from reknit.services.monitor.exporter import MetricsCollector

from .access import AccessPolicy
from .auth import enforce
from .routes import Jobs, routes


def application(
    jobs: Jobs, collector: MetricsCollector, ready: Callable[[], bool], policy: AccessPolicy
) -> Starlette:
    """Create the ASGI application for the dashboard, the metrics and the health probes."""

    async def metrics(request: Request) -> Response:
        text, kind = collector.render(request.headers.get("accept", ""))
        return Response(text, headers={"Content-Type": kind})

    async def livez(_request: Request) -> Response:
        return PlainTextResponse("alive\n")

    async def readyz(_request: Request) -> Response:
        if ready():
            return PlainTextResponse("ready\n")
        return PlainTextResponse("not ready\n", status_code=503)

    return Starlette(
        routes=[
            *routes(jobs),
            Route("/metrics", metrics),
            Route("/livez", livez),
            Route("/readyz", readyz),
        ],
        middleware=[Middleware(enforce, policy)],
    )


BIND_RETRY_SECONDS = 5.0
_log = log.get("monitor")


class _Server(uvicorn.Server):
    """A uvicorn server that neither installs signal handlers nor polls for a stop request."""

    def __init__(self, config: uvicorn.Config) -> None:
        super().__init__(config)
        self.stop_requested = asyncio.Event()

    async def main_loop(self) -> None:
        """Wait for the stop request. The inherited loop wakes up ten times per second."""
        await self.stop_requested.wait()

    @contextlib.contextmanager
    def capture_signals(self) -> Iterator[None]:
        """Leave signal handling to the surrounding process."""
        yield


@contextlib.asynccontextmanager
async def serving(
    app: Starlette, settings: MonitorSettings, on_listening: Callable[[str, int], None]
) -> AsyncIterator[None]:
    """Serve `app` in the background while the context is active.

    If the port cannot be bound, the error is logged and the bind is retried, so the monitor keeps
    running. `on_listening` is called with the URL (`http://host:port`) and the port once the socket
    is bound.
    """
    config = uvicorn.Config(
        app, log_config=None, access_log=False, lifespan="off", timeout_graceful_shutdown=1
    )
    server = _Server(config)
    task = asyncio.create_task(_serve(server, settings, on_listening))
    task.add_done_callback(_log_crash)
    try:
        yield
    finally:
        if server.started:
            server.stop_requested.set()
            await asyncio.wait({task}, timeout=3.0)
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


def _log_crash(task: asyncio.Task[None]) -> None:
    if not task.cancelled() and (error := task.exception()) is not None:
        _log.error("the dashboard has stopped unexpectedly", exc_info=error)


async def _serve(
    server: _Server, settings: MonitorSettings, on_listening: Callable[[str, int], None]
) -> None:
    """Retry until the port is bound, report the port, and serve until a stop is requested."""
    last_error = ""
    port_file = os.environ.get(MONITOR_PORT_FILE, "")
    host = settings.monitor_host or loopback()
    while True:
        try:
            listener = _listen_on_previous_port(host, settings, port_file)
            if listener is None:
                listener = listen(host, settings.monitor_port)
            break
        except UsageError as error:
            if str(error) != last_error:
                last_error = str(error)
                _log.error(
                    "failed to start the dashboard; will retry", reason=last_error, hint=error.hint
                )
                _write_port_file(port_file, f"{last_error}; {error.hint}")
            await asyncio.sleep(BIND_RETRY_SECONDS)
    port = listener.getsockname()[1]
    address = f"http://{join(host, port)}"
    on_listening(address, port)
    _write_port_file(port_file, str(port))
    await server.serve(sockets=[listener])


def _listen_on_previous_port(
    host: str, settings: MonitorSettings, port_file: str
) -> socket.socket | None:
    """Reuse the previous monitor's port by default, so that open dashboards can reconnect."""
    file = Path(port_file)
    if settings.monitor_port or not file.is_file():
        return None
    try:
        return listen(host, convert(file.read_text(), Port))
    except (OSError, ValueError, UsageError):
        return None


def listen(host: str, port: int) -> socket.socket:
    """Return a listening socket, on a free port if `port` is 0.

    Raise `UsageError` if it cannot be bound.
    """
    try:
        listener = socket.socket(family_of(host))
    except OSError as error:
        raise UsageError(
            f"cannot listen on {host!r}: {error.strerror}",
            hint="set REKNIT_MONITOR_HOST to an address of this machine",
        ) from error
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    try:
        listener.bind((host, port))
        listener.listen(128)
    except OSError as error:
        listener.close()
        raise UsageError(
            f"cannot listen on {join(host, port)}: {error.strerror}",
            hint="set REKNIT_MONITOR_PORT to another port, or to 0 to select a free port",
        ) from error
    listener.setblocking(False)
    return listener


def _write_port_file(name: str, text: str) -> None:
    """Atomically write the port or an error message to the file `name`, unless that is empty."""
    if not name:
        return
    try:
        write_private(Path(name), f"{text}\n".encode())
    except UsageError as error:
        _log.warning("failed to write the dashboard's port file", reason=str(error))
