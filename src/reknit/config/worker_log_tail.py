"""The newest lines that a worker wrote: its log lies on its node, whose agent tells them to whoever asks on the bus."""

from __future__ import annotations

from pathlib import Path

MOST = 32 * 1024  # bytes, from the end of the log


def service_of(job: str) -> str:
    """Return the name under which the agents of a job answer; the verb is the node's name, the payload the worker's."""
    return f"output-{job}"


def newest_lines(folder: str | Path, worker: str) -> bytes:
    """Return the end of a worker's log from a line's beginning on; empty if there is none.

    `worker`: as the log of events names it, so it holds nothing that leads out of the folder.
    """
    try:
        with (Path(folder) / f"{worker}.log").open("rb") as file:
            size = file.seek(0, 2)
            file.seek(max(size - MOST, 0))
            data = file.read(MOST)
    except OSError:
        return b""
    return data.partition(b"\n")[2] if size > MOST else data
