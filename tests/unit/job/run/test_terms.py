"""Tests for how a submission judges the leases of the previous term, and for the exit codes of
launchers.
"""

from __future__ import annotations

import pytest

from reknit.job.run.stopping import NodeEnd, exit_code
from reknit.job.run.terms import EXPIRY_SECONDS, LauncherLease, LeaseState, LeaseWatch


def lease(renewals: int, state: LeaseState = "running") -> dict[str, LauncherLease]:
    return {"a": LauncherLease(node="a", renewals=renewals, state=state, broker="theirs")}


@pytest.mark.parametrize(
    ("state", "broker", "awaits_survivors", "verdict"),
    [
        ("running", "ours", True, "refuse"),
        ("running", "theirs", True, "wait"),
        ("running", "theirs", False, "refuse"),
        ("disconnected", "ours", True, "wait"),
        ("disconnected", "ours", False, "refuse"),
        ("stopping", "ours", False, "wait"),
    ],
)
def test_renewed_lease_is_never_free(
    state: LeaseState, broker: str, awaits_survivors: bool, verdict: str
) -> None:
    watch = LeaseWatch()
    for second in range(100):
        watch.observe(lease(second, state), second)
    assert watch.verdict(broker, awaits_survivors=awaits_survivors) == verdict
    watch.observe({}, 100)
    assert watch.verdict(broker, awaits_survivors=awaits_survivors) == "free"


def test_lease_expires_if_every_reading_is_slow() -> None:
    watch = LeaseWatch()
    for second in range(0, 80, 8):
        watch.observe(lease(1), second)
    assert watch.verdict("ours", awaits_survivors=True) == "free"


def test_lease_expires_only_while_the_storage_responds() -> None:
    watch = LeaseWatch()
    for second in (*range(25), *range(1000, 1000 + int(EXPIRY_SECONDS))):
        watch.observe(lease(1), second)
        assert watch.verdict("ours", awaits_survivors=True) == "wait"
    watch.observe(lease(1), 1000 + EXPIRY_SECONDS)
    assert watch.verdict("ours", awaits_survivors=True) == "free"


@pytest.mark.parametrize(
    ("end", "code"),
    [
        (NodeEnd("completed", stop_signal=15), 0),
        (NodeEnd("completed", agent_code=1), 1),
        (NodeEnd("completed", was_refused=True), 1),
        (NodeEnd("drained", is_dismissed=True), 0),
        (NodeEnd("drained", is_dismissed=True, stop_signal=2), 130),
        (NodeEnd("drained"), 75),
        (NodeEnd("failed", has_timed_out=True), 69),
        (NodeEnd("failed", is_dismissed=True), 1),
        (NodeEnd("stopped"), 143),
    ],
)
def test_exit_code(end: NodeEnd, code: int) -> None:
    assert exit_code(end) == code
