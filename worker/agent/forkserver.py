"""Starts worker processes through a forkserver, so that a new worker does not have to import torch.

The base forkserver is the one from `multiprocessing`. This module adds a parent process that kills
orphaned workers (see `orphan_guard`), pipes for stdout and stderr, and an exit status that remains
correct if the forkserver is killed.

In ring mode, the base forkserver imports torch and forks all workers. In restart mode, a script may
set environment variables before it imports torch, so the base forkserver must not import it.
*Shared* forkservers (see `shared_forkserver`) import torch for the scripts that can inherit it::

    agent
      orphan guard
        base forkserver                    forks the ranks that import torch themselves
          shared forkserver for `TORCH`    forks the ranks that inherit torch
            further shared forkservers     one for each larger set of inherited modules
"""

from __future__ import annotations

import functools
import multiprocessing
import os
import shutil
import signal
import socket
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from multiprocessing.connection import Connection, wait
from multiprocessing.context import ForkServerProcess
from time import monotonic, sleep

from reknit._compat import stdlib_internals
from reknit._utils import memfd
from reknit.config import socket_directory
from reknit.events import Mode
from reknit.worker.process.preloading.record import TORCH
from reknit.worker.process.script_runner import WorkerSpec
from reknit.worker.restart import rank_process, store
from reknit.worker.ring import process as ring_process

from .last_will import LastWill
from .orphan_guard import AGENT_PID, AGENT_SCRATCH, AGENT_WILL, sweep
from .preload import HIDDEN_NAMES_VARIABLE, MODULES_VARIABLE
from .shared_forkserver import SharedForkservers, SocketFile

_PRELOAD_MODULE = "reknit.worker.agent.preload"
_GUARD_EXIT_TIMEOUT = 10.0


@dataclass(slots=True)
class ProcessHandle:
    """A running worker process and the agent's ends of its output pipes.

    Attributes:
        stdout: Non-blocking pipe of raw bytes.
        stderr: Non-blocking pipe of raw bytes.
        process: Its `sentinel` becomes readable when it is reaped or the forkserver dies.
    """

    pid: int
    stdout: Connection
    stderr: Connection
    process: ForkServerProcess


class Forkserver:
    """Controls the forkserver, which starts the workers, and its parent, the orphan guard.

    Call `ensure_running` first and `stop` last. Forks block, and must not run concurrently (see
    `ProcessFactory`). `fork`, `check_not_lost` and `take_exit_code` set `lost` when they find that
    a forkserver has died, and `recover_if_lost` replaces it.

    Args:
        will: The message that the guard publishes if the agent dies.
        mode: The training mode. Only in ring mode does the base forkserver import torch.
    """

    def __init__(self, will: LastWill | None = None, *, mode: Mode) -> None:
        self.will = will
        self._mode = mode
        self._context = multiprocessing.get_context("forkserver")
        self._context.set_forkserver_preload([_PRELOAD_MODULE])
        self._stopped = False
        self._listener: SocketFile | None = None
        self._sources = memfd.create("reknit-sources")
        self._shared = SharedForkservers(self._context)
        self._lost = False

    @property
    def lost(self) -> bool:
        """Whether a forkserver has exited unexpectedly, and has not been replaced yet."""
        return self._lost

    @property
    def guard_pid(self) -> int | None:
        """PID of the orphan guard, or None if it has not been started."""
        return stdlib_internals.forkserver_pid()

    @property
    def sources(self) -> str:
        """Path of the snapshot of the script's source, which is a file in the agent's memory."""
        return f"/proc/{os.getpid()}/fd/{self._sources}"

    def ensure_running(self) -> None:
        """Start the orphan guard and the forkserver if necessary, without waiting for them.

        Call this from the agent's main thread, because the guard exits with the thread that started
        it.
        """
        variables = self._startup_environment()
        os.environ.update(variables)
        try:
            stdlib_internals.start_forkserver()
        finally:
            for name in variables:
                del os.environ[name]
        self._listener = SocketFile(stdlib_internals.forkserver_address())
        stdlib_internals.switch_forkserver(self._listener.address)

    def _startup_environment(self) -> dict[str, str]:
        """Return the variables that configure the orphan guard and the base forkserver."""
        will = "" if self.will is None else self.will.text
        variables = {
            AGENT_PID: str(os.getpid()),
            AGENT_WILL: will,
            AGENT_SCRATCH: socket_directory.restore(),
        }
        if self._mode != "ring" and MODULES_VARIABLE not in os.environ:
            # A script may set environment variables before it imports torch, so its first start
            # imports torch itself.
            variables[MODULES_VARIABLE] = f"{rank_process.__name__},{store.__name__}"
        if "PYTHONHASHSEED" not in os.environ:
            # Make `hash()` of strings, and thus set order, identical on all nodes and after a
            # resume.
            variables["PYTHONHASHSEED"] = "0"
        hidden_from_scripts = set(variables)
        if self._mode == "ring":
            # A ring worker passes the seed on to its subprocesses. A rank gets the environment
            # that it would have under torchrun.
            hidden_from_scripts.discard("PYTHONHASHSEED")
        variables[HIDDEN_NAMES_VARIABLE] = ",".join(hidden_from_scripts)
        return variables

    def fork(
        self,
        spec: WorkerSpec,
        channel: socket.socket | None = None,
        *,
        imports: socket.socket | None = None,
        shared: tuple[str, ...] = (),
        no_python: bool = False,
    ) -> ProcessHandle:
        """Fork a ring worker or a rank process, depending on the mode.

        Waits until the forkserver is ready.

        Args:
            spec: What the process runs.
            channel: In restart mode, the rank's end of its channel to the agent.
            imports: The socket on which the process reports the script's imports to the agent.
            shared: The modules that the process inherits from a shared forkserver.
            no_python: In restart mode, whether the script is a program to execute directly.

        Raises:
            EOFError: If the forkserver has exited.
            OSError: If no process can be created.
        """
        out, out_end = self._context.Pipe(duplex=False)
        err, err_end = self._context.Pipe(duplex=False)
        try:
            if self._mode == "ring":
                process = self._context.Process(
                    target=ring_process.main, args=(spec, out_end, err_end, imports)
                )
            else:
                target = functools.partial(rank_process.main, no_python=no_python)
                process = self._context.Process(
                    target=target, args=(spec, out_end, err_end, channel, imports)
                )
            self._shared.start_process(process, shared)
        except BaseException as error:
            # A standby is a process that is forked ahead of a restart. Its failed fork is retried
            # later, and must not trigger a recovery, because the workers may still be running.
            if spec.standby is None and isinstance(error, EOFError | ConnectionError):
                self._lost = True
            out.close()
            err.close()
            raise
        finally:
            out_end.close()
            err_end.close()
        # The exit status can be read only once, and `take_exit_code` would mistake its absence for
        # a dead forkserver.
        stdlib_internals.reserve_exit_code(process)
        for end in (out, err):
            os.set_blocking(end.fileno(), False)
        assert process.pid is not None
        return ProcessHandle(process.pid, out, err, process)

    def fork_with_torch(self, main: Callable[[], None]) -> ForkServerProcess:
        """Fork a process that needs torch, but does not run the script.

        Raises the same errors as ``fork``.
        """
        process = self._context.Process(target=main)
        shared = () if self._mode == "ring" else TORCH
        self._shared.start_process(process, shared)
        return process

    def ensure_shared_running(self, modules: tuple[str, ...]) -> None:
        """Start the forkserver for ``modules`` if necessary. Raises the same errors as ``fork``."""
        self._shared.ensure_running(modules)

    def is_shared_running(self, modules: tuple[str, ...]) -> bool:
        """Return whether a forkserver for ``modules`` runs. It may still be importing them."""
        return self._shared.is_running(modules)

    def is_shared_ready(self, modules: tuple[str, ...]) -> bool:
        """Return whether a forkserver for ``modules`` runs and has imported them."""
        return self._shared.is_ready(modules)

    def check_not_lost(self) -> None:
        """Raise ``EOFError`` if `lost` is set, and set it first if the orphan guard has died."""
        if not self.is_guard_alive():
            self._lost = True
        if self._lost:
            raise EOFError("the forkserver has exited")

    async def recover_if_lost(self) -> None:
        """Make forks possible again if `lost` is set. Call this from the main thread."""
        import asyncio  # noqa: PLC0415 - The agent starts the forkserver before this slow import.

        if not self._lost:
            return
        if self._shared.has_dead_server() and self._shared.is_base_alive():
            # Only shared forkservers have died, and they start again on demand.
            self._shared.forget_dead_servers()
        else:
            # A new base forkserver can start only after the previous orphan guard has exited.
            await asyncio.to_thread(self._wait_for_guard_exit, _GUARD_EXIT_TIMEOUT)
            self._restart_base()
        self._lost = False

    def take_exit_code(self, handle: ProcessHandle) -> int | None:
        """Return a worker's exit status or negated signal number, or None if it is running.

        The exit status can be read only once. If the worker's forkserver has died, this sets
        `lost` and reports SIGKILL.
        """
        if not wait([handle.process.sentinel], 0):
            return None
        try:
            code = stdlib_internals.read_exit_code(handle.process.sentinel)
        except (OSError, EOFError):
            # The forkserver was killed, and the kernel killed its workers with it.
            self._lost = True
            code = -signal.SIGKILL
        # The forkserver closes the pipe after it has written the status. Until then, the handle
        # cannot be closed.
        handle.process.join(timeout=1.0)
        return code

    def _restart_base(self) -> None:
        """Restart the orphan guard and the base forkserver."""
        tracker = stdlib_internals.resource_tracker_pid()
        if not self.is_guard_alive():
            # A guard that was killed did not clean up, and its orphans have been reparented to the
            # agent.
            sweep(frozenset(pid for pid in (tracker, self.guard_pid) if pid), seconds=1.0)
        self.ensure_running()
        self._shared = SharedForkservers(self._context)

    def stop(self, seconds: float) -> bool:
        """Stop the orphan guard, the forkserver and their descendants. Returns False on timeout."""
        if self._stopped:
            return not self.is_guard_alive()
        self._stopped = True
        os.close(self._sources)
        if self.guard_pid:
            with suppress(ProcessLookupError):
                os.kill(self.guard_pid, signal.SIGUSR1)
        ended = self._wait_for_guard_exit(seconds)
        # The agent exits with `os._exit`, which skips multiprocessing's own cleanup of this
        # directory.
        shutil.rmtree(stdlib_internals.temp_dir(), ignore_errors=True)
        return ended

    def _wait_for_guard_exit(self, seconds: float) -> bool:
        """Wait up to `seconds` for the orphan guard to exit. Returns False on timeout."""
        deadline = monotonic() + seconds
        while self.is_guard_alive():
            if monotonic() > deadline:
                return False
            sleep(0.002)
        return True

    def is_guard_alive(self) -> bool:
        """Return whether the orphan guard has started and has not exited."""
        if not self.guard_pid:
            return False
        try:
            # Do not reap the guard. The standard library does that when it starts the next
            # forkserver.
            ended = os.waitid(os.P_PID, self.guard_pid, os.WEXITED | os.WNOHANG | os.WNOWAIT)
        except ChildProcessError:
            return False
        return ended is None
