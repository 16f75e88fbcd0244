"""The session's way out: events, ledger records and spans through the worker's bus thread."""

from __future__ import annotations

import queue
import threading
import time
from collections.abc import Callable

from reknit.bus.bus_thread import BusThread
from reknit.config.child_process_env import WorkerContext
from reknit.events import CheckpointFailed, CheckpointWritten, Event, StepsCommitted, WorkerCaughtUp, WorkerRegistered
from reknit.runtime import telemetry
from reknit.runtime.errors import ControlPlaneUnreachable

from .event_sink import Outlet
from .step_timeline import StepTold

_DEADLINE = 30.0


class BusOutlet(Outlet):
    """Publishes for one worker; ledger records through a thread of their own, which waits for the broker's word.

    Args:
        since: when the script asked to join, nanoseconds since the epoch.
    """

    def __init__(self, bus: BusThread, context: WorkerContext, *, since: int) -> None:
        self._bus, self._job, self._worker, self._run = bus, context.job, context.worker, context.run
        self._coming = context.trace  # the story of this worker's coming, which ends with its first commit
        self._since, self._registered = since, False
        self._saving = "", ""
        self._records: queue.SimpleQueue[tuple[StepsCommitted, Callable[[], None]] | None] = queue.SimpleQueue()
        self._closed = False
        self._thread = threading.Thread(target=self._store, name="ledger", daemon=True)
        self._thread.start()

    @property
    def offline(self) -> bool:
        """Whether the broker is unreachable."""
        return not self._bus.connected

    def post(self, event: Event, *, trace: str = "") -> None:
        """Publish through the outbox; what this worker's coming consists of is told in its trace."""
        match event:
            case WorkerRegistered():
                trace = self._comes()
            case WorkerCaughtUp(seconds=seconds):
                trace = self._coming
                now = time.time_ns()
                learned = now - int(seconds * 1e9)
                telemetry.add(trace, "worker.learn", self._since, learned)
                telemetry.add(trace, "worker.catch_up", learned, now, attributes={"step": event.step})
            case CheckpointWritten() | CheckpointFailed():
                trace = self._writes(event)
        self._bus.post(self._job, event, trace=trace)

    def saves(self, checkpoint: str, trace: str) -> None:
        """A checkpoint was asked for: what is written of it is told in this trace (any thread)."""
        self._saving = checkpoint, trace

    def _writes(self, event: CheckpointWritten | CheckpointFailed) -> str:
        checkpoint, trace = self._saving
        if event.checkpoint != checkpoint:
            return ""
        now = time.time_ns()
        if isinstance(event, CheckpointWritten):
            began = now - int(event.seconds * 1e9)
            telemetry.add(trace, "checkpoint.write", began, now, attributes={"file": event.file, "bytes": event.bytes})
        else:
            telemetry.add(trace, "checkpoint.write", now, now, error=event.reason)
        return trace

    def _comes(self) -> str:
        """Begin to wait to be let in; a worker that was left out although it lives begins a story of its own."""
        now = time.time_ns()
        if self._registered:
            root = telemetry.Root("worker.returned", attributes={"worker": self._worker})
            root.send()
            self._coming = root.trace
        else:
            telemetry.add(self._coming, "worker.prepare", self._since, now)
        self._registered, self._since = True, now
        return self._coming

    def store(self, record: StepsCommitted, stored: Callable[[], None]) -> None:
        """Publish a ledger record; `stored` is called on the ledger thread once it is on disk."""
        self._records.put((record, stored))

    def span(
        self, name: str, began: float, ended: float, trace: str, *, error: str = "", **attributes: str | int | float
    ) -> None:
        """Record a span that is over; our first commit also ends our coming, if the world had another reason."""
        traces, ahead = [trace], time.time() - time.monotonic()
        if name == "ring.first_commit":
            if not telemetry.same(self._coming, trace):
                traces.append(self._coming)
            self._coming = ""
        for one in traces:
            begin, end = (int((seconds + ahead) * 1e9) for seconds in (began, ended))
            telemetry.add(one, name, begin, end, error=error, attributes=attributes)

    def step(self, told: StepTold) -> None:
        """Record a step: its trace has the same name on all workers, so nobody has to be told of it."""
        about: dict[str, str | int | float | bool] = {"step": told.step, "generation": told.generation}
        name = f"{self._run}/{told.step}/{told.generation}"
        root = telemetry.Root("step", at=told.began, attributes=about, named=name)
        if told.opens:
            root.end()
        for phase in told.phases:
            slot: dict[str, str | int | float | bool] = {"slot": phase.slot} if phase.slot >= 0 else {}
            telemetry.add(root.trace, phase.name, phase.began, phase.ended, attributes=slot)

    def close(self) -> None:
        """End the ledger thread; what it has not stored, another worker stores, or nobody was to know."""
        self._closed = True
        self._records.put(None)
        self._thread.join(2.0)

    def _store(self) -> None:
        while (item := self._records.get()) is not None:
            record, stored = item
            name = f"ledger/{record.run}/{record.first}-{record.last}/{record.generation}/{self._worker}"
            while not self._closed:
                try:
                    self._bus.publish(self._job, record, id=name, deadline=_DEADLINE)
                except ControlPlaneUnreachable:
                    continue
                stored()
                break
