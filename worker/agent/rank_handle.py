"""The agent's view of one rank process in restart mode."""

from __future__ import annotations

import dataclasses
import enum
import os
import signal
import socket
import time
from contextlib import suppress

import msgspec

from reknit.config.address import join
from reknit.events import RankError, Waits, WorkerHeartbeat
from reknit.worker.process import agent_channel, step_counter
from reknit.worker.process.agent_channel import Progress

from . import procfs
from .decision.inputs import Exited
from .final_stall import FinalStall
from .progress import RankProgress
from .worker_process import WorkerProcess

_OUTSIDE_LOOP = agent_channel.Looping(looping=False)


class StopPhase(enum.Enum):
    """The progress of the agent's request that a rank stop."""

    NOT_REQUESTED = enum.auto()
    DEFERRED = enum.auto()  # The signal waits until the rank has saved or left its loop.
    SIGNALED = enum.auto()


class RankStop:
    """Chooses a rank's stop signal, and defers it while the rank saves its state.

    Only `request` and `send_deferred_signal` send anything. The other methods only record
    state. The usual sequences are:

    - Graceful stop: `request` sends a message. When the rank has saved, the agent calls
      `mark_saved`, `RankProcess.end_loop` and `send_deferred_signal`. `end_loop` makes the rank
      count as outside its loop, so that no SIGKILL follows the signal.
    - Forced stop: `request` sends the signal immediately.
    - Kill: after `use_sigkill`, every stop is forced, even with `graceful`, and sends SIGKILL.
    - External SIGTERM: a scheduler signals the rank directly, and `reknit.State` defers the signal.
      If the script leaves its loop with that signal pending, `observe_loop` records it, and
      `send_deferred_signal` sends it again. The phase remains `NOT_REQUESTED`.
    """

    def __init__(self, channel: socket.socket) -> None:
        self._channel = channel
        self._phase = StopPhase.NOT_REQUESTED
        # The agent's stop signal, or an external SIGTERM that must be sent again.
        self._deferred_signal: int | None = None
        self._loop = _OUTSIDE_LOOP  # The rank's latest report on `state.loop()`.
        self._uses_sigkill = False
        self._has_saved = False

    @property
    def phase(self) -> StopPhase:
        """The current phase."""
        return self._phase

    @property
    def is_looping(self) -> bool:
        """Whether the script is in `state.loop()`, where it can save before it stops."""
        return self._loop.looping

    def request(
        self,
        process: WorkerProcess,
        signum: int,
        message: agent_channel.StopRequested,
        *,
        graceful: bool,
    ) -> None:
        """Send the rank `message` if it can save, and otherwise the signal `signum`."""
        self._phase = StopPhase.DEFERRED
        self._deferred_signal = signum
        if graceful and self.is_looping and not self._uses_sigkill:
            with suppress(ConnectionError):
                agent_channel.send(self._channel, message)
        else:
            self.send_deferred_signal(process)

    def observe_loop(self, message: agent_channel.Looping) -> None:
        """Record that the script has entered or left its loop."""
        self._loop = message
        if message.sigterm_pending and self._deferred_signal is None:
            self._deferred_signal = signal.SIGTERM

    def mark_saved(self) -> None:
        """Record that the rank has saved, and waits for the signal and for `SignalSent`."""
        self._has_saved = True

    def use_sigkill(self) -> None:
        """Replace the stop signal with SIGKILL, so that the script's handler cannot save."""
        self._uses_sigkill = True

    def send_deferred_signal(self, process: WorkerProcess) -> None:
        """Send the deferred signal, if any, to the rank's process group.

        If the script has no SIGTERM handler, it should exit immediately, as under torchrun. Inside
        its loop, however, `reknit.State` installs a handler (`replaces_sigterm`), which cannot run
        while the rank is blocked in a collective. SIGKILL therefore follows SIGTERM in that case.
        """
        signum = self._deferred_signal
        self._deferred_signal = None
        if signum is None:
            return
        if self._phase is StopPhase.DEFERRED:
            self._phase = StopPhase.SIGNALED

        if self._uses_sigkill:
            signum = signal.SIGKILL
        else:
            # Without this message, `state.loop()` would defer the signal like an external one.
            with suppress(OSError):
                agent_channel.send(self._channel, agent_channel.Terminating())
        try:
            os.killpg(process.handle.pid, signum)
        except ProcessLookupError:  # The process has not created its group yet, or has exited.
            process.signal(signum)
        if signum == signal.SIGTERM and self._loop.replaces_sigterm:
            process.signal(signal.SIGKILL)
        if self._has_saved:  # The rank is waiting for this confirmation.
            with suppress(ConnectionError):
                agent_channel.send(self._channel, agent_channel.SignalSent())


@dataclasses.dataclass(slots=True)
class RankProcess:
    """The agent's handle of one restart-mode process, which is either idle or running a rank.

    The agent creates the handle after the fork, and calls `mark_started` when it assigns a rank.
    It then records the rank's messages with `attach` and the `observe_*` methods. The handle owns
    both sockets and the step counter, which `close` releases after the process has exited.

    Attributes:
        channel: The control socket.
        reserved_socket: Reserved for the store of rank 0, or for TensorFlow's server.
        started_at: Monotonic time at which the script was started; None while the process is idle.
        latest_report: The latest periodic report.
        training: The rates and the idle time that are derived from the reports.
        error: The exception that the script raised before any stop request.
        unsaved_result: Why the final checkpoint is not durable.
        step_counter_fd: The file descriptor of the step counter of `reknit.State`.
        is_saving: The rank is writing a final checkpoint.
    """

    channel: socket.socket
    reserved_socket: socket.socket
    incarnation: int
    started_at: float | None = None
    latest_report: Progress | None = None
    training: RankProgress = dataclasses.field(default_factory=RankProgress)
    final_stall: FinalStall = dataclasses.field(default_factory=FinalStall)
    error: RankError | None = None
    replication_error: str | None = None
    unsaved_result: str | None = None
    step_counter_fd: int | None = None
    is_saving: bool = False
    stop: RankStop = dataclasses.field(init=False)

    def __post_init__(self) -> None:
        self.stop = RankStop(self.channel)

    @property
    def address(self) -> str:
        """The address of the port that is reserved for this rank process, as ``host:port``."""
        return join(*self.reserved_socket.getsockname()[:2])

    @property
    def attached(self) -> bool:
        """Whether the script uses `reknit.State`."""
        return self.step_counter_fd is not None

    @property
    def stack(self) -> str:
        """The latest Python stack that the rank has reported, which may be empty."""
        return "" if self.latest_report is None else self.latest_report.stack

    def observe_loop(self, message: agent_channel.Looping) -> None:
        """Record that the script has entered or left `state.loop()`."""
        self.stop.observe_loop(message)
        self.training.observe_looping(time.monotonic(), looping=message.looping)

    def mark_started(self) -> None:
        """Record that the process starts to run the script."""
        self.started_at = time.monotonic()

    def attach(self, step_counter_fd: int) -> None:
        """Record that the script uses `reknit.State`, and take ownership of its step counter."""
        if self.step_counter_fd is not None:  # The script has retried after a failed setup.
            os.close(self.step_counter_fd)
        self.step_counter_fd = step_counter_fd

    def observe_error(self, error: RankError) -> None:
        """Record the script's exception, unless a stop request may have caused it."""
        if self.stop.phase is StopPhase.NOT_REQUESTED:
            self.error = error
            self.final_stall.freeze(time.monotonic())

    def start_final_save(self) -> None:
        """Record that the rank is writing a final checkpoint."""
        self.is_saving = True

    def end_final_save(self) -> None:
        """Record that the final save has ended."""
        self.is_saving = False

    def observe_replication(self, message: agent_channel.ReplicationChanged) -> None:
        """Record whether the replication of snapshots is failing."""
        self.replication_error = message.error

    def observe_result(self, message: agent_channel.ResultChanged) -> None:
        """Record whether the final checkpoint is durable."""
        self.unsaved_result = message.error

    def end_loop(self) -> None:
        """Record that the rank runs no further step, because it waits to be stopped."""
        self.observe_loop(_OUTSIDE_LOOP)

    def observe_progress(self, progress: Progress, now: float) -> None:
        """Record a periodic report of the rank."""
        self.latest_report = progress
        self.final_stall.observe(now, progress)
        self.training.observe_report(now, progress.collective_count, progress.metrics)

    def heartbeat(
        self, worker: str, pid: int, waits: Waits | None, stall_after: float
    ) -> WorkerHeartbeat:
        """Read the step counter of the running rank, and return its heartbeat.

        `generation`, `step` and `committed` are placeholders. Restart mode reports its step in
        `NodeProgress`.
        """
        assert self.started_at is not None
        self.training.observe_counter(self.read_counter())
        stall = None if self.latest_report is None else self.latest_report.stall
        stall = self.training.observe_idle_time(stall, time.monotonic(), stall_after)
        if stall is not None:
            stall = msgspec.structs.replace(stall, stack=self.stack)
        return WorkerHeartbeat(
            worker=worker,
            incarnation=self.incarnation,
            generation=0,
            step=0,
            committed=0,
            phase="user",
            in_phase=time.monotonic() - self.started_at,
            rss=procfs.resident_bytes(pid),
            stall=stall,
            waits=waits,
            replication_error=self.replication_error,
            saving_seconds=self.training.counter.saving_before,
        )

    def read_counter(self) -> step_counter.CounterReading:
        """Return the contents of the step counter. The step is unknown before `attach`."""
        return step_counter.read(self.step_counter_fd)

    def request_stop(
        self,
        process: WorkerProcess,
        signum: int,
        message: agent_channel.StopRequested,
        *,
        graceful: bool,
    ) -> None:
        """Record where the rank is stalled, and then stop it. See `RankStop.request`."""
        self.final_stall.freeze(time.monotonic())
        self.stop.request(process, signum, message, graceful=graceful)

    def record_exit(self, exited: Exited, counter: step_counter.CounterReading) -> Exited:
        """Record the final `counter`, and return `exited` with the rank's error and progress."""
        stall = self.final_stall.freeze(exited.now)
        idle_seconds = self.final_stall.waited_seconds(exited.now)
        if counter.step != step_counter.UNKNOWN:
            idle_seconds = exited.now - counter.step_at
        self.training.observe_counter(counter)
        lifetime = 0.0 if self.started_at is None else exited.now - self.started_at
        return dataclasses.replace(
            exited,
            worked_seconds=self.training.worked_seconds(lifetime),
            error=self.error,
            unsaved_result=self.unsaved_result,
            stack=self.stack,
            stall=stall,
            step=counter.step,
            in_first_accumulation=bool(counter.in_first_accumulation),
            queued_steps=max(0, counter.launched_step - counter.step),
            idle_seconds=idle_seconds,
        )

    def close(self) -> None:
        """Close the control socket, the reserved port and the step counter."""
        self.channel.close()
        self.reserved_socket.close()
        if self.step_counter_fd is not None:
            os.close(self.step_counter_fd)
