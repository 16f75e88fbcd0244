"""A job's state as its log and heartbeats tell it, for verbs that show it or ask something of the job."""

from __future__ import annotations

import contextlib
import time
from collections.abc import AsyncIterator
from typing import Any

from reknit.config.settings import Settings
from reknit.runtime.errors import UsageError
from reknit.status.fold import hear, see
from reknit.status.json_report import report
from reknit.status.status import Status

from .job_reader import JobReader, looking

_LISTEN = 0.6


async def status_of(look: JobReader) -> tuple[Status, bool]:
    """Fold a job's log and heartbeats; True if a launcher of it is there."""
    found = Status(look.job)
    for received in await look.log():
        found = see(found, received.event, time.monotonic(), received.time, received.seq)
    if found.finished is not None:
        return found, False
    pulses = await look.pulses(_LISTEN)
    for pulse in pulses:
        found = hear(found, pulse, time.monotonic())
    live = bool(pulses) or bool(await look.alive(list(found.nodes)))
    return found, live


def told_of(found: Status, *, live: bool) -> dict[str, Any]:
    """A job's state as plain values; a run that nobody runs any more is `interrupted`."""
    told = report(found, time.monotonic() if live else None)
    if not live and found.spec is not None and found.finished is None:
        told["state"] = "interrupted"
    return told


@contextlib.asynccontextmanager
async def acting(settings: Settings, *, must_live: bool = True) -> AsyncIterator[tuple[JobReader, Status, bool]]:
    """Reach a job whose run is not over, to say something to its log; who has to do it hears it there.

    Gives the job, its state, and whether somebody runs it, which must be by default.
    """
    async with looking(settings) as look:
        found, live = await status_of(look)
        if found.spec is None:
            raise UsageError(f"job {look.job!r} was never submitted")
        if found.finished is not None:
            raise UsageError(
                f"job {look.job!r} is over: {found.finished.outcome}",
                hint=f"`reknit run --job {look.job} …` runs it again",
            )
        if must_live and not live:
            raise UsageError(
                f"nobody runs job {look.job!r} now: it was interrupted",
                hint=f"go on with it by the same `reknit run --job {look.job} …`, or end it: "
                f"reknit stop --job {look.job}",
            )
        yield look, found, live
