"""Tests for the publication of ledger records."""

from __future__ import annotations

import contextlib
import threading
from types import SimpleNamespace

import pytest

from harness.waiting import until
from reknit._utils.errors import ControlPlaneUnreachable, ReknitError, Unauthorized
from reknit.worker.ring.runtime import event_sink
from support.ring.exchange import context


@pytest.mark.parametrize("error", [ReknitError, Unauthorized, ControlPlaneUnreachable])
def test_failed_record_is_retried_before_the_next_record(monkeypatch, error) -> None:
    monkeypatch.setattr(event_sink, "_REJECTION_PAUSE", 0.0)
    attempts = []
    stored = [threading.Event(), threading.Event()]

    def publish(_job, record, **_) -> None:
        attempts.append(record.first)
        if len(attempts) == 1:
            raise error("not stored")

    publisher = event_sink._LedgerPublisher(SimpleNamespace(publish=publish), context("w"))
    with contextlib.closing(publisher):
        for step, event in enumerate(stored):
            publisher.put(
                SimpleNamespace(run="run", first=step, last=step, generation=1), event.set
            )
        until(lambda: all(event.is_set() for event in stored), "both records are stored")
    assert attempts == [0, 0, 1]
