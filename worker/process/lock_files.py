"""Files that the workers of one machine lock in order to wait for each other."""

from __future__ import annotations

import hashlib
import os
import tempfile
from pathlib import Path
from typing import BinaryIO

from reknit._utils.atomic_file import own_directory
from reknit._utils.errors import UsageError


def open_lock_file(name: str) -> BinaryIO:
    """Open the file that all workers of this machine find under a name."""
    key = name.encode(errors="surrogateescape")
    try:
        directory = Path(tempfile.gettempdir(), f"reknit-once-{os.getuid()}")
        own_directory(directory)
        return (directory / hashlib.sha256(key).hexdigest()[:24]).open("a+b")
    except OSError as error:
        raise UsageError(
            f"the workers need a directory for temporary files: {error}",
            hint="set TMPDIR to a writable directory",
        ) from error
