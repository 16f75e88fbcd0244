"""An in-process ring for tests that corrupt a worker's state and expect it to be repaired."""

from __future__ import annotations

import functools
import threading
import time
from typing import Any

import numpy as np

from reknit.events import RingBroken
from support.ring.rings import FakeWorker, Rings

SLOTS, TOTAL = 6, 8


class RecoveringRing:
    """A ring that is rebuilt whenever it breaks, as the membership service would do."""

    def __init__(self, rings: Rings, names: str, total: int = TOTAL, **roles: str) -> None:
        self.rings, self.names, self.roles = rings, list(names), roles
        for name in names:
            rings.add(FakeWorker(name, slots=SLOTS, total=total))
        self._over = threading.Event()
        self._thread = threading.Thread(target=self._watch, daemon=True)

    def __getitem__(self, name: str) -> FakeWorker:
        return self.rings.workers[name]

    def start(self) -> None:
        self.rings.world(self.names, **self.roles)
        self._thread.start()

    def _watch(self) -> None:
        while not self._over.wait(0.002):
            if any(b.generation == self.rings.generation for b in self.events(RingBroken)):
                self.rings.world(self.names, **self.roles)

    def events(self, kind: type) -> list[Any]:
        workers = list(self.rings.workers.values())
        return [
            event
            for worker in workers
            for event in list(worker.sink.events)
            if isinstance(event, kind)
        ]

    def finish(self) -> list[str]:
        return self.rings.finish(self.names)

    def end(self) -> None:
        self._over.set()
        self._thread.join()


@functools.cache
def baseline_digest(total: int) -> str:
    r = Rings()
    try:
        r.add(FakeWorker("x", slots=SLOTS, total=total))
        r.world(["x"])
        return r.finish(["x"])[0]
    finally:
        r.close()


LONG = 60


def go_slowly(*workers: FakeWorker) -> None:
    """Add a delay to each slot of these workers, so that other workers have time to sync."""
    for worker in workers:
        worker.hold = lambda _step, _slot: time.sleep(0.002)


def corrupt(worker: FakeWorker, when: str, step: int, *, what: str = "weights") -> list[int]:
    """Flip one bit in the worker at phase `when` of `step`.

    The returned list receives the step after the flip.
    """
    done: list[int] = []

    def on_phase(now: str, at: int) -> None:
        if (now, at) != (when, step) or done:
            return
        done.append(at)
        if what == "weights":
            worker.weights = worker.weights.copy()  # Copy first, because the array may be shared.
            worker.weights.view(np.uint32)[worker.weights.size // 2] ^= 1 << 20
        else:
            worker.driver.state.results[at].buffer[43] ^= 1

    worker.on_phase = on_phase
    return done


MOMENTS = ["compute", "put", "verify", "verified", "apply", "applied"]
