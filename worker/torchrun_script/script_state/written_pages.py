"""Has this process written to a range of its memory? Linux knows without reading it, from 6.7 on.

The pages are write-protected by a userfaultfd in asynchronous mode: the kernel lifts that at a page's first write, and
nobody waits. `PAGEMAP_SCAN` finds such pages. See "Examining Process Page Tables" in the kernel's documentation.
"""

from __future__ import annotations

import contextlib
import ctypes
import fcntl
import functools
import mmap
import os
import platform
import struct
import sys
import weakref
from pathlib import Path

_USERFAULTFD = {"x86_64": 323, "aarch64": 282}
_API, _REGISTER, _WRITEPROTECT, _PAGEMAP_SCAN = 0xC018AA3F, 0xC020AA00, 0xC018AA06, 0xC0606610
_VERSION, _USER_MODE_ONLY, _WP_UNPOPULATED, _WP_ASYNC = 0xAA, 1, 1 << 13, 1 << 15
_REGISTER_MODE_WP, _MODE_WP, _CHECK_WPASYNC, _PAGE_IS_WRITTEN = 2, 1, 2, 2
_watched: weakref.WeakSet[WrittenPages] = weakref.WeakSet()


class WrittenPages:
    """Watches the addresses from `begin` up to `end`, two pages or more; they must be mapped whenever it is asked."""

    def __init__(self, begin: int, end: int) -> None:
        self._first, self._last = begin + -begin % mmap.PAGESIZE, end - end % mmap.PAGESIZE
        ends = (begin, self._first - begin), (self._last, end - self._last)  # these pages are shared with other things
        self._ends = {part: ctypes.string_at(*part) for part in ends}
        self._clean = False
        for other in _watched:  # to protect a page again wipes out what another one has yet to see
            other._scan()  # noqa: SLF001 - of this class
        with contextlib.suppress(OSError):
            for request, mode in (_REGISTER, _REGISTER_MODE_WP), (_WRITEPROTECT, _MODE_WP):
                _ioctl(_descriptor(os.getpid()), request, self._first, self._last - self._first, mode, 0)
            self._clean = True
            _watched.add(self)

    def untouched(self) -> bool:
        """True if it is certain that nothing was written; never where the kernel, or a sandbox, does not tell."""
        return self._scan() and all(ctypes.string_at(*part) == was for part, was in self._ends.items())

    def _scan(self) -> bool:
        if self._clean:
            self._clean, region = False, ctypes.create_string_buffer(24)
            where = self._first, self._last, 0, ctypes.addressof(region), 1, 1  # up to the first page that is found
            wanted = 0, _PAGE_IS_WRITTEN, 0, _PAGE_IS_WRITTEN
            with contextlib.suppress(OSError), Path("/proc/self/pagemap").open("rb", buffering=0) as table:
                self._clean = not _ioctl(table.fileno(), _PAGEMAP_SCAN, 96, _CHECK_WPASYNC, *where, *wanted)
        return self._clean


def read_only_file(begin: int, end: int) -> tuple[str, str, int] | None:
    """Return device, inode and offset of the file that is mapped there, if it cannot be written."""
    with contextlib.suppress(OSError):
        for line in Path("/proc/self/maps").read_text(errors="replace").splitlines():
            addresses, rights, offset, device, inode = line.split()[:5]
            first, last = (int(one, 16) for one in addresses.split("-"))
            if first <= begin and end <= last and "w" not in rights and inode != "0":
                return device, inode, int(offset, 16) + begin - first
    return None


@functools.cache
def _descriptor(_process: int) -> int:
    """One for each process: an inherited one is about the parent's memory. Raises OSError."""
    number = _USERFAULTFD.get(platform.machine()) if sys.platform == "linux" else None
    descriptor: int = ctypes.CDLL(None).syscall(number, os.O_CLOEXEC | _USER_MODE_ONLY) if number else -1
    if descriptor < 0:
        raise OSError("no userfaultfd")
    try:
        _ioctl(descriptor, _API, _VERSION, _WP_ASYNC | _WP_UNPOPULATED, 0)
    except OSError:
        os.close(descriptor)
        raise
    return descriptor


def _ioctl(descriptor: int, request: int, *fields: int) -> int:
    return int(fcntl.ioctl(descriptor, request, bytearray(struct.pack(f"{len(fields)}Q", *fields))))
