"""Tests how the savers of several nodes exit."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from reknit.worker.state import saver


def test_saver_waits_for_its_peers_when_nothing_is_saved(monkeypatch: pytest.MonkeyPatch) -> None:
    """An early exit could break a peer's last collective, which would report a failed save."""
    group = Mock()
    group.all_gather.return_value = [Mock(rollback=None)]
    memory = Mock(copies=[], has_only_abandoned_copies=True)
    monkeypatch.setattr(saver, "_init_process_group", Mock())
    monkeypatch.setattr(saver, "Group", Mock(return_value=group))
    monkeypatch.setattr(saver, "InheritedSnapshots", Mock(return_value=memory))
    monkeypatch.setattr(saver, "Checkpoints", Mock())

    saver.save_with_group(Mock(claim=None, context=Mock(host="127.0.0.1")), Mock())

    group.exit_barrier.assert_called_once_with()
