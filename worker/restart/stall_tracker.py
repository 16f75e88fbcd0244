"""Determines whether a rank is stalled, and what it waits for. See docs/design/hangs.md."""

from __future__ import annotations

import time
from types import FrameType
from typing import NamedTuple

from reknit._compat import flight_recorder, torch_internals
from reknit._compat.flight_recorder import Counters
from reknit.events import Stall

from .hang_detection import FlightRecorder

# Seconds between two observations.
OBSERVATION_INTERVAL = 0.25
# A collective counts as timed out this many seconds early. At the actual timeout, gloo marks it as
# no longer pending, so the next observation would miss it.
_TIMEOUT_MARGIN = 2 * OBSERVATION_INTERVAL
# Seconds without progress after which `short_stall` describes the rank's state.
_SHORT_STALL_SECONDS = 1.0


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
    methods describe the latest observation, and must not be called before the first one.
    """

    def __init__(self, recorder: FlightRecorder, stall_after: float) -> None:
        self._recorder = recorder
        self._stall_after = stall_after
        # The script may patch the `time` module.
        self._wall_time = time.time
        self._activity: _Activity | None = None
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
        call = torch_internals.distributed_call(frames)
        if active or call != self._call:
            self._call = call
            self._called_at = now
        return active

    @property
    def _latest(self) -> _Activity:
        assert self._activity is not None
        return self._activity

    def stall(self, now: float) -> Stall | None:
        """Describe what a stalled rank waits for, or return None if it is not stalled.

        The flight recorder takes precedence over the stack, because it identifies the collective.
        """
        seconds = now - self._active_at
        # The agent must know about a wait before torch's timeout ends the process.
        if seconds < min(self._stall_after, self._recorder.shortest_timeout / 2):
            return None
        if self._latest.initializing:
            return Stall(seconds=seconds, collective="init_process_group", initializing=True)
        if self._latest.initialized:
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
        if self._latest.initializing:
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
        )

    def waits_in_collective(self, counters: list[Counters]) -> bool:
        """Return whether the rank waits in a collective. This may read the recorder's entries."""
        if self._latest.initializing:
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
