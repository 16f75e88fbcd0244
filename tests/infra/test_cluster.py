"""Three brokers that are a cluster: the one that leads the log is killed, and nothing is lost or doubled."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

from reknit.bus import event_log, replay
from reknit.bus.nats_connection import early_election
from reknit.events import JobSubmitted, WorkerExited, WorldChanged
from reknit.security import authority
from reknit.security.key_file import read_key
from support.buses import joined, numbered, numbers, until
from support.clusters import Cluster
from support.membership.stand_ins import Agent
from support.services.service_process import ServiceProcess, ready

pytestmark = pytest.mark.slow  # an election takes 4 to 9 s


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    with Cluster(tmp_path) as cluster:
        yield cluster


@pytest.mark.parametrize("called", [False, True], ids=["waited for", "called by two"])
async def test_killing_the_leader_loses_and_doubles_nothing(cluster: Cluster, called: bool) -> None:
    async with joined(cluster.endpoint, "speaker", 60.0) as speaker, joined(cluster.endpoint, "hearer") as hearer:
        for bus in (speaker, hearer) * called:
            assert await bus.disconnects(lambda *_: None)
        info = await cluster.info()
        assert info["config"]["num_replicas"] == 3
        heard: list = []
        await hearer.follow(heard.append, job="job")
        count, slowest = 0, 0.0
        killed: list[int] = []

        async def speak() -> None:
            nonlocal count, slowest
            while len(killed) < 2 or count % 50:
                began = time.monotonic()
                await speaker.publish("job", numbered(count), deadline=90.0)
                slowest = max(slowest, time.monotonic() - began)
                count += 1

        speaking = asyncio.create_task(speak())
        try:
            for _ in range(2):
                before = count
                await until(lambda before=before: count >= before + 100, "a hundred events", 90.0)
                leader = await cluster.leader()
                cluster.kill(leader)
                before = count
                await until(lambda before=before: count >= before + 100, "another hundred after the election", 90.0)
                cluster.start(leader)
                killed.append(leader)
            await asyncio.wait_for(speaking, 90.0)
        finally:
            speaking.cancel()
        await until(lambda: len(heard) >= count, "all events at the hearer")
        assert numbers(heard) == list(range(count))
        assert [r.event.workers for r in await hearer.backlog(job="job")] == list(range(count))
        print(f"{count} events, leader killed twice, slowest publication {slowest:.1f} s")


async def test_worlds_go_on_after_an_election_each_exactly_once(cluster: Cluster) -> None:
    end = cluster.endpoint
    async with joined(end, "test", 60.0) as bus:
        with (
            ServiceProcess("membership", end) as first,
            ServiceProcess("membership", end, REKNIT_INSTANCE="standby") as second,
            Agent(end, "a"),
            Agent(end, "b") as b,
            Agent(end, "c"),
        ):
            await ready(bus, "membership", first.pid)
            await ready(bus, "membership-standby", second.pid)
            heard: list = []
            await bus.follow(heard.append, job="j")
            spec = JobSubmitted(run="r1", script="t.py", min_nodes=1, max_nodes=3, last_call=60.0)
            await bus.publish("j", spec)

            def worlds() -> list[WorldChanged]:
                return [r.event for r in heard if isinstance(r.event, WorldChanged)]

            def members() -> list[str]:
                return sorted(m.worker for m in worlds()[-1].members) if worlds() else []

            await until(lambda: members() == ["a-0", "b-0", "c-0"], "the first world", 60.0)
            await asyncio.sleep(1.0)  # a few heartbeats
            leader = await cluster.leader()
            began = time.monotonic()
            cluster.kill(leader)
            b.kill()
            await until(lambda: members() == ["a-0", "c-0"], "the world after the election", 90.0)
            print(f"leader and a node killed together -> world: {time.monotonic() - began:.1f} s")
            assert [w.generation for w in worlds()] == list(range(1, len(worlds()) + 1))
            assert worlds()[-1].removed == ("b-0",)
            assert not [r for r in heard if isinstance(r.event, WorkerExited) and r.event.node != "b"]


async def test_a_log_that_was_begun_on_two_brokers_grows_to_three_copies(tmp_path: Path) -> None:
    with Cluster(tmp_path) as cluster:
        await cluster.formed()
        cluster.kill(2)
        async with joined(cluster.endpoint, "one", 60.0) as bus:
            await bus.publish("job", numbered(1), deadline=60.0)
            few = (await cluster.info())["config"]["num_replicas"]
            cluster.start(2)
            deadline = time.monotonic() + 60.0
            while (await cluster.info())["config"]["num_replicas"] != 3:
                assert time.monotonic() < deadline, f"it stays at {few}"
                async with joined(cluster.endpoint, "two", 60.0):
                    pass
            assert [r.event.workers for r in await bus.backlog(job="job")] == [1]


async def test_replicas_that_were_asked_for_are_not_raised_by_others(cluster: Cluster) -> None:
    one = msgspec.structs.replace(cluster.endpoint, replicas=1)
    async with joined(one, "one", 60.0), joined(cluster.endpoint, "two", 60.0):
        assert (await cluster.info())["config"]["num_replicas"] == 1
    three = msgspec.structs.replace(cluster.endpoint, replicas=3)
    async with joined(three, "three", 60.0):
        assert (await cluster.info())["config"]["num_replicas"] == 3


async def term(cluster: Cluster) -> int:
    account = read_key(cluster.endpoint.key).account if cluster.endpoint.key else "REKNIT"
    (group,) = cluster.monitored(await cluster.leader(), f"raftz?acc={account}")[account].values()
    return group["term"]


@pytest.mark.timeout(300)
@pytest.mark.parametrize("keys", [False, True], ids=["passwords", "keys"])
async def test_an_election_is_called_for_a_dead_leader_only_and_no_read_waits_for_a_timeout(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, keys: bool
) -> None:
    """Told by Raft's terms: a call takes one, and the election another."""
    with Cluster(tmp_path, keys=keys) as cluster:
        await cluster.formed()
        end = cluster.endpoint
        async with joined(end, "service", 60.0) as service, joined(end.acting_as("worker", "job"), "w", 60.0) as worker:
            await service.disconnects(lambda *_: None)
            await service.publish("job", numbered(1), deadline=60.0)

            async def terms_for_killing(behind: int) -> int:
                await cluster.whole()
                victim, before = (await cluster.leader() + behind) % 3, await term(cluster)
                cluster.kill(victim)
                # What is sent into a route that has just broken is lost, whoever leads.
                await until(
                    lambda: all(
                        cluster.names[victim] not in str(cluster.monitored(i, "routez")) for i in {0, 1, 2} - {victim}
                    )
                )
                with monkeypatch.context() as patch:
                    for module in (event_log, replay):
                        patch.setattr(module, "_ANSWER", 1e6)
                    for bus in (worker, service) * 10:
                        assert numbers(await asyncio.wait_for(bus.backlog(job="job", deadline=60.0), 60.0)) == [1]
                cluster.start(victim)
                await cluster.whole()
                return await term(cluster) - before

            assert [await terms_for_killing(behind) for behind in (1, 2)] == [0, 0]
            # on a busy machine the brokers' own timer may be first
            assert sum([await terms_for_killing(0) >= 2 for _ in range(4)]) >= 2


async def test_without_the_permission_nobody_goes_on_asking(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    granted = authority.permissions

    def fewer(role: str, job: str) -> tuple[list[str], list[str]]:
        say, hear = granted(role, job)
        assert role == "system" or not [one for one in say if one.startswith(("$NRG", "$SYS"))]
        return [one for one in say if "RAFTZ" not in one], hear

    monkeypatch.setattr(authority, "permissions", fewer)
    with Cluster(tmp_path, keys=True) as cluster:
        async with joined(cluster.endpoint, "service", 60.0) as bus:
            system = await bus._news._to_system(cluster.endpoint, "service")
            await asyncio.wait_for(early_election.call_elections(system, "any"), 60.0)
            await system.round_trip(30.0)
