"""One rank as the agent sees it: its progress, where it has stalled, and how it is stopped."""

from __future__ import annotations

import os
import signal
import socket
import time
from collections import deque
from dataclasses import dataclass, field

import msgspec

from reknit._utils import procfs
from reknit.events import LoggedValue, NodeProgress, RankError, Stall, Waits, WorkerHeartbeat
from reknit.worker.process import agent_channel, step_counter
from reknit.worker.process.agent_channel import ASSUMED_SETUP, Looping, Progress
from reknit.worker.process.step_counter import UNKNOWN, CounterReading

from .decision.inputs import Exited
from .decision.worker_record import MAX_SAMPLE_GAP
from .processes import Process

OUTSIDE_LOOP = Looping(looping=False)
_NO_REPORT = Progress(stack="")
_RATE_WINDOW = 10.0
# Both limits are seconds since a stall was last reported. Ranks report at least once per second.
# New collectives within the first few reports may belong to the failure. Later ones show progress.
_CONTINUED_AFTER = 3.0
# The wait may have ended unnoticed, because a rank that hangs while it holds the GIL cannot report.
_WAIT_EXPIRES_AFTER = 15.0


class RateMeter:
    """Measures how fast a counter has recently increased."""

    def __init__(self) -> None:
        self.per_second: float | None = None
        self.first_at: float | None = None
        self.changed_at = 0.0
        self._times: deque[float] = deque()
        self._counts: deque[int] = deque()

    def observe(self, at: float, count: int) -> None:
        """Record a value. If the counter has decreased, the measurement starts again."""
        times, counts = self._times, self._counts
        if self.first_at is None:
            self.first_at = at
        if counts and count < counts[-1]:
            times.clear()
            counts.clear()
        if not counts or count != counts[-1]:
            self.changed_at = at
        times.append(at)
        counts.append(count)
        while len(times) > 2 and at - times[1] >= _RATE_WINDOW:
            times.popleft()
            counts.popleft()
        self.per_second = (count - counts[0]) / (at - times[0]) if at > times[0] else None


class RankProgress:
    """The rates and the idle time of a rank. Only an attached rank counts its steps."""

    def __init__(self) -> None:
        self.counter = CounterReading()
        self.steps = RateMeter()
        self.collectives = RateMeter()
        self._loop_started_at: float | None = None
        self._has_left_loop = False
        self._idle_seconds = self._idle_checked_at = 0.0

    def observe_counter(self, counter: CounterReading) -> None:
        """Record the contents of the step counter."""
        # The first reading may date from the restore, so its rate would include the warm-up.
        if self.counter.step not in (UNKNOWN, counter.step):
            self.steps.observe(counter.step_at, counter.step)
        self.counter = counter

    def observe_looping(self, now: float, looping: bool) -> None:
        """Record whether the script is in `state.loop()`."""
        self._has_left_loop = not looping
        if not looping:
            self._loop_started_at = None
        elif self._loop_started_at is None:
            self._loop_started_at = now

    def observe_idle_time(
        self, stall: Stall | None, now: float, stall_after: float
    ) -> Stall | None:
        """Return the rank's own `stall`, with the idle time once that has reached `stall_after`.

        A rank is idle while it is in its loop, is not saving, and neither completes a step nor
        starts a collective. The agent sees that even if the rank hangs while it holds the GIL.
        """
        if stall and self._has_left_loop:
            stall = msgspec.structs.replace(stall, after_training=True)
        if self._loop_started_at is None or self.counter.is_saving:
            self._idle_seconds = 0.0
            return stall
        active_at = max(self._loop_started_at, self.counter.step_at, self.collectives.changed_at)
        # The time for which the whole node was suspended does not count.
        observed = min(now - self._idle_checked_at, MAX_SAMPLE_GAP)
        self._idle_seconds = idle = min(now - active_at, self._idle_seconds + observed)
        self._idle_checked_at = now
        if idle < stall_after:
            return stall
        return msgspec.structs.replace(
            stall or Stall(seconds=idle),
            idle_seconds=idle,
            first_step=self.counter.step_at < self._loop_started_at,
        )

    def worked_seconds(self, lifetime: float) -> float:
        """Return how much of its lifetime the rank has spent training, not starting or hanging."""
        uses_state = self.counter.step != UNKNOWN
        meter = self.steps if uses_state else self.collectives
        if meter.first_at is not None:
            return meter.changed_at - meter.first_at
        return 0.0 if uses_state else max(0.0, lifetime - ASSUMED_SETUP)

    def for_node(self, metrics: dict[str, LoggedValue]) -> NodeProgress:
        """Return the progress of the node whose first rank this is."""
        rate = self.steps.per_second
        return NodeProgress(
            step=known_step(self.counter.step),
            step_seconds=1 / rate if rate else None,
            snapshot_step=known_step(self.counter.snapshot_step),
            collective_rate=self.collectives.per_second,
            metrics=metrics,
        )


def known_step(step: int) -> int | None:
    """Convert a step of the counter for an event."""
    return None if step == UNKNOWN else step


@dataclass
class FinalStall:
    """Keeps the stall that best explains a rank's exit. See docs/design/restart-mode.md.

    A collective that fails looks complete in the next report, so a report without a stall does not
    clear the stored one.
    """

    _stall: Stall | None = None
    _reported_at: float = 0.0
    _collective_count: int | None = None
    _is_frozen: bool = False

    def observe(self, now: float, report: Progress) -> None:
        """Record a report, unless the stored stall is better evidence."""
        if self._is_frozen:
            return
        has_new_collectives = report.collective_count not in (None, self._collective_count)
        self._collective_count = report.collective_count
        if has_new_collectives and now - self._reported_at > _CONTINUED_AFTER:
            self._stall = None

        stall = report.stall
        if not stall and self.waited_seconds(now) is None:
            stall = report.short_stall
        if not stall or (self._stall and self._stall.timed_out and not stall.timed_out):
            return
        # Nearly all ranks of a hung job wait, and their stacks would only enlarge the event log.
        if not stall.collective:
            stall = msgspec.structs.replace(stall, stack=report.stack)
        self._stall = stall
        self._reported_at = now

    def freeze(self, now: float) -> Stall | None:
        """Return the stall at the first call, so that the rank's shutdown cannot change it."""
        can_expire = self._stall and not self._stall.timed_out and not self._is_frozen
        if can_expire and now - self._reported_at > _WAIT_EXPIRES_AFTER:
            self._stall = None
        self._is_frozen = True
        return self._stall

    def waited_seconds(self, now: float) -> float | None:
        """Return the time in the stalled collective, unless that may take any time, like `recv`."""
        stall = self._stall
        if stall and stall.collective and not stall.open_ended:
            return stall.seconds + max(0.0, now - self._reported_at)
        return None


@dataclass(eq=False)
class Rank:
    """A process in restart mode, which is idle until `started_at` is set."""

    process: Process
    port: socket.socket  # It is reserved for the store of rank 0, or for TensorFlow's server.
    incarnation: int
    is_training_unfinished: bool  # The latest outermost loop has not run to its end.
    started_at: float | None = None

    # What the rank has reported.
    counter_fd: int | None = None  # The step counter of an attached rank.
    report: Progress = _NO_REPORT
    reported_at: float = 0.0
    loop: Looping = OUTSIDE_LOOP
    progress: RankProgress = field(default_factory=RankProgress)
    final_stall: FinalStall = field(default_factory=FinalStall)
    error: RankError | None = None  # The exception that the script has raised before any stop.
    replication_error: str | None = None
    final_save_error: str | None = None
    copy_error: str | None = None  # Why the job would fail for its `output_dir` after an exit now.
    is_in_setup: bool = False
    is_saving: bool = False  # It is writing a final checkpoint.

    # The stop. `agent_channel` shows the messages of a graceful one.
    is_stopping: bool = False
    deferred_signal: int | None = None  # It waits until the rank has saved or left its loop.
    uses_sigkill: bool = False  # The script's signal handler must not save the current state.
    has_saved: bool = False  # It waits for the signal and for `SignalSent`.

    def send(self, message: agent_channel.Message) -> None:
        """Send a message, unless the rank has died or stopped reading, as after its loop."""
        agent_channel.notify(self.process.channel, message)

    def set_counter(self, descriptor: int | None) -> None:
        """Replace the step counter. A script attaches again if it retries a failed setup."""
        if self.counter_fd is not None:
            os.close(self.counter_fd)
        self.counter_fd = descriptor

    def stop(self, signum: int, request: agent_channel.StopRequested | None) -> None:
        """Send `request` if there is one and the rank can save, and otherwise the signal."""
        self.final_stall.freeze(time.monotonic())
        self.is_stopping = True
        self.deferred_signal = signum
        if request and self.loop.looping and not self.uses_sigkill:
            self.send(request)
        else:
            self.send_deferred_signal()

    def observe_loop(self, loop: Looping) -> None:
        """Record that the script has entered or left `state.loop()`, where alone it can save."""
        self.loop = loop
        self.progress.observe_looping(time.monotonic(), loop.looping)
        # A scheduler may have signaled the rank directly, and `State` has then deferred the signal.
        self.deferred_signal = self.deferred_signal or loop.pending_signal
        if not loop.looping:
            self.send_deferred_signal()

    def send_deferred_signal(self) -> None:
        """Send any deferred signal to the rank's process group, as torchrun does."""
        signum, self.deferred_signal = self.deferred_signal, None
        if not signum:
            return
        if self.uses_sigkill:
            self.process.kill()
            return
        # Without this message, `state.loop()` would defer the signal like an external one.
        self.send(agent_channel.Terminating())
        try:
            os.killpg(self.process.pid, signum)
        except ProcessLookupError:  # The process has not created its group yet, or has exited.
            self.process.signal(signum)
        if signum in self.loop.replaced_defaults:
            # A script without a handler must exit now, as under torchrun, but the handler that
            # `State` has installed cannot run while the rank is blocked in a collective.
            self.process.signal(signal.SIGKILL)
        if self.has_saved:
            self.send(agent_channel.SignalSent())

    def heartbeat(self, waits: Waits | None, stall_after: float) -> WorkerHeartbeat:
        """Update `progress`, and return a heartbeat. The step is reported in `NodeProgress`."""
        assert self.started_at
        now = time.monotonic()
        self.progress.observe_counter(step_counter.read(self.counter_fd))
        if stall := self.progress.observe_idle_time(self.report.stall, now, stall_after):
            stall = msgspec.structs.replace(stall, stack=self.report.stack)
        return WorkerHeartbeat(
            worker=self.process.worker,
            incarnation=self.incarnation,
            generation=0,
            step=0,
            committed=0,
            phase="user",
            in_phase=now - self.started_at,
            rss=procfs.resident_bytes(self.process.pid),
            stall=stall,
            waits=waits,
            replication_error=self.replication_error,
            saving_seconds=self.progress.counter.saving_before,
        )

    def describe_exit(self, exited: Exited, now: float) -> Exited:
        """Update `progress`, and add the rank's error and position to `exited`."""
        counter = step_counter.read(self.counter_fd)
        self.progress.observe_counter(counter)
        stall = self.final_stall.freeze(now)
        waited_seconds = self.final_stall.waited_seconds(now)
        lifetime = now - (self.started_at or now)
        silence = min(lifetime, now - self.reported_at)
        return msgspec.structs.replace(
            exited,
            worked_seconds=self.progress.worked_seconds(lifetime),
            # A script that executes another program never reports the end of its setup.
            before_first_collective=self.is_in_setup and silence < ASSUMED_SETUP,
            error=self.error,
            unsaved_result=self.final_save_error or self.copy_error,
            left_loop_early=self.is_training_unfinished,
            stack=self.report.stack,
            stall=stall,
            step=counter.step,
            in_first_accumulation=bool(counter.in_first_accumulation),
            queued_steps=max(0, counter.launched_step - counter.step),
            idle_seconds=waited_seconds if counter.step == UNKNOWN else now - counter.step_at,
        )
