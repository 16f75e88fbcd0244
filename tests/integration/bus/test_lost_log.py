"""Tests for a broker that loses stored events: sequences keep increasing and clients detect the loss."""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path

import pytest

from reknit.bus import lost_log
from reknit.bus.bus import Received
from reknit.bus.follow import LogSubscription
from reknit.bus.jetstream import StoredMessage, stream_info
from reknit.bus.lost_log import COPY_OF, FILLER, advance_sequence
from reknit.events.subjects import STREAM
from reknit.runtime.errors import StaleWorld
from support.buses import Broker, joined, numbered, numbers, until


@pytest.fixture
def broker(tmp_path: Path) -> Broker:
    broker = Broker(tmp_path / "broker")
    broker.start()
    yield broker  # type: ignore[misc]
    broker.stop()


async def test_sequence_keeps_increasing_when_store_is_lost(broker: Broker) -> None:
    async with joined(broker.endpoint) as one, joined(broker.endpoint) as other:
        received: list[Received] = []
        losses: list[str] = []
        one.on_loss.append(lambda: losses.append("one"))
        other.on_loss.append(lambda: losses.append("other"))
        await other.follow(received.append)
        for n in range(10):
            await one.publish("j", numbered(n))
        await until(lambda: len(received) == 10, "all")
        broker.kill()
        shutil.rmtree(broker.store)  # This also deletes the stored credentials and port, which the clients keep using.
        broker.start()
        one.post("j", numbered(10))
        await other.publish("j", numbered(11), deadline=30.0)
        await until(lambda: sorted(losses) == ["one", "other"], "both clients to detect the loss")
        await until(lambda: len(received) == 12, "the new events")
        assert sorted(numbers(received)) == list(range(12))
        assert sorted(numbers(await one.backlog())) == [10, 11]
        assert len({r.seq for r in received}) == 12


@pytest.mark.slow
async def test_sequence_keeps_increasing_when_store_is_restored_from_backup(broker: Broker, tmp_path: Path) -> None:
    async with joined(broker.endpoint) as bus:
        received: list[Received] = []
        losses: list[int] = []
        bus.on_loss.append(lambda: losses.append(1))
        await bus.follow(received.append)
        for n in range(5):
            await bus.publish("j", numbered(n))
        broker.stop()
        shutil.copytree(broker.store / "jetstream", tmp_path / "backup")
        broker.start()
        for n in range(5, 1205):
            bus.post("j", numbered(n))
        assert await bus.flush(60.0)
        await until(lambda: len(received) == 1205, "all")
        assert losses == []
        broker.stop()
        shutil.rmtree(broker.store / "jetstream")
        shutil.copytree(tmp_path / "backup", broker.store / "jetstream")
        broker.start()
        await bus.publish("j", numbered(2000), deadline=30.0)
        await until(lambda: len(received) == 1206, "the first new event")
        await until(lambda: losses, "the client to detect the loss")
        assert await bus.publish("j", numbered(2001)) > received[-2].seq, "the sequence must exceed all earlier ones"
        await until(lambda: len(received) == 1207, "the second new event")
        assert numbers(await bus.backlog()) == [0, 1, 2, 3, 4, 2000, 2001]
        assert not bus.unreadable


async def test_filler_does_not_hide_earlier_event(broker: Broker) -> None:
    """An event appended while another task advances the sequence has a low number and predates the last filler."""
    async with joined(broker.endpoint) as bus:
        received: list[int] = []
        follow = LogSubscription(bus._connection, bus._event_log, [], lambda stored: received.append(stored.seq))
        follow._deliver(StoredMessage("reknit.j.job.x", 1205, {}, b"", time=1.0))
        follow._deliver(StoredMessage(FILLER, 1210, {}, b"", time=3.0))
        follow.restart()
        follow._deliver(StoredMessage("reknit.j.job.x", 5, {}, b"", time=0.5))
        follow._deliver(StoredMessage("reknit.j.job.x", 6, {}, b"", time=2.0))
        assert received == [1205, 6]


async def test_copy_is_not_mistaken_for_lost_event_with_same_number(broker: Broker) -> None:
    """A follower may read the repaired log before it learns of the loss."""
    async with joined(broker.endpoint) as bus:
        received: list[int] = []
        follow = LogSubscription(bus._connection, bus._event_log, [], lambda stored: received.append(stored.seq))
        follow._deliver(StoredMessage("reknit.j.job.x", 1, {"ce-id": "lost"}, b"", time=1.0))
        follow._deliver(StoredMessage("reknit.k.job.x", 9000, {"ce-id": "new", COPY_OF: "1"}, b"", time=2.0))
        follow._deliver(StoredMessage("reknit.j.job.x", 9001, {"ce-id": "lost", COPY_OF: "1"}, b"", time=3.0))
        assert received == [1, 9000]


async def test_client_does_not_see_an_empty_log_while_another_one_renumbers_it(
    broker: Broker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lost_log, "_PURGE_SETTLE_TIME", 1.0)
    async with joined(broker.endpoint) as late, joined(broker.endpoint) as other:
        await other.publish("j", numbered(0))
        late._event_log.note(1)
        late._event_log._created = "the time at which an earlier log was created"
        found = await stream_info(other._connection, STREAM, timeout=60.0)
        renumbering = asyncio.create_task(advance_sequence(other._connection, found, 100, from_backup=False))
        while (
            not renumbering.done() and (await stream_info(late._connection, STREAM, timeout=60.0))["state"]["messages"]
        ):
            pass
        await late.measure(60.0)
        assert numbers(await late.backlog()) == [0]
        await renumbering


async def test_compare_and_set_accepts_the_old_number_of_a_renumbered_event(broker: Broker) -> None:
    async with joined(broker.endpoint) as bus:
        first = await bus.publish("j", numbered(0), expect_last=0)
        second = await bus.publish("j", numbered(1), expect_last=first)
        found = await stream_info(bus._connection, STREAM, timeout=60.0)
        await advance_sequence(bus._connection, found, 100, from_backup=False)
        await bus.measure()
        with pytest.raises(StaleWorld):
            await bus.publish("j", numbered(2), expect_last=first)
        await bus.publish("j", numbered(3), expect_last=second)
        with pytest.raises(StaleWorld):
            await bus.publish("j", numbered(4), expect_last=second)
        assert numbers(await bus.backlog()) == [0, 1, 3]


async def test_event_from_new_client_reaches_reconnecting_followers(broker: Broker) -> None:
    async with joined(broker.endpoint) as bus:
        received: list[Received] = []
        await bus.follow(received.append)
        for n in range(10):
            await bus.publish("j", numbered(n))
        endpoint = broker.endpoint
        broker.kill()
        shutil.rmtree(broker.store / "jetstream")
        bus._connection._client.options["reconnect_time_wait"] = 1.0
        broker.start()
        async with joined(endpoint) as new_client:
            await new_client.publish("k", numbered(100))
            await bus.publish("j", numbered(101), deadline=30.0)
            await until(lambda: {100, 101} <= set(numbers(received)), "both")
            assert sorted(numbers(await new_client.backlog())) == [100, 101]
