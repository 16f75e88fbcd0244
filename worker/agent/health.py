"""The health of the node: `--health-check`, the probes of other machines, and its resources."""

from __future__ import annotations

import asyncio
import itertools
import os
import re
import signal
import subprocess
from contextlib import closing, suppress
from http import HTTPStatus
from pathlib import Path

from reknit._utils import memfd, procfs
from reknit.config.child_process_env import usable_cores
from reknit.config.hosts import join
from reknit.job.status.text import describe_exit_code

from . import device_check
from .decision.inputs import HealthChecked
from .decision.supervisor import Supervisor

_MAX_OUTPUT_BYTES = 2000
_REQUEST_TIMEOUT = 5.0
_GPU_ID = re.compile(r"\s*(\d|GPU-|MIG-)")


class HealthCheck:
    """A shell command that must exit with code 0 within `timeout` seconds."""

    def __init__(self, command: str, timeout: float) -> None:
        self._command = command
        self._timeout = timeout
        self._process: asyncio.subprocess.Process | None = None

    async def run(self) -> HealthChecked:
        """Run the command, kill its process group, and return the result."""
        try:
            # The output goes to a file, because a background process could keep a pipe open.
            with os.fdopen(memfd.create("reknit-health-check"), "w+b") as file:
                error = await self._execute(file.fileno())
                file.seek(max(0, file.seek(0, os.SEEK_END) - _MAX_OUTPUT_BYTES))
                output = file.read(_MAX_OUTPUT_BYTES).decode(errors="replace").strip()
        except OSError as cause:
            return HealthChecked(f"could not be run ({cause})")
        return HealthChecked(error, output)

    async def _execute(self, output: int) -> str | None:
        if self._process and self._process.returncode is None:
            return f"timed out, and its process {self._process.pid} cannot be killed"
        self._process = process = await asyncio.create_subprocess_shell(
            self._command, subprocess.DEVNULL, output, output, start_new_session=True
        )
        try:
            code = await asyncio.wait_for(process.wait(), self._timeout)
        except TimeoutError:
            return f"timed out after {self._timeout:g} s"
        finally:
            # The agent does not wait, because a process in a faulty driver may never exit.
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(process.pid, signal.SIGKILL)
        if code < 0:
            return f"was {describe_exit_code(code)}"
        return describe_exit_code(code) if code else None


class DeviceCheck(HealthCheck):
    """Runs `device_check`, whose timeout or crash is not a fault."""

    def __init__(self, devices: device_check.Devices) -> None:
        super().__init__("", device_check.TIMEOUT)
        self._devices = devices

    async def find_fault(self, rank_count: int, *, ports: bool) -> str | None:
        """Return the evidence against a device, if there is any."""
        self._command = f"exec {self._devices.command(rank_count, ports=ports)}"
        checked = await self.run()
        self._devices.has_answered |= device_check.ANSWER_LINE in checked.output
        return checked.output.partition(device_check.FAULT_PREFIX)[2] or None


async def serve_probes(host: str, port: int, supervisor: Supervisor) -> None:
    """Start to serve `--health-port` on the event loop, so that a hung agent fails the probes."""

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(OSError, EOFError, IndexError, asyncio.LimitOverrunError):
            request = await asyncio.wait_for(reader.readuntil(b"\r\n\r\n"), _REQUEST_TIMEOUT)
            status, text = probe_response(supervisor, request.decode("latin-1").split()[1])
            writer.write(f"HTTP/1.0 {status.value} {status.phrase}\r\n\r\n{text}\n".encode())

    await asyncio.start_server(respond, host, port)


def probe_response(supervisor: Supervisor, path: str) -> tuple[HTTPStatus, str]:
    """Return the status and the body for `/livez` or `/readyz`.

    Neither depends on the broker, because nodes keep training during its outage. A node is not
    ready until its workers have the training state, so that no other node is evicted too early.
    A healthy spare is ready, because a disruption budget would otherwise block every drain.
    """
    path = path.partition("?")[0]
    if path == "/livez":
        return HTTPStatus.OK, supervisor.phase
    if path != "/readyz":
        return HTTPStatus.NOT_FOUND, "unknown path: use /livez or /readyz"
    if supervisor.phase != "running":
        return HTTPStatus.SERVICE_UNAVAILABLE, supervisor.phase
    if supervisor.can_take_over:
        return HTTPStatus.OK, "spare"
    for record in supervisor.records:
        if record.phase == "alive" and not record.leaving and (record.role or record.leasing):
            return HTTPStatus.OK, "takes part"
    return HTTPStatus.SERVICE_UNAVAILABLE, "no worker on this node is a member of the job"


async def open_liveness_port(host: str) -> str:
    """Return the address of a port whose refusal of a connection proves that the agent has died."""
    try:
        server = await asyncio.start_server(lambda _reader, writer: writer.close(), host, 0)
    except OSError:
        return ""  # Reserving the ports of the ranks reports the cause.
    return join(*server.sockets[0].getsockname()[:2])


def worker_capacity(threads: int, devices: Path = Path("/dev")) -> int:
    """Return how many workers fit on the node: one per visible GPU or per `threads` cores."""
    gpu_count = len(list(devices.glob("nvidia[0-9]*")))
    if (visible := os.environ.get("CUDA_VISIBLE_DEVICES")) is not None:
        # CUDA ignores the entries from the first invalid one on, such as -1.
        valid = itertools.takewhile(_GPU_ID.match, visible.split(","))
        gpu_count = min(gpu_count, len(list(valid)))
    return gpu_count or max(1, usable_cores() // threads)


def pressure(directory: str = "/proc/pressure") -> dict[str, float]:
    """Return the fraction of the last ten seconds in which all tasks waited for each resource."""
    return {
        resource: float(procfs.word_after(text, "full avg10=")) / 100
        for resource in ("memory", "io")
        if (text := procfs.read(f"{directory}/{resource}"))
    }
