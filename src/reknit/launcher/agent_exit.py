"""Decides whether the launcher restarts an agent that has exited."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable

from reknit._utils.errors import (
    MISSING_NODES_EXIT_CODE,
    ControlPlaneUnreachable,
    ReknitError,
    Unauthorized,
    UsageError,
)
from reknit.deploy import process_supervisor
from reknit.deploy.control_plane import ControlPlane

from .observer import RunObserver
from .stop_causes import StopCauses

# Seconds to wait for an event that explains a nonzero exit code of the agent.
_EXIT_EVENT_TIMEOUT = 1.0


class AgentExitPolicy:
    """Classifies the exits of this node's agent, and records why it could not join the job.

    Args:
        observer: Shows whether the agent has joined or left the job.
        plane: The control plane to which the agent connects.
        stop_causes: The launcher's stop requests, after which every exit is final.
        on_broker_timeout: Called if the agent has given up waiting for the broker.
    """

    def __init__(
        self,
        observer: RunObserver,
        plane: ControlPlane,
        stop_causes: StopCauses,
        *,
        on_broker_timeout: Callable[[], None],
    ) -> None:
        self._observer = observer
        self._plane = plane
        self._stop_causes = stop_causes
        self._on_broker_timeout = on_broker_timeout
        # The agent's exit code if the job or the broker has rejected it permanently.
        self._rejection_code: int | None = None
        self._broker_failures = process_supervisor.BrokerFailureCounter()

    async def handle_exit(self, code: int) -> bool:
        """Record why the agent has exited, and return True if the exit is final, or else False.

        After False, the supervisor restarts the agent. This method may call `on_broker_timeout`,
        or wait briefly for an event that explains the exit.
        """
        if code == 0 or self._stop_causes.signals or self._stop_causes.fatal_error:
            return True
        if code in (UsageError.exit_code, Unauthorized.exit_code):
            self._rejection_code = code  # The node name is taken, or the credentials are wrong.
            return True
        is_joining_remote_job = not self._plane.hosts_broker and not self._observer.has_joined
        if is_joining_remote_job:
            is_broker_down = self._broker_failures.record_exit(code)
            if is_broker_down:
                return True
        # The agent uses this code after a stop request for missing nodes, and if its ring has
        # stalled without a broker. If there is no stop request, the broker is thus the cause.
        if code == MISSING_NODES_EXIT_CODE:
            if not self._observer.status.stop_reason:
                self._on_broker_timeout()
            return True

        # A positive code can mean a crash or a deliberate exit. Only a deliberate exit has an
        # event, which may arrive after the process has exited.
        deadline = time.monotonic() + _EXIT_EVENT_TIMEOUT
        while code > 0 and time.monotonic() < deadline:
            if self._observer.agent_left is not None or self._observer.status.finished is not None:
                return True  # The agent has left the job, or the job has finished.
            await asyncio.sleep(0.02)
        return False

    def rejection_error(self, job: str, node: str) -> ReknitError | None:
        """Return the error that kept this node from joining the job, if any."""
        if self._rejection_code == Unauthorized.exit_code:
            return Unauthorized(
                f"the broker {self._plane.endpoint.url} rejected the credentials of node {node!r}",
                hint="check the user name and password, or the credentials file, passed to --nats",
            )
        if self._rejection_code is not None:
            message = f"job {job!r} rejected the agent of node {node!r}"
            return UsageError(message, hint="choose a different name for this node with --node")
        if self._broker_failures.is_broker_down:
            return ControlPlaneUnreachable(
                f"the broker {self._plane.endpoint.url} became unreachable before this node "
                f"joined job {job}",
                hint="the job has probably just finished; if not, run the command again",
            )
        return None
