"""What the kernel says of processes and memory, read from /proc and /sys/fs/cgroup."""

from __future__ import annotations

import io
import os
import signal
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path

from .decision.frozen_process import Look

_PROC = Path("/proc")
_CGROUP = Path("/sys/fs/cgroup")
_PF_EXITING = 0x4
_SIGKILL = 1 << (signal.SIGKILL - 1)


@dataclass(frozen=True, slots=True)
class Entry:
    """A row of the process table."""

    parent: int  # pid of its parent
    session: int  # its session id
    started: int  # kernel's start time, clock ticks since boot: with the pid it names one process for ever
    state: str  # kernel's state letter


def pids() -> set[int]:
    """Return those of all processes of the machine."""
    return {int(name) for name in os.listdir(_PROC) if name.isdecimal()}  # noqa: PTH208  # names only, hundreds


def table() -> dict[int, Entry]:
    """Return all processes of the machine, by pid."""
    return {pid: row for pid in sorted(pids()) if (row := entry(pid)) is not None}


def entry(pid: int) -> Entry | None:
    """Return one process's row, None if it is gone."""
    text = _read(f"{_PROC}/{pid}/stat")
    # the name in brackets may hold anything, brackets too
    fields = text[text.rfind(")") + 2 :].split(maxsplit=20)
    if len(fields) < 20:
        return None
    return Entry(parent=int(fields[1]), session=int(fields[3]), started=int(fields[19]), state=fields[0])


def is_ending(pid: int) -> bool:
    """True if the kernel has begun to end the process's main thread, or nothing is left of the process."""
    text = _read(_PROC / str(pid) / "stat")
    fields = text[text.rfind(")") + 2 :].split()
    return len(fields) < 7 or fields[0] in "ZX" or bool(int(fields[6]) & _PF_EXITING)


def is_doomed(pid: int) -> bool:
    """True if the process was sent SIGKILL, also while the kernel has not got round to it."""
    for line in _read(_PROC / str(pid) / "status").splitlines():
        if line.startswith(("SigPnd:", "ShdPnd:")) and int(line.split()[1], 16) & _SIGKILL:
            return True
    return is_ending(pid)


def handles_signal(pid: int, number: int) -> bool:
    """Return whether a process catches or blocks a signal, so that the signal does not terminate it."""
    masks = [
        line for line in _read(_PROC / str(pid) / "status").splitlines() if line.startswith(("SigCgt:", "SigBlk:"))
    ]
    return any(int(line.split()[1], 16) >> (number - 1) & 1 for line in masks)


def resident_bytes(pid: int) -> int:
    """Return the resident memory of a process, or 0 if it has exited."""
    fields = _read(_PROC / str(pid) / "statm").split()
    return int(fields[1]) * os.sysconf("SC_PAGE_SIZE") if fields else 0


def look(pid: int) -> Look | None:
    """Return the state of a process's main thread, None if it is gone."""
    text = _read(f"{_PROC}/{pid}/status")
    letter = text.partition("\nState:")[2].lstrip()[:1]
    switches = sum(int(rest.partition("\n")[0]) for rest in text.partition("\n")[2].split("ctxt_switches:")[1:])
    return Look(letter, switches) if letter else None


def environment_of(pid: int, name: str) -> str:
    """Return a variable of the environment that a process was executed with; empty if it has none."""
    for pair in _read(_PROC / str(pid) / "environ").split("\0"):
        key, _, value = pair.partition("=")
        if key == name:
            return value
    return ""


def oom_kills() -> int:
    """How many processes of our own cgroup the kernel's OOM killer has killed so far; 0 if the kernel does not say."""
    count = 0
    for line in _read(_PROC / "self" / "cgroup").splitlines():
        number, _, rest = line.partition(":")
        controllers, _, path = rest.partition(":")
        if number == "0" and not controllers:
            count += _counter(_CGROUP / path.lstrip("/") / "memory.events", "oom_kill")
        elif "memory" in controllers.split(","):  # version 1
            count += _counter(_CGROUP / "memory" / path.lstrip("/") / "memory.oom_control", "oom_kill")
    return count


def machine_oom_kills() -> int:
    """How many processes of the whole machine it has killed so far."""
    return _counter(_PROC / "vmstat", "oom_kill")


def _counter(file: Path, key: str) -> int:
    for line in _read(file).splitlines():
        name, _, value = line.partition(" ")
        if name == key and value.strip().isdecimal():
            return int(value)
    return 0


def _read(file: Path | str) -> str:
    try:
        with io.FileIO(file) as raw:  # a third of the time of `read_text`: all processes are read after each death
            return raw.readall().decode(errors="replace")
    except OSError:  # the process is gone, or the kernel has no such file: both are answers
        return ""


Table = Mapping[int, Entry]


def descendants(table: Table, roots: Iterable[int]) -> set[int]:
    """Return all processes below the roots, without the roots."""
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
