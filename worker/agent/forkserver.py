"""Starts worker processes through a forkserver, so that a new worker does not have to import torch.

The base forkserver is the one from `multiprocessing`. This module adds a parent process that kills
orphaned workers (see `orphan_guard`), pipes for stdout and stderr, and an exit status that remains
correct if the forkserver is killed. In restart mode, the base forkserver has not imported torch,
and forks further ones that have (see `shared_forkserver`).
"""

from __future__ import annotations

import functools
import multiprocessing
import os
import secrets
import shutil
import signal
import socket
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from multiprocessing.connection import Connection, wait
from multiprocessing.context import ForkServerProcess
from pathlib import Path
from time import monotonic, sleep

from reknit._compat import stdlib_internals
from reknit.worker.process.preloading.record import TORCH
from reknit.worker.process.script_runner import WorkerSpec
from reknit.worker.restart import rank_process, store
from reknit.worker.ring.training import process_main

from . import procfs, shared_forkserver
from .last_will import LastWill
from .orphan_guard import AGENT_PID, AGENT_SCRATCH, AGENT_WILL, sweep
from .preload import PRELOAD, TEMPORARY
from .shared_forkserver import SharedForkserver

_PRELOAD = "reknit.worker.agent.preload"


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
    `ProcessFactory`). Once `lost` is set, call `try_recover_shared`. If that returns False, wait
    with `wait_for_guard_exit`, and then call `recover`.

    Args:
        will: The message that the guard publishes if the agent dies.
        preload_torch: Whether the base forkserver imports torch, as it does in ring mode.
    """

    def __init__(self, will: LastWill | None = None, *, preload_torch: bool = True) -> None:
        self.will = will
        self._preload_torch = preload_torch
        self._context = multiprocessing.get_context("forkserver")
        self._context.set_forkserver_preload([_PRELOAD])
        self._stopped = False
        # The shared forkservers, by the modules that they import.
        self._shared: dict[tuple[str, ...], SharedForkserver] = {}
        # Known once a shared forkserver has been forked.
        self._base_pid: int | None = None
        self._lost = False

    @property
    def lost(self) -> bool:
        """Whether a forkserver has exited unexpectedly, and has not been replaced yet."""
        return self._lost

    def mark_lost(self) -> None:
        """Record that a fork has found the forkserver dead."""
        self._lost = True

    @property
    def guard_pid(self) -> int | None:
        """PID of the orphan guard, or None if it has not been started."""
        return stdlib_internals.forkserver_pid()

    @property
    def sources(self) -> str:
        """Path of the snapshot of the script's source, in the agent's temporary directory."""
        return str(Path(stdlib_internals.temp_dir(), "sources"))

    def ensure_running(self) -> None:
        """Start the orphan guard and the forkserver if necessary, without waiting for them.

        Call this from the agent's main thread, because the guard exits with the thread that started
        it.
        """
        will = "" if self.will is None else self.will.text
        variables = {
            AGENT_PID: str(os.getpid()),
            AGENT_WILL: will,
            AGENT_SCRATCH: stdlib_internals.temp_dir(),
        }
        if not self._preload_torch and PRELOAD not in os.environ:
            # A script may set environment variables before it imports torch, so its first start
            # imports torch itself.
            variables[PRELOAD] = f"{rank_process.__name__},{store.__name__}"
        if "PYTHONHASHSEED" not in os.environ:
            # Make `hash()` of strings, and thus set order, identical on all nodes and after a
            # resume.
            variables["PYTHONHASHSEED"] = "0"
        hidden_from_scripts = set(variables)
        if self._preload_torch:
            # A ring worker passes the seed on to its subprocesses. A rank gets the environment
            # that it would have under torchrun.
            hidden_from_scripts.discard("PYTHONHASHSEED")
        variables[TEMPORARY] = ",".join(hidden_from_scripts)

        os.environ.update(variables)
        try:
            stdlib_internals.start_forkserver()
        finally:
            for name in variables:
                del os.environ[name]

    def fork(
        self,
        spec: WorkerSpec,
        channel: socket.socket | None = None,
        *,
        imports: socket.socket | None = None,
        shared: tuple[str, ...] = (),
        no_python: bool = False,
    ) -> ProcessHandle:
        """Fork a ring worker, or a rank process if ``channel`` is given.

        Waits until the forkserver is ready.

        Args:
            spec: What the process runs.
            channel: The process's end of the channel of a rank.
            imports: The process's end of the channel for imports.
            shared: The modules that the process inherits from a shared forkserver.
            no_python: Whether the script is a program to execute directly.

        Raises:
            EOFError: If the forkserver has exited.
            OSError: If no process can be created.
        """
        out, out_end = self._context.Pipe(duplex=False)
        err, err_end = self._context.Pipe(duplex=False)
        try:
            if channel is None:
                process = self._context.Process(
                    target=process_main.main, args=(spec, out_end, err_end, imports)
                )
            else:
                target = functools.partial(rank_process.main, no_python=no_python)
                process = self._context.Process(
                    target=target, args=(spec, out_end, err_end, channel, imports)
                )
            self._start(process, shared)
        except BaseException:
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
        shared = () if self._preload_torch else TORCH
        self._start(process, shared)
        return process

    def share(self, modules: tuple[str, ...]) -> SharedForkserver:
        """Return the forkserver that imports ``modules``, and start it if necessary.

        Raises the errors of ``fork``.
        """
        if self.has_shared(modules, ready=False):
            return self._shared[modules]

        address = str(Path(stdlib_internals.temp_dir(), f"sock-{secrets.token_hex(6)}"))
        status, child_status = self._context.Pipe()
        with socket.socket(socket.AF_UNIX) as listener, child_status:
            listener.bind(address)
            Path(address).chmod(0o600)
            listener.listen()
            arguments = modules, listener, child_status, stdlib_internals.forkserver_key()
            process = self._context.Process(target=shared_forkserver.main, args=arguments)
            inherited = () if modules == TORCH else TORCH
            self._start(process, inherited)

        if modules == TORCH:
            assert process.pid is not None
            row = procfs.entry(process.pid)
            if row is not None:
                self._base_pid = row.parent
        self._shared[modules] = SharedForkserver(address, process, status)
        return self._shared[modules]

    def has_shared(self, modules: tuple[str, ...], *, ready: bool) -> bool:
        """Return whether a forkserver for ``modules`` runs and, if ``ready``, has loaded them.

        This is true for an empty tuple, which needs only the base forkserver.
        """
        if not modules:
            return True
        server = self._shared.get(modules)
        if server is None or not server.is_running:
            return False
        return not ready or server.status.poll()

    def _start(self, process: ForkServerProcess, shared: tuple[str, ...]) -> None:
        if not shared:
            process.start()
            return
        base = stdlib_internals.switch_forkserver(self.share(shared).address)
        try:
            process.start()
        finally:
            stdlib_internals.switch_forkserver(base)

    def check_not_lost(self) -> None:
        """Raise ``EOFError`` if a forkserver has died.

        Only the fork of a worker may recover from that.
        """
        if self._lost or not self._is_guard_alive():
            raise EOFError("the forkserver has exited")

    def try_recover_shared(self) -> bool:
        """Recover from the loss of shared forkservers, if the base forkserver is still running.

        On success, this forgets the dead forkservers, clears `lost` and returns True. The next fork
        replaces them.
        """
        if all(server.is_running for server in self._shared.values()):
            return False
        if self._base_pid is None or procfs.is_ending(self._base_pid):
            return False
        self._shared = {
            modules: server for modules, server in self._shared.items() if server.is_running
        }
        self._lost = False
        return True

    def take_exit_code(self, handle: ProcessHandle) -> int | None:
        """Return a worker's exit status or negated signal number, or None if it is running.

        The exit status can be read only once.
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

    def recover(self) -> None:
        """Restart the orphan guard and the forkserver.

        Call this from the main thread, after `wait_for_guard_exit`.
        """
        tracker = stdlib_internals.resource_tracker_pid()
        if not self._is_guard_alive():
            # A guard that was killed did not clean up, and its orphans have been reparented to the
            # agent.
            sweep(frozenset(pid for pid in (tracker, self.guard_pid) if pid), seconds=1.0)
        self.ensure_running()
        self._shared = {}
        self._lost = False

    def stop(self, seconds: float) -> bool:
        """Stop the orphan guard, the forkserver and their descendants. Returns False on timeout."""
        if self._stopped:
            return not self._is_guard_alive()
        self._stopped = True
        if self.guard_pid:
            with suppress(ProcessLookupError):
                os.kill(self.guard_pid, signal.SIGUSR1)
        ended = self.wait_for_guard_exit(seconds)
        # The agent exits with `os._exit`, which skips multiprocessing's own cleanup of this
        # directory.
        shutil.rmtree(stdlib_internals.temp_dir(), ignore_errors=True)
        return ended

    def wait_for_guard_exit(self, seconds: float) -> bool:
        """Wait up to `seconds` for the orphan guard to exit. Returns False on timeout."""
        deadline = monotonic() + seconds
        while self._is_guard_alive():
            if monotonic() > deadline:
                return False
            sleep(0.002)
        return True

    def _is_guard_alive(self) -> bool:
        if not self.guard_pid:
            return False
        try:
            # Do not reap the guard. The standard library does that when it starts the next
            # forkserver.
            ended = os.waitid(os.P_PID, self.guard_pid, os.WEXITED | os.WNOHANG | os.WNOWAIT)
        except ChildProcessError:
            return False
        return ended is None
