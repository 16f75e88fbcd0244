"""Tests for the decision whether the state directory has space for copies of the output."""

from reknit.worker.agent.decision import log_space
from reknit.worker.agent.decision.log_space import RECOVERY_SECONDS, UNRESPONSIVE_SECONDS, Fault

QUOTA = Fault("Disk quota exceeded", is_full=True, at=100.0)


def test_fault_outlasts_the_deletion_of_the_copies() -> None:
    assert log_space.after_successful_probe(QUOTA, QUOTA.at + 5) == QUOTA
    assert log_space.after_successful_probe(QUOTA, QUOTA.at + RECOVERY_SECONDS) is None


def test_small_and_unmeasured_file_systems_are_not_full() -> None:
    assert log_space.is_nearly_full(20 << 20, 1 << 40)
    assert not log_space.is_nearly_full(20 << 20, 24 << 20)
    assert not log_space.is_nearly_full(0, 0)


def test_description_names_the_cause() -> None:
    assert log_space.describe("logs", None, UNRESPONSIVE_SECONDS - 1) is None
    assert "not responding" in str(log_space.describe("logs", None, UNRESPONSIVE_SECONDS))
    assert QUOTA.cause in str(log_space.describe("logs", QUOTA, 0.0))
