"""The table of the worker processes that run on this node."""

from __future__ import annotations

import asyncio
import signal
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from reknit.config.child_process_env import AgentContext

from . import procfs
from .decision.inputs import Dying, Input
from .orphans import OrphanKiller, WorkerDeath
from .output import Console, SeenTracebacks
from .worker_logs import WorkerLogs
from .worker_process import ExitWatcher, ForkedProcess, LivenessLocks, WorkerProcess


class LocalWorkers:
    """The running worker processes of one node, with their logs and orphans.

    The agent calls `add` after a fork. Once the process is reaped, it calls `remove`,
    `kill_orphans`, and then `clean_up_worker`. The dictionaries are keyed by worker ID. A `guard`
    argument is the PID of the subreaper that adopts the orphans.
    """

    def __init__(
        self, context: AgentContext, console: Console, dispatch: Callable[[Input], None]
    ) -> None:
        self._node = context.node
        self._console = console
        self._dispatch = dispatch
        self.liveness_locks = LivenessLocks(self._report)
        self.running: dict[str, WorkerProcess] = {}
        self.forked: dict[str, ForkedProcess] = {}  # The connections of each running process.
        self.orphan_killer = OrphanKiller()
        self._seen_tracebacks = SeenTracebacks()
        log_directory = Path(context.log_dir) if context.log_dir else None
        self.logs = WorkerLogs(log_directory)

    def add(
        self, worker: str, process: ForkedProcess, incarnation: int, oom_kills: procfs.OomKills
    ) -> WorkerProcess:
        """Record a new process, and start its section of the worker's log."""
        handle = process.handle
        lock = process.lock
        heading = f"--- {worker}, incarnation {incarnation}, pid {handle.pid} ---\n"
        self.logs.write(worker, heading.encode())
        running = WorkerProcess(
            worker,
            handle,
            ExitWatcher(lock, handle.pid),
            self.logs,
            console=self._console,
            seen=self._seen_tracebacks,
            oom_kills=oom_kills,
        )
        self.running[worker] = running
        self.forked[worker] = process
        return running

    def remove(self, worker: str) -> None:
        """Forget a reaped process, and close its import channel."""
        self.running.pop(worker, None)
        self.forked.pop(worker).imports.close()

    def pids(self) -> dict[str, int]:
        """Return the PID of each running worker."""
        return {worker: running.handle.pid for worker, running in self.running.items()}

    def ring_step(self) -> int | None:
        """Return the number of steps that the local ring workers have committed, if it is known."""
        step = 0
        for process in self.forked.values():
            if process.lock is None:
                return None
            step = max(step, process.lock.step)
        return step

    def forward_signal(self, number: int) -> None:
        """Forward a signal to each worker whose training script has installed a handler for it."""
        unhandled = []
        for worker, running in self.running.items():
            if procfs.handles_signal(running.handle.pid, number):
                running.signal(number)
            else:
                unhandled.append(worker)
        if unhandled:
            name = signal.Signals(number).name
            self._report(
                f"{name} was not forwarded to {', '.join(unhandled)}, because the script has no "
                "handler for it"
            )

    def watch(self, worker: str, running: WorkerProcess) -> None:
        """Dispatch `Dying` as soon as the kernel starts to tear down a process."""
        loop = asyncio.get_running_loop()

        def notify() -> None:
            with suppress(RuntimeError):  # The loop is closed because the agent is exiting.
                loop.call_soon_threadsafe(self._on_dying, worker, running)

        if not running.watch.start(notify):
            self.liveness_locks.disable(f"{worker} does not hold its liveness lock")

    def _on_dying(self, worker: str, running: WorkerProcess) -> None:
        """Report a terminating worker together with the local workers that are also dying."""
        if running.ended:
            return
        pids = self.pids()
        pids.pop(worker, None)
        also_dying = tuple(other for other in pids if procfs.is_terminating(pids[other]))
        self._dispatch(Dying(worker, running.handle.pid, time.monotonic(), also_dying))

    def record_descendants(self, guard: int | None) -> None:
        """Record the subprocesses of the workers, so that `kill_orphans` can find them later."""
        self.orphan_killer.observe(self.pids(), guard)

    def kill_orphans(self, worker: str, pid: int, guard: int | None, *, delay: float) -> None:
        """Start to kill the orphans of a removed worker after `delay` seconds."""
        self.orphan_killer.start_killing(WorkerDeath(worker, pid, self.pids(), guard), delay=delay)

    async def clean_up_worker(self, worker: str, running: WorkerProcess) -> None:
        """Wait until a dead worker's orphans have exited, and read its remaining output."""
        orphans = await self.orphan_killer.wait_for_exit(worker)
        if orphans:
            self._report(
                f"{worker}: orphaned processes are still running after SIGKILL: PID "
                f"{', '.join(map(str, sorted(orphans)))}"
            )
        running.close()

    def _report(self, text: str) -> None:
        self._console.report(self._node, text)
