"""Names a process, and makes it exit with its parent, adopt orphans or kill its descendants."""

from __future__ import annotations

import contextlib
import ctypes
import os
import signal
import sys
from collections.abc import Sequence, Set
from importlib import import_module

from . import libc, procfs
from .backoff import polls

_PR_SET_PDEATHSIG = 1
_PR_SET_CHILD_SUBREAPER = 36
_KEEP_ENVIRON = "SPT_NOENV"

# This script runs in the child and then execs the real program. A `preexec_fn` is unsafe in a
# process with threads. The script checks its parent PID, because no signal is sent if the parent
# has already exited.
_WRAPPER_SCRIPT = """
import ctypes, os, signal, sys
ctypes.CDLL(None).prctl(1, signal.SIGKILL, 0, 0, 0)
if os.getppid() != int(sys.argv[1]):
    os._exit(1)
for number in signal.pthread_sigmask(signal.SIG_BLOCK, ()) & {signal.SIGUSR1, signal.SIGUSR2}:
    signal.signal(number, signal.SIG_IGN)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {number})
os.execv(sys.argv[2], sys.argv[2:])
"""


def with_parent_death_signal(command: Sequence[str]) -> list[str]:
    """Wrap a command so that it is killed when this process exits.

    `command[0]` must be an absolute path.

    If SIGUSR1 or SIGUSR2 is blocked when the command starts, the program starts with that signal
    ignored instead.
    """
    return [sys.executable, "-S", "-E", "-c", _WRAPPER_SCRIPT, str(os.getpid()), *command]


def die_with_parent(parent: int, number: int = signal.SIGKILL) -> None:
    """Request that this process receive a signal when its parent exits.

    If it has already exited, send the signal now.
    """
    _prctl(_PR_SET_PDEATHSIG, number)
    if os.getppid() != parent:
        os.kill(os.getpid(), number)


def adopt_orphans() -> None:
    """Make this process a subreaper, which becomes the parent of its orphaned descendants."""
    _prctl(_PR_SET_CHILD_SUBREAPER, 1)


def _prctl(option: int, value: int) -> None:
    libc.call("prctl", option, ctypes.c_ulong(value), 0, 0, 0)


def kill_descendants(timeout: float = 3.0, spared: Set[int | None] = frozenset()) -> list[int]:
    """Kill and reap the descendants of this process, except for the trees of `spared`.

    Return those that survive, because they are in uninterruptible sleep or belong to another user.
    """
    for _ in polls(timeout, 0.002):
        remaining = procfs.own_descendants(spared)
        denied = set()
        for pid in remaining:
            try:
                os.kill(pid, signal.SIGKILL)
                os.waitpid(pid, os.WNOHANG)
            except PermissionError:
                denied.add(pid)
            except (ProcessLookupError, ChildProcessError):
                pass
        if remaining == denied:  # It is futile to wait for a process that runs under sudo.
            break
    return [pid for pid in remaining if procfs.start_time(pid) != procfs.NOT_RUNNING]


def set_title(title: str) -> None:
    """Set a title such as `reknit worker job/node-0 train.py`, if setproctitle is installed."""
    # By default setproctitle overwrites /proc/PID/environ, which is needed to find a dead worker's
    # children.
    before = os.environ.get(_KEEP_ENVIRON)
    os.environ[_KEEP_ENVIRON] = "1"
    try:
        with contextlib.suppress(ImportError):
            import_module("setproctitle").setproctitle(title.encode("utf-8", "replace").decode())
    finally:
        if before is None:
            del os.environ[_KEEP_ENVIRON]
        else:
            os.environ[_KEEP_ENVIRON] = before
