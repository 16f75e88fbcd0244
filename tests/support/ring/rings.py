"""Whole rings inside one process: real engines, real sockets, a pretend model, and a world log that the test writes."""

from __future__ import annotations

import faulthandler
import hashlib
import sys
import threading
import time
from collections.abc import Callable, Sequence

import numpy as np
import torch

from reknit.events import Event, Member, StepsCommitted, WorldChanged
from reknit.worker.collective.flat_layout import Section, Shape
from reknit.worker.collective.group_transport import BackendFactory, GroupTransport
from reknit.worker.ring import events as ev
from reknit.worker.ring.event_sink import EventSink
from reknit.worker.ring.ring_thread import RingThread
from reknit.worker.ring.tasks import (
    Apply,
    Audit,
    Begin,
    Compute,
    Copy,
    Done,
    Leave,
    Load,
    Rejoin,
    Restore,
    Result,
    StateCopy,
    Verify,
)
from support.ring.exchange import exchange

FLOATS = 3000
SHAPE = Shape(
    (
        Section("f4", 0, 4 * FLOATS),
        Section("f8", 4 * FLOATS, 4 * FLOATS + 16),
        Section("raw", 4 * FLOATS + 16, 4 * FLOATS + 24),
    )
)


def wait_until(true: Callable[[], bool], seconds: float = 30.0, what: str = "") -> None:
    """Poll until `true()`; fail loudly after `seconds`."""
    deadline = time.monotonic() + seconds
    while not true():
        if time.monotonic() > deadline:
            faulthandler.dump_traceback(sys.__stderr__)
            raise AssertionError(f"not within {seconds} s: {what or true}")
        time.sleep(0.002)


def gradient(step: int, slot: int, weights: np.ndarray) -> np.ndarray:
    """A slot's pretend gradient: depends on step, slot and weights, and is awkward to sum in another order."""
    rng = np.random.default_rng(step * 1000 + slot)
    return (rng.standard_normal(FLOATS) * 10.0 ** rng.integers(-6, 6, FLOATS) + 0.01 * weights).astype(np.float32)


def digest_of(slot: np.ndarray) -> int:
    """Digest of all that a slot's buffer holds."""
    return int.from_bytes(hashlib.sha256(slot.tobytes()).digest()[:8], "little") or 1


def _loss_of(result: Result) -> float:
    return float(result.buffer[4 * FLOATS : 4 * FLOATS + 8].view(np.float64)[0])


class Memory(EventSink):
    """An outlet that keeps everything in lists."""

    def __init__(self) -> None:
        self.events: list[Event] = []
        self.records: list[StepsCommitted] = []

    def post(self, event: Event, *, trace: str = "") -> None:
        self.events.append(event)

    def store(self, record: StepsCommitted, stored: Callable[[], None]) -> None:
        self.records.append(record)
        stored()


class PretendWorker:
    """One worker: an engine and a main thread that runs a pretend training loop."""

    def __init__(
        self,
        name: str,
        *,
        slots: int,
        total: int,
        used: Callable[[int], int] | None = None,
        seed: int = 0,
        verify: bool = True,
        group: BackendFactory | None = None,
    ) -> None:
        """`group`: makes the process group that gradients go through; None: they go over the ring's links."""
        self.name = name
        self.slots = slots
        self.weights = np.random.default_rng(seed).standard_normal(FLOATS).astype(np.float32)
        self.counter = 0
        self.chain = 0
        """Result chain after the steps that are in the weights."""
        self.computed: list[tuple[int, int]] = []
        self.applied: list[int] = []
        self.wrong_from = total
        """First step whose gradients are computed wrongly here: one bit each."""
        self.sink = Memory()
        self.registered: list[tuple[int, int]] = []
        self.outcome = ""
        self.error: BaseException | None = None
        self.paused = False
        self.trail: list[str] = []
        self.hold: Callable[[int, int], None] = lambda step, slot: None
        self.meddle: Callable[[str, int], None] = lambda when, step: None
        self.driver = exchange(
            name, SHAPE, sink=self.sink, slots=slots, total=total, used=used, loss_of=_loss_of, verify_weights=verify
        )
        self.ring_thread = RingThread(
            self.driver,
            transport=GroupTransport(torch.device("cpu"), group, self.driver.interrupted) if group else None,
        )
        self.listener = self.ring_thread.listener
        self.driver.send(ev.Initialized(int.from_bytes(hashlib.sha256(self.weights.tobytes()).digest()[:8], "little")))
        self.thread = threading.Thread(target=self._main, daemon=True)

    def pause_at(self, step: int, slot: int = 0) -> threading.Event:
        """Stop computing at the first slot of this worker at or after (step, slot); goes on when the event is set."""
        gate = threading.Event()
        self.paused = False

        def hold(now: int, at: int) -> None:
            while (now, at) >= (step, slot) and not gate.is_set() and not self.driver.state.closed:
                self.paused = True
                gate.wait(0.001)

        self.hold = hold
        return gate

    def start(self) -> None:
        self.ring_thread.start()
        self.thread.start()

    @property
    def member(self) -> Member:
        return Member(
            worker=self.name,
            incarnation=self.driver.state.incarnation,
            node=self.name,
            pid=0,
            address=self.listener.address,
        )

    def kill(self) -> None:
        """As SIGKILL: all its sockets close, no further word."""
        self.outcome = "killed"
        self.ring_thread.close()
        self.driver.send(ev.Failed(SystemExit()))
        self.thread.join()

    def close(self) -> None:
        self.ring_thread.close()
        self.driver.send(ev.Failed(SystemExit()))
        self.thread.join(5)

    def _main(self) -> None:
        try:
            self._train()
        except SystemExit:
            return
        except BaseException as error:  # noqa: BLE001 - the test reads it
            self.error = error

    def _train(self) -> None:
        driver = self.driver
        while True:
            work = driver.next_task()
            match work:
                case Rejoin(last_step):
                    self.registered.append((driver.state.incarnation, last_step))
                case Restore():
                    self.chain = 0
                    driver.send(ev.StateRestored(0, 0))
                case Load(state):
                    self._load(bytes(state.memory))
                    self.chain = state.chain
                    self.driver.ledger.merge(state.ledger)
                    self.note(f"load {state.step}", self.weights)
                    driver.send(ev.StateLoaded(state.step))
                    driver.send(ev.StepStarted(state.step))
                case Begin(step):
                    driver.send(ev.StepStarted(step))
                case Verify() | Audit():
                    self._compare(work)
                case Copy(step):
                    driver.send(ev.CopyStarted(step))
                    raw = memoryview(self._state())
                    driver.send(ev.CopyFinished(StateCopy(step, self.chain, b"", raw, self.driver.ledger.export())))
                case Compute(step, slot):
                    self.hold(step, slot)
                    self.meddle("compute", step)
                    self.note(f"compute {step}.{slot}", self.weights)
                    self.computed.append((step, slot))
                    self._compute(step, slot)
                    self.meddle("put", step)
                case Apply(step, result):
                    self.meddle("apply", step)
                    total = result.buffer[: 4 * FLOATS].view(np.float32)
                    self.weights = self.weights - np.float32(1e-3) * total / np.float32(self.slots)
                    self.counter += int(result.buffer[4 * FLOATS + 16 :].view(np.int64)[0])
                    self.chain = result.of.chain
                    self.applied.append(step)
                    self.note(f"apply {step}", self.weights)
                    self.meddle("applied", step)
                    driver.send(ev.StepStarted(step + 1))
                case Leave(reason):
                    self.outcome = f"left: {reason}"
                    return
                case Done():
                    self.outcome = "done"
                    return

    def _compare(self, work: Verify | Audit) -> None:
        driver, step = self.driver, work.step
        if isinstance(work, Audit):
            self.note(f"audit {step}.{work.slot}", self.weights)
            self._tell(step, work.slot, self._slot(step, work.slot))
            return
        self.meddle("verify", step)
        self.note(f"verify {step}", self.weights)
        digest = int(self.digest[:16], 16) or 1
        driver.send(ev.DigestComputed(step, digest, state=digest if step == driver.state.total else 0))
        self.meddle("verified", step)

    def _compute(self, step: int, slot: int) -> None:
        looked_at = self.driver.is_audited(step, slot)
        buffer = self.driver.pool.take()
        right = self._slot(step, slot)
        buffer[: len(right)] = right
        if looked_at and self.driver.is_audited(step, slot):
            self._tell(step, slot, right)
        self.driver.send(ev.SlotComputed(step, slot, buffer))

    def _tell(self, step: int, slot: int, held: np.ndarray) -> None:
        """What came of a slot that others compute too."""
        self.driver.send(ev.SlotAudited(step, slot, 1, digest_of(held)))

    def _slot(self, step: int, slot: int) -> np.ndarray:
        """What a slot's buffer must hold."""
        numbers = np.array([float(slot), 1.0]).view(np.uint8), np.array([step * 100 + slot]).view(np.uint8)
        found = np.concatenate([gradient(step, slot, self.weights).view(np.uint8), *numbers])
        found[0] ^= step >= self.wrong_from
        return found

    def _state(self) -> bytes:
        return self.weights.tobytes() + self.counter.to_bytes(8, "little")

    def _load(self, raw: bytes) -> None:
        self.weights = np.frombuffer(raw[:-8], np.float32).copy()
        self.counter = int.from_bytes(raw[-8:], "little")

    def note(self, what: str, weights: np.ndarray) -> None:
        """Remember what was done, in which generation, and a hash of the weights then."""
        self.trail.append(f"{what} g{self.driver.state.generation} {hashlib.sha256(weights.tobytes()).hexdigest()[:6]}")

    def story(self) -> str:
        """Everything that matters for a hang, in one line."""
        x = self.driver.state
        return (
            f"{self.name}.{x.incarnation} outcome={self.outcome!r} error={self.error} {x.stage} phase={x.phase} "
            f"generation={x.generation}/{x.world and x.world.generation} step={x.step} "
            f"main={x.training_step} total={x.total} "
            f"current={x.up_to_date} whole={x.has_state} owners={[(r.worker, r.first, r.end) for r in x.owners]} "
            f"computed={sorted(x.computed)} results={sorted(x.results)} load={x.pending_load and x.pending_load.step} "
            f"copies={[(c.min_step, c.started) for c in x.copy_requests]} "
            f"failures={self.ring_thread._state_fetcher.failures[-3:]} "
            f"refused={self.listener.refusals[-3:]} events={[type(e).__name__ for e in self.sink.events[-3:]]} "
            f"members={[m.worker for m in x.world.members] if x.world else None}"
        )

    @property
    def digest(self) -> str:
        return hashlib.sha256(self.weights.tobytes() + self.counter.to_bytes(8, "little")).hexdigest()


class Rings:
    """A world log by hand: says which workers form the next world."""

    def __init__(self) -> None:
        self.generation = 0
        self.workers: dict[str, PretendWorker] = {}
        self.newest: WorldChanged | None = None

    def add(self, worker: PretendWorker) -> PretendWorker:
        """Start a worker; it knows the newest world, as one that registers does."""
        self.workers[worker.name] = worker
        worker.start()
        if self.newest is not None:
            worker.ring_thread.on_world(self.newest)
        return worker

    def world(self, names: Sequence[str], status: str = "running", *, planned: bool = False, **roles: str) -> None:
        self.generation += 1
        members = tuple(
            Member(
                **{f: getattr(self.workers[n].member, f) for f in ("worker", "incarnation", "node", "pid", "address")},
                role=roles.get(n, "active"),
            )
            for n in names
        )
        event = WorldChanged(generation=self.generation, run="run", status=status, members=members, planned=planned)
        self.newest = event
        for worker in self.workers.values():
            if worker.outcome != "killed":
                worker.ring_thread.on_world(event)

    def finish(self, names: Sequence[str]) -> list[str]:
        """Wait until these are done; their digests."""

        def over() -> bool:
            for n in names:
                if self.workers[n].error:
                    raise self.workers[n].error
            return all(self.workers[n].outcome for n in names)

        try:
            wait_until(over, what=f"{names} done")
        except AssertionError as error:
            raise AssertionError("\n".join([str(error), *(self.workers[n].story() for n in self.workers)])) from None
        return [self.workers[n].digest for n in names]

    def close(self) -> None:
        for worker in self.workers.values():
            if worker.outcome != "killed":
                worker.close()
