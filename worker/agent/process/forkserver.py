"""Workers are forked from a process that has torch loaded: tens of milliseconds instead of seconds.

The standard library's forkserver does it; this wraps the few things that it leaves open: who guards it (`preload`),
pipes for stdout and stderr, and an exit status that is also right when the forkserver itself was killed.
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
from multiprocessing import forkserver as stdlib
from multiprocessing import resource_tracker, util
from multiprocessing.connection import Connection, wait
from multiprocessing.context import ForkServerProcess
from pathlib import Path
from time import monotonic, sleep
from typing import Any

from reknit.worker.agent.cleanup.last_will import LastWill
from reknit.worker.agent.cleanup.orphan_guard import AGENT_PID, AGENT_SCRATCH, AGENT_WILL, sweep
from reknit.worker.process import packages_to_preload
from reknit.worker.process.order import Order
from reknit.worker.restart import rank_process, store
from reknit.worker.training import process_main

from .preload import PRELOAD, TEMPORARY
from .start_preloading_forkserver import ImportsAhead

_PRELOAD = "reknit.worker.agent.process.preload"
_RING_MODE = rank_process.RingMode(
    enter=process_main.become_ring_worker, finish=functools.partial(process_main.finish, must_join=True)
)


@dataclass(slots=True)
class Hand:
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
        self.ahead = ImportsAhead(self._context, packages_to_preload.beside(self.sources))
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

    def fork(self, order: Order, channel: socket.socket | None = None, *, no_python: bool = False) -> Hand:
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
        return Hand(process.pid, out, err, process)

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

    def exit_code(self, hand: Hand) -> int | None:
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
