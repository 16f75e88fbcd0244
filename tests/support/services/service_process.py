"""Runs a service as a real process that a test can kill and restart."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import signal
import subprocess
import sys
import tempfile
from types import TracebackType
from typing import Any, Self

from harness.waiting import TIMEOUT
from reknit._utils.errors import ControlPlaneUnreachable
from reknit.bus.bus import Bus
from reknit.config.child_process_env import ENDPOINT, Endpoint, to_env


class ServiceProcess:
    """A process that runs `python -m reknit.services.<name>`.

    Use it as a context manager, which kills the process on exit.
    """

    def __init__(self, name: str, endpoint: Endpoint, **env: str) -> None:
        self.name = name
        self._env = os.environ | {ENDPOINT: to_env(endpoint), "REKNIT_LOG_LEVEL": "info"} | env
        self._cleanup = contextlib.ExitStack()
        self._process: subprocess.Popen[bytes] | None = None

    def __enter__(self) -> Self:
        self._env.setdefault(
            "REKNIT_HOME", self._cleanup.enter_context(tempfile.TemporaryDirectory())
        )
        self.start()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.kill()
        self._cleanup.close()

    @property
    def pid(self) -> int:
        assert self._process is not None
        return self._process.pid

    def start(self) -> None:
        self._process = subprocess.Popen(
            [sys.executable, "-m", f"reknit.services.{self.name}"], env=self._env
        )

    def kill(self) -> None:
        assert self._process is not None
        self._process.kill()
        self._process.wait(TIMEOUT)

    def terminate(self) -> int:
        assert self._process is not None
        self._process.send_signal(signal.SIGTERM)
        return self._process.wait(TIMEOUT)


async def ready(bus: Bus, name: str, pid: int, timeout: float = TIMEOUT) -> dict[str, Any]:
    """Wait until the service with the given pid has replayed the event log, and return its reply to
    a ping.
    """
    deadline = asyncio.get_running_loop().time() + timeout
    while True:
        try:
            reply: dict[str, Any] = json.loads(await bus.request(name, "ping", timeout=1.0))
            if reply["ready"] and reply["pid"] == pid:
                return reply
        except ControlPlaneUnreachable:
            reply = {}
        assert asyncio.get_running_loop().time() < deadline, f"{name} did not become ready: {reply}"
        await asyncio.sleep(0.02)
