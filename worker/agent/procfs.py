"""Reads process and memory information from /proc and /sys/fs/cgroup."""

from __future__ import annotations

import io
import os
import signal
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path

from .decision.frozen_process import ProcessSample

_PROC = Path("/proc")
_CGROUP = Path("/sys/fs/cgroup")
_PF_EXITING = 0x4
_SIGKILL = 1 << (signal.SIGKILL - 1)


@dataclass(frozen=True, slots=True)
class Entry:
    """A row of the process table."""

    parent: int  # PID of the parent process.
    session: int  # Session ID.
    # Start time in clock ticks since boot. Together with the PID, it identifies a process uniquely.
    started: int
    state: str  # The kernel's state letter, such as R, S or Z.


def pids() -> set[int]:
    """Return the PIDs of all processes on the machine."""
    return {int(name) for name in os.listdir(_PROC) if name.isdecimal()}  # noqa: PTH208 - Only the names are needed.


def table() -> dict[int, Entry]:
    """Return all processes of the machine, by pid."""
    return {pid: row for pid in sorted(pids()) if (row := entry(pid)) is not None}


def entry(pid: int) -> Entry | None:
    """Return the process table entry for a PID, or None if the process does not exist."""
    text = _read(f"{_PROC}/{pid}/stat")
    # The command name in parentheses can contain any character, including parentheses.
    fields = text[text.rfind(")") + 2 :].split(maxsplit=20)
    if len(fields) < 20:
        return None
    return Entry(
        parent=int(fields[1]), session=int(fields[3]), started=int(fields[19]), state=fields[0]
    )


def is_ending(pid: int) -> bool:
    """Return whether the main thread of a process is exiting, or the process no longer exists."""
    text = _read(f"{_PROC}/{pid}/stat")
    fields = text[text.rfind(")") + 2 :].split()
    return len(fields) < 7 or fields[0] in "ZX" or bool(int(fields[6]) & _PF_EXITING)


def has_other_threads(pid: int) -> bool:
    """Return whether a process has threads besides the main one.

    The last thread to exit releases its devices.
    """
    return (
        int(_read(_PROC / str(pid) / "status").partition("\nThreads:")[2].partition("\n")[0] or 0)
        > 1
    )


def is_terminating(pid: int) -> bool:
    """Return whether a process is exiting or has a pending SIGKILL."""
    for line in _read(_PROC / str(pid) / "status").splitlines():
        if line.startswith(("SigPnd:", "ShdPnd:")) and int(line.split()[1], 16) & _SIGKILL:
            return True
    return is_ending(pid)


def handles_signal(pid: int, number: int) -> bool:
    """Return whether a process catches or blocks a signal, so that the signal does not terminate it."""
    masks = [
        line
        for line in _read(_PROC / str(pid) / "status").splitlines()
        if line.startswith(("SigCgt:", "SigBlk:"))
    ]
    return any(int(line.split()[1], 16) >> (number - 1) & 1 for line in masks)


def resident_bytes(pid: int) -> int:
    """Return the resident memory of a process, or 0 if it has exited."""
    fields = _read(f"{_PROC}/{pid}/statm").split()
    return int(fields[1]) * os.sysconf("SC_PAGE_SIZE") if fields else 0


def sample(pid: int) -> ProcessSample | None:
    """Return the scheduling state of a process's main thread, or None if the process does not exist."""
    text = _read(f"{_PROC}/{pid}/status")
    letter = text.partition("\nState:")[2].lstrip()[:1]
    switches = sum(
        int(rest.partition("\n")[0]) for rest in text.partition("\n")[2].split("ctxt_switches:")[1:]
    )
    return ProcessSample(letter, switches) if letter else None


def environment_of(pid: int, name: str) -> str:
    """Return a variable from the initial environment of a process, or an empty string if it is not set."""
    for pair in _read(_PROC / str(pid) / "environ").split("\0"):
        key, _, value = pair.partition("=")
        if key == name:
            return value
    return ""


def oom_kills() -> int:
    """Return the number of OOM kills in this process's cgroup, or 0 if the kernel does not report it."""
    count = 0
    for line in _read(_PROC / "self" / "cgroup").splitlines():
        number, _, rest = line.partition(":")
        controllers, _, path = rest.partition(":")
        if number == "0" and not controllers:
            count += _counter(_CGROUP / path.lstrip("/") / "memory.events", "oom_kill")
        elif "memory" in controllers.split(","):  # cgroup v1
            count += _counter(
                _CGROUP / "memory" / path.lstrip("/") / "memory.oom_control", "oom_kill"
            )
    return count


def machine_oom_kills() -> int:
    """Return the number of OOM kills on the whole machine since boot."""
    return _counter(_PROC / "vmstat", "oom_kill")


def _counter(file: Path, key: str) -> int:
    for line in _read(file).splitlines():
        name, _, value = line.partition(" ")
        if name == key and value.strip().isdecimal():
            return int(value)
    return 0


def _read(file: Path | str) -> str:
    try:
        # This is faster than `read_text`. Every death triggers a scan of all processes.
        with io.FileIO(file) as raw:
            return raw.readall().decode(errors="replace")
    except OSError:  # The process has exited, or the kernel does not provide this file.
        return ""


Table = Mapping[int, Entry]


def descendants(table: Table, roots: Iterable[int]) -> set[int]:
    """Return the PIDs of all descendants of `roots`, excluding the roots themselves."""
    children: dict[int, list[int]] = {}
    for pid, row in table.items():
        children.setdefault(row.parent, []).append(pid)
    found: set[int] = set()
    todo = list(roots)
    while todo:
        for pid in children.get(todo.pop(), ()):
            if pid not in found:
                found.add(pid)
                todo.append(pid)
    return found
