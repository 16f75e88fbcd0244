"""The event log on a cluster of three brokers, while brokers fail."""

from __future__ import annotations

import asyncio
import statistics
import time
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

from harness.clusters import Cluster
from reknit.events import JobSubmitted, WorkerExited, WorldChanged
from support.buses import joined, numbered, numbers, until
from support.membership.stand_ins import Agent
from support.services.service_process import ServiceProcess, ready

pytestmark = pytest.mark.slow


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    with Cluster(tmp_path) as cluster:
        yield cluster


async def test_no_event_is_lost_or_duplicated_when_the_leader_dies(cluster: Cluster) -> None:
    async with (
        joined(cluster.endpoint, "publisher", 60.0) as publisher,
        joined(cluster.endpoint, "subscriber") as subscriber,
    ):
        info = await cluster.info()
        assert info["config"]["num_replicas"] == 3
        received: list = []
        await subscriber.follow(received.append, job="job")
        count = 0
        killed: list[int] = []

        async def publish() -> None:
            nonlocal count
            while len(killed) < 2 or count % 50:
                await publisher.publish("job", numbered(count), timeout=90.0)
                count += 1

        publishing = asyncio.create_task(publish())
        try:
            for _ in range(2):
                before = count
                await until(lambda before=before: count >= before + 100, "a hundred events", 90.0)
                leader = await cluster.leader()
                cluster.kill(leader)
                before = count
                await until(
                    lambda before=before: count >= before + 100,
                    "another hundred after the election",
                    90.0,
                )
                cluster.start(leader)
                killed.append(leader)
            await asyncio.wait_for(publishing, 90.0)
        finally:
            publishing.cancel()
        await until(lambda: len(received) >= count, "all events at the subscriber")
        assert numbers(received) == list(range(count))
        assert [r.event.workers for r in await subscriber.backlog(job="job")] == list(range(count))


async def test_membership_changes_exactly_once_when_a_node_dies_with_the_leader(
    cluster: Cluster,
) -> None:
    end = cluster.endpoint
    async with joined(end, "test", 60.0) as bus:
        with (
            ServiceProcess("membership", end) as first,
            ServiceProcess("membership", end) as second,
            Agent(end, "a"),
            Agent(end, "b") as b,
            Agent(end, "c"),
        ):
            await ready(bus, "membership", first.pid)
            await ready(bus, "membership", second.pid)
            received: list = []
            await bus.follow(received.append, job="j")
            spec = JobSubmitted(run="r1", script="t.py", min_nodes=1, max_nodes=3, last_call=60.0)
            await bus.publish("j", spec)

            def worlds() -> list[WorldChanged]:
                return [r.event for r in received if isinstance(r.event, WorldChanged)]

            def members() -> list[str]:
                return sorted(m.worker for m in worlds()[-1].members) if worlds() else []

            await until(lambda: members() == ["a-0", "b-0", "c-0"], "the initial membership", 60.0)
            await cluster.wait_until_replicated()
            leader = await cluster.leader()
            start_time = time.monotonic()
            cluster.kill(leader)
            b.kill()
            await until(
                lambda: members() == ["a-0", "c-0"],
                "the membership change after the election",
                90.0,
            )
            print(
                "membership change after killing the leader and a node: "
                f"{time.monotonic() - start_time:.1f} s"
            )
            assert [w.generation for w in worlds()] == list(range(1, len(worlds()) + 1))
            assert worlds()[-1].removed == ("b-0",)
            assert not [
                r for r in received if isinstance(r.event, WorkerExited) and r.event.node != "b"
            ]


async def test_log_grows_to_three_replicas_when_the_third_broker_starts(tmp_path: Path) -> None:
    with Cluster(tmp_path) as cluster:
        await cluster.formed()
        cluster.kill(2)
        async with joined(cluster.endpoint, "one", 60.0) as bus:
            await bus.publish("job", numbered(1), timeout=60.0)
            initial = (await cluster.info())["config"]["num_replicas"]
            cluster.start(2)
            deadline = time.monotonic() + 60.0
            while (await cluster.info())["config"]["num_replicas"] != 3:
                assert time.monotonic() < deadline, f"the number of replicas is still {initial}"
                async with joined(cluster.endpoint, "two", 60.0):
                    pass
            assert [r.event.workers for r in await bus.backlog(job="job")] == [1]


async def test_explicit_replica_count_is_kept_by_other_clients(cluster: Cluster) -> None:
    one = msgspec.structs.replace(cluster.endpoint, replicas=1)
    async with joined(one, "one", 60.0), joined(cluster.endpoint, "two", 60.0):
        assert (await cluster.info())["config"]["num_replicas"] == 1
    three = msgspec.structs.replace(cluster.endpoint, replicas=3)
    async with joined(three, "three", 60.0):
        assert (await cluster.info())["config"]["num_replicas"] == 3


@pytest.mark.parametrize("keys", [False, True], ids=["passwords", "keys"])
async def test_reads_return_every_acknowledged_event_when_a_follower_is_down(
    tmp_path: Path, keys: bool
) -> None:
    """The cluster keeps placing consumers on the dead broker, and later on the restarted one, whose
    replica lags.
    """
    with Cluster(tmp_path, keys=keys) as cluster:
        await cluster.formed()
        end = cluster.endpoint
        async with (
            joined(end, "service", 60.0) as service,
            joined(end.acting_as("worker", "job"), "w", 60.0) as worker,
        ):
            published: list[int] = []

            async def publish_and_read(situation: str) -> None:
                seconds = []
                for bus in (worker, service) * 10:
                    published.append(len(published))
                    await service.publish("job", numbered(published[-1]), timeout=60.0)
                    start_time = time.monotonic()
                    assert numbers(await bus.backlog(job="job", timeout=60.0)) == published
                    seconds.append(time.monotonic() - start_time)
                print(
                    f"{situation}: median read {statistics.median(seconds):.3f} s, slowest "
                    f"{max(seconds):.3f} s"
                )

            await cluster.wait_until_replicated()
            await publish_and_read("all brokers up")
            follower = min({0, 1, 2} - {await cluster.leader(), await cluster.formed()})
            cluster.kill(follower)
            await publish_and_read("follower down")
            cluster.start(follower)
            await publish_and_read("follower restarted")


async def test_concurrent_publishes_with_one_id_store_one_event(cluster: Cluster) -> None:
    """The leader rejects a duplicate while it is still replicating the original, so the publisher
    must retry.
    """
    async with joined(cluster.endpoint, "publisher", 60.0) as bus:
        sequences = await asyncio.gather(
            *(bus.publish("job", numbered(1), id="a", timeout=60.0) for _ in range(20))
        )
        assert len(set(sequences)) == 1
        assert numbers(await bus.backlog(job="job", timeout=60.0)) == [1]
