"""A ring inside one process whose bits a test spoils, and whose wrong workers are healed."""

from __future__ import annotations

import functools
import threading
import time
from typing import Any

import numpy as np

from reknit.events import RingBroken
from support.ring.rings import PretendWorker, Rings

SLOTS, TOTAL = 6, 8


class Healing:
    """A ring whose links are made anew whenever they break, as membership would."""

    def __init__(self, rings: Rings, names: str, total: int = TOTAL, **roles: str) -> None:
        self.rings, self.names, self.roles = rings, list(names), roles
        for name in names:
            rings.add(PretendWorker(name, slots=SLOTS, total=total))
        self._over = threading.Event()
        self._thread = threading.Thread(target=self._watch, daemon=True)

    def __getitem__(self, name: str) -> PretendWorker:
        return self.rings.workers[name]

    def begin(self) -> None:
        self.rings.world(self.names, **self.roles)
        self._thread.start()

    def _watch(self) -> None:
        while not self._over.wait(0.002):
            if any(b.generation == self.rings.generation for b in self.told(RingBroken)):
                self.rings.world(self.names, **self.roles)

    def told(self, kind: type) -> list[Any]:
        workers = list(self.rings.workers.values())
        return [event for worker in workers for event in list(worker.sink.events) if isinstance(event, kind)]

    def finish(self) -> list[str]:
        return self.rings.finish(self.names)

    def end(self) -> None:
        self._over.set()
        self._thread.join()


@functools.cache
def calm_run(total: int) -> str:
    r = Rings()
    try:
        r.add(PretendWorker("x", slots=SLOTS, total=total))
        r.world(["x"])
        return r.finish(["x"])[0]
    finally:
        r.close()


LONG = 60


def go_slowly(*workers: PretendWorker) -> None:
    """Let these take their time for each slot, so that others can learn meanwhile."""
    for worker in workers:
        worker.hold = lambda _step, _slot: time.sleep(0.002)


def spoil(worker: PretendWorker, when: str, step: int, *, what: str = "weights") -> list[int]:
    """Change one bit of the worker once, at this moment of this step; the list holds the step once it is done."""
    done: list[int] = []

    def meddle(now: str, at: int) -> None:
        if (now, at) != (when, step) or done:
            return
        done.append(at)
        if what == "weights":
            worker.weights = worker.weights.copy()  # torch's memory is its own; here an older array may be shared
            worker.weights.view(np.uint32)[worker.weights.size // 2] ^= 1 << 20
        else:
            worker.driver.state.results[at].buffer[43] ^= 1

    worker.meddle = meddle
    return done


MOMENTS = ["compute", "put", "verify", "verified", "apply", "applied"]
