"""A lock that a worker holds until it dies, so that the agent detects the death as early as possible.

    agent:  line = LivenessLock.make()   ── in the WorkerSpec, through the forkserver ──►   worker:  line.hold()
            line.broken(seconds)        blocks without holding the GIL until the worker's main thread exits

The lock is a robust, process-shared pthread mutex in a shared memory page. When a process dies, the
kernel first releases its robust locks. It then frees the memory (tens of milliseconds for hundreds
of megabytes) and closes the sockets, and only then can the process be reaped.

An `exec` also releases the lock. A forked child of the worker does not hold it.
"""

from __future__ import annotations

import ctypes
import errno
import mmap
import os
import threading
import time
from collections.abc import Callable
from typing import Any, Self

from reknit._compat import stdlib_internals
from reknit._utils import memfd

_PAGE = mmap.PAGESIZE
_HOLDER = 2048
"""Offset in the shared page at which the holder stores its PID. The mutex takes about 40 bytes."""
_NOTE = _HOLDER + 8
_STEP = _NOTE + 8
_SHARED = _ROBUST = 1
_PROOF_SECONDS = 1.0
_own: list[LivenessLock] = []  # The liveness lock of this process, if it is a worker.


class LivenessLock:
    """A cross-process lock that the kernel releases when its holder dies, which lets a waiter detect the death.

    The agent creates the lock and passes it to the worker by pickling, which only works while a
    process is being spawned. Each process closes its own mapping of the shared page.
    """

    def __init__(self, fd: int) -> None:
        self._fd = fd
        self._libc = ctypes.CDLL(None, use_errno=True)
        self._libc.mmap.restype = ctypes.c_void_p
        self._libc.mmap.argtypes = [
            ctypes.c_void_p,
            ctypes.c_size_t,
            *[ctypes.c_int] * 3,
            ctypes.c_long,
        ]
        # Python's mmap would keep a duplicate descriptor and unmap the page on garbage collection.
        page = self._libc.mmap(
            None, _PAGE, mmap.PROT_READ | mmap.PROT_WRITE, mmap.MAP_SHARED, fd, 0
        )
        if page in (None, ctypes.c_void_p(-1).value):
            number = ctypes.get_errno()
            raise OSError(number, f"mmap: {os.strerror(number)}")
        self._page: int = page
        self._mutex = ctypes.c_void_p(page)
        self._holder = ctypes.c_int.from_address(page + _HOLDER)
        self._note = ctypes.c_int64.from_address(page + _NOTE)
        self._step = ctypes.c_int64.from_address(page + _STEP)
        # One thread may close the page while another reads the note.
        self._mapped = threading.Lock()

    @classmethod
    def make(cls) -> Self:
        """Create the lock, unlocked.

        Raise `OSError` if resources are exhausted or the C library is not supported.
        """
        fd = memfd.create("reknit-lifeline")
        try:
            os.ftruncate(fd, _PAGE)
            line = cls(fd)
        except OSError:
            os.close(fd)
            raise
        try:
            line._initialize()
        except OSError:
            line.sent()
            line.close()
            raise
        return line

    def _initialize(self) -> None:
        kind = ctypes.create_string_buffer(256)
        _check(self._libc.pthread_mutexattr_init(kind), "pthread_mutexattr_init")
        _check(
            self._libc.pthread_mutexattr_setpshared(kind, _SHARED), "pthread_mutexattr_setpshared"
        )
        _check(self._libc.pthread_mutexattr_setrobust(kind, _ROBUST), "pthread_mutexattr_setrobust")
        _check(self._libc.pthread_mutex_init(self._mutex, kind), "pthread_mutex_init")
        self._libc.pthread_mutexattr_destroy(kind)
        if any(ctypes.string_at(self._page + _HOLDER // 2, _PAGE - _HOLDER // 2)):
            raise OSError(errno.ENOTSUP, "the mutex of this C library is larger than supported")

    def __reduce__(self) -> tuple[Callable[[Any], LivenessLock], tuple[Any]]:
        return _unpickle, (stdlib_internals.picklable_fd(self._fd),)

    @property
    def holder(self) -> int:
        """PID of the process that acquired the lock; 0 if it has not been acquired."""
        return int(self._holder.value)

    @property
    def note(self) -> int:
        """An integer that the lock's holder shares with the waiting process; 0 if unset.

        Readable after `close`.
        """
        with self._mapped:
            return int(self._note.value)

    @note.setter
    def note(self, number: int) -> None:
        self._note.value = number

    @property
    def step(self) -> int:
        """The number of steps that the holder's ring has committed. Readable after `close`."""
        with self._mapped:
            return int(self._step.value)

    @step.setter
    def step(self, number: int) -> None:
        self._step.value = number

    def fileno(self) -> int:
        """Return the file descriptor of the lock's shared memory.

        It is valid until `sent` is called.
        """
        return self._fd

    def hold(self) -> None:
        """Acquire the lock for the rest of this process's lifetime.

        Call this from the main thread, whose exit means that the process is exiting.
        """
        _check(self._libc.pthread_mutex_lock(self._mutex), "pthread_mutex_lock")
        self._holder.value = os.getpid()

    def broken(self, seconds: float) -> bool:
        """Wait up to `seconds` for the process that holds the lock to die or call exec.

        Returns False on timeout.
        """
        until = time.time() + seconds  # pthread_mutex_timedlock only accepts wall-clock time.
        at = (ctypes.c_long * 2)(int(until), int(until % 1 * 1e9))
        code = int(self._libc.pthread_mutex_timedlock(self._mutex, at))
        if code == errno.ETIMEDOUT:
            return False
        if code == errno.EOWNERDEAD:
            self._libc.pthread_mutex_consistent(self._mutex)
        elif code != 0:
            _check(code, "pthread_mutex_timedlock")
        self._libc.pthread_mutex_unlock(self._mutex)
        return code == errno.EOWNERDEAD

    def sent(self) -> None:
        """Close the lock's file descriptor after it has been passed to the worker.

        The lock remains usable.
        """
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1

    def close(self) -> None:
        """Unmap the lock's shared memory.

        No thread of this process may hold or wait for the lock afterward.
        """
        if self._page:
            with self._mapped:
                self._note = ctypes.c_int64(self._note.value)
                self._step = ctypes.c_int64(self._step.value)
            self._libc.munmap(self._mutex, ctypes.c_size_t(_PAGE))
            self._page = 0


def hold_as_worker(line: LivenessLock) -> None:
    """Acquire the lock through which the agent detects this worker's death. May raise `OSError`."""
    _own[:] = [line]
    line.hold()


def note_generation(generation: int) -> None:
    """Store this worker's membership generation in shared memory, where the agent can read it if the worker dies."""
    for line in _own:
        line.note = generation


def note_step(step: int) -> None:
    """Store the number of committed steps in shared memory, where the agent can read it without a broker."""
    for line in _own:
        line.step = step


def unsupported_reason() -> str:
    """Return why robust mutexes cannot detect process deaths on this machine, or an empty string if they can."""
    try:
        if not (os.confstr("CS_GNU_LIBC_VERSION") or "").startswith("glibc"):
            return "not the GNU C library"
        line = LivenessLock.make()
        line.sent()
        ending = threading.Thread(target=line.hold, name="lifeline-proof")
        ending.start()
        ending.join()
        if line.holder and line.broken(_PROOF_SECONDS):
            line.close()
            return ""
    except (OSError, ValueError, AttributeError) as error:
        # AttributeError means that the C library lacks a function.
        return f"{type(error).__name__}: {error}"
    # Keep the page mapped, because the kernel may still refer to the mutex in it.
    return "this kernel does not report the death of a robust lock's owner"


def _unpickle(sent: Any) -> LivenessLock:
    line = LivenessLock(sent.detach())
    line.sent()
    return line


def _check(code: int, function: str) -> None:
    if code != 0:
        raise OSError(code, f"{function}: {os.strerror(code)}")
