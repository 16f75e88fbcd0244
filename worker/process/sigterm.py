"""SIGTERM in a worker: it leaves at a step boundary. A handler that the script has set is called as well.

A script sets its own to save and to leave (`told = True`, a `break` in the loop), and so do libraries. That replaces
ours, and a worker that was asked to leave would not; so `keep` looks before each step, and puts ours in front.
"""

from __future__ import annotations

import _signal  # type: ignore[import-not-found]
import os
import signal
from collections.abc import Callable
from contextlib import suppress
from types import FrameType
from typing import Any

_leave: Callable[[], None] | None = None
_scripts: Any = None
"""The script's own handler; None: it has none."""
_inside = False
_pid = 0


def take(leave: Callable[[], None]) -> None:
    """Call `leave` on SIGTERM from now on; processes that the script forks end as they would without us."""
    global _leave, _pid
    _leave, _pid = leave, os.getpid()
    signal.signal(signal.SIGTERM, _handle)
    os.register_at_fork(after_in_child=_forget)


def keep() -> None:
    """See that SIGTERM still reaches us; does nothing where there is no launcher, or off the main thread."""
    global _scripts  # noqa: PLW0603 - as above
    if _leave is None or _signal.getsignal(signal.SIGTERM) is _handle:  # the public one raises and catches an error
        return
    now = signal.getsignal(signal.SIGTERM)
    if now is None:  # set by native code, which could not be called
        return
    with suppress(ValueError):
        signal.signal(signal.SIGTERM, _handle)
        _scripts = now


def scripts() -> bool:
    """Return whether the script has a handler of its own."""
    return callable(_scripts)


def spare() -> None:
    """Let this process outlive SIGTERM, but not those that it forks: for who has workers, where all get the signal."""
    own, signals = os.getpid(), {signal.SIGTERM}

    def before() -> None:
        if os.getpid() == own:  # the functions here are inherited, too
            signal.pthread_sigmask(signal.SIG_BLOCK, signals)

    def in_parent() -> None:
        if os.getpid() == own:
            signal.pthread_sigmask(signal.SIG_UNBLOCK, signals)

    def in_child() -> None:
        if os.getppid() == own:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            signal.pthread_sigmask(signal.SIG_UNBLOCK, signals)

    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    os.register_at_fork(before=before, after_in_parent=in_parent, after_in_child=in_child)


def _handle(number: int, frame: FrameType | None) -> None:
    global _inside  # noqa: PLW0603 - as above
    if _inside or _leave is None:  # called by the script's handler, as the one that was there before
        return
    if os.getpid() != _pid:  # The signal reached a forked child before its fork handlers had run.
        _forget()
        signal.raise_signal(number)
        return
    _inside = True
    try:
        _leave()
        if callable(_scripts):
            _scripts(number, frame)
    finally:
        _inside = False


def _forget() -> None:
    """In a process that the script forks (a DataLoader's workers)."""
    global _leave  # noqa: PLW0603 - as above
    _leave = None
    if signal.getsignal(signal.SIGTERM) is _handle:
        signal.signal(signal.SIGTERM, signal.SIG_DFL if _scripts is None else _scripts)
