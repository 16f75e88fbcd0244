"""Anonymous files in memory, and their seals. See `memfd_create(2)`.

Python builds for old versions of glibc, such as those of conda, lack `os.memfd_create` and the
constants for seals. This module therefore calls the C library, which added the function in glibc
2.27. PyTorch requires glibc 2.28.
"""

from __future__ import annotations

import fcntl
import os

from . import libc

SEAL_SEAL = 0x1
SEAL_SHRINK = 0x2
SEAL_GROW = 0x4

_MFD_CLOEXEC = 0x1
_MFD_ALLOW_SEALING = 0x2
_F_ADD_SEALS = 1033


def create(name: str, *, sealable: bool = False) -> int:
    """Create an empty file in memory, and return its file descriptor, which is closed on exec.

    Args:
        name: The name that `/proc/PID/fd` shows. It need not be unique.
        sealable: Whether :func:`add_seals` may be called for the file.

    Raises:
        OSError: If the kernel cannot create the file.
    """
    flags = _MFD_CLOEXEC
    if sealable:
        flags |= _MFD_ALLOW_SEALING
    return libc.call("memfd_create", os.fsencode(name), flags)


def add_seals(descriptor: int, seals: int) -> None:
    """Permanently forbid the operations that a bit mask of `SEAL_*` constants names.

    May raise `OSError`.
    """
    fcntl.fcntl(descriptor, _F_ADD_SEALS, seals)


def write_all(descriptor: int, data: bytes | memoryview, offset: int) -> None:
    """Write all of ``data`` to a file at ``offset``, or raise `OSError`."""
    written = 0
    while written < len(data):  # If memory is exhausted, the call after a short write raises.
        written += os.pwrite(descriptor, data[written:], offset + written)
