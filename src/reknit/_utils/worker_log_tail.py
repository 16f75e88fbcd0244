"""Reads the end of a worker's log file, which the agent on the worker's node serves on request."""

from __future__ import annotations

import os
from pathlib import Path

MAX_BYTES = 32 * 1024  # Maximum number of bytes to return.


def service_of(job: str) -> str:
    """Return the name of the NATS service from which the logs of a job's workers can be requested.

    A request is addressed to a node by name, and its payload is the worker's name.
    """
    return f"output-{job}"


def read_tail(directory: str | Path, worker: str) -> bytes:
    """Return the last lines of a worker's log, or empty bytes if the log cannot be read.

    `worker` must be a validated worker name, so that the path cannot escape `directory`.
    """
    try:
        with (Path(directory) / f"{worker}.log").open("rb") as file:
            size = file.seek(0, os.SEEK_END)
            file.seek(max(size - MAX_BYTES, 0))
            data = file.read(MAX_BYTES)
    except OSError:
        return b""
    if size > MAX_BYTES:
        _partial_line, _, data = data.partition(b"\n")
    return data
