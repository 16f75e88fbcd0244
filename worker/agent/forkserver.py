"""The agent's client of its forkservers, which start a worker in tens of milliseconds instead of seconds.

The first forkserver is the standard library's, with torch already imported. This module adds a guard process (see
`preload`), pipes for stdout and stderr, and an exit status that is also correct if the forkserver was killed. Once
the script's imports are known, a second forkserver takes over (see `preloading_forkserver`).
"""

from __future__ import annotations

import functools
import multiprocessing
import os
import shutil
import signal
import socket
from contextlib import suppress
from dataclasses import dataclass
from multiprocessing import forkserver, resource_tracker, util
from multiprocessing import forkserver as stdlib
from multiprocessing.connection import Connection, arbitrary_address, wait  # type: ignore[attr-defined]
from multiprocessing.context import ForkServerContext, ForkServerProcess
from pathlib import Path
from time import monotonic, sleep
from typing import Any

from reknit.runtime.formatting import some
from reknit.worker.process import packages_to_preload
from reknit.worker.process.script_runner import WorkerSpec
from reknit.worker.restart import rank_process, store
from reknit.worker.training import process_main

from . import preloading_forkserver, procfs
from .last_will import LastWill
from .orphan_guard import AGENT_PID, AGENT_SCRATCH, AGENT_WILL, sweep
from .preload import PRELOAD, TEMPORARY

_PRELOAD = "reknit.worker.agent.preload"
_RING_MODE = rank_process.RingMode(
    enter=process_main.become_ring_worker, finish=functools.partial(process_main.finish, must_join=True)
)


@dataclass(slots=True)
class ProcessHandle:
    """A living worker process, and our ends of its pipes."""

    pid: int  # its process id
    stdout: Connection  # what it writes there; raw bytes, non-blocking
    stderr: Connection  # the same
    process: ForkServerProcess  # its `sentinel` can be read once it was reaped, or the forkserver was killed


class Forkserver:
    """The warm process and its guard."""

    def __init__(self, will: LastWill | None = None, *, preload_torch: bool = True) -> None:
        self.will = will
        self._preload_torch = preload_torch
        self._context = multiprocessing.get_context("forkserver")
        self._context.set_forkserver_preload([_PRELOAD])
        self._stopped = False
        self.ahead = PreloadingForkserver(self._context, packages_to_preload.beside(self.sources))
        self._first = ""
        self.lost = False
        """The forkserver ended without being asked."""

    @property
    def guard(self) -> int:
        """Pid of the guard, 0 if there is none. The forkserver is its child."""
        pid: int | None = stdlib._forkserver._forkserver_pid  # type: ignore[attr-defined]  # noqa: SLF001
        return pid or 0

    @property
    def sources(self) -> str:
        """File for the script as it was when the run began; it goes with the agent's folder for temporary files."""
        return str(Path(util.get_temp_dir(), "sources"))

    def ensure_running(self) -> None:
        """Start guard and forkserver if they do not run; returns at once, loading takes seconds.

        To be called from the agent's main thread: the guard ends with the thread that started it.
        """
        told = {
            AGENT_PID: str(os.getpid()),
            AGENT_WILL: self.will.text if self.will is not None else "",
            AGENT_SCRATCH: util.get_temp_dir(),
        }
        if not self._preload_torch and PRELOAD not in os.environ:
            # A script may set environment variables before it imports torch, so its first start imports torch itself.
            told[PRELOAD] = f"{rank_process.__name__},{store.__name__},{process_main.__name__}"
        if "PYTHONHASHSEED" not in os.environ:
            # the order of a set of words, and what hash() says of them, is the same on all nodes and after a resume
            told["PYTHONHASHSEED"] = "0"
        told[TEMPORARY] = ",".join(name for name in told if name != "PYTHONHASHSEED" or not self._preload_torch)
        os.environ.update(told)
        try:
            stdlib.ensure_running()
        finally:
            for name in told:
                del os.environ[name]

    def fork(
        self, order: WorkerSpec, channel: socket.socket | None = None, *, no_python: bool = False
    ) -> ProcessHandle:
        """Fork a ring worker, or a rank process if ``channel`` is given. Waits until the forkserver is ready.

        Raises:
            EOFError: If the forkserver has exited.
            OSError: If no process can be created.
        """
        out, out_end = self._context.Pipe(duplex=False)
        err, err_end = self._context.Pipe(duplex=False)
        try:
            if channel is None:
                process = self._context.Process(target=process_main.main, args=(order, out_end, err_end))
            else:
                target = functools.partial(rank_process.main, no_python=no_python, ring_mode=_RING_MODE)
                process = self._context.Process(target=target, args=(order, out_end, err_end, channel))
            process.start()
        except BaseException:
            out.close()
            err.close()
            raise
        finally:
            out_end.close()
            err_end.close()
        for end in (out, err):
            os.set_blocking(end.fileno(), False)
        assert process.pid is not None
        return ProcessHandle(process.pid, out, err, process)

    def fork_store(self, listener: socket.socket) -> ForkServerProcess:
        """Fork the process that serves torch's store on a socket. Raises the same errors as ``fork``."""
        process = self._context.Process(target=store.serve, args=(listener,))
        process.start()
        return process

    @property
    def takes_over(self) -> bool:
        """Workers are forked from the process that has loaded what the script imports."""
        return bool(self._first)

    def take_over(self) -> None:
        """Fork from the process that has loaded what the script imports, from now on."""
        server: Any = stdlib._forkserver  # noqa: SLF001
        self._first, server._forkserver_address = server._forkserver_address, self.ahead.address  # noqa: SLF001

    def fall_back(self) -> bool:
        """True if only that process was lost: then others are forked from the first one again."""
        if not self._first or not self.ahead.alone_gone():
            return False
        stdlib._forkserver._forkserver_address = self._first  # type: ignore[attr-defined]  # noqa: SLF001
        self._first, self.lost = "", False
        self.ahead.again()
        return True

    def exit_code(self, hand: ProcessHandle) -> int | None:
        """Return the exit status, or minus the signal's number; None while it runs. To be called until it is known."""
        if not wait([hand.process.sentinel], 0):
            return None
        try:
            code = int(stdlib.read_signed(hand.process.sentinel))
        except (OSError, EOFError):
            # nobody is left who could tell: the forkserver was killed, and the kernel killed its workers with it
            self.lost = True
            code = -signal.SIGKILL
        hand.process.join(0)
        return code

    def recover(self) -> None:
        """Start guard and forkserver again, once `ended`; from the main thread."""
        tracker: int | None = resource_tracker._resource_tracker._pid  # type: ignore[attr-defined]  # noqa: SLF001
        if not self._alive():
            # a guard that was killed has swept nothing: its orphans are ours now
            sweep(frozenset(pid for pid in (tracker, self.guard) if pid), seconds=1.0)
        self.ensure_running()
        self._first, self.lost = "", False
        self.ahead.again()

    def stop(self, seconds: float) -> bool:
        """End guard, forkserver and whatever is below them. False if it is still there after so many seconds."""
        if self._stopped:
            return not self._alive()
        self._stopped = True
        if self.guard:
            with suppress(ProcessLookupError):
                os.kill(self.guard, signal.SIGUSR1)
        ended = self.ended(seconds)
        # the folder of the forkserver's socket: the interpreter's last calls, which would do it, are not made
        shutil.rmtree(util.get_temp_dir(), ignore_errors=True)
        return ended

    def ended(self, seconds: float) -> bool:
        """Wait until the guard has ended, by itself; False if it is still there after so many seconds."""
        give_up = monotonic() + seconds
        while self._alive():
            if monotonic() > give_up:
                return False
            sleep(0.002)
        return True

    def _alive(self) -> bool:
        if not self.guard:
            return False
        try:
            # without reaping: the standard library does that when it starts the next one
            ended = os.waitid(os.P_PID, self.guard, os.WEXITED | os.WNOHANG | os.WNOWAIT)
        except ChildProcessError:
            return False
        return ended is None


# -------------------------------------------------------------------------------------------- The preloading forkserver


_WORTH = 50
"""Modules from which on it is worth a process of its own."""
_ATTEMPTS = 6
"""How often a package may turn out to be unfit."""


class PreloadingForkserver:
    """A process that loads what the script imports.

    Args:
        context: whose forkserver forks it.
        file: where the first worker writes down what it has imported.
    """

    def __init__(self, context: ForkServerContext, file: Path) -> None:
        self._context = context
        self._file = file
        self._without: frozenset[str] = frozenset()
        self._attempts = 0
        self._process: ForkServerProcess | None = None
        self._told: Connection | None = None
        self._first = 0
        self._path = ""
        self._note = ""
        self.address = ""
        """Where workers can be forked with all that loaded; empty until then."""

    @property
    def wanted(self) -> bool:
        """True if it is time to `begin`."""
        return self._process is None and self._attempts < _ATTEMPTS and self._file.exists()

    def begin(self) -> None:
        """Start the process; blocks until it is forked.

        Raises:
            OSError: no process can be made.
            EOFError: the forkserver ended.
        """
        self._attempts += 1
        imports = packages_to_preload.read(self._file)
        if imports is not None and imports.omitted and self._attempts == 1:
            self._note = f"new workers start more slowly, because {imports.omitted}"
        if imports is None or len(imports.modules) < _WORTH:
            self._attempts = _ATTEMPTS
            return
        self._path = arbitrary_address("AF_UNIX")
        self._told, theirs = self._context.Pipe()
        try:
            process = self._context.Process(
                target=preloading_forkserver.main,
                args=(self._path, theirs, imports, self._without, _authentication_key()),
                name="imports",
            )
            process.start()
        finally:
            theirs.close()
        self._process = process
        row = procfs.entry(process.pid or 0)
        self._first = row.parent if row is not None else 0

    def look(self) -> str:
        """Hear what the process has to say; return what a person should know of it."""
        if self._note:
            note, self._note = self._note, ""
            return note
        if self._told is None or self.address or not self._told.poll():
            return ""
        try:
            told = self._told.recv()
        except (EOFError, OSError):
            self.again()
            return "the process that loads what the script imports has ended"
        if told == preloading_forkserver.READY:
            self.address = self._path
            return ""
        packages, why = told
        self._without |= frozenset(packages)
        self.again()
        return f"new workers start more slowly, because {some(packages, 4)} cannot be preloaded: {why}"

    def alone_gone(self) -> bool:
        """True if this process has ended, but not the one that forked it."""
        return bool(self.address) and not procfs.is_ending(self._first)

    def again(self) -> None:
        """Begin anew, now that the process is gone or no longer wanted."""
        if self._told is not None:
            self._told.close()
        if self._process is not None and self._process.exitcode is not None:
            self._process.close()
        self._process = self._told = None
        self.address = ""


def _authentication_key() -> bytes:
    """Return what the standard library's forkserver wants to hear first, since Python 3.14."""
    return getattr(forkserver._forkserver, "_forkserver_authkey", None) or b""  # noqa: SLF001
