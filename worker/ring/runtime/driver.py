"""Runs the ring protocol for several threads. This is the training thread's interface to the ring.

    task = driver.next_task()                          # Blocks. See `tasks`.
    driver.handle_event(ev.SlotsComputed(step, sums))  # See `events`.
    driver.state.step                                  # Hold `driver.lock` to read several values.

The driver adds the lock and the clock, performs the protocol's effects, and assigns each operation
to a thread.

If an all-reduce has to wait for this worker's slots anyway, the ring thread *lends* it to the
training thread, which runs it inside `next_task`. The ring thread then sleeps until a step needs
it, so a step involves no second thread.

`OperationHandoff` holds the state of a loan, which changes only under the driver's lock:

    Transition         Thread     Method                     When
    none -> lent       either     _issue_operation           `Network.can_lend` allows it.
    lent -> borrowed   training   next_task                  This worker's slots are ready.
    lent -> queued     training   next_task                  The training thread has to wait.
    lent -> queued     any        _abort_links               The links are aborted.
    queued -> none     ring       next_operation             The ring thread takes the operation.
    borrowed -> none   training   _complete_lent_operation   The all-reduce has returned or raised.
    borrowed -> none   training   _interrupt_borrower        An exception has skipped that method.
"""

from __future__ import annotations

import functools
import threading
import time
from collections.abc import Callable
from typing import TypeVar, assert_never

from reknit.network.links.connect_neighbors import MembershipChangedError

from reknit._utils.errors import RefusedByJob
from reknit.checkpoint.policy import CheckpointSchedule
from reknit.config.child_process_env import WorkerContext
from reknit.events import WorkerRefused
from reknit.job.sampling.sample_order import SampleSchedule
from reknit.network.reduction.block_sum import SlotSum
from reknit.worker.process.liveness_lock import note_generation, note_step
from reknit.worker.reduction.flat_layout import Shape
from reknit.worker.ring.collective.shared_buffers import SharedBuffers
from reknit.worker.ring.collective.step_agreement import StepDecision, StepRequests
from reknit.worker.ring.protocol import events as ev
from reknit.worker.ring.protocol import instructions as op
from reknit.worker.ring.protocol.audit_selection import DataQueries
from reknit.worker.ring.protocol.config import Config
from reknit.worker.ring.protocol.state_machine import RingProtocol
from reknit.worker.ring.protocol.status import ProtocolStatus
from reknit.worker.ring.protocol.tasks import Result, SendProgress, StateCopy, Task

from .buffer_pool import BufferPool
from .event_sink import EventSink
from .handoff import OperationHandoff
from .ledger_queue import LedgerQueue, QueuedCommit

_T = TypeVar("_T")


class Network:
    """The interface through which the ring protocol controls connections.

    The driver calls `run_on_training_thread` without its lock. It may hold the lock when it calls
    the other methods, so they must not block.

    The defaults do nothing. They apply until `RingDriver.attach_network` is called.
    """

    def abort_links(self, before: int | None) -> None:
        """Abort the ring links of the generations earlier than `before`, or all if it is None."""

    def restart_catch_up(self) -> None:
        """Make this joining worker restart its catch-up with a new copy of the training state."""

    def stream_result(self, result: Result) -> None:
        """Queue a committed result for the joining workers that catch up from this worker."""

    def can_lend(self, operation: op.AllReduce) -> bool:  # noqa: ARG002
        """Return whether the training thread may run an all-reduce."""
        return False

    def run_on_training_thread(self, operation: op.AllReduce) -> ev.ProtocolEvent:
        """Run an all-reduce on the calling thread, and return its result or its failure."""
        raise NotImplementedError


class RingDriver:
    """Serializes all access to one worker's `RingProtocol`, and performs its effects.

    Args:
        shape: The shape of the flat buffer for the parameters that the script trains at the start.
        data: Answers the protocol's questions about the training data. By default, only `schedule`
            is used.
        evaluate_loss: Reads the global mean loss from a result, for the ledger.
        block_size: The number of slots per block of the canonical sum.
        deterministic_kernels: Whether this worker's kernels always compute the same gradient from
            the same inputs.
        shared: Allocates the gradient buffers, if they are in shared memory.

    Attributes:
        state: The read-only view of the protocol.
        lock: A reentrant lock that the methods acquire themselves. A caller holds it only to make
            several reads or calls atomic.
        pool: The gradient buffers, which the protocol's effects recycle. It is thread-safe.
        ledger: The records of the committed steps. It is thread-safe.
    """

    def __init__(
        self,
        context: WorkerContext,
        sink: EventSink,
        schedule: SampleSchedule,
        shape: Shape,
        *,
        data: DataQueries | None = None,
        evaluate_loss: Callable[[Result], float | None] = lambda _result: None,
        block_size: int = 1,
        deterministic_kernels: bool = True,
        shared: SharedBuffers | None = None,
    ) -> None:
        if data is None:
            data = DataQueries(schedule.used_slots)
        # Both threads query the same step many times.
        data = data._replace(used_slots=functools.lru_cache(maxsize=8)(data.used_slots))

        config = _config(
            context, schedule.slots, block_size, deterministic_kernels=deterministic_kernels
        )
        self.context = context
        self.worker = context.worker
        self.sink = sink

        mutex = threading.RLock()
        # Guards the protocol and the buffer pool.
        self.lock = threading.Condition(mutex)
        # A separate condition lets the ring thread sleep through notifications during a loan.
        self._handoff = OperationHandoff(threading.Condition(mutex))

        self._protocol = RingProtocol(
            config,
            data,
            shape,
            incarnation=context.incarnation,
            total=schedule.steps,
            now=time.monotonic(),
        )
        self.state = ProtocolStatus(self._protocol)
        self._network = Network()

        self.pool = BufferPool(shape, self.lock, shared)
        self.ledger = LedgerQueue(context.run, schedule.slots, sink, on_stored=self.notify)
        self._loss_of = evaluate_loss

    def attach_network(self, network: Network) -> None:
        """Set the object that performs the protocol's effects on connections."""
        self._network = network

    def handle_event(self, event: ev.ProtocolEvent) -> None:
        """Pass an event to the ring protocol, and perform the resulting side effects.

        This is thread-safe.
        """
        with self.lock:
            self._protocol.handle(event, time.monotonic())
            if self._handoff.borrower_thread_id is not None:
                self._interrupt_borrower(event)
            self._perform_effects()

    def _interrupt_borrower(self, event: ev.ProtocolEvent) -> None:
        """End a borrowed all-reduce if an event ends this worker's part in the run."""
        if isinstance(event, ev.Failed | ev.RunEnded):
            # The training thread must not wait for a peer instead of exiting.
            self._network.abort_links(before=None)
        elif isinstance(event, ev.Closed) and (
            self._handoff.borrower_thread_id == threading.get_ident()
        ):
            # An asynchronous exception has skipped the end of the all-reduce.
            self._handoff.end_borrow()

    def poll_task(self) -> Task | None:
        """Return the training thread's next task, or None if there is none yet."""
        with self.lock:
            task = self._protocol.next_task(time.monotonic())
            self._perform_effects()
            return task

    def next_task(self) -> Task:
        """Wait for the training thread's next task, and return it.

        Raises the protocol's fatal error, if any.
        """
        while True:
            with self.lock:
                if (task := self.poll_task()) is not None:
                    return task
                if self.state.error is not None:
                    raise self.state.error

                if not self._handoff.is_lent or not self.state.is_ready_to_reduce:
                    # This thread sleeps now, so the ring thread takes over the loan, if any.
                    self._handoff.revoke()
                    self.lock.wait()
                    continue
                operation = self._handoff.borrow()
            self._run_lent_operation(operation)

    def next_operation(self) -> op.Operation:
        """Wait for the next network operation that the ring thread must perform, and return it.

        The training thread may already have queued an operation. Otherwise, this thread issues
        one, which is either queued or lent. During a loan, this thread waits on the handoff's
        condition. If the protocol has no operation, it waits on `lock` for a change of the state.
        """
        with self.lock:
            while True:
                self._handoff.wait_for_loan_end()
                operation = self._handoff.take_queued()
                if operation is None:
                    self._issue_operation()
                    operation = self._handoff.take_queued()
                if operation is not None:
                    return operation
                if not self._handoff.is_lent:
                    self.lock.wait(self._protocol.poll_interval)

    def _issue_operation(self) -> None:
        """Get the protocol's next operation, if there is one, and assign it to a thread."""
        operation = self._protocol.next_operation(time.monotonic())
        self._perform_effects()
        if isinstance(operation, op.AllReduce) and self._can_lend(operation):
            self._handoff.lend(operation)
            self.lock.notify_all()
        elif operation is not None:
            self._handoff.queue(operation)

    def _can_lend(self, operation: op.AllReduce) -> bool:
        return not self.state.interrupted and self._network.can_lend(operation)

    def _run_lent_operation(self, operation: op.AllReduce) -> None:
        """Run an all-reduce on the training thread without the lock, and issue what follows.

        The protocol receives a reply and the loan ends even if an exception interrupts the call.
        """
        # A signal handler, such as that of a DataLoader whose worker has died, can raise an
        # exception at any point.
        reply: ev.ProtocolEvent = ev.LinkFailed.aborted_locally(
            "an exception has interrupted the all-reduce"
        )
        try:
            reply = self._network.run_on_training_thread(operation)
        except BaseException:
            self._network.abort_links(before=operation.generation + 1)
            raise
        finally:
            self._complete_lent_operation(reply)

    def _complete_lent_operation(self, reply: ev.ProtocolEvent) -> None:
        with self.lock:
            try:
                self.handle_event(reply)
                self._issue_operation()
            except BaseException as error:
                # The commit may be incomplete, so this worker must not continue.
                self.handle_event(ev.Failed(error))
                raise
            finally:
                self._handoff.end_borrow()

    def wait_for_sums(self) -> list[SlotSum]:
        """Wait for the gradient sums of this worker's slots. See `wait_in_ring`."""
        return self.wait_in_ring(self.state.computed_sums)

    def wait_for_idle_digest(self) -> int:
        """Wait for the weights digest of a worker that has no slots. See `wait_in_ring`."""
        return self.wait_in_ring(self.state.idle_weights_digest)

    def wait_for_requests(self, observe: Callable[[], ev.Observations]) -> StepRequests:
        """Wait for this worker's part of the control message. `observe` runs with the lock held."""
        return self.wait_in_ring(lambda: self._protocol.step_requests(observe(), time.monotonic()))

    def decide_step(self, requests: StepRequests) -> StepDecision:
        """Turn the merged requests of all workers into the decision of the running all-reduce."""
        with self.lock:
            return self._protocol.stepping.decide(requests)

    def hold_streamed_results(self) -> list[Result]:
        """Pin and return the results that catch-up streams hold. Call `pool.drop_hold` for each."""
        with self.lock:
            streamed = [result for result in self.state.results.values() if result.holds]
            for result in streamed:
                self.pool.hold(result)
            return streamed

    def record_send(self, result: Result, link: SendProgress, ticket: int) -> None:
        """Prevent the reuse of a result's buffer until `link` has sent frame number `ticket`."""
        with self.lock:
            result.ticket = ticket
            result.link = link

    def set_phase(self, phase: ev.Phase) -> None:
        """Set the activity that this worker's heartbeats report."""
        self.handle_event(ev.PhaseEntered(phase))

    def is_audited(self, step: int, slot: int) -> bool:
        """Return whether a micro-batch is compared, so that its digests must be reported."""
        with self.lock:
            return self.state.is_audited(step, slot)

    def has_free_slot(self) -> bool:
        """Return whether this worker has an unstarted micro-batch in the current step."""
        with self.lock:
            return self.state.has_free_slot

    def offer_state(self, copy: StateCopy) -> bool:
        """Pass a peer's training state to the protocol, and return whether it was accepted."""
        with self.lock:
            self.handle_event(ev.StateReceived(copy))
            return self.state.is_load_pending(copy)

    def publish_refusal(self, reason: str) -> None:
        """Publish the reason why this worker cannot take part in the job."""
        self.sink.post(
            WorkerRefused(worker=self.worker, incarnation=self.state.incarnation, reason=reason)
        )

    def refuse(self, reason: str) -> None:
        """Publish a refusal, and make the training thread raise `RefusedByJob`."""
        self.publish_refusal(reason)
        self.handle_event(ev.Failed(RefusedByJob(reason)))

    def interrupted(self) -> bool:
        """Return whether a membership change or a shutdown has interrupted the current ring.

        Takes no lock.
        """
        return self.state.interrupted

    def wait_until(self, condition: Callable[[], object], timeout: float | None = None) -> bool:
        """Wait until a condition on the protocol state holds. Returns False after the timeout."""
        with self.lock:
            return bool(self.lock.wait_for(condition, timeout))

    def wait_in_ring(self, query: Callable[[], _T | None]) -> _T:
        """Wait until `query`, which runs with the lock held, returns a value.

        Raises `MembershipChangedError` on a membership change or a shutdown.
        """
        with self.lock:
            while not self.state.interrupted:
                if (value := query()) is not None:
                    return value
                self.lock.wait()
        raise MembershipChangedError(
            "the membership changed while the ring was waiting for the training thread"
        )

    def wait(self, timeout: float | None = None) -> None:
        """Block until the protocol's state changes, `notify` is called, or the timeout expires."""
        with self.lock:
            self.lock.wait(timeout)

    def notify(self) -> None:
        """Wake all threads that wait on this driver, so that they check their conditions again."""
        with self.lock:
            self.lock.notify_all()

    def _abort_links(self, before: int | None) -> None:
        self._network.abort_links(before)
        with self.lock:
            self._handoff.revoke()  # The recovery must not wait for the training thread.

    def _perform_effects(self) -> None:  # noqa: C901, PLR0912 - There is one case for each effect.
        for effect in self._protocol.take_effects():
            match effect:
                case op.Wake():
                    self.lock.notify_all()
                case op.ReleaseBuffers(buffers):
                    self.pool.give(*buffers)
                case op.ReleaseResult(result):
                    self.pool.release(result)
                case op.Commit(result, publish):
                    note_step(result.commit.step + 1)
                    self._network.stream_result(result)
                    self.ledger.mark_stored(result.commit.decision.ledger_stored)
                    self.ledger.add(
                        QueuedCommit(result.commit, self._loss_of(result)), publish=publish
                    )
                case op.Publish(event, trace):
                    self.sink.post(event, trace=trace)
                case op.RecordSpan(name, start, end, trace, attributes, error):
                    self.sink.span(name, start, end, trace, error=error, **attributes)
                case op.FlushLedger():
                    self.ledger.flush()
                case op.RewindLedger(step):
                    self.ledger.rewind(step)
                case op.ResendLedger():
                    self.ledger.mark_unsent()
                case op.EnterGeneration(generation):
                    note_generation(generation)
                case op.AbortLinks(before):
                    self._abort_links(before)
                case op.RestartCatchUp():
                    self._network.restart_catch_up()
                case _:
                    assert_never(effect)


def _config(
    context: WorkerContext, slots: int, block_size: int, *, deterministic_kernels: bool
) -> Config:
    schedule = None
    if context.checkpoint_dir:
        schedule = CheckpointSchedule(
            context.checkpoint_every_steps, context.checkpoint_every_seconds
        )
    return Config(
        run=context.run,
        worker=context.worker,
        node=context.node,
        slots=slots,
        block_size=block_size,
        min_nodes=context.min_nodes,
        verify_weights=context.verify_weights,
        exact_gradients=deterministic_kernels and context.numerics == "strict",
        alone=context.alone,
        checkpoints=schedule,
        grace=context.grace,
    )
