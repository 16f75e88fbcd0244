"""Streams a job's snapshot to browsers as server-sent events: in full, and then as patches.

Snapshots are computed only while a browser is connected, and are shared by all browsers that
display the same job.
"""

from __future__ import annotations

import asyncio
import json
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Mapping
from typing import Any

# Minimum number of seconds between two snapshots.
UPDATE_INTERVAL = 0.25
# Maximum fraction of CPU time spent on snapshots. Large jobs are therefore updated less often.
MAX_CPU_FRACTION = 0.05
# Seconds without a change after which a client receives a keep-alive comment.
KEEP_ALIVE = 15.0
# A client whose timer fires this many seconds early still gets an update.
_TIMER_TOLERANCE = 0.01
# Number of recent patches that are kept for slow clients.
_MAX_PATCHES = 20


class JobStream:
    """Tracks the latest dashboard snapshot of one job, and the patches between recent snapshots.

    Args:
        snapshot: Returns the current snapshot, which is empty if the job does not exist yet.
        jobs: Returns the state of each job, by name.
    """

    def __init__(
        self, snapshot: Callable[[], dict[str, Any]], jobs: Callable[[], Mapping[str, str]]
    ) -> None:
        self._snapshot = snapshot
        self._jobs = jobs
        self._current: dict[str, Any] = {}
        self._version = 0
        self._patches: deque[tuple[int, str]] = deque(maxlen=_MAX_PATCHES)
        self._next = 0.0  # The earliest time at which `refresh` computes another snapshot.

    def refresh(self, now: float) -> None:
        """Recompute the snapshot, unless it was computed very recently."""
        if now < self._next:
            return
        started = time.perf_counter()
        current = {"jobs": dict(self._jobs())} | self._snapshot()
        changes = patch(self._current, current)
        if changes:
            self._version += 1
            self._current = current
            self._patches.append((self._version, json.dumps(changes)))

        cost = time.perf_counter() - started
        interval = max(UPDATE_INTERVAL, cost / MAX_CPU_FRACTION)
        self._next = now + interval - _TIMER_TOLERANCE

    def since(self, version: int) -> tuple[int, list[str]]:
        """Return the latest version, and the server-sent events for a client at `version`.

        A new client passes version 0. It receives the whole snapshot, as does a client that has
        fallen behind the retained patches.
        """
        if version == self._version:
            return version, []
        missing = [text for patch_version, text in self._patches if patch_version > version]
        if version == 0 or len(missing) < self._version - version:
            return self._version, [f"event: whole\ndata: {json.dumps(self._current)}\n\n"]
        return self._version, [f"event: patch\ndata: {text}\n\n" for text in missing]


async def messages(stream: JobStream, clock: Callable[[], float]) -> AsyncIterator[str]:
    """Yield the server-sent events of a job, and keep-alive comments while nothing changes."""
    version = 0
    idle_seconds = 0.0
    while True:
        stream.refresh(clock())
        version, changes = stream.since(version)
        for text in changes:
            yield text
        idle_seconds = 0.0 if changes else idle_seconds + UPDATE_INTERVAL
        if idle_seconds >= KEEP_ALIVE:
            yield ": keep-alive\n\n"
            idle_seconds = 0.0
        await asyncio.sleep(UPDATE_INTERVAL)


def patch(before: Mapping[str, Any], after: Mapping[str, Any]) -> dict[str, Any]:
    """Return the JSON merge patch (RFC 7386) that turns `before` into `after`.

    The patch is empty if the two are equal. Neither may contain None, which marks a deleted key in
    a patch.
    """
    changes: dict[str, Any] = {name: None for name in before if name not in after}
    for name, value in after.items():
        old = before.get(name)
        if old is value:
            continue
        if isinstance(value, dict) and isinstance(old, dict):
            if part := patch(old, value):
                changes[name] = part
        elif name not in before or old != value:
            changes[name] = value
    return changes
