"""A broker that comes back without what it had stored: sequences go on, everybody notices, nothing new is missed."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from reknit.bus.bus import Received
from reknit.bus.follow import Follow
from reknit.bus.jetstream import Stored
from reknit.bus.lost_log import FILLER
from support.buses import Broker, joined, numbered, numbers, until


@pytest.fixture
def broker(tmp_path: Path) -> Broker:
    broker = Broker(tmp_path / "broker")
    broker.start()
    yield broker  # type: ignore[misc]
    broker.stop()


async def test_an_empty_store_goes_on_above_the_old_one(broker: Broker) -> None:
    async with joined(broker.endpoint) as one, joined(broker.endpoint) as other:
        heard: list[Received] = []
        losses: list[str] = []
        one.on_loss.append(lambda: losses.append("one"))
        other.on_loss.append(lambda: losses.append("other"))
        await other.follow(heard.append)
        for n in range(10):
            await one.publish("j", numbered(n))
        await until(lambda: len(heard) == 10, "all")
        broker.kill()
        shutil.rmtree(broker.store)  # credentials and port too: clients know no others
        broker.start()
        one.post("j", numbered(10))
        await other.publish("j", numbered(11), deadline=30.0)
        await until(lambda: sorted(losses) == ["one", "other"], "both notice")
        await until(lambda: len(heard) == 12, "what is new")
        assert sorted(numbers(heard)) == list(range(12))
        assert sorted(numbers(await one.backlog())) == [10, 11]
        assert len({r.seq for r in heard}) == 12


async def test_an_older_store_keeps_what_it_has_and_goes_on_above_what_was_lost(broker: Broker, tmp_path: Path) -> None:
    async with joined(broker.endpoint) as bus:
        heard: list[Received] = []
        losses: list[int] = []
        bus.on_loss.append(lambda: losses.append(1))
        await bus.follow(heard.append)
        for n in range(5):
            await bus.publish("j", numbered(n))
        broker.stop()
        shutil.copytree(broker.store / "jetstream", tmp_path / "backup")
        broker.start()
        for n in range(5, 1205):
            bus.post("j", numbered(n))
        assert await bus.flush(60.0)
        await until(lambda: len(heard) == 1205, "all")
        assert losses == []
        broker.stop()
        shutil.rmtree(broker.store / "jetstream")
        shutil.copytree(tmp_path / "backup", broker.store / "jetstream")
        broker.start()
        await bus.publish("j", numbered(2000), deadline=30.0)
        await until(lambda: len(heard) == 1206, "what is new")
        await until(lambda: losses, "it notices")
        assert await bus.publish("j", numbered(2001)) > heard[-2].seq, "above all that there ever was"
        await until(lambda: len(heard) == 1207, "what is newer")
        assert numbers(await bus.backlog()) == [0, 1, 2, 3, 4, 2000, 2001]
        assert not bus.unreadable


async def test_a_filler_hides_no_event_that_was_stored_before_it(broker: Broker) -> None:
    """One that was appended while another task lifted the log: below what was lost, and older than the last filler."""
    async with joined(broker.endpoint) as bus:
        heard: list[int] = []
        follow = Follow(bus._connection, bus._journal, [], lambda stored: heard.append(stored.seq))
        follow._give(Stored("reknit.j.job.x", 1205, {}, b"", time=1.0))
        follow._give(Stored(FILLER, 1210, {}, b"", time=3.0))
        follow.restart()
        follow._give(Stored("reknit.j.job.x", 5, {}, b"", time=0.5))
        follow._give(Stored("reknit.j.job.x", 6, {}, b"", time=2.0))
        assert heard == [1205, 6]


async def test_what_a_newcomer_said_first_is_heard_by_those_who_come_back(broker: Broker) -> None:
    async with joined(broker.endpoint) as bus:
        heard: list[Received] = []
        await bus.follow(heard.append)
        for n in range(10):
            await bus.publish("j", numbered(n))
        endpoint = broker.endpoint
        broker.kill()
        shutil.rmtree(broker.store / "jetstream")
        bus._connection._client.options["reconnect_time_wait"] = 1.0
        broker.start()
        async with joined(endpoint) as newcomer:
            await newcomer.publish("k", numbered(100))
            await bus.publish("j", numbered(101), deadline=30.0)
            await until(lambda: {100, 101} <= set(numbers(heard)), "both")
            assert sorted(numbers(await newcomer.backlog())) == [100, 101]
