"""What a process asks of the kernel about its parent: to die with it, or to become the parent of those left alone."""

from __future__ import annotations

import ctypes
import os
import signal
import sys
from collections.abc import Sequence

_PR_SET_PDEATHSIG = 1
_PR_SET_CHILD_SUBREAPER = 36

# Runs in the child before it becomes the program: a preexec_fn would run Python between fork and exec of a process that
# has threads. Should we be dead already, the signal will never come: hence the look at the parent.
_FIRST = """
import ctypes, os, signal, sys
ctypes.CDLL(None).prctl(1, signal.SIGKILL, 0, 0, 0)
if os.getppid() != int(sys.argv[1]):
    os._exit(1)
for number in signal.pthread_sigmask(signal.SIG_BLOCK, ()) & {signal.SIGUSR1, signal.SIGUSR2}:
    signal.signal(number, signal.SIG_IGN)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {number})
os.execv(sys.argv[2], sys.argv[2:])
"""


def mortal(command: Sequence[str]) -> list[str]:
    """Return the command that starts this one so; its program is given by an absolute path.

    If SIGUSR1 or SIGUSR2 is blocked when the command starts, the program starts with that signal ignored instead.
    """
    return [sys.executable, "-S", "-E", "-c", _FIRST, str(os.getpid()), *command]


def die_with_parent(parent: int, number: int = signal.SIGKILL) -> None:
    """Have the kernel send us a signal when our parent process ends; at once if it already has."""
    _prctl(_PR_SET_PDEATHSIG, number)
    if os.getppid() != parent:
        os.kill(os.getpid(), number)


def adopt_orphans() -> None:
    """Become the parent of every descendant whose own parent ends."""
    _prctl(_PR_SET_CHILD_SUBREAPER, 1)


def _prctl(option: int, value: int) -> None:
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.prctl(option, ctypes.c_ulong(value), 0, 0, 0) != 0:
        number = ctypes.get_errno()
        raise OSError(number, f"prctl({option}): {os.strerror(number)}")
