"""Finds the dashboard of a running job, or serves the dashboard from the job's event log."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
import urllib.request
from pathlib import Path
from urllib.error import HTTPError, URLError
from urllib.parse import urlencode

from reknit.config import child_process_env
from reknit.config.address import join
from reknit.config.address_family import loopback
from reknit.config.settings import Settings
from reknit.runtime.errors import ControlPlaneUnreachable
from reknit.runtime.prctl import mortal

from . import output
from .job_reader import JobReader, looking

READY = 1800.0  # seconds to read the log of some months
SOON = 3.0  # seconds after which it is said that it takes its time


def open_dashboard(settings: Settings) -> int:
    """Print the URL of the dashboard. If no monitor serves it, serve it until Ctrl-C. Return the exit code."""
    for number in (signal.SIGTERM, signal.SIGINT):  # a shell has those that it starts with `&` ignore the latter
        signal.signal(number, signal.default_int_handler)
    with tempfile.TemporaryDirectory(prefix="reknit-page-") as place:
        process = asyncio.run(_find(settings, Path(place)))
        if process is None:
            return 0
        output.note("Ctrl-C ends the page")
        try:
            code = process.wait()
        except KeyboardInterrupt:
            process.send_signal(signal.SIGTERM)
            process.wait(5.0)
            return 0
        return 1 if code else 0


async def _find(settings: Settings, place: Path) -> subprocess.Popen[bytes] | None:
    """Say where the page is; the process that serves it if it is ours."""
    async with looking(settings) as look:
        known = await _of_monitor(look)
        if known:
            _say(*known, look)
            return None
        process = _serve(look, place)
        port = await _port(process, place / "port")
        _say(f"http://{join(loopback(), port)}", str(place / "token"), look)
        return process


async def _of_monitor(look: JobReader) -> tuple[str, str] | None:
    """Address and token file of a monitor that knows the job, and whose page can be reached from here."""
    if not look.live:
        return None
    try:
        about = json.loads(await look.bus.request("monitor", "ping", timeout=1.0))
        address = str(about["http"])
        await asyncio.to_thread(_answers, f"{address}/runs?{urlencode({'job': look.job})}")
    except HTTPError as error:
        if error.code != 401 or not os.access(about.get("token_file", ""), os.R_OK):
            return None
    except (ControlPlaneUnreachable, URLError, OSError, KeyError, ValueError):
        return None  # there is none, or it listens on the loopback address of another machine
    return address, str(about.get("token_file", ""))


def _answers(url: str) -> None:
    with urllib.request.urlopen(url, timeout=2.0) as answer:  # noqa: S310 - a monitor has said it
        answer.read()


def _serve(look: JobReader, place: Path) -> subprocess.Popen[bytes]:
    env = {
        child_process_env.ENDPOINT: child_process_env.to_env(look.endpoint),
        "REKNIT_HOME": str(look.folder.home),
        "REKNIT_MONITOR_PORT_FILE": str(place / "port"),
        "REKNIT_MONITOR_TOKEN_FILE": str(place / "token"),
    }
    command = [sys.executable, "-P", "-m", "reknit.services.monitor.dashboard.standalone", look.job]
    command += ["--live"] if look.live else []
    return subprocess.Popen(mortal(command), env=os.environ | env, stdin=subprocess.DEVNULL, start_new_session=True)


async def _port(process: subprocess.Popen[bytes], file: Path) -> int:
    """Wait until the log is read and the page is served."""
    began = time.monotonic()
    deadline, patient = began + READY, False
    while time.monotonic() < deadline and process.poll() is None:
        said = file.read_text().strip() if file.exists() else ""
        if said.isdecimal():
            return int(said)
        if said:
            process.terminate()
            raise ControlPlaneUnreachable(f"no page: {said}")
        if not patient and time.monotonic() - began > SOON:
            patient = True
            output.note("reading the log")
        await asyncio.sleep(0.05)
    process.kill()
    raise ControlPlaneUnreachable("the page's process did not get ready")


def _say(address: str, token_file: str, look: JobReader) -> None:
    url = f"{address}/?{urlencode({'job': look.job})}"
    if look.endpoint.key:  # links are passed on, and stay in a browser's history
        shown = Path(token_file).read_text().strip() if output.at_terminal(sys.stderr) else f"it is in {token_file}"
        output.note(f"the page asks for a token: {shown}")
    elif token_file and output.at_terminal(sys.stdout) and os.access(token_file, os.R_OK):
        # behind the #: a browser sends that to nobody, so it is in no log
        url += f"#token={Path(token_file).read_text().strip()}"
    output.data(url)
