"""A node with a different secret replaces a broker only if no node of the job needs it."""

from __future__ import annotations

import pytest

from reknit.events import JobSubmitted
from reknit.job.run.failover import BrokerLease, BrokerRecord, BrokerWatch
from reknit.job.run.terms import LauncherLease

RECORD = BrokerRecord(number=1, address="a:1", server_name="s", node="a", secret_tag="aaaa")


def verdicts(lease: BrokerLease, tag: str, *, has_survivor: bool) -> list[str]:
    """Return the verdicts of a new node in each second after the broker has exited."""
    watch, found = BrokerWatch("", JobSubmitted("r", "train.py")), []
    for now in range(60):
        if watch.is_census_due(now, tag):
            renewals = now if has_survivor else 0
            peer = LauncherLease(node="b", renewals=renewals, state="disconnected", broker="")
            watch.count_nodes({"b": peer}, now)
        watch.observe(RECORD, lease, now)
        found.append(watch.verdict("refused", tag))
    return found


@pytest.mark.parametrize("is_released", [False, True], ids=["lost", "handed-over"])
def test_different_secret_waits_for_survivors(is_released: bool) -> None:
    lease = BrokerLease(renewals=1, is_released=is_released)
    assert set(verdicts(lease, "bbbb", has_survivor=True)) == {"wait"}
    assert verdicts(lease, "aaaa", has_survivor=True)[-1] == "claim"
    assert verdicts(lease, "bbbb", has_survivor=False)[-1] == "claim"


def test_new_secret_claims_at_once_after_finished_run() -> None:
    lease = BrokerLease(renewals=1, is_released=True, finished_run="r")
    assert verdicts(lease, "bbbb", has_survivor=False)[0] == "claim"
