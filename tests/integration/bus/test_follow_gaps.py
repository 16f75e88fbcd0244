"""Tests for gap detection in `LogSubscription`, using a fake broker that lets the test control each
message.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Sequence
from typing import Any, cast

import pytest
from nats.aio.msg import Msg

from reknit.bus import follow as follow_module
from reknit.bus.backlog import Backlog
from reknit.bus.connection import RequestError, Subscriber
from reknit.bus.envelope import StoredMessage
from reknit.bus.follow import LogSubscription
from reknit.bus.streams import Stream
from support.buses import until


class FakeSubscription:
    """A subscription that queues messages until the test delivers them to the callback."""

    def __init__(self, filter_: str, callback: Callable[[Msg], None]) -> None:
        self.filter = filter_
        self.queue: list[StoredMessage] = []
        self.on_drop: Callable[[], None] | None = None
        self._callback = callback

    @property
    def pending(self) -> int:
        return len(self.queue)

    def call(self, count: int = 1_000_000) -> None:
        for _ in range(min(count, len(self.queue))):
            stored = self.queue.pop(0)
            headers = {
                "Nats-Subject": stored.subject,
                "Nats-Sequence": str(stored.seq),
                "Nats-Last-Sequence": str(stored.previous),
            }
            self._callback(
                Msg(_client=cast("Any", None), subject=f"live.{stored.subject}", headers=headers)
            )

    async def stop(self) -> None:
        self.queue.clear()


def matches(filter_: str, subject: str) -> bool:
    return subject.startswith(filter_.removesuffix(">"))


class FakeBroker:
    """Stands in for a follower's event log and connection, with manual control over storage and
    delivery.
    """

    def __init__(self, clustered: bool = False) -> None:
        self.clustered = clustered
        self.name = "log"
        self.login = None
        self.connection = self
        self.stored: list[StoredMessage] = []
        self.first = 1
        """Sequence number of the first event."""
        self.subscriptions: list[FakeSubscription] = []
        self.on_lost: list[Callable[[], None]] = []
        self.on_reconnect: list[Callable[[], None]] = []
        self.up = asyncio.Event()
        self.up.set()
        self.lag = 0
        """Number of most recent events that a replay does not see yet."""
        self.replay_starts: list[int] = []
        """Starting sequence number of each replay."""
        self.received: list[StoredMessage] = []

    def record_seen(self, stored: StoredMessage) -> None:
        """Do nothing. The real event log uses this call to detect lost events."""

    async def follow(self, *filters: str) -> LogSubscription:
        backlog = Backlog(cast("Stream", self), cast("Stream", FakeBroker()), [], 0.0)
        backlog.events.filters = filters or ["reknit.>"]
        follow = LogSubscription(backlog, self.received.append)
        self.on_lost.append(follow.request_replay)
        self.on_reconnect.append(follow.request_replay)
        await follow.start()
        return follow

    def store(self, subject: str, *, sent: bool = True) -> None:
        """Store an event and, if `sent` is true, queue it for the matching subscriptions."""
        before = [s.seq for s in self.stored if s.subject == subject]
        stored = StoredMessage(
            subject, self.first + len(self.stored), {}, b"", previous=before[-1] if before else 0
        )
        self.stored.append(stored)
        if sent:
            for subscription in self.subscriptions:
                if matches(subscription.filter, subject):
                    subscription.queue.append(stored)

    async def deliver(self) -> None:
        """Deliver all queued messages to their callbacks."""
        for subscription in self.subscriptions:
            subscription.call()
        await asyncio.sleep(0)
        await asyncio.sleep(0)

    def disconnect(self) -> None:
        self.up.clear()
        for call in list(self.on_lost):
            call()

    def connect(self) -> None:
        self.up.set()

    def notify_reconnect(self) -> None:
        for call in list(self.on_reconnect):
            call()

    @property
    def seqs(self) -> list[int]:
        return [s.seq for s in self.received]

    # The parts of Connection and Stream that a follower uses.

    async def subscribe(self, subject: str, callback: Callable[[Msg], None]) -> Subscriber:
        self.subscriptions.append(FakeSubscription(subject.removeprefix("live."), callback))
        return cast("Subscriber", self.subscriptions[-1])

    async def wait_connected(self, deadline: float) -> None:
        del deadline
        await self.up.wait()

    async def replay(
        self, filters: Sequence[str], from_seq: int, sink: Callable[[StoredMessage], None]
    ) -> None:
        self.replay_starts.append(from_seq)
        for stored in self.stored[: len(self.stored) - self.lag]:
            if stored.seq >= from_seq and any(matches(one, stored.subject) for one in filters):
                await asyncio.sleep(0)
                if not self.up.is_set():
                    raise RequestError("away")
                sink(stored)


@pytest.fixture
async def fake_broker() -> FakeBroker:
    return FakeBroker()


async def test_first_message_after_reconnect_does_not_hide_gap(fake_broker: FakeBroker) -> None:
    """An event is missed during an outage, and an event on another subject arrives before the
    reconnect callback.
    """
    await fake_broker.follow()
    fake_broker.store("reknit.j.a")
    fake_broker.store("reknit.k.b")
    await fake_broker.deliver()
    fake_broker.disconnect()
    fake_broker.store("reknit.k.b", sent=False)
    fake_broker.store("reknit.j.a")
    await fake_broker.deliver()
    assert fake_broker.seqs == [1, 2]
    fake_broker.connect()
    await fake_broker.deliver()
    fake_broker.notify_reconnect()
    fake_broker.store("reknit.k.b")
    await fake_broker.deliver()
    await until(lambda: len(fake_broker.received) == 5)
    assert fake_broker.seqs == [1, 2, 3, 4, 5]


async def test_gap_is_filled_after_later_events_were_delivered(fake_broker: FakeBroker) -> None:
    """No loss is reported. The gap only shows with the next event on the same subject."""
    await fake_broker.follow()
    fake_broker.store("reknit.j.a")
    fake_broker.store("reknit.k.b")
    await fake_broker.deliver()
    fake_broker.store("reknit.k.b", sent=False)
    for _ in range(3):
        fake_broker.store("reknit.j.a")
    await fake_broker.deliver()
    assert fake_broker.seqs == [1, 2, 4, 5, 6]
    fake_broker.store("reknit.k.b")
    await fake_broker.deliver()
    await until(lambda: len(fake_broker.received) == 7)
    assert fake_broker.seqs == [1, 2, 4, 5, 6, 3, 7]


async def test_replay_is_retried_while_replica_lags(fake_broker: FakeBroker) -> None:
    await fake_broker.follow()
    fake_broker.store("reknit.k.b")
    await fake_broker.deliver()
    fake_broker.store("reknit.k.b", sent=False)
    fake_broker.store("reknit.k.b")
    fake_broker.lag = 2
    await fake_broker.deliver()
    await until(lambda: len(fake_broker.replay_starts) >= 4, "tries")
    assert fake_broker.seqs == [1]
    fake_broker.lag = 0
    await until(lambda: len(fake_broker.received) == 3)
    assert fake_broker.seqs == [1, 2, 3]


async def test_event_queued_on_slow_subscription_is_not_skipped(fake_broker: FakeBroker) -> None:
    """With several filters, one subscription can be far ahead of another when the connection is
    lost.
    """
    await fake_broker.follow("reknit.j.>", "reknit.k.>")
    slow, fast = fake_broker.subscriptions
    fake_broker.store("reknit.j.a")
    await fake_broker.deliver()
    fake_broker.store("reknit.j.a")
    fake_broker.store("reknit.k.b")
    fast.call()
    await asyncio.sleep(0)
    assert fake_broker.seqs == [1, 3]
    fake_broker.disconnect()
    slow.queue.clear()
    fake_broker.connect()
    await until(lambda: len(fake_broker.received) == 3)
    assert fake_broker.seqs == [1, 3, 2]


async def test_replay_starts_after_last_known_complete_sequence(fake_broker: FakeBroker) -> None:
    """With a single broker, a replay starts after the last live event.

    In a cluster it starts after the last replay.
    """
    for clustered, expected in ((False, [1, 51, 51]), (True, [1, 1, 51])):
        fake = FakeBroker(clustered)
        follow = await fake.follow()
        for _ in range(50):
            fake.store("reknit.j.a")
            await fake.deliver()
        for _ in range(2):
            fake.disconnect()
            fake.connect()
            await follow._events.is_live.wait()
        assert fake.replay_starts == expected
        assert fake.seqs == list(range(1, 51))


async def test_periodic_replay_finds_missed_last_event_in_cluster(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The leader stores an event and dies before forwarding it.

    No later event or disconnect reveals the gap.
    """
    monkeypatch.setattr(follow_module, "_REPLAY_INTERVAL", 0.01)
    fake_broker = FakeBroker(clustered=True)
    await fake_broker.follow()
    fake_broker.store("reknit.j.a")
    await fake_broker.deliver()
    fake_broker.store("reknit.k.b", sent=False)
    await until(lambda: len(fake_broker.received) == 2)
    assert fake_broker.seqs == [1, 2]


async def test_restart_during_replay_delivers_each_event_once(fake_broker: FakeBroker) -> None:
    follow = await fake_broker.follow()
    for _ in range(20):
        fake_broker.store("reknit.j.a")
    await fake_broker.deliver()
    fake_broker.received.clear()
    fake_broker.disconnect()
    fake_broker.stored.clear()
    fake_broker.first = 1_000_000
    for _ in range(30):
        fake_broker.store("reknit.j.a", sent=False)
    fake_broker.connect()
    await until(lambda: len(fake_broker.received) > 2, "the replay to start")
    fake_broker.received.clear()  # A subscriber discards its state.
    follow.restart(cast("Stream", fake_broker))
    await until(lambda: len(fake_broker.received) >= 30)
    await until(follow.caught_up.is_set)
    assert fake_broker.seqs == list(range(1_000_000, 1_000_030)), (
        "each event must be delivered once"
    )


SUBJECTS = ["reknit.j.a", "reknit.j.b", "reknit.k.a", "reknit.l.c"]


async def store_event(fake_broker: FakeBroker, rng: random.Random) -> None:
    lost = fake_broker.clustered and rng.random() < 0.1
    fake_broker.store(rng.choice(SUBJECTS), sent=fake_broker.up.is_set() and not lost)


async def deliver_some(fake_broker: FakeBroker, rng: random.Random) -> None:
    rng.choice(fake_broker.subscriptions).call(rng.randrange(1, 5))
    await asyncio.sleep(0)


async def drop_connection(fake_broker: FakeBroker, rng: random.Random) -> None:
    """Disconnect. Messages that were already received may or may not still be delivered."""
    if fake_broker.up.is_set():
        fake_broker.disconnect()
        if rng.random() < 0.5:
            for subscription in fake_broker.subscriptions:
                subscription.queue.clear()


async def reconnect(fake_broker: FakeBroker, rng: random.Random) -> None:
    if not fake_broker.up.is_set():
        fake_broker.connect()
        if rng.random() < 0.5:
            fake_broker.store(rng.choice(SUBJECTS))
            await fake_broker.deliver()
        fake_broker.notify_reconnect()


async def drop_message(fake_broker: FakeBroker, rng: random.Random) -> None:
    """Drop the latest message of a subscription, as for a slow consumer."""
    subscription = rng.choice(fake_broker.subscriptions)
    if subscription.queue and subscription.on_drop:
        subscription.queue.pop()
        subscription.on_drop()


@pytest.mark.parametrize("clustered", [False, True])
@pytest.mark.parametrize("seed", range(40))
async def test_each_event_is_delivered_once_under_random_faults(seed: int, clustered: bool) -> None:
    """Events are ordered per subject, and globally with one subscription on a single broker."""
    rng = random.Random(seed)
    fake_broker = FakeBroker(clustered)
    filters = rng.choice([["reknit.>"], ["reknit.j.>", "reknit.k.>", "reknit.l.>"]])
    await fake_broker.follow(*filters)
    actions = [store_event, deliver_some, drop_connection, reconnect, drop_message]
    for action in rng.choices(actions, weights=[55, 25, 4, 10, 3], k=rng.randrange(50, 300)):
        await action(fake_broker, rng)
    fake_broker.connect()
    for subject in SUBJECTS:  # One more event per subject reveals any silent loss.
        fake_broker.store(subject)
    fake_broker.notify_reconnect()
    await fake_broker.deliver()
    await until(lambda: len(fake_broker.received) >= len(fake_broker.stored), "all")
    assert sorted(fake_broker.seqs) == list(range(1, len(fake_broker.stored) + 1))
    for subject in SUBJECTS:
        subject_seqs = [s.seq for s in fake_broker.received if s.subject == subject]
        assert subject_seqs == sorted(subject_seqs)
    if len(filters) == 1 and not clustered:
        assert fake_broker.seqs == sorted(fake_broker.seqs)
