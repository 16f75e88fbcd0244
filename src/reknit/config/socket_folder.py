"""Where sockets and other small files of a run's processes lie while it runs: a folder with a short enough name.

The path of a Unix socket has at most 107 bytes, and schedulers like to give each job a long TMPDIR. Large temporary
files of the user's script stay where TMPDIR says; only multiprocessing's own folder goes elsewhere then.
"""

from __future__ import annotations

import os
import tempfile
from pathlib import Path

from reknit.runtime.errors import UsageError

_LONGEST = 107  # bytes of a socket's path, without the zero at its end
_PREFIX = "reknit-"
_BELOW = len(f"/{_PREFIX}12345678/listener-12345678")
"""Bytes that are added to the folder's path: by `make`, and by multiprocessing for each socket."""
_ELSEWHERE = ("/tmp", "/var/tmp", "/dev/shm")  # noqa: S108  (made with a name that nobody can guess, for us alone)


def make() -> str:
    """Make a folder that only we can read, in TMPDIR if its path is short enough, and return its path."""
    tried: list[str] = []
    for parent in dict.fromkeys((*_preferred(), *_ELSEWHERE, os.environ.get("XDG_RUNTIME_DIR", ""))):
        if not parent:
            continue
        if len(os.fsencode(parent)) + _BELOW > _LONGEST:
            tried.append(f"{parent}: its path is too long for a socket")
            continue
        try:
            return tempfile.mkdtemp(prefix=_PREFIX, dir=parent)
        except OSError as error:
            tried.append(f"{parent}: {error.strerror or error}")
    raise UsageError(
        f"there is no folder for temporary files ({'; '.join(tried)})",
        hint="set TMPDIR to a folder that you may write to, with a path of at most "
        f"{_LONGEST - _BELOW} letters and room on its disk",
    )


def check() -> str:
    """Return the folder in which `make` makes one."""
    made = Path(make())
    made.rmdir()
    return str(made.parent)


def _preferred() -> tuple[str, ...]:
    try:
        return (os.path.abspath(tempfile.gettempdir()),)  # noqa: PTH100  (it may hold bytes, and need not exist)
    except OSError:  # none can be written to; what is tried below says why
        return (os.environ.get("TMPDIR", ""),)
