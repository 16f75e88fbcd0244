"""Listens for the requests to the dashboard, the metrics and the health probes."""

from __future__ import annotations

import asyncio
import contextlib
import importlib
import os
import secrets
import socket
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

from reknit._utils import log
from reknit._utils.background_tasks import Tasks, readable
from reknit._utils.errors import UsageError
from reknit.config.home import Home, write_private
from reknit.config.hosts import join
from reknit.config.resolve import MONITOR_PORT_FILE
from reknit.config.settings import MonitorSettings
from reknit.config.sockets import family_of, loopback
from reknit.config.text_files import read_text
from reknit.config.value_types import Port, convert, split_list
from reknit.security.dashboard_token import TOKEN_FILE
from reknit.services.monitor.metrics import Sources

from .access import AccessPolicy

BIND_RETRY_SECONDS = 5.0
_SHUTDOWN_TIMEOUT = 3.0
_log = log.get("monitor")


@contextlib.asynccontextmanager
async def serving(
    sources: Sources, settings: MonitorSettings, ping_fields: dict[str, Any], *, secured: bool
) -> AsyncIterator[None]:
    """Serve in the background, and add the address to `ping_fields`. Failures are only logged."""
    policy, token_file = load_policy(settings, secured=secured)
    host = settings.monitor_host or loopback()
    stop = asyncio.Event()
    has_clients = False

    async def serve() -> None:
        nonlocal has_clients
        try:
            with await _bind(host, settings.monitor_port) as listener:
                port = listener.getsockname()[1]
                url = f"http://{join(host, port)}"
                _log.info("serving the dashboard", url=url, token_file=str(token_file))
                ping_fields.update(http=url, port=port, hostname=socket.gethostname())
                if token_file:
                    ping_fields.update(token_file=str(token_file))
                _write_port_file(port)

                # Importing the web server earlier would take CPU time from the starting ranks.
                # A thread imports it, so that a disk that hangs does not stop the alerts.
                await readable(listener)
                await asyncio.to_thread(importlib.import_module, ".routes", __package__)
                from . import routes  # noqa: PLC0415

                has_clients = True
                application = routes.application(sources, policy, stop)
                await routes.Server(application, stop).serve([listener])
        except Exception as error:  # noqa: BLE001 - The alerts must work regardless.
            _log.error("the dashboard has stopped unexpectedly", exc_info=error)

    async with Tasks() as tasks:
        task = tasks.start(serve())
        yield
        stop.set()
        if has_clients:
            await asyncio.wait({task}, timeout=_SHUTDOWN_TIMEOUT)


async def _bind(host: str, port: int) -> socket.socket:
    """Retry until the port is free. The default is the previous port, so that pages reconnect."""
    if not port:
        with contextlib.suppress(KeyError, OSError, ValueError, UsageError):
            return listen(host, convert(Path(os.environ[MONITOR_PORT_FILE]).read_text(), Port))
    reason = ""
    while True:
        try:
            return listen(host, port)
        except UsageError as error:
            if str(error) != reason:
                reason = str(error)
                message = "failed to start the dashboard; will retry"
                _log.error(message, reason=reason, hint=error.hint)
                _write_port_file(f"{reason}; {error.hint}")
        await asyncio.sleep(BIND_RETRY_SECONDS)


def listen(host: str, port: int) -> socket.socket:
    """Return a listening socket, or raise `UsageError`."""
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
        listener.listen()
    except OSError as error:
        listener.close()
        raise UsageError(
            f"cannot listen on {join(host, port)}: {error.strerror}",
            hint="set REKNIT_MONITOR_PORT to another port, or to 0 to select a free port",
        ) from error
    return listener


def _write_port_file(port_or_error: int | str) -> None:
    if name := os.getenv(MONITOR_PORT_FILE):
        try:
            write_private(Path(name), f"{port_or_error}\n".encode())
        except UsageError as error:
            _log.warning("failed to write the dashboard's port file", reason=str(error))


def load_policy(settings: MonitorSettings, *, secured: bool) -> tuple[AccessPolicy, Path | None]:
    """Return the access policy and its token file. Without a token, the dashboard is locked."""
    allowed = split_list(f"{settings.monitor_host},{settings.monitor_allowed_hosts}")
    names = (socket.gethostname(), *allowed)
    try:
        file = Path(
            settings.monitor_token_file or Home.at(os.getenv("REKNIT_HOME", "")).root / TOKEN_FILE
        )
        return AccessPolicy(_load_or_create_token(file), names, secured), file.absolute()
    except UsageError as error:
        message = "dashboard is locked: failed to load the access token"
        _log.error(message, reason=str(error), hint=error.hint)
        return AccessPolicy(None, names, secured), None


def _load_or_create_token(file: Path) -> str:
    hint = "set REKNIT_MONITOR_TOKEN_FILE to a file that the monitor can read or create"
    try:
        if not file.exists():
            file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            write_private(file, f"{secrets.token_urlsafe(24)}\n".encode())
    except OSError as error:
        raise UsageError(f"cannot use the token file {file}: {error}", hint=hint) from error
    token = read_text(file, "the token file", hint).strip()
    if not token:
        raise UsageError(
            f"the token file {file} is empty",
            hint="write a long random string to the file, or delete the file to generate a new "
            "token",
        )
    return token
