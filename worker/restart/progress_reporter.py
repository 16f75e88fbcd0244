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

from reknit._compat import stdlib_internals
from reknit._compat.flight_recorder import Counters, running_collectives
from reknit._utils.periodic import until_next_period
from reknit.events import Stall
from reknit.worker.process import agent_channel, metrics
from reknit.worker.process.script_runner import is_launcher_frame

from .hang_detection import FlightRecorder
from .stall_tracker import OBSERVATION_INTERVAL, StallTracker
from .wait_sampler import SAMPLE_INTERVAL, WaitSampler

# Seconds between two reports while the rank is neither stalled nor blocked.
_HEALTHY_REPORT_INTERVAL = 1.0
_STACK_DEPTH = 25
# Observations with new collectives and no new imports, after which the script has started up.
_STARTUP_ACTIVE_OBSERVATIONS = 2
# Time without new imports after which a script that runs no collectives has started up.
_STARTUP_IDLE_SECONDS = 10.0


def process_group_exists() -> bool:
    """Return whether the script has initialized the default process group. Never imports torch."""
    is_initialized = _distributed("is_initialized")
    return is_initialized is not None and bool(is_initialized())


def _distributed(name: str) -> Any:
    """Return a function of ``torch.distributed``, if the script has imported that module."""
    return getattr(sys.modules.get("torch.distributed"), name, None)


class _StartupDetector:
    """Detects that the script has finished its imports."""

    def __init__(self, on_started_up: Callable[[], bool] | None) -> None:
        self._on_started_up = on_started_up
        self._module_count = 0
        # When `_module_count` last changed.
        self._imported_at = time.monotonic()
        # The number of observations with new collectives since then.
        self._active_observations = 0

    def observe(self, now: float, *, active: bool) -> None:
        """Call ``on_started_up`` once the script trains or idles without importing modules."""
        if self._on_started_up is None:
            return
        if len(sys.modules) != self._module_count:
            self._module_count = len(sys.modules)
            self._imported_at = now
            self._active_observations = 0
        elif active:
            self._active_observations += 1

        is_training = self._active_observations >= _STARTUP_ACTIVE_OBSERVATIONS
        is_quiet = now - self._imported_at >= _STARTUP_IDLE_SECONDS
        if not is_training and not is_quiet:
            return
        if self._on_started_up():
            self._on_started_up = None


class ProgressReporter:
    """A thread that reports a rank's Python stack and stalled collectives to the agent.

    The main thread calls only :meth:`start` and :meth:`stop`, and the reporting thread owns all
    observations. It runs ``_report`` every ``OBSERVATION_INTERVAL`` seconds, and ``_sample`` in
    between.

    `StallTracker` determines whether the rank is stalled. The rank is *blocked* if it waits in a
    collective while the agent is stopping it.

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
        self._stalls = StallTracker(recorder, stall_after)
        self._startup = _StartupDetector(on_started_up)
        self._main_thread = threading.get_ident()
        self._observation_lock = threading.Lock()
        self._stopped = False

        # The main thread's latest stack, and the samples of its waits.
        self._stack = ""
        self._sampler = WaitSampler()
        self._has_collectives = False

        # What the agent has received.
        self._has_reported_connecting = False
        self._last_report = agent_channel.Progress(stack="")
        self._next_report_at = 0.0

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
            report_at = now + until_next_period(now, OBSERVATION_INTERVAL)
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
        self._sampler.add(now, counters, running_collectives(counters))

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
        stack = [frame for frame, _ in frames]
        active = self._stalls.observe(
            now, stack, counters, initializing=initializing, initialized=initialized
        )
        stall = self._stalls.stall(now)

        previous_stack = self._stack
        self._stack = _format(frames)
        self._has_collectives = bool(counters)
        if counters:
            self._sampler.add_stack(now, self._stack, running_collectives(counters))

        is_still = not active and self._stack == previous_stack
        blocked = is_still and self._is_blocked_while_stopping(counters)
        if self._is_report_due(now, stall, blocked=blocked):
            self._send_report(now, counters, stall, blocked=blocked)
        self._startup.observe(now, active=active and initialized)

    def _send_report(
        self, now: float, counters: list[Counters], stall: Stall | None, *, blocked: bool
    ) -> None:
        waits = self._sampler.waits if counters else None
        count = sum(max(0, group.enqueued) for group in counters) if counters else None
        self._last_report = agent_channel.Progress(
            stack=self._stack,
            stall=stall,
            blocked=blocked,
            collective_count=count,
            metrics=metrics.recorder.latest(),
            waits=waits,
            short_stall=self._stalls.short_stall(now, counters),
        )
        self._next_report_at = now - now % _HEALTHY_REPORT_INTERVAL + _HEALTHY_REPORT_INTERVAL
        agent_channel.send(self._agent, self._last_report)

    def _report_connecting_once(self) -> None:
        if not self._has_reported_connecting:
            self._has_reported_connecting = True
            agent_channel.send(self._agent, agent_channel.Connecting())

    def _is_report_due(self, now: float, stall: Stall | None, *, blocked: bool) -> bool:
        if stall is not None or blocked:
            return True
        has_stall_ended = self._last_report.stall is not None
        return has_stall_ended or now >= self._next_report_at

    def _is_blocked_while_stopping(self, counters: list[Counters]) -> bool:
        # Looking up the pending collectives is too slow for a healthy job. It is done only if a
        # message is unread, because the agent sends one before a stop signal.
        return agent_channel.has_message(self._agent) and self._stalls.waits_in_collective(counters)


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
