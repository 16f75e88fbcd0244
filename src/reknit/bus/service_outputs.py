"""Publishes the events of a service's decisions, and performs their actions."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Hashable

from reknit import telemetry
from reknit._utils import log
from reknit._utils.errors import ControlPlaneUnreachable, LogReplaced, StaleWorld
from reknit.events import kind_of

from .bus import Bus
from .reducer_types import Publication, ReducerInput

_PUBLISH_TIMEOUT = 5.0

_log = log.get("service")


class OutputQueue:
    """Performs outputs in order. A failed one is dropped, and the reducer may request it again."""

    def __init__(self, job: str) -> None:
        self._job = job
        self._pending: dict[Hashable, Callable[[], Awaitable[None]]] = {}
        self.task: asyncio.Task[None] | None = None

    def add(self, key: Hashable, perform: Callable[[], Awaitable[None]]) -> bool:
        """Queue an output unless one with an equal key is pending, and return whether it is new."""
        if key in self._pending:
            return False
        if not self._pending:
            self.task = asyncio.create_task(self._run())
        self._pending[key] = perform
        return True

    def cancel(self) -> None:
        """Drop all outputs, even if the current one makes this call because the log is lost."""
        self._pending.clear()  # A task that cancels itself runs until it is next suspended.
        if self.task:
            self.task.cancel()

    async def _run(self) -> None:
        while self._pending:
            key = next(iter(self._pending))
            try:
                await self._pending[key]()
            except Exception as error:  # noqa: BLE001 - must not block later outputs
                _log.error("failed to carry out a decision", job=self._job, exc_info=error)
            self._pending.pop(key, None)


async def publish(bus: Bus, publication: Publication, cause: ReducerInput, reason: str) -> None:
    """Publish an event unless it has expired, and record a span in its trace."""
    job = cause.job
    kind = kind_of(publication.event)
    timeout = _PUBLISH_TIMEOUT
    if publication.ttl is not None:
        timeout = min(timeout, cause.now + publication.ttl - time.monotonic())
    if timeout <= 0:
        _log.warning("the event could not be published before its deadline", job=job, kind=kind)
        return

    started = time.time_ns()
    trace = cause.trace
    root = None
    error = publication.error
    if publication.trace:
        trace = publication.trace
    elif publication.trace_name:
        trace = telemetry.Root("", named=publication.trace_name).trace
    elif publication.new_trace:
        root = telemetry.Root(
            publication.new_trace, at=started, error=error, attributes={"job": job}
        )
        trace = root.trace
    try:
        await bus.publish(
            job,
            publication.event,
            id=publication.id,
            expect_last=publication.expect_last,
            trace=trace,
            timeout=timeout,
        )
    except (StaleWorld, LogReplaced) as conflict:
        # The root is not sent, so that an instance that loses leaves no empty trace.
        _log.debug("dropped an obsolete decision", job=job, kind=kind, reason=str(conflict))
        return
    except ControlPlaneUnreachable as failure:
        # The event may have been stored anyway, in which case other processes continue the trace.
        error = str(failure)
        _log.warning(
            "failed to publish an event; will retry if it is still needed",
            job=job,
            kind=kind,
            reason=error,
        )
    if root:
        root.send()
    attributes = {"job": job, "kind": kind, "id": publication.id, "reason": reason}
    for subject, name in publication.failed:  # A viewer sorts these before the decision.
        telemetry.add(trace, name, started - 1000, started, error=error or reason, service=subject)
    name = publication.span or f"publish {kind}"
    telemetry.add(trace, name, started, time.time_ns(), error=error, attributes=attributes)
