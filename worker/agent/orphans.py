"""Finds and kills the orphaned child processes of a dead worker before its replacement starts."""

from __future__ import annotations

import asyncio
import json
import os
import signal
from collections.abc import Callable, Mapping
from contextlib import suppress

from reknit.config.child_process_env import WORKER

from . import procfs
from .decision.shutdown import REAP_SECONDS
from .procfs import Table, descendants

# -------------------------------------------------------------------------------- Which process belongs to which worker
# A process belongs to a worker if it is in the worker's session, descends from the worker now or
# did so at an earlier `observe`, or has the worker's ID in its environment. A process that left the
# session and lost its parent before it was observed becomes a child of the guard. If it first
# appears there just after a worker's death, it is attributed to that worker.


class ProcessOwners:
    """Tracks which worker each process belongs to.

    `marked` returns the worker ID in a process's environment, if any.
    """

    def __init__(self, marked: Callable[[int], str]) -> None:
        self._marked = marked
        self._owners: dict[tuple[int, int], str] = {}
        self._unowned: set[tuple[int, int]] = set()

    def observe(self, table: Table, workers: Mapping[str, int], guard: int) -> None:
        """Record the descendants of the running workers (PIDs by worker ID), and the orphans that have no owner."""
        self._owners = {key: w for key, w in self._owners.items() if _alive(table, key)}
        self._unowned = {key for key in self._unowned if _alive(table, key)}
        for worker, pid in workers.items():
            for child in descendants(table, [pid]):
                self._owners[child, table[child].started] = worker
        for pid in self._orphans(table, guard):
            if not self._owner(table, pid, workers):
                self._unowned.add((pid, table[pid].started))

    def of(
        self, table: Table, worker: str, pid: int, others: Mapping[str, int], guard: int
    ) -> set[int]:
        """Return the PIDs of the orphaned processes of a dead worker.

        `others` maps the running workers to their PIDs, and `guard` is the PID of the process that
        adopts orphans.
        """
        owned = {p for p, row in table.items() if row.session == pid}
        owned |= {
            p
            for (p, started), w in self._owners.items()
            if w == worker and _alive(table, (p, started))
        }
        for orphan in self._orphans(table, guard):
            owner = self._owner(table, orphan, others)
            if owner == worker or (
                not owner and (orphan, table[orphan].started) not in self._unowned
            ):
                owned.add(orphan)
        owned |= descendants(table, owned)
        spared = {p for w, p in others.items() if w != worker}
        spared |= descendants(table, spared)
        return {p for p in owned - spared if table[p].state != "Z" or procfs.has_other_threads(p)}

    def _orphans(self, table: Table, guard: int) -> list[int]:
        # Exclude the forkserver, which is a child of the guard in the guard's own session.
        return (
            [
                p
                for p, row in table.items()
                if row.parent == guard and row.session != table[guard].session
            ]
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


_PAUSE = 0.005
_LONGEST_PAUSE = 0.25


class OrphanKiller:
    """Kills the descendants of dead workers. The orphan guard, their new parent, reaps them."""

    def __init__(self) -> None:
        self._process_owners = ProcessOwners(_marked)
        self._observed: object = None
        # Processes outside the agent's tree, which they can never enter.
        self._unrelated: set[int] = set()
        self._sweeps: dict[str, asyncio.Task[set[int]]] = {}

    def observe(self, workers: Mapping[str, int], guard: int) -> None:
        """Record the descendants of the running workers, given as PIDs by worker ID."""
        pids = procfs.pids()
        self._unrelated &= pids
        # Processes are only reparented when one exits.
        if (pids - self._unrelated, workers, guard) == self._observed:
            return
        table = {
            pid: row
            for pid in sorted(pids - self._unrelated)
            if (row := procfs.entry(pid)) is not None
        }
        ours = {os.getpid(), guard, *workers.values()}
        # A process whose parent has exited during the scan is classified by the next one.
        self._unrelated |= (
            descendants(table, {0, *self._unrelated}) - ours - descendants(table, ours - {0})
        )
        self._observed = pids - self._unrelated, dict(workers), guard
        self._process_owners.observe(table, workers, guard)

    def start(
        self, worker: str, pid: int, others: Mapping[str, int], guard: int, *, delay: float = 0.0
    ) -> None:
        """Kill the orphaned processes of a dead worker after `delay` seconds, and rescan until none remain."""
        if not delay:
            self._kill(worker, pid, others, guard)
        self._sweeps[worker] = asyncio.get_running_loop().create_task(
            self._sweep(worker, pid, others, guard, delay)
        )

    async def gone(self, worker: str | None) -> set[int]:
        """Wait for the orphaned processes of a dead worker, or with None of all dead workers, to exit.

        Returns the PIDs that were still alive after `REAP_SECONDS`.
        """
        left: set[int] = set()
        for sweep in [sweep for owner, sweep in self._sweeps.items() if worker in (None, owner)]:
            left |= await asyncio.shield(sweep)
        return left

    async def _sweep(
        self, worker: str, pid: int, others: Mapping[str, int], guard: int, delay: float
    ) -> set[int]:
        await asyncio.sleep(delay)
        loop = asyncio.get_running_loop()
        started = loop.time()
        # Require two clean scans, because a single scan misses a process that is forked during it.
        clean = 0
        while clean < 2:
            left = self._kill(worker, pid, others, guard)
            waited = loop.time() - started
            if waited > REAP_SECONDS:
                return left
            clean = 0 if left else clean + 1
            await asyncio.sleep(min(max(_PAUSE, waited / 10), _LONGEST_PAUSE) if left else _PAUSE)
        return set()

    def _kill(self, worker: str, pid: int, others: Mapping[str, int], guard: int) -> set[int]:
        left = self._process_owners.of(procfs.table(), worker, pid, others, guard)
        for child in left:
            with suppress(ProcessLookupError):
                os.kill(child, signal.SIGKILL)
        return left


def _marked(pid: int) -> str:
    """Return the worker ID in the initial environment of a process, or an empty string."""
    value = procfs.environment_of(pid, WORKER)
    try:
        return str(json.loads(value)["worker"]) if value else ""
    except (ValueError, KeyError, TypeError):
        return ""
