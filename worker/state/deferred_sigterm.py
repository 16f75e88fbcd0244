"""Defers a SIGTERM that is sent directly to a rank until the ranks have saved their state.

Slurm signals every process of a job by default, so the agent cannot hold the signal back as it does
otherwise.
"""

from __future__ import annotations

import atexit
import ctypes
import os
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from multiprocessing.sharedctypes import RawValue
from types import FrameType
from typing import Any

from torch.utils.data import DataLoader


class DeferredSigterm:
    """Records a SIGTERM, and delivers it to the previous handler later.

    Between :meth:`start` and :meth:`stop`, a signal that is not urgent only sets ``is_pending``.
    The caller polls that flag, saves the state, and calls :meth:`deliver`. Only the main thread can
    install or remove the handler.

    The handler runs in the main thread between any two statements, so it must not take a lock. It
    can also remain reachable after :meth:`stop`, if another thread has called that method or the
    script has kept a reference to the handler. It then passes signals on without deferring them.

    Create one instance per process, because its fork and exit hooks are never removed. A forked
    child restores the previous handler.

    Args:
        is_urgent: Returns whether the agent has sent the signal after a failure, so that saving is
            impossible. It is called inside the signal handler, and must not block.

    Attributes:
        is_pending: Whether a signal awaits delivery. Several signals count as one.
    """

    def __init__(self, is_urgent: Callable[[], bool]) -> None:
        self._is_urgent = is_urgent
        self._owner_pid = os.getpid()
        # The handler that `start` has replaced: a callable or SIG_DFL, and None before `start`.
        self._previous: Any = None
        # Whether that handler is running. See `_handle`.
        self._is_in_previous = False
        # This flag is in shared memory, because the worker processes of loaders read it.
        self._deferring = RawValue(ctypes.c_bool, False)
        self.is_pending = False
        os.register_at_fork(after_in_child=self._uninstall)
        # At exit, multiprocessing sends SIGTERM to the loaders' workers and waits for them. It
        # would wait forever if they still ignored the signal.
        atexit.register(self.stop)

    @property
    def replaces_default(self) -> bool:
        """Whether SIGTERM would end this process immediately if it were not deferred."""
        return self._is_installed() and self._previous == signal.SIG_DFL

    def start(self) -> None:
        """Start to defer SIGTERM.

        This does nothing outside the main thread, or if the signal is ignored or has a native
        handler.
        """
        current = signal.getsignal(signal.SIGTERM)
        if current in (None, signal.SIG_IGN) or not _in_main_thread():
            return
        self._deferring.value = True
        if not self._is_installed():
            self._previous = current
            signal.signal(signal.SIGTERM, self._handle)

    def stop(self) -> bool:
        """Stop deferring SIGTERM, and return whether a signal was pending.

        The caller must then raise that signal itself, because :meth:`deliver` no longer does.
        """
        # A forked child inherits the exit hook, and must not clear the flag for its parent.
        if os.getpid() == self._owner_pid:
            self._deferring.value = False
        self._uninstall()
        was_pending = self.is_pending
        self.is_pending = False
        return was_pending

    def deliver(self, frame: FrameType | None = None) -> None:
        """Deliver a pending SIGTERM to the previous handler.

        The default handler ends the process. If the script's handler returns, later signals are
        deferred again.
        """
        if not self.is_pending:
            return
        self.is_pending = False
        if callable(self._previous):
            self._call_previous(signal.SIGTERM, frame)
        else:
            self.stop()
            signal.raise_signal(signal.SIGTERM)

    @contextmanager
    def protecting_workers(self, loader: object) -> Iterator[None]:
        """Make the ``DataLoader`` workers that start in this context ignore a deferred SIGTERM.

        The loader would otherwise raise an exception in the rank before it has saved.
        """
        # Accelerate's wrappers override `__class__` to pass `isinstance`, so check the real type.
        # Other wrappers inherit from DataLoader without calling its constructor.
        if not issubclass(type(loader), DataLoader) or not hasattr(loader, "worker_init_fn"):
            yield
            return
        assert isinstance(loader, DataLoader)  # For the type checker.
        original = loader.worker_init_fn
        loader.worker_init_fn = _WorkerInit(original, self._deferring)
        try:
            yield
        finally:
            loader.worker_init_fn = original

    def _is_installed(self) -> bool:
        return signal.getsignal(signal.SIGTERM) == self._handle

    def _uninstall(self) -> None:
        if self._is_installed() and _in_main_thread():
            signal.signal(signal.SIGTERM, self._previous)

    def _call_previous(self, number: int, frame: FrameType | None) -> None:
        self._is_in_previous = True
        try:
            self._previous(number, frame)
        finally:
            self._is_in_previous = False

    def _handle(self, number: int, frame: FrameType | None) -> None:
        # A script may install a handler after `start`, and chain it to the handler that it
        # replaces, which is this method. A second `start` makes the script's handler `_previous`,
        # so the two handlers would call each other forever.
        if self._is_in_previous:
            return
        # Without a second `start`, the script's handler has received the signal and has called this
        # method. It is too late to defer the signal, so only continue the chain.
        if not self._is_installed():
            if callable(self._previous):
                self._call_previous(number, frame)
            return
        self.is_pending = True
        if not self._deferring.value or self._is_urgent():
            self.deliver(frame)


class _WorkerInit:
    """Replaces torch's SIGTERM handler in a worker, and calls the script's ``worker_init_fn``."""

    def __init__(self, original: Callable[[int], None] | None, deferring: ctypes.c_bool) -> None:
        self._original = original
        self._deferring = deferring

    def __call__(self, worker: int) -> None:
        if self._deferring.value:
            signal.signal(signal.SIGTERM, self._handle)
        if self._original is not None:
            self._original(worker)

    def _handle(self, *_: object) -> None:
        if not self._deferring.value:
            os._exit(0)  # torch's handler does the same if the signal comes from the rank.


def _in_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()
