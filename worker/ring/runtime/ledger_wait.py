"""Waits until the broker has stored a worker's records of its committed steps."""

from __future__ import annotations

import time

from reknit.network.links.connect_neighbors import MembershipChangedError

from .driver import RingDriver

LEDGER_TIMEOUT = 120.0
"""Seconds to wait at the end of a run for the broker to store the last sample ledger records."""
_OFFLINE_GRACE_FRACTION = 0.1
"""The fraction of its grace period that a leaving worker waits for an unreachable broker before it
saves. The rest of the period remains for that save.
"""
_LEDGER_POLL_INTERVAL = 0.25


def store_ledger(driver: RingDriver) -> None:
    """Publish the remaining records, and wait until they are stored or the wait times out."""
    start = time.monotonic()
    with driver.lock:  # No notification may be lost between a check and the wait.
        driver.ledger.flush()
        while not driver.ledger.empty:
            if time.monotonic() - start >= _ledger_timeout(driver):
                return
            if driver.interrupted():
                raise MembershipChangedError(
                    "the membership changed while the ledger was being stored"
                )
            driver.wait(_LEDGER_POLL_INTERVAL)


def _ledger_timeout(driver: RingDriver) -> float:
    if driver.state.leave_reason is not None and driver.sink.offline:
        return min(LEDGER_TIMEOUT, _OFFLINE_GRACE_FRACTION * driver.context.grace)
    return LEDGER_TIMEOUT
