"""Forks the node's processes in both modes, and follows each worker's process to its exit."""

from __future__ import annotations

import asyncio
import math
import multiprocessing
import os
import signal
import socket
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from multiprocessing.connection import Connection
from multiprocessing.context import ForkServerProcess
from pathlib import Path
from typing import TypeVar

from reknit._compat import stdlib_internals
from reknit._utils import memfd, procfs
from reknit._utils.background_tasks import Tasks, readable
from reknit.config.child_process_env import (
    AgentContext,
    RunContext,
    WorkerContext,
    fields_of,
    to_env,
)
from reknit.worker.process import agent_channel
from reknit.worker.process.environment import choose_threads
from reknit.worker.process.liveness_lock import LivenessLock
from reknit.worker.process.memory import free_memory, oom_kills
from reknit.worker.process.preloading.record import TORCH
from reknit.worker.process.script_runner import WorkerSpec
from reknit.worker.restart import rank_process
from reknit.worker.ring.job import process as ring_process

from .decision.actions import Fork
from .decision.inputs import Dying, Exited, ProcessSample
from .decision.supervisor import REAP_SECONDS
from .forkserver import Forkserver, Modules
from .orphans import Orphans
from .output import Console, OutputPipe, WorkerLogs

_SLOW_FORK_SECONDS = 30.0  # A fork that takes longer is reported on the console.
_End = TypeVar("_End", bound=Connection | socket.socket)


@dataclass(eq=False)
class Process:
    """A worker's process or a standby, with the agent's ends of its connections."""

    worker: str
    pid: int
    child: ForkServerProcess
    inherited: Modules
    stdout: Connection
    stderr: Connection
    channel: socket.socket  # Carries the messages of `agent_channel` in restart mode.
    imports: socket.socket  # Reports the script's imports, and activates a standby.
    lock: LivenessLock | None  # A ring worker holds it until it dies.
    is_watched: bool = False  # A thread waits on the lock.
    step: int = -1  # The latest step in a ring worker's heartbeats.

    # `Processes.add` sets these fields.
    out: OutputPipe = field(init=False)
    err: OutputPipe = field(init=False)

    def signal(self, number: int) -> None:
        """Send a signal to the process, if it still exists."""
        with suppress(ProcessLookupError):
            os.kill(self.pid, number)

    def kill(self) -> None:
        """Kill the process and its group, which it creates before it imports anything."""
        with suppress(ProcessLookupError):
            os.killpg(self.pid, signal.SIGKILL)
        self.signal(signal.SIGKILL)

    def drain_output(self) -> None:
        """Read what remains in the pipes."""
        self.out.finish()
        self.err.finish()

    def close(self) -> None:
        """Close the connections."""
        for connection in (self.stdout, self.stderr, self.channel, self.imports):
            connection.close()


class Processes:
    """The processes of one node. Forks raise the errors of `Forkserver.fork`.

    Attributes:
        running: The current process of each worker.
        fork_lock: Must be held during a fork and a recovery of the forkserver.
        threads: The number of intra-op threads of a worker.
    """

    def __init__(
        self,
        context: AgentContext,
        forkserver: Forkserver,
        console: Console,
        snapshot_files: tuple[str, ...] = (),
    ) -> None:
        self.running: dict[str, Process] = {}
        self.fork_lock = asyncio.Lock()
        self.forkserver = forkserver
        self.threads = choose_threads(context.threads, os.environ).number
        self.logs = WorkerLogs(Path(context.log_dir))
        self._context = context
        self._console = console
        self._snapshot_files = snapshot_files
        # The first ring worker stores the script's source here, for its replacements.
        self._sources = f"/proc/{os.getpid()}/fd/{memfd.create('reknit-sources')}"
        self._loop = asyncio.get_running_loop()
        self._fork_thread = ThreadPoolExecutor(1)
        self._tasks = Tasks()
        self.orphans = Orphans(REAP_SECONDS if context.mode == "ring" else math.inf)
        self._sweeps: dict[str, asyncio.Task[set[int]]] = {}  # The latest one of each worker.
        self._is_ring = self._uses_locks = context.mode == "ring"

    # --- Forks ---

    def spec(self, action: Fork, incarnation: int = 0, trace: str = "") -> WorkerSpec:
        """Return what a worker's process runs. `trace` is the traceparent of its startup."""
        agent = self._context
        endpoint = agent.endpoint.acting_as("worker", agent.job, action.worker)
        context = WorkerContext(
            # The command of the health check may contain a token, and only the agent runs it.
            **fields_of(RunContext, agent) | {"endpoint": endpoint, "health_check": ""},
            worker=action.worker,
            incarnation=incarnation,
            attempt=action.fork_count,
            device=action.device,
            sources=self._sources,
            trace=trace,
            asked_at=time.time_ns(),
            memory=self._snapshot_files,
            local_workers=max(1, agent.nproc),
        )
        return WorkerSpec(
            action.worker,
            to_env(context),
            agent.script,
            agent.args,
            agent.module,
            self.threads,
            low_priority=action.low_priority,
        )

    async def fork(self, spec: WorkerSpec, inherited: Modules) -> Process:
        """Fork a worker's process or a standby. The caller holds `fork_lock`."""
        with ExitStack() as after_fork, ExitStack() as on_error:
            notice = self._loop.call_later(
                _SLOW_FORK_SECONDS, self._console.report, "still loading torch …"
            )
            after_fork.callback(notice.cancel)

            def own(ends: tuple[_End, _End]) -> tuple[_End, _End]:
                on_error.callback(ends[0].close)
                after_fork.callback(ends[1].close)
                return ends

            stdout, child_stdout = own(multiprocessing.Pipe(duplex=False))
            stderr, child_stderr = own(multiprocessing.Pipe(duplex=False))
            channel, child_channel = own(agent_channel.pair())
            imports, child_imports = own(agent_channel.pair())
            if lock := self._create_lock():
                after_fork.callback(lock.close_descriptor)

            common = replace(spec, liveness_lock=lock), child_stdout, child_stderr
            recorder = child_imports if self._context.preload else None
            options = self._context.ranks
            if self._is_ring:
                terminal = None
                if options.console and os.isatty(options.console[0]):
                    terminal = after_fork.enter_context(Connection(os.dup(options.console[0])))
                main = partial(ring_process.main, *common, recorder, terminal)
            else:
                main = partial(
                    rank_process.main, *common, child_channel, recorder, no_python=options.no_python
                )
            try:
                child = await self._fork(main, inherited)
            except (EOFError, ConnectionError):
                # A standby must not trigger a recovery, because the workers may still be running.
                self.forkserver.lost |= not spec.standby
                raise
            on_error.pop_all()

        # The next fork would consume the exit status, whose absence indicates a dead forkserver.
        stdlib_internals.reserve_exit_code(child)
        assert child.pid
        return Process(
            spec.worker, child.pid, child, inherited, stdout, stderr, channel, imports, lock
        )

    async def fork_with_torch(self, main: Callable[[], object]) -> ForkServerProcess:
        """Fork a saver or the TCPStore's process, which need torch but not the script."""
        async with self.fork_lock:
            await self.forkserver.recover()
            return await self._fork(main, () if self._is_ring else TORCH)

    async def _fork(self, main: Callable[[], object], modules: Modules) -> ForkServerProcess:
        forking = self._loop.run_in_executor(self._fork_thread, self.forkserver.fork, main, modules)
        try:
            return await asyncio.shield(forking)
        except asyncio.CancelledError:
            # The caller must not close the child's sockets while the thread is sending them.
            with suppress(OSError, EOFError):
                (await forking).kill()
            raise

    def share(self, modules: Modules) -> None:
        """In restart mode, start the forkserver for `modules` in the background if necessary."""

        async def start() -> None:
            async with self.fork_lock:
                with suppress(OSError, EOFError):  # The next fork of a worker reports the cause.
                    await self._loop.run_in_executor(
                        self._fork_thread, self.forkserver.share, modules
                    )

        if not self._is_ring and not self.forkserver.is_running(modules):
            self._tasks.start(start())

    # --- The life of a worker's process ---

    def add(self, process: Process, incarnation: int) -> None:
        """Make a process its worker's current one, and start to read its output."""
        worker = process.worker
        heading = f"--- {worker}, incarnation {incarnation}, pid {process.pid} ---\n"
        self.logs.write(worker, heading.encode())
        destinations = worker, self.logs, self._console
        process.out = OutputPipe(process.stdout.fileno(), *destinations, error=False)
        process.err = OutputPipe(process.stderr.fileno(), *destinations, error=True)
        self.running[worker] = process

    async def wait_for_exit(self, process: Process) -> Exited:
        """Wait until a process has been reaped, remove it from `running`, and describe its exit."""
        kills_before = oom_kills()
        await readable(process.child.sentinel)
        code = self.forkserver.take_exit_code(process.child)
        if self.running.get(process.worker) is process:
            del self.running[process.worker]
        process.drain_output()
        kills = oom_kills() if code == -signal.SIGKILL else kills_before
        return Exited(
            process.worker,
            process.pid,
            code,
            out_of_memory=kills.cgroup > kills_before.cgroup,
            machine_out_of_memory=kills.machine > kills_before.machine,
            orphaned=self.forkserver.lost,
            stderr_tail=process.err.tail,
            step=process.step,
            log=self.logs.path(process.worker),
        )

    async def clean_up(self, process: Process, delay: float) -> None:
        """Kill a dead process's orphans after `delay` seconds, and close its connections."""
        worker = process.worker
        self._sweeps[worker] = self._tasks.start(
            self.orphans.kill(worker, process.pid, self._pids(), self.forkserver.guard_pid, delay)
        )
        if survivors := await self._sweeps[worker]:
            self._console.report(
                f"{worker}: orphaned processes are still running after SIGKILL: PID "
                f"{', '.join(map(str, sorted(survivors)))}"
            )
        process.drain_output()  # The orphans have shared the pipes.
        process.close()
        process.child.close()
        self.logs.close(worker)

    async def wait_for_device(self, worker: str) -> set[int]:
        """Wait for the orphans that may hold a worker's device, and return those that survive."""
        survivors: set[int] = set()
        for owner, sweep in list(self._sweeps.items()):
            if owner == worker or not self._is_ring:  # A rank may get any device.
                survivors |= await sweep
        return survivors

    async def close(self) -> None:
        """Kill all processes of the node."""
        self._tasks.cancel()
        for process in self.running.values():
            process.kill()
        if not await asyncio.to_thread(self.forkserver.stop):
            self._console.report(
                f"PID {self.forkserver.guard_pid} not reaped: the orphan guard is still waiting "
                "for processes of this node"
            )
        for process in self.running.values():
            process.drain_output()

    # --- Liveness locks, which reveal the death of a ring worker before it can be reaped ---

    def watch(self, process: Process, on_dying: Callable[[Dying], None]) -> None:
        """Call `on_dying` as soon as the kernel starts to tear down a process."""

        def wait(lock: LivenessLock) -> None:
            # RuntimeError means that the event loop is closed, because the agent is exiting.
            with suppress(OSError, RuntimeError):
                while not lock.wait_for_release(10.0):
                    if process.stdout.closed:
                        return
                if procfs.is_ending(process.pid):  # An exec also releases the lock.
                    self._loop.call_soon_threadsafe(notify)

        def notify() -> None:
            others = self._pids()
            if others.pop(process.pid, None):
                also_dying = tuple(others[pid] for pid in others if procfs.is_terminating(pid))
                on_dying(Dying(process.worker, process.pid, also_dying))

        if not process.lock or process.lock.holder != process.pid:
            self._disable_locks(f"{process.worker} does not hold its liveness lock")
        elif not process.is_watched:
            process.is_watched = True
            threading.Thread(target=wait, args=[process.lock], daemon=True).start()

    def _create_lock(self) -> LivenessLock | None:
        try:
            return LivenessLock.make() if self._uses_locks else None
        except OSError as error:
            self._disable_locks(str(error))
            return None

    def _disable_locks(self, reason: str) -> None:
        if self._uses_locks:
            self._uses_locks = False
            self._console.report(
                f"worker deaths will only be detected when the process is reaped: {reason}"
            )

    def ring_step(self) -> int | None:
        """Return the number of steps that the ring workers have committed, if it is known."""
        steps = [process.lock.step for process in self.running.values() if process.lock]
        return max(steps, default=0) if len(steps) == len(self.running) else None

    # --- All workers ---

    def _pids(self) -> dict[int, str]:
        return {process.pid: worker for worker, process in self.running.items()}

    def sample(self) -> dict[str, ProcessSample]:
        """Return the scheduling state of each worker's main thread."""
        samples = {}
        for pid, worker in self._pids().items():
            letter, *switches = procfs.status(
                pid, "State", "voluntary_ctxt_switches", "nonvoluntary_ctxt_switches"
            )
            if letter.isalpha():
                samples[worker] = ProcessSample(letter, sum(map(int, switches)))
        return samples

    def record_descendants(self) -> None:
        """Record the subprocesses of the workers, so that `clean_up` can find them later."""
        self.orphans.scan(self._pids(), self.forkserver.guard_pid)

    def available_memory(self) -> int:
        """Return the bytes that the workers can still use. It is never 0, which means unknown."""
        if limit := self._context.memory_bytes:
            used = sum(procfs.resident_bytes(pid, with_shared=True) for pid in self._pids())
            return min(free_memory(), max(limit - used, 1))
        return free_memory()

    def forward_signal(self, number: signal.Signals) -> None:
        """Forward a signal to each worker whose script has a handler for it."""
        unhandled = []
        for worker, process in self.running.items():
            if procfs.handles_signal(process.pid, number):
                process.signal(number)
            else:
                unhandled.append(worker)
        if unhandled:
            self._console.report(
                f"{number.name} was not forwarded to {', '.join(unhandled)}, because the script "
                "has no handler for it"
            )
