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
import time
from collections.abc import Callable
from typing import Any, Self

from reknit._compat import stdlib_internals
from reknit._utils import libc, memfd

_MUTEX_BYTES = 256  # The C library uses about 40 bytes.
_PTHREAD_PROCESS_SHARED = 1
_PTHREAD_MUTEX_ROBUST = 1
# The lock of this process, if it is a worker.
_worker_lock: LivenessLock | None = None


class LivenessLock(ctypes.Structure):
    """A cross-process lock that the kernel releases when its holder dies.

    The agent creates the lock and passes it to the worker by pickling, which only works while a
    process is being spawned. The shared page is unmapped when this object is deleted.

    Only the holder writes the attributes, which remain readable after its death.

    Attributes:
        holder: The PID of the process that has acquired the lock, or 0.
        step: The number of steps that a worker's ring has committed.
        joined_seq: The sequence number of an agent's `node.joined` event, or 0.
    """

    _fields_ = (
        ("mutex", ctypes.c_ubyte * _MUTEX_BYTES),
        ("holder", ctypes.c_int),
        ("step", ctypes.c_int64),
        ("joined_seq", ctypes.c_int64),
    )
    descriptor: int  # That of the shared page, until `close_descriptor`. It is not shared.

    @classmethod
    def open(cls, fd: int) -> Self:
        """Map an existing lock, and take over its file descriptor."""
        lock = cls.from_buffer(mmap.mmap(fd, mmap.PAGESIZE))
        lock.descriptor = fd
        return lock

    @classmethod
    def make(cls) -> Self:
        """Create the lock, unlocked.

        Raise `OSError` if resources are exhausted or the kernel lacks robust mutexes.
        """
        fd = memfd.create("reknit-lifeline")
        try:
            os.ftruncate(fd, mmap.PAGESIZE)
            lock = cls.open(fd)
            _initialize(lock)
        except OSError:
            os.close(fd)
            raise
        return lock

    def __reduce__(self) -> tuple[Callable[[Any], LivenessLock], tuple[Any]]:
        return _unpickle, (stdlib_internals.picklable_fd(self.descriptor),)

    def hold(self) -> None:
        """Acquire the lock for the rest of this process's lifetime.

        Call this from the main thread, whose exit means that the process is exiting.
        """
        _call("pthread_mutex_lock", self.mutex)
        self.holder = os.getpid()
        # The kernel can only release a mutex that is still mapped, so this object must survive
        # even the finalization of the interpreter.
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(self))

    def wait_for_release(self, seconds: float) -> bool:
        """Wait up to `seconds` for the process that holds the lock to die or call exec.

        Returns False on timeout, and immediately if no process holds the lock.
        """
        deadline = time.time() + seconds  # pthread_mutex_timedlock only accepts wall-clock time.
        timespec = (ctypes.c_long * 2)(int(deadline), int(deadline % 1 * 1e9))
        code = int(libc.library.pthread_mutex_timedlock(self.mutex, timespec))
        if code == errno.ETIMEDOUT:
            return False
        if code == errno.EOWNERDEAD:
            libc.library.pthread_mutex_consistent(self.mutex)
        elif code != 0:
            raise libc.error("pthread_mutex_timedlock", code)
        libc.library.pthread_mutex_unlock(self.mutex)
        return code == errno.EOWNERDEAD

    def close_descriptor(self) -> None:
        """Close the lock's file descriptor after it has been passed to the worker.

        The lock remains usable.
        """
        os.close(self.descriptor)


def hold_as_worker(lock: LivenessLock) -> None:
    """Acquire the lock through which the agent detects this worker's death. May raise `OSError`."""
    global _worker_lock  # noqa: PLW0603 - A process holds one lock.
    _worker_lock = lock
    lock.hold()


def note_step(step: int) -> None:
    """Store the number of committed steps, which the agent can read without a broker."""
    if _worker_lock is not None:
        _worker_lock.step = step


def _initialize(lock: LivenessLock) -> None:
    attributes = ctypes.create_string_buffer(256)
    _call("pthread_mutexattr_init", attributes)
    _call("pthread_mutexattr_setpshared", attributes, _PTHREAD_PROCESS_SHARED)
    _call("pthread_mutexattr_setrobust", attributes, _PTHREAD_MUTEX_ROBUST)
    _call("pthread_mutex_init", lock.mutex, attributes)
    libc.library.pthread_mutexattr_destroy(attributes)


def _unpickle(descriptor: Any) -> LivenessLock:
    lock = LivenessLock.open(descriptor.detach())
    lock.close_descriptor()
    return lock


def _call(function: str, *args: object) -> None:
    """Call a function of pthreads, which returns its error number instead of setting `errno`."""
    if code := getattr(libc.library, function)(*args):
        raise libc.error(function, code)
