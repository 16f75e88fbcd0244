"""The path at which the jobs in `tests/stored_data` are written and resumed.

An unfinished run keeps the absolute path of its checkpoints in its event log, so its state
directory cannot move. This path is available on any machine, and reveals nothing about it.
"""

from __future__ import annotations

import contextlib
import errno
import shutil
import socket
import time
from collections.abc import Iterator
from pathlib import Path

LOCATION = Path("/tmp/reknit-stored-data")


@contextlib.contextmanager
def reserved() -> Iterator[None]:
    """Wait until no other process uses `LOCATION`, and reserve it."""
    # Unlike a lock file, an abstract socket leaves nothing that belongs to one user.
    with socket.socket(socket.AF_UNIX) as lock:
        while True:
            try:
                lock.bind(f"\0{LOCATION}")
                break
            except OSError as error:
                if error.errno != errno.EADDRINUSE:
                    raise
            time.sleep(0.05)
        _clear()  # A killed process leaves its files.
        try:
            yield
        finally:
            _clear()


def _clear() -> None:
    if LOCATION.is_symlink():
        LOCATION.unlink()
    elif LOCATION.exists():
        shutil.rmtree(LOCATION)
