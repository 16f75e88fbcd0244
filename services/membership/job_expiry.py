"""Deletes the events and ledger records of finished jobs. `reknit.job.run.expiry` has the rules."""

from __future__ import annotations

import asyncio
import time
from collections import defaultdict

from reknit._utils import log
from reknit._utils.errors import ReknitError
from reknit.bus.bus import Bus
from reknit.events import JobExpired, LeaseGranted, StepsCommitted
from reknit.job.run import expiry

_CHECK_INTERVAL = 600.0
_LIFECYCLE = ("job.requested", "job.submitted", "job.finished", "job.expired")

_log = log.get("expiry")


async def expire_periodically(bus: Bus) -> None:
    """Expire finished jobs until the task is canceled."""
    # The first check only completes interrupted expiries, because this service may be about to
    # resume an old job.
    is_first_check = True
    while True:
        try:
            await expire_jobs(
                bus, time.monotonic() + bus.clock_offset, may_begin=not is_first_check
            )
        except ReknitError as error:
            _log.warning(
                "failed to delete the events of finished jobs; will retry", reason=str(error)
            )
        is_first_check = False
        await asyncio.sleep(_CHECK_INTERVAL)


async def expire_jobs(bus: Bus, now: float, *, may_begin: bool = True) -> None:
    """Expire the jobs that are due at broker time `now`, and complete any interrupted expiry."""
    event_log = bus.event_log_id
    for job, age in (await _read_ages(bus, "*", now)).items():
        obsolete_through = age.obsolete_through
        is_due = may_begin and expiry.is_due(age, now)
        # The event log is the only store of the progress and the results of `reknit.lease`.
        if is_due and await bus.last(job, LeaseGranted) is None:
            await _announce(bus, job, now)
            ages = await _read_ages(bus, job, now)
            obsolete_through = ages[job].obsolete_through
        if obsolete_through is not None:
            await bus.delete_events(job, obsolete_through, event_log)


async def _announce(bus: Bus, job: str, now: float) -> None:
    record = await bus.last(job, StepsCommitted)
    age = (await _read_ages(bus, job, now))[job]
    if not expiry.is_due(age, now):
        return  # The job has been submitted again, so the record may belong to its new run.
    if record is not None:
        await bus.delete_records(job, record.seq)
    await bus.publish(job, JobExpired(run=age.run_state.run), id=age.run_state.run)
    _log.info("the events of a finished job have expired", job=job)


async def _read_ages(bus: Bus, job: str, now: float) -> dict[str, expiry.JobAge]:
    ages: dict[str, expiry.JobAge] = defaultdict(expiry.JobAge)
    for received in await bus.backlog(job=job, areas=_LIFECYCLE):
        ages[received.job] = expiry.apply(
            ages[received.job], received.event, received.seq, received.stored, now
        )
    return ages
