"""Creates the step loop of a ring worker, and connects the components that the loop uses.

The main components are::

    StepLoop
        RingDriver        Runs the ring protocol. Most other components send events to it.
        JobClient         Connects the worker to the job's control plane.
            RingThread    Communicates with the other workers, using a `Transport`.
        ReplicaManager    Updates and saves this worker's copy of the training state.
            ReplicaLoader Restores that state, or loads it from a peer.
        SlotRunner        Runs this worker's micro-batches (slots), and sums their gradients.
        FlatPacker        Lays out the gradients in the buffer that is all-reduced.
"""

from __future__ import annotations

import signal

import torch

from reknit._compat import stdlib_internals
from reknit.bus.bus_thread import BusThread
from reknit.config.child_process_env import WorkerContext
from reknit.worker.process import sigterm
from reknit.worker.process.accelerator import Downloads
from reknit.worker.reduction.exchange import ServerExchange
from reknit.worker.reduction.pool import ServerPool
from reknit.worker.ring.collective.server_transport import ServerTransport
from reknit.worker.ring.collective.shared_buffers import SharedBuffers
from reknit.worker.ring.collective.sliced_transport import SlicedTransport
from reknit.worker.ring.collective.transport import Transport, TransportChoice
from reknit.worker.ring.data import random_generators
from reknit.worker.ring.data.batches import Batches
from reknit.worker.ring.gradients.accumulation import Accumulation
from reknit.worker.ring.gradients.flat_buffer import FlatPacker, read_summary
from reknit.worker.ring.gradients.slot_sums import SlotSums
from reknit.worker.ring.protocol import events as ev
from reknit.worker.ring.protocol.audit_selection import DataQueries
from reknit.worker.ring.protocol.tasks import Result
from reknit.worker.ring.replica import serialization
from reknit.worker.ring.replica.checkpointing import Checkpointer
from reknit.worker.ring.replica.node_snapshot_files import host_copies
from reknit.worker.ring.replica.serializability_check import SerializabilityCheck
from reknit.worker.ring.replica.snapshotter import Snapshotter
from reknit.worker.ring.replica.tracked import Tracked
from reknit.worker.ring.replica.untracked_optimizers import UntrackedOptimizerCheck
from reknit.worker.ring.runtime.driver import RingDriver
from reknit.worker.ring.runtime.event_sink import EventSink
from reknit.worker.ring.runtime.heartbeat import HeartbeatMeter
from reknit.worker.ring.runtime.ring_thread import RingThread
from reknit.worker.ring.runtime.step_timeline import StepTimeline
from reknit.worker.state.snapshots.memory import memory_budget

from .fault_injection import FaultInjector
from .hooks import NonFiniteReporter, SampleOrderReporter, StepHook
from .job_client import JobClient, JobEventListener
from .layout_follower import LayoutFollower
from .numerics import has_deterministic_kernels
from .pending_sums import PendingSums
from .registration import Registration
from .replica_loader import DatasetPosition, ReplicaLoader
from .replica_manager import ReplicaManager
from .restore import ReplicaRestorer
from .script_checks import create_script_checks
from .slot_audit import SlotAudit
from .slot_lifecycle import SlotLifecycle
from .slot_notes import SlotNotes
from .slot_runner import SlotRunner
from .state_digests import StateDigests
from .step_loop import StepLoop

_SCRIPT_SIGNALS = (
    signal.SIGINT,
    signal.SIGHUP,
    signal.SIGQUIT,
    signal.SIGUSR1,
    signal.SIGUSR2,
    signal.SIGALRM,
)


class LoopBuilder:
    """Builds one ``StepLoop``.

    The constructor prepares the training state, and creates the ring driver on which the other
    components depend. :meth:`build` creates those components, and must be called only once.
    The driver has its initial state and its network before the job client exists, so that no
    event of the job reaches an incomplete driver.

    Args:
        bus: The connection to the broker, or None for a single worker without a launcher.
        sink: Publishes this worker's events.
        tracked: The models, optimizers and other objects that form the training state.
        block_size: The number of consecutive slots whose gradients are summed first.
    """

    def __init__(
        self,
        *,
        context: WorkerContext,
        bus: BusThread | None,
        sink: EventSink,
        tracked: Tracked,
        batches: Batches,
        accumulation: Accumulation,
        block_size: int,
    ) -> None:
        self._context = context
        self._bus = bus
        self._sink = sink
        self._tracked = tracked
        self._batches = batches
        self._accumulation = accumulation

        # This must be first, because the components below read the tracked objects.
        self._prepare_tracked()
        self._dataset_position = DatasetPosition(batches)
        self._flat = FlatPacker(
            tracked, slots=batches.schedule.slots, gradient_dtype=context.gradient_dtype
        )
        self._digests = StateDigests(tracked, self._flat)
        bytes_per_copy = memory_budget(context.snapshot_memory) // host_copies(context)
        self._snapshotter = Snapshotter(tracked, max_cached_bytes=bytes_per_copy)
        self._faults = FaultInjector(context.worker, tracked, allowed=context.chaos)

        trained = [parameter for _, parameter in tracked.trained()]
        self._transport_choice = TransportChoice(context.transport, trained)
        self._shared_buffers = self._build_shared_buffers()
        self._driver = self._build_driver(block_size)
        # The driver needs the batches, so they can only learn this worker's slots afterward.
        batches.set_expected_slots(self._driver.state.slots_of)
        self._registration = Registration(
            self._driver, tracked, batches, bus, accumulation.encode_schedule()
        )
        self._job: JobClient | None = None

    def build(self, preloaded_steps: int) -> StepLoop:
        """Return the loop for a script whose own state already has ``preloaded_steps`` steps."""
        checkpointer = self._build_checkpointer(preloaded_steps)
        restorer = self._build_restorer(checkpointer, preloaded_steps)
        self._initialize_driver(restorer, preloaded_steps)

        meter = HeartbeatMeter(self._driver, lambda: restorer.store_error)
        self._registration.record_code_and_data()  # The job client registers with the result.
        servers = self._build_server_pool()
        ring_thread = self._build_ring_thread(checkpointer, restorer, servers)
        self._driver.attach_network(ring_thread)

        job = JobClient(
            driver=self._driver,
            ring_thread=ring_thread,
            bus=self._bus,
            registration=self._registration,
            events=JobEventListener(self._driver, ring_thread, checkpointer, self._faults),
            meter=meter,
            servers=servers,
        )
        self._job = job
        return StepLoop(
            driver=self._driver,
            job=job,
            replica=self._build_replica(job, checkpointer, restorer),
            slots=self._build_slot_runner(meter),
            flat=self._flat,
            accumulation=self._accumulation,
            meter=meter,
        )

    def _prepare_tracked(self) -> None:
        """Complete the tracked objects, and find the generators to reseed for each micro-batch."""
        tracked = self._tracked
        self._accumulation.lr_scaler.register_hooks(list(tracked.optimizers().values()))
        if self._accumulation.is_enabled:
            tracked.track_accumulation(self._accumulation)

        _initialize_scalers(tracked)
        tracked.record_initial_setup()
        self._batches.seeder.declare(
            random_generators.find_declared(
                tracked.generators, tracked.submodules(), tracked.non_modules
            )
        )

    def _initialize_driver(self, restorer: ReplicaRestorer, preloaded_steps: int) -> None:
        """Report to the protocol which state this worker has, and which it could restore."""
        digest = serialization.digest(self._tracked) or 1  # In a handshake, 0 means no digest.
        self._driver.handle_event(ev.Initialized(digest, restorer.restorable_step()))
        if preloaded_steps:
            self._driver.handle_event(ev.ResumeStepDeclared(preloaded_steps))

    def _build_shared_buffers(self) -> SharedBuffers | None:
        """Return gradient buffers that this node's workers share, if they can be used.

        Peers read these buffers in place, which requires gradients in host memory.
        """
        if self._bus is None or not self._context.shared_memory:
            return None
        if not self._transport_choice.reduces_in_place:
            return None
        try:
            return SharedBuffers()
        except OSError:
            # For example, `ulimit -v` limits the address space. The ring's links still work.
            return None

    def _build_driver(self, block_size: int) -> RingDriver:
        batches = self._batches
        schedule = batches.schedule
        parameters = [parameter for _, parameter in self._tracked.parameters()]
        return RingDriver(
            self._context,
            self._sink,
            schedule,
            self._transport_choice.buffer_shape(self._flat.shape),
            data=DataQueries(
                schedule.used_slots, batches.samples, batches.order_of, batches.auditable
            ),
            evaluate_loss=_loss_of,
            block_size=block_size,
            deterministic_kernels=has_deterministic_kernels(parameters),
            shared=self._shared_buffers,
        )

    def _event_log(self) -> str:
        """Return the event log's ID to the checkpointer, which is built before the job client."""
        assert self._job is not None, "no checkpoint is committed before the loop is built"
        return self._job.event_log

    def _build_checkpointer(self, preloaded_steps: int) -> Checkpointer:
        verified_digests = None
        if self._context.verify_weights:
            verified_digests = (self._digests.weights, self._digests.optimizers)
        return Checkpointer(
            self._driver,
            self._tracked,
            self._snapshotter,
            verified_digests,
            export_script=self._dataset_position.export,
            export_ledger=self._driver.ledger.export,
            event_log=self._event_log,
            terms=lambda: self._registration.terms,
            preloaded_steps=preloaded_steps,
        )

    def _build_restorer(self, checkpointer: Checkpointer, preloaded_steps: int) -> ReplicaRestorer:
        return ReplicaRestorer(
            self._driver,
            self._tracked,
            self._flat,
            self._batches.schedule,
            memory_snapshots=checkpointer.memory,
            bus=self._bus,
            terms=lambda: self._registration.terms,
            preloaded_steps=preloaded_steps,
        )

    def _build_ring_thread(
        self, checkpointer: Checkpointer, restorer: ReplicaRestorer, servers: ServerPool | None
    ) -> RingThread:
        return RingThread(
            self._driver,
            transport=self._build_transport(servers),
            rolling_hash=self._transport_choice.rolling_hash,
            save_activity=checkpointer.activity,
            prepare_copy=self._snapshotter.reserve_for_joining_worker,
            find_checkpoint=restorer.restorable_step,
            script_handles_signals=_script_handles_signals,
        )

    def _build_server_pool(self) -> ServerPool | None:
        """Return the pool of reduction servers, if this run may use them."""
        context = self._context
        if self._bus is None or context.transport != "tcp":
            return None
        return ServerPool(context)

    def _build_transport(self, servers: ServerPool | None) -> Transport:
        if self._context.transport != "tcp":
            return self._transport_choice.create(self._driver.interrupted)
        ring = SlicedTransport(self._shared_buffers)
        if servers is None:
            return ring
        exchange = ServerExchange(self._context, servers, self._sink.post)
        return ServerTransport(exchange, self._driver.interrupted, ring)

    def _build_replica(
        self, job: JobClient, checkpointer: Checkpointer, restorer: ReplicaRestorer
    ) -> ReplicaManager:
        serializability = SerializabilityCheck(self._tracked, job.print_on_main_process)
        loader = ReplicaLoader(
            driver=self._driver,
            tracked=self._tracked,
            batches=self._batches,
            flat=self._flat,
            checkpointer=checkpointer,
            restorer=restorer,
        )
        return ReplicaManager(
            driver=self._driver,
            tracked=self._tracked,
            batches=self._batches,
            flat=self._flat,
            digests=self._digests,
            serializability=serializability,
            untracked_optimizers=UntrackedOptimizerCheck(self._tracked, job.print_on_main_process),
            checkpointer=checkpointer,
            loader=loader,
        )

    def _build_slot_runner(self, meter: HeartbeatMeter) -> SlotRunner:
        driver = self._driver
        transport = self._transport_choice
        is_standalone = self._bus is None

        downloads = Downloads()
        slot_sums = SlotSums(self._flat, driver.pool, downloads, keep_on_device=transport.on_device)
        pending_sums = PendingSums(
            driver=driver,
            batches=self._batches,
            flat=self._flat,
            sums=slot_sums,
            downloads=downloads,
            meter=meter,
        )
        audit = SlotAudit(
            driver=driver, batches=self._batches, flat=self._flat, is_standalone=is_standalone
        )
        layout = LayoutFollower(
            driver=driver, flat=self._flat, transport=transport, sums=pending_sums
        )
        lifecycle = SlotLifecycle(
            driver=driver,
            batches=self._batches,
            flat=self._flat,
            tracked=self._tracked,
            audit=audit,
            layout=layout,
        )
        notes = SlotNotes(
            driver=driver, batches=self._batches, flat=self._flat, accumulation=self._accumulation
        )
        return SlotRunner(
            driver=driver,
            batches=self._batches,
            lifecycle=lifecycle,
            sums=pending_sums,
            notes=notes,
            audit=audit,
            layout=layout,
            timeline=StepTimeline(self._sink.step, list(self._tracked.optimizers().values())),
            hooks=self._build_hooks(),
        )

    def _build_hooks(self) -> list[StepHook]:
        hooks: list[StepHook] = [
            *create_script_checks(self._tracked, self._flat),
            SampleOrderReporter(self._driver, self._batches, self._driver.ledger),
            NonFiniteReporter(self._driver),
        ]
        if self._context.chaos:
            hooks.append(self._faults)
        return hooks


def _initialize_scalers(tracked: Tracked) -> None:
    """Initialize the scale of each ``GradScaler``, which normally happens on first use.

    A worker that is a spare or still receiving the training state computes no micro-batches.
    It never calls ``scaler.scale``, so ``scaler.step`` would otherwise fail.
    """
    device = next((p.device for _, p in tracked.parameters()), torch.device("cpu"))
    for item in tracked.non_modules.values():
        if isinstance(item, torch.amp.GradScaler) and item.is_enabled():
            item.scale(torch.zeros((), dtype=torch.float32, device=device))


def _script_handles_signals() -> bool:
    """Return whether a common signal runs Python code that is not reknit's, as Ctrl-C can."""
    if sigterm.has_script_handler():
        return True
    return any(stdlib_internals.signal_handler(number) for number in _SCRIPT_SIGNALS)


def _loss_of(result: Result) -> float | None:
    return read_summary(result.shape, result.buffer).loss
