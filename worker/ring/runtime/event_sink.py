"""Sends a worker's events, ledger records and spans to the job."""

from __future__ import annotations

import queue
import threading
import time
from collections.abc import Callable

from reknit import telemetry
from reknit._utils import log
from reknit._utils.errors import ControlPlaneUnreachable, ReknitError, Unauthorized
from reknit.bus.bus_thread import BusThread
from reknit.config.child_process_env import WorkerContext
from reknit.events import (
    CheckpointCommitted,
    Event,
    StepsCommitted,
    WorkerCaughtUp,
    WorkerFinished,
    WorkerLeaving,
    WorkerRegistered,
)

from .step_timeline import StepTrace

_PUBLISH_TIMEOUT = 30.0  # Seconds after which the publication of a ledger record is retried.
_REJECTION_PAUSE = 1.0  # Seconds before a ledger record that the broker rejected is sent again.
_CLOSE_TIMEOUT = 2.0
_FIRST_COMMIT_SPAN = "ring.first_commit"  # The ring protocol's span that ends the trace of a join.
_REGISTRATION_EVENTS = (WorkerRegistered, WorkerCaughtUp, WorkerLeaving, WorkerFinished)

_PendingRecord = tuple[StepsCommitted, Callable[[], None]]

_log = log.get("ledger")


class EventSink:
    """Base class for publishing a worker's events.

    It discards all events, and is used in standalone runs.
    """

    @property
    def offline(self) -> bool:
        """Whether the job has a broker that this worker cannot reach."""
        return False

    def post(self, event: Event, *, trace: str = "") -> None:
        """Publish an event durably and in order, as soon as the broker is reachable.

        This does not block.
        """

    def register_again(self, caught_up: WorkerCaughtUp | None) -> None:
        """Register this worker's state with a new event log.

        A member that holds the state passes `caught_up`.
        """

    def publish_record(self, record: StepsCommitted, on_stored: Callable[[], None]) -> None:  # noqa: ARG002 - It is discarded.
        """Publish a ledger record, and call `on_stored` on any thread once it is stored."""
        on_stored()

    def span(
        self,
        name: str,
        started: float,
        ended: float,
        trace: str,
        *,
        error: str = "",
        **attributes: str | int | float,
    ) -> None:
        """Record a span of a trace. The times are seconds on the monotonic clock."""

    def step(self, step_trace: StepTrace) -> None:
        """Record the trace spans of a training step that was sampled for tracing."""

    def close(self) -> None:
        """Stop publishing ledger records. `post` remains usable."""


class _JoinTrace:
    """The trace of a worker's join, from its registration to its first commit.

    Attributes:
        context: The trace's context, which is empty between two joins.
    """

    def __init__(self, worker: str, context: str, start_ns: int) -> None:
        self.context = context
        self._worker = worker
        self._start_ns = start_ns
        self._has_registered = False

    def on_registered(self) -> None:
        """End the preparation, or start a new trace if the worker returns after an eviction."""
        now = time.time_ns()
        if self._has_registered:
            root = telemetry.Root("worker.returned", attributes={"worker": self._worker})
            root.send()
            self.context = root.trace
        else:
            telemetry.add(self.context, "worker.prepare", self._start_ns, now)
        self._has_registered = True
        self._start_ns = now

    def on_caught_up(self, event: WorkerCaughtUp) -> None:
        """Record the spans of the state transfer and of the catch-up."""
        now = time.time_ns()
        synced = now - int(event.seconds * 1e9)
        telemetry.add(self.context, "worker.sync", self._start_ns, synced)
        telemetry.add(self.context, "worker.catch_up", synced, now, attributes={"step": event.step})

    def end(self) -> None:
        """Add no further spans until the next registration."""
        self.context = ""


class _LedgerPublisher:
    """Publishes ledger records in order, on a background thread."""

    def __init__(self, bus: BusThread, context: WorkerContext) -> None:
        self._bus = bus
        self._job = context.job
        self._worker = context.worker
        # The queue of the ledger thread. None stops the thread.
        self._records: queue.SimpleQueue[_PendingRecord | None] = queue.SimpleQueue()
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._publish_loop, name="ledger", daemon=True)
        self._thread.start()

    def put(self, record: StepsCommitted, on_stored: Callable[[], None]) -> None:
        """Queue a record."""
        self._records.put((record, on_stored))

    def close(self) -> None:
        """Stop the thread, and drop the remaining records."""
        self._closed.set()
        self._records.put(None)
        self._thread.join(_CLOSE_TIMEOUT)

    def _publish_loop(self) -> None:
        while (item := self._records.get()) is not None:
            self._publish(*item)

    def _publish(self, record: StepsCommitted, on_stored: Callable[[], None]) -> None:
        """Retry until the record is stored or the sink closes.

        A rejected record cannot be skipped, because an acknowledgment covers all earlier steps.
        Skipping would not help either: `LedgerQueue` limits the size of a record, and other causes,
        such as a missing permission, also apply to the later records.
        """
        steps = f"{record.first}-{record.last}"
        message_id = f"ledger/{record.run}/{steps}/{record.generation}/{self._worker}"
        has_warned = False
        while not self._closed.is_set():
            try:
                self._bus.publish(self._job, record, id=message_id, timeout=_PUBLISH_TIMEOUT)
            except ReknitError as error:
                if _is_outage(error):
                    # No pause is needed: the timeout has expired, or the event log was replaced.
                    continue
                if not has_warned:
                    _log.warning(
                        "the broker rejected a ledger record; retrying",
                        steps=steps,
                        reason=str(error),
                    )
                    has_warned = True
                self._closed.wait(_REJECTION_PAUSE)
            else:
                on_stored()
                return


def _is_outage(error: ReknitError) -> bool:
    # `Unauthorized` is a subclass of `ControlPlaneUnreachable`, but it reports a rejection.
    return isinstance(error, ControlPlaneUnreachable) and not isinstance(error, Unauthorized)


class BusEventSink(EventSink):
    """Publishes a worker's events and ledger records to the broker, and records its spans.

    Args:
        join_start: The time at which the script asked to join, in nanoseconds since the epoch.
    """

    def __init__(self, bus: BusThread, context: WorkerContext, *, join_start: int) -> None:
        self._bus = bus
        self._job = context.job
        self._run = context.run
        self._join_trace = _JoinTrace(context.worker, context.trace, join_start)
        # The latest event of each registration type, which `register_again` repeats in order.
        self._registration: dict[type[Event], Event] = {}

        self._registration_lock = threading.Lock()
        self._ledger = _LedgerPublisher(bus, context)

    @property
    def offline(self) -> bool:
        """Whether the broker is unreachable."""
        return not self._bus.connected

    def post(self, event: Event, *, trace: str = "") -> None:
        """Queue an event.

        `WorkerRegistered` and `WorkerCaughtUp` belong to the trace of the worker's join, and
        `CheckpointCommitted` starts a new trace. `trace` applies only to the other events.
        """
        with self._registration_lock:
            if isinstance(event, WorkerRegistered):
                self._registration.clear()
            if isinstance(event, _REGISTRATION_EVENTS):
                self._registration[type(event)] = event

        match event:
            case WorkerRegistered():
                self._join_trace.on_registered()
                trace = self._join_trace.context
            case WorkerCaughtUp():
                trace = self._join_trace.context
                self._join_trace.on_caught_up(event)
            case CheckpointCommitted():
                started = time.time_ns() - int(event.seconds * 1e9)
                root = telemetry.Root(
                    "checkpoint", at=started, attributes={"step": event.step, "bytes": event.bytes}
                )
                root.end()
                trace = root.trace
        self._bus.post(self._job, event, trace=trace)

    def register_again(self, caught_up: WorkerCaughtUp | None) -> None:
        """Register this worker's state with a new event log.

        A member that holds the state passes `caught_up`.
        """
        with self._registration_lock:  # A newer event must not overtake these.
            if caught_up is not None:
                self._registration[WorkerCaughtUp] = caught_up
            for event in self._registration.values():
                self._bus.post(self._job, event, trace=self._join_trace.context)

    def publish_record(self, record: StepsCommitted, on_stored: Callable[[], None]) -> None:
        """Publish a ledger record, and call `on_stored` on another thread once it is stored."""
        self._ledger.put(record, on_stored)

    def span(
        self,
        name: str,
        started: float,
        ended: float,
        trace: str,
        *,
        error: str = "",
        **attributes: str | int | float,
    ) -> None:
        """Record a finished trace span.

        The span of this worker's first commit also ends the trace of its join.
        """
        traces = [trace]
        if name == _FIRST_COMMIT_SPAN:
            if not telemetry.same(self._join_trace.context, trace):
                traces.append(self._join_trace.context)
            self._join_trace.end()

        offset = time.time() - time.monotonic()
        start_ns = int((started + offset) * 1e9)
        end_ns = int((ended + offset) * 1e9)
        for parent in traces:
            telemetry.add(parent, name, start_ns, end_ns, error=error, attributes=attributes)

    def step(self, step_trace: StepTrace) -> None:
        """Record the spans of a step, under a trace ID that all workers derive independently."""
        attributes: dict[str, str | int | float | bool] = {
            "step": step_trace.step,
            "generation": step_trace.generation,
        }
        name = f"{self._run}/{step_trace.step}/{step_trace.generation}"
        root = telemetry.Root("step", at=step_trace.started, attributes=attributes, named=name)
        if step_trace.records_root:
            root.end()

        for phase in step_trace.phases:
            attributes = {}
            if phase.slot is not None:
                attributes["slot"] = phase.slot
            telemetry.add(root.trace, phase.name, phase.started, phase.ended, attributes=attributes)

    def close(self) -> None:
        """Stop the thread that publishes sample ledger records.

        Other workers publish any remaining records.
        """
        self._ledger.close()
