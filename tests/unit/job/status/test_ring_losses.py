"""Tests for the losses in the status of a job in ring mode."""

from __future__ import annotations

import pytest

from reknit.events import StepsCommitted
from reknit.job.status.model import Status
from reknit.job.status.ring import LossStatus, RingStatus


@pytest.mark.parametrize(("step", "expected"), [(8, 9), (10, None)])
def test_finite_loss_clears_only_an_earlier_non_finite_loss(
    step: int, expected: int | None
) -> None:
    status = Status("job", "r1", ring=RingStatus(losses=LossStatus(non_finite_since=9)))
    event = StepsCommitted(run="r1", first=0, last=step, generation=1, ranges=(), slots=1, loss=0.5)
    status.apply(event)
    assert status.ring.losses.non_finite_since == expected
