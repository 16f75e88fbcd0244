"""Starts worker processes through a forkserver, so that a new worker does not have to import torch.

The base forkserver is the one from `multiprocessing`, with torch already imported. This module adds a parent process
that kills orphaned workers (see `orphan_guard`), pipes for stdout and stderr, and an exit status that remains correct
if the forkserver is killed. Once the script's imports are known, workers are forked from a second forkserver that has
preloaded them (see `preloading_forkserver`).
"""

from __future__ import annotations

import functools
import multiprocessing
import os
import secrets
import shutil
import signal
import socket
from contextlib import suppress
from dataclasses import dataclass
from multiprocessing.connection import Connection, wait
from multiprocessing.context import ForkServerContext, ForkServerProcess
from pathlib import Path
from time import monotonic, sleep

from reknit.runtime import _stdlib_compat
from reknit.runtime.formatting import format_names
from reknit.worker.process import packages_to_preload
from reknit.worker.process.script_runner import WorkerSpec
from reknit.worker.restart import rank_process, store
from reknit.worker.ring.training import process_main

from . import preloading_forkserver, procfs
from .last_will import LastWill
from .orphan_guard import AGENT_PID, AGENT_SCRATCH, AGENT_WILL, sweep
from .preload import PRELOAD, TEMPORARY

_PRELOAD = "reknit.worker.agent.preload"


@dataclass(slots=True)
class ProcessHandle:
    """A running worker process and the agent's ends of its output pipes."""

    pid: int
    stdout: Connection  # Non-blocking pipe of raw bytes.
    stderr: Connection  # Non-blocking pipe of raw bytes.
    process: ForkServerProcess  # Its `sentinel` becomes readable when it is reaped or the forkserver dies.


class Forkserver:
    """Controls the forkserver that starts the workers, and its parent process, which kills orphaned workers."""

    def __init__(self, will: LastWill | None = None, *, preload_torch: bool = True) -> None:
        self.will = will
        self._preload_torch = preload_torch
        self._context = multiprocessing.get_context("forkserver")
        self._context.set_forkserver_preload([_PRELOAD])
        self._stopped = False
        self.preloader = PreloadingForkserver(self._context, packages_to_preload.imports_path(self.sources))
        self._first = ""
        self.lost = False
        """Whether the forkserver exited unexpectedly."""

    @property
    def guard(self) -> int:
        """PID of the orphan guard, which is the forkserver's parent; 0 if it has not been started."""
        return _stdlib_compat.forkserver_pid() or 0

    @property
    def sources(self) -> str:
        """Path of the saved copy of the training script's source code, in the agent's temporary directory."""
        return str(Path(_stdlib_compat.temp_dir(), "sources"))

    def ensure_running(self) -> None:
        """Start the orphan guard and the forkserver if necessary, without waiting for their imports.

        Call this from the agent's main thread, because the guard exits with the thread that started it.
        """
        variables = {
            AGENT_PID: str(os.getpid()),
            AGENT_WILL: self.will.text if self.will is not None else "",
            AGENT_SCRATCH: _stdlib_compat.temp_dir(),
        }
        if not self._preload_torch and PRELOAD not in os.environ:
            # A script may set environment variables before it imports torch, so its first start imports torch itself.
            variables[PRELOAD] = f"{rank_process.__name__},{store.__name__}"
        if "PYTHONHASHSEED" not in os.environ:
            # Make `hash()` of strings, and thus set order, identical on all nodes and after a resume.
            variables["PYTHONHASHSEED"] = "0"
        variables[TEMPORARY] = ",".join(
            name for name in variables if name != "PYTHONHASHSEED" or not self._preload_torch
        )
        os.environ.update(variables)
        try:
            _stdlib_compat.start_forkserver()
        finally:
            for name in variables:
                del os.environ[name]

    def fork(self, spec: WorkerSpec, channel: socket.socket | None = None, *, no_python: bool = False) -> ProcessHandle:
        """Fork a ring worker, or a rank process if ``channel`` is given. Waits until the forkserver is ready.

        Raises:
            EOFError: If the forkserver has exited.
            OSError: If no process can be created.
        """
        out, out_end = self._context.Pipe(duplex=False)
        err, err_end = self._context.Pipe(duplex=False)
        try:
            if channel is None:
                process = self._context.Process(target=process_main.main, args=(spec, out_end, err_end))
            else:
                target = functools.partial(rank_process.main, no_python=no_python)
                process = self._context.Process(target=target, args=(spec, out_end, err_end, channel))
            process.start()
        except BaseException:
            out.close()
            err.close()
            raise
        finally:
            out_end.close()
            err_end.close()
        # The exit status can be read only once, and `exit_code` would mistake its absence for a dead forkserver.
        _stdlib_compat.reserve_exit_code(process)
        for end in (out, err):
            os.set_blocking(end.fileno(), False)
        assert process.pid is not None
        return ProcessHandle(process.pid, out, err, process)

    def fork_store(self, listener: socket.socket) -> ForkServerProcess:
        """Fork the process that serves the TCPStore on a listening socket. Raises the same errors as ``fork``."""
        process = self._context.Process(target=store.serve, args=(listener,))
        process.start()
        return process

    @property
    def uses_preloader(self) -> bool:
        """Whether workers are forked from the forkserver that has preloaded the script's imports."""
        return bool(self._first)

    def take_over(self) -> None:
        """Fork all future workers from the forkserver that has preloaded the script's imports."""
        self._first = _stdlib_compat.switch_forkserver(self.preloader.address)

    def fall_back(self) -> bool:
        """Switch back to the base forkserver if only the preloading one died. Returns whether it switched."""
        if not self._first or not self.preloader.is_base_running():
            return False
        _stdlib_compat.switch_forkserver(self._first)
        self._first, self.lost = "", False
        self.preloader.reset()
        return True

    def exit_code(self, handle: ProcessHandle) -> int | None:
        """Return a worker's exit status or negated signal number, or None if the worker is still running.

        The exit status can be read only once.
        """
        if not wait([handle.process.sentinel], 0):
            return None
        try:
            code = _stdlib_compat.read_exit_code(handle.process.sentinel)
        except (OSError, EOFError):
            # The forkserver was killed, and the kernel killed its workers with it.
            self.lost = True
            code = -signal.SIGKILL
        handle.process.join(0)
        return code

    def recover(self) -> None:
        """Restart the orphan guard and the forkserver. Call this from the main thread, after `ended`."""
        tracker = _stdlib_compat.resource_tracker_pid()
        if not self._alive():
            # A guard that was killed did not clean up, and its orphans have been reparented to the agent.
            sweep(frozenset(pid for pid in (tracker, self.guard) if pid), seconds=1.0)
        self.ensure_running()
        self._first, self.lost = "", False
        self.preloader.reset()

    def stop(self, seconds: float) -> bool:
        """Stop the orphan guard, the forkserver and their descendants. Returns False on timeout."""
        if self._stopped:
            return not self._alive()
        self._stopped = True
        if self.guard:
            with suppress(ProcessLookupError):
                os.kill(self.guard, signal.SIGUSR1)
        ended = self.ended(seconds)
        # The agent exits with `os._exit`, which skips multiprocessing's own cleanup of this directory.
        shutil.rmtree(_stdlib_compat.temp_dir(), ignore_errors=True)
        return ended

    def ended(self, seconds: float) -> bool:
        """Wait up to `seconds` for the orphan guard to exit. Returns False on timeout."""
        deadline = monotonic() + seconds
        while self._alive():
            if monotonic() > deadline:
                return False
            sleep(0.002)
        return True

    def _alive(self) -> bool:
        if not self.guard:
            return False
        try:
            # Do not reap the guard. The standard library does that when it starts the next forkserver.
            ended = os.waitid(os.P_PID, self.guard, os.WEXITED | os.WNOHANG | os.WNOWAIT)
        except ChildProcessError:
            return False
        return ended is None


# -------------------------------------------------------------------------------------------- The preloading forkserver


_MIN_MODULES = 50
"""Minimum number of imported modules that justifies a preloading forkserver."""
_ATTEMPTS = 6
"""Maximum number of starts of the preloading forkserver. Each retry excludes packages that cannot be preloaded."""


class PreloadingForkserver:
    """Controls the second forkserver, which preloads the packages that the script imports.

    Args:
        context: The multiprocessing context of the base forkserver, which forks the preloading one.
        file: The file in which the first worker records its imports.
    """

    def __init__(self, context: ForkServerContext, file: Path) -> None:
        self._context = context
        self._file = file
        self._without: frozenset[str] = frozenset()
        self._attempts = 0
        self._process: ForkServerProcess | None = None
        self._status_pipe: Connection | None = None
        self._first = 0
        self._path = ""
        self._note = ""
        self.address = ""
        """Socket path of the preloading forkserver; empty until it is ready."""

    @property
    def wanted(self) -> bool:
        """Whether the preloading forkserver should be started now."""
        return self._process is None and self._attempts < _ATTEMPTS and self._file.exists()

    def start(self) -> None:
        """Start the preloading forkserver, and block until it has been forked.

        Raises:
            OSError: If no process can be created.
            EOFError: If the base forkserver has exited.
        """
        self._attempts += 1
        imports = packages_to_preload.read(self._file)
        if imports is not None and imports.omitted and self._attempts == 1:
            self._note = f"new workers start more slowly, because {imports.omitted}"
        if imports is None or len(imports.modules) < _MIN_MODULES:
            self._attempts = _ATTEMPTS
            return
        self._path = str(Path(_stdlib_compat.temp_dir(), f"sock-{secrets.token_hex(6)}"))
        self._status_pipe, theirs = self._context.Pipe()
        try:
            process = self._context.Process(
                target=preloading_forkserver.main,
                args=(self._path, theirs, imports, self._without, _stdlib_compat.forkserver_key()),
                name="imports",
            )
            process.start()
        finally:
            theirs.close()
        self._process = process
        row = procfs.entry(process.pid or 0)
        self._first = row.parent if row is not None else 0

    def poll(self) -> str:
        """Check the status of the preloading forkserver. Returns a console message, or an empty string."""
        if self._note:
            note, self._note = self._note, ""
            return note
        if self._status_pipe is None or self.address or not self._status_pipe.poll():
            return ""
        try:
            status = self._status_pipe.recv()
        except (EOFError, OSError):
            self.reset()
            return "the forkserver that preloads the script's imports has exited"
        if status == preloading_forkserver.READY:
            self.address = self._path
            return ""
        packages, why = status
        self._without |= frozenset(packages)
        self.reset()
        return f"new workers start more slowly, because {format_names(packages, 4)} cannot be preloaded: {why}"

    def is_base_running(self) -> bool:
        """Return whether the base forkserver is still running, after the connection to the preloading one was lost."""
        return bool(self.address) and not procfs.is_ending(self._first)

    def reset(self) -> None:
        """Discard the handle of the current preloading forkserver, so that a new one can be started."""
        if self._status_pipe is not None:
            self._status_pipe.close()
        if self._process is not None and self._process.exitcode is not None:
            self._process.close()
        self._process = self._status_pipe = None
        self.address = ""
