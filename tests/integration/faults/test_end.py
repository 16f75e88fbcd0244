"""The end of a run, when one worker exits while others are still in their last step."""

from __future__ import annotations

import random
import threading
import time

import pytest

from reknit.events import RingBroken
from support.ring.breaks import baseline
from support.ring.rings import FakeWorker, Rings

TOTAL = 4


@pytest.mark.parametrize("seed", range(4))
def test_finished_worker_exits_without_breaking_the_ring(seed: int) -> None:
    """One worker is late in the last step, and each worker closes its connections as soon as it
    finishes.
    """
    draw = random.Random(seed)
    rings = Rings()
    names = list("abcd")
    late = draw.choice(names)

    def hold(step: int, _slot: int) -> None:
        if step == TOTAL - 1:
            time.sleep(0.02)  # The delay is the fault, not a wait.

    workers = [FakeWorker(n, slots=8, total=TOTAL) for n in names]
    try:
        for worker in workers:
            if worker.name == late:
                worker.hold = hold
            rings.add(worker)
        rings.world(names)
        gone: set[str] = set()
        deadline = time.monotonic() + 30.0
        while len(gone) < len(workers):
            assert time.monotonic() < deadline, "\n".join(w.diagnostics() for w in workers)
            for worker in workers:
                assert worker.error is None, worker.error
                if worker.outcome and worker.name not in gone:
                    threading.Thread(target=worker.close).start()
                    gone.add(worker.name)
            time.sleep(0.0005)
        assert {w.outcome for w in workers} == {"done"}
        assert {w.digest for w in workers} == {baseline(0, TOTAL)}
        assert not [e for w in workers for e in w.sink.events if isinstance(e, RingBroken)]
    finally:
        rings.close()
