"""Tests two `reknit up` commands that start at the same time."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from reknit._utils.errors import UsageError
from reknit.config.home import Home
from reknit.config.resolve import resolve
from reknit.deploy import process_supervisor
from reknit.deploy.shared_control_plane import UP_FILE, _Supervisor


def test_loser_keeps_the_files_of_the_winner(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # These would take over the signals and the children of the test process.
    monkeypatch.setattr(process_supervisor, "become_supervisor", lambda _on_signal: None)
    monkeypatch.setattr(process_supervisor, "kill_descendants", list)
    directory = Home(tmp_path).up
    directory.make()
    (directory.path / UP_FILE).touch()

    loser = _Supervisor(directory, "", resolve({}, {}, tmp_path).control)
    with directory.lock_broker("up"), pytest.raises(UsageError, match="already runs the broker"):
        asyncio.run(loser.run())
    assert (directory.path / UP_FILE).exists()
