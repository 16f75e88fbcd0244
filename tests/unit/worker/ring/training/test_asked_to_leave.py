"""Tests for a worker that is asked to leave before it has joined."""

from __future__ import annotations

import contextlib

import pytest

import reknit
from reknit.worker.process import current_session
from reknit.worker.ring import process


def test_drain_signal_is_not_lost_when_import_swallows_exception(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Otherwise the other workers would wait for this worker, assuming that it is still syncing."""
    monkeypatch.setattr(current_session, "_asked_to_leave", False)
    with contextlib.suppress(SystemExit):
        process._drain()
    with pytest.raises(SystemExit):
        reknit.join()
    assert current_session.current() is None
