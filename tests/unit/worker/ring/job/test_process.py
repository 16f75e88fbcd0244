"""Tests for unusual exits of a script, and for a SIGTERM before it has joined."""

import contextlib
from unittest.mock import Mock, patch

import pytest

import reknit
from reknit.worker.process import current_session
from reknit.worker.ring.job import process
from reknit.worker.ring.script.api import Ring
from reknit.worker.ring.script.session import RingSession


@pytest.mark.parametrize(("code", "failed"), [(None, False), (0, False), (1, True), (["a"], True)])
def test_exit_closes_the_session(code: object, failed: bool) -> None:
    session = RingSession(None)
    with patch.object(session, "close", wraps=session.close) as close:
        with pytest.raises(SystemExit), Ring(session):
            raise SystemExit(code)
        close.assert_called_once_with(failed=failed)


def test_exit_with_an_empty_message_is_not_a_missing_join(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(current_session.history, "has_joined", False)
    assert process.report_end(SystemExit(""), Mock(attach=False)) == 1
    assert capsys.readouterr().err == "\n"


def test_drain_signal_is_not_lost_when_import_swallows_exception(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Otherwise the other workers would wait for this worker, assuming that it is still syncing."""
    monkeypatch.setattr(current_session.history, "must_leave", False)
    with contextlib.suppress(SystemExit):
        process._drain()
    with pytest.raises(SystemExit):
        reknit.join()
    assert current_session.current() is None
