"""The session that implements a ``Ring``.

It holds the tracked objects and the broker connection.
"""

from __future__ import annotations

import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator

from reknit import telemetry
from reknit._compat import stdlib_internals
from reknit._utils.errors import UnsupportedInRingMode, UsageError
from reknit.bus.bus_thread import BusThread
from reknit.config.child_process_env import Endpoint, WorkerContext
from reknit.worker.process import current_session, sigterm
from reknit.worker.process.accelerator import Downloads
from reknit.worker.process.current_session import BROKER_TIMEOUT
from reknit.worker.process.failure import Left, failure
from reknit.worker.process.script_misuse import print_notice
from reknit.worker.reduction.exchange import ServerExchange
from reknit.worker.reduction.pool import ServerPool
from reknit.worker.ring.collective.server_transport import ServerTransport
from reknit.worker.ring.collective.shared_buffers import SharedBuffers
from reknit.worker.ring.collective.sliced_transport import SlicedTransport
from reknit.worker.ring.collective.transport import Transport, TransportChoice
from reknit.worker.ring.data import random_generators
from reknit.worker.ring.data.batches import Batches
from reknit.worker.ring.gradients.accumulation import Accumulation
from reknit.worker.ring.gradients.flat_buffer import FlatLayout, read_summary
from reknit.worker.ring.gradients.overlap import BackwardOverlap
from reknit.worker.ring.gradients.slot_sums import SlotSums
from reknit.worker.ring.protocol import events as ev
from reknit.worker.ring.protocol.audit_state import DataQueries
from reknit.worker.ring.protocol.tasks import Result
from reknit.worker.ring.protocol.verification import Diverged
from reknit.worker.ring.replica import serialization
from reknit.worker.ring.replica.background_snapshots import host_copies
from reknit.worker.ring.replica.checkpointing import Checkpointer
from reknit.worker.ring.replica.serializability_check import SerializabilityCheck
from reknit.worker.ring.replica.snapshotter import Snapshotter
from reknit.worker.ring.replica.tracked import ROUNDS, Merge, Tracked
from reknit.worker.ring.runtime.driver import RingDriver
from reknit.worker.ring.runtime.event_sink import BusEventSink, EventSink
from reknit.worker.ring.runtime.heartbeat import HeartbeatMeter
from reknit.worker.ring.runtime.ring_thread import RingThread
from reknit.worker.ring.runtime.step_timeline import StepTimeline
from reknit.worker.state.api import State, items_for_ring
from reknit.worker.state.snapshots.store import memory_budget

from .evaluation import Evaluator
from .fault_injection import FaultInjector
from .hooks import NonFiniteReporter, SampleOrderReporter, StepHook
from .job_client import JobClient, JobEventListener
from .registration import Registration, has_deterministic_kernels
from .replica_manager import ReplicaManager, ScriptState, StateDigests
from .restore import ReplicaRestorer
from .script_checks import ScriptChecks
from .slot_runner import SlotRunner
from .step_api import Step
from .step_loop import StepLoop

_FLUSH_TIMEOUT = 5.0
_NO_SLOT = -1  # Stands for "outside a micro-batch" in failure reports.
_SCRIPT_SIGNALS = (
    signal.SIGINT,
    signal.SIGHUP,
    signal.SIGQUIT,
    signal.SIGUSR1,
    signal.SIGUSR2,
    signal.SIGALRM,
)

ONE_TRAINING_PER_RUN = (
    "a run can train only once, because a replacement worker would start with the first training "
    "loop. Use one job for each fold or stage, and pass it as an argument: reknit run --ring "
    "--job fold$fold train.py $fold"
)


class Session:
    """The state of a process from ``reknit.join()`` to the end of its ``with`` block.

    Args:
        context: The worker's configuration from its agent, or None for a single worker without a
            launcher.
        state: The script's ``State``, or None if it has joined without one.

    Attributes:
        slots: The number of slots that overrides the script's argument, or 0.
        loop, evaluator: These exist once the script has called ``Ring.steps``.
    """

    has_ring = True

    def __init__(self, context: WorkerContext | None, state: State | None = None) -> None:
        self.context = context or _standalone_context()
        self.slots = self.context.slots
        self.run_name = _run_name(context)
        self.state = state
        self.tracked = Tracked() if state is None else Tracked(items_for_ring(state))
        self.loop: StepLoop | None = None
        self.evaluator: Evaluator | None = None
        self.bus: BusThread | None = None
        self.leave_reason = ""
        self.open_leases = 0
        self.return_shards: Callable[[], None] | None = None
        self._reported: BaseException | None = None
        self._sink: EventSink = EventSink()
        if context is not None:
            self._connect(context)

    def _connect(self, context: WorkerContext) -> None:
        """Set up telemetry and connect to the broker."""
        started = time.time_ns()
        telemetry.setup(
            "reknit-worker",
            instance=context.worker,
            job=context.job,
            run=context.run,
            node=context.node,
            worker=context.worker,
        )
        telemetry.add(context.trace, "worker.start", context.asked_at or started, started)
        self.bus = BusThread(context.endpoint, context.worker)
        self.bus.start(timeout=BROKER_TIMEOUT)
        self._sink = BusEventSink(self.bus, context, join_start=started)

    @property
    def members(self) -> tuple[str, ...]:
        """The current workers in ring order. This is empty before the first step."""
        if self.loop is None:
            return ()
        return self.loop.job.members

    @property
    def main_worker(self) -> str | None:
        """The ID of the main process, which is the first worker in the ring.

        If the run was ended with ``break``, only the workers that ended it qualify.
        """
        if self.loop is None:
            return None
        ended_by = self.loop.driver.state.ended_by
        for worker in self.members:
            if not ended_by or worker in ended_by:
                return worker
        return None

    @property
    def slot(self) -> int:
        """The slot that the script is computing, or -1 between micro-batches."""
        if self.loop is None or self.loop.slots.current is None:
            return _NO_SLOT
        return self.loop.slots.current

    def merge(self, name: str, how: str | Merge) -> None:
        """Declare how to combine a module buffer across micro-batches.

        This implements :meth:`Ring.merge`.
        """
        if self.loop is not None:
            raise UsageError(
                "ring.merge must be called before ring.steps",
                hint="call it before the training loop",
            )
        self.tracked.refresh()
        self.tracked.merge(name, how)

    def run(
        self, batches: Batches, *, done: int, block_size: int, accumulation: Accumulation
    ) -> Iterator[Step]:
        """Start training, and return an iterator over the steps.

        This implements :meth:`Ring.steps`.
        """
        if not 0 <= done <= batches.schedule.steps:
            raise UsageError(
                f"done must be between 0 and the run's total of {batches.schedule.steps} steps, "
                f"got done={done}",
                hint="set done to the number of completed steps, or increase epochs",
            )
        if type(block_size) is not int or block_size < 1:
            raise UsageError(
                f"block_size must be a positive integer, got {block_size!r}",
                hint=(
                    "pass the number of micro-batches that each worker usually computes in a "
                    "step, or omit block_size"
                ),
            )
        if self.loop is not None:
            raise UnsupportedInRingMode(
                "ring.steps was called a second time", hint=ONE_TRAINING_PER_RUN
            )
        if self.state is None:
            raise UsageError(
                "ring.steps needs the training state, but reknit.join was called without it",
                hint=(
                    "write `state = reknit.State(model=model, optimizer=optimizer)` and "
                    "`reknit.join(state)`"
                ),
            )
        self.tracked.refresh()
        if not self.tracked.modules:
            raise UsageError(
                "the State has no module to train",
                hint="assign it before ring.steps: state.model = model",
            )

        self.loop = self._build_loop(batches, accumulation, done, block_size)
        self.tracked.items.has_fixed_objects = True
        self.evaluator = Evaluator(self.loop)
        current_session.mark_training_started()
        self.loop.job.start()
        if self.leave_reason:
            self.loop.job.request_leave(self.leave_reason)
        return self.loop.steps()

    def _build_loop(
        self, batches: Batches, accumulation: Accumulation, done: int, block_size: int
    ) -> StepLoop:
        """Create the step loop and the components that it uses, in dependency order."""
        context = self.context
        tracked = self.tracked
        bus = self.bus
        schedule = batches.schedule
        optimizers = list(tracked.optimizers().values())

        # The training state.
        accumulation.register_hooks(optimizers)
        self._prepare_tracked(batches, accumulation)
        script_state = ScriptState(batches)
        flat = FlatLayout(tracked, slots=schedule.slots, gradient_dtype=context.gradient_dtype)
        digests = StateDigests(tracked, flat)
        snapshotter = Snapshotter(
            tracked, warm_up_to=memory_budget(context.snapshot_memory) // host_copies(context)
        )

        # The ring protocol.
        transport = TransportChoice(
            context.transport, [parameter for _, parameter in tracked.trained()]
        )
        shared = self._shared_buffers(transport)
        driver = RingDriver(
            context,
            self._sink,
            schedule,
            transport.buffer_shape(flat.shape),
            data=DataQueries(schedule.used, batches.samples, batches.order_of, batches.auditable),
            evaluate_loss=_loss_of,
            block_size=block_size,
            deterministic_kernels=has_deterministic_kernels(
                parameter for _, parameter in tracked.parameters()
            ),
            rolling_hash=transport.rolling_hash,
            shared=shared,
        )
        batches.owned = driver.state.slots_of

        # Saving and restoring.
        verified_digests = (digests.weights, digests.optimizers) if context.verify_weights else None
        checkpointer = Checkpointer(
            driver,
            tracked,
            snapshotter,
            verified_digests,
            export_script=script_state.export,
            export_ledger=driver.ledger.export,
            event_log=lambda: events.event_log,
            done=done,
        )
        restorer = ReplicaRestorer(
            driver,
            tracked,
            flat,
            schedule,
            memory_snapshots=checkpointer.memory,
            bus=bus,
            done=done,
        )
        driver.send(ev.Initialized(self._initial_digest(), restorer.restorable_step()))
        if done:
            driver.send(ev.ResumeStepDeclared(done))

        # The ring thread and the job.
        registration = Registration(driver, tracked, batches, bus, accumulation.schedule)
        servers = self._server_pool()
        ring_thread = RingThread(
            driver,
            transport=self._build_transport(transport, driver, shared, servers),
            prepare_copy=snapshotter.ready,
            find_checkpoint=restorer.restorable_step,
            script_handles_signals=_script_handles_signals,
        )
        meter = HeartbeatMeter(driver, schedule, lambda: restorer.store_error)
        faults = FaultInjector(context.worker, tracked, allowed=context.chaos)
        events: JobEventListener = JobEventListener(driver, ring_thread, checkpointer, faults)
        job = JobClient(
            driver=driver,
            ring_thread=ring_thread,
            bus=bus,
            registration=registration,
            events=events,
            meter=meter,
            servers=servers,
        )

        # The training thread.
        serializability = SerializabilityCheck(tracked, job.print_on_main_process)
        serializability.listen()
        replica = ReplicaManager(
            driver=driver,
            tracked=tracked,
            batches=batches,
            flat=flat,
            ledger=driver.ledger,
            digests=digests,
            script_state=script_state,
            serializability=serializability,
            checkpointer=checkpointer,
            restorer=restorer,
        )
        overlaps = context.overlap and bus is not None and transport.supports_overlap
        downloads = Downloads()
        sums = SlotSums(flat, driver.pool, downloads, keep_on_device=transport.on_device)
        overlap = BackwardOverlap(flat, sums, driver, print_notice, enabled=overlaps)
        timeline = StepTimeline(self._sink.step, optimizers)
        hooks: list[StepHook] = [
            ScriptChecks(tracked, flat),
            SampleOrderReporter(driver, batches, driver.ledger),
            NonFiniteReporter(driver),
        ]
        if context.chaos:
            hooks.append(faults)
        slots = SlotRunner(
            driver=driver,
            tracked=tracked,
            batches=batches,
            flat=flat,
            sums=sums,
            downloads=downloads,
            transport=transport,
            overlap=overlap,
            accumulation=accumulation,
            meter=meter,
            timeline=timeline,
            hooks=hooks,
            is_standalone=bus is None,
        )
        return StepLoop(
            driver=driver,
            job=job,
            replica=replica,
            slots=slots,
            flat=flat,
            accumulation=accumulation,
            meter=meter,
        )

    def _prepare_tracked(self, batches: Batches, accumulation: Accumulation) -> None:
        """Complete the tracked objects, and find the generators to reseed for each micro-batch."""
        tracked = self.tracked
        if accumulation.schedule:
            tracked.items.values[ROUNDS] = accumulation
            tracked.refresh()
        tracked.initialize_scalers()
        tracked.record_initial_setup()
        batches.declared_generators = random_generators.find_declared(
            tracked.generators, tracked.submodules(), tracked.others
        )
        tracked.reseeded = batches.generators()

    def _initial_digest(self) -> int:
        """Return a nonzero digest of the initial state, or 0 if ``--init-from`` replaces it."""
        if self.context.init_from:
            return 0
        return serialization.digest(self.tracked) or 1

    def _shared_buffers(self, transport: TransportChoice) -> SharedBuffers | None:
        """Return gradient buffers that this node's workers share, if they can be used."""
        if self.bus is None or not self.context.shared_memory:
            return None
        if self.context.overlap or not transport.reduces_in_place:
            return None
        try:
            return SharedBuffers()
        except OSError:
            # For example, `ulimit -v` limits the address space. The ring's links still work.
            return None

    def _server_pool(self) -> ServerPool | None:
        """Return the pool of reduction servers, if this run may use them."""
        context = self.context
        if self.bus is None or context.transport != "tcp" or context.reduction == "ring":
            return None
        return ServerPool(context)

    def _build_transport(
        self,
        choice: TransportChoice,
        driver: RingDriver,
        shared: SharedBuffers | None,
        servers: ServerPool | None,
    ) -> Transport:
        if self.context.transport != "tcp":
            return choice.create(driver.interrupted)
        ring = SlicedTransport(shared)
        if servers is None:
            return ring
        exchange = ServerExchange(self.context, servers, self._sink.post)
        return ServerTransport(exchange, driver.interrupted, ring)

    def report_failure(self, error: BaseException) -> None:
        """Publish the script's exception once, with the step and slot in which it occurred."""
        if self._reported is error:
            return
        self._reported = error

        loop = self.loop
        worker = self.context.worker
        if loop is None:
            event = failure(error, worker=worker, incarnation=self.context.incarnation)
        else:
            # Only checkpoints are compared in full, so the snapshots may be wrong.
            if isinstance(error, Diverged):
                loop.replica.checkpointer.memory.clear()
            slot = _NO_SLOT if loop.slots.failed is None else loop.slots.failed
            event = failure(
                error,
                worker=worker,
                incarnation=loop.driver.state.incarnation,
                step=loop.index,
                slot=slot,
                samples=loop.slots.samples,
            )
        self._sink.post(event)

    def drain(self, reason: str) -> None:
        """Make this worker leave the job after the current step or shard.

        This can be called from a signal handler.

        Raises:
            Left: If the script is neither training nor processing a shard.
        """
        self.leave_reason = reason or "the worker was drained"
        if self.loop is not None:
            # The interrupted code may hold the locks that the request needs.
            request = self.loop.job.request_leave
            threading.Thread(
                target=request, args=(self.leave_reason,), name="drain", daemon=True
            ).start()
        elif not self.open_leases:
            raise Left(self.leave_reason)

    def leave_loop(self) -> None:
        """End this worker's part in the run gracefully. See :meth:`StepLoop.leave_loop`."""
        if self.loop is not None:
            self.loop.leave_loop(self.leave_reason)

    def finish_if_loop_was_left(self) -> None:
        """After a ``break`` in the training loop, agree with the peers whether the run ends."""
        if self.loop is not None and self.loop.left_early and sys.exception() is None:
            self.leave_loop()

    def close(self, *, failed: bool) -> None:
        """End the session.

        After a failure the broker connection stays open, so that the failure can be reported.
        """
        if self.loop is not None:
            self.loop.close()
            self.tracked.items.has_fixed_objects = False
            self.tracked.items.values.pop(ROUNDS, None)
            is_leaving = bool(self.leave_reason) or self.loop.driver.state.stopping
            if is_leaving and not failed:
                current_session.mark_left()

        if self.return_shards is not None:
            self.return_shards()
        if isinstance(self._sink, BusEventSink):
            self._sink.close()
        if failed and self.bus is not None:
            return
        current_session.set_current(None)
        if self.bus is not None:
            self.bus.close(_FLUSH_TIMEOUT)
            telemetry.flush()


def _script_handles_signals() -> bool:
    """Return whether a common signal runs Python code that is not reknit's, as Ctrl-C can."""
    if sigterm.has_script_handler():
        return True
    return any(stdlib_internals.signal_handler(number) for number in _SCRIPT_SIGNALS)


def _run_name(context: WorkerContext | None) -> str:
    if context is None:
        return time.strftime("%Y%m%d-%H%M%S")
    return context.first_run or context.run


def _loss_of(result: Result) -> float | None:
    return read_summary(result.shape, result.buffer).loss


def _standalone_context() -> WorkerContext:
    """Return the configuration of a single worker that runs without a launcher."""
    verify = os.environ.get("REKNIT_VERIFY_WEIGHTS", "").strip().lower()
    return WorkerContext(
        endpoint=Endpoint(url=""),
        job="solo",
        run="solo",
        node="solo",
        worker="solo",
        incarnation=1,
        verify_weights=verify not in {"0", "false", "no", "off"},
        transport=os.environ.get("REKNIT_TRANSPORT", "").strip() or "tcp",
    )
