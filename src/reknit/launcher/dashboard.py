"""Finds the dashboard of a running job, or serves it from the job's event log or history."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import signal
import socket
import subprocess
import sys
import tempfile
import time
import urllib.request
from pathlib import Path
from urllib.parse import urlencode, urlsplit

from reknit._utils import log, output
from reknit._utils.background_tasks import wait_for_event
from reknit._utils.errors import ControlPlaneUnreachable
from reknit._utils.processes import with_parent_death_signal
from reknit.config.child_process_env import DASHBOARD, DashboardContext, to_env
from reknit.config.home import Home
from reknit.config.hosts import join
from reknit.config.resolve import MONITOR_PORT_FILE
from reknit.config.settings import Settings
from reknit.config.sockets import loopback
from reknit.deploy.control_plane import read_token, with_token
from reknit.deploy.history_reader import HistoryReader, job_secrets, open_job_or_history
from reknit.deploy.job_reader import JobReader
from reknit.deploy.local_addresses import WILDCARDS, is_loopback
from reknit.events import JobSubmitted
from reknit.security.dashboard_token import view_token

_STARTUP_TIMEOUT = 1800.0  # Seconds allowed for replaying the event log, which can span months.
_MONITOR_TIMEOUT = 15.0  # On a busy machine, the first request for the dashboard takes seconds.
_EXIT_CHECK_INTERVAL = 1.0
_NOTICE_DELAY = 3.0  # Seconds after which the user is informed that the replay is still running.


def open_dashboard(settings: Settings) -> int:
    """Print the URL of a job's dashboard, and return the exit code.

    If no monitor service is serving the dashboard, this function serves it until Ctrl-C.
    """
    # A shell starts background commands with SIGINT ignored.
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, signal.default_int_handler)
    with tempfile.TemporaryDirectory(prefix="reknit-dashboard-") as directory:
        return asyncio.run(_find_or_serve(settings, Path(directory)))


async def _find_or_serve(settings: Settings, directory: Path) -> int:
    async with contextlib.AsyncExitStack() as connection:
        reader = await connection.enter_async_context(open_job_or_history(settings))
        context = _context_of(reader, settings)
        # A monitor's page ends with its node, whereas this command's page follows the job.
        may_use_monitor = not await _must_follow(reader, settings)
        if may_use_monitor and (monitor := await _find_monitor(reader)):
            _print_url(*monitor, context)
            return 0
        process = _serve(context, settings.home, directory)
        port = await _wait_for_port(process, directory / "port")
        stopped = asyncio.Event()
        for number in (signal.SIGTERM, signal.SIGINT):
            asyncio.get_running_loop().add_signal_handler(number, stopped.set)
        _print_url(f"http://{join(loopback(), port)}", directory / "token", context)
        # A temporary broker holds the job's lock, whereas a live reader must stay open to direct
        # the server to the next broker.
        if isinstance(reader, JobReader) and not reader.live:
            await connection.aclose()
            output.note("the page is a fixed copy; if the job runs again, repeat this command")
        output.note("serving the dashboard; press Ctrl-C to stop")
        while process.poll() is None:
            if await wait_for_event(stopped, _EXIT_CHECK_INTERVAL):
                process.terminate()
                process.wait(5.0)
                return 0
        return 1 if process.returncode else 0


def _context_of(reader: JobReader | HistoryReader, settings: Settings) -> DashboardContext:
    if isinstance(reader, HistoryReader):
        reader.status()  # This raises if the history is too old for a dashboard.
        return DashboardContext(
            job=reader.job,
            endpoint=None,
            is_live=reader.is_alive,
            checkpoint_dir=reader.checkpoint_dir,
            secrets=tuple(reader.secrets),
        )
    directory = settings.checkpoint.checkpoint_dir
    launchers = reader.directory.launchers()
    return DashboardContext(
        job=reader.job,
        endpoint=reader.endpoint,
        is_live=reader.live,
        # The event log does not show which of the local launchers have exited.
        exited_nodes=tuple(node for node, running in launchers.items() if not running),
        checkpoint_dir=directory if settings.is_from_flag("checkpoint_dir") else "",
        secrets=tuple(job_secrets(settings, reader.directory)),
    )


async def _must_follow(reader: JobReader | HistoryReader, settings: Settings) -> bool:
    """Return whether the command names the directory of a job whose control plane can move."""
    if isinstance(reader, HistoryReader) or not settings.is_from_flag("checkpoint_dir"):
        return False
    latest = await reader.bus.last(reader.job, JobSubmitted)
    return bool(latest and isinstance(latest.event, JobSubmitted) and latest.event.fails_over)


async def _find_monitor(reader: JobReader | HistoryReader) -> tuple[str, Path] | None:
    """Return the address and token file of a reachable monitor service that knows the job."""
    if isinstance(reader, HistoryReader) or not reader.live:
        return None
    try:
        reply = json.loads(await reader.bus.request("monitor", "ping", timeout=_MONITOR_TIMEOUT))
        address = str(reply["http"])
        token_file = Path(reply["token_file"])
        token = read_token(token_file)
        if token is None or not _leads_to_monitor(address, reply["hostname"]):
            return None
        await asyncio.to_thread(_probe, f"{address}/runs?{urlencode({'job': reader.job})}", token)
    except (ControlPlaneUnreachable, OSError, KeyError, ValueError):
        return None
    return address, token_file


def _leads_to_monitor(address: str, hostname: str) -> bool:
    """Return whether connecting to `address` from this machine reaches the monitor on `hostname`.

    A monitor on another host may report `http://127.0.0.1:8000`. On this machine, any user could
    listen on that port and would receive the token.
    """
    host = urlsplit(address).hostname or ""
    is_local = host in WILDCARDS or is_loopback(host)
    return hostname == socket.gethostname() or not is_local


def _probe(url: str, token: str) -> None:
    # A proxy must not receive the token.
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    opener.addheaders = [("Authorization", f"Bearer {view_token(token)}")]
    with opener.open(url, timeout=_MONITOR_TIMEOUT) as response:
        response.read()


def _serve(context: DashboardContext, home: Home, directory: Path) -> subprocess.Popen[bytes]:
    env = {
        DASHBOARD: to_env(context),
        "REKNIT_HOME": str(home.root),
        MONITOR_PORT_FILE: str(directory / "port"),
        "REKNIT_MONITOR_TOKEN_FILE": str(directory / "token"),
        log.LEVEL: "warning",  # The server would also print its URL, which lacks the token.
    }
    command = [sys.executable, "-P", "-m", "reknit.services.monitor.dashboard.standalone"]
    return subprocess.Popen(
        with_parent_death_signal(command),
        env=os.environ | env,
        stdin=subprocess.DEVNULL,
        start_new_session=True,
    )


async def _wait_for_port(process: subprocess.Popen[bytes], file: Path) -> int:
    """Wait until the dashboard server writes its port or an error to `file`. Return the port."""
    started = time.monotonic()
    deadline = started + _STARTUP_TIMEOUT
    notified = False
    while time.monotonic() < deadline and process.poll() is None:
        content = file.read_text().strip() if file.exists() else ""
        if content.isdecimal():
            return int(content)
        if content:
            process.terminate()
            raise ControlPlaneUnreachable(f"failed to start the dashboard: {content}")
        if not notified and time.monotonic() - started > _NOTICE_DELAY:
            notified = True
            output.note("reading the event log")
        await asyncio.sleep(0.05)
    process.kill()
    raise ControlPlaneUnreachable("failed to start the dashboard: its server exited or timed out")


def _print_url(address: str, token_file: Path, context: DashboardContext) -> None:
    url = f"{address}/?{urlencode({'job': context.job})}"
    token = read_token(token_file)
    if not output.is_terminal(sys.stdout):
        output.note(
            f"the token that controls the job is printed only on a terminal; it is in {token_file}"
        )
        is_secured = context.endpoint and context.endpoint.key
        token = view_token(token) if token and not is_secured else None
    output.data(with_token(url, token))
