"""Measures an outage by the leases that a launcher renews, so that a test needs no clock."""

from __future__ import annotations

from reknit.checkpoint.commit import RunRecords
from reknit.job.run.failover import EXPIRY_IF_SILENT
from reknit.job.run.terms import RENEW_SECONDS


class Disconnection:
    """The time for which a job's only follower has had no broker."""

    def __init__(self, checkpoint_dir: str, job: str) -> None:
        self._records = RunRecords.at(checkpoint_dir, job)
        self._renewals: set[int] = set()

    def exceeds_expiry(self) -> bool:
        """Return whether the earlier calls have spanned twice the expiry of a silent host."""
        for lease in self._records.leases(self._records.latest_term()).values():
            if lease and lease.state == "disconnected":
                self._renewals.add(lease.renewals)
        return (len(self._renewals) - 1) * RENEW_SECONDS >= 2 * EXPIRY_IF_SILENT
