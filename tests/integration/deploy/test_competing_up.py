"""Tests two `reknit up` commands that start at the same time."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from reknit._utils.errors import UsageError
from reknit.config.home import Home
from reknit.deploy import process_supervisor, shared_control_plane
from reknit.deploy.shared_control_plane import UP_FILE, _supervise


def test_loser_keeps_the_files_of_the_winner(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # These would take over the signals and the children of the test process.
    monkeypatch.setattr(process_supervisor, "become_supervisor", lambda _on_signal: None)
    monkeypatch.setattr(shared_control_plane, "kill_descendants", list)
    directory = Home(tmp_path).up
    directory.make()
    (directory.path / UP_FILE).touch()

    with directory.lock_broker("up"), pytest.raises(UsageError, match="already runs the broker"):
        asyncio.run(_supervise(directory, "", 0))
    assert (directory.path / UP_FILE).exists()
