"""The queue that publishes a service's events in order and deduplicates pending events."""

from __future__ import annotations

import asyncio
import math
import time
from typing import NamedTuple

from reknit import telemetry
from reknit._utils import log
from reknit._utils.errors import ControlPlaneUnreachable, LogReplaced, StaleWorld, Unauthorized
from reknit.bus.bus import Bus
from reknit.events import kind_of

from .reducer_types import Publication, TraceStart

_PUBLISH_TIMEOUT = 5.0


class _Entry(NamedTuple):
    job: str
    publication: Publication
    trace: str
    reason: str
    expires_at: float  # On the monotonic clock.


class PublishQueue:
    """Publishes a service's events to the event log in order.

    The owner runs `run` as a task, calls `enqueue` on the same event loop, and awaits `all_done`
    before it cancels the task. An event that cannot be published is logged and dropped. The service
    queues it again if the event is still needed.

    Args:
        bus: The connection to the broker, which the caller closes.
        span: The name of the tracing span that is recorded for each published event.
    """

    def __init__(self, bus: Bus, span: str) -> None:
        self._bus = bus
        self._span = span
        self._log = log.get("service")
        self._queue: asyncio.Queue[_Entry] = asyncio.Queue()
        # Job, event type and ID of each queued or in-flight event.
        self.pending: set[tuple[str, str, str]] = set()

    @property
    def waiting(self) -> int:
        """The number of queued events, excluding the one that is being sent."""
        return self._queue.qsize()

    def enqueue(self, job: str, publication: Publication, trace: str, reason: str) -> bool:
        """Queue an event to be published to the event log.

        Return False if the same event is already pending.

        `trace` is the traceparent of the cause; it is empty if there is none or the event starts a
        new trace. `reason` is recorded in the span.
        """
        key = (job, kind_of(publication.event), publication.id)
        if key in self.pending:
            return False

        self.pending.add(key)
        expires_at = math.inf
        if publication.ttl is not None:
            expires_at = time.monotonic() + publication.ttl
        self._queue.put_nowait(_Entry(job, publication, trace, reason, expires_at))
        return True

    def clear(self) -> None:
        """Discard the queued events, because they were derived from a lost event log."""
        self.pending.clear()
        while not self._queue.empty():
            self._queue.get_nowait()
            self._queue.task_done()

    async def run(self) -> None:
        """Publish queued events until the task is canceled."""
        while True:
            job, publication, trace, reason, expires_at = await self._queue.get()
            kind = kind_of(publication.event)
            timeout = min(_PUBLISH_TIMEOUT, expires_at - time.monotonic())
            try:
                if timeout <= 0.0:
                    raise ControlPlaneUnreachable(
                        "the event could not be published before its deadline"
                    )
                await self._publish(job, publication, trace, reason, timeout)
            except LogReplaced:
                self._log.debug(
                    "dropped a decision about an event log that is lost", job=job, kind=kind
                )
            except StaleWorld as error:
                self._log.debug(
                    "compare-and-set conflict: another instance published first",
                    job=job,
                    kind=kind,
                    reason=str(error),
                )
            except Unauthorized as error:
                self._log.error(
                    "not authorized to publish an event", job=job, kind=kind, reason=str(error)
                )
            except ControlPlaneUnreachable as error:
                self._log.warning(
                    "failed to publish an event; will retry if it is still needed",
                    job=job,
                    kind=kind,
                    reason=str(error),
                )
            except Exception as error:  # noqa: BLE001 - one failed publication must not stop the queue
                self._log.error("failed to publish an event", job=job, kind=kind, exc_info=error)
            finally:
                self.pending.discard((job, kind, publication.id))
                self._queue.task_done()

    async def all_done(self) -> None:
        """Wait until all queued events have been published or dropped."""
        await self._queue.join()

    async def _publish(
        self, job: str, publication: Publication, trace: str, reason: str, timeout: float
    ) -> None:
        """Publish one event and record its span.

        The root span of a new trace is sent only if the event may have been stored, so that an
        instance that loses a compare-and-set leaves no empty trace.
        """
        started_ns = time.time_ns()
        root = None
        parent = trace
        if not trace and publication.new_trace is not None:
            root = _root(job, publication.new_trace, started_ns)
            parent = root.trace

        try:
            await self._bus.publish(
                job,
                publication.event,
                id=publication.id,
                expect_last=publication.expect_last,
                trace=parent,
                timeout=timeout,
            )
        except ControlPlaneUnreachable:
            if root:
                # The event may have been stored anyway, in which case others continue the trace.
                root.send()
            raise

        if root:
            root.send()
        attributes = {
            "job": job,
            "kind": kind_of(publication.event),
            "id": publication.id,
            "reason": reason,
        }
        telemetry.add(
            parent,
            self._span,
            started_ns,
            time.time_ns(),
            error=publication.error,
            attributes=attributes,
        )


def _root(job: str, start: TraceStart, now: int) -> telemetry.Root:
    at = now
    if start.since:
        # Clamp the start time, because the publisher's clock may be ahead of the local clock.
        at = min(int(start.since * 1e9), now)
    return telemetry.Root(start.name, at=at, error=start.error, attributes={"job": job})
