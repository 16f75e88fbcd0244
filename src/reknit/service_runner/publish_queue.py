"""What a service has decided to say: published one after the other, nothing twice while it is under way."""

from __future__ import annotations

import asyncio
import time

from reknit.bus.bus import Bus
from reknit.events import kind_of
from reknit.runtime import log, telemetry
from reknit.runtime.errors import ControlPlaneUnreachable, StaleWorld, Unauthorized

from .reducer_types import Publication, TraceStart

_DEADLINE = 5.0


class Publications:
    """The publications of one service; what fails is logged, and the reducer may ask again."""

    def __init__(self, bus: Bus, span: str) -> None:
        self._bus = bus
        self._span = span
        self._log = log.get("service")
        self._queue: asyncio.Queue[tuple[str, Publication, str, str, float]] = asyncio.Queue()
        self.under_way: set[tuple[str, str, str]] = set()  # job, kind and id of what is neither published nor given up

    @property
    def waiting(self) -> int:
        """How many have not begun yet."""
        return self._queue.qsize()

    def ask(self, job: str, out: Publication, trace: str, reason: str) -> bool:
        """Publish it, after all that was asked for before; False if the same is under way already.

        `trace` is that of what it follows from, "": of nothing, or it opens one of its own. `reason`: why, for the
        trace.
        """
        key = (job, kind_of(out.event), out.id)
        if key in self.under_way:
            return False
        self.under_way.add(key)
        until = float("inf") if out.within is None else time.monotonic() + out.within
        self._queue.put_nowait((job, out, trace, reason, until))
        return True

    async def run(self) -> None:
        """Publish, until cancelled."""
        while True:
            job, out, trace, reason, until = await self._queue.get()
            kind = kind_of(out.event)
            deadline = min(_DEADLINE, until - time.monotonic())
            try:
                if deadline <= 0.0:
                    raise ControlPlaneUnreachable("what it was decided on is too long ago")
                await self._publish(job, out, trace, reason, deadline)
            except StaleWorld as error:
                self._log.debug("somebody was faster", job=job, kind=kind, reason=str(error))
            except Unauthorized as error:
                self._log.error("forbidden", job=job, kind=kind, reason=str(error))
            except ControlPlaneUnreachable as error:
                self._log.warning("not published, will be decided again", job=job, kind=kind, reason=str(error))
            except Exception as error:  # noqa: BLE001 - one bad publication must not end all that follow
                self._log.error("not published", job=job, kind=kind, exc_info=error)
            finally:
                self.under_way.discard((job, kind, out.id))
                self._queue.task_done()

    async def all_done(self) -> None:
        """Wait until nothing is under way."""
        await self._queue.join()

    async def _publish(self, job: str, out: Publication, trace: str, reason: str, deadline: float) -> None:
        began = time.time_ns()
        root = None if trace or out.opens is None else _root(job, out.opens, began)
        parent = root.trace if root else trace
        try:
            await self._bus.publish(
                job, out.event, id=out.id, expect_last=out.expect_last, trace=parent, deadline=deadline
            )
        except ControlPlaneUnreachable:
            if root:
                root.send()  # it may be stored all the same, and others go on with the trace
            raise
        if root:
            root.send()
        about = {"job": job, "kind": kind_of(out.event), "id": out.id, "reason": reason}
        telemetry.add(parent, self._span, began, time.time_ns(), error=out.error, attributes=about)


def _root(job: str, opening: TraceStart, now: int) -> telemetry.Root:
    # a clock that is ahead of ours must not put the cause behind what follows from it
    at = min(int(opening.since * 1e9) or now, now)
    return telemetry.Root(opening.name, at=at, error=opening.error, attributes={"job": job})
