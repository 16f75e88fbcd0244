"""The monitor's HTTP server, which serves the dashboard, `/metrics`, `/livez` and `/readyz`."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path

import uvicorn
from starlette.applications import Starlette
from starlette.middleware import Middleware
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response
from starlette.routing import Route

from reknit.config.address import join
from reknit.config.address_family import family_of, loopback
from reknit.config.home import write_private
from reknit.config.settings import MonitorSettings
from reknit.config.value_types import Port, convert
from reknit.runtime import log
from reknit.runtime.errors import UsageError
from reknit.services.monitor.exporter import MetricsCollector

from .auth import only_with_token
from .routes import Jobs, routes


def application(jobs: Jobs, figures: MetricsCollector, ready: Callable[[], bool]) -> Starlette:
    """Make the application."""

    async def metrics(request: Request) -> Response:
        text, kind = figures.page(request.headers.get("accept", ""))
        return Response(text, headers={"Content-Type": kind})

    async def livez(_request: Request) -> Response:
        return PlainTextResponse("alive\n")

    async def readyz(_request: Request) -> Response:
        return PlainTextResponse("ready\n") if ready() else PlainTextResponse("not ready\n", status_code=503)

    return Starlette(
        routes=[
            *routes(jobs),
            Route("/metrics", metrics),
            Route("/livez", livez),
            Route("/readyz", readyz),
        ],
        middleware=[Middleware(only_with_token, jobs.token)] if jobs.secured else [],
    )


BIND_AGAIN = 5.0
_log = log.get("monitor")


class _Server(uvicorn.Server):
    """A server that leaves signals to the process it is part of."""

    @contextlib.contextmanager
    def capture_signals(self) -> Iterator[None]:
        """Capture none."""
        yield


@contextlib.asynccontextmanager
async def serving(
    app: Starlette, settings: MonitorSettings, listens: Callable[[str, int], None]
) -> AsyncIterator[None]:
    """Serve while inside; that it cannot be served never ends the process.

    `listens` is called with the address (http://host:port) and the port once there is one.
    """
    config = uvicorn.Config(app, log_config=None, access_log=False, lifespan="off", timeout_graceful_shutdown=1)
    server = _Server(config)
    task = asyncio.create_task(_serve(server, settings, listens))
    try:
        yield
    finally:
        if server.started:
            server.should_exit = True
            await asyncio.wait({task}, timeout=3.0)
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


async def _serve(server: _Server, settings: MonitorSettings, listens: Callable[[str, int], None]) -> None:
    said = ""
    host = settings.monitor_host or loopback()
    while True:
        try:
            listener = _where_it_was(host, settings) or listen(host, settings.monitor_port)
            break
        except UsageError as error:
            if str(error) != said:
                said = str(error)
                _log.error("no page", reason=said, hint=error.hint)
                _write_page(settings.monitor_port_file, f"{said}; {error.hint}")
            await asyncio.sleep(BIND_AGAIN)
    port = listener.getsockname()[1]
    address = f"http://{join(host, port)}"
    listens(address, port)
    _write_page(settings.monitor_port_file, str(port))
    _log.info("page", url=address)
    await server.serve(sockets=[listener])


def _where_it_was(host: str, settings: MonitorSettings) -> socket.socket | None:
    """Listen on the port that the process before this one had, if any will do: pages that are open find us again."""
    file = Path(settings.monitor_port_file)
    if settings.monitor_port or not file.is_file():
        return None
    try:
        return listen(host, convert(file.read_text(), Port))
    except (OSError, ValueError, UsageError):
        return None


def listen(host: str, port: int) -> socket.socket:
    """Return a listening socket; port 0: a free one. A UsageError names port and option."""
    try:
        listener = socket.socket(family_of(host))
    except OSError as error:
        raise UsageError(f"cannot listen on {host!r}: {error.strerror}", hint="set REKNIT_MONITOR_HOST") from error
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    try:
        listener.bind((host, port))
        listener.listen(128)
    except OSError as error:
        listener.close()
        raise UsageError(
            f"cannot listen on {join(host, port)}: {error.strerror}",
            hint="set REKNIT_MONITOR_PORT; 0 picks a free port",
        ) from error
    listener.setblocking(False)
    return listener


def _write_page(name: str, text: str) -> None:
    """Write the port, or why there is none, atomically to the file ``name``. An empty name writes nothing."""
    if not name:
        return
    try:
        write_private(Path(name), f"{text}\n".encode())
    except UsageError as error:
        _log.warning("port not written", reason=str(error))
