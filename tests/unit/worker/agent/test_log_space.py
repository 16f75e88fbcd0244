"""Tests for the decision whether the state directory has space for copies of the output."""

from reknit.worker.agent.decision import outages
from reknit.worker.agent.decision.outages import RECOVERY_SECONDS, UNRESPONSIVE_SECONDS, Fault

QUOTA = Fault("Disk quota exceeded", is_full=True, at=100.0)


def test_fault_outlasts_the_deletion_of_the_copies() -> None:
    assert outages.after_successful_probe(QUOTA, QUOTA.at + 5) == QUOTA
    assert outages.after_successful_probe(QUOTA, QUOTA.at + RECOVERY_SECONDS) is None


def test_small_and_unmeasured_file_systems_are_not_full() -> None:
    assert outages.is_nearly_full(20 << 20, 1 << 40)
    assert not outages.is_nearly_full(20 << 20, 24 << 20)
    assert not outages.is_nearly_full(0, 0)


def test_description_names_the_cause() -> None:
    assert outages.describe_fault("logs", None, UNRESPONSIVE_SECONDS - 1) is None
    assert "not responding" in str(outages.describe_fault("logs", None, UNRESPONSIVE_SECONDS))
    assert QUOTA.cause in str(outages.describe_fault("logs", QUOTA, 0.0))
