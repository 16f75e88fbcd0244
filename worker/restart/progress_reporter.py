"""The thread in a rank that reports its progress to the agent.

The thread only observes: it reads torch's collective counters, the logged metrics and the main
thread's stack. It does not import modules or call into the script.
"""

from __future__ import annotations

import _thread
import random
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable
from types import FrameType
from typing import Any

from reknit._compat import flight_recorder, stdlib_internals, torch_internals
from reknit._utils.periodic import until_next_period
from reknit.events import Stall
from reknit.worker.process import agent_channel, metrics
from reknit.worker.process.script_runner import is_launcher_frame

from .hang_detection import FlightRecorder
from .wait_sampler import SAMPLE_INTERVAL, WaitSampler

# Seconds between two observations.
_OBSERVATION_INTERVAL = 0.25
# Seconds between two reports while the rank is neither stalled nor blocked.
_HEALTHY_REPORT_INTERVAL = 1.0
# gloo retires a collective when it times out, so only an earlier report can show it.
_TIMEOUT_MARGIN = 2 * _OBSERVATION_INTERVAL
_SHORT_STALL_SECONDS = 1.0
_STACK_DEPTH = 25
# Reports with new collectives and no new imports, after which the script has started up.
_STARTUP_ACTIVE_REPORTS = 2
# Time without new imports after which a script that runs no collectives has started up.
_STARTUP_IDLE_SECONDS = 10.0


def process_group_exists() -> bool:
    """Return whether the script has initialized the default process group. Never imports torch."""
    is_initialized = _distributed("is_initialized")
    return is_initialized is not None and bool(is_initialized())


def _distributed(name: str) -> Any:
    """Return a function of ``torch.distributed``, if the script has imported that module."""
    return getattr(sys.modules.get("torch.distributed"), name, None)


class ProgressReporter:
    """A thread that reports a rank's Python stack and stalled collectives to the agent.

    The main thread calls only :meth:`start` and :meth:`stop`, and the reporting thread owns all
    observations. It runs ``_report`` every ``_OBSERVATION_INTERVAL`` seconds, and ``_sample`` in
    between.

    A rank is *stalled* if its collectives have not advanced for ``stall_after`` seconds, or for
    half of torch's shortest timeout. It is *blocked* if it waits in a collective while the agent is
    stopping it.

    Args:
        agent: The socket to the agent.
        recorder: The source of the rank's collectives.
        stall_after: Seconds without a collective after which the rank counts as stalled.
        on_started_up: Called from the thread when the script seems to have finished its imports,
            until it returns True.
    """

    def __init__(
        self,
        agent: socket.socket,
        recorder: FlightRecorder,
        stall_after: float,
        on_started_up: Callable[[], bool] | None,
    ) -> None:
        self._agent = agent
        self._recorder = recorder
        self._stall_after = stall_after
        self._on_started_up = on_started_up
        self._main_thread = threading.get_ident()
        self._observation_lock = threading.Lock()
        self._stopped = False
        # The script may patch the `time` module.
        self._wall_time = time.time

        # The rank's collectives. It is stalled for as long as `_activity` does not change.
        self._activity: object = None
        self._active_at = time.monotonic()
        self._pending: list[flight_recorder.PendingCollective] | None = None
        # The call of `torch.distributed` on the main thread's stack, if any.
        self._call: torch_internals.DistributedCall | None = None
        self._called_at = self._active_at
        self._stack = ""
        self._sampler = WaitSampler()
        self._has_collectives = False

        # What the agent has received.
        self._is_connecting = False
        self._last_report = agent_channel.Progress(stack="")
        self._next_report_at = 0.0

        # The evidence that the script has finished its imports.
        self._module_count = 0
        # When `_module_count` last changed.
        self._imported_at = time.monotonic()
        # The number of samples with new collectives since then.
        self._active_reports = 0

    def start(self) -> None:
        """Start the progress reporting thread.

        It receives no signals and is not in ``threading.enumerate()``.
        """
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        _thread.start_new_thread(self._run, ())
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    def stop(self) -> None:
        """Stop reporting progress to the agent.

        After this returns, the reporting thread no longer calls torch.
        """
        with self._observation_lock:
            self._stopped = True

    def _run(self) -> None:
        # The script may patch the `time` module.
        sleep = time.sleep
        monotonic = time.monotonic
        uniform = random.Random().uniform  # The global generator belongs to the script.
        sample_at = 0.0
        while True:
            # The ranks of a node report at the same times, so the agent wakes up once. After a late
            # report, the next one is at least half an interval away.
            now = monotonic()
            report_at = now + until_next_period(now, _OBSERVATION_INTERVAL)
            while self._has_collectives and sample_at < report_at:
                sleep(max(sample_at - monotonic(), 0.0))
                if not self._observe(self._sample, monotonic()):
                    return
                # Samples at fixed intervals could always fall into the same part of a step.
                sample_at = monotonic() + SAMPLE_INTERVAL * uniform(0.5, 1.5)
            sleep(max(report_at - monotonic(), 0.0))
            if not self._observe(self._report, monotonic()):
                return

    def _observe(self, function: Callable[[float], None], now: float) -> bool:
        """Call a function with the time unless reporting has stopped.

        Returns whether the thread should continue.
        """
        with self._observation_lock:
            if self._stopped:
                return False
            try:
                function(now)
            except OSError:
                return False  # The script has closed the channel's descriptor.
        return True

    def _sample(self, now: float) -> None:
        counters = self._recorder.counters() if process_group_exists() else []
        self._sampler.add(now, counters, self._recorder.running(counters))

    def _report(self, now: float) -> None:
        """Observe the stack and the collectives, and send a report if one is due."""
        frames = _script_frames(stdlib_internals.thread_stack(self._main_thread))
        initializing = _is_initializing(frames)
        initialized = process_group_exists()
        if initializing or initialized:
            self._report_connecting_once()

        counters = []
        if initialized:
            self._recorder.update_groups(now)
            counters = self._recorder.counters()
        activity = initializing, initialized, self._recorder.progress(counters)
        active = activity != self._activity
        if active:
            self._activity = activity
            self._active_at = now
            self._pending = None
        call = torch_internals.distributed_call([frame for frame, _ in frames])
        if active or call != self._call:
            self._call = call
            self._called_at = now
        stall = self._stall(now, initializing=initializing, initialized=initialized)

        previous_stack = self._stack
        self._stack = _format(frames)
        self._has_collectives = bool(counters)
        if counters:
            self._sampler.add_stack(now, self._stack, self._recorder.running(counters))

        is_still = not active and self._stack == previous_stack
        blocked = is_still and self._is_blocked_while_stopping(counters, initializing=initializing)
        if self._is_report_due(now, stall, blocked=blocked):
            waits = self._sampler.waits if counters else None
            self._last_report = agent_channel.Progress(
                stack=self._stack,
                stall=stall,
                blocked=blocked,
                collective_count=self._recorder.count(counters),
                metrics=metrics.recorder.latest(),
                waits=waits,
                short_stall=self._short_stall(now, counters, initializing=initializing),
            )
            self._next_report_at = now - now % _HEALTHY_REPORT_INTERVAL + _HEALTHY_REPORT_INTERVAL
            agent_channel.send(self._agent, self._last_report)
        self._check_started_up(now, active=active and initialized)

    def _report_connecting_once(self) -> None:
        if not self._is_connecting:
            self._is_connecting = True
            agent_channel.send(self._agent, agent_channel.Connecting())

    def _is_report_due(self, now: float, stall: Stall | None, *, blocked: bool) -> bool:
        if stall is not None or blocked:
            return True
        has_stall_ended = self._last_report.stall is not None
        return has_stall_ended or now >= self._next_report_at

    def _stall(self, now: float, *, initializing: bool, initialized: bool) -> Stall | None:
        """Describe what a stalled rank waits for, or return None if it is not stalled.

        The flight recorder takes precedence over the stack, because it identifies the collective.
        """
        seconds = now - self._active_at
        # The agent must know about a wait before torch's timeout ends the process.
        if seconds < min(self._stall_after, self._recorder.shortest_timeout / 2):
            return None
        if initializing:
            return Stall(seconds=seconds, collective="init_process_group", initializing=True)
        if initialized:
            pending = self._pending_collectives()
            if pending:
                return self._recorded_wait(seconds, pending)
        # Without the counters, a series of calls is indistinguishable from one call that does not
        # return.
        if self._call is not None and self._recorder.sees_all_collectives:
            return Stall(
                seconds=now - self._called_at,
                collective=self._call.name,
                connecting=self._call.is_collective,
                open_ended=not self._call.is_collective,
            )
        return Stall(seconds=seconds, starting=not self._is_connecting)

    def _short_stall(
        self, now: float, counters: list[dict[str, Any]], *, initializing: bool
    ) -> Stall | None:
        """Describe a stall without the slow lookup, in case another rank has a shorter timeout."""
        seconds = now - self._active_at
        if seconds < _SHORT_STALL_SECONDS or not self._recorder.sees_all_collectives:
            return None
        if initializing:
            return Stall(seconds=seconds, collective="init_process_group", open_ended=True)
        if self._call is not None or self._recorder.may_be_pending(counters):
            return Stall(seconds=seconds, collective="a collective", open_ended=True)
        return Stall(seconds=seconds)

    def _recorded_wait(
        self, seconds: float, pending: list[flight_recorder.PendingCollective]
    ) -> Stall:
        oldest = pending[0]
        # The entry of a point-to-point operation can be much older than the wait.
        waited = seconds if oldest.is_p2p else self._wall_time() - oldest.created_at
        return Stall(
            seconds=seconds,
            collective=oldest.description,
            shapes=oldest.shapes,
            group=oldest.group,
            members=self._recorder.members(oldest.group),
            sequence=oldest.sequence,
            timed_out=waited + _TIMEOUT_MARGIN >= min(collective.timeout for collective in pending),
            open_ended=oldest.is_p2p,
        )

    def _is_blocked_while_stopping(
        self, counters: list[dict[str, Any]], *, initializing: bool
    ) -> bool:
        # Looking up the pending collectives is too slow for a healthy job. It is done only if a
        # message is unread, because the agent sends one before a stop signal.
        if not agent_channel.has_message(self._agent):
            return False
        if initializing:
            return True
        if self._call is not None and self._call.is_collective:
            return self._recorder.sees_all_collectives
        if not self._recorder.may_be_pending(counters):
            return False
        return any(not operation.is_p2p for operation in self._pending_collectives())

    def _pending_collectives(self) -> list[flight_recorder.PendingCollective]:
        if self._pending is None:  # The lookup is slow, so it is done once per stall.
            self._pending = self._recorder.pending()
        return self._pending

    def _check_started_up(self, now: float, *, active: bool) -> None:
        """Call ``on_started_up`` once the script trains or idles without importing modules."""
        if self._on_started_up is None:
            return
        if len(sys.modules) != self._module_count:
            self._module_count = len(sys.modules)
            self._imported_at = now
            self._active_reports = 0
        elif active:
            self._active_reports += 1

        is_training = self._active_reports >= _STARTUP_ACTIVE_REPORTS
        is_quiet = now - self._imported_at >= _STARTUP_IDLE_SECONDS
        if not is_training and not is_quiet:
            return
        if self._on_started_up():
            self._on_started_up = None


def _script_frames(frames: list[tuple[FrameType, int]]) -> list[tuple[FrameType, int]]:
    """Return the frames of a stack that belong to the script, innermost first."""
    for index, (frame, _) in enumerate(frames):
        if is_launcher_frame(frame):
            return frames[:index]
    return frames


def _is_initializing(frames: list[tuple[FrameType, int]]) -> bool:
    function = _distributed("init_process_group")
    while hasattr(function, "__wrapped__"):
        function = function.__wrapped__
    code = getattr(function, "__code__", None)
    return any(frame.f_code is code for frame, _ in frames)


def _format(frames: list[tuple[FrameType, int]]) -> str:
    lines = [
        f'  File "{frame.f_code.co_filename}", line {line}, in {frame.f_code.co_name}'
        for frame, line in frames[:_STACK_DEPTH]
    ]
    return "\n".join(["Stack (most recent call last):", *reversed(lines)])
