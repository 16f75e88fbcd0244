"""Tests that a lost event log is replaced by a new incarnation, which rejects the decisions of the old one."""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path

import pytest

from reknit.bus.bus import Bus, Received
from reknit.config.child_process_env import Endpoint
from reknit.runtime.errors import LogReplaced
from support.buses import Broker, joined, numbered, numbers, until
from support.clusters import Cluster
from support.timeouts import TIMEOUT


@pytest.fixture
def broker(tmp_path: Path) -> Broker:
    broker = Broker(tmp_path / "broker")
    broker.start()
    yield broker  # type: ignore[misc]
    broker.stop()


@pytest.mark.parametrize("has_backup", [False, True])
async def test_subscribers_read_a_new_log_from_its_start(broker: Broker, tmp_path: Path, has_backup: bool) -> None:
    async with joined(broker.endpoint) as one, joined(broker.endpoint) as other:
        received: list[Received] = []
        other.on_new_log.append(received.clear)
        await other.follow(received.append)
        await one.publish("j", numbered(0))
        shutil.copytree(broker.store / "jetstream", tmp_path / "backup", ignore=shutil.ignore_patterns("obs", "*.tmp"))
        await one.publish("j", numbered(1))
        await until(lambda: len(received) == 2)
        lost = one.event_log_id
        broker.kill()
        shutil.rmtree(broker.store / "jetstream")
        if has_backup:
            shutil.copytree(tmp_path / "backup", broker.store / "jetstream")
        one.post("j", numbered(2))
        broker.start()
        await until(lambda: 2 in numbers(received))
        assert [(event.seq, event.event_log) for event in received] == [(1, one.event_log_id)]
        assert lost != one.event_log_id


async def test_broker_rejects_a_compare_and_set_that_expects_the_lost_log(broker: Broker) -> None:
    """The stale client stays connected, and the sequence numbers match, so only the incarnation protects the log."""
    async with joined(broker.endpoint) as stale:
        seq = await stale.publish("j", numbered(0))
        await stale._event_log._call(f"STREAM.DELETE.{stale.event_log_id}")
        async with joined(broker.endpoint) as current:
            assert await current.publish("j", numbered(1)) == seq
            with pytest.raises(LogReplaced):
                await stale.publish("j", numbered(2), expect_last=seq)
            assert numbers(await stale.backlog()) == [1]


async def test_outdated_copy_is_replaced_even_if_it_has_grown(broker: Broker) -> None:
    async with joined(broker.endpoint) as survivor, joined(broker.endpoint) as other:
        received: list[Received] = []
        await other.follow(received.append)
        await other.publish("j", numbered(0))
        await until(lambda: received)
        outdated = other.event_log_id
        await other.measure()
        assert other.event_log_id == outdated
        survivor._event_log.note(1, received[0].stored - 1)  # This client has read another event with that number.
        await survivor.measure()
        assert survivor.event_log_id != outdated


async def assert_clients_agree(endpoint: Endpoint) -> None:
    for _ in range(5):
        buses = await asyncio.gather(*(Bus.connect(endpoint, source="test", timeout=TIMEOUT) for _ in range(8)))
        try:
            (name,) = (await buses[0]._event_log._call("STREAM.NAMES", {"subject": "reknit.>"}))["streams"]
            assert {bus.event_log_id for bus in buses} == {name}
            await buses[0]._event_log._call(f"STREAM.DELETE.{name}")
        finally:
            await asyncio.gather(*(bus.close() for bus in buses))


async def test_concurrent_clients_create_one_incarnation(broker: Broker) -> None:
    await assert_clients_agree(broker.endpoint)


@pytest.mark.slow
async def test_concurrent_clients_create_one_incarnation_in_a_cluster(tmp_path: Path) -> None:
    with Cluster(tmp_path) as cluster:
        await cluster.formed()
        await assert_clients_agree(cluster.endpoint)
