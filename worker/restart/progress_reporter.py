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
from contextlib import suppress
from types import FrameType
from typing import Any

from reknit._compat import stdlib_internals
from reknit._compat.flight_recorder import collective_counters, running_collectives
from reknit._utils.background_tasks import until_next_period
from reknit.worker.device.selection import has_initialized_cuda
from reknit.worker.process import agent_channel, metrics
from reknit.worker.process.preloading import recorder as import_recorder
from reknit.worker.process.script_runner import is_launcher_frame

from .hang_detection import OBSERVATION_INTERVAL, FlightRecorder, StallTracker
from .wait_sampler import SAMPLE_INTERVAL, WaitSampler

# Seconds between two reports while the rank is neither stalled nor blocked.
_HEALTHY_REPORT_INTERVAL = 1.0
_STACK_DEPTH = 25
# Observations with new collectives and no new imports, after which the script has started up.
_STARTUP_ACTIVE_OBSERVATIONS = 2
# Time without new imports after which a script that runs no collectives has started up.
_STARTUP_IDLE_SECONDS = 10.0
# A setup can look like either, so only a step of `State` proves that the script trains. Without
# `State`, this many such observations, which take at least a minute, end the recording of imports.
_TRAINING_ACTIVE_OBSERVATIONS = 240
# Time without new imports that ends the recording in a script with neither `State` nor collectives.
_TRAINING_IDLE_SECONDS = 600.0


def process_group_exists() -> bool:
    """Return whether the script has initialized the default process group. Never imports torch."""
    is_initialized = _distributed("is_initialized")
    return is_initialized is not None and bool(is_initialized())


def _distributed(name: str) -> Any:
    """Return a function of ``torch.distributed``, if the script has imported that module."""
    return getattr(sys.modules.get("torch.distributed"), name, None)


class ProgressReporter:
    """A thread that reports a rank's Python stack and stalled collectives to the agent.

    The main thread calls only :meth:`start` and :meth:`stop`. The reporting thread runs ``_report``
    every ``OBSERVATION_INTERVAL`` seconds, and ``_sample`` in between. The rank is *blocked* if it
    waits in a collective while the agent is stopping it.
    """

    def __init__(self, agent: socket.socket, start: agent_channel.Start) -> None:
        self._agent = agent
        self._recorder = FlightRecorder(agent, is_required=start.require_hang_detection)
        self._stalls = StallTracker(self._recorder, start.stall_after)
        self._sampler = WaitSampler()
        self._main_thread = threading.get_ident()
        self._observation_lock = threading.Lock()
        self._stopped = False
        self._has_peers = start.environment.get("WORLD_SIZE") != "1"
        self._stack = ""
        self._has_collectives = False
        # What the agent has received.
        self._is_in_setup = True
        self._has_reported_connecting = False
        self._has_reported_stall = False
        self._next_report_at = 0.0
        # The latest import, and the number of observations with new collectives since then.
        self._module_count = 0
        self._imported_at = 0.0
        self._active_observations = 0
        self._step: int | None = None

    def start(self) -> None:
        """Start the progress reporting thread.

        It receives no signals and is not in ``threading.enumerate()``.
        """
        agent_channel.send(self._agent, agent_channel.SetupChanged(is_in_setup=True))
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        _thread.start_new_thread(self._run, ())
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    def stop(self) -> None:
        """Stop reporting progress to the agent.

        After this returns, the reporting thread no longer calls torch.
        """
        with self._observation_lock:
            self._stopped = True
        # The script may have run collectives since the last sample, and destroyed its group.
        if self._is_in_setup and _distributed("is_initialized"):
            with suppress(Exception):  # Without a readable recorder, the setup counts as ended.
                if not collective_counters():
                    return
            with suppress(OSError):
                self._end_setup()

    def _end_setup(self) -> None:
        self._is_in_setup = False
        agent_channel.send(self._agent, agent_channel.SetupChanged(is_in_setup=False))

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
            # A rank that aborts cannot report, so its first collective must be noticed promptly.
            while (self._has_collectives or self._is_in_setup) and sample_at < report_at:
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
        if self._has_collectives:
            self._sampler.add(now, counters, running_collectives(counters))
        if self._is_in_setup and (counters or not self._recorder.sees_all_collectives):
            self._end_setup()

    def _report(self, now: float) -> None:
        """Observe the stack and the collectives, and send a report if one is due."""
        frames = _script_frames(stdlib_internals.thread_stack(self._main_thread))
        initializing = _is_initializing(frames)
        initialized = process_group_exists()
        if (initializing or initialized) and not self._has_reported_connecting:
            self._has_reported_connecting = True
            agent_channel.send(self._agent, agent_channel.Connecting())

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
        # Looking up the pending collectives is too slow for a healthy job. It is done only if a
        # message is unread, because the agent sends one before a stop signal.
        blocked = (
            is_still
            and agent_channel.has_message(self._agent)
            and self._stalls.waits_in_collective(counters)
        )

        if stall or blocked or self._has_reported_stall or now >= self._next_report_at:
            count = sum(max(0, group.enqueued) for group in counters)
            report = agent_channel.Progress(
                stack=self._stack,
                stall=stall,
                blocked=blocked,
                collective_count=count if counters else None,
                metrics=metrics.recorder.latest(),
                waits=self._sampler.waits if counters else None,
                short_stall=self._stalls.short_stall(now, counters),
                uses_gpu=has_initialized_cuda(),
            )
            agent_channel.send(self._agent, report)
            self._has_reported_stall = stall is not None
            self._next_report_at = now - now % _HEALTHY_REPORT_INTERVAL + _HEALTHY_REPORT_INTERVAL
        self._watch_imports(now, is_active=active and initialized)

    def _watch_imports(self, now: float, *, is_active: bool) -> None:
        """Report each pause in the script's imports, and end their recording once it trains."""
        previous_step, self._step = self._step, metrics.recorder.step
        if len(sys.modules) != self._module_count:
            self._module_count = len(sys.modules)
            self._imported_at = now
            self._active_observations = 0
        elif (
            previous_step not in (None, self._step)
            or self._active_observations >= _TRAINING_ACTIVE_OBSERVATIONS
            or now - self._imported_at >= _TRAINING_IDLE_SECONDS
        ):
            import_recorder.finish()
        elif is_active:
            self._active_observations += 1
        may_be_training = self._active_observations >= _STARTUP_ACTIVE_OBSERVATIONS
        if may_be_training or now - self._imported_at >= _STARTUP_IDLE_SECONDS:
            import_recorder.report_startup()
        # A rank that connects to no peer can train without any collective.
        is_alone = not (self._has_peers and self._has_reported_connecting)
        if (
            self._is_in_setup
            and is_alone
            and now - self._imported_at >= agent_channel.ASSUMED_SETUP
        ):
            self._end_setup()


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
