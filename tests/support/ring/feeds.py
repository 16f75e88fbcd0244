"""A fake run without a ring, for testing how joining workers catch up.

Members commit the same results in lockstep. Each result is a function of its step, so
`ReferenceRun` knows the correct weights at every step. The sockets, threads, drivers, catch-up
client and servers are real.
"""

from __future__ import annotations

import hashlib
import threading
import time
from collections.abc import Callable, Sequence

import numpy as np
from reknit.worker.reduction.flat_layout import Section, Shape
from reknit.worker.ring.collective.step_agreement import Committed, StepDecision
from reknit.worker.ring.protocol.tasks import Apply, Begin, Copy, Load, Result, StateCopy
from reknit.worker.ring.runtime.joining.catch_up_client import CatchUpClient
from reknit.worker.ring.runtime.joining.catch_up_server import BacklogLimit, CatchUpServer
from reknit.worker.ring.runtime.joining.state_transfer import StateServer

from reknit.events import Member, Range, WorldChanged
from reknit.network.links.listener import Listener
from reknit.worker.reduction import flat_layout
from reknit.worker.ring.protocol import events as ev
from support.ring.exchange import SECRET, exchange, intercept
from support.ring.rings import wait_until

TOTAL = 1_000_000


class ReferenceRun:
    """The expected results, rolling hashes and weights of every step.

    The order of updates affects the weights.

    Args:
        floats: Number of floats in a result and in the weights.
    """

    def __init__(self, floats: int = 5000) -> None:
        self.floats = floats
        self.shape = Shape((Section("f4", 0, 4 * floats),))
        self._base = np.random.default_rng(7).standard_normal(floats).astype(np.float32)
        self.chains = [0]
        self._weights = self.fresh()
        self.digests = [digest(self._weights)]
        self._lock = threading.Lock()

    def fresh(self) -> np.ndarray:
        return np.ones(self.floats, np.float32)

    def result(self, step: int) -> np.ndarray:
        return np.roll(self._base, step * 13) * np.float32(1 + step % 5)

    def apply(self, weights: np.ndarray, result: np.ndarray) -> np.ndarray:
        return weights * np.float32(0.9) + result

    def until(self, step: int) -> None:
        """Compute the hashes and digests up to the start of `step`."""
        with self._lock:
            while len(self.chains) <= step:
                result = self.result(len(self.chains) - 1)
                self.chains.append(
                    flat_layout.rolling_hash(self.chains[-1], self.shape, result.view(np.uint8))
                )
                self._weights = self.apply(self._weights, result)
                self.digests.append(digest(self._weights))

    def before(self, step: int) -> np.ndarray:
        """Return the correct weights at the start of `step`."""
        weights = self.fresh()
        for number in range(step):
            weights = self.apply(weights, self.result(number))
        return weights

    def committed(self, step: int) -> Committed:
        self.until(step + 1)
        owners = (Range(worker="nobody", first=0, end=1),)
        return Committed(
            step, 1, owners, StepDecision(owners, chain=self.chains[step]), self.chains[step + 1], 0
        )


def digest(weights: np.ndarray) -> str:
    return hashlib.sha256(weights.tobytes()).hexdigest()[:16]


class Script:
    """A fake training thread that applies results, loads and copies state, and checks the weights
    at every step.
    """

    def __init__(
        self,
        name: str,
        reference: ReferenceRun,
        *,
        pace: float = 0.0,
        weights: np.ndarray | None = None,
    ) -> None:
        self.name = name
        self.reference = reference
        self.pace = pace
        self.weights = reference.fresh() if weights is None else weights
        self.driver = exchange(name, reference.shape, total=TOTAL)
        self.applied: list[int] = []
        self.loads: list[int] = []
        self.copied: list[int] = []
        self.error: BaseException | None = None
        self.gate = threading.Event()
        self.gate.set()
        self.corrupt: Callable[[StateCopy], StateCopy] = lambda copy: copy
        self.thread = threading.Thread(target=self._main, name=f"script-{name}", daemon=True)

    def _main(self) -> None:
        try:
            while True:
                self._do(self.driver.next_task())
        except SystemExit:
            return
        except BaseException as error:  # noqa: BLE001 - the test inspects the exception
            self.error = error

    def _do(self, work: object) -> None:
        driver = self.driver
        match work:
            case Begin(step):
                driver.handle_event(ev.StepStarted(step))
            case Load(copy):
                self.weights = np.frombuffer(bytes(copy.memory), np.float32).copy()
                self.loads.append(copy.step)
                self._check(copy.step)
                driver.handle_event(ev.StateLoaded(copy.step))
                driver.handle_event(ev.StepStarted(copy.step))
            case Apply(step, result):
                self.gate.wait()
                if self.pace:
                    threading.Event().wait(self.pace)
                self.weights = self.reference.apply(self.weights, result.buffer.view(np.float32))
                self.applied.append(step)
                self._check(step + 1)
                driver.handle_event(ev.StepStarted(step + 1))
            case Copy(step):
                self._copy(step)
            case _:
                raise AssertionError(work)

    def _copy(self, step: int) -> None:
        driver = self.driver
        driver.handle_event(ev.CopyStarted(step))
        self.copied.append(step)
        copy = StateCopy(
            step,
            self.reference.chains[step],
            b"layout",
            memoryview(self.weights.tobytes()),
            b"ledger",
        )
        driver.handle_event(ev.CopyFinished(self.corrupt(copy)))

    def _check(self, step: int) -> None:
        self.reference.until(step)
        if digest(self.weights) != self.reference.digests[step]:
            raise AssertionError(f"{self.name}: wrong weights before step {step}")

    def stop(self) -> None:
        self.gate.set()
        self.driver.handle_event(ev.Closed())
        self.driver.handle_event(ev.Failed(SystemExit()))
        if self.thread.ident is not None:
            self.thread.join(10)


class FakeMember(Script):
    """A fake member that applies the results given to `complete` and serves them and its state to
    joining workers.
    """

    def __init__(
        self,
        name: str,
        reference: ReferenceRun,
        *,
        pace: float = 0.0,
        limit: BacklogLimit | None = None,
        start: int = 0,
    ) -> None:
        super().__init__(name, reference, pace=pace, weights=reference.before(start))
        reference.until(start)
        self.driver.handle_event(ev.StateRestored(start, reference.chains[start]))
        self.driver.set_phase("compute")
        self.catch_up_server = CatchUpServer(self.driver, limit=limit or BacklogLimit(1 << 30))
        self.state_server = StateServer(self.driver)
        self.listener = Listener("job", name, SECRET, "127.0.0.1", self._arrived)
        self.thread.start()

    def _arrived(self) -> None:
        self.state_server.arrived(self.listener)
        self.catch_up_server.arrived(self.listener)

    @property
    def member(self) -> Member:
        return Member(
            worker=self.name, incarnation=1, node=self.name, pid=0, address=self.listener.address
        )

    def complete(self, step: int) -> None:
        buffer = self.driver.pool.take()
        buffer[:] = self.reference.result(step).view(np.uint8)
        result = Result(buffer, self.reference.committed(step), self.reference.shape)
        self.driver.handle_event(ev.CatchUpResultReceived(result))
        self.catch_up_server.stream_result(result)

    def wait_for(self, step: int) -> None:
        """Wait until the script has applied everything before `step`."""
        wait_until(
            lambda: (
                self.driver.state.training_step == step or self.error or self.driver.state.closed
            )
        )
        assert self.error is None, self.error

    def close(self) -> None:
        self.stop()
        self.catch_up_server.close()
        self.state_server.close()
        self.listener.close()


class FakeJoiningWorker(Script):
    """A fake joining worker with a real catch-up client."""

    def __init__(
        self,
        name: str,
        reference: ReferenceRun,
        *,
        pace: float = 0.0,
        limit: BacklogLimit | None = None,
    ) -> None:
        super().__init__(name, reference, pace=pace, weights=np.zeros(reference.floats, np.float32))
        self.received: list[int] = []
        self.client = CatchUpClient(self.driver, limit=limit or BacklogLimit(1 << 30))
        intercept(
            self.driver,
            ev.CatchUpResultReceived,
            lambda event: self.received.append(event.result.commit.step),
        )
        self.thread.start()

    @property
    def at(self) -> int:
        """The script's current step, or -1 if the worker has no state yet."""
        with self.driver.lock:
            return (
                -1
                if self.driver.state.syncing or self.driver.state.training_step is None
                else self.driver.state.training_step
            )

    @property
    def failures(self) -> list[str]:
        return [*self.client.failures, *self.client._fetcher.failures]

    def close(self) -> None:
        self.client.stop()
        self.stop()


class FakeRun:
    """Members that run in lockstep.

    `go` runs them on a background thread, and `halt` stops them between steps.
    """

    def __init__(
        self,
        names: Sequence[str],
        reference: ReferenceRun | None = None,
        *,
        limit: BacklogLimit | None = None,
    ) -> None:
        self.reference = reference or ReferenceRun()
        self.members = {name: FakeMember(name, self.reference, limit=limit) for name in names}
        self.joining: list[FakeJoiningWorker] = []
        self.generation = 1
        self.step = 0
        self._running = False
        self._error: BaseException | None = None
        self._thread: threading.Thread | None = None
        for member in self.members.values():
            member.catch_up_server.set_world(self.world())

    def world(self, *more: Member) -> WorldChanged:
        members = (*(m.member for m in self.members.values()), *more)
        return WorldChanged(
            generation=self.generation, run="run", status="running", members=members
        )

    def advance(self, steps: int = 1) -> None:
        """Run `steps` steps, waiting for all members to apply each one, and then pause."""
        self._enter_phase("compute")
        for _ in range(steps):
            self._step()
        self._enter_phase("wait")

    def _step(self) -> None:
        for member in list(self.members.values()):
            member.complete(self.step)
        self.step += 1
        for member in list(self.members.values()):
            member.wait_for(self.step)

    def _enter_phase(self, phase: str) -> None:
        for member in list(self.members.values()):
            member.driver.set_phase(phase)

    def go(self, pace: float = 0.0) -> None:
        self._running = True
        self._enter_phase("compute")

        def run() -> None:
            try:
                while self._running:
                    self._step()
                    if pace:
                        time.sleep(pace)
            except BaseException as error:  # noqa: BLE001 - re-raised by `halt`
                self._error = error

        self._thread = threading.Thread(target=run, daemon=True)
        self._thread.start()

    def halt(self) -> int:
        self._running = False
        if self._thread is not None:
            self._thread.join(30)
            assert not self._thread.is_alive()
            self._thread = None
        self._enter_phase("wait")
        if self._error is not None:
            raise self._error
        return self.step

    def join(self, name: str) -> FakeMember:
        """Add a member that already has the current state. Call this between steps."""
        made = FakeMember(name, self.reference, start=self.step)
        self.members[name] = made
        made.catch_up_server.set_world(self.world())
        made.wait_for(self.step)
        return made

    def add_joining(self, name: str = "c", **options: object) -> FakeJoiningWorker:
        made = FakeJoiningWorker(name, self.reference, **options)
        self.joining.append(made)
        return made

    def follow(self, joining_worker: FakeJoiningWorker, held: int | None = None) -> None:
        joining_worker.client.follow(
            [m.member for m in self.members.values()],
            self.generation,
            None if held is None else held + 1,
        )

    def world_with(self, joining_worker: FakeJoiningWorker) -> None:
        """Switch all members to a new generation that includes the joining worker."""
        self.generation += 1
        me = Member(
            worker=joining_worker.name, incarnation=1, node="c", pid=0, address="127.0.0.1:1"
        )
        for member in self.members.values():
            member.catch_up_server.set_world(self.world(me))

    def ended(
        self,
        joining_worker: FakeJoiningWorker,
        generation: int = 0,
        moved: Callable[[], bool] = lambda: False,
    ) -> bool:
        """Wait for the end of the joining worker's catch-up stream, as its ring thread does."""
        members = [m.member for m in self.members.values()]
        return joining_worker.client.wait_for_end(members, generation or self.generation, moved)

    def caught_up(self, joining_worker: FakeJoiningWorker) -> None:
        """Wait until the joining worker has reached the members' current step."""
        step = self.step

        def reached() -> bool:
            if self._error:
                raise self._error
            if joining_worker.error:
                raise joining_worker.error
            return joining_worker.at >= step

        try:
            wait_until(reached)
        except AssertionError as error:
            raise AssertionError(
                f"{error}; at {joining_worker.at} of {step}: {joining_worker.failures}"
            ) from None

    def close(self) -> None:
        self._running = False
        for joining_worker in self.joining:
            joining_worker.close()
        for member in list(self.members.values()):
            member.close()
        self.halt()
