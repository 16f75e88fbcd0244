"""Lowers the CPU priority of background work, so that it does not slow down training.

A joining worker builds its model and receives the training state while other workers train on the
same host. At normal priority, this work takes CPU time from them and delays their steps.

Threads that only send data to other workers run at low priority permanently. A joining worker runs
at low priority until it has joined, but only if it can restore its priority afterward, which
requires CAP_SYS_NICE or RLIMIT_NICE (`ulimit -e`). The priority is also restored after a timeout,
so that the worker can join even if all cores are busy.
"""

from __future__ import annotations

import contextlib
import os
import resource
import threading
from pathlib import Path
from typing import NamedTuple

from reknit._utils import procfs

# Niceness increment for background work, which then gets about a tenth of the normal CPU share.
_DEFAULT_INCREMENT = 10
# Niceness increment for the imports of a standby, which then gets about a third of the normal CPU
# share. It is smaller than the default because lost workers are replaced more slowly until the
# imports have finished.
WHILE_LOADING = 5
# Maximum seconds that a joining worker runs at low priority, so that it can join even if all cores
# are busy.
MAX_LOW_PRIORITY_SECONDS = 10.0
_CAP_SYS_NICE = 23
_MIN_NICE = -20
_MAX_NICE = 19
# The lowest permitted niceness is this number minus RLIMIT_NICE.
_NICE_LIMIT_BASE = 20
_AUTOGROUP = Path("/proc/self/autogroup")


class _Niceness(NamedTuple):
    normal: int
    lowered: int


_change: _Niceness | None = None
_timer: threading.Timer | None = None
_lock = threading.Lock()


def lower_thread_priority() -> None:
    """Permanently lower the CPU priority of the calling thread."""
    thread = threading.get_native_id()
    with contextlib.suppress(OSError):
        nice = os.getpriority(os.PRIO_PROCESS, thread)
        os.setpriority(os.PRIO_PROCESS, thread, _clamp(nice + _DEFAULT_INCREMENT))


def can_restore_priority(nice: int) -> bool:
    """Return whether this process may restore its niceness to `nice` after raising it."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NICE)
    if soft == resource.RLIM_INFINITY or _NICE_LIMIT_BASE - soft <= nice:
        return True
    (capabilities,) = procfs.status(os.getpid(), "CapEff")
    return bool(int(capabilities, 16) & (1 << _CAP_SYS_NICE))


def lower(
    increment: int = _DEFAULT_INCREMENT, *, seconds: float | None = MAX_LOW_PRIORITY_SECONDS
) -> bool:
    """Lower the CPU priority of this process and its children.

    The change replaces any earlier one. It lasts until :func:`restore` is called, or for at most
    ``seconds``.

    Does nothing and returns False if the process lacks the permission to restore its priority.
    """
    global _change, _timer  # noqa: PLW0603 - The niceness is process-wide state.
    restore()
    nice = os.getpriority(os.PRIO_PROCESS, 0)
    if not can_restore_priority(nice):
        return False
    with _lock:
        _change = _Niceness(normal=nice, lowered=_clamp(nice + increment))
        _renice(old=_change.normal, new=_change.lowered)
        if seconds is not None:
            _timer = threading.Timer(seconds, restore)
            _timer.daemon = True
            _timer.start()
    return True


def restore() -> None:
    """Restore the CPU priority of this process. Does nothing if the priority was not lowered."""
    global _change  # noqa: PLW0603 - The niceness is process-wide state.
    with _lock:
        change = _change
        _change = None
        if _timer is not None:
            _timer.cancel()
        if change is not None:
            _renice(old=change.lowered, new=change.normal)


def _clamp(nice: int) -> int:
    return max(_MIN_NICE, min(_MAX_NICE, nice))


def _shift_group(increment: int) -> None:
    """Adjust the niceness of the session's autogroup, which is separate from its threads'."""
    with contextlib.suppress(OSError, ValueError, IndexError):
        nice = int(_AUTOGROUP.read_text().split()[-1])
        _AUTOGROUP.write_text(str(_clamp(nice + increment)))


def _renice(old: int, new: int) -> None:
    """Change the niceness from `old` to `new` for all threads of this process and its children."""
    _shift_group(new - old)
    for pid in (os.getpid(), *procfs.own_descendants()):
        with contextlib.suppress(OSError):  # The process has exited.
            for thread in procfs.threads(pid):
                _renice_thread(thread, old, new)


def _renice_thread(thread: int, old: int, new: int) -> None:
    with contextlib.suppress(OSError):
        # Skip a thread whose niceness differs, for example after `lower_thread_priority`.
        if os.getpriority(os.PRIO_PROCESS, thread) == old:
            os.setpriority(os.PRIO_PROCESS, thread, new)
