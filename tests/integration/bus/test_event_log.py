"""Tests that the event log stores each append exactly once, even if the acknowledgment is lost."""

from __future__ import annotations

import asyncio
import json
import math
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import msgspec
import pytest
from nats.aio.msg import Msg

from harness.waiting import TIMEOUT
from reknit._utils.errors import LogReplaced, ReknitError, StaleWorld
from reknit.bus.connection import Connection, RequestError
from reknit.bus.envelope import MSG_ID, Message, StoredMessage
from reknit.bus.jetstream import live
from reknit.bus.streams import EVENT_LOG, Stream
from reknit.config.child_process_env import Endpoint
from support.buses import Broker, assert_times_out, joined, numbered, until
from support.proxy import Proxy

WORLD = "reknit.j.world.changed"


def soon(seconds: float = TIMEOUT) -> float:
    return time.monotonic() + seconds


@asynccontextmanager
async def event_logs(endpoint: Endpoint, proxy: Proxy) -> AsyncIterator[tuple[Stream, Stream]]:
    """Yield two event log clients: one connected directly, and one through a proxy that can drop
    replies.
    """
    through = f"nats://127.0.0.1:{proxy.port}"
    direct = await Connection.open(endpoint, name="direct", timeout=TIMEOUT)
    lossy = await Connection.open(
        msgspec.structs.replace(endpoint, url=through), name="lossy", timeout=TIMEOUT
    )
    one, other = (Stream(c, EVENT_LOG) for c in (direct, lossy))
    try:
        await one.find_end(soon())
        await other.find_end(soon())
        yield one, other
    finally:
        await direct.close()
        await lossy.close()


async def read_all(event_log: Stream, *filters: str) -> list[StoredMessage]:
    found: list[StoredMessage] = []
    await event_log.replay(filters or ["reknit.>"], 1, found.append)
    return found


async def stored(event_log: Stream) -> None:
    while await event_log.get(WORLD, math.inf) is None:  # noqa: ASYNC110 - polls the state of another process
        await asyncio.sleep(0.005)


def port_of(endpoint: Endpoint) -> int:
    return int(endpoint.url.rpartition(":")[2])


async def test_compare_and_set_succeeds_when_ack_is_lost(endpoint: Endpoint) -> None:
    """The server rejects the retry as stale, so the client must recognize that its first attempt
    was stored.
    """
    async with Proxy(port_of(endpoint)) as proxy, event_logs(endpoint, proxy) as (direct, lossy):
        proxy.drop_replies = True
        appending = asyncio.create_task(
            lossy.append(Message(WORLD, b"mine", {MSG_ID: "w1"}), expect_last=0, deadline=soon())
        )
        await stored(direct)
        # Another client appends in the meantime, so checking only the latest message would not be
        # enough.
        theirs = await direct.append(
            Message(WORLD, b"theirs", {MSG_ID: "w2"}), expect_last=1, deadline=soon()
        )
        proxy.drop_replies = False
        proxy.cut()
        assert await appending == 1
        assert theirs == 2
        assert [m.data for m in await read_all(direct)] == [b"mine", b"theirs"]


async def test_compare_and_set_conflict_is_detected_when_reply_is_lost(endpoint: Endpoint) -> None:
    async with Proxy(port_of(endpoint)) as proxy, event_logs(endpoint, proxy) as (direct, lossy):
        await direct.append(
            Message(WORLD, b"theirs", {MSG_ID: "w2"}), expect_last=0, deadline=soon()
        )
        proxy.drop_replies = True
        appending = asyncio.create_task(
            lossy.append(Message(WORLD, b"mine", {MSG_ID: "w1"}), expect_last=0, deadline=soon())
        )
        await until(lambda: proxy.dropped_bytes, "the loss of the reply")
        proxy.drop_replies = False
        proxy.cut()
        with pytest.raises(StaleWorld, match="expected 0"):
            await appending


async def test_append_is_stored_once_when_ack_is_lost(endpoint: Endpoint) -> None:
    async with Proxy(port_of(endpoint)) as proxy, event_logs(endpoint, proxy) as (direct, lossy):
        proxy.drop_replies = True
        appending = asyncio.create_task(
            lossy.append(Message(WORLD, b"x", {MSG_ID: "a"}), deadline=soon())
        )
        await stored(direct)
        proxy.drop_replies = False
        proxy.cut()
        assert await appending == 1
        assert len(await read_all(direct)) == 1


async def test_retry_after_duplicate_window_is_stored_once(
    endpoint: Endpoint, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An outage can last longer than the broker's deduplication window."""
    monkeypatch.setattr("reknit.bus.streams.DUPLICATE_WINDOW", 0.3)
    async with (
        Proxy(port_of(endpoint)) as proxy,
        event_logs(endpoint, proxy) as (direct, lossy),
    ):
        proxy.drop_replies = True
        appending = asyncio.create_task(
            lossy.append(Message(WORLD, b"x", {MSG_ID: "a"}), deadline=soon())
        )
        await stored(direct)
        await direct.append(Message(WORLD, b"y", {MSG_ID: "b"}), deadline=soon())
        # The broker stores this message again once it has forgotten both IDs.
        async with asyncio.timeout(TIMEOUT):
            while await direct.find_end(soon()) < 3:
                await asyncio.sleep(0.05)
                await direct.connection.request(WORLD, b"y", headers={MSG_ID: "b"}, timeout=TIMEOUT)
        proxy.drop_replies = False
        proxy.cut()
        assert await appending == 1
        assert [m.data for m in await read_all(direct)] == [b"x", b"y", b"y"]


async def test_append_does_not_modify_headers(endpoint: Endpoint) -> None:
    async with Proxy(port_of(endpoint)) as proxy, event_logs(endpoint, proxy) as (direct, _):
        headers = {MSG_ID: "a"}
        await direct.append(Message(WORLD, b"x", headers), expect_last=0, deadline=soon())
        assert headers == {MSG_ID: "a"}


async def test_append_recreates_deleted_stream(endpoint: Endpoint) -> None:
    """After the stream is deleted, the broker reports no responders and the client creates the
    stream again.
    """
    async with Proxy(port_of(endpoint)) as proxy, event_logs(endpoint, proxy) as (direct, _):
        await direct._call(f"DELETE.{direct.name}")
        with pytest.raises(LogReplaced):
            await direct.append(Message(WORLD, b"x", {MSG_ID: "a"}), deadline=soon())
        assert await direct.append(Message(WORLD, b"x", {MSG_ID: "a"}), deadline=soon()) == 1


async def test_retryable_error_states_why_the_stream_cannot_be_recreated(broker: Broker) -> None:
    async with joined(broker.endpoint) as bus:
        event_log = bus._event_log
        await event_log._call(f"DELETE.{event_log.name}")
        store = broker.store / "jetstream"
        store.rename(broker.store / "moved")
        store.touch()
        await assert_times_out(
            lambda timeout: bus.publish("j", numbered(1), timeout=timeout), "error creating store"
        )


async def test_concurrent_stream_creation_yields_one_stream(endpoint: Endpoint) -> None:
    async with Proxy(port_of(endpoint)) as proxy, event_logs(endpoint, proxy) as (direct, other):
        await direct._call(f"DELETE.{direct.name}")
        await asyncio.gather(*((direct, other)[n % 2].find_end(soon()) for n in range(20)))
        assert direct.name == other.name


async def test_incompatible_existing_stream_is_rejected(broker: Broker) -> None:
    end = broker.endpoint
    connection = await Connection.open(end, name="t", timeout=TIMEOUT)
    try:
        config = {
            "name": "REKNIT",
            "subjects": ["reknit.*.world.>"],
            "storage": "file",
            "retention": "limits",
        }
        await connection.request(
            "$JS.API.STREAM.CREATE.REKNIT", json.dumps(config).encode(), timeout=TIMEOUT
        )
        with pytest.raises(
            ReknitError, match=r"exists, but does not store .*reknit\.\*\.checkpoint\.>"
        ):
            await Stream(connection, EVENT_LOG).find_end(soon())
    finally:
        await connection.close()


async def test_full_store_is_reported_and_recovers(broker: Broker) -> None:
    """While the store is full, `publish` fails at its deadline and `post` waits until space is
    available.
    """
    async with joined(broker.endpoint) as bus:
        config = {"max_bytes": 100, "discard": "new"}
        found = json.loads(
            (
                await bus._connection.request(
                    f"$JS.API.STREAM.INFO.{bus.event_log_id}", timeout=TIMEOUT
                )
            ).data
        )["config"]
        await bus._connection.request(
            f"$JS.API.STREAM.UPDATE.{bus.event_log_id}",
            json.dumps({**found, **config}).encode(),
            timeout=TIMEOUT,
        )
        await assert_times_out(
            lambda timeout: bus.publish("j", numbered(1), timeout=timeout), "maximum bytes exceeded"
        )
        # The outbox drains automatically once space is available.
        bus.post("j", numbered(2))
        await bus._connection.request(
            f"$JS.API.STREAM.UPDATE.{bus.event_log_id}",
            json.dumps({**found, "max_bytes": -1}).encode(),
            timeout=TIMEOUT,
        )
        assert await bus.flush(TIMEOUT)


async def test_replay_fails_immediately_when_connection_is_lost(endpoint: Endpoint) -> None:
    async with Proxy(port_of(endpoint)) as proxy, event_logs(endpoint, proxy) as (direct, lossy):

        def cut(_stored: StoredMessage) -> None:
            proxy.drop_replies = True
            proxy.cut()

        for _ in range(700):
            await direct.connection.publish("reknit.j.job.scaled", b"x" * 1000)
        while await direct.find_end(soon()) < 700:  # noqa: ASYNC110 - polls the state of another process
            await asyncio.sleep(0.01)
        with pytest.raises(RequestError):
            await asyncio.wait_for(lossy.replay(["reknit.>"], 1, cut), TIMEOUT)


async def test_replay_of_large_messages_does_not_trigger_slow_consumer(endpoint: Endpoint) -> None:
    """A full batch of large messages would exceed the broker's per-client buffer and cause a
    disconnect.
    """
    async with Proxy(port_of(endpoint)) as proxy, event_logs(endpoint, proxy) as (direct, _):
        big = b"x" * (3 << 20)
        for n in range(12):
            await direct.append(Message(WORLD, big, {MSG_ID: str(n)}), deadline=soon())
        lost: list[int] = []
        direct.connection.on_lost.append(lambda: lost.append(1))
        assert [len(m.data) for m in await read_all(direct)] == [len(big)] * 12
        assert not lost


async def test_replay_deletes_its_consumer(
    endpoint: Endpoint, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("reknit.bus.jetstream._CONSUMER_IDLE_SECONDS", int(2 * TIMEOUT))
    async with Proxy(port_of(endpoint)) as proxy, event_logs(endpoint, proxy) as (direct, _):
        await direct.append(Message(WORLD, b"x", {MSG_ID: "a"}), deadline=soon())
        for _ in range(5):
            await read_all(direct, WORLD)
        # The broker handles API requests concurrently, so this request can overtake the last
        # deletion.
        async with asyncio.timeout(TIMEOUT):
            while (await direct._call(f"INFO.{direct.name}"))["state"]["consumer_count"]:  # noqa: ASYNC110
                await asyncio.sleep(0.01)


async def test_live_message_carries_previous_sequence_of_its_subject(endpoint: Endpoint) -> None:
    async with Proxy(port_of(endpoint)) as proxy, event_logs(endpoint, proxy) as (direct, _):
        received: list[Msg] = []
        await direct.connection.subscribe("live.>", received.append)
        for n, subject in enumerate((WORLD, "reknit.j.job.scaled", WORLD)):
            await direct.append(Message(subject, b"x", {MSG_ID: str(n)}), deadline=soon())
        with pytest.raises(StaleWorld):
            await direct.append(
                Message(WORLD, b"refused", {MSG_ID: "r"}), expect_last=1, deadline=soon()
            )
        await direct.append(Message(WORLD, b"x", {MSG_ID: "z"}), deadline=soon())
        await until(lambda: len(received) == 4, "four messages")
        parsed = [live(message) for message in received]
        assert [(t.seq, t.previous) for t in parsed if t] == [(1, 0), (2, 0), (3, 1), (4, 3)]
        await direct.connection.publish("live.reknit.j.world.changed", b"forged")
        await until(lambda: len(received) == 5, "the fifth message")
        assert live(received[4]) is None


async def test_read_fails_if_the_log_is_replaced_meanwhile(endpoint: Endpoint) -> None:
    async with Proxy(port_of(endpoint)) as proxy, event_logs(endpoint, proxy) as (event_log, _):
        for name in ("w1", "w2"):
            await event_log.append(
                Message(WORLD, b"", {MSG_ID: name}), expect_last=None, deadline=soon()
            )

        def adopt_another_log(_stored: StoredMessage) -> None:
            event_log.name = "another"

        with pytest.raises(LogReplaced):
            await event_log.read([WORLD], adopt_another_log, soon())
