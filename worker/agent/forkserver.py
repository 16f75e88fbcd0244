"""The agent's side of the forkservers, from which a new process inherits its imports.

The base forkserver is the one of `multiprocessing`. It forks the shared forkserver for `TORCH`,
which forks another forkserver for each larger set of modules.
"""

from __future__ import annotations

import json
import multiprocessing
import os
import shutil
import signal
import socket
import weakref
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from multiprocessing.connection import Connection
from multiprocessing.context import ForkServerProcess
from pathlib import Path
from typing import NamedTuple

from reknit._compat import stdlib_internals
from reknit._utils import procfs
from reknit._utils.backoff import polls
from reknit._utils.processes import kill_descendants
from reknit.config.sockets import restore_socket_directory
from reknit.events import Mode
from reknit.worker.process.preloading.record import TORCH

from . import guard, preload

Modules = tuple[str, ...]
"""Identifies a shared forkserver by what it imports. The empty tuple selects the base one."""


class _SocketFile:
    """Keeps the file of a Unix socket open, so that a cleanup of TMPDIR cannot make it unreachable.

    An abstract socket would need no file, but every user of the machine could connect to it.
    """

    def __init__(self, path: str) -> None:
        descriptor = os.open(path, os.O_PATH)
        weakref.finalize(self, os.close, descriptor)
        self.address = f"/proc/self/fd/{descriptor}"


class _Shared(NamedTuple):
    pid: int
    listener: _SocketFile  # Accepts connections immediately, and serves them after the imports.
    status: Connection  # Becomes readable after the imports. Closing it stops the forkserver.


class Forkserver:
    """Starts the guard and the forkservers, and forks processes from them.

    `fork` and `share` block until the imports are complete, and must not run concurrently. They
    raise `EOFError` if a forkserver has exited, and `OSError` if no process can be created. Call
    the constructor and `recover` in the main thread, because the guard exits with that thread.

    Attributes:
        lost: Whether a forkserver has died, so that forks fail until `recover` is called.
    """

    def __init__(self, mode: Mode, will: str = "") -> None:
        self.lost = False
        self._mode = mode
        self._will = will
        multiprocessing.set_forkserver_preload([preload.__name__])
        self._start()

    def _start(self) -> None:
        # A fixed seed makes the order of sets identical on all nodes and after a resume. A ring
        # worker passes it on to its subprocesses, but a rank gets the environment of torchrun.
        variables = {} if "PYTHONHASHSEED" in os.environ else {"PYTHONHASHSEED": "0"}
        hides_hash_seed = bool(variables) and self._mode != "ring"
        setup = os.getpid(), self._mode, self._will, restore_socket_directory(), hides_hash_seed
        variables[preload.SETUP_VARIABLE] = json.dumps(setup)
        os.environ.update(variables)
        try:
            stdlib_internals.start_forkserver()
        finally:
            for name in variables:
                del os.environ[name]

        pid = stdlib_internals.forkserver_pid()
        assert pid
        self.guard_pid = pid
        self._listener = _SocketFile(stdlib_internals.forkserver_address())
        self._shared: dict[Modules, _Shared] = {}
        self._base_pid = 0  # It is known once a shared forkserver has been forked.

    def fork(self, main: Callable[[], object], modules: Modules) -> ForkServerProcess:
        """Run a function in a new process that inherits `modules`."""
        # `multiprocessing` would replace a dead forkserver with one that has no guard.
        self.lost |= not self._is_guard_alive()
        if self.lost:
            raise EOFError("the forkserver has exited")
        self.share(modules)
        listener = self._shared[modules].listener if modules else self._listener
        stdlib_internals.switch_forkserver(listener.address)
        process = ForkServerProcess(target=main)
        process.start()
        return process

    def share(self, modules: Modules) -> None:
        """Start the forkserver that imports `modules`, unless it is running."""
        if self.is_running(modules):
            return
        address = f"{restore_socket_directory()}/sock-{os.urandom(6).hex()}"
        status, child_status = multiprocessing.Pipe()
        with socket.socket(socket.AF_UNIX) as listener, child_status:
            listener.bind(address)
            Path(address).chmod(0o600)
            socket_file = _SocketFile(address)
            listener.listen()
            key = stdlib_internals.forkserver_key()
            main = partial(preload.serve_shared, modules, listener, child_status, key)
            pid = self.fork(main, () if modules == TORCH else TORCH).pid
        assert pid
        if modules == TORCH and (entry := procfs.entry(pid)):
            self._base_pid = entry.parent
        self._shared[modules] = _Shared(pid, socket_file, status)

    def is_running(self, modules: Modules) -> bool:
        """Return whether the forkserver for `modules` exists. It may still be importing them."""
        if modules in self._shared:
            return not procfs.is_ending(self._shared[modules].pid)
        return not modules

    def is_ready(self, modules: Modules) -> bool:
        """Return whether the forkserver for `modules` has imported them."""
        return not modules or (self.is_running(modules) and self._shared[modules].status.poll())

    def take_exit_code(self, process: ForkServerProcess) -> int:
        """Return the reserved exit status or negated signal, once the sentinel is readable."""
        try:
            code = stdlib_internals.read_exit_code(process.sentinel)
        except (OSError, EOFError):
            # The forkserver was killed, and the kernel has killed its children with it.
            self.lost = True
            code = -signal.SIGKILL
        # The process cannot be closed until the forkserver has closed the pipe of the status.
        process.join(timeout=1.0)
        return code

    async def recover(self) -> None:
        """Make forks possible again if `lost` is set."""
        import asyncio  # noqa: PLC0415 - The agent starts the forkserver before this slow import.

        if not self.lost:
            return
        dead = [modules for modules in self._shared if not self.is_running(modules)]
        if dead and not procfs.is_ending(self._base_pid):
            for modules in dead:  # Shared forkservers start again on demand.
                del self._shared[modules]
        elif await asyncio.to_thread(self._wait_for_guard, seconds=10.0):
            # A guard that was killed has not cleaned up, and the agent has adopted its orphans.
            spared = {stdlib_internals.resource_tracker_pid(), self.guard_pid}
            kill_descendants(timeout=1.0, spared=spared)
            self._start()
        self.lost = False

    def stop(self) -> bool:
        """Stop the guard and all of its descendants. Return False after a timeout."""
        with suppress(ProcessLookupError):
            os.kill(self.guard_pid, guard.STOP_SIGNAL)
        has_exited = self._wait_for_guard(seconds=2.0)
        # The agent's `os._exit` skips the cleanup of `multiprocessing`.
        shutil.rmtree(stdlib_internals.temp_dir(), ignore_errors=True)
        return has_exited

    def _wait_for_guard(self, seconds: float) -> bool:
        return any(not self._is_guard_alive() for _ in polls(seconds, 0.002))

    def _is_guard_alive(self) -> bool:
        try:
            # `multiprocessing` reaps the guard when it starts the next forkserver.
            return not os.waitid(os.P_PID, self.guard_pid, os.WEXITED | os.WNOHANG | os.WNOWAIT)
        except ChildProcessError:
            return False
