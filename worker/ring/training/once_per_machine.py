"""Implements ``Ring.once``, which runs a block of code in one process per machine.

The process holds a file lock while it runs the block, and writes a completion marker to the file
afterward. The kernel releases the lock when the process exits, so another process can run the block
even after a SIGKILL.
"""

from __future__ import annotations

import contextlib
import fcntl
import hashlib
import os
import tempfile
from collections.abc import Iterator
from io import BufferedRandom
from pathlib import Path

from reknit._utils.atomic_file import own_directory
from reknit._utils.errors import UsageError
from reknit.worker.ring.gradients.module_buffers import preserve_buffers_and_rng
from reknit.worker.ring.replica.tracked import Tracked

_DONE = b"done"


@contextlib.contextmanager
def once(name: str, run: str) -> Iterator[bool]:
    """Yield whether this process must run the block. If another process is running it, wait."""
    with _open_lock_file(name, run) as file:
        # Unlike a `flock` lock, this lock is not inherited by forked processes.
        fcntl.lockf(file, fcntl.LOCK_EX)
        file.seek(0)
        if file.read() == _DONE:
            fcntl.lockf(file, fcntl.LOCK_UN)
            yield False
            return

        # Random draws in this block must not make this worker differ from its peers.
        with preserve_buffers_and_rng(Tracked()):
            yield True
        file.write(_DONE)
        file.flush()


@contextlib.contextmanager
def _open_lock_file(name: str, run: str) -> Iterator[BufferedRandom]:
    key = f"{run}/{name}".encode(errors="surrogateescape")
    file_name = hashlib.sha256(key).hexdigest()[:24]
    try:
        directory = Path(tempfile.gettempdir(), f"reknit-once-{os.getuid()}")
        own_directory(directory)
        file = (directory / file_name).open("a+b")
    except OSError as error:
        raise UsageError(
            f"ring.once needs a directory for temporary files: {error}",
            hint="set TMPDIR to a writable directory",
        ) from error
    with file:
        yield file
