"""The agent's view of one rank process in restart mode."""

from __future__ import annotations

import dataclasses
import os
import socket
import time

import msgspec

from reknit.config.address import join
from reknit.events import RankError, Waits, WorkerHeartbeat
from reknit.worker.process import agent_channel, step_counter
from reknit.worker.process.agent_channel import Progress

from . import procfs
from .decision.inputs import Exited
from .final_stall import FinalStall
from .progress import RankProgress
from .rank_stop import OUTSIDE_LOOP, RankStop, StopPhase
from .worker_process import WorkerProcess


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
        progress: The rates and the idle time that are derived from the reports.
        final_stall: Where the rank was waiting at its exception, stop request or exit. The first of
            these events freezes the value, so that the shutdown cannot change it.
        error: The exception that the script raised before any stop request.
        replication_error: Why the replication of snapshots is failing.
        final_save_error: Why the final checkpoint is not durable.
        step_counter_fd: The file descriptor of the step counter of `reknit.State`.
        is_saving: The rank is writing a final checkpoint.
        is_training_unfinished: The latest outermost loop has not run to its end.
        stop: Sends the stop signal, or defers it while the rank saves.
    """

    channel: socket.socket
    reserved_socket: socket.socket
    incarnation: int
    started_at: float | None = None
    latest_report: Progress | None = None
    progress: RankProgress = dataclasses.field(default_factory=RankProgress)
    final_stall: FinalStall = dataclasses.field(default_factory=FinalStall)
    error: RankError | None = None
    replication_error: str | None = None
    final_save_error: str | None = None
    step_counter_fd: int | None = None
    is_saving: bool = False
    is_training_unfinished: bool = False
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
        self.progress.observe_looping(time.monotonic(), looping=message.looping)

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
        self.final_save_error = message.error

    def end_loop(self) -> None:
        """Record that the rank runs no further step, because it waits to be stopped."""
        self.observe_loop(OUTSIDE_LOOP)

    def observe_progress(self, report: Progress, now: float) -> None:
        """Record a periodic report of the rank."""
        self.latest_report = report
        self.final_stall.observe(now, report)
        self.progress.observe_report(now, report.collective_count, report.metrics)

    def heartbeat(
        self, worker: str, pid: int, waits: Waits | None, stall_after: float
    ) -> WorkerHeartbeat:
        """Update `progress` from the step counter of the running rank, and return its heartbeat.

        The heartbeat's `generation`, `step` and `committed` are placeholders. Restart mode reports
        its step in `NodeProgress`.

        Args:
            worker: The worker's ID.
            pid: The process whose memory is reported.
            waits: The rank's recent time in collectives.
            stall_after: The idle seconds after which the heartbeat reports a stall.
        """
        assert self.started_at is not None
        self.progress.observe_counter(self.read_counter())
        stall = None if self.latest_report is None else self.latest_report.stall
        stall = self.progress.observe_idle_time(stall, time.monotonic(), stall_after)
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
            saving_seconds=self.progress.counter.saving_before,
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
        self.progress.observe_counter(counter)
        lifetime = 0.0 if self.started_at is None else exited.now - self.started_at
        return msgspec.structs.replace(
            exited,
            worked_seconds=self.progress.worked_seconds(lifetime),
            error=self.error,
            unsaved_result=self.final_save_error,
            left_loop_early=self.is_training_unfinished,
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
