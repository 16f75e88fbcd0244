"""Large runs of memory for states."""

from __future__ import annotations

import contextlib
import mmap

import numpy as np
import numpy.typing as npt

Buffer = npt.NDArray[np.uint8]
"""A flat byte buffer: of one slot, of one result, of a state."""

_WIPE_ON_FORK = 18  # MADV_WIPEONFORK; the mmap module has no name for it


def anonymous(size: int) -> mmap.mmap:
    """Return memory for a state: in huge pages where the system has them, and empty in children that the script forks.

    Touching 300 MB of it was measured to take 30 ms, of shared anonymous memory 260 to 340 ms. A child that merely
    inherited it would make the first write to each page here a copy, and hold the old one.

    Raises:
        OSError: there is no room.
    """
    memory = mmap.mmap(-1, max(1, size), flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    try:
        memory.madvise(_WIPE_ON_FORK)
    except OSError:  # a kernel before 4.14
        return mmap.mmap(-1, max(1, size))
    with contextlib.suppress(OSError):  # a kernel without huge pages
        memory.madvise(mmap.MADV_HUGEPAGE)
    return memory
