"""Delivers the evaluation scores of this worker to the event log."""

from __future__ import annotations

import time
from collections.abc import Callable, Container

from reknit.events import Scores
from reknit.worker.ring.collective.means import Sums

from .evaluation_scores import pack

_PUBLISH_INTERVAL = 0.2
_MAX_SCORES_PER_EVENT = 500
_REPUBLISH_AFTER = 10.0
"""Seconds after which scores that have not appeared in the event log are published again."""


class ScoreOutbox(Container[int]):
    """Publishes scores in groups, and keeps them until they have returned through the event log.

    Args:
        post: Publishes one event with the given scores.
    """

    def __init__(self, post: Callable[[tuple[Scores, ...]], None]) -> None:
        self._post = post
        self._unacknowledged: dict[int, Sums] = {}
        self._queued: dict[int, Sums] = {}  # The scores that the next `flush` publishes.
        self._published_at = time.monotonic()

    def __contains__(self, batch_index: object) -> bool:
        return batch_index in self._unacknowledged

    def add(self, batch_index: int, sums: Sums, duration: float) -> None:
        """Queue a score that took ``duration`` seconds to compute.

        Flush if an event is full, or if another such batch would exceed the publishing interval.
        """
        self._unacknowledged[batch_index] = sums
        self._queued[batch_index] = sums
        is_event_full = len(self._queued) >= _MAX_SCORES_PER_EVENT
        delay_after_next_batch = time.monotonic() - self._published_at + duration
        if is_event_full or delay_after_next_batch >= _PUBLISH_INTERVAL:
            self.flush()

    def flush(self) -> None:
        """Publish the queued scores."""
        if not self._queued:
            return
        scores = list(self._queued.items())
        for first in range(0, len(scores), _MAX_SCORES_PER_EVENT):
            self._post(pack(dict(scores[first : first + _MAX_SCORES_PER_EVENT])))
        self._queued = {}
        self._published_at = time.monotonic()

    def acknowledge(self, logged: Container[int]) -> None:
        """Forget the micro-batches that have a score in the event log."""
        self._unacknowledged = {
            batch_index: sums
            for batch_index, sums in self._unacknowledged.items()
            if batch_index not in logged
        }

    def requeue_overdue(self) -> None:
        """Queue the scores again if they have not reached the event log in time."""
        if time.monotonic() - self._published_at > _REPUBLISH_AFTER:
            self._queued = dict(self._unacknowledged)
