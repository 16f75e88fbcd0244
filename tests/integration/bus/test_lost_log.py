"""Tests that a lost event log is replaced by a new incarnation, which rejects the decisions of the
old one.
"""

from __future__ import annotations

import asyncio
import shutil
import time
from pathlib import Path

import pytest

from harness.clusters import Cluster
from harness.waiting import TIMEOUT
from reknit._utils.errors import ControlPlaneUnreachable, LogReplaced
from reknit.bus.bus import Bus, Received
from reknit.bus.envelope import StoredMessage
from reknit.config.child_process_env import Endpoint
from support.buses import Broker, joined, numbered, numbers, until


@pytest.mark.parametrize("has_backup", [False, True])
async def test_subscribers_read_a_new_log_from_its_start(
    broker: Broker, tmp_path: Path, has_backup: bool
) -> None:
    async with joined(broker.endpoint) as one, joined(broker.endpoint) as other:
        received: list[Received] = []
        other.add_new_log_callback(received.clear)
        await other.follow(received.append)
        await one.publish("j", numbered(0))
        shutil.copytree(
            broker.store / "jetstream",
            tmp_path / "backup",
            ignore=shutil.ignore_patterns("obs", "*.tmp"),
        )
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
    """The stale client stays connected, and the sequence numbers match, so only the incarnation
    protects the log.
    """
    async with joined(broker.endpoint) as stale:
        seq = await stale.publish("j", numbered(0))
        await stale._event_log._call(f"DELETE.{stale.event_log_id}")
        async with joined(broker.endpoint) as current:
            assert await current.publish("j", numbered(1)) == seq
            with pytest.raises(LogReplaced):
                await stale.publish("j", numbered(2), expect_last=seq)
            assert numbers(await stale.backlog()) == [1]


def message(seq: int, stored_at: float) -> StoredMessage:
    return StoredMessage("", seq, {}, b"", stored_at)


async def test_outdated_copy_is_replaced_even_if_it_has_grown(broker: Broker) -> None:
    async with joined(broker.endpoint) as survivor, joined(broker.endpoint) as other:
        received: list[Received] = []
        await other.follow(received.append)
        await other.publish("j", numbered(0))
        await until(lambda: received)
        outdated = other.event_log_id
        await other.measure_clock_offset()
        assert other.event_log_id == outdated
        # This client has read another event with that number.
        survivor._event_log.record_seen(message(1, received[0].stored - 1))
        survivor._event_log.mark_for_check()
        survivor._event_log.record_seen(
            message(await other.publish("j", numbered(1)), (await other.backlog())[-1].stored)
        )
        await survivor.measure_clock_offset()
        assert survivor.event_log_id != outdated


async def test_leftover_proposal_does_not_repeat_an_incarnation(broker: Broker) -> None:
    async with joined(broker.endpoint) as bus:
        lost = bus.event_log_id
        await bus._event_log._call(
            "CREATE.REKNIT-NEXT", {"name": "REKNIT-NEXT", "description": lost}
        )
        await bus._event_log._call(f"DELETE.{lost}")
        await bus.measure_clock_offset()
        assert bus.event_log_id != lost


async def test_failure_to_create_the_directory_of_a_log_is_temporary(broker: Broker) -> None:
    """A file in place of the directory causes the same error as a race with a deletion.

    The broker removes the file when it cleans up, so only the first attempt fails.
    """
    async with joined(broker.endpoint) as bus:
        lost = bus.event_log_id
        (streams,) = broker.store.glob("jetstream/*/streams")
        obstacle = streams / "REKNIT-NEXT"
        obstacle.touch()
        await bus._event_log._call(f"DELETE.{lost}")
        await bus.measure_clock_offset()
        assert not obstacle.exists()
        assert bus.event_log_id != lost


@pytest.mark.slow
async def test_outdated_log_of_a_cluster_is_rejected_but_not_deleted(tmp_path: Path) -> None:
    with Cluster(tmp_path) as cluster:
        await cluster.formed()
        async with joined(cluster.endpoint) as survivor, joined(cluster.endpoint) as other:
            received: list[Received] = []
            await other.follow(received.append)
            await other.publish("j", numbered(0))
            await until(lambda: received)
            survivor._event_log.record_seen(message(1, received[0].stored - 1))
            with pytest.raises(ControlPlaneUnreachable, match="lacks acknowledged events"):
                await survivor._event_log.find_end(time.monotonic() + 0.1)
            await other.measure_clock_offset()
            assert numbers(await other.backlog()) == [0]


async def assert_clients_agree(endpoint: Endpoint) -> None:
    for _ in range(5):
        buses = await asyncio.gather(
            *(Bus.connect(endpoint, source="test", timeout=TIMEOUT) for _ in range(8))
        )
        try:
            (name,) = (await buses[0]._event_log._call("NAMES", {"subject": "reknit.*.job.>"}))[
                "streams"
            ]
            assert {bus.event_log_id for bus in buses} == {name}
            await buses[0]._event_log._call(f"DELETE.{name}")
        finally:
            await asyncio.gather(*(bus.close() for bus in buses))


async def test_concurrent_clients_create_one_incarnation(broker: Broker) -> None:
    await assert_clients_agree(broker.endpoint)


@pytest.mark.slow
async def test_concurrent_clients_create_one_incarnation_in_a_cluster(tmp_path: Path) -> None:
    with Cluster(tmp_path) as cluster:
        await cluster.formed()
        await assert_clients_agree(cluster.endpoint)
