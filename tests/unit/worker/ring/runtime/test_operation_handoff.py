"""Tests for the all-reduce that the ring thread lends to the training thread."""

from unittest.mock import Mock

import pytest

from reknit.worker.ring.protocol.status import ProtocolStatus
from support.ring.exchange import exchange


def test_training_thread_returns_the_loan_before_it_sleeps(monkeypatch: pytest.MonkeyPatch) -> None:
    driver = exchange("w", slots=4)
    monkeypatch.setattr(ProtocolStatus, "is_ready_to_reduce", False)
    monkeypatch.setattr(driver, "poll_task", lambda: None)
    monkeypatch.setattr(driver.lock, "wait", Mock(side_effect=InterruptedError))
    operation = Mock()
    driver._handoff.lend(operation)

    with pytest.raises(InterruptedError):
        driver.next_task()

    assert not driver._handoff.is_lent
    assert driver.next_operation() is operation
