"""The agent's handle for a worker process, including its arguments, exit detection and output pipes."""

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
from .decision.state import Exited, Fork
from .forkserver import ProcessHandle
from .output import Console, Output, SeenTracebacks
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
        attempt=action.attempt,
        device=action.device,
        sources=sources,
        trace=trace,
        asked_at=time.time_ns(),
        memory=memory,
        local_workers=max(1, agent_context.nproc),
    )
    return WorkerSpec(
        action.worker,
        to_env(context),
        agent_context.script,
        agent_context.args,
        agent_context.module,
        threads,
        low_priority=action.low_priority,
    )


@dataclasses.dataclass(frozen=True, slots=True)
class ForkedProcess:
    """A process that has been forked as a worker or a standby, with the agent's ends of its connections."""

    handle: ProcessHandle
    line: LivenessLock | None
    channel: socket.socket | None  # The channel of a rank.
    imports: socket.socket
    shared: tuple[str, ...]  # The modules that it has inherited.

    def close(self) -> None:
        """Close the connections to a process that has not become a worker."""
        for connection in (
            self.handle.stdout,
            self.handle.stderr,
            self.line,
            self.channel,
            self.imports,
        ):
            if connection is not None:
                connection.close()


# ------------------------------------------------------------------------------------------- Early detection of a death
# Create an `ExitWatcher` for each process, and start it once the worker is known to be running. Its
# thread invokes the callback at most once, as soon as the kernel starts to tear down the process.
# Always stop it after reaping the process.


_WAIT_TIMEOUT = 10.0
"""Timeout in seconds of each wait on the liveness lock.

The worker's death ends the wait immediately.
"""


class LivenessLocks:
    """Creates the locks through which the agent detects worker deaths early, and warns once if they are unsupported."""

    def __init__(self, report: Callable[[str], None]) -> None:
        self._report = report
        self._possible = True

    def make(self) -> LivenessLock | None:
        """Return a lock that the kernel releases when the new worker dies, or None if such locks are unsupported."""
        if self._possible:
            try:
                return LivenessLock.make()
            except OSError as error:
                self.missing(str(error))
        return None

    def missing(self, why: str) -> None:
        """Disable liveness locks, and warn that the deaths of workers will be detected later."""
        if self._possible:
            self._possible = False
            self._report(f"worker deaths will only be detected when the process is reaped: {why}")


class ExitWatcher:
    """Waits in a thread for a worker process to terminate, using the agent's end of the worker's liveness lock."""

    def __init__(self, line: LivenessLock | None, pid: int) -> None:
        self._line = line
        self._pid = pid
        self._stopped = False
        self._thread: threading.Thread | None = None

    def start(self, on_death: Callable[[], None]) -> bool:
        """Start the thread that waits for the worker's death, if it is not already running.

        Returns False if the worker does not hold the liveness lock that the thread would wait on.
        """
        if self._stopped or self._line is None:
            return False
        if self._thread is None and self._line.holder == self._pid:
            self._thread = threading.Thread(
                target=self._watch,
                args=(self._line, on_death),
                name=f"deathwatch-{self._pid}",
                daemon=True,
            )
            self._thread.start()
        return self._thread is not None

    def end(self) -> None:
        """Stop watching a worker process that has been reaped, and close its liveness lock."""
        self._stopped = True
        if self._thread is None and self._line is not None:
            self._line.close()
        self._line = None

    def _watch(self, line: LivenessLock, on_death: Callable[[], None]) -> None:
        try:
            while not line.broken(_WAIT_TIMEOUT):
                if self._stopped:
                    return
            # An exec also releases the lock. The process then keeps running without being watched.
            if not self._stopped and procfs.is_ending(self._pid):
                on_death()
        except OSError:
            return  # The exit is still detected when the process is reaped.
        finally:
            line.close()


# ---------------------------------------------------------------------------------------------------------- The process


_CONGESTION_PAUSE = 0.05


class WorkerProcess:
    """A running worker process, with its output streams and log file."""

    def __init__(
        self,
        worker: str,
        handle: ProcessHandle,
        watch: ExitWatcher,  # Detects the death of the process before it is reaped.
        logs: WorkerLogs,
        *,
        display: Console,
        seen: SeenTracebacks,
    ) -> None:
        self.handle = handle
        self.watch = watch
        self._worker = worker
        self._logs = logs
        self.out = Output(handle.stdout.fileno(), worker, logs, display, error=False, seen=seen)
        self.err = Output(handle.stderr.fileno(), worker, logs, display, error=True, seen=seen)
        self.step = -1  # Latest step in the worker's heartbeats; -1 before the first one.
        # OOM kill counters of the cgroup and of the machine at the time of the fork.
        self.oom_kills = 0, 0
        self.ended = False  # Whether the process has been reaped.
        # While true, the output is left in the pipes.
        self.is_congested: Callable[[], bool] = lambda: False
        self._loop: AbstractEventLoop | None = None

    def hook(self, loop: AbstractEventLoop, exited: Callable[[], object]) -> None:
        """Register the worker's output pipes and its exit callback with an event loop."""
        self._loop = loop

        def resume(stream: Output) -> None:
            if not self.ended:
                loop.add_reader(stream.fd, read, stream)

        def read(stream: Output) -> None:
            if self.is_congested():
                loop.remove_reader(stream.fd)
                loop.call_later(_CONGESTION_PAUSE, resume, stream)
                return
            stream.read()
            if stream.ended:
                loop.remove_reader(stream.fd)

        for stream in (self.out, self.err):
            loop.add_reader(stream.fd, read, stream)
        loop.add_reader(self.handle.process.sentinel, exited)

    def unhook(self) -> None:
        """Remove an exited worker from the event loop, and drain its output pipes without waiting for EOF."""
        self.ended = True
        self.watch.end()
        if self._loop is not None:
            for fd in (self.handle.process.sentinel, self.out.fd, self.err.fd):
                self._loop.remove_reader(fd)
        self.finish()

    def exited(self, worker: str, code: int, now: float, *, orphaned: bool) -> Exited:
        """Return the reducer input that describes the worker's exit.

        Call this after its output has been drained.
        """
        killed = code == -signal.SIGKILL
        return Exited(
            worker=worker,
            pid=self.handle.pid,
            code=code,
            now=now,
            out_of_memory=killed and procfs.oom_kills() > self.oom_kills[0],
            machine_short=killed and procfs.machine_oom_kills() > self.oom_kills[1],
            orphaned=orphaned,
            stderr_tail=self.err.tail,
            step=self.step,
            log=str(self._logs.path(worker) or ""),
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

    def finish(self) -> None:
        """Read the remaining output from the worker's pipes."""
        for stream in (self.out, self.err):
            stream.finish()

    def close(self) -> None:
        """Read the worker's remaining output, and close its pipes, log file and process handle."""
        self.finish()
        self.handle.stdout.close()
        self.handle.stderr.close()
        self._logs.close(self._worker)
        self.handle.process.close()
