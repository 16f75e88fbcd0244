"""Tests for the times at which the service wakes up to remove failed workers."""

from __future__ import annotations

import pytest

from reknit.services.membership.local_state import LocalObservations, PendingRemoval, RingTimers
from reknit.services.membership.ring.failure_batching import removal_deadlines
from reknit.services.membership.ring.failure_detector import Verdict


def test_service_wakes_up_when_the_wait_after_three_deaths_ends() -> None:
    verdict = Verdict(dict.fromkeys("abc", ()), done=frozenset(), suspect={}, slow=frozenset())
    removal = PendingRemoval(verdict.gone, started_at=1.0, changed_at=1.0)
    local = LocalObservations(ring=RingTimers(removal))
    assert min(removal_deadlines(local, verdict)) == pytest.approx(1.045)
