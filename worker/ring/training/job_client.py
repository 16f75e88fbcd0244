"""A ring worker's connection to its job: incoming events, heartbeats and requests."""

from __future__ import annotations

import itertools
import os

from reknit._utils.errors import RefusedByJob
from reknit.bus.bus import Bus, FollowFrom, Received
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
_NO_STEP = -1
"""The value of ``WorkerRegistered.state_step`` for a worker that has not completed a step."""


class JobEventListener:
    """Receives the job's events on the bus thread, and dispatches them to this worker's components.

    Attributes:
        generation: The generation of the latest running membership.
        event_log: The ID of the latest event log that has listed this worker as a member. Each
            checkpoint commit names it, so that a worker of a superseded log is fenced.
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
        """The current workers in ring order, excluding failed workers that the ring bypasses."""
        state = self._driver.state
        if state.bypassed and state.generation == self.generation:
            return tuple(worker for worker in self._members if worker not in state.bypassed)
        return self._members

    def on_event(self, received: Received) -> None:
        """Dispatch an event to the ring protocol, the checkpointer or the fault injector."""
        event = received.event
        driver = self._driver
        match event:
            case WorldChanged(mode="ring"):
                if any(self._is_this_worker(member) for member in event.members):
                    self.event_log = received.event_log
                self._on_membership(event, received.trace)
            case ShardsPlanned():
                driver.handle_event(
                    ev.PlanReceived(SlotPlan(event.generation, event.version, event.ranges))
                )
            case WorkerLeaving(unsaved=True):
                driver.handle_event(ev.PeerLeaving(event.worker, event.incarnation))
            case JobStopRequested():
                # The request is for this run, because the subscription started when this worker
                # did.
                driver.handle_event(ev.RunStopRequested())
            case WorkerRefused() if self._is_this_worker(event):
                driver.handle_event(ev.Failed(RefusedByJob(event.reason)))
            case AgentJoined(
                is_reregistration=True, run=driver.context.run, node=driver.context.node
            ):
                # This node's agent has registered with a new event log, for example after the
                # broker lost its disk. That log does not contain this worker's registration yet.
                driver.sink.register_again(self._caught_up())
            case ChaosRequested():
                self._faults.on_request(event)
            case JobUnverified():
                self._on_unverified(event)
            case JobFinished() if event.run == driver.context.run and event.outcome != "completed":
                # A run can fail after its last step, and the script may still call `ring.evaluate`.
                failed_after_training = event.outcome == "failed" and driver.state.finished
                if not failed_after_training:
                    driver.handle_event(ev.RunEnded(f"the run has ended: {event.outcome}"))
            case _:
                self._checkpointer.on_event(event)

    def _is_this_worker(self, subject: Member | WorkerRefused) -> bool:
        driver = self._driver
        return subject.worker == driver.worker and subject.incarnation == driver.state.incarnation

    def _is_other_incarnation(self, member: Member) -> bool:
        """Return whether a member is a different incarnation with this worker's name."""
        return member.worker == self._driver.worker and not self._is_this_worker(member)

    def _caught_up(self) -> WorkerCaughtUp | None:
        """Return the event that shows this worker's progress when it registers again, if any."""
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
        is_running = world.status == "running" and world.run == self._driver.context.run
        if is_running and world.generation >= self.generation:
            # The first member is the main process. A replacement has the name of the dead worker,
            # but it must not inherit that role.
            self._members = tuple(
                member.worker for member in world.members if not self._is_other_incarnation(member)
            )
            self.generation = world.generation
        self._ring_thread.on_world(world, trace)

    def _on_unverified(self, event: JobUnverified) -> None:
        """Fail this worker if it has applied a step for which a peer reports different weights."""
        driver = self._driver
        is_from_peer = event.run == driver.context.run and event.worker != driver.worker
        if is_from_peer and driver.state.step > event.step:
            hint = (
                "two workers have no majority to decide which is correct, so the run resumes "
                "from its latest checkpoint"
            )
            driver.handle_event(
                ev.Failed(Diverged(f"{event.worker} reported: {event.reason}", hint=hint))
            )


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
        self._heartbeat_ticks = itertools.count()

    def start(self) -> None:
        """Start the ring thread and register with the job.

        Without a launcher, form a ring of one worker.
        """
        context = self.context
        self._ring_thread.start()
        if self.bus is None:
            self._start_standalone()
            return

        self.bus.call(
            lambda bus: bus.follow(
                self._events.on_event,
                job=context.job,
                areas=_SUBSCRIBED_AREAS,
                from_seq=FollowFrom.NEW,
                timeout=BROKER_TIMEOUT,
            )
        )
        if (servers := self._servers) is not None:
            self.bus.follow(
                lambda received: servers.on_event(received.event),
                job=context.job,
                areas=("reduction",),
            )
        self.bus.every(heartbeats.INTERVAL, self._send_heartbeat)

        # The job's subscription delivers only new events. It must exist before the registration,
        # so that it receives the response, and an earlier membership must be read separately.
        self.register(_NO_STEP)
        self.bus.call(self._dispatch_latest_membership)

    async def _dispatch_latest_membership(self, bus: Bus) -> None:
        """Dispatch the membership on the bus thread, so that it cannot race with a newer one."""
        latest = await bus.last(self.context.job, WorldChanged, BROKER_TIMEOUT)
        if latest is not None:  # The run is in progress, so this worker joins it.
            self._events.on_event(latest)

    def _start_standalone(self) -> None:
        context = self.context
        member = Member(
            worker=context.worker,
            incarnation=context.incarnation,
            node=context.node,
            pid=os.getpid(),
            address="",
        )
        world = WorldChanged(
            generation=1,
            run=context.run,
            status="running",
            members=(member,),
            reason="single process without a launcher",
        )
        self._ring_thread.on_world(world)

    def close(self) -> None:
        """Stop the ring thread and close its connections."""
        self._ring_thread.close()

    @property
    def members(self) -> tuple[str, ...]:
        """The current workers in ring order. This is empty until the first membership arrives."""
        if self.bus is None:
            return (self.context.worker,)
        return self._events.members

    @property
    def event_log(self) -> str:
        """The ID of the event log in which this worker was last listed as a member."""
        return self._events.event_log

    @property
    def generation(self) -> int:
        """The generation of the latest running membership, which the ring may not use yet."""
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
        address = "" if listener is None else listener.address
        self._registration.send(last_step, address)

    def request_leave(self, reason: str) -> None:
        """Request a graceful leave. The step loop then raises ``Left`` at a step boundary."""
        self._driver.handle_event(ev.LeaveRequested(reason))

    def wait_until_released(self, timeout: float) -> None:
        """Wait up to ``timeout`` seconds until the job removes this worker from its membership."""
        state = self._driver.state
        self._driver.wait_until(lambda: state.exit_reason or state.closed, timeout)

    def flush(self, timeout: float) -> None:
        """Wait up to ``timeout`` seconds until pending data and ledger records have been sent."""
        self._ring_thread.hand_over(timeout)

    def _send_heartbeat(self) -> None:
        assert self.bus is not None
        tick = next(self._heartbeat_ticks)
        if tick % heartbeats.heartbeat_stride(len(self.members)) == 0:
            self.bus.send_heartbeat(self.context.job, self._meter.heartbeat())
