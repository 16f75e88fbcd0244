"""Lets a launcher and its ranks, which share a console, print each traceback only once.

They append to one file in memory, because on a terminal no process sees the output of all ranks.
"""

from __future__ import annotations

import os
import zlib
from pathlib import Path

from . import memfd


def create() -> str:
    """Return the path of an empty record, which lasts as long as this process."""
    return f"{os.path.realpath('/proc/self')}/fd/{memfd.create('printed-tracebacks')}"


def add(record: str, traceback: str) -> bool:
    """Record a traceback, and return whether the caller must print it."""
    entry = b"%08x\n" % zlib.crc32(traceback.encode(errors="replace"))
    try:
        with Path(record).open("a+b", buffering=0) as file:
            file.write(entry)  # Appends are atomic, so exactly one process finds no earlier entry.
            return entry not in os.pread(file.fileno(), file.tell() - len(entry), 0)
    except OSError:
        return True
