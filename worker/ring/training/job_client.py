"""A ring worker's connection to its job: the events that it receives, its heartbeats, and its requests."""

from __future__ import annotations

import os

from reknit._utils.errors import RefusedByJob
from reknit.bus.bus import Received
from reknit.bus.bus_thread import BusThread
from reknit.events import (
    AgentJoined,
    ChaosRequested,
    JobFinished,
    JobStopRequested,
    JobUnverified,
    Member,
    ShardsPlanned,
    WorkerCaughtUp,
    WorkerLeaving,
    WorkerRefused,
    WorldChanged,
    heartbeats,
    subscriptions,
)
from reknit.worker.process.current_session import BROKER_TIMEOUT
from reknit.worker.process.script_misuse import print_notice
from reknit.worker.reduction.pool import ServerPool
from reknit.worker.ring.collective.step_agreement import SlotPlan
from reknit.worker.ring.protocol import events as ev
from reknit.worker.ring.protocol.verification import Diverged
from reknit.worker.ring.replica.checkpointing import Checkpointer
from reknit.worker.ring.runtime.driver import RingDriver
from reknit.worker.ring.runtime.heartbeat import HeartbeatMeter
from reknit.worker.ring.runtime.ring_thread import RingThread

from .fault_injection import FaultInjector
from .registration import Registration

_SUBSCRIBED_AREAS = subscriptions.for_ring_worker()


class JobEventListener:
    """Receives the job's events on the bus thread, and dispatches them to this worker's components.

    Attributes:
        generation: The generation of the latest running membership.
        event_log: The latest event log that has listed this worker as a member, and in whose term
            it commits.
    """

    def __init__(
        self,
        driver: RingDriver,
        ring_thread: RingThread,
        checkpointer: Checkpointer,
        faults: FaultInjector,
    ) -> None:
        self.generation = 0
        self.event_log = ""
        self._members: tuple[str, ...] = ()
        self._driver = driver
        self._ring_thread = ring_thread
        self._checkpointer = checkpointer
        self._faults = faults

    @property
    def members(self) -> tuple[str, ...]:
        """The IDs of the current workers in ring order, excluding failed workers that the ring bypasses."""
        driver = self._driver
        if driver.state.bypassed and driver.state.generation == self.generation:
            return tuple(worker for worker in self._members if worker not in driver.state.bypassed)
        return self._members

    def on_event(self, received: Received) -> None:
        """Dispatch an event from the job's event log to the ring protocol, the checkpointer or the fault injector."""
        event = received.event
        driver = self._driver
        match event:
            case WorldChanged(mode="ring"):
                identity = driver.worker, driver.state.incarnation
                if any((member.worker, member.incarnation) == identity for member in event.members):
                    self.event_log = received.event_log
                self._on_membership(event, received.trace)
            case ShardsPlanned():
                driver.send(
                    ev.PlanReceived(SlotPlan(event.generation, event.version, event.ranges))
                )
            case WorkerLeaving(unsaved=True):
                driver.send(ev.PeerLeaving(event.worker, event.incarnation))
            case JobStopRequested():
                # The request is for this run, because the subscription started when this worker
                # did.
                driver.send(ev.StopRequested())
            case WorkerRefused() if (event.worker, event.incarnation) == (
                driver.worker,
                driver.state.incarnation,
            ):
                driver.send(ev.Failed(RefusedByJob(event.reason)))
            case AgentJoined() if event.again and (event.run, event.node) == (
                driver.context.run,
                driver.context.node,
            ):
                driver.sink.register_again(self._caught_up())
            case ChaosRequested():
                self._faults.on_request(event)
            case JobUnverified():
                self._on_unverified(event)
            case JobFinished() if event.run == driver.context.run and event.outcome != "completed":
                # A run can fail after its last step, and the script may still call `ring.evaluate`.
                if not (event.outcome == "failed" and driver.state.finished):
                    driver.send(ev.RunEnded(f"the run has ended: {event.outcome}"))
            case _:
                self._checkpointer.on_event(event)

    def _caught_up(self) -> WorkerCaughtUp | None:
        worker = self._driver.worker
        state = self._driver.state
        if worker not in self._members or state.step <= 0:
            return None
        return WorkerCaughtUp(
            worker=worker,
            incarnation=state.incarnation,
            generation=self.generation,
            step=state.step,
        )

    def _on_membership(self, world: WorldChanged, trace: str) -> None:
        if (
            world.status == "running"
            and world.run == self._driver.context.run
            and world.generation >= self.generation
        ):
            # A replacement has the name of the dead worker, but it must not inherit its role as the
            # main process.
            worker = self._driver.worker
            incarnation = self._driver.state.incarnation
            members = tuple(
                m.worker
                for m in world.members
                if m.worker != worker or m.incarnation == incarnation
            )
            self._members = members
            self.generation = world.generation
        self._ring_thread.on_world(world, trace)

    def _on_unverified(self, event: JobUnverified) -> None:
        """Fail this worker if its state includes a step for which a peer has reported different weights."""
        driver = self._driver
        if (
            event.run == driver.context.run
            and event.worker != driver.worker
            and driver.state.step > event.step
        ):
            hint = (
                "two workers have no majority to decide which is correct, so the run resumes "
                "from its latest checkpoint"
            )
            driver.send(ev.Failed(Diverged(f"{event.worker} reported: {event.reason}", hint=hint)))


class JobClient:
    """Starts and stops the ring thread, and joins and leaves the job.

    Attributes:
        bus: The connection to the broker, or None for a single worker without a launcher.
    """

    def __init__(
        self,
        *,
        driver: RingDriver,
        ring_thread: RingThread,
        bus: BusThread | None,
        registration: Registration,
        events: JobEventListener,
        meter: HeartbeatMeter,
        servers: ServerPool | None,
    ) -> None:
        self.bus = bus
        self.context = driver.context
        self._driver = driver
        self._ring_thread = ring_thread
        self._registration = registration
        self._events = events
        self._meter = meter
        self._servers = servers
        self._heartbeat_ticks = -1  # The first tick always sends a heartbeat.

    def start(self) -> None:
        """Start the ring thread and register with the job.

        Without a launcher, form a ring of one worker.
        """
        context = self.context
        self._ring_thread.start()
        if self.bus is None:
            member = Member(
                worker=context.worker,
                incarnation=context.incarnation,
                node=context.node,
                pid=os.getpid(),
                address="",
            )
            reason = "single process without a launcher"
            self._ring_thread.on_world(
                WorldChanged(
                    generation=1,
                    run=context.run,
                    status="running",
                    members=(member,),
                    reason=reason,
                )
            )
            return
        self.bus.call(
            lambda bus: bus.follow(
                self._events.on_event,
                job=context.job,
                areas=_SUBSCRIBED_AREAS,
                from_seq=0,
                deadline=BROKER_TIMEOUT,
            )
        )
        if (servers := self._servers) is not None:
            self.bus.follow(
                lambda received: servers.on_event(received.event),
                job=context.job,
                areas=("reduction",),
            )
        self.bus.every(heartbeats.INTERVAL, self._send_heartbeat)
        self.register(-1)
        latest = self.bus.call(lambda bus: bus.last(context.job, WorldChanged, BROKER_TIMEOUT))
        if latest is not None:  # The run is in progress, so this worker joins it.
            self._events.on_event(latest)

    def close(self) -> None:
        """Stop the ring thread and close its connections."""
        self._ring_thread.close()

    @property
    def members(self) -> tuple[str, ...]:
        """The current workers in ring order. This is empty until the first membership arrives."""
        return self._events.members if self.bus is not None else (self.context.worker,)

    @property
    def generation(self) -> int:
        """The generation of the latest running membership, to which the ring may not have switched yet."""
        return self._events.generation

    def print_on_main_process(self, text: str) -> None:
        """Print a notice on the main process only, so that it is not repeated by every worker."""
        if self.members[:1] == (self.context.worker,):
            print_notice(text)

    def register(self, last_step: int) -> None:
        """Register with the job.

        ``last_step`` is the last step whose result this worker has, or -1.
        """
        listener = self._ring_thread.listener
        self._registration.send(last_step, listener.address if listener is not None else "")

    def request_leave(self, reason: str) -> None:
        """Ask to leave gracefully. The step loop then raises ``Left`` at a step boundary."""
        self._driver.send(ev.LeaveRequested(reason))

    def wait_until_released(self, timeout: float) -> None:
        """Wait up to ``timeout`` seconds until the job has removed this leaving worker from its membership."""
        state = self._driver.state
        self._driver.wait_until(lambda: state.exit_reason or state.closed, timeout)

    def flush(self, timeout: float) -> None:
        """Wait up to ``timeout`` seconds until pending data is sent to peers and the sample ledger is stored."""
        self._ring_thread.hand_over(timeout)

    def _send_heartbeat(self) -> None:
        self._heartbeat_ticks += 1
        if (
            self.bus is not None
            and self._heartbeat_ticks % heartbeats.heartbeat_stride(len(self.members)) == 0
        ):
            self.bus.send_heartbeat(self.context.job, self._meter.heartbeat())
