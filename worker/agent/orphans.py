"""Finds and kills the processes that a dead worker left behind, before its replacement starts."""

from __future__ import annotations

import asyncio
import json
import os
import signal
from collections.abc import Callable, Mapping
from contextlib import suppress

from reknit.config.child_process_env import WORKER

from . import procfs
from .procfs import Table, descendants

# -------------------------------------------------------------------------------- Which process belongs to which worker
# A process belongs to a worker if it is in the worker's session, descends from it, was seen to descend from it earlier
# (`observe`), or was executed with the worker's id in its environment. What remains are processes that left the
# session, lost their parent and were never seen before: they have become children of the guard, and a new one there
# right after a worker's death is counted to that worker.


class ProcessOwners:
    """Remembers who descended from whom; `marked` returns the worker id in a process's environment, or nothing."""

    def __init__(self, marked: Callable[[int], str]) -> None:
        self._marked = marked
        self._owners: dict[tuple[int, int], str] = {}
        self._strangers: set[tuple[int, int]] = set()

    def observe(self, table: Table, workers: Mapping[str, int], guard: int) -> None:
        """Note the descendants of the living workers (id -> pid), and orphans that are nobody's."""
        self._owners = {key: w for key, w in self._owners.items() if _alive(table, key)}
        self._strangers = {key for key in self._strangers if _alive(table, key)}
        for worker, pid in workers.items():
            for one in descendants(table, [pid]):
                self._owners[one, table[one].started] = worker
        for pid in self._orphans(table, guard):
            if not self._owner(table, pid, workers):
                self._strangers.add((pid, table[pid].started))

    def of(self, table: Table, worker: str, pid: int, others: Mapping[str, int], guard: int) -> set[int]:
        """Return what a dead worker left behind; `others`: the living ones, `guard`: the parent that orphans get."""
        mine = {p for p, row in table.items() if row.session == pid}
        mine |= {p for (p, started), w in self._owners.items() if w == worker and _alive(table, (p, started))}
        for orphan in self._orphans(table, guard):
            owner = self._owner(table, orphan, others)
            if owner == worker or (not owner and (orphan, table[orphan].started) not in self._strangers):
                mine.add(orphan)
        mine |= descendants(table, mine)
        spared = {p for w, p in others.items() if w != worker}
        spared |= descendants(table, spared)
        return {p for p in mine - spared if table[p].state != "Z"}

    def _orphans(self, table: Table, guard: int) -> list[int]:
        # the forkserver is a child of the guard too, in the guard's own session
        return (
            [p for p, row in table.items() if row.parent == guard and row.session != table[guard].session]
            if guard in table
            else []
        )

    def _owner(self, table: Table, pid: int, workers: Mapping[str, int]) -> str:
        row = table[pid]
        for worker, leader in workers.items():
            if row.session == leader:
                return worker
        return self._owners.get((pid, row.started), "") or self._marked(pid)


def _alive(table: Table, key: tuple[int, int]) -> bool:
    row = table.get(key[0])
    return row is not None and row.started == key[1]


# ------------------------------------------------------------------------------------------------------ Killing orphans


_PATIENCE = 5.0
_PAUSE = 0.005


class OrphanKiller:
    """Ends the descendants of workers that have ended; the guard, their new parent, reaps them."""

    def __init__(self) -> None:
        self._kin = ProcessOwners(_marked)
        self._observed: object = None
        self._sweeps: dict[str, asyncio.Task[set[int]]] = {}

    def observe(self, workers: Mapping[str, int], guard: int) -> None:
        """Note who descends from the living workers (id -> pid)."""
        now = procfs.pids(), dict(workers), guard
        if now != self._observed:  # a process gets another parent only when one ends
            self._observed = now
            self._kin.observe(procfs.table(), workers, guard)

    def begin(self, worker: str, pid: int, others: Mapping[str, int], guard: int) -> None:
        """Kill what a worker left behind, and go on until nothing is left."""
        self._kill(worker, pid, others, guard)
        self._sweeps[worker] = asyncio.get_running_loop().create_task(self._sweep(worker, pid, others, guard))

    async def gone(self, worker: str) -> set[int]:
        """Wait until nothing of the worker's last process is left; return what did not end in 5 s."""
        sweep = self._sweeps.get(worker)
        return await asyncio.shield(sweep) if sweep is not None else set()

    async def _sweep(self, worker: str, pid: int, others: Mapping[str, int], guard: int) -> set[int]:
        loop = asyncio.get_running_loop()
        give_up = loop.time() + _PATIENCE
        # one clean look is not enough: a process forked during the look is in none
        clean = 0
        while clean < 2:
            left = self._kill(worker, pid, others, guard)
            if loop.time() > give_up:
                return left
            clean = 0 if left else clean + 1
            await asyncio.sleep(_PAUSE)
        return set()

    def _kill(self, worker: str, pid: int, others: Mapping[str, int], guard: int) -> set[int]:
        left = self._kin.of(procfs.table(), worker, pid, others, guard)
        for one in left:
            with suppress(ProcessLookupError):
                os.kill(one, signal.SIGKILL)
        return left


def _marked(pid: int) -> str:
    """Return the worker id in the environment that a process was executed with; empty if there is none."""
    value = procfs.environment_of(pid, WORKER)
    try:
        return str(json.loads(value)["worker"]) if value else ""
    except (ValueError, KeyError, TypeError):
        return ""
