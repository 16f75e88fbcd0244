"""Reads the state of processes from /proc. A process may vanish at any time.

psutil reports neither the flags and signal masks of a process, nor its start time in the clock
ticks that the state directory stores. Its import would also add about 20 ms to each command.
"""

from __future__ import annotations

import io
import os
import signal
from collections import defaultdict
from collections.abc import Iterable, Mapping, Set
from typing import NamedTuple

NOT_RUNNING = -1  # The start time of a process that has exited.
_PF_EXITING = 0x4


class ProcessEntry(NamedTuple):
    """A row of the process table."""

    parent: int
    session: int
    started: int  # Clock ticks since boot, which distinguish the processes that have had one PID.
    state: str  # The kernel's letter, such as R, S or Z.
    flags: int = 0


Table = Mapping[int, ProcessEntry]


def pids() -> set[int]:
    """Return the PIDs of all processes on the machine."""
    return {int(name) for name in os.listdir("/proc") if name.isdecimal()}  # noqa: PTH208


def threads(pid: int) -> list[int]:
    """Return the IDs of a process's threads, which the other functions accept in place of PIDs."""
    return list(map(int, os.listdir(f"/proc/{pid}/task")))  # noqa: PTH208


def table(selected: Iterable[int]) -> Table:
    """Return those of the selected processes that exist."""
    return {pid: row for pid in sorted(selected) if (row := entry(pid))}


def entry(pid: int) -> ProcessEntry | None:
    """Return the row of a process, if it exists."""
    # See proc_pid_stat(5). The command name in parentheses can itself contain parentheses.
    fields = read(f"/proc/{pid}/stat").rpartition(")")[2].split()
    if not fields:
        return None
    state, parent, _, session, _, _, flags = fields[:7]
    return ProcessEntry(int(parent), int(session), int(fields[19]), state, int(flags))


def descendants(table: Table, roots: Iterable[int]) -> set[int]:
    """Return the PIDs of all descendants of `roots`."""
    children = defaultdict(list)
    for pid, row in table.items():
        children[row.parent].append(pid)
    found = set()
    pending = list(roots)
    while pending:
        new = children.pop(pending.pop(), [])
        found.update(new)
        pending += new
    return found


def own_descendants(spared: Set[int | None] = frozenset()) -> set[int]:
    """Return the PIDs of this process's descendants, except for the trees of `spared`."""
    return descendants(table(pids() - spared), [os.getpid()])


def start_time(pid: int) -> int:
    """Return the start time of a process, or `NOT_RUNNING` if it is gone or a zombie."""
    row = entry(pid)
    return row.started if row and row.state not in "ZX" else NOT_RUNNING


def is_ending(pid: int) -> bool:
    """Return whether the main thread of a process is exiting, or the process no longer exists."""
    row = entry(pid)
    return not row or row.state in "ZX" or bool(row.flags & _PF_EXITING)


def is_terminating(pid: int) -> bool:
    """Return whether a process is ending or has a pending SIGKILL."""
    return _is_in_mask(pid, signal.SIGKILL, "SigPnd", "ShdPnd") or is_ending(pid)


def handles_signal(pid: int, number: int) -> bool:
    """Return whether a process catches or blocks a signal, and therefore survives it."""
    return _is_in_mask(pid, number, "SigCgt", "SigBlk")


def _is_in_mask(pid: int, number: int, *masks: str) -> bool:
    return any(int(mask, 16) & (1 << (number - 1)) for mask in status(pid, *masks))


def status(pid: int, *names: str) -> list[str]:
    """Return the first word of each field of /proc/PID/status, or "0" if it is missing."""
    text = read(f"/proc/{pid}/status")
    return [word_after(text, f"\n{name}:") for name in names]


def resident_bytes(pid: int, *, with_shared: bool = False) -> int:
    """Return the resident memory of a process, or 0 if it has exited.

    By default, it excludes shared memory, whose growth would make new snapshots look like a leak.
    """
    status = read(f"/proc/{pid}/status")
    excluded = 0 if with_shared else int(word_after(status, "RssShmem:"))
    return 1024 * (int(word_after(status, "VmRSS:")) - excluded)


def word_after(text: str, label: str) -> str:
    """Return the word that follows a label, or "0" if the label is missing."""
    rest = text.partition(label)[2]
    return rest.split(maxsplit=1)[0] if rest else "0"


def read(file: str | os.PathLike[str]) -> str:
    """Return a file's text, which is empty if the process has exited or the kernel lacks it."""
    try:
        with io.FileIO(file) as raw:  # This is faster than `read_text`.
            return raw.readall().decode(errors="replace")
    except OSError:
        return ""
