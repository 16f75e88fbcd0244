"""The messages of a group of ranks."""

from __future__ import annotations

import pytest

from reknit.worker.state.group import Group


def test_report_once_prints_each_message_once(capsys: pytest.CaptureFixture[str]) -> None:
    for message in ("first", "second", "first"):
        Group().report_once(message)
    assert capsys.readouterr().err == "reknit: first\nreknit: second\n"
