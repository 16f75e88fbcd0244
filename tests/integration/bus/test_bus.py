"""Tests for publishing and receiving typed events through a real NATS server."""

from __future__ import annotations

import asyncio
import math
import random
from pathlib import Path

import pytest

from harness.waiting import TIMEOUT
from reknit._utils import msgpack_codec
from reknit._utils.errors import ControlPlaneUnreachable, ReknitError, StaleWorld, UsageError
from reknit.bus.bus import Bus, FollowFrom, Received
from reknit.config.child_process_env import Endpoint
from reknit.events import (
    Alert,
    AnyHeartbeat,
    JobScaled,
    JobSubmitted,
    Member,
    NodeHeartbeat,
    WorkerHeartbeat,
    WorkerStarted,
    WorldChanged,
)
from support.buses import Broker, PlainServer, joined, numbered, numbers, until

TRACE = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"


def world(generation: int, reason: str = "") -> WorldChanged:
    return WorldChanged(generation=generation, run="r", status="running", reason=reason)


async def test_event_is_received_with_its_metadata(endpoint: Endpoint) -> None:
    async with joined(endpoint, "w1") as bus, joined(endpoint) as other:
        received: list[Received] = []
        await other.follow(received.append, job="j")
        event = WorkerStarted(worker="w", incarnation=1, node="n", pid=5)
        seq = await bus.publish("j", event, id="started/w/1", trace=TRACE)
        await until(lambda: received, "the event")
        (got,) = received
        assert (got.event, got.job, got.seq, got.id) == (event, "j", seq, "started/w/1")
        assert (got.source, got.trace) == ("w1", TRACE)
        assert got.time > 1.7e9
        assert await other.backlog() == received


async def test_headers_follow_cloudevents_spec(endpoint: Endpoint) -> None:
    async with joined(endpoint, "w1") as bus:
        await bus.publish("j", numbered(1), id="x", trace=TRACE)
        stored = await bus._event_log.get("reknit.j.job.scaled", math.inf)
        assert stored is not None
        head = stored.headers
        assert (head["ce-id"], head["ce-source"], head["ce-type"]) == ("x", "w1", "job.scaled")
        assert head["ce-specversion"] == "1.0"
        assert head["ce-datacontenttype"] == "application/msgpack"
        assert head["ce-time"].endswith("+00:00")
        assert head["traceparent"] == TRACE


async def test_large_event_is_compressed_and_round_trips(endpoint: Endpoint) -> None:
    members = tuple(
        Member(worker=f"n{i}-0", incarnation=1, node=f"n{i}", pid=i, address=f"10.0.0.{i}:1")
        for i in range(250)
    )
    event = WorldChanged(generation=1, run="r", status="running", members=members)
    async with joined(endpoint) as bus:
        received: list[Received] = []
        await bus.follow(received.append, job="j")
        await bus.publish("j", event)
        await until(lambda: received, "the event")
        assert [received[0].event] == [r.event for r in await bus.backlog()] == [event]
        stored = await bus._event_log.get("reknit.j.world.changed", math.inf)
        assert stored is not None
        assert len(stored.data) < len(msgpack_codec.encode(event)) / 4
        assert stored.headers["content-encoding"] == "deflate"


async def test_events_are_deduplicated_by_id_per_job_and_type(endpoint: Endpoint) -> None:
    async with joined(endpoint) as bus, joined(endpoint) as other:
        first = await bus.publish("j", numbered(1), id="same")
        assert await bus.publish("j", numbered(1), id="same") == first
        assert await other.publish("j", numbered(2), id="same") == first
        assert await bus.publish("k", numbered(1), id="same") == first + 1
        assert await bus.publish("j", world(1), id="same") == first + 2


async def test_exactly_one_concurrent_compare_and_set_succeeds(endpoint: Endpoint) -> None:
    buses = [await Bus.connect(endpoint, source=f"m{n}") for n in range(20)]
    try:
        for generation in range(1, 4):
            before = await buses[0].last("j", WorldChanged)
            results = await asyncio.gather(
                *(
                    bus.publish(
                        "j", world(generation, bus.source), expect_last=before.seq if before else 0
                    )
                    for bus in buses
                ),
                return_exceptions=True,
            )
            won = [bus.source for bus, r in zip(buses, results, strict=True) if isinstance(r, int)]
            assert len(won) == 1
            assert sum(isinstance(r, StaleWorld) for r in results) == 19
            last = await buses[5].last("j", WorldChanged)
            assert last is not None
            assert last.event == world(generation, won[0])
        received: list[Received] = []
        await buses[0].follow(received.append, areas=["world"])
        assert [r.event.generation for r in received if isinstance(r.event, WorldChanged)] == [
            1,
            2,
            3,
        ]
    finally:
        for bus in buses:
            await bus.close()


async def test_follower_does_not_receive_rejected_event(endpoint: Endpoint) -> None:
    async with joined(endpoint) as bus:
        received: list[Received] = []
        await bus.follow(received.append)
        await bus.publish("j", world(1), expect_last=0)
        with pytest.raises(StaleWorld):
            await bus.publish("j", world(1, "late"), expect_last=0)
        await bus.publish("j", numbered(9))
        await until(lambda: len(received) >= 2, "two events")
        assert [r.seq for r in received] == [1, 2]


async def test_empty_event_log_has_no_last_event(endpoint: Endpoint) -> None:
    async with joined(endpoint) as bus:
        assert await bus.last("j", WorldChanged) is None
        assert await bus.backlog(job="j") == []


@pytest.mark.slow
async def test_oversized_event_is_rejected_without_blocking_outbox(endpoint: Endpoint) -> None:
    async with joined(endpoint) as bus:
        noise = random.Random(0)  # Random hex digits compress to no less than half their size.
        text = noise.randbytes(9 << 20).hex()
        big = Alert(alert="a", subject="s", state="raised", severity="info", reason=text)
        with pytest.raises(
            ReknitError,
            match=r"bytes on reknit\.j\.monitor\.alert exceeds the broker's limit of 8388608",
        ):
            await bus.publish("j", big)
        bus.post("j", big)
        bus.post("j", numbered(1))
        assert await bus.flush(TIMEOUT)
        assert bus.dropped == {"refused": 1}
        assert numbers(await bus.backlog()) == [1]
        fits = Alert(
            alert="a", subject="s", state="raised", severity="info", reason=text[: 7 << 20]
        )
        await bus.publish("j", fits)
        assert (await bus.backlog())[-1].event == fits


@pytest.mark.parametrize("job", ["", "a.b", "a b", "*", ">", "ä", "x" * 65, "-a"])
async def test_invalid_job_name_is_rejected(endpoint: Endpoint, job: str) -> None:
    async with joined(endpoint) as bus:
        with pytest.raises(UsageError, match="not a valid name"):
            await bus.publish(job, numbered(1))
        with pytest.raises(UsageError):
            bus.post(job, numbered(1))
        if job != "*":
            with pytest.raises(UsageError):
                await bus.follow(lambda _: None, job=job)


async def test_invalid_areas_are_rejected(endpoint: Endpoint) -> None:
    async with joined(endpoint) as bus:
        for areas in (["wrold"], ["heartbeat"], []):
            with pytest.raises(UsageError):
                await bus.follow(lambda _: None, areas=areas)


async def test_follower_skips_undecodable_messages(
    endpoint: Endpoint, capsys: pytest.CaptureFixture[str]
) -> None:
    async with joined(endpoint) as bus:
        received: list[Received] = []
        await bus.follow(received.append)
        foreign_event = msgpack_codec.encode(world(1))
        bad = [
            b"",
            b"\xc1",
            b"\x93\x01\x02",
            b"\xff" * 100,
            msgpack_codec.pack({"kind": "job.unheard-of"}),
            foreign_event,
        ]
        for data in bad:
            await bus._connection.request("reknit.j.job.scaled", data, timeout=TIMEOUT)
        await bus._connection.request(
            "reknit.j.job.scaled.too.long", msgpack_codec.encode(numbered(1)), timeout=TIMEOUT
        )
        await bus.publish("j", numbered(1))
        await until(lambda: received, "the valid event")
        assert numbers(received) == [1]
        assert bus.unreadable == {
            "reknit.j.job.scaled": len(bad),
            "reknit.j.job.scaled.too.long": 1,
        }
        assert "subject=reknit.j.job.scaled " in capsys.readouterr().err
        assert numbers(await bus.backlog()) == [1]


async def test_follower_continues_after_callback_raises(endpoint: Endpoint) -> None:
    async with joined(endpoint) as bus:
        delivered: list[Received] = []

        def fail(received: Received) -> None:
            delivered.append(received)
            raise ValueError(received.seq)

        await bus.publish("j", numbered(1))
        await bus.follow(fail)
        await bus.publish("j", numbered(2))
        await until(lambda: numbers(delivered) == [1, 2], "both")


async def test_heartbeats_are_delivered_but_not_stored(endpoint: Endpoint) -> None:
    async with joined(endpoint, "w") as bus, joined(endpoint) as other:
        received: list[tuple[str, AnyHeartbeat]] = []
        await other.subscribe_heartbeats(lambda job, heartbeat: received.append((job, heartbeat)))
        only: list[tuple[str, AnyHeartbeat]] = []
        await other.subscribe_heartbeats(
            lambda job, heartbeat: only.append((job, heartbeat)), job="k"
        )
        worker = WorkerHeartbeat(
            worker="w1", incarnation=1, generation=2, step=3, committed=3, loss=float("nan")
        )
        node = NodeHeartbeat(node="n1", workers={"w1": "S"})
        await bus._connection.publish("reknit.j.heartbeat.w1", b"junk")
        await bus.send_heartbeat("j", worker)
        await bus.send_heartbeat("k", node)
        await until(lambda: len(received) == 2 and only, "both")
        assert [job for job, _ in received] == ["j", "k"]
        assert isinstance(received[0][1], WorkerHeartbeat)
        assert received[0][1].loss != received[0][1].loss
        assert received[1] == ("k", node) == only[0]
        assert other.unreadable == {"reknit.j.heartbeat.w1": 1}
        assert await other.backlog() == []


async def test_request_reply(endpoint: Endpoint) -> None:
    released = asyncio.Event()
    async with joined(endpoint) as bus, joined(endpoint) as other:

        async def handler(request: bytes) -> bytes:
            if request == b"bad":
                raise ValueError("bad request")
            if request == b"slow":
                await released.wait()
            return request.upper()

        with pytest.raises(ControlPlaneUnreachable, match="'monitor' is not responding") as raised:
            await other.request("monitor", "ping", timeout=0.2)
        assert "reknit service monitor" in raised.value.hint
        await bus.serve("monitor", "ping", handler)
        slow = asyncio.create_task(other.request("monitor", "ping", b"slow", TIMEOUT))
        assert await other.request("monitor", "ping", b"fast", TIMEOUT) == b"FAST"
        assert not slow.done()  # A slow handler does not block other requests.
        released.set()
        assert await slow == b"SLOW"
        with pytest.raises(ControlPlaneUnreachable, match=r"'ping'.*ValueError: bad request"):
            await other.request("monitor", "ping", b"bad", TIMEOUT)


async def test_request_waits_for_service_to_start(endpoint: Endpoint) -> None:
    async with joined(endpoint) as bus, joined(endpoint) as other:

        async def handler(request: bytes) -> bytes:
            return b"here"

        request_task = asyncio.create_task(other.request("shards", "ping", timeout=TIMEOUT))
        await asyncio.sleep(0.2)
        assert not request_task.done()
        await bus.serve("shards", "ping", handler)
        assert await request_task == b"here"


async def test_each_request_is_handled_by_one_of_two_instances(endpoint: Endpoint) -> None:
    async with joined(endpoint) as one, joined(endpoint) as two, joined(endpoint) as client:
        handled_by: list[int] = []

        def counting(number: int):  # type: ignore[no-untyped-def]
            async def handler(_: bytes) -> bytes:
                handled_by.append(number)
                return b""

            return handler

        await one.serve("x", "ping", counting(1))
        await two.serve("x", "ping", counting(2))
        for _ in range(20):
            await client.request("x", "ping", timeout=TIMEOUT)
        assert len(handled_by) == 20
        assert set(handled_by) == {1, 2}


async def test_disconnects_are_reported_after_broker_restart(broker: Broker) -> None:
    async with joined(broker.endpoint) as bus:
        disconnects: list[tuple[int, str]] = []
        assert await bus.subscribe_disconnects(
            lambda client, name: disconnects.append((client, name))
        )
        other = await Bus.connect(broker.endpoint, source="w7")
        expected = (other.client_id, "w7")
        await other.close()
        await until(lambda: expected in disconnects, "the disconnect advisory")
        assert bus._system is not None
        reconnects: list[int] = []
        bus._system.on_reconnect.append(lambda: reconnects.append(1))
        broker.kill()
        broker.start()
        await until(lambda: reconnects, "the system connection")
        other = await Bus.connect(broker.endpoint, source="w8")
        await other.close()
        await until(
            lambda: "w8" in [name for _, name in disconnects],
            "the disconnect advisory after the restart",
        )


async def test_broker_without_system_account_is_supported(tmp_path: Path) -> None:
    """With only a URL and credentials for an external broker, everything works except disconnect
    advisories.
    """

    def plain(config: dict) -> None:  # type: ignore[type-arg]
        user = config.pop("accounts")["REKNIT"]["users"][0]
        config.pop("system_account")
        config["authorization"] = {"users": [user]}

    broker = PlainServer(tmp_path, plain)
    try:
        end = broker.start()
        url = end.url.replace("nats://", f"nats://{end.user}:{end.password}@")
        async with joined(Endpoint(url=url)) as bus:
            assert not await bus.subscribe_disconnects(lambda *_: None)
            await bus.publish("j", numbered(1))
            assert numbers(await bus.backlog()) == [1]
        wrong = Endpoint(
            url=end.url,
            user=end.user,
            password=end.password,
            system_user="system",
            system_password="x",
        )
        async with joined(wrong) as bus:
            assert not await bus.subscribe_disconnects(lambda *_: None)
    finally:
        broker.stop()


async def test_full_outbox_drops_and_counts_events(
    broker: Broker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("reknit.bus.bus.OUTBOX_CAPACITY", 10)
    async with joined(broker.endpoint) as bus:
        broker.kill()
        for n in range(13):
            bus.post("j", numbered(n))
        assert bus.unsent == 10
        assert bus.dropped == {"full": 3}
        assert not await bus.flush(0.05)
        broker.start()
        assert await bus.flush(TIMEOUT)
        assert numbers(await bus.backlog()) == list(range(10))


async def test_close_cancels_all_tasks(endpoint: Endpoint) -> None:
    bus = await Bus.connect(endpoint, source="t")
    await bus.follow(lambda _: None)
    await bus.subscribe_disconnects(lambda *_: None)

    async def handler(request: bytes) -> bytes:
        await asyncio.sleep(100)
        return request

    await bus.serve("x", "y", handler)
    request_task = asyncio.create_task(bus.request("x", "y", timeout=100))
    await until(lambda: bus._tasks._running, "the request to be handled")
    await bus.close()
    with pytest.raises(ControlPlaneUnreachable):
        await request_task
    with pytest.raises(ControlPlaneUnreachable):
        await bus.publish("j", JobScaled(workers=1), timeout=5.0)
    await bus.close()
    await until(lambda: len(asyncio.all_tasks()) == 1, "all tasks to finish")


async def test_reads_wait_for_broker_restart(broker: Broker) -> None:
    async with joined(broker.endpoint) as bus:
        await bus.publish("j", world(1))
        broker.kill()
        with pytest.raises(ControlPlaneUnreachable):
            await bus.backlog(timeout=0.2)
        with pytest.raises(ControlPlaneUnreachable):
            await bus.follow(lambda _received: None, from_seq=FollowFrom.NEW, timeout=0.0)
        following = asyncio.create_task(
            bus.follow(lambda _received: None, from_seq=FollowFrom.NEW, timeout=TIMEOUT)
        )
        reading = asyncio.create_task(bus.backlog(timeout=TIMEOUT))
        lookup = asyncio.create_task(bus.last("j", WorldChanged, timeout=TIMEOUT))
        await asyncio.sleep(0.1)
        broker.start()
        assert (await reading)[0] == await lookup
        assert (await following)._events._last == 1


async def test_compare_and_set_ignores_undecodable_messages(endpoint: Endpoint) -> None:
    async with joined(endpoint) as bus:
        first = await bus.publish("j", world(1), expect_last=0)
        for _ in range(3):
            await bus._connection.request(
                "reknit.j.world.changed", b"\xc1\xff\x00junk", timeout=TIMEOUT
            )
        second = await bus.publish("j", world(2), expect_last=first)
        assert second == first + 4
        with pytest.raises(StaleWorld):
            await bus.publish("j", world(2), expect_last=first)
        await bus._connection.request("reknit.j.world.changed", b"\xc1", timeout=TIMEOUT)
        # A valid event was stored since `first`, so this still conflicts.
        with pytest.raises(StaleWorld):
            await bus.publish("j", world(2), expect_last=first)
        await bus.publish("j", world(3), expect_last=second)


async def test_compare_and_set_ignores_event_of_another_subject(endpoint: Endpoint) -> None:
    async with joined(endpoint) as bus:
        first = await bus.publish("j", numbered(1), expect_last=0)
        misplaced = JobSubmitted(run="r", script="train.py")
        await bus._connection.request(
            "reknit.j.job.scaled", msgpack_codec.encode(misplaced), timeout=TIMEOUT
        )
        assert await bus.publish("j", numbered(2), expect_last=first) == first + 2
