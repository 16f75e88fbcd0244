"""Deletes the events and ledger records of finished jobs. `JobAge` has the rules.

An expiry is irreversible, and has three steps:

1. Delete the job's ledger records. If the service dies now, the job is still due at the next check.
2. Publish `job.expired`, which marks the job's events as obsolete.
3. Delete the obsolete events. If the service dies first, the next check finds the mark.

A user may submit the job again at any time. Both deletions are therefore bounded by a sequence
number, and the job's lifecycle is read again before each of them.
"""

from __future__ import annotations

import asyncio
import time
from collections import defaultdict

from reknit._utils import log
from reknit._utils.errors import ReknitError
from reknit.bus.bus import Bus
from reknit.events import JobExpired, LeaseGranted, StepsCommitted
from reknit.job.run.lifecycle import JobAge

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
                bus, time.monotonic() + bus.clock_offset, may_start_expiry=not is_first_check
            )
        except ReknitError as error:
            _log.warning(
                "failed to delete the events of finished jobs; will retry", reason=str(error)
            )
        is_first_check = False
        await asyncio.sleep(_CHECK_INTERVAL)


async def expire_jobs(bus: Bus, now: float, *, may_start_expiry: bool = True) -> None:
    """Expire the jobs that are due, and complete any interrupted expiry.

    Args:
        bus: The connection to the broker.
        now: The current time on the broker's clock.
        may_start_expiry: If False, only delete the events that are already marked as obsolete (step
            3).
    """
    event_log = bus.event_log_id
    for job, age in (await _read_ages(bus, "*", now)).items():
        obsolete_through = age.obsolete_through
        is_due = may_start_expiry and age.is_due(now)
        # The event log is the only store of the progress and the results of `reknit.lease`.
        if is_due and await bus.last(job, LeaseGranted) is None:
            await _delete_ledger_and_mark_expired(bus, job, now)
            # Only the order in the log shows whether a new submission has preceded the mark.
            ages = await _read_ages(bus, job, now)
            obsolete_through = ages[job].obsolete_through
        if obsolete_through is not None:
            await bus.delete_events(job, obsolete_through, event_log)


async def _delete_ledger_and_mark_expired(bus: Bus, job: str, now: float) -> None:
    """Perform steps 1 and 2 of an expiry, unless the job has been submitted again."""
    # Read the record before the age. If the job is still due afterward, no new run existed when
    # the record was read, so the deletion cannot reach the records of a new run.
    record = await bus.last(job, StepsCommitted)
    age = (await _read_ages(bus, job, now))[job]
    if not age.is_due(now):
        return
    if record is not None:
        await bus.delete_records(job, record.seq)
    await bus.publish(job, JobExpired(run=age.run_state.run), id=age.run_state.run)
    _log.info("the events of a finished job have expired", job=job)


async def _read_ages(bus: Bus, job: str, now: float) -> dict[str, JobAge]:
    """Replay the lifecycle events of one job, or of all jobs if `job` is `*`."""
    ages: dict[str, JobAge] = defaultdict(JobAge)
    for received in await bus.backlog(job=job, areas=_LIFECYCLE):
        ages[received.job].apply(received.event, received.seq, received.stored, now)
    return ages
