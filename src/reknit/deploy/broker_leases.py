"""Renews and reads the lease of a job's broker, on storage that may be slow or hang."""

from __future__ import annotations

import contextlib
import functools
import itertools
import threading
import time
from concurrent.futures import Future, wait

from reknit._utils.errors import ReknitError
from reknit.checkpoint.broker_records import BrokerRecords
from reknit.checkpoint.commit import RunRecords
from reknit.checkpoint.storage import in_background
from reknit.job.run.failover import RENEW_SECONDS, BrokerLease, BrokerRecord, BrokerWatch
from reknit.job.run.terms import LauncherLease

_RELEASE_TIMEOUT = 3.0  # This can be short, because a lease that is not released expires.
_RELEASE_ATTEMPTS = 3
_READ_PATIENCE = RENEW_SECONDS / 2  # A reading that takes longer than a renewal would not count.


class Renewals:
    """Renews a lease on a thread, because a start of the broker blocks the event loop."""

    def __init__(self, records: BrokerRecords, record: BrokerRecord) -> None:
        self._finished_run = ""
        self._released = threading.Event()
        self._done = in_background(lambda: self._renew(records, record))

    def release(self, finished_run: str) -> None:
        """Mark the lease as released, and wait briefly for that."""
        self._finished_run = finished_run
        self._released.set()
        with contextlib.suppress(TimeoutError):
            self._done.result(_RELEASE_TIMEOUT)

    def _renew(self, records: BrokerRecords, record: BrokerRecord) -> None:
        counts = itertools.count()
        while not self._released.is_set():
            with contextlib.suppress(ReknitError, OSError):  # The term's lease reports an outage.
                records.renew(record, BrokerLease(renewals=next(counts)))
            self._released.wait(RENEW_SECONDS)

        last = BrokerLease(renewals=next(counts), is_released=True, finished_run=self._finished_run)
        for _ in range(_RELEASE_ATTEMPTS):
            with contextlib.suppress(ReknitError, OSError):
                records.renew(record, last)
                return
            time.sleep(RENEW_SECONDS)  # Some stores refuse a second write within this time.


class LeaseReader:
    """Passes the latest record and the leases to a `BrokerWatch`, without waiting for a lease.

    Lustre and CephFS block the readers of a file for minutes after its writer has died. A lease
    that hangs while its record is readable therefore counts as unchanged.
    """

    def __init__(self, records: BrokerRecords, terms: RunRecords) -> None:
        self._records = records
        self._terms = terms
        self._lease: Future[BrokerLease | None] | None = None
        self._census: Future[dict[str, LauncherLease | None]] | None = None

    @property
    def is_stalled(self) -> bool:
        """Whether the latest reading lacks the lease, whose host may have renewed it."""
        return self._lease is not None

    def update(self, watch: BrokerWatch, secret_tag: str) -> None:
        """Apply one reading. This may block, or raise `OSError` or a `ReknitError`."""
        record, lease = self._records.latest(), watch.lease
        if record != watch.record:
            lease = self._lease = self._census = None
        if record is not None:
            self._lease = self._lease or in_background(
                functools.partial(self._records.lease, record)
            )
            if wait([self._lease], _READ_PATIENCE).done:
                finished, self._lease = self._lease, None
                lease = finished.result()
        watch.observe(record, lease, time.monotonic())

        if self._census is None and watch.is_census_due(time.monotonic(), secret_tag):
            self._census = in_background(lambda: self._terms.leases(self._terms.latest_term()))
        if self._census is not None and self._census.done():
            census, self._census = self._census, None
            watch.count_nodes(census.result(), time.monotonic())
