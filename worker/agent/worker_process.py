"""The agent's handle of a worker process: its arguments, exit detection and output pipes."""

from __future__ import annotations

import dataclasses
import os
import signal
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING

from reknit.config.child_process_env import (
    AgentContext,
    RunContext,
    WorkerContext,
    matching_fields,
    to_env,
)
from reknit.worker.process.liveness_lock import LivenessLock
from reknit.worker.process.script_runner import WorkerSpec

from . import procfs
from .decision.actions import Fork
from .decision.inputs import Exited
from .forkserver import ProcessHandle
from .output import Console, OutputPipe, SeenTracebacks
from .worker_logs import WorkerLogs

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop


def worker_spec(
    agent_context: AgentContext,
    action: Fork,
    incarnation: int,
    *,
    threads: int,
    sources: str = "",  # Path of the snapshot of the script's source.
    trace: str = "",  # The traceparent of the worker's startup.
    memory: tuple[str, ...] = (),  # Paths of the shared memory files for state snapshots.
) -> WorkerSpec:
    """Build the specification from which the forkserver starts a worker."""
    context = WorkerContext(
        **matching_fields(RunContext, agent_context, without=("endpoint",)),
        endpoint=agent_context.endpoint.acting_as("worker", agent_context.job, action.worker),
        worker=action.worker,
        incarnation=incarnation,
        attempt=action.fork_count,
        device=action.device,
        sources=sources,
        trace=trace,
        asked_at=time.time_ns(),
        memory=memory,
        local_workers=max(1, agent_context.nproc),
    )
    return WorkerSpec(
        worker=action.worker,
        context=to_env(context),
        script=agent_context.script,
        args=agent_context.args,
        module=agent_context.module,
        threads=threads,
        low_priority=action.low_priority,
    )


@dataclasses.dataclass(frozen=True, slots=True)
class ForkedProcess:
    """A forked worker or standby, with the agent's ends of its connections."""

    handle: ProcessHandle
    lock: LivenessLock | None
    channel: socket.socket | None  # The channel of a rank.
    imports: socket.socket  # The channel that reports its imports, and activates a standby.
    shared: tuple[str, ...]  # The modules that it has inherited.

    def close(self) -> None:
        """Close the connections to a process that has not become a worker."""
        for connection in (
            self.handle.stdout,
            self.handle.stderr,
            self.lock,
            self.channel,
            self.imports,
        ):
            if connection is not None:
                connection.close()


_WAIT_TIMEOUT = 10.0
"""Timeout in seconds of each wait on the liveness lock.

The worker's death ends the wait immediately.
"""


class LivenessLocks:
    """Creates the liveness locks of workers, and warns once if they are unsupported."""

    def __init__(self, report: Callable[[str], None]) -> None:
        self._report = report
        self._is_supported = True

    def create(self) -> LivenessLock | None:
        """Return a lock that the kernel releases when its worker dies, if that is supported."""
        if self._is_supported:
            try:
                return LivenessLock.make()
            except OSError as error:
                self.disable(str(error))
        return None

    def disable(self, reason: str) -> None:
        """Disable liveness locks, and warn that the deaths of workers will be detected later."""
        if self._is_supported:
            self._is_supported = False
            self._report(
                f"worker deaths will only be detected when the process is reaped: {reason}"
            )


class ExitWatcher:
    """Waits on a worker's liveness lock in a thread, until the worker terminates.

    Call `start` once the worker is running, and always `end` after reaping it. The callback runs at
    most once, as soon as the kernel starts to tear down the process.

    The thread owns the lock once it has started. Otherwise `end` closes the lock.
    """

    def __init__(self, lock: LivenessLock | None, pid: int) -> None:
        self._lock = lock
        self._pid = pid
        self._stopped = False
        self._thread: threading.Thread | None = None

    def start(self, on_death: Callable[[], None]) -> bool:
        """Start the thread that waits for the worker's death, if it is not already running.

        Returns False if the worker does not hold the liveness lock that the thread would wait on.
        """
        if self._stopped or self._lock is None:
            return False
        if self._thread is None and self._lock.holder == self._pid:
            self._thread = threading.Thread(
                target=self._watch,
                args=(self._lock, on_death),
                name=f"deathwatch-{self._pid}",
                daemon=True,
            )
            self._thread.start()
        return self._thread is not None

    def end(self) -> None:
        """Stop watching a worker process that has been reaped, and close its liveness lock."""
        self._stopped = True
        if self._thread is None and self._lock is not None:
            self._lock.close()
        self._lock = None

    def _watch(self, lock: LivenessLock, on_death: Callable[[], None]) -> None:
        try:
            while not lock.wait_for_release(_WAIT_TIMEOUT):
                if self._stopped:
                    return
            # An exec also releases the lock. The process then keeps running without being watched.
            if not self._stopped and procfs.is_ending(self._pid):
                on_death()
        except OSError:
            return  # The exit is still detected when the process is reaped.
        finally:
            lock.close()


_CONGESTION_PAUSE = 0.05


class WorkerProcess:
    """A running worker process, with its output streams and log file.

    The agent calls `attach` after the fork. Once the process is reaped, it calls `detach` and
    `build_exit_input`. It calls `close` only after waiting for the orphans, which may still write
    to the pipes.
    """

    def __init__(
        self,
        worker: str,
        handle: ProcessHandle,
        watch: ExitWatcher,  # Detects the death of the process before it is reaped.
        logs: WorkerLogs,
        *,
        console: Console,
        seen: SeenTracebacks,
        oom_kills: procfs.OomKills,  # The counters at the time of the fork.
    ) -> None:
        self.handle = handle
        self.watch = watch
        self._worker = worker
        self._logs = logs
        self.out = OutputPipe(handle.stdout.fileno(), worker, logs, console, error=False, seen=seen)
        self.err = OutputPipe(handle.stderr.fileno(), worker, logs, console, error=True, seen=seen)
        # Latest step in the worker's heartbeats; -1 before the first one.
        self.step = -1
        self._oom_kills_at_fork = oom_kills
        # Whether the process has been reaped.
        self.ended = False
        self._is_congested: Callable[[], bool] = lambda: False

        self._loop: AbstractEventLoop | None = None

    def record_step(self, step: int) -> None:
        """Record the step of a heartbeat, unless a later one is known."""
        self.step = max(self.step, step)

    def pause_output_while(self, is_congested: Callable[[], bool]) -> None:
        """Leave the output in the pipes whenever `is_congested` returns True."""
        self._is_congested = is_congested

    def attach(self, loop: AbstractEventLoop, exited: Callable[[], object]) -> None:
        """Register the worker's output pipes and its exit callback with an event loop."""
        self._loop = loop

        def resume(stream: OutputPipe) -> None:
            if not self.ended:
                loop.add_reader(stream.fd, read, stream)

        def read(stream: OutputPipe) -> None:
            if self._is_congested():
                loop.remove_reader(stream.fd)
                loop.call_later(_CONGESTION_PAUSE, resume, stream)
                return
            stream.read()
            if stream.ended:
                loop.remove_reader(stream.fd)

        for stream in (self.out, self.err):
            loop.add_reader(stream.fd, read, stream)
        loop.add_reader(self.handle.process.sentinel, exited)

    def detach(self) -> None:
        """Remove an exited worker from the event loop, and drain its pipes without blocking."""
        self.ended = True
        self.watch.end()
        if self._loop is not None:
            for fd in (self.handle.process.sentinel, self.out.fd, self.err.fd):
                self._loop.remove_reader(fd)
        self.drain_output()

    def build_exit_input(self, code: int, now: float, *, orphaned: bool) -> Exited:
        """Return the reducer input that describes the worker's exit.

        Call this after its output has been drained.
        """
        oom_kills = self._oom_kills_at_fork
        if code == -signal.SIGKILL:
            oom_kills = procfs.oom_kills()
        path = self._logs.path(self._worker)
        log = "" if path is None else str(path)
        return Exited(
            worker=self._worker,
            pid=self.handle.pid,
            code=code,
            now=now,
            out_of_memory=oom_kills.cgroup > self._oom_kills_at_fork.cgroup,
            machine_out_of_memory=oom_kills.machine > self._oom_kills_at_fork.machine,
            orphaned=orphaned,
            stderr_tail=self.err.tail,
            step=self.step,
            log=log,
        )

    def signal(self, number: int) -> None:
        """Send a signal to the worker process, if it still exists."""
        with suppress(ProcessLookupError):
            os.kill(self.handle.pid, number)

    def kill(self) -> None:
        """Send SIGKILL to the worker and its process group."""
        with suppress(ProcessLookupError):
            # The worker calls setsid before the script starts, so it has its own process group.
            os.killpg(self.handle.pid, signal.SIGKILL)
        self.signal(signal.SIGKILL)

    def drain_output(self) -> None:
        """Read the remaining output from the worker's pipes."""
        for stream in (self.out, self.err):
            stream.finish()

    def close(self) -> None:
        """Read the worker's remaining output, and close its pipes, log file and process handle."""
        self.drain_output()
        self.handle.stdout.close()
        self.handle.stderr.close()
        self._logs.close(self._worker)
        self.handle.process.close()
