"""The agent's view of one rank process in restart mode."""

from __future__ import annotations

import dataclasses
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
from .final_stall import FinalStall
from .progress import RankProgress
from .worker_process import WorkerProcess


@dataclasses.dataclass(slots=True)
class RankProcess:
    """The agent's handle of one restart-mode process, which is either idle or running a rank.

    `Ranks` updates the fields from the rank's control messages. To stop the rank, it sets
    `stop_requested` and `deferred_signal`. It then calls `send_deferred_signal`, either immediately
    or, in a graceful stop, once the rank has saved or left its loop.

    Attributes:
        channel: The control socket.
        port: Reserved for the store of rank 0, or for TensorFlow's server.
        started_at: Monotonic time at which the script was started; None while the process is idle.
        progress: The latest periodic report.
        training: The rates and the idle time that are derived from the reports.
        error: The exception that the script raised before any stop request.
        unsaved_result: Why the final checkpoint is not durable.
        attached: The script uses `reknit.State`.
        step_counter: The file descriptor of the step counter of `reknit.State`.
        looping: The script is in `state.loop()`, and can save before it stops.
        replaces_sigterm: `State` defers a SIGTERM that would otherwise end the process immediately.
        awaits_kill: SIGKILL replaces the stop signal, so that the script's handler cannot save, for
            example before a rollback.
        is_saving: It is writing a final checkpoint.
        ready_to_stop: It has saved, and waits for the signal.
        deferred_signal: The stop signal, until it has been sent.
    """

    channel: socket.socket
    port: socket.socket
    incarnation: int
    started_at: float | None = None
    progress: Progress | None = None
    training: RankProgress = dataclasses.field(default_factory=RankProgress)
    final_stall: FinalStall = dataclasses.field(default_factory=FinalStall)
    error: RankError | None = None
    replication_error: str | None = None
    unsaved_result: str | None = None
    stop_requested: bool = False
    attached: bool = False
    step_counter: int | None = None
    looping: bool = False
    replaces_sigterm: bool = False
    awaits_kill: bool = False
    is_saving: bool = False
    ready_to_stop: bool = False
    deferred_signal: int | None = None

    @property
    def address(self) -> str:
        """The address of the port that is reserved for this rank process, as ``host:port``."""
        return join(*self.port.getsockname()[:2])

    @property
    def stack(self) -> str:
        """The latest Python stack that the rank has reported, which may be empty."""
        return "" if self.progress is None else self.progress.stack

    @property
    def can_save(self) -> bool:
        """Whether the rank may save its state before it stops."""
        return self.looping and not self.awaits_kill

    @property
    def was_signaled(self) -> bool:
        """Whether the stop signal has been sent."""
        return self.stop_requested and self.deferred_signal is None

    def observe_progress(self, progress: Progress, now: float) -> None:
        """Record a periodic report of the rank."""
        self.progress = progress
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
        self.training.observe_counter(step_counter.read(self.step_counter))
        stall = None if self.progress is None else self.progress.stall
        stall = self.training.with_idle_time(stall, time.monotonic(), stall_after)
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

    def send_deferred_signal(self, running: WorkerProcess) -> None:
        """Send the stop signal to the rank's process group, if one is pending."""
        number = self.deferred_signal
        self.deferred_signal = None
        if number is None:
            return

        if self.awaits_kill:
            number = signal.SIGKILL
        else:
            with suppress(OSError):
                agent_channel.send(self.channel, agent_channel.Terminating())
        try:
            os.killpg(running.handle.pid, number)
        except ProcessLookupError:  # The process has not created its group yet, or has exited.
            running.signal(number)
        if number == signal.SIGTERM and self.replaces_sigterm:
            # A rank that is blocked in a collective would not run the handler.
            running.signal(signal.SIGKILL)
        if self.ready_to_stop:
            with suppress(ConnectionError):
                agent_channel.send(self.channel, agent_channel.SignalSent())

    def close(self) -> None:
        """Close the control socket, the reserved port and the step counter."""
        self.channel.close()
        self.port.close()
        if self.step_counter is not None:
            os.close(self.step_counter)
