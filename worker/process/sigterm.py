"""Handles SIGTERM in a worker by exiting gracefully after the current step.

The script's own handler also runs.

Scripts and libraries often install a SIGTERM handler to save and exit, which replaces reknit's
handler. Before each step, reknit therefore reinstalls its handler and chains it to the script's
handler.

`stop_signals`, `scheduler_signals` and `block_in_parent` are independent of that handler, and serve
both modes.
"""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable
from contextlib import suppress
from signal import SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2
from types import FrameType
from typing import Any

from reknit._compat import stdlib_internals

STOP_SIGNALS_VARIABLE = "TORCHELASTIC_SIGNALS_TO_HANDLE"

# Makes the worker leave the job. `None` before `install_handler`, and in a forked child.
_leave: Callable[[], None] | None = None
# The script's own SIGTERM handler, or None if it has not installed one.
_script_handler: Any = None
# True while `_handle` runs, which prevents a recursion through the script's handler.
_is_handling = False
# The process that has installed the handler.
_pid: int | None = None


def install_handler(leave: Callable[[], None]) -> None:
    """Install a SIGTERM handler that calls `leave`.

    Processes that the script forks do not inherit it.
    """
    global _leave, _pid  # noqa: PLW0603 - Signal handlers are process-wide.
    _leave = leave
    _pid = os.getpid()
    signal.signal(SIGTERM, _handle)
    forking = threading.local()

    # Python discards a signal that reaches a child before its fork hooks, and `Pool.terminate()`
    # would wait forever.
    def block() -> None:
        forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, {SIGTERM})

    def unblock() -> None:
        signal.pthread_sigmask(signal.SIG_SETMASK, forking.mask)

    os.register_at_fork(
        before=block, after_in_parent=unblock, after_in_child=_restore_script_handler
    )
    # Child hooks run in registration order, so a pending signal reaches the restored handler.
    os.register_at_fork(after_in_child=unblock)


def reinstall_handler() -> None:
    """Reinstall reknit's SIGTERM handler if the script has replaced it, and chain the two.

    Has no effect outside the main thread or without `reknit run`.
    """
    global _script_handler  # noqa: PLW0603 - Signal handlers are process-wide.
    if _leave is None or stdlib_internals.signal_handler(SIGTERM) is _handle:
        return
    handler = signal.getsignal(SIGTERM)
    if handler is None:  # Native code installed the handler, so it cannot be chained.
        return
    with suppress(ValueError):  # Only the main thread may install a handler.
        signal.signal(SIGTERM, _handle)
        _script_handler = handler


def has_script_handler() -> bool:
    """Return whether the script has installed its own SIGTERM handler."""
    return callable(_script_handler)


def stop_signals() -> set[int]:
    """Return the signals of ``--signals-to-handle``, which the agent exports in restart mode."""
    names = os.getenv(STOP_SIGNALS_VARIABLE, "SIGTERM").split(",")
    return {signal.Signals[name] for name in names}


def scheduler_signals() -> set[int]:
    """Return the signals that a scheduler may send to all processes, and helpers must survive."""
    return {SIGTERM, SIGINT, SIGHUP, SIGQUIT, SIGUSR1, SIGUSR2, *stop_signals()}


def block_in_parent() -> None:
    """Block the `scheduler_signals` in this forkserver, but not in its children."""
    parent = os.getpid()
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, scheduler_signals())

    def unblock() -> None:
        if os.getppid() == parent:  # The children inherit this fork hook.
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    os.register_at_fork(after_in_child=unblock)


def _handle(number: int, frame: FrameType | None) -> None:
    global _is_handling  # noqa: PLW0603 - Signal handlers are process-wide.
    if _is_handling or _leave is None:  # The script's handler has chained back to this one.
        return
    if os.getpid() != _pid:  # The signal reached a forked child before its fork handlers had run.
        _restore_script_handler()
        signal.raise_signal(number)
        return
    _is_handling = True
    try:
        _leave()
        if callable(_script_handler):
            _script_handler(number, frame)
    finally:
        _is_handling = False


def _restore_script_handler() -> None:
    """Restore the script's SIGTERM behavior in a forked child, such as a DataLoader worker."""
    global _leave  # noqa: PLW0603 - Signal handlers are process-wide.
    _leave = None
    if signal.getsignal(SIGTERM) is _handle:
        handler = signal.SIG_DFL if _script_handler is None else _script_handler
        signal.signal(SIGTERM, handler)
