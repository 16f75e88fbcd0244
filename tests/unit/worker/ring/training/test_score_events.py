"""Tests for the size of the events in which `ring.evaluate` publishes scores."""

from unittest import mock

import pytest

from reknit.worker.ring.training import evaluation
from reknit.worker.ring.training.evaluation_scores import unpack
from reknit.worker.ring.training.score_exchange import ScoreExchange


def test_republished_scores_are_split_into_several_events(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(evaluation, "_MAX_SCORES_PER_EVENT", 2)
    monkeypatch.setattr(evaluation, "_REPUBLISH_AFTER", -1.0)
    parts = []
    exchange = mock.Mock(ScoreExchange, connected=True, post=parts.append)
    running = evaluation._Evaluation(
        "key", position=mock.Mock(), exchange=exchange, loop=mock.Mock(), context=mock.Mock()
    )
    for index in range(5):
        running._score_batch(index, lambda _: {"loss": (1.0, 1.0)})
    parts.clear()  # The broker has lost these events.

    running._requeue_unacknowledged()
    running._publish()
    assert [list(dict(unpack(part.scores))) for part in parts] == [[0, 1], [2, 3], [4]]
