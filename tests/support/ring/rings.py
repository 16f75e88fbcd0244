"""In-process rings with real ring threads and sockets, a fake model, and membership controlled by
the test.
"""

from __future__ import annotations

import faulthandler
import hashlib
import sys
import threading
from collections.abc import Callable, Sequence

import numpy as np
import torch
from reknit.worker.reduction.flat_layout import Section, Shape
from reknit.worker.ring.collective.group_transport import GroupTransport
from reknit.worker.ring.collective.process_groups import GroupFactory
from reknit.worker.ring.collective.shared_buffers import SharedBuffers
from reknit.worker.ring.collective.sliced_transport import SlicedTransport
from reknit.worker.ring.protocol.tasks import (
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
from reknit.worker.ring.runtime.buffer_pool import host_buffer
from reknit.worker.ring.runtime.event_sink import EventSink
from reknit.worker.ring.runtime.ring_thread import RingThread

from harness.waiting import WaitFailed, until
from reknit.events import Event, Member, StepsCommitted, WorldChanged
from reknit.network.reduction.block_sum import SlotSum
from reknit.worker.reduction import flat_layout
from reknit.worker.ring.collective import group_transport
from reknit.worker.ring.protocol import events as ev
from support.ring.exchange import exchange

FLOATS = 3000
SHAPE = Shape(
    (
        Section("f4", 0, 4 * FLOATS, gradients=True),
        Section("f8", 4 * FLOATS, 4 * FLOATS + 16),
        Section("raw", 4 * FLOATS + 16, 4 * FLOATS + 24),
    )
)


def wait_until(true: Callable[[], bool], seconds: float = 120.0, what: str = "") -> None:
    """Call `until` with a short interval, and dump the stacks of all threads if it fails."""
    try:
        until(true, what or str(true), seconds, every=0.002)
    except WaitFailed:
        faulthandler.dump_traceback(sys.__stderr__)
        raise


def gradient(step: int, slot: int, weights: np.ndarray) -> np.ndarray:
    """Return a fake gradient for a step, slot and weights.

    Its sum is sensitive to the order of addition.
    """
    rng = np.random.default_rng(step * 1000 + slot)
    return (
        rng.standard_normal(FLOATS) * 10.0 ** rng.integers(-6, 6, FLOATS) + 0.01 * weights
    ).astype(np.float32)


def digest_of(slot: np.ndarray) -> int:
    """Return a nonzero digest of a slot's buffer."""
    return int.from_bytes(hashlib.sha256(slot.tobytes()).digest()[:8], "little") or 1


def _loss_of(result: Result) -> float:
    return float(result.buffer[4 * FLOATS : 4 * FLOATS + 8].view(np.float64)[0])


class Memory(EventSink):
    """An event sink that stores events and ledger records in lists."""

    def __init__(self) -> None:
        self.events: list[Event] = []
        self.records: list[StepsCommitted] = []

    def post(self, event: Event, *, trace: str = "") -> None:
        self.events.append(event)

    def publish_record(self, record: StepsCommitted, stored: Callable[[], None]) -> None:
        self.records.append(record)
        stored()


class FakeWorker:
    """A worker with a real ring thread and a fake training loop."""

    def __init__(
        self,
        name: str,
        *,
        slots: int,
        total: int,
        used: Callable[[int], int] | None = None,
        seed: int = 0,
        verify: bool = True,
        group: GroupFactory | None = None,
        sliced: bool = False,
        shares: bool = True,
    ) -> None:
        """`group` creates the process group for gradients.

        If it is None, gradients use the ring's links.

        With `sliced`, the worker uses the transport for one host. `shares` tells whether it has
        shared buffers.
        """
        shared = SharedBuffers() if sliced and shares else None
        self.name = name
        self.slots = slots
        self.weights = np.random.default_rng(seed).standard_normal(FLOATS).astype(np.float32)
        self.counter = 0
        self.chain = 0
        """Rolling hash of the results that have been applied to the weights."""
        self.computed: list[tuple[int, int]] = []
        self.applied: list[int] = []
        self.wrong_from = total
        """First step from which this worker flips one bit in each gradient."""
        self.sink = Memory()
        self.registered: list[tuple[int, int]] = []
        self.outcome = ""
        self.error: BaseException | None = None
        self.paused = False
        self.trail: list[str] = []
        self.hold: Callable[[int, int], None] = lambda step, slot: None
        self.on_phase: Callable[[str, int], None] = lambda when, step: None
        self.driver = exchange(
            name,
            SHAPE,
            sink=self.sink,
            slots=slots,
            total=total,
            used=used,
            evaluate_loss=_loss_of,
            verify_weights=verify,
            shared=shared,
        )
        self._uses_group = group is not None
        rolling_hash = (group_transport if group else flat_layout).rolling_hash
        transport = (
            GroupTransport(torch.device("cpu"), group, self.driver.interrupted) if group else None
        )
        self.ring_thread = RingThread(
            self.driver,
            transport=SlicedTransport(shared) if sliced else transport,
            rolling_hash=rolling_hash,
        )
        self.driver.attach_network(self.ring_thread)
        self.listener = self.ring_thread.listener
        self.driver.handle_event(
            ev.Initialized(
                int.from_bytes(hashlib.sha256(self.weights.tobytes()).digest()[:8], "little")
            )
        )
        self.thread = threading.Thread(target=self._main, daemon=True)

    def pause_at(self, step: int, slot: int = 0) -> threading.Event:
        """Pause at this worker's first slot at or after (step, slot), until the returned event is
        set.
        """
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
        """Simulate SIGKILL by closing all sockets without a goodbye."""
        self.outcome = "killed"
        self.ring_thread.close()
        self.driver.handle_event(ev.Failed(SystemExit()))
        self.thread.join()

    def close(self) -> None:
        self.ring_thread.close()
        self.driver.handle_event(ev.Failed(SystemExit()))
        self.thread.join(5)

    def _main(self) -> None:
        try:
            self._train()
        except SystemExit:
            return
        except BaseException as error:  # noqa: BLE001 - the test inspects the exception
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
                    driver.handle_event(ev.StateRestored(0, 0))
                case Load(state):
                    self._load(bytes(state.memory))
                    self.chain = state.chain
                    self.driver.ledger.merge(state.ledger)
                    self.note(f"load {state.step}", self.weights)
                    driver.handle_event(ev.StateLoaded(state.step))
                    driver.handle_event(ev.StepStarted(state.step))
                case Begin(step):
                    driver.handle_event(ev.StepStarted(step))
                case Verify() | Audit():
                    self._compare(work)
                case Copy(step):
                    driver.handle_event(ev.CopyStarted(step))
                    raw = memoryview(self._state())
                    driver.handle_event(
                        ev.CopyFinished(
                            StateCopy(step, self.chain, b"", raw, self.driver.ledger.export())
                        )
                    )
                case Compute(step, slot):
                    self.hold(step, slot)
                    self.on_phase("compute", step)
                    self.note(f"compute {step}.{slot}", self.weights)
                    self.computed.append((step, slot))
                    self._compute(step, slot)
                    self.on_phase("put", step)
                case Apply(step, result):
                    self.on_phase("apply", step)
                    total = host_buffer(result)[: 4 * FLOATS].view(np.float32)
                    self.weights = self.weights - np.float32(1e-3) * total / np.float32(self.slots)
                    self.counter += int(result.buffer[4 * FLOATS + 16 :].view(np.int64)[0])
                    self.chain = result.commit.chain
                    self.applied.append(step)
                    self.note(f"apply {step}", self.weights)
                    self.on_phase("applied", step)
                    driver.handle_event(ev.StepStarted(step + 1))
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
            self._report_audit(step, work.slot, self._slot(step, work.slot))
            return
        self.on_phase("verify", step)
        self.note(f"verify {step}", self.weights)
        digest = int(self.digest[:16], 16) or 1
        driver.handle_event(
            ev.DigestComputed(
                step, digest, optimizer_digest=digest if step == driver.state.total else 0
            )
        )
        self.on_phase("verified", step)

    def _compute(self, step: int, slot: int) -> None:
        audited = self.driver.is_audited(step, slot)
        buffer = self.driver.pool.take()
        right = self._slot(step, slot)
        buffer[: len(right)] = right
        if audited and self.driver.is_audited(step, slot):
            self._report_audit(step, slot, right)
        self.driver.handle_event(ev.SlotsComputed(step, self.slot_sum(slot, buffer)))

    def slot_sum(self, slot: int, buffer: np.ndarray) -> SlotSum:
        """Return a slot's buffer in the form that this worker's transport reads."""
        gradients = torch.from_numpy(buffer[: SHAPE.gradient_bytes]) if self._uses_group else None
        return SlotSum(slot, slot + 1, buffer, gradients)

    def _report_audit(self, step: int, slot: int, held: np.ndarray) -> None:
        """Report the digest of a slot that is computed redundantly."""
        self.driver.handle_event(ev.SlotAudited(step, slot, 1, digest_of(held)))

    def _slot(self, step: int, slot: int) -> np.ndarray:
        """Return the contents of a slot's buffer."""
        numbers = (
            np.array([float(slot), 1.0]).view(np.uint8),
            np.array([step * 100 + slot]).view(np.uint8),
        )
        found = np.concatenate([gradient(step, slot, self.weights).view(np.uint8), *numbers])
        found[0] ^= step >= self.wrong_from
        return found

    def _state(self) -> bytes:
        return self.weights.tobytes() + self.counter.to_bytes(8, "little")

    def _load(self, raw: bytes) -> None:
        self.weights = np.frombuffer(raw[:-8], np.float32).copy()
        self.counter = int.from_bytes(raw[-8:], "little")

    def note(self, what: str, weights: np.ndarray) -> None:
        """Record an action together with the current generation and a hash of the weights."""
        self.trail.append(
            f"{what} g{self.driver.state.generation} "
            f"{hashlib.sha256(weights.tobytes()).hexdigest()[:6]}"
        )

    def diagnostics(self) -> str:
        """Return a one-line summary of the worker's state for debugging hangs."""
        x, protocol = self.driver.state, self.driver._protocol
        load = protocol.joining.pending_load
        return (
            f"{self.name}.{x.incarnation} outcome={self.outcome!r} error={self.error} "
            f"{protocol.stages.current} phase={x.phase} "
            f"generation={x.generation}/{x.world and x.world.generation} step={x.step} "
            f"main={x.training_step} total={x.total} current={x.up_to_date} "
            f"whole={protocol.joining.has_state} "
            f"owners={[(r.worker, r.first, r.end) for r in x.owners]} "
            f"computed={sorted(x.computed)} results={sorted(x.results)} load={load and load.step} "
            f"copies={[(c.min_step, c.started) for c in protocol.source.requests]} "
            f"failures={self.ring_thread._state_fetcher.failures[-3:]} "
            f"refused={self.listener.refusals[-3:]} "
            f"events={[type(e).__name__ for e in self.sink.events[-3:]]} "
            f"members={[m.worker for m in x.world.members] if x.world else None}"
        )

    @property
    def digest(self) -> str:
        return hashlib.sha256(
            self.weights.tobytes() + self.counter.to_bytes(8, "little")
        ).hexdigest()


class Rings:
    """A set of fake workers whose membership changes are published by the test."""

    def __init__(self) -> None:
        self.generation = 0
        self.workers: dict[str, FakeWorker] = {}
        self.latest: WorldChanged | None = None

    def add(self, worker: FakeWorker) -> FakeWorker:
        """Start a worker and give it the latest generation, as registration would."""
        self.workers[worker.name] = worker
        worker.start()
        if self.latest is not None:
            worker.ring_thread.on_world(self.latest)
        return worker

    def world(
        self, names: Sequence[str], status: str = "running", *, planned: bool = False, **roles: str
    ) -> None:
        self.generation += 1
        members = tuple(
            Member(
                **{
                    f: getattr(self.workers[n].member, f)
                    for f in ("worker", "incarnation", "node", "pid", "address")
                },
                role=roles.get(n, "active"),
            )
            for n in names
        )
        event = WorldChanged(
            generation=self.generation, run="run", status=status, members=members, planned=planned
        )
        self.latest = event
        for worker in self.workers.values():
            if worker.outcome != "killed":
                worker.ring_thread.on_world(event)

    def finish(self, names: Sequence[str]) -> list[str]:
        """Wait until the named workers have finished, and return their digests."""

        def over() -> bool:
            for n in names:
                if self.workers[n].error:
                    raise self.workers[n].error
            return all(self.workers[n].outcome for n in names)

        try:
            wait_until(over, what=f"{names} done")
        except AssertionError as error:
            raise AssertionError(
                "\n".join([str(error), *(self.workers[n].diagnostics() for n in self.workers)])
            ) from None
        return [self.workers[n].digest for n in names]

    def close(self) -> None:
        for worker in self.workers.values():
            if worker.outcome != "killed":
                worker.close()
