"""Tests for restoring a checkpoint while the object store is unavailable."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from reknit._utils.errors import CheckpointError, StoreUnreachable
from reknit.checkpoint.lineage import RunSelection
from reknit.worker.ring.training import checkpoint_source


def test_restore_waits_for_the_store_but_reports_damaged_checkpoints(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    attempts = [
        StoreUnreachable("no reply"),
        StoreUnreachable("disk full"),
        (None, ()),
        CheckpointError("damaged"),
    ]
    monkeypatch.setattr("reknit.checkpoint.ring_format.open_latest", Mock(side_effect=attempts))
    monkeypatch.setattr(checkpoint_source, "_RETRY_PAUSE", 0.0)
    errors: list[str] = []
    found = checkpoint_source.wait_for_latest_state(
        "s3://b/runs", "j", RunSelection("r"), on_error=errors.append
    )
    assert found == (None, ())
    assert errors == ["no reply", "disk full"]
    with pytest.raises(CheckpointError, match="damaged"):
        checkpoint_source.wait_for_latest_state(
            "s3://b/runs", "j", RunSelection("r"), on_error=errors.append
        )
