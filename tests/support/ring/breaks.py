"""Fault scenarios for an in-process ring, with proxied workers, a minimal membership service and
invariants.

Example:

    with Scenario("abcd") as scenario:
        scenario.at(lambda m: m.what == "FINAL", scenario.kills("b"))
        scenario.play()

`play` checks that all survivors finish with the result of a failure-free run, that no worker skips
or repeats a step or computes a slot twice, and that the sample ledger contains each step once with
all its slots.
"""

from __future__ import annotations

import functools
import json
import os
import threading
import time
from collections.abc import Callable, Collection, Sequence
from types import TracebackType
from typing import Any, Self

from harness.waiting import TIMEOUT
from reknit.job.sampling.micro_batch_assignment import covers
from reknit.network.links import connect_neighbors, shared_memory
from support.ring.rings import FakeWorker, Rings
from support.ring.wires import Break, Message, Wired, Wires

SLOTS, TOTAL = 8, 5
REBUILD_DELAY = 0.01
"""Delay in seconds before the ring is rebuilt after a link failure without a death."""
EVICT_DELAY = 0.03
"""Delay in seconds before an unresponsive host is evicted.

The real delay is longer, which the ring cannot tell.
"""


def record(what: str, seconds: float, **more: Any) -> None:
    """Append a measured duration to the file named by REKNIT_TIMES, if that variable is set."""
    file = os.environ.get("REKNIT_TIMES", "")
    if file:
        with open(file, "a") as lines:  # noqa: PTH123 - append mode, because tests may run concurrently
            lines.write(json.dumps({"break": what, "seconds": round(seconds, 4), **more}) + "\n")


@functools.cache
def baseline(seed: int, total: int) -> str:
    """Return the digest of the final weights of a failure-free run with one worker."""
    rings = Rings()
    try:
        rings.add(FakeWorker("x", slots=SLOTS, total=total, seed=seed))
        rings.world(["x"])
        return rings.finish(["x"])[0]
    finally:
        rings.close()


class Scenario:
    """An in-process ring that runs to completion while faults are injected into chosen messages.

    Args:
        names: Worker names in ring order, one letter each.
        spares: Workers that start without slots.
        total: Number of steps.
        use_shared_memory: Send even small payloads through shared memory.
        differ: Give each worker different initial weights.
    """

    def __init__(
        self,
        names: Sequence[str],
        *,
        spares: Collection[str] = (),
        total: int = TOTAL,
        use_shared_memory: bool = False,
        differ: bool = False,
    ) -> None:
        self.names = list(names)
        self.spares = set(spares)
        self.total = total
        self.seeds = {name: place if differ else 0 for place, name in enumerate(names)}
        self._real = (shared_memory.MIN_PAYLOAD, connect_neighbors.HELLO_TIMEOUT)
        shared_memory.MIN_PAYLOAD, connect_neighbors.HELLO_TIMEOUT = (
            1024 if use_shared_memory else shared_memory.MIN_PAYLOAD,
            0.5,
        )
        self.wires = Wires(self._rule)
        self.rings = Rings()
        self.dead: set[str] = set()
        self.unresponsive: set[str] = set()
        self.out: set[str] = set()
        self.history: list[str] = []
        self.broke: list[tuple[Message, float]] = []
        self.recovery_times: list[float] = []
        self._faults: list[tuple[Callable[[Message], bool], Callable[[Message], Break | None]]] = []
        self._over = threading.Event()
        self._members: list[str] = []
        self._membership_thread = threading.Thread(
            target=self._run_membership, name="clerk", daemon=True
        )

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._over.set()
        if self._membership_thread.ident is not None:
            self._membership_thread.join(10)
        self.wires.release.set()
        self.rings.close()
        self.wires.close()
        shared_memory.MIN_PAYLOAD, connect_neighbors.HELLO_TIMEOUT = self._real

    # Faults

    def at(self, when: Callable[[Message], bool], what: Callable[[Message], Break | None]) -> None:
        """Inject a fault at the first message that matches `when`.

        Several faults trigger in the order added.
        """
        self._faults.append((when, what))

    def _rule(self, message: Message) -> Break | None:
        if {message.sender, message.to} & self.unresponsive:
            return Break(0, _nothing, "silence")
        if not self._faults or not self._faults[0][0](message):
            return None
        what = self._faults.pop(0)[1]
        self.history.append(str(message))
        self.broke.append((message, time.monotonic()))
        return what(message)

    def kills(
        self, *victims: str, at: float = 0.5, how: str = "reset"
    ) -> Callable[[Message], Break]:
        """Return a fault that kills `victims` after the fraction `at` of the message has been
        delivered.
        """

        def inject(message: Message) -> Break:
            names = [self._resolve(v, message) for v in victims]
            self.dead.update(names)
            self.history.append(
                f"{names} die after {int(at * message.size)} of {message.size} bytes"
            )
            touched = set(names) & {message.sender, message.to}
            return Break(
                int(at * message.size),
                functools.partial(self._kill, names),
                how if touched else "pass",
            )

        return inject

    def resets(self, at: float = 0.5, how: str = "reset") -> Callable[[Message], Break]:
        """Return a fault that breaks the connection in the middle of a message without killing a
        worker.
        """
        return lambda message: Break(int(at * message.size), _nothing, how)

    def silences(self, victim: str, at: float = 0.5) -> Callable[[Message], Break]:
        """Return a fault that drops all traffic to and from a worker, as if its host had lost
        power.
        """

        def inject(message: Message) -> Break:
            name = self._resolve(victim, message)
            self.unresponsive.add(name)
            touched = name in (message.sender, message.to)
            return Break(int(at * message.size), _nothing, "silence" if touched else "pass")

        return inject

    def delays(self, at: float = 0.5) -> Callable[[Message], Break]:
        """Return a fault that delays the rest of a message until the ring has been rebuilt."""

        def inject(message: Message) -> Break:
            threading.Timer(EVICT_DELAY, self._rebuild).start()
            return Break(int(at * message.size), _nothing, "late")

        return inject

    def puts_in(self, data: bytes) -> Callable[[Message], Break]:
        """Return a fault that inserts `data` before a message."""
        return lambda message: Break(0, _nothing, "pass", data)

    def flips(self, part: float) -> Callable[[Message], Break]:
        """Return a fault that flips one bit of a message, simulating corruption that TCP's checksum
        misses.
        """
        return lambda message: Break(0, _nothing, "pass", flip=int(part * (message.size - 1)))

    def _resolve(self, victim: str, message: Message) -> str:
        """Resolve `sender`, `to`, `other` (any third worker) or a worker name to a worker name."""
        others = [
            n for n in self._members if n not in (message.sender, message.to) and n not in self.dead
        ]
        return {
            "sender": message.sender,
            "to": message.to,
            "other": others[0] if others else message.to,
        }.get(victim, victim)

    def _kill(self, names: Sequence[str]) -> None:
        # Kill concurrently, so that no victim observes the death of another.
        threads = [threading.Thread(target=self.rings.workers[n].kill) for n in names]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()

    # Minimal membership service

    def _run_membership(self) -> None:
        since: float | None = None
        while not self._over.wait(0.001):
            workers = self.rings.workers
            # A worker that finished before receiving this generation does not take part in it.
            now = self.rings.generation
            left = {
                n
                for n in self._members
                if workers[n].outcome and workers[n].driver.state.generation < now
            }
            gone = {n for n in self._members if workers[n].outcome == "killed"} | left
            broken = bool(gone) or self._broken() or bool(self.unresponsive & set(self._members))
            if not broken:
                since = None
                continue
            since = since or time.monotonic()
            wait = (
                0.0
                if gone
                else EVICT_DELAY
                if self.unresponsive & set(self._members)
                else REBUILD_DELAY
            )
            if time.monotonic() - since >= wait and not self._finished():
                self.out |= gone | (self.unresponsive & set(self._members))
                # As in the real service, finished workers are not included in the next generation.
                self._world(
                    [n for n in self._members if n not in self.out and not workers[n].outcome]
                )
                since = None

    def _broken(self) -> bool:
        return any(
            type(e).__name__ == "RingBroken" and e.generation == self.rings.generation
            for n in self._members
            for e in list(self.rings.workers[n].sink.events)
        )

    def _rebuild(self) -> None:
        if not self._over.is_set():
            self._world(self._members)
            self.wires.release.set()

    def _world(self, names: Sequence[str]) -> None:
        if names:
            self._members = list(names)
            self.rings.world(names, **{n: "spare" for n in names if n in self.spares})

    def _finished(self) -> bool:
        return all(self.rings.workers[n].outcome or n in self.unresponsive for n in self.names)

    # Running

    def play(self, least: int | None = None) -> list[Message]:
        """Run to completion, check the invariants, and return all messages that were sent.

        Args:
            least: Minimum number of faults that must have triggered. Defaults to all of them.
        """
        due = len(self._faults) if least is None else least
        for name in self.names:
            self.rings.add(
                Wired(name, self.wires, slots=SLOTS, total=self.total, seed=self.seeds[name])
            )
        self._world(self.names)
        self._membership_thread.start()
        try:
            self._wait_until_finished()
            assert len(self.broke) >= due, f"only {len(self.broke)} of {due} faults triggered"
            self._check()
        except BaseException as error:
            diagnostics = [w.diagnostics() for w in self.rings.workers.values()]
            raise AssertionError("\n".join([f"{error}", *self.history, *diagnostics])) from error
        return self.wires.passed

    def _wait_until_finished(self) -> None:
        deadline = time.monotonic() + TIMEOUT
        step = 0
        while not self._finished():
            for worker in self.rings.workers.values():
                if worker.error is not None and worker.name not in self.dead | self.unresponsive:
                    raise worker.error
            if self.broke and len(self.recovery_times) < len(self.broke):
                here = [
                    self.rings.workers[n]
                    for n in self._members
                    if n not in self.dead | self.unresponsive
                ]
                after = max((w.driver.state.step for w in here), default=0)
                step = max(step, min((w.driver.state.step for w in here), default=0))
                if (
                    here
                    and min(w.driver.state.step for w in here)
                    > self.broke[len(self.recovery_times)][0].step
                    and after
                ):
                    self.recovery_times.append(
                        time.monotonic() - self.broke[len(self.recovery_times)][1]
                    )
            if time.monotonic() > deadline:
                raise AssertionError("the scenario timed out")
            time.sleep(0.001)

    def _check(self) -> None:
        left = [
            w for w in self.rings.workers.values() if w.name not in self.dead | self.unresponsive
        ]
        assert left, "no worker survived"
        for worker in left:
            assert worker.error is None, worker.error
            assert worker.outcome == "done", f"{worker.name}: {worker.outcome}"
            # A worker that synced its state from a peer skips the steps included in that state.
            synced = any(t.startswith("load") for t in worker.trail)
            steps = worker.applied if synced else list(range(self.total))
            assert worker.applied == steps == sorted(set(steps)), (
                f"{worker.name} applied {worker.applied}"
            )
            copies = [int(t.split()[1]) - 1 for t in worker.trail if t.startswith("load")]
            last = max([*steps, *copies])  # The state can be copied after the last step.
            assert last == self.total - 1, f"{worker.name} ended with step {last}"
            assert len(worker.computed) == len(set(worker.computed)), (
                f"{worker.name} computed a slot twice"
            )
        # After a death before the first step, another worker's initial weights may be used.
        digests = {baseline(seed, self.total) for seed in set(self.seeds.values())}
        found = {w.name: w.digest for w in left}
        assert len(set(found.values())) == 1, f"the workers have different weights: {found}"
        assert set(found.values()) <= digests, "the weights differ from those of a failure-free run"
        self._check_ledger()

    def _check_ledger(self) -> None:
        steps: dict[int, Any] = {}
        for worker in self.rings.workers.values():
            for entry in worker.sink.records:
                for step in range(entry.first, entry.last + 1):
                    assert covers(entry.ranges, SLOTS), (
                        f"step {step} without all slots: {entry.ranges}"
                    )
                    before = steps.setdefault(step, entry.ranges)
                    assert before == entry.ranges, (
                        f"step {step} was committed twice: {before}, {entry.ranges}"
                    )
        assert sorted(steps) == list(range(self.total)), f"the ledger has steps {sorted(steps)}"


def _nothing() -> None:
    pass
