"""A ring worker's connection to its job: its events, heartbeats and traces."""

from __future__ import annotations

import bisect
import collections
import itertools
import math
import os
import statistics
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NoReturn, TypeVar

from reknit import telemetry
from reknit._utils import procfs
from reknit._utils.errors import RefusedByJob
from reknit.bus.bus import Bus, FollowFrom, Received
from reknit.bus.bus_thread import BusThread
from reknit.config.child_process_env import WorkerContext
from reknit.events import (
    AgentJoined,
    CheckpointCommitted,
    Event,
    JobSubmitted,
    Member,
    RingBroken,
    RingLinked,
    RingRecovered,
    RunConfiguration,
    WorkerCaughtUp,
    WorkerDiverged,
    WorkerFinished,
    WorkerHeartbeat,
    WorkerLeaving,
    WorkerRefused,
    WorkerRegistered,
    WorldChanged,
    heartbeats,
    subscriptions,
)
from reknit.worker.process import cpu_priority
from reknit.worker.process.current_session import BROKER_TIMEOUT
from reknit.worker.process.liveness_lock import note_step
from reknit.worker.ring.agreement import Commit, Position

E = TypeVar("E", bound=Event)

_WINDOW = 5.0  # The seconds over which the throughput is averaged.
_MAX_STEPS = 2048  # The greatest number of steps in that average.
_MAX_SLOTS = 32  # The number of micro-batches over which the compute time is averaged.


class Job:
    """Publishes what a worker does. Without a launcher, `bus` is None, and events are dropped.

    The training thread assigns the attributes, and heartbeats report them from the bus thread.

    Attributes:
        step: The script's step, which stays behind `committed` until it requests the next one.
        event_log: The ID of the latest event log that has listed this worker as a member. Each
            checkpoint names it, so that a worker of a superseded log is fenced.
    """

    def __init__(self, context: WorkerContext, bus: BusThread | None) -> None:
        self.context = context
        self.bus = bus
        self.worker = context.worker
        self.incarnation = context.incarnation
        self.terms: RunConfiguration | None = None
        self.input_versions: dict[str, str] = {}  # See `InputCheck.conditions`.
        self.event_log = ""
        self.generation = 0
        self.step = 0
        self.committed = 0
        self.slots = 0
        self.is_up_to_date = False
        self.store_error: str | None = None
        self.phase: heartbeats.Phase = "starting"
        self.phase_since = time.monotonic()

        self._address = ""
        self._size = 0
        # The latest event of each type that a new event log must receive.
        self._registration: dict[type[Event], Event] = {}
        self._registration_lock = threading.Lock()

        # The time of each recent step, and the total number of samples after it.
        self._steps = collections.deque[tuple[float, int]](maxlen=_MAX_STEPS)
        self._slot_seconds = collections.deque[float](maxlen=_MAX_SLOTS)
        self._unmeasured_slots = 0
        self._computing_since: float | None = None  # None until the first micro-batch.
        self._is_warm = False
        self._samples = 0
        self._loss: float | None = None

        self._latest_trace = ""
        self._ring_trace = ""
        self._join_trace = context.trace
        # When each part of a join or recovery has started, until its span is recorded.
        self._started = {"set up": time.monotonic()}
        self._connected_at = 0.0
        self._break_reason = ""

    # -------------------------------------------------------------------------------------- Events

    @property
    def is_offline(self) -> bool:
        """Whether the job has a broker that this worker cannot reach."""
        return self.bus is not None and not self.bus.connected

    def is_among(self, members: Iterable[Member]) -> bool:
        """Return whether this incarnation is one of the members."""
        identity = self.worker, self.incarnation
        return any((member.worker, member.incarnation) == identity for member in members)

    def start(
        self, terms: RunConfiguration, address: str, handlers: Sequence[Callable[[Event], None]]
    ) -> None:
        """Register, and pass the job's events to `handlers` on the bus thread."""
        context = self.context
        self.terms = terms
        self._address = address
        if self.bus is None:
            member = Member(
                worker=self.worker,
                incarnation=self.incarnation,
                node=context.node,
                pid=os.getpid(),
                address=address,
            )
            world = WorldChanged(generation=1, run=context.run, status="running", members=(member,))
            for handler in handlers:
                handler(world)
            return

        def dispatch(received: Received) -> None:
            self._on_event(received)
            for handler in handlers:
                handler(received.event)

        async def subscribe(bus: Bus) -> None:
            await bus.follow(
                dispatch,
                job=context.job,
                areas=subscriptions.for_ring_worker(),
                from_seq=FollowFrom.NEW,
                timeout=BROKER_TIMEOUT,
            )
            for kind in (JobSubmitted, WorkerDiverged, WorldChanged):
                if latest := await bus.last(context.job, kind, BROKER_TIMEOUT):
                    dispatch(latest)

        # The subscription must exist before the registration, so that it receives the response.
        self.bus.call(subscribe)
        ticks = itertools.count()
        self.bus.every(heartbeats.INTERVAL, lambda: self._send_heartbeat(next(ticks)))
        self.register(last_step=-1)

    def register(self, last_step: int) -> None:
        """Request admission. `last_step` is the last step in this worker's state, or -1."""
        assert self.bus is not None
        if self._end_span("set up", self._join_trace) is None:
            root = telemetry.Root("worker.returned", attributes={"worker": self.worker})
            root.send()
            self._join_trace = root.trace
        self._started["join the ring"] = time.monotonic()
        self.announce(
            WorkerRegistered,
            node=self.context.node,
            run=self.context.run,
            pid=os.getpid(),
            address=self._address,
            terms=self.terms,
            state_step=last_step,
            client_id=self.bus.client_id,
        )

    def _on_event(self, received: Received) -> None:
        context = self.context
        match received.event:
            case WorldChanged(members=members, planned=is_planned):
                self._latest_trace = received.trace
                self._size = len(members)
                if self.is_among(members):
                    self.event_log = received.event_log
                if self.generation and not is_planned:
                    self.on_stalled()
            case AgentJoined(is_reregistration=True, run=context.run, node=context.node):
                # The broker has lost its log, and the new one does not know this worker.
                assert self.bus is not None
                with self._registration_lock:  # A newer event must not overtake these.
                    for event in self._registration.values():
                        self.bus.post(context.job, event)

    def latest(self, kind: type[E], timeout: float = BROKER_TIMEOUT) -> E | None:
        """Read the job's latest event of a type from the broker, if there is one."""
        assert self.bus is not None
        received = self.bus.call(lambda bus: bus.last(self.context.job, kind, timeout))
        return received.event if received and isinstance(received.event, kind) else None

    def announce(self, kind: type[Event], **fields: Any) -> None:
        """Post an event whose `worker` and `incarnation` default to those of this worker."""
        self.post(kind(**{"worker": self.worker, "incarnation": self.incarnation, **fields}))

    def refuse(self, reason: str, hint: str = "") -> NoReturn:
        """End this worker without a replacement, and let the run continue."""
        self.announce(WorkerRefused, reason=f"{reason} ({hint})" if hint else reason)
        raise RefusedByJob(reason, hint=hint)

    def post(self, event: Event) -> None:
        """Publish an event durably and in order, without waiting for the broker."""
        if self.bus is None:
            return
        trace = ""
        match event:
            case WorkerRegistered() | WorkerCaughtUp():
                trace = self._join_trace
            case RingLinked() | RingRecovered():
                trace = self._ring_trace
            case RingBroken():
                self._started["lost a peer"] = time.monotonic()
                self._break_reason = f"{event.peer}: {event.error}"
            case CheckpointCommitted():
                started = time.time_ns() - int(event.seconds * 1e9)
                root = telemetry.Root(
                    "checkpoint", at=started, attributes={"step": event.step, "bytes": event.bytes}
                )
                root.end()
                trace = root.trace

        with self._registration_lock:
            if isinstance(event, WorkerRegistered):
                self._registration.clear()
            if isinstance(
                event, WorkerRegistered | WorkerCaughtUp | WorkerLeaving | WorkerFinished
            ):
                self._registration[type(event)] = event
            self.bus.post(self.context.job, event, trace=trace)

    # ------------------------------------------------------------------- A recovery, in this order

    def on_stalled(self) -> None:
        """Start to measure a recovery, unless an earlier one is still in progress."""
        self._started.setdefault("recovery", time.monotonic())

    def on_connecting(self, world: WorldChanged) -> None:
        """Enter a generation."""
        cpu_priority.restore()  # The other members now wait for this worker.
        self._ring_trace = self._latest_trace
        is_late_joiner = not self.generation and world.generation > world.first_generation
        if is_late_joiner and not telemetry.same(self._join_trace, self._ring_trace):
            now = time.time_ns()  # The worker's own trace has the details.
            telemetry.add(self._ring_trace, "start up", self.context.asked_at or now, now)
        self.generation = world.generation
        self._end_span("lost a peer", reason=self._break_reason)
        self._started.pop("commit a step", None)
        self._started["connect the ring"] = time.monotonic()

    def on_connected(self) -> None:
        """Record that both neighbors are connected."""
        self._connected_at = time.monotonic()

    def on_waiting(self) -> None:
        """Report why this worker waits for its peers, which determines how long they may take."""
        if not self.is_up_to_date:
            self.set_phase("sync")
        elif "connect the ring" in self._started:
            self.set_phase("recover")
        else:
            self.set_phase("reduce")

    def on_state_discarded(self) -> None:
        """Record that this worker needs the state, which can also happen within a generation."""
        self.is_up_to_date = False
        self._started.setdefault("join the ring", time.monotonic())

    def on_state_loaded(self, step: int) -> None:
        """Record that this worker has restored or received the state before `step`."""
        self.step = step
        self.committed = step
        self.is_up_to_date = True

    def on_settled(self, position: Position, reassigned: int) -> None:
        """Publish that this worker has received the state, or that a new ring is ready."""
        step = position.step
        if (seconds := self._end_span("join the ring", self._join_trace, step=step)) is not None:
            self.announce(WorkerCaughtUp, generation=self.generation, step=step, seconds=seconds)

        started = self._started.pop("connect the ring", None)
        if started is None:
            return
        decision = (
            f"step {step} continues with {len(position.owners)} of {self._size} workers computing"
        )
        if reassigned:
            decision += f"; {reassigned} slots are recomputed"
        name = "connect the ring" if seconds is None else "sync the state"
        self.add_span(name, started, generation=self.generation, decision=decision)
        self.announce(
            RingLinked,
            generation=self.generation,
            step=step,
            link_seconds=self._connected_at - started,
            handshake_seconds=time.monotonic() - self._connected_at,
            decision=decision,
        )
        self._started["commit a step"] = time.monotonic()

    def on_committed(self, commit: Commit) -> None:
        """Record a step. The first step of a ring ends the recovery, and any join."""
        self.committed = commit.step + 1
        note_step(self.committed)
        if "commit a step" not in self._started:
            return
        traces = [self._ring_trace]
        if not telemetry.same(self._join_trace, self._ring_trace):
            traces.append(self._join_trace)
        self._join_trace = ""
        self._end_span(
            "commit a step", *traces, step=commit.step, computed_again=commit.computed_again
        )
        stalled_at = self._started.pop("recovery", None)
        if stalled_at is not None and commit.owners[0].worker == self.worker:
            recovered = RingRecovered(
                worker=self.worker,
                generation=commit.generation,
                step=commit.step,
                seconds=time.monotonic() - stalled_at,
                computed_again=commit.computed_again,
            )
            self.post(recovered)

    def add_span(self, name: str, started: float, *traces: str, **attributes: Any) -> None:
        """Record a span from a monotonic time until now, by default in the trace of this ring."""
        end = time.time_ns()
        start = end - int((time.monotonic() - started) * 1e9)
        for trace in traces or [self._ring_trace]:
            telemetry.add(trace, name, start, end, attributes=attributes)

    def _end_span(self, name: str, *traces: str, **attributes: Any) -> float | None:
        """Record a span if it has started, and return its seconds."""
        started = self._started.pop(name, None)
        if started is None:
            return None
        self.add_span(name, started, *traces, **attributes)
        return time.monotonic() - started

    # ---------------------------------------------------------------------------------- Heartbeats

    def set_phase(self, phase: heartbeats.Phase) -> None:
        """Set the activity. Each micro-batch of an evaluation restarts the phase's timer."""
        if phase != self.phase or phase == "evaluate":
            self.phase_since = time.monotonic()
            self.phase = phase
            self._unmeasured_slots = 0

    def on_progress(self) -> None:
        """Restart the timer that detects a hang."""
        self.phase_since = time.monotonic()

    def on_slot(self) -> None:
        """Record the start of a micro-batch."""
        self.set_phase("warmup" if self._computing_since is None else "compute")
        self.on_progress()
        if not self._unmeasured_slots:
            self._computing_since = self.phase_since
        self._unmeasured_slots += 1

    def on_computed(self) -> None:
        """Measure the micro-batches together, because the device has only now finished them."""
        if count := self._unmeasured_slots:
            assert self._computing_since is not None
            if self._slot_seconds and not self._is_warm:
                self._slot_seconds.clear()  # The first measurement includes the warm-up.
                self._is_warm = True
            self._slot_seconds.extend([(time.monotonic() - self._computing_since) / count] * count)
        self.set_phase("reduce")

    def on_applied(self, samples: int, loss: float | None) -> None:
        """Record the size and the loss of a step."""
        self._samples += samples
        self._steps.append((time.monotonic(), self._samples))
        self._loss = loss

    def _send_heartbeat(self, tick: int) -> None:
        assert self.bus is not None
        if tick % heartbeats.heartbeat_stride(self._size):
            return
        now = time.monotonic()
        rate, step_seconds = throughput(list(self._steps), now)
        loss = self._loss
        is_finite = loss is None or math.isfinite(loss)
        heartbeat = WorkerHeartbeat(
            worker=self.worker,
            incarnation=self.incarnation,
            generation=self.generation,
            step=self.step,
            committed=self.committed,
            phase=self.phase,
            in_phase=now - self.phase_since,
            samples=self._samples,
            rate=rate,
            step_seconds=step_seconds,
            compute_seconds=statistics.fmean(list(self._slot_seconds) or [0.0]),
            slots=self.slots,
            loss=loss if is_finite else None,
            loss_finite=is_finite,
            rss=procfs.resident_bytes(os.getpid()),
            current=self.is_up_to_date,
            cpu_seconds=time.process_time(),
            store_error=self.store_error or "",
        )
        self.bus.send_heartbeat(self.context.job, heartbeat)


def throughput(steps: Sequence[tuple[float, int]], now: float) -> tuple[float, float]:
    """Return the recent samples per second and seconds per step, or 0 where they are unknown.

    During a stall, the rate is 0. The step time remains, because the services derive their timeouts
    from it.
    """
    if len(steps) <= 1:
        return 0.0, 0.0
    end_time, end_samples = steps[-1]
    first = min(bisect.bisect_left(steps, (end_time - _WINDOW, 0)), len(steps) - 2)
    start_time, start_samples = steps[first]
    seconds = end_time - start_time
    step_seconds = seconds / (len(steps) - 1 - first)
    if not seconds or now - end_time > step_seconds + _WINDOW:
        return 0.0, step_seconds
    return (end_samples - start_samples) / seconds, step_seconds
