"""Starts the services of a broker that this process runs."""

from __future__ import annotations

import asyncio

from reknit._utils import state_files
from reknit.bus.service_runner.service import JOB
from reknit.config import child_process_env
from reknit.config.child_process_env import Endpoint
from reknit.config.home import ControlDirectory
from reknit.config.resolve import MONITOR_PORT_FILE
from reknit.security.dashboard_token import TOKEN_FILE

from .dashboard_reader import DASHBOARD_PORT_FILE
from .process_supervisor import ProcessSupervisor, module

_TRACE_DIR_VARIABLE = "REKNIT_TRACE_DIR"
_TOKEN_FILE_VARIABLE = "REKNIT_MONITOR_TOKEN_FILE"  # noqa: S105 - a variable name


class ServiceStarter:
    """Prepares the environment and the files of a service, and starts it under a supervisor.

    Args:
        supervisor: Starts and restarts the services.
        directory: The directory for logs, traces and the dashboard's files.
        job: The only job of the broker, or None if the broker is shared.
    """

    def __init__(
        self, supervisor: ProcessSupervisor, directory: ControlDirectory, job: str | None
    ) -> None:
        self._supervisor = supervisor
        self._directory = directory
        self._job = job
        self._dashboard_port_file = directory.path / DASHBOARD_PORT_FILE
        self._token_file = directory.path / TOKEN_FILE

    async def start(self, name: str, endpoint: Endpoint) -> None:
        """Start the service `name`, which connects to the broker at `endpoint`."""
        env = {
            child_process_env.ENDPOINT: child_process_env.to_env(endpoint),
            _TRACE_DIR_VARIABLE: str(self._directory.traces),
        }
        if self._job is not None:
            env[JOB] = self._job
        if name == "monitor":
            await asyncio.wrap_future(state_files.writer.call(self._remove_dashboard_files))
            env[MONITOR_PORT_FILE] = str(self._dashboard_port_file)
            env[_TOKEN_FILE_VARIABLE] = str(self._token_file)
            # The monitor reads the workers' log files from there.
            env["REKNIT_HOME"] = str(self._directory.home)
        await self._supervisor.start(
            module(name, f"reknit.services.{name}", env, self._directory.logs / f"{name}.log")
        )

    def _remove_dashboard_files(self) -> None:
        self._dashboard_port_file.unlink(missing_ok=True)
        if self._job is not None:
            # Force a new token. A browser tab that stayed open may have sent the previous one to
            # another process that took over the port.
            self._token_file.unlink(missing_ok=True)
