"""Leased shards that this worker has, and what it has yet to say of them. Pure: time comes in with the call.

Short shards are asked for some tenths of a second ahead, and told of together; a long one is asked for when the one
before it is done. So a worker never waits for the log where that would be felt, and holds little that others could do.
"""

from __future__ import annotations

import collections
from collections.abc import Iterable

import msgspec

from reknit.events import FailedShard, Spans, Taken
from reknit.leases import ranges

AHEAD = 0.4  # seconds of work that it has in store
MOST = 1024  # shards that it asks for at most
TELL = 0.2  # seconds for which it keeps to itself what is done
LONG = 1.0  # seconds on one shard after which it gives back those behind it
_SMOOTHING = 0.2


class Report(msgspec.Struct, frozen=True):
    """What is to be told; fields are those of `ShardsReported`."""

    done: tuple[Taken, ...] = ()
    failed: tuple[FailedShard, ...] = ()
    returned: tuple[Taken, ...] = ()
    want: int = 0


class ShardsInHand:
    """See the module."""

    def __init__(self) -> None:
        self.begun: tuple[int, int] | None = None  # token and number of the shard that is worked on
        self._waiting: collections.deque[tuple[int, int]] = collections.deque()
        self._done: list[tuple[int, int]] = []
        self._failed: list[FailedShard] = []
        self._since = 0.0  # when the one that is worked on was begun
        self._untold = 0.0  # when the first one that is not told of was done
        self._seconds = 0.0  # that a shard takes, smoothed; 0: none was done yet
        self._asked = False

    def given(self, token: int, shards: Spans) -> None:
        """More shards have come."""
        self._waiting.extend((token, number) for number in ranges.numbers(shards))
        self._asked = False

    def ask_again(self) -> None:
        """Nobody has answered: the question may be lost."""
        self._asked = False

    def begin(self, now: float) -> int | None:
        """Return the next shard to work on; None if there is none here."""
        if not self._waiting:
            return None
        self.begun, self._since = self._waiting.popleft(), now
        return self.begun[1]

    def finish(self, now: float, failure: str = "") -> tuple[int, int]:
        """The shard is done, or has failed; returns its token and number."""
        assert self.begun is not None
        (token, number), self.begun = self.begun, None
        took = now - self._since
        self._seconds += (took - self._seconds) * (_SMOOTHING if self._seconds else 1.0)
        if not (self._done or self._failed):
            self._untold = now
        if failure:
            self._failed.append(FailedShard(number=number, reason=failure, token=token))
        else:
            self._done.append((token, number))
        return token, number

    def report(self, now: float, *, idle: bool = False, at_once: bool = False) -> Report | None:
        """Return what is to be told now, None if that can wait.

        Args:
            now: monotonic seconds.
            idle: there is nothing to work on.
            at_once: whatever is untold, and no question.
        """
        want = 0 if self._asked or at_once else self._wanted(idle=idle)
        returned: tuple[Taken, ...] = ()
        if self.begun and self._waiting and now - self._since > LONG:
            returned = _by_token(self._waiting)
            self._waiting.clear()
        untold = bool(self._done or self._failed)
        if not (want or returned or (untold and (idle or at_once or now - self._untold >= TELL))):
            return None
        told = Report(_by_token(self._done), tuple(self._failed), returned, want)
        self._done.clear()
        self._failed.clear()
        if want:
            self._asked = True
        return told

    def _wanted(self, *, idle: bool) -> int:
        """How many more to ask for now."""
        store = min(MOST, int(AHEAD / self._seconds)) if self._seconds else 0
        if idle:
            return max(1, store)
        # not behind one that takes long: its time is not in the mean yet
        return store - len(self._waiting) if not self.begun and 2 * len(self._waiting) <= store else 0


def _by_token(shards: Iterable[tuple[int, int]]) -> tuple[Taken, ...]:
    found: dict[int, list[int]] = {}
    for token, number in shards:
        found.setdefault(token, []).append(number)
    return tuple(Taken(token=token, shards=ranges.of(numbers)) for token, numbers in found.items())
