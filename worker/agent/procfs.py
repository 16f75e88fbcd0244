"""Reads process and memory information from /proc and /sys/fs/cgroup."""

from __future__ import annotations

import io
import os
import signal
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path

from .decision.inputs import ProcessSample

_PROC = Path("/proc")
_CGROUP = Path("/sys/fs/cgroup")
_PF_EXITING = 0x4

# Positions in /proc/PID/stat, counted from the field after the command name. See proc_pid_stat(5).
_STATE = 0
_PARENT = 1
_SESSION = 3
_FLAGS = 6
_START_TIME = 19


@dataclass(frozen=True, slots=True)
class ProcessEntry:
    """A row of the process table.

    Attributes:
        parent: PID of the parent process.
        session: Session ID.
        started: Start time in clock ticks since boot. Together with the PID, it identifies a
            process uniquely.
        state: The kernel's state letter, such as R, S or Z.
    """

    parent: int
    session: int
    started: int
    state: str


Table = Mapping[int, ProcessEntry]


@dataclass(frozen=True, slots=True)
class OomKills:
    """The number of processes that the OOM killer has killed so far."""

    cgroup: int = 0  # In the cgroup of this process.
    machine: int = 0


def pids() -> set[int]:
    """Return the PIDs of all processes on the machine."""
    return {int(name) for name in os.listdir(_PROC) if name.isdecimal()}  # noqa: PTH208 - Only the names are needed.


def table() -> dict[int, ProcessEntry]:
    """Return all processes of the machine, by PID."""
    return entries(pids())


def entries(selected: Iterable[int]) -> dict[int, ProcessEntry]:
    """Return those of the selected processes that exist, by PID."""
    rows = {pid: entry(pid) for pid in sorted(selected)}
    return {pid: row for pid, row in rows.items() if row is not None}


def entry(pid: int) -> ProcessEntry | None:
    """Return the process table entry for a PID, or None if the process does not exist."""
    fields = _stat_fields(pid)
    if fields is None:
        return None
    return ProcessEntry(
        parent=int(fields[_PARENT]),
        session=int(fields[_SESSION]),
        started=int(fields[_START_TIME]),
        state=fields[_STATE],
    )


def is_ending(pid: int) -> bool:
    """Return whether the main thread of a process is exiting, or the process no longer exists."""
    fields = _stat_fields(pid)
    if fields is None or fields[_STATE] in "ZX":
        return True
    return bool(int(fields[_FLAGS]) & _PF_EXITING)


def has_other_threads(pid: int) -> bool:
    """Return whether a process has threads besides the main one.

    The last thread to exit releases its devices.
    """
    threads = _status(pid, "Threads").get("Threads", "0")
    return int(threads) > 1


def is_terminating(pid: int) -> bool:
    """Return whether a process is exiting or has a pending SIGKILL."""
    return _is_in_signal_mask(pid, signal.SIGKILL, ("SigPnd", "ShdPnd")) or is_ending(pid)


def handles_signal(pid: int, number: int) -> bool:
    """Return whether a process catches or blocks a signal, and therefore survives it."""
    return _is_in_signal_mask(pid, number, ("SigCgt", "SigBlk"))


def resident_bytes(pid: int) -> int:
    """Return the resident memory of a process, or 0 if it has exited."""
    fields = _read(f"{_PROC}/{pid}/statm").split()
    if not fields:
        return 0
    return int(fields[1]) * os.sysconf("SC_PAGE_SIZE")


def sample(pid: int) -> ProcessSample | None:
    """Return the scheduling state of a process's main thread, if the process exists."""
    counters = ("voluntary_ctxt_switches", "nonvoluntary_ctxt_switches")
    status = _status(pid, "State", *counters)
    if "State" not in status:
        return None
    switches = sum(int(status.get(name, "0")) for name in counters)
    return ProcessSample(letter=status["State"][0], switches=switches)


def sample_all(workers: Mapping[str, int]) -> dict[str, ProcessSample]:
    """Return the scheduling state of each worker whose process exists, given PIDs by worker ID."""
    samples = {worker: sample(pid) for worker, pid in workers.items()}
    return {worker: state for worker, state in samples.items() if state is not None}


def environment_of(pid: int, name: str) -> str | None:
    """Return a variable from the initial environment of a process, if it is set."""
    for pair in _read(_PROC / str(pid) / "environ").split("\0"):
        key, _, value = pair.partition("=")
        if key == name:
            return value
    return None


def oom_kills() -> OomKills:
    """Return the OOM kill counters. A counter that the kernel does not report is 0."""
    count = 0
    for line in _read(_PROC / "self" / "cgroup").splitlines():
        number, _, rest = line.partition(":")
        controllers, _, path = rest.partition(":")
        if number == "0" and not controllers:
            count += _oom_kill_count(_CGROUP / path.lstrip("/") / "memory.events")
        elif "memory" in controllers.split(","):  # cgroup v1
            count += _oom_kill_count(_CGROUP / "memory" / path.lstrip("/") / "memory.oom_control")
    return OomKills(cgroup=count, machine=_oom_kill_count(_PROC / "vmstat"))


def _stat_fields(pid: int) -> list[str] | None:
    # The command name in parentheses can contain any character, including parentheses.
    _, _, text = _read(f"{_PROC}/{pid}/stat").rpartition(")")
    fields = text.split(maxsplit=_START_TIME + 1)
    return fields if len(fields) > _START_TIME else None


def _status(pid: int, *names: str) -> dict[str, str]:
    """Return those of the named fields that /proc/PID/status contains."""
    text = _read(f"{_PROC}/{pid}/status")
    fields = {}
    for name in names:
        _, label, rest = text.partition(f"\n{name}:")
        if label:
            value, _, _ = rest.partition("\n")
            fields[name] = value.strip()
    return fields


def _is_in_signal_mask(pid: int, number: int, masks: tuple[str, ...]) -> bool:
    bit = 1 << (number - 1)
    return any(int(mask, 16) & bit for mask in _status(pid, *masks).values())


def _oom_kill_count(file: Path) -> int:
    for line in _read(file).splitlines():
        name, _, value = line.partition(" ")
        if name == "oom_kill" and value.strip().isdecimal():
            return int(value)
    return 0


def _read(file: Path | str) -> str:
    try:
        # This is faster than `read_text`. Every death triggers a scan of all processes.
        with io.FileIO(file) as raw:
            return raw.readall().decode(errors="replace")
    except OSError:  # The process has exited, or the kernel does not provide this file.
        return ""


def descendants(table: Table, roots: Iterable[int]) -> set[int]:
    """Return the PIDs of all descendants of `roots`, excluding the roots themselves."""
    children: dict[int, list[int]] = {}
    for pid, row in table.items():
        children.setdefault(row.parent, []).append(pid)
    visited: set[int] = set()
    todo = list(roots)
    while todo:
        for pid in children.get(todo.pop(), ()):
            if pid not in visited:
                visited.add(pid)
                todo.append(pid)
    return visited
