"""Tests for the events in which `ring.evaluate` publishes scores."""

from unittest.mock import Mock

import pytest

from reknit.events import EvaluationPart
from reknit.worker.ring.training import score_outbox
from reknit.worker.ring.training.evaluation_scores import pack, unpack
from reknit.worker.ring.training.score_exchange import ScoreExchange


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


def test_scores_of_an_earlier_step_are_accepted_after_a_rollback() -> None:
    exchange = ScoreExchange(Mock(call=lambda _: []), Mock(run="r"), 20, lambda: None)
    exchange.discard_before(10)
    scores = pack({0: {"loss": (1.0, 1.0)}})
    part = EvaluationPart(
        run="r", evaluation="key", step=10, worker="w", generation=2, scores=scores
    )
    exchange._on_event(Mock(event=part))
    with exchange.locked_table("key") as table:
        assert 0 in table
