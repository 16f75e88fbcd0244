"""A process with the real core, whose script calls it in the same order as `StepLoop`."""

from __future__ import annotations

import collections
import contextlib
import functools
from collections.abc import Callable, Generator
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Literal, cast

import numpy as np
from xxhash import xxh3_64_intdigest as digest

from reknit._utils.errors import RefusedByJob, StateError, UsageError
from reknit.config.child_process_env import Endpoint, WorkerContext
from reknit.events import Event, WorkerFinished
from reknit.events.heartbeats import Phase
from reknit.network.links.ring_links import LinkBroken, RingLinks
from reknit.worker.process.failure import Left
from reknit.worker.ring.agreement import Attempt, Commit, Diverged, SlotNote, Sums, ordered_means
from reknit.worker.ring.audits import Audit
from reknit.worker.ring.between_steps import follow_main, share
from reknit.worker.ring.core import RingCore
from reknit.worker.ring.gradients.layout import Sum
from reknit.worker.ring.job.job import Job
from reknit.worker.ring.job.ledger import Ledger
from reknit.worker.ring.job.membership import Membership
from reknit.worker.ring.replica.local_state import LocalState
from reknit.worker.ring.transports import Transport
from reknit.worker.ring.transports.digests import start_digest
from reknit.worker.trainer.ordered_work import OrderedWork

from . import model
from .links import Links
from .scheduler import Killed

if TYPE_CHECKING:
    from .run import Run

_PREEMPTION_RATE = 0.15
_MAX_PHASES = 2000


class Worker:
    """One process.

    Attributes:
        outcome: "finished", "interrupted", "left", "restarted", "killed" or an exception's type.
        transfers: How often it has received the state.
        received_tensors: How many tensors these transfers have contained.
        base: The value of its frozen base, or 0 if the model has none.
        has_local_buffers: Whether a forward pass has changed its buffers since the latest commit.
        breaks_at: Its script leaves the loop once this many steps are committed.
        is_faulty: Whether it computes wrong gradients.
        computes_nan: Whether its next gradient is NaN.
        caught_error: What its script catches in each micro-batch, which it then skips.
        varies: Which digest differs between its attempts. The summed gradients remain exact.
        sample_order: The digest of the epoch if the script has a custom sampler, or 0.
    """

    def __init__(self, run: Run, name: str) -> None:
        self.run = run
        self.name = name
        self.pid = len(run.workers)
        self.state = model.reference(0).copy()
        self.counter = 0  # Tracked state that the script changes before its micro-batch loop.
        self.base = int(run.has_base)
        self.has_local_buffers = False
        self.read_steps = 0  # Its position in the data.
        self.outcome = ""
        self.transfers = 0
        self.received_tensors = 0
        self.breaks_at = run.breaks_at
        self.is_faulty = False
        self.computes_nan = False
        self.caught_error: str | None = None
        self.varies: Literal["batch", "gradient"] | None = None
        self.sample_order = 0
        self.is_frozen = False
        self.is_lost = False
        self.has_contributed = False
        self.followed: dict[int, list[object]] = {}  # The decisions after each number of steps.
        self.inbox = collections.deque[Event]([run.service.world])
        self._committed_as = 0  # The incarnation of its latest commit.

        context = WorkerContext(
            endpoint=Endpoint(url="nats://unused"),
            job="job",
            run="run",
            node=name,
            worker=name,
            incarnation=100 * self.pid + 1,
            min_nodes=run.min_nodes,
            verify_weights=run.verify_weights,
            shared_memory=False,
        )
        bus: Any = SimpleNamespace(
            post=self._post, publish=self._post, connected=True, client_id=self.pid
        )
        self.job = _Job(context, bus)
        self.membership = Membership(
            self.job, lambda world: Links(self, world), ends_with_main=run.has_trainer
        )
        self.membership._changed = cast(Any, _Condition(self))
        self._gradients = model.Gradients(self)
        self._ledger = _Ledger(self)
        stand_ins: tuple[Any, Any, Any] = (
            model.Replica(self),
            model.batches(self),
            model.Saving(self),
        )
        self._transport = _Transport(context, [], None)
        self._create_core = lambda: RingCore(
            LocalState(self.job, self.membership, *stand_ins, self._ledger),
            self._transport,
            cast(Any, self._gradients),
            Audit(is_exact=run.is_exact),
            compares_objects=not run.has_trainer,
            gathers_proposals=run.has_trainer,
        )
        self.core = self._create_core()
        run.scheduler.spawn(self._main, run.rng.uniform(0.1, 1))
        run.scheduler.whenever(
            lambda: self.inbox and not (self.is_frozen or self.outcome),
            lambda: self.membership.on_event(self.inbox.popleft()),
            run.control_speed(),
        )

    def __repr__(self) -> str:
        job = self.job
        status = self.outcome or f"{job.phase} in generation {job.generation}"
        return f"{self.name}#{job.incarnation} at step {self.core.position.step}: {status}"

    # -------------------------------------------------------------------------------------- Faults

    def kill(self) -> None:
        """End the process. Some of the bytes that it has sent may never arrive."""
        if isinstance(links := self.membership.links, Links) and self.run.rng.random() < 0.5:
            del links.outgoing.data[self.run.rng.randint(0, len(links.outgoing.data)) :]
        self._exit("killed")

    def freeze(self) -> None:
        """Stop all threads, until some time after the eviction."""

        def can_thaw() -> bool:
            world = self.run.service.world
            return world.status == "finished" or not self.job.is_among(world.members)

        self.is_frozen = True
        self.run.scheduler.whenever(
            lambda: self.is_frozen and not self.is_lost and can_thaw(),
            lambda: setattr(self, "is_frozen", False),
            self.run.control_speed() / 10,
        )
        self.run.service.is_due = True

    def freeze_forever(self) -> None:
        """Stop all threads. Only a grace period or the end of the run then ends the process."""
        run = self.run
        self.is_frozen = self.is_lost = run.service.is_due = True

        def is_overdue() -> object:
            has_ended = any(worker.membership.has_finished for worker in run.workers)
            return not self.outcome and (has_ended or self.membership.leave_reason)

        run.scheduler.whenever(is_overdue, self.kill, 0.001)

    def drain(self) -> None:
        self.core.request_leave("drained")

    def interrupt(self) -> None:
        """Raise from a signal handler. The script catches that around its micro-batch loop."""
        raise _Signal

    def reset_link(self) -> None:
        if isinstance(links := self.membership.links, Links):
            links.outgoing.is_reset = True

    def corrupt_link(self) -> None:
        if isinstance(links := self.membership.links, Links):
            links.outgoing.flips_bit = True

    def corrupt_sum(self) -> None:
        self._transport.flips_bit = True

    def flip_bit(self, row: int = 0) -> None:
        """Corrupt a weight that evaluations do not read, or with row 1, its momentum."""
        self.state.view(np.uint32)[row, -1 - self.pid] ^= 1 << 20

    def reinitialize(self) -> None:
        """Start from other weights, like a script without a seed."""
        self.state += self.pid
        self.core = self._create_core()

    # ---------------------------------------------------------------------------------- Scheduling

    def reach_moment(self) -> None:
        """Allow faults and other threads before a send, a receive, a micro-batch or a write."""
        self.run.moments += 1
        if fault := self.run.faults.get(self.run.moments):
            self.run.trace.append((fault.__name__, repr(self)))
            fault(self)
        if self.outcome or self.is_frozen or self.run.rng.random() < _PREEMPTION_RATE:
            self.wait(lambda: True)

    def wait(self, is_ready: Callable[[], object]) -> None:
        self.run.scheduler.wait(lambda: self.outcome or (not self.is_frozen and is_ready()))
        if self.outcome:
            raise Killed

    def poll(self, is_ready: Callable[[], object], check: Callable[[], object]) -> None:
        """Wait like a loop that calls `check` and sleeps."""

        def has_ended() -> object:
            try:
                check()
            except (LinkBroken, Left):
                return True
            return is_ready()

        self.wait(has_ended)
        if not is_ready():
            check()

    def _post(self, job: str, event: Event, **options: object) -> None:
        if not self.outcome:
            self.run.publish(event)

    def _exit(self, outcome: str) -> None:
        if not self.outcome:
            self.outcome = outcome
            self.membership.close()
            self.run.trace.append(repr(self))
            self.run.service.is_due = True

    # ---------------------------------------------------------------------------------- The script

    def _main(self) -> None:
        try:
            self.wait(lambda: True)
            self.job.register(last_step=-1)
            self._exit(self._train())
        except Killed:
            pass
        except Left as left:
            self._exit("restarted" if left.code else "left")
            if left.code:
                self.run.start(self.name)
        except (Diverged, RefusedByJob, StateError, UsageError) as error:
            self.run.trace.append(f"{error} ({error.hint})")
            self._exit(type(error).__name__)

    def _train(self) -> str:
        core = self.core
        core.start()
        if core.position.step == 0:
            self._apply_actions()
        has_last_step = True
        while not self.membership.has_finished:
            if core.position.is_at_end:
                core.finish(can_continue=True)
            elif not (has_last_step := self._step()) or core.position.step == self.breaks_at:
                core.finish(can_continue=False)

        position = core.position
        assert np.array_equal(self.state, model.reference(position.total)), "wrong final state"
        is_saved = position.total in self.run.checkpoints
        assert is_saved or self.run.final_save_error, "the final state was not saved"
        if self.run.has_trainer and not position.is_interrupted:
            self._decide("rest of the script")
        self.job.announce(
            WorkerFinished,
            generation=self.job.generation,
            step=position.total,
            interrupted=position.is_interrupted,
        )
        if position.is_interrupted:
            return "interrupted"
        if has_last_step:
            self._evaluate("end")
        return "finished"

    def _step(self) -> bool:
        """Run the body of the script's loop. Return False if the run has ended before it."""
        core = self.core
        index = core.position.step
        self.counter += self.run.counts_steps
        self._evaluate("before")
        if self.run.has_trainer:
            own = core.position.slots_of(self.name, model.SLOTS)
            counts = share(core, f"{index}/counts", model.SLOTS, lambda slot: index + slot, own)
            assert counts == list(range(index, index + model.SLOTS)), "wrong counts"
        core.begin_step()
        result = self._run_micro_batches()
        if result is None:
            return False

        commit, work = result
        assert commit.step == index, "the body of one step has continued as another"
        assert self.counter == self.run.counts_steps * core.position.step, "wrong counter"
        total = work.total.buffer.view(np.float32)
        self.run.on_commit(self, commit, total)
        self._committed_as = self.job.incarnation
        self._ledger.add(commit, None)
        self.state = model.update(self.state, total)
        self.has_local_buffers = False
        self._apply_actions()
        self._evaluate("after")
        if self.run.has_trainer:
            if core.position.step % 2:
                self._evaluate_in_order()
            keys = [f"{core.position.step}/{kind}" for kind in ("log", "save")]
            self.followed[core.position.step] = [
                follow_main(core, key, functools.partial(self._decide, key)) for key in keys
            ]
        return True

    def _run_micro_batches(self) -> tuple[Commit, Sum] | None:
        slots = self.core.run_step(self._compute)
        try:
            while True:
                next(slots)
                self.reach_moment()
        except StopIteration as stop:
            return cast(tuple[Commit, Sum] | None, stop.value)
        except _Signal:
            return self._run_micro_batches()

    def _apply_actions(self) -> None:
        for action in self.run.actions.pop((self.name, self.core.position.step), ()):
            action(self)

    def _decide(self, key: str) -> dict[str, Any]:
        self.run.decided.append((key, self.name))
        if (key, self.name) == (self.run.fatal_decision, "a"):
            self.kill()
        self.reach_moment()
        return {"pid": self.pid}

    def _compute(self, slot: int, is_redundant: bool) -> Generator[None]:
        core = self.core
        step = core.position.step
        self.job.on_slot()
        yield
        self.has_local_buffers = True
        values = model.gradient(self.state, step, slot) + np.float32(self.is_faulty)
        if self.computes_nan:
            self.computes_nan = False
            values[0] = np.nan
        attempt = Attempt(slot, step, digest(values.tobytes()))
        if self.varies:
            attempt = attempt._replace(**{self.varies: self.run.rng.getrandbits(64)})
        if self.caught_error:
            values.fill(0)
            attempt = Attempt(slot, step, None, None if is_redundant else self.caught_error)
        if slot in core.audit.required or attempt.error:
            core.audit.attempts.append(attempt)
            self.run.auditors[step, slot].add(self)
        if not is_redundant:
            metrics = {"score": (model.score(self.state, slot), 1.0)}
            core.notes[slot] = SlotNote((), metrics, None, accumulates=False)
            self._gradients.add(slot, values)
            self.run.computed[step, slot].append(self.name)

    def _evaluate(self, stage: str) -> None:
        step = self.core.position.step
        if (stage, step) not in self.run.evaluations:
            return

        def score(batch: int) -> Sums:
            self.job.set_phase("evaluate")
            self.reach_moment()
            self.run.computed[f"{stage}/{step}", batch].append(self.name)
            return {"score": (model.score(self.state, batch), 1.0)}

        result = ordered_means(share(self.core, f"{stage}/{step}", model.EVALUATION_BATCHES, score))
        expected = model.mean_score(model.reference(step), model.EVALUATION_BATCHES)
        assert result == {"score": expected}, "wrong evaluation"

    def _evaluate_in_order(self) -> None:
        step = self.core.position.step
        needed = 0

        def score(batch: int) -> float | None:
            assert batch >= needed, "the worker no longer has this batch"
            if batch >= model.EVALUATION_BATCHES:
                return None
            self.job.set_phase("evaluate")
            self.reach_moment()
            self.run.computed[f"batches/{step}", batch].append(self.name)
            return model.score(self.state, batch)

        work = OrderedWork(self.core, f"{step}/batches", score)
        for needed in range(model.EVALUATION_BATCHES):
            assert work.result(needed) == model.score(model.reference(step), needed), "wrong batch"

    def on_state_replaced(self) -> None:
        is_correct = np.array_equal(self.state, model.reference(self.core.position.step))
        is_correct &= self.base == self.run.has_base
        is_survivor = self._committed_as == self.job.incarnation
        assert not (is_survivor and is_correct), f"a survivor has lost its state: {self}"
        self._committed_as = 0


class _Signal(BaseException):
    """What a signal handler of the script raises."""


class _Job(Job):
    """Ends a loop that the scheduler cannot see, because a lone worker never waits in it."""

    _phases = 0

    def set_phase(self, phase: Phase) -> None:
        self._phases += 1
        assert self._phases < _MAX_PHASES, f"livelock: {self.worker} repeats the phase {phase}"
        super().set_phase(phase)


class _Transport(Transport):
    """Can corrupt one worker's total unnoticed, like a faulty copy from shared memory."""

    flips_bit = False  # In the next total.

    def ordered_sum(self, links: RingLinks, work: Sum, *, negotiate: bool) -> int:
        chain = super().ordered_sum(links, work, negotiate=negotiate)
        if not self.flips_bit:
            return chain
        self.flips_bit = False
        work.total.buffer.view(np.uint32)[0] ^= 1 << 20
        hashed = start_digest(work.chain)
        hashed.update(work.total.buffer.data)
        return hashed.intdigest()


class _Condition(contextlib.nullcontext[None]):
    """A `threading.Condition` without timeouts, so that a missing notification is a deadlock."""

    def __init__(self, worker: Worker) -> None:
        super().__init__()
        self._worker = worker
        self._is_notified = False

    def notify_all(self) -> None:
        self._is_notified = True

    def wait(self, timeout: float) -> None:
        self._is_notified = False
        self._worker.run.service.is_due = True  # It sees the phase in a heartbeat.
        self._worker.wait(lambda: self._is_notified)

    def wait_for(self, predicate: Callable[[], bool], timeout: float) -> None:
        self._worker.wait(predicate)


class _Ledger(Ledger):
    """Publishes when the scheduler chooses, instead of on its thread."""

    def __init__(self, worker: Worker) -> None:
        super().__init__(worker.job, model.SLOTS)
        self._worker = worker
        worker.run.scheduler.whenever(
            lambda: not (self._outbox.empty() or worker.is_frozen),
            self._publish_queued,
            worker.run.control_speed(),
        )

    def wait_until_stored(self, membership: Membership) -> None:
        self._worker.poll(lambda: self.last_stored_step >= self._last_sent_step, membership.check)

    def _publish_all(self) -> None:
        pass

    def _publish_queued(self) -> None:
        self._outbox.put(None)
        super()._publish_all()
