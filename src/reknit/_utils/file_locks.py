"""Exclusive locks on files, which the kernel releases when their holder dies.

These locks belong to the open file, so a child can inherit one, as nats-server does. The `filelock`
package cannot lock a given descriptor. Workers call `fcntl.lockf` instead where a lock must belong
to the process, so that their forked data loader workers do not keep it.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import struct
from collections.abc import Iterator
from pathlib import Path

from .backoff import polls

_F_OFD_SETLK = 37  # Builds of Python for old versions of glibc lack this constant of Linux.
# A `struct flock` that requests an exclusive lock on a whole file.
_WHOLE_FILE = struct.pack("hhqqi4x", fcntl.F_WRLCK, os.SEEK_SET, 0, 0, 0)


@contextlib.contextmanager
def locked(path: Path, wait: float = 0.0, holder: str = "") -> Iterator[bool]:
    """Lock a file for the duration of the context, and yield whether that has succeeded."""
    fd = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
    try:
        is_acquired = lock(fd, wait)
        if is_acquired and holder:
            write_lock_holder(fd, holder)
        yield is_acquired
    finally:
        os.close(fd)


def is_locked(path: Path) -> bool:
    """Return whether a file is locked. This briefly takes a free lock."""
    with locked(path) as is_acquired:
        return not is_acquired


def lock(fd: int, wait: float = 0.0) -> bool:
    """Take an exclusive lock on an open file.

    Return False if it is not available within `wait` seconds.
    """
    for _ in polls(wait, 0.02):
        with contextlib.suppress(BlockingIOError):
            _lock_or_raise(fd)
            return True
    return False


def _lock_or_raise(fd: int) -> None:
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        if error.errno not in (errno.ENOSYS, errno.ENOTSUP):
            raise
        # This kind of lock also belongs to the open file, so a child process can inherit it.
        fcntl.fcntl(fd, _F_OFD_SETLK, _WHOLE_FILE)


def write_lock_holder(fd: int, holder: str) -> None:
    """Write the name of its holder to a lock file.

    The lock also works if a full disk prevents that.
    """
    with contextlib.suppress(OSError):
        # Truncating first would release the file's block.
        os.truncate(fd, os.pwrite(fd, holder.encode(), 0))
