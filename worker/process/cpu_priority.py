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

import psutil

BY = 10
"""Niceness increment for background work, which then gets about a tenth of the normal CPU share."""
WHILE_LOADING = 5
"""Niceness increment for the imports of a standby, which then gets about a third of the normal CPU
share.

It is smaller than the default because lost workers are replaced more slowly until it has finished.
"""
MAX_LOW_PRIORITY_SECONDS = 10.0
"""Maximum seconds that a joining worker runs at low priority, so that it can join even if all cores
are busy.
"""
_CAP_SYS_NICE = 23
_MAX_NICE = 19
_AUTOGROUP = Path("/proc/self/autogroup")

_change: tuple[int, int] | None = None  # The normal and the lowered niceness.
_timer: threading.Timer | None = None
_lock = threading.Lock()


def lower_thread_priority() -> None:
    """Permanently lower the CPU priority of the calling thread."""
    thread = threading.get_native_id()
    with contextlib.suppress(OSError):
        os.setpriority(os.PRIO_PROCESS, thread, _lowered(os.getpriority(os.PRIO_PROCESS, thread)))


def can_restore_priority(nice: int) -> bool:
    """Return whether this process is permitted to restore its niceness to `nice` after raising it."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NICE)
    if soft == resource.RLIM_INFINITY or 20 - soft <= nice:
        return True
    try:
        status = Path("/proc/self/status").read_text()
    except OSError:
        return False
    capable = next(
        (line.split()[1] for line in status.splitlines() if line.startswith("CapEff:")), "0"
    )
    return bool(int(capable, 16) >> _CAP_SYS_NICE & 1)


def lower(by: int = BY, *, seconds: float | None = MAX_LOW_PRIORITY_SECONDS) -> bool:
    """Lower the CPU priority of this process and its children, until :func:`restore` or for at most ``seconds``.

    Does nothing and returns False if the process lacks the permission to restore its priority.
    """
    global _change, _timer  # noqa: PLW0603 - The niceness is process-wide state.
    nice = os.getpriority(os.PRIO_PROCESS, 0)
    if not can_restore_priority(nice):
        return False
    with _lock:
        _change = nice, min(_MAX_NICE, nice + by)
        _set(*_change)
        if seconds is not None:
            _timer = threading.Timer(seconds, restore)
            _timer.daemon = True
            _timer.start()
    return True


def restore() -> None:
    """Restore the CPU priority of this process. Does nothing if the priority was not lowered."""
    global _change
    with _lock:
        change, _change = _change, None
        if _timer is not None:
            _timer.cancel()
    if change is not None:
        _set(*reversed(change))


def _lowered(nice: int) -> int:
    return min(_MAX_NICE, nice + BY)


def _shift_group(by: int) -> None:
    """Adjust the niceness of the session's autogroup, which the kernel tracks separately from that of its threads."""
    with contextlib.suppress(OSError, ValueError, IndexError):
        now = int(_AUTOGROUP.read_text().split()[-1])
        _AUTOGROUP.write_text(str(max(-_MAX_NICE - 1, min(_MAX_NICE, now + by))))


def _set(old: int, new: int) -> None:
    """Change the niceness from `old` to `new` for all threads of this process and its children."""
    _shift_group(new - old)
    processes = [psutil.Process()]
    with contextlib.suppress(psutil.Error):
        processes += processes[0].children(recursive=True)
    for process in processes:
        with contextlib.suppress(OSError):
            threads = [int(p.name) for p in Path(f"/proc/{process.pid}/task").iterdir()]
            for thread in threads:
                with contextlib.suppress(OSError):
                    # Skip threads whose priority was lowered permanently. They have a different
                    # niceness.
                    if os.getpriority(os.PRIO_PROCESS, thread) == old:
                        os.setpriority(os.PRIO_PROCESS, thread, new)
