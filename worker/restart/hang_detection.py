"""A rank's access to torch's flight recorder, and its response if hangs cannot be detected."""

from __future__ import annotations

import os
import socket
import sys
from collections.abc import Callable
from typing import Any, NoReturn, TypeVar

from reknit.events import RankError
from reknit.runtime import _torch_compat
from reknit.runtime.errors import UsageError
from reknit.runtime.torch_features import HANG_DETECTION
from reknit.worker.process import agent_channel

T = TypeVar("T")


class FlightRecorder:
    """Reads torch's flight recorder once the script has a process group, and reports if that is impossible.

    Args:
        agent: The socket to the agent.
        required: Whether the user has asked for hang detection. If so, the rank exits instead of running without it.
    """

    def __init__(self, agent: socket.socket, *, required: bool) -> None:
        self._agent, self._required = agent, required
        self._available = True
        self._checked = False  # The recorder has shown a collective in the expected format.

    def counters(self) -> list[dict[str, Any]]:
        """Return counters that change whenever a collective starts or completes."""
        return self._read(self._checked_counters) or []

    def count(self, counters: list[dict[str, Any]]) -> int | None:
        """Return the number of collectives that have started, or None if the recorder has not seen any."""
        return self._read(lambda: _torch_compat.count_collectives(counters)) if counters else None

    def oldest_pending(self) -> tuple[str, str] | None:
        """Return the description and input shapes of the oldest incomplete collective, if there is one."""
        return self._read(_torch_compat.oldest_pending_collective)

    def may_be_pending(self, counters: list[dict[str, Any]]) -> bool:
        """Return whether :meth:`oldest_pending`, which is much slower, may find a collective."""
        return bool(self._read(lambda: _torch_compat.may_have_pending_collective(counters)))

    def running(self, counters: list[dict[str, Any]]) -> list[tuple[int, int, int]]:
        """Return a value that identifies the incomplete collectives of each process group that has any."""
        return self._read(lambda: _torch_compat.running_collectives(counters)) or []

    def _checked_counters(self) -> list[dict[str, Any]]:
        counters = _torch_compat.collective_counters()
        if not self._checked:
            try:
                backends = sys.modules["torch.distributed"].get_backend_config()
            except (TypeError, ValueError):  # The script has just destroyed its process group.
                return counters
            _torch_compat.check_flight_recorder(backends)
            _torch_compat.oldest_pending_collective()
            self._checked = bool(counters)
        return counters

    def _read(self, function: Callable[[], T]) -> T | None:
        if not self._available:
            return None
        try:
            return function()
        except Exception as error:  # noqa: BLE001 - A changed private API can raise anything.
            self._available = False
            reason = f"{type(error).__name__}: {error}"
            if self._required and not self._checked:  # A later error must not end a job that has been training.
                fail(self._agent, reason)
            warning = f"{HANG_DETECTION.name} is disabled, so only torch's own timeout ends a hang ({reason})"
            agent_channel.send(self._agent, agent_channel.FeatureDisabled(warning))
            return None


def fail(agent: socket.socket, reason: str) -> NoReturn:
    """End this rank, and the job without a restart, because the user has asked for hang detection that cannot work."""
    summary = (
        f"--stuck-after and --hang-alert-after need hang detection, which is unavailable ({reason}); "
        "remove the cause, or run without these options"
    )
    agent_channel.send(
        agent, agent_channel.Raised(RankError(summary=summary, traceback="", origin=HANG_DETECTION.name, fatal=True))
    )
    os._exit(UsageError.exit_code)
