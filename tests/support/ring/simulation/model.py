"""Stand-ins for the model, its data and its checkpoints, and the reference to compare with."""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import numpy as np
import numpy.typing as npt
import pytest
from xxhash import xxh3_64_intdigest as digest

from reknit._utils.errors import StateError
from reknit.events import WorkerRolledBack, WorldChanged
from reknit.network.reduction.block_sum import Blocks
from reknit.worker.ring.agreement import Commit, SaveActivity, SaveStatus
from reknit.worker.ring.gradients.layout import Section, Shape, SlotSum, Sum
from reknit.worker.ring.replica.resume_check import ResumeCheck

if TYPE_CHECKING:
    from .worker import Worker

Array = npt.NDArray[np.float32]

SLOTS = 6
EVALUATION_BATCHES = 5
CHECKPOINT_INTERVAL = 3
_SIZE = 16
# The magnitudes differ, so that any other order of additions is rounded differently.
_DATA = np.random.default_rng(0).lognormal(0, 2, (64, SLOTS, _SIZE)).astype(np.float32)


def gradient(state: Array, step: int, slot: int) -> Array:
    result: Array = np.cos(state[0]) * _DATA[step, slot]
    return result


def update(state: Array, total: Array) -> Array:
    """Apply SGD to a state, whose rows are the weights and their momentum."""
    momentum = state[1] / 2 + total
    return np.array([state[0] - momentum, momentum])


def score(state: Array, batch: int) -> float:
    return float(state[0, batch]) / 7**batch


def mean_score(state: Array, count: int) -> float:
    return functools.reduce(float.__add__, (score(state, batch) for batch in range(count))) / count


@functools.cache
def reference(steps: int) -> Array:
    """Return the state of a plain loop."""
    state = np.ones((2, _SIZE), np.float32)
    for step in range(steps):
        gradients = [gradient(state, step, slot) for slot in range(SLOTS)]
        state = update(state, functools.reduce(np.add, gradients))
    return state


def use_slots(monkeypatch: pytest.MonkeyPatch, slots: int) -> None:
    """Change the number of slots for one test."""
    monkeypatch.setitem(globals(), "SLOTS", slots)
    monkeypatch.setitem(globals(), "_DATA", np.resize(_DATA, (len(_DATA), slots, _SIZE)))
    monkeypatch.setitem(globals(), "reference", functools.cache(reference.__wrapped__))


def batches(worker: Worker) -> SimpleNamespace:
    run = worker.run
    steps = len(_DATA) if run.is_stream else run.steps
    return SimpleNamespace(
        schedule=SimpleNamespace(steps=steps, slots=SLOTS),
        used_slots=lambda step: SLOTS,
        auditable=lambda step: True,
        samples=lambda step, slot: (step * SLOTS + slot,),
        order_digest=lambda step: worker.sample_order,
        advance_after_commit=lambda step, lanes: setattr(worker, "read_steps", step + 1),
        is_exhausted=lambda: run.is_stream and worker.read_steps >= run.steps,
        export=lambda: None,
        restore=lambda position, step: setattr(worker, "read_steps", step),
    )


class Gradients:
    shape = Shape([Section("f4", 0, 4 * _SIZE, gradients=True)])

    def __init__(self, worker: Worker) -> None:
        self._worker = worker
        self.computed: dict[int, Array] = {}
        self._total = SlotSum(range(SLOTS), np.zeros(self.shape.nbytes, np.uint8))

    def begin_step(self, step: int, used_slots: int) -> None:
        self._step = step
        self._total.buffer.fill(0)  # The real buffer is also reused.
        self.computed = {}

    def add(self, slot: int, values: Array) -> None:
        self._total.buffer.fill(0)
        self.computed[slot] = values

    def keep(self, slots: range) -> None:
        self.computed = {slot: values for slot, values in self.computed.items() if slot in slots}

    def finish(self) -> list[int]:
        return [slot for slot, values in self.computed.items() if not np.isfinite(values).all()]

    def restore_buffers(self) -> None:
        self._worker.has_local_buffers = False

    def use_layout(self, schema: bytes) -> None:
        self.shape = Shape(self.shape.sections, schema)

    def adopt_layout(self, schema: bytes) -> None:
        if self.shape.schema not in (b"", schema):
            raise StateError("the modules differ")
        self.use_layout(schema)

    def prepare_sum(self, chain: int, ranges: Sequence[range]) -> Sum:
        self._total.buffer.fill(0)
        terms = [
            SlotSum(range(slot, slot + 1), self.computed[slot].view(np.uint8))
            for slot in sorted(self.computed)
        ]
        return Sum(self._step, chain, self.shape, Blocks(1, SLOTS), ranges, terms, self._total)


class Replica:
    def __init__(self, worker: Worker) -> None:
        self._worker = worker
        self._weights = b""
        self.base = {"base": None} if worker.base else {}
        self.has_trained_base = False
        self.flipped: list[str] = []
        self._accepted_base = worker.base

    def shrink_base(self, *, was_compared: bool) -> None:
        pass

    def accept_flip(self) -> None:
        if self.flipped:
            self._accepted_base = self._worker.base
        self.flipped = []

    def base_digest(self) -> int:
        self.flipped = ["base"] if self._worker.base != self._accepted_base else []
        return self._worker.base

    def held_tensors(self) -> dict[int, Array]:
        return {digest(row.tobytes(), n): row.copy() for n, row in enumerate(self._worker.state)}

    def wait_for_devices(self) -> None:
        pass

    def start_digest(self) -> None:
        self._weights = self._worker.state[0].tobytes()

    def weights_digest(self) -> tuple[int, int, int]:
        spread = int.from_bytes(digest(self._weights[n : n + 8]) & 0xFF for n in range(0, 64, 8))
        return digest(self._weights), int.from_bytes(self._weights[::8]), spread

    def optimizer_digest(self) -> int:
        return digest(self._worker.state[1].tobytes())

    def object_digests(self) -> tuple[tuple[str, int], ...]:
        return ()

    def state_digest(self) -> int:
        return digest(self._worker.state.tobytes(), self._worker.counter)

    def find_nonfinite_parameter(self, position: object) -> str:
        return "weights" if np.isnan(self._worker.state[0]).any() else ""

    def send_state(self, send: Callable[[bytes], None], omitted: set[int]) -> None:
        assert not self._worker.has_local_buffers, "the buffers of an uncommitted step were sent"
        for key, row in self.held_tensors().items():
            assert self._worker.job.phase == "user", "a hang of the sender would have no limit"
            send(key.to_bytes(8) + (b"" if key in omitted else row.tobytes()))
        send(bytes([self._worker.counter, self._worker.base]))

    def load_state(
        self, receive: Callable[[], bytes], omitted: dict[int, Array], **_: bool
    ) -> list[str]:
        # Like the real replica, this one changes nothing until all pieces have arrived.
        pieces = [bytes(receive()) for _ in self._worker.state]
        rows = [
            omitted.get(int.from_bytes(piece[:8]), np.frombuffer(piece[8:], np.float32))
            for piece in pieces
        ]
        counter, base = receive()
        self._worker.on_state_replaced()
        self._worker.state[:] = rows
        self._worker.counter = counter
        self._worker.base = self._accepted_base = base
        self.flipped = []
        # Decisions act on the Trainer's state and callbacks, which a transfer replaces too.
        self._worker.followed.clear()
        self._worker.transfers += 1
        self._worker.received_tensors += sum(len(piece) > 8 for piece in pieces)
        return []


class Saving:
    """Saves to `Run.checkpoints`. The final checkpoint needs the shares of all its writers."""

    def __init__(self, worker: Worker) -> None:
        self.saved_steps = 0
        self.can_write_base = False
        self.resume_check = ResumeCheck()
        self._worker = worker
        self._checkpoints = worker.run.checkpoints
        self._awaited = 0
        self._previous: Commit | None = None

    def restorable_step(self) -> int:
        return max(self._checkpoints, default=-1)

    def restore(
        self, world: WorldChanged, *, has_initial_weights: bool, inside_step: int | None
    ) -> tuple[int, int]:
        self._worker.on_state_replaced()
        self.discard()
        chain = 0
        if self._checkpoints and inside_step is None:
            self.saved_steps = self.restorable_step()
            self._worker.state[:], chain = self._checkpoints[self.saved_steps]
            self._worker.counter = self._worker.run.counts_steps * self.saved_steps
            self._worker.read_steps = self.saved_steps
        elif self._checkpoints or not has_initial_weights:
            raise StateError("this worker must restart to restore the state")
        self._worker.run.restored.append(self.saved_steps)
        return self.saved_steps, chain

    def status(self, step: int) -> SaveStatus:
        return SaveStatus(
            taken=self.saved_steps,
            saved=self.saved_steps,
            awaited=self._awaited,
            is_due=(step + 1) % CHECKPOINT_INTERVAL == 0,
            activity=SaveActivity.WRITING if self._previous else SaveActivity.IDLE,
            delays_snapshot=self._worker.run.has_base,
        )

    def commit(self, commit: Commit) -> None:
        self.saved_steps = max(self.saved_steps, commit.proposal.saving.saved)
        if self._previous:  # This step has compared the state.
            self._save(commit.step, self._previous.chain)
        is_writer = commit.checkpoint and commit.owners[0].worker == self._worker.name
        self._previous = commit if is_writer else None

    def discard(self) -> None:
        self._previous = None

    def delete_snapshots(self) -> None:
        pass

    def rollbacks_before_takeover(self, generation: int) -> list[WorkerRolledBack]:
        return self._worker.run.lost_rollbacks

    def abandon_after(self, good_step: int, generation: int) -> None:
        self.discard()
        for step in [step for step in self._checkpoints if step > good_step]:
            del self._checkpoints[step]

    def request_leave(self, step: int) -> None:
        self._awaited = step

    def waits_for_ring(self, step: int) -> bool:
        # No node returns to a job that has paused during its stop, so the grace period runs out.
        service = self._worker.run.service
        has_expired = service.is_stopping and service.world.status == "paused"
        return self.saved_steps < step and not has_expired

    def save_final(
        self,
        step: int,
        chain: int,
        generation: int,
        writers: list[str],
        check: Callable[[], Any],
        **_: bool,
    ) -> str | None:
        worker = self._worker
        shares = worker.run.shares[generation]
        worker.reach_moment()
        if worker.name in writers:
            shares.add(worker.name)
        if worker.name == writers[0]:
            worker.poll(lambda: shares.issuperset(writers), check)
            if worker.run.final_save_error:
                return worker.run.final_save_error
            self._save(step, chain)
        return None

    def _save(self, step: int, chain: int) -> None:
        state = self._worker.state
        assert np.array_equal(state, reference(step)), "a wrong state was saved"
        self._checkpoints[step] = state.copy(), chain
        self.saved_steps = step
