"""A rank's access to torch's flight recorder, and its response if hangs cannot be detected."""

from __future__ import annotations

import enum
import math
import os
import socket
import sys
from collections.abc import Callable
from typing import NoReturn, TypeVar

from reknit._compat import flight_recorder, torch_internals
from reknit._compat.flight_recorder import Counters
from reknit._compat.torch_features import HANG_DETECTION
from reknit._utils.errors import UsageError
from reknit.events import RankError
from reknit.worker.process import agent_channel

T = TypeVar("T")

# Seconds between two readings of the same process groups, whose timeouts a script can change.
_GROUPS_INTERVAL = 1.0


class _RecorderStatus(enum.Enum):
    UNVERIFIED = enum.auto()  # It has not shown a collective yet.
    VERIFIED = enum.auto()  # It has shown a collective in the expected format.
    DISABLED = enum.auto()  # A read has failed. This is final.


class FlightRecorder:
    """Reads torch's flight recorder once a process group exists, and reports if that fails.

    The flight recorder is torch's log of recent collectives. The rank's reporting thread reads
    :meth:`counters` several times per second. It calls the much slower :meth:`pending` only if the
    counters have stopped changing.

    The recorder is a private API of torch, so the first failed read disables this object. From then
    on, the methods that read the recorder return ``None`` or an empty result.

    Args:
        agent: The socket to the agent.
        on_unavailable: Called with the reason if a read fails before the recorder has ever worked.
            It may end the process.
    """

    def __init__(
        self, agent: socket.socket, on_unavailable: Callable[[str], None] | None = None
    ) -> None:
        self._agent = agent
        self._on_unavailable = on_unavailable
        self._status = _RecorderStatus.UNVERIFIED
        self._groups: list[torch_internals.GroupSettings] = []
        self._group_ids: list[int] = []
        self._groups_read_at = -math.inf

    def counters(self) -> list[Counters]:
        """Return counters that change whenever a collective starts or completes."""
        return self._read_or_disable(self._checked_counters) or []

    def pending(self) -> list[flight_recorder.PendingCollective]:
        """Return the incomplete operations, starting with the oldest collective."""
        return self._read_or_disable(flight_recorder.pending_collectives) or []

    def update_groups(self, now: float) -> None:
        """Read the settings of the script's process groups if they may have changed."""
        self._read_or_disable(lambda: self._update_groups(now))

    @property
    def shortest_timeout(self) -> float:
        """The seconds after which torch may end a wait of this rank."""
        timeouts = [timeout for group in self._groups for timeout in group.timeouts]
        return min(timeouts, default=math.inf)

    @property
    def sees_all_collectives(self) -> bool:
        """Whether the counters change with every collective of this rank."""
        if self._status is _RecorderStatus.DISABLED:
            return False
        return not any(group.unobservable_backends for group in self._groups)

    def members(self, name: str) -> tuple[int, ...] | None:
        """Return a process group's ranks, for ``Stall.members``.

        Returns None if the group is unknown or contains all ranks.
        """
        all_ranks = next((group.ranks for group in self._groups if group.is_default), None)
        for group in self._groups:
            if group.name == name and group.ranks != all_ranks:
                return group.ranks
        return None

    def _update_groups(self, now: float) -> None:
        """Read the groups again, and warn once about each backend that is not recorded.

        Such a backend in the default group raises an error, which disables hang detection.
        """
        ids = torch_internals.process_group_ids()
        if ids == self._group_ids and now - self._groups_read_at < _GROUPS_INTERVAL:
            return
        self._group_ids = ids
        self._groups_read_at = now

        reported = {backend for group in self._groups for backend in group.unobservable_backends}
        self._groups = torch_internals.process_group_settings()
        for group in self._groups:
            for backend in group.unobservable_backends:
                reason = f"torch's flight recorder does not record the backend {backend}"
                if group.is_default:
                    raise RuntimeError(reason)
                if backend in reported:
                    continue
                reported.add(backend)
                warning = f"{HANG_DETECTION.name} does not cover all process groups ({reason})"
                agent_channel.send(self._agent, agent_channel.FeatureDisabled(warning))

    def _checked_counters(self) -> list[Counters]:
        """Return the counters, and verify the recorder's format until it has a collective."""
        counters = flight_recorder.collective_counters()
        if self._status is _RecorderStatus.UNVERIFIED:
            try:
                backends = sys.modules["torch.distributed"].get_backend_config()
            except (TypeError, ValueError):  # The script has just destroyed its process group.
                return counters
            flight_recorder.check_flight_recorder(backends)
            # The result is not needed. This call raises an error if the entries have another
            # format.
            flight_recorder.pending_collectives()
            if counters:
                self._status = _RecorderStatus.VERIFIED
        return counters

    def _read_or_disable(self, function: Callable[[], T]) -> T | None:
        """Return the result of ``function``, or disable hang detection if it raises an error."""
        if self._status is _RecorderStatus.DISABLED:
            return None
        try:
            return function()
        except Exception as error:  # noqa: BLE001 - A changed private API can raise anything.
            has_worked = self._status is _RecorderStatus.VERIFIED
            self._status = _RecorderStatus.DISABLED
            reason = f"{type(error).__name__}: {error}"
            # A later error must not end a job that has been training.
            if self._on_unavailable is not None and not has_worked:
                self._on_unavailable(reason)
            warning = (
                f"{HANG_DETECTION.name} is disabled, so only torch's own timeout ends a hang "
                f"({reason})"
            )
            agent_channel.send(self._agent, agent_channel.FeatureDisabled(warning))
            return None


def fail(agent: socket.socket, reason: str) -> NoReturn:
    """End this rank and the job, because the requested hang detection cannot work."""
    summary = (
        "--stuck-after and --hang-alert-after need hang detection, which is unavailable "
        f"({reason}); remove the cause, or run without these options"
    )
    error = RankError(summary=summary, traceback="", origin=HANG_DETECTION.name, fatal=True)
    agent_channel.send(agent, agent_channel.Raised(error))
    os._exit(UsageError.exit_code)
