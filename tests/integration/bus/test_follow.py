"""Tests that a follower receives every event once and in order, despite drops, disconnects and
restarts.
"""

from __future__ import annotations

import asyncio
import os
import random
import shutil
import signal
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import nats
import pytest
from nats.aio.msg import Msg

from harness.waiting import TIMEOUT
from reknit._utils import msgpack_codec
from reknit.bus import connection as connection_module
from reknit.bus import follow as follow_module
from reknit.bus.bus import Bus, FollowFrom, Received, _filters
from reknit.bus.connection import choose_server
from reknit.config.child_process_env import Endpoint
from reknit.events import Event, RingBroken, WorkerStarted, WorldChanged
from support.buses import Broker, PlainServer, joined, numbered, numbers, until
from support.proxy import Proxy


def through(endpoint: Endpoint, proxy: Proxy) -> Endpoint:
    return Endpoint(
        url=f"nats://127.0.0.1:{proxy.port}", user=endpoint.user, password=endpoint.password
    )


def port_of(endpoint: Endpoint) -> int:
    return int(endpoint.url.rpartition(":")[2])


async def fill(bus: Bus, count: int, job: str = "j") -> None:
    """Store many events quickly, with one acknowledgment for every hundred.

    Without these waits, a slow client would miss the broker's pings and lose its buffered events.
    """
    before = await bus._event_log.find_end(time.monotonic() + TIMEOUT)
    for stored in range(1, count + 1):
        event = numbered(stored - 1)
        if stored % 100 == 0 or stored == count:
            assert await bus.publish(job, event) == before + stored
        else:
            await bus._connection.publish(f"reknit.{job}.job.scaled", msgpack_codec.encode(event))


async def test_follower_receives_stored_events_then_live_events(endpoint: Endpoint) -> None:
    async with joined(endpoint) as bus, joined(endpoint) as other:
        for n in range(5):
            await bus.publish("j", numbered(n))
        received: list[Received] = []
        follow = await other.follow(received.append)
        assert numbers(received) == list(range(5))
        for n in range(5, 10):
            await bus.publish("j", numbered(n))
        await until(lambda: len(received) == 10, "the live events")
        assert [r.seq for r in received] == list(range(1, 11))
        assert follow._events._last == 10
        await follow.stop()
        await bus.publish("j", numbered(10))
        await other._connection.round_trip(TIMEOUT)
        assert len(received) == 10


async def test_follower_can_start_at_the_end(endpoint: Endpoint) -> None:
    async with joined(endpoint) as bus:
        for n in range(1, 6):
            await bus.publish("j", numbered(n))
        new: list[Received] = []
        await bus.follow(new.append, from_seq=FollowFrom.NEW)
        await bus.publish("j", numbered(6))
        await bus.publish("j", numbered(7))
        await until(lambda: len(new) == 2, "the live events")
        assert numbers(new) == [6, 7]


async def test_filtered_follower_preserves_log_order(endpoint: Endpoint) -> None:
    """Each area has its own subscription, but events must be delivered in log order across
    areas.
    """
    async with joined(endpoint) as bus, joined(endpoint) as other:
        received: list[Received] = []
        await other.follow(received.append, job="j", areas=["worker", "world", "ring"])
        made: list[Callable[[int], Event]] = [
            lambda n: WorldChanged(generation=n, run="r", status="running"),
            lambda n: WorkerStarted(worker="w", incarnation=n, node="n", pid=1),
            lambda n: RingBroken(
                worker="w", incarnation=n, generation=1, step=1, peer="p", side="next"
            ),
            numbered,
        ]
        wanted = 0
        rng = random.Random(7)
        for n in range(400):
            kind = rng.randrange(4)
            job = rng.choice("jjjk")
            wanted += kind < 3 and job == "j"
            bus.post(job, made[kind](n))
        assert await bus.flush(60.0)
        await until(lambda: len(received) == wanted, "all events")
        assert [r.seq for r in received] == sorted(r.seq for r in received)
        assert {r.job for r in received} == {"j"}
        assert received == await bus.backlog(job="j", areas=["worker", "world", "ring"])


async def test_multiple_followers_receive_same_events(endpoint: Endpoint) -> None:
    async with joined(endpoint) as bus, joined(endpoint) as other:
        lists: list[list[Received]] = [[], [], []]
        await bus.follow(lists[0].append)
        await bus.follow(lists[1].append)
        await other.follow(lists[2].append)
        for n in range(50):
            bus.post("j", numbered(n))
        await until(lambda: all(len(x) == 50 for x in lists), "all")
        assert lists[0] == lists[1] == lists[2]


@pytest.mark.slow
async def test_follower_started_during_publishing_misses_nothing(endpoint: Endpoint) -> None:
    async with joined(endpoint) as bus, joined(endpoint) as other:
        for n in range(250):
            bus.post("j", numbered(n))
        lists: list[list[Received]] = []
        while bus.unsent:
            received: list[Received] = []
            lists.append(received)
            await other.follow(received.append)
        assert await bus.flush(TIMEOUT)
        await until(lambda: all(len(received) == 250 for received in lists), "all")
        assert len(lists) > 1
        for received in lists:
            assert numbers(received) == list(range(250))


async def test_dropped_live_message_is_read_from_event_log(endpoint: Endpoint) -> None:
    async with joined(endpoint) as bus, joined(endpoint) as other:
        received: list[Received] = []
        follow = await other.follow(received.append)
        listener = follow._subscribers[0]
        take, dropped = listener.callback, []

        def lose_some(message: Msg) -> None:
            if message.headers and int(message.headers["Nats-Sequence"]) % 7 == 3:
                dropped.append(message)
            else:
                take(message)

        listener.callback = lose_some
        for n in range(50):
            await bus.publish("j", numbered(n))
        await until(lambda: len(received) == 50, "all")
        assert numbers(received) == list(range(50))
        assert len(dropped) == 7


async def test_events_are_read_from_event_log_after_buffer_overflow(
    endpoint: Endpoint, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This includes the last event, whose loss no later message would reveal."""
    monkeypatch.setattr(connection_module, "PENDING_MESSAGES", 3)
    monkeypatch.setattr(follow_module, "_MAX_BUFFERED_MESSAGES", 5)
    async with joined(endpoint) as bus, joined(endpoint) as other:
        received: list[Received] = []
        await other.follow(received.append)
        await fill(bus, 1000)
        await until(lambda: len(received) == 1000, "all")
        assert numbers(received) == list(range(1000))
        assert other._subscriptions[0]._subscribers[0].dropped > 0


@pytest.mark.slow
async def test_follower_catches_up_after_blocked_event_loop(endpoint: Endpoint) -> None:
    """The event loop blocks past the broker's ping timeout.

    The client reconnects and misses no events.
    """
    async with joined(endpoint, "frozen") as bus, joined(endpoint) as other:
        received: list[Received] = []
        lost: list[int] = []
        bus._connection.on_lost.append(lambda: lost.append(1))
        await bus.follow(received.append)
        for n in range(20):
            other.post("j", numbered(n))
        await other.flush(TIMEOUT)
        time.sleep(4.5)  # noqa: ASYNC251 - simulates a blocking callback
        for n in range(20, 40):
            other.post("j", numbered(n))
        await until(lambda: len(received) == 40, "all")
        assert numbers(received) == list(range(40))


@pytest.fixture
def no_fsync_broker(tmp_path: Path) -> Iterator[Broker]:
    """A broker with fsync disabled, for tests that need a long event log."""

    def no_fsync(config: dict) -> None:  # type: ignore[type-arg]
        config["jetstream"].pop("sync_interval")

    broker = PlainServer(tmp_path / "no-fsync", no_fsync)
    broker.start()
    yield broker
    broker.stop()


@pytest.mark.slow
async def test_large_backlog_is_read_without_blocking_event_loop(no_fsync_broker: Broker) -> None:
    async with joined(no_fsync_broker.endpoint) as bus:
        await fill(bus, 20_000)
        received: list[Received] = []
        start_time = time.monotonic()
        await bus.follow(received.append)
        elapsed = time.monotonic() - start_time
        assert numbers(received) == list(range(20_000))
        print(f"20,000 events read in {elapsed:.2f} s")
        iterations = [0]

        async def count_iterations() -> None:
            while True:
                await asyncio.sleep(0)
                iterations[0] += 1

        counting = asyncio.create_task(count_iterations())
        for _ in range(3):
            assert len(await bus.backlog()) == 20_000
        counting.cancel()
        assert iterations[0] > 20  # Other tasks kept running during the reads.


async def test_acknowledged_events_survive_broker_kill(broker: Broker) -> None:
    """After the broker is killed and restarted, each acknowledged event is stored once and
    delivered in order.
    """
    async with (
        joined(broker.endpoint, "a") as one,
        joined(broker.endpoint, "b") as two,
        joined(broker.endpoint) as subscriber,
    ):
        received: list[Received] = []
        filtered: list[Received] = []
        await subscriber.follow(received.append)
        await subscriber.follow(filtered.append, job="j", areas=["worker", "job"])
        acknowledged: dict[int, int] = {}
        stop = False

        async def publish_on(bus: Bus, first: int) -> None:
            n = first
            while not stop:
                acknowledged[n] = await bus.publish("j", numbered(n), timeout=60.0)
                n += 2

        publishing = [asyncio.create_task(publish_on(bus, k)) for k, bus in enumerate((one, two))]
        posted = 0
        for round_ in range(3):
            seen = len(received)
            await until(lambda seen=seen: len(received) > seen + 50, "traffic")
            broker.kill()
            for _ in range(20):
                one.post("k", numbered(posted))
                posted += 1
            await asyncio.sleep(1.0 if round_ == 0 else 0.05)
            broker.start()
        seen = len(received)
        await until(lambda: len(received) > seen + 50, "traffic")
        stop = True
        await asyncio.gather(*publishing)
        assert await one.flush(TIMEOUT)

        stored = await subscriber.backlog()
        await until(lambda: len(received) >= len(stored), "all events")
        assert received == stored
        assert [r.seq for r in stored] == list(range(1, len(stored) + 1))
        assert numbers([r for r in stored if r.job == "k"]) == list(range(posted))
        of_j = [r for r in stored if r.job == "j"]
        assert len(set(numbers(of_j))) == len(of_j)
        by_number = dict(zip(numbers(of_j), (r.seq for r in of_j), strict=True))
        assert by_number == acknowledged
        await until(lambda: len(filtered) >= len(of_j), "all filtered events")
        assert filtered == of_j


async def test_no_event_is_lost_across_repeated_disconnects(endpoint: Endpoint) -> None:
    async with (
        Proxy(port_of(endpoint)) as proxy,
        joined(endpoint) as bus,
        joined(through(endpoint, proxy)) as lossy,
    ):
        received: list[Received] = []
        await lossy.follow(received.append)
        rng = random.Random(3)
        for n in range(150):
            bus.post("j", numbered(2 * n))
            lossy.post("j", numbered(2 * n + 1))
            if rng.random() < 0.1:
                proxy.drop_replies = rng.random() < 0.5
                await asyncio.sleep(rng.random() * 0.02)
                proxy.cut()
                proxy.drop_replies = False
        assert await bus.flush(TIMEOUT)
        assert await lossy.flush(TIMEOUT)
        await until(lambda: len(received) >= 300, "all")
        assert received == await bus.backlog()
        assert sorted(numbers(received)) == list(range(300))
        assert [n for n in numbers(received) if n % 2] == list(range(1, 300, 2))


async def test_follower_continues_when_broker_restarts_empty(broker: Broker) -> None:
    async with joined(broker.endpoint) as bus:
        received: list[Received] = []
        await bus.follow(received.append)
        for n in range(10):
            await bus.publish("j", numbered(n))
        await until(lambda: len(received) == 10, "the old log")
        broker.kill()
        shutil.rmtree(broker.store / "jetstream")
        broker.start()
        bus.post("j", numbered(100))
        await until(lambda: len(received) == 11, "the new log")
        await bus.publish("j", numbered(101))
        await until(lambda: len(received) == 12, "the new log")
        assert numbers(received)[10:] == [100, 101]
        assert len({(r.event_log, r.seq) for r in received}) == 12


async def test_reconnect_makes_follower_replay_missed_events(
    endpoint: Endpoint, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The follower needs neither a periodic replay nor a later event that reveals the gap."""
    monkeypatch.setattr(follow_module, "_REPLAY_INTERVAL", 2 * TIMEOUT)
    async with (
        Proxy(port_of(endpoint)) as proxy,
        joined(endpoint) as bus,
        joined(through(endpoint, proxy)) as lossy,
    ):
        received: list[Received] = []
        await lossy.follow(received.append)
        proxy.drop_replies = True
        await bus.publish("j", numbered(1))
        proxy.cut()
        proxy.drop_replies = False
        await until(lambda: numbers(received) == [1], "the missed event")


async def test_forged_live_messages_are_ignored_and_logged_once(
    broker: Broker, capfd: pytest.CaptureFixture[str]
) -> None:
    endpoint = broker.endpoint
    async with joined(endpoint) as bus:
        received: list[Received] = []
        await bus.follow(received.append)
        client = await nats.connect(endpoint.url, user=endpoint.user, password=endpoint.password)
        for _ in range(2000):
            await client.publish("live.reknit.j.worker.exited", b"\xc1junk")
        await client.drain()
        await bus.publish("j", numbered(1))
        await until(lambda: len(received) == 1, "the event")
        assert numbers(received) == [1]
    assert capfd.readouterr().err.count("did not come from the event log") == 1


def all_stopped(pid: int) -> bool:
    """Return whether the kernel has stopped every thread of the process."""
    stats = [path.read_text() for path in Path(f"/proc/{pid}/task").glob("*/stat")]
    return all(stat.rpartition(")")[2].split()[0] == "T" for stat in stats)


async def test_follow_waits_for_stopped_broker(broker: Broker) -> None:
    assert broker.pid
    async with joined(broker.endpoint) as bus:
        await bus.publish("j", numbered(1))
        os.kill(broker.pid, signal.SIGSTOP)
        try:
            # Signals are asynchronous, so the broker can still reply until all its threads have
            # stopped.
            await until(lambda: all_stopped(broker.pid), "the broker has stopped")
            received: list[Received] = []
            following = asyncio.create_task(bus.follow(received.append))
            await asyncio.sleep(0.5)
            assert not following.done()
        finally:
            os.kill(broker.pid, signal.SIGCONT)
        await asyncio.wait_for(following, TIMEOUT)
        assert numbers(received) == [1]


async def test_client_reconnects_after_a_long_outage(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The outage lasts longer than the 60 attempts after which nats-py gives up by default."""
    attempts = 0

    def choose_without_delay(servers, info):
        nonlocal attempts
        attempts += 1
        server, _delay = choose_server(servers, info)
        return server, 0.001

    monkeypatch.setattr("reknit.bus.connection.choose_server", choose_without_delay)
    broker = Broker(tmp_path)
    async with joined(broker.start()) as bus:
        received: list[Received] = []
        await bus.follow(received.append)
        await bus.publish("j", numbered(0))
        broker.kill()
        bus.post("j", numbered(1))
        await until(lambda: attempts > 100, "100 failed attempts to reconnect")
        assert not bus.connected
        broker.start()
        await until(lambda: len(received) == 2, "the event")
        broker.stop()


def test_overlapping_areas_result_in_one_filter() -> None:
    areas = ["worker.failed", "worker", "worker"]
    assert _filters("j", areas) == ["reknit.j.worker.>"]
