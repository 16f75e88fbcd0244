"""A worker that is told to leave before it has joined."""

from __future__ import annotations

import contextlib

import pytest

import reknit
from reknit.worker.training import current_session, process_main


def test_a_signal_whose_exception_an_import_has_swallowed_is_not_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    """Else the others would wait for this worker, which they take for one that still learns."""
    monkeypatch.setattr(current_session, "_asked_to_leave", False)
    with contextlib.suppress(SystemExit):
        process_main._drain()
    with pytest.raises(SystemExit):
        reknit.join()
    assert current_session.current() is None
