"""Streams the snapshot of a job to browsers as server-sent events: first in full, and then as patches.

All browsers that look at one job share its snapshots: they are made only while somebody looks, and once for all.
"""

from __future__ import annotations

import asyncio
import json
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Mapping
from typing import Any

EVERY = 0.25  # seconds between two looks for something new
SHARE = 0.05  # of the processor that making snapshots may take: in a large job they are made less often
KEEP_ALIVE = 15.0
_PATCHES = 20  # newest ones, for browsers that were held up


class JobStream:
    """The snapshots of one job.

    Args:
        snapshot: makes one of now; empty if there is no job yet.
        jobs: gives the state of each job, by name.
    """

    def __init__(self, snapshot: Callable[[], dict[str, Any]], jobs: Callable[[], Mapping[str, str]]) -> None:
        self._snapshot, self._jobs = snapshot, jobs
        self._whole: dict[str, Any] = {}
        self._number = 0
        self._patches: deque[tuple[int, str]] = deque(maxlen=_PATCHES)
        self._next = 0.0

    def look(self, now: float) -> None:
        """Make a new snapshot if it is time."""
        if now < self._next:
            return
        began = time.perf_counter()
        whole = {"jobs": dict(self._jobs())} | self._snapshot()
        news = patch(self._whole, whole)
        if news:
            self._number += 1
            self._whole = whole
            self._patches.append((self._number, json.dumps(news)))
        self._next = now + max(EVERY, (time.perf_counter() - began) / SHARE) - 0.01

    def since(self, number: int) -> tuple[int, list[str]]:
        """Return the newest number, and the messages that bring a browser there that has everything up to `number`."""
        if number == self._number:
            return number, []
        missing = [text for n, text in self._patches if n > number]
        if number == 0 or len(missing) < self._number - number:
            return self._number, [f"event: whole\ndata: {json.dumps(self._whole)}\n\n"]
        return self._number, [f"event: patch\ndata: {text}\n\n" for text in missing]


async def messages(stream: JobStream, clock: Callable[[], float]) -> AsyncIterator[str]:
    """Send what is new, and a comment now and then so that the line stays open."""
    number, quiet = 0, 0.0
    while True:
        stream.look(clock())
        number, news = stream.since(number)
        for text in news:
            yield text
        quiet = 0.0 if news else quiet + EVERY
        if quiet >= KEEP_ALIVE:
            yield ": still here\n\n"
            quiet = 0.0
        await asyncio.sleep(EVERY)


def patch(before: Mapping[str, Any], after: Mapping[str, Any]) -> dict[str, Any]:
    """Return what makes `after` of `before`, empty if they are equal; neither may hold None, which means gone."""
    news: dict[str, Any] = {name: None for name in before if name not in after}
    for name, value in after.items():
        old = before.get(name)
        if old is value:
            continue
        if isinstance(value, dict) and isinstance(old, dict):
            if part := patch(old, value):
                news[name] = part
        elif name not in before or old != value:
            news[name] = value
    return news
