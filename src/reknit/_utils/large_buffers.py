"""Allocates large memory buffers for training state."""

from __future__ import annotations

import contextlib
import mmap

import numpy as np
import numpy.typing as npt

# A flat byte buffer, such as a micro-batch's gradients, an all-reduce result or a serialized state.
Buffer = npt.NDArray[np.uint8]

# MADV_WIPEONFORK, which the mmap module does not define.
_WIPE_ON_FORK = 18


def anonymous(size: int) -> mmap.mmap:
    """Allocate a buffer that uses huge pages if available, and that children do not inherit.

    The first access to this memory causes far fewer page faults than the first access to shared
    anonymous memory. If a child inherited the buffer, each page would be copied on the parent's
    next write. Before Linux 4.14, the buffer is shared with children to avoid those copies.

    Raises:
        OSError: If the memory cannot be allocated.
    """
    memory = mmap.mmap(-1, max(1, size), flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    try:
        memory.madvise(_WIPE_ON_FORK)
    except OSError:  # Linux before 4.14.
        return mmap.mmap(-1, max(1, size))
    with contextlib.suppress(OSError):  # The kernel may not support huge pages.
        memory.madvise(mmap.MADV_HUGEPAGE)
    return memory
