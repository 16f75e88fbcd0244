"""Once a machine: one worker does it, the others wait until it is done; if it dies in the middle, the next one does it.

A lock of the system and a word in the locked file: the lock goes with the process that holds it, also by SIGKILL.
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

from reknit.runtime.atomic_file import own_directory
from reknit.runtime.errors import UsageError
from reknit.worker.state.tracked import Tracked

from .evaluation.evaluation import untouched

_DONE = b"done"


@contextlib.contextmanager
def once(name: str, run: str) -> Iterator[bool]:
    """See `Ring.once`."""
    # not flock: that would be kept by processes that the one who holds it has forked
    with _open(name, run) as file:
        fcntl.lockf(file, fcntl.LOCK_EX)
        file.seek(0)
        if file.read() == _DONE:
            fcntl.lockf(file, fcntl.LOCK_UN)
            yield False
            return
        with untouched(Tracked()):  # what is drawn here, nobody else draws
            yield True
        file.write(_DONE)
        file.flush()


def is_done(name: str, run: str) -> bool:
    """True if somebody has; not to be asked by a process that is doing it, which would lose its lock."""
    with _open(name, run) as file:
        file.seek(0)
        return file.read() == _DONE


@contextlib.contextmanager
def _open(name: str, run: str) -> Iterator[BufferedRandom]:
    try:
        folder = Path(tempfile.gettempdir(), f"reknit-once-{os.getuid()}")
        own_directory(folder)
        file = (folder / hashlib.sha256(f"{run}/{name}".encode(errors="surrogateescape")).hexdigest()[:24]).open("a+b")
    except OSError as error:
        raise UsageError(
            f"ring.once needs a folder for temporary files: {error}", hint="set TMPDIR to one that can be written"
        ) from error
    with file:
        yield file
