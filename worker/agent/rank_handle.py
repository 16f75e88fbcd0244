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
    """The agent's handle of one restart-mode process, which is either idle or running a rank."""

    channel: socket.socket
    port: socket.socket  # Reserved for the store of rank 0, or for TensorFlow's server.
    incarnation: int
    started_at: float | None = None  # Monotonic time at which the script was started.
    progress: Progress | None = None
    training: RankProgress = dataclasses.field(default_factory=RankProgress)
    final_stall: FinalStall = dataclasses.field(default_factory=FinalStall)
    error: RankError | None = None
    replication_error: str | None = None
    unsaved_result: str | None = None  # Why the final checkpoint is not durable.
    stop_requested: bool = False
    attached: bool = False  # The script uses `reknit.State`.
    step_counter: int | None = None  # The file descriptor of the step counter of `reknit.State`.
    looping: bool = False  # The script is in `state.loop()`, and can save before it stops.
    # `State` defers a SIGTERM that would otherwise end the process immediately.
    replaces_sigterm: bool = False
    # The script's signal handler must not save, for example before a rollback.
    awaits_kill: bool = False
    is_saving: bool = False  # It is writing a final checkpoint.
    ready_to_stop: bool = False  # It has saved, and waits for the signal.
    deferred_signal: int | None = None  # Sent once the rank has saved.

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
        """Read the step counter of the running rank, and return its heartbeat."""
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
