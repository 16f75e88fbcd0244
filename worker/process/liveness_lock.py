"""A lock that a worker holds until it dies, so that the agent detects the death early.

The agent creates the lock and passes it to the worker, which calls `hold`. A thread of the agent
then blocks in `wait_for_release`, without holding the GIL, until the worker's main thread exits.
The agent itself holds a second lock, on which its guard process waits (see `agent/guard.py`).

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
from reknit._utils import libc, memfd

_PAGE_BYTES = mmap.PAGESIZE
# The offset of `_Values` in the shared page. The mutex at its start takes about 40 bytes.
_VALUES_OFFSET = 2048
_PTHREAD_PROCESS_SHARED = 1
_PTHREAD_MUTEX_ROBUST = 1
# The lock of this process, if it is a worker.
_worker_lock: LivenessLock | None = None


class _Values(ctypes.Structure):
    """What the holder shares with the waiting process."""

    _fields_ = (("holder", ctypes.c_int), ("step", ctypes.c_int64), ("joined_seq", ctypes.c_int64))


class LivenessLock:
    """A cross-process lock that the kernel releases when its holder dies.

    The agent creates the lock and passes it to the worker by pickling, which only works while a
    process is being spawned. Each process closes its own mapping of the shared page.

    The page also stores values that must remain readable after the holder dies: a worker's
    `step`, or an agent's `joined_seq`.
    """

    def __init__(self, fd: int) -> None:
        self._fd: int | None = fd
        libc.library.mmap.restype = ctypes.c_void_p
        size, offset = ctypes.c_size_t(_PAGE_BYTES), ctypes.c_long(0)
        # Python's mmap would keep a duplicate descriptor and unmap the page on garbage collection.
        page = libc.library.mmap(
            None, size, mmap.PROT_READ | mmap.PROT_WRITE, mmap.MAP_SHARED, fd, offset
        )
        if page in (None, ctypes.c_void_p(-1).value):
            raise libc.error("mmap", ctypes.get_errno())
        self._page: int = page
        self._mutex = ctypes.c_void_p(page)
        self._values = _Values.from_address(page + _VALUES_OFFSET)
        # One thread may close the page while another reads it. The setters need no lock, because
        # only the holder writes, and it must not close the page.
        self._mapping_lock = threading.Lock()

    @classmethod
    def make(cls) -> Self:
        """Create the lock, unlocked.

        Raise `OSError` if resources are exhausted or the kernel lacks robust mutexes.
        """
        fd = memfd.create("reknit-lifeline")
        try:
            os.ftruncate(fd, _PAGE_BYTES)
            lock = cls(fd)
        except OSError:
            os.close(fd)
            raise
        try:
            lock._initialize()
        except OSError:
            lock.close_descriptor()
            lock.close()
            raise
        return lock

    def _initialize(self) -> None:
        attributes = ctypes.create_string_buffer(256)
        _call("pthread_mutexattr_init", attributes)
        _call("pthread_mutexattr_setpshared", attributes, _PTHREAD_PROCESS_SHARED)
        _call("pthread_mutexattr_setrobust", attributes, _PTHREAD_MUTEX_ROBUST)
        _call("pthread_mutex_init", self._mutex, attributes)
        libc.library.pthread_mutexattr_destroy(attributes)

    def __reduce__(self) -> tuple[Callable[[Any], LivenessLock], tuple[Any]]:
        return _unpickle, (stdlib_internals.picklable_fd(self.fileno()),)

    @property
    def holder(self) -> int:
        """PID of the process that acquired the lock; 0 if it has not been acquired."""
        with self._mapping_lock:
            return int(self._values.holder)

    @property
    def joined_seq(self) -> int:
        """The sequence number of an agent's `node.joined` event, or 0. Readable after `close`."""
        with self._mapping_lock:
            return int(self._values.joined_seq)

    @joined_seq.setter
    def joined_seq(self, number: int) -> None:
        self._values.joined_seq = number

    @property
    def step(self) -> int:
        """The number of steps that the holder's ring has committed. Readable after `close`."""
        with self._mapping_lock:
            return int(self._values.step)

    @step.setter
    def step(self, number: int) -> None:
        self._values.step = number

    def fileno(self) -> int:
        """Return the file descriptor of the lock's shared memory.

        It is valid until `close_descriptor` is called.
        """
        assert self._fd is not None
        return self._fd

    def hold(self) -> None:
        """Acquire the lock for the rest of this process's lifetime.

        Call this from the main thread, whose exit means that the process is exiting.
        """
        _call("pthread_mutex_lock", self._mutex)
        self._values.holder = os.getpid()

    def wait_for_release(self, seconds: float) -> bool:
        """Wait up to `seconds` for the process that holds the lock to die or call exec.

        Returns False on timeout, and immediately if no process holds the lock.
        """
        deadline = time.time() + seconds  # pthread_mutex_timedlock only accepts wall-clock time.
        timespec = (ctypes.c_long * 2)(int(deadline), int(deadline % 1 * 1e9))
        code = int(libc.library.pthread_mutex_timedlock(self._mutex, timespec))
        if code == errno.ETIMEDOUT:
            return False
        if code == errno.EOWNERDEAD:
            libc.library.pthread_mutex_consistent(self._mutex)
        elif code != 0:
            raise libc.error("pthread_mutex_timedlock", code)
        libc.library.pthread_mutex_unlock(self._mutex)
        return code == errno.EOWNERDEAD

    def close_descriptor(self) -> None:
        """Close the lock's file descriptor after it has been passed to the worker.

        The lock remains usable.
        """
        if self._fd is not None:
            os.close(self._fd)
            self._fd = None

    def close(self) -> None:
        """Unmap the lock's shared memory.

        No thread of this process may hold or wait for the lock afterward.
        """
        with self._mapping_lock:
            if not self._page:
                return
            # A private copy keeps the values readable after the page is unmapped.
            self._values = _Values.from_buffer_copy(self._values)
            libc.library.munmap(self._mutex, ctypes.c_size_t(_PAGE_BYTES))
            self._page = 0


def hold_as_worker(lock: LivenessLock) -> None:
    """Acquire the lock through which the agent detects this worker's death. May raise `OSError`."""
    global _worker_lock  # noqa: PLW0603 - A process holds one lock.
    _worker_lock = lock
    lock.hold()


def note_step(step: int) -> None:
    """Store the number of committed steps, which the agent can read without a broker."""
    if _worker_lock is not None:
        _worker_lock.step = step


def _unpickle(descriptor: Any) -> LivenessLock:
    lock = LivenessLock(descriptor.detach())
    lock.close_descriptor()
    return lock


def _call(function: str, *args: object) -> None:
    """Call a function of pthreads, which returns its error number instead of setting `errno`."""
    if code := getattr(libc.library, function)(*args):
        raise libc.error(function, code)
