"""Determines whether a rank is stalled, and what it waits for. See docs/design/restart-mode.md."""

from __future__ import annotations

import math
import os
import socket
import sys
import time
from collections.abc import Callable
from types import FrameType
from typing import NamedTuple, NoReturn, TypeVar

from reknit._compat import flight_recorder, torch_internals
from reknit._compat.flight_recorder import Counters
from reknit._compat.torch_features import HANG_DETECTION
from reknit._utils.errors import UsageError, describe_error
from reknit.events import RankError, Stall
from reknit.worker.process import agent_channel

T = TypeVar("T")

# Seconds between two readings of the same process groups, whose timeouts a script can change.
_GROUPS_INTERVAL = 1.0
# Seconds between two observations.
OBSERVATION_INTERVAL = 0.25
# A collective counts as timed out this many seconds early. At the actual timeout, gloo marks it as
# no longer pending, so the next observation would miss it.
_TIMEOUT_MARGIN = 2 * OBSERVATION_INTERVAL
# Seconds without progress after which `short_stall` describes the rank's state.
_SHORT_STALL_SECONDS = 1.0


class FlightRecorder:
    """Reads torch's flight recorder once a process group exists, and reports if that fails.

    The flight recorder is torch's log of recent collectives. The rank's reporting thread reads
    :meth:`counters` several times per second. It calls the much slower :meth:`pending` only if the
    counters have stopped changing.

    The recorder is a private API of torch, so the first failed read disables this object. From then
    on, the methods that read the recorder return ``None`` or an empty result.

    Args:
        agent: The socket to the agent.
        is_required: Whether the rank fails if a read fails before the recorder has ever worked.
    """

    def __init__(self, agent: socket.socket, *, is_required: bool = False) -> None:
        self._agent = agent
        self._is_required = is_required
        self._has_worked = False  # The recorder has shown a collective in the expected format.
        self._is_disabled = False
        self._groups: list[torch_internals.GroupSettings] = []
        self._group_ids: list[int] = []
        self._groups_read_at = -math.inf

    def counters(self) -> list[Counters]:
        """Return counters that change whenever a collective starts or completes."""
        return self._read_or_disable(self._checked_counters) or []

    def pending(self) -> list[flight_recorder.PendingCollective]:
        """Return the incomplete operations, starting with the oldest collective."""
        recorded = self._read_or_disable(flight_recorder.pending_collectives) or []
        # The entries of destroyed groups remain. An entry has no group name with
        # TORCH_DISTRIBUTED_DEBUG=DETAIL, or if its backend has no process group.
        names = {"", *(group.name for group in self._groups)}
        return [operation for operation in recorded if operation.group in names]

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
        if self._is_disabled:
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
        if not self._has_worked:
            try:
                backends = sys.modules["torch.distributed"].get_backend_config()
            except (TypeError, ValueError):  # The script has just destroyed its process group.
                return counters
            flight_recorder.check_flight_recorder(backends)
            # The result is not needed. This call raises an error if the entries have another
            # format.
            flight_recorder.pending_collectives()
            self._has_worked = bool(counters)
        if any(group.is_frozen for group in counters):
            count = torch_internals.collective_count()
            counters.append(Counters(enqueued=count, started=-1, completed=count, is_nccl=True))
        return counters

    def _read_or_disable(self, function: Callable[[], T]) -> T | None:
        """Return the result of ``function``, or disable hang detection if it raises an error."""
        if self._is_disabled:
            return None
        try:
            return function()
        except Exception as error:  # noqa: BLE001 - A changed private API can raise anything.
            self._is_disabled = True
            reason = describe_error(error)
            # A later error must not end a job that has been training.
            if self._is_required and not self._has_worked:
                fail(self._agent, reason)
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


class _Activity(NamedTuple):
    """The values that remain the same for as long as a rank is stalled."""

    initializing: bool  # The main thread is in `init_process_group`.
    initialized: bool  # The default process group exists.
    progress: object  # See `Counters.progress`.


class StallTracker:
    """Determines whether a rank is stalled, from its collective counters and its Python stack.

    A rank is *stalled* if its collectives have not advanced for ``stall_after`` seconds, or for
    half of torch's shortest timeout. For example, if rank 1 hangs in its data loader, rank 0
    reports a ``Stall`` that names its all-reduce, and rank 1 reports one without a collective.

    The reporting thread calls :meth:`observe` every ``OBSERVATION_INTERVAL`` seconds. The other
    methods describe the latest observation.
    """

    def __init__(self, recorder: FlightRecorder, stall_after: float) -> None:
        self._recorder = recorder
        self._stall_after = stall_after
        # The script may patch the `time` module.
        self._wall_time = time.time
        self._activity = _Activity(initializing=False, initialized=False, progress=None)
        self._active_at = time.monotonic()
        self._pending: list[flight_recorder.PendingCollective] | None = None
        # The call of `torch.distributed` on the main thread's stack, if any.
        self._call: torch_internals.DistributedCall | None = None
        self._called_at = self._active_at
        self._has_started_to_connect = False

    def observe(
        self,
        now: float,
        frames: list[FrameType],
        counters: list[Counters],
        *,
        initializing: bool,
        initialized: bool,
    ) -> bool:
        """Record the main thread's stack and the counters, and return whether the rank advanced."""
        self._has_started_to_connect |= initializing or initialized
        activity = _Activity(initializing, initialized, [group.progress for group in counters])
        active = activity != self._activity
        if active:
            self._activity = activity
            self._active_at = now
            self._pending = None
        elif self._pending and any(group.is_frozen for group in counters):
            self._pending = None  # No counter would show that the collective has completed.
        call = torch_internals.distributed_call(frames)
        if active or call != self._call:
            self._call = call
            self._called_at = now
        return active

    def stall(self, now: float) -> Stall | None:
        """Describe what a stalled rank waits for, or return None if it is not stalled.

        The flight recorder takes precedence over the stack, because it identifies the collective.
        """
        seconds = now - self._active_at
        # The agent must know about a wait before torch's timeout ends the process.
        if seconds < min(self._stall_after, self._recorder.shortest_timeout / 2):
            return None
        if self._activity.initializing:
            return Stall(seconds=seconds, collective="init_process_group", initializing=True)
        if self._activity.initialized:
            pending = self._pending_collectives()
            if pending:
                return self._recorded_wait(seconds, pending)
        # Without the counters, a series of calls is indistinguishable from one call that does not
        # return.
        if self._call is not None and self._recorder.sees_all_collectives:
            return _unrecorded_wait(self._call, now - self._called_at)
        return Stall(seconds=seconds, starting=not self._has_started_to_connect)

    def short_stall(self, now: float, counters: list[Counters]) -> Stall | None:
        """Describe a stall that may still be too short for :meth:`stall` to report.

        A rank with a shorter timeout may fail before this rank reports a stall, and the diagnosis
        then needs this rank's state. Healthy ranks also pause this briefly, so this method avoids
        the slow ``FlightRecorder.pending``.

        Each wait is marked as ``open_ended``, because it is too short to indicate a hang, and an
        unidentified operation could be a ``recv``.
        """
        seconds = now - self._active_at
        if seconds < _SHORT_STALL_SECONDS or not self._recorder.sees_all_collectives:
            return None
        if self._activity.initializing:
            return Stall(seconds=seconds, collective="init_process_group", open_ended=True)
        if self._call is not None or any(group.is_busy for group in counters):
            return Stall(seconds=seconds, collective="a collective", open_ended=True)
        return Stall(seconds=seconds)

    def _recorded_wait(
        self, seconds: float, pending: list[flight_recorder.PendingCollective]
    ) -> Stall:
        def has_timed_out(operation: flight_recorder.PendingCollective) -> bool:
            # The entry of a point-to-point operation can be much older than the wait.
            waited = seconds if operation.is_p2p else self._wall_time() - operation.created_at
            return waited + _TIMEOUT_MARGIN >= operation.timeout

        oldest = pending[0]
        return Stall(
            seconds=seconds,
            collective=oldest.description,
            shapes=oldest.shapes,
            group=oldest.group,
            members=self._recorder.members(oldest.group),
            sequence=oldest.sequence,
            timed_out=any(map(has_timed_out, pending)),
            open_ended=oldest.is_p2p,
            timeout=oldest.timeout,
        )

    def waits_in_collective(self, counters: list[Counters]) -> bool:
        """Return whether the rank waits in a collective. This may read the recorder's entries."""
        if self._activity.initializing:
            return True
        if self._call is not None and self._call.is_collective:
            return self._recorder.sees_all_collectives
        if not any(group.is_busy for group in counters):
            return False
        return any(not operation.is_p2p for operation in self._pending_collectives())

    def _pending_collectives(self) -> list[flight_recorder.PendingCollective]:
        if self._pending is None:  # The lookup is slow, so it is done once per stall.
            self._pending = self._recorder.pending()
        return self._pending


def _unrecorded_wait(call: torch_internals.DistributedCall, seconds: float) -> Stall:
    """Describe a call of ``torch.distributed`` for which the flight recorder has no entry."""
    if call.is_collective:  # It is not enqueued yet, because its communicator is being created.
        return Stall(seconds=seconds, collective=call.name, connecting=True)
    # A call such as `recv` may take any time in a healthy job.
    return Stall(seconds=seconds, collective=call.name, open_ended=True)
