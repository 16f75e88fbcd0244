"""Lowers the CPU priority of background work, so that it does not slow down training.

A joining worker builds its model and receives the training state while other workers train on the same host. At normal
priority, this work takes CPU time from them and delays their steps.

Threads that only send data to other workers run at low priority permanently. A joining worker runs at low priority
until it has joined, but only if it can restore its priority afterward, which requires CAP_SYS_NICE or RLIMIT_NICE
(`ulimit -e`). The priority is also restored after a timeout, so that the worker can join even if all cores are busy.
"""

from __future__ import annotations

import contextlib
import os
import resource
import threading
from collections.abc import Iterator
from pathlib import Path

import psutil

BY = 10
"""Niceness increment for background work, which then gets about a tenth of the normal CPU share."""
WHILE_LOADING = 5
"""Niceness increment for preloading imports, which then gets about a third of the normal CPU share.

It is smaller than the default because lost workers are replaced more slowly until preloading has finished.
"""
MAX_LOW_PRIORITY_SECONDS = 10.0
"""Maximum seconds that a joining worker runs at low priority, so that it can join even if all cores are busy."""
_CAP_SYS_NICE = 23
_MAX_NICE = 19
_AUTOGROUP = Path("/proc/self/autogroup")

_before: int | None = None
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
    capable = next((line.split()[1] for line in status.splitlines() if line.startswith("CapEff:")), "0")
    return bool(int(capable, 16) >> _CAP_SYS_NICE & 1)


def lower() -> bool:
    """Temporarily lower the CPU priority of this process and its children.

    Does nothing and returns False if the process lacks the permission to restore its priority.
    """
    global _before, _timer  # noqa: PLW0603 - The niceness is process-wide state.
    nice = os.getpriority(os.PRIO_PROCESS, 0)
    if not can_restore_priority(nice):
        return False
    with _lock:
        _before = nice
        _timer = threading.Timer(MAX_LOW_PRIORITY_SECONDS, restore)
        _timer.daemon = True
    _set(nice, _lowered(nice))
    _timer.start()
    return True


def restore() -> None:
    """Restore the CPU priority of this process. Does nothing if the priority was not lowered."""
    global _before
    with _lock:
        before, _before = _before, None
        if _timer is not None:
            _timer.cancel()
    if before is not None:
        _set(_lowered(before), before)


@contextlib.contextmanager
def lowered_priority() -> Iterator[None]:
    """Slightly lower the CPU priority inside the block, if it can be restored. The process must be a session leader."""
    nice = os.getpriority(os.PRIO_PROCESS, 0)
    if not can_restore_priority(nice):
        yield
        return
    lowered = min(_MAX_NICE, nice + WHILE_LOADING)
    _set(nice, lowered)
    try:
        yield
    finally:
        _set(lowered, nice)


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
                    # Skip threads whose priority was lowered permanently. They have a different niceness.
                    if os.getpriority(os.PRIO_PROCESS, thread) == old:
                        os.setpriority(os.PRIO_PROCESS, thread, new)
