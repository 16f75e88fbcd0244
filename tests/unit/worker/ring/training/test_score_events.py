"""Tests for the size of the events in which `ring.evaluate` publishes scores."""

import pytest

from reknit.worker.ring.training import score_outbox
from reknit.worker.ring.training.evaluation_scores import unpack


def test_republished_scores_are_split_into_several_events(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(score_outbox, "_MAX_SCORES_PER_EVENT", 2)
    monkeypatch.setattr(score_outbox, "_REPUBLISH_AFTER", -1.0)
    parts = []
    outbox = score_outbox.ScoreOutbox(parts.append)
    for index in range(5):
        outbox.add(index, {"loss": (1.0, 1.0)}, duration=0.0)
    parts.clear()  # The broker has lost these events.

    outbox.requeue_overdue()
    outbox.flush()
    assert [list(dict(unpack(part))) for part in parts] == [[0, 1], [2, 3], [4]]
