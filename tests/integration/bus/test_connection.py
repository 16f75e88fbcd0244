"""Tests for the connection handling that reknit adds to nats-py, against a real server."""

from __future__ import annotations

import asyncio
import json
import os
import random
import signal
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import msgspec
import pytest

from harness.waiting import TIMEOUT
from reknit._utils.errors import ControlPlaneUnreachable, Unauthorized
from reknit.bus import connection as connection_module
from reknit.bus.bus import Bus
from reknit.bus.connection import Connection, Forbidden, RequestError, redact_url
from reknit.config.child_process_env import Endpoint
from support.buses import Broker, PlainServer, assert_times_out, joined, numbered, numbers, until
from support.proxy import Proxy


@asynccontextmanager
async def opened(endpoint: Endpoint) -> AsyncIterator[Connection]:
    connection = await Connection.open(endpoint, name="test", timeout=TIMEOUT)
    try:
        yield connection
    finally:
        await connection.close()


@pytest.mark.parametrize("is_discarded", [False, True])
async def test_second_activation_leaves_one_subscription(
    endpoint: Endpoint, is_discarded: bool
) -> None:
    received: list[bytes] = []
    async with opened(endpoint) as connection:
        subject = connection.new_inbox()
        subscriber = await connection.subscribe(subject, lambda msg: received.append(msg.data))
        if is_discarded:  # nats-py does this after a failed handshake.
            connection._client._subs.popitem()
        await subscriber.activate(connection._client)
        for data in (b"first", b"last"):
            await connection.publish(subject, data)
            await connection.round_trip(60.0)
        await until(lambda: b"last" in received, "the last message")
    assert received == [b"first", b"last"]


async def test_wrong_password_fails_without_retry(broker: Broker) -> None:
    wrong = Endpoint(url=broker.endpoint.url, user="reknit", password="wrong")
    with pytest.raises(Unauthorized, match="rejected the credentials"):
        await asyncio.wait_for(Bus.connect(wrong, source="t", timeout=2 * TIMEOUT), TIMEOUT)


async def test_unreachable_broker_times_out_and_names_address() -> None:
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = free.getsockname()[1]
    endpoint = Endpoint(url=f"nats://127.0.0.1:{port}")
    await assert_times_out(
        lambda timeout: Bus.connect(endpoint, source="t", timeout=timeout),
        rf"nats://127\.0\.0\.1:{port} cannot be reached.*Refused",
    )


@pytest.mark.parametrize("greeting", [b"", b"SSH-2.0-OpenSSH_9.2\r\n"])
async def test_non_nats_server_is_reported_as_unreachable(greeting: bytes) -> None:
    async def greet(_reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(greeting)

    server = await asyncio.start_server(greet, "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    try:
        with pytest.raises(ControlPlaneUnreachable, match="cannot be reached"):
            await Bus.connect(Endpoint(url=f"nats://127.0.0.1:{port}"), source="t", timeout=0.5)
    finally:
        server.close()


@pytest.mark.parametrize("command", [b"CONNECT", b"SUB ", b"PUB "])
async def test_connect_retries_when_connection_drops_during_setup(
    endpoint: Endpoint, command: bytes
) -> None:
    """A client that starts while the broker is restarting retries until its timeout instead of
    failing.
    """
    async with Proxy(int(endpoint.url.rpartition(":")[2])) as proxy:
        proxy.cut_at = command
        through = Endpoint(
            url=f"nats://127.0.0.1:{proxy.port}", user=endpoint.user, password=endpoint.password
        )
        async with joined(through) as bus:
            assert proxy.cut_at == b""
            await bus.publish("j", numbered(1))
            assert numbers(await bus.backlog(job="j")) == [1]


async def test_malformed_address_is_reported_as_unreachable() -> None:
    with pytest.raises(ControlPlaneUnreachable, match="cannot be reached"):
        await Bus.connect(Endpoint(url="nats://127.0.0.1:port"), source="t", timeout=0.5)


async def test_connect_waits_for_broker_to_start(tmp_path: Path) -> None:
    broker = Broker(tmp_path)
    endpoint = broker.start()
    broker.stop()
    connecting = asyncio.create_task(Bus.connect(endpoint, source="t", timeout=TIMEOUT))
    try:
        await asyncio.sleep(0.3)
        assert not connecting.done()
        broker.start()
        bus = await connecting
        assert await bus.publish("j", numbered(1)) == 1
        await bus.close()
    finally:
        connecting.cancel()
        broker.stop()


def test_credentials_are_removed_from_displayed_address() -> None:
    assert (
        redact_url("nats://u:secret@h:1, nats://v:secret@i:2,nats://j:3")
        == "nats://h:1,nats://i:2,nats://j:3"
    )


async def test_connect_uses_working_address_from_list(broker: Broker) -> None:
    end = broker.endpoint
    both = Endpoint(url=f"nats://127.0.0.1:1,{end.url}", user=end.user, password=end.password)
    async with joined(both) as bus:
        await bus.publish("j", numbered(1))
        broker.kill()
        broker.start()
        await bus.publish("j", numbered(2))


async def test_pending_request_fails_immediately_when_server_dies(broker: Broker) -> None:
    async with opened(broker.endpoint) as connection:
        await connection.subscribe("silent", lambda _message: None)
        request_task = asyncio.create_task(connection.request("silent", timeout=TIMEOUT))
        await connection.round_trip(TIMEOUT)
        broker.kill()
        with pytest.raises(RequestError) as raised:
            await request_task
        assert raised.value.cause == "interrupted"


async def test_request_distinguishes_no_responders_from_timeout(broker: Broker) -> None:
    async with opened(broker.endpoint) as connection:
        with pytest.raises(RequestError) as raised:
            await connection.request("nobody.here", timeout=300.0)
        assert raised.value.cause == "no_responders"
        await connection.subscribe("silent", lambda _message: None)
        with pytest.raises(RequestError) as raised:
            await connection.request("silent", timeout=0.05)
        assert raised.value.cause == "timeout"


def _deny(config: dict) -> None:  # type: ignore[type-arg]
    config["accounts"]["REKNIT"]["users"][0]["permissions"] = {
        "publish": {"deny": ["reknit.*.job.>"]},
        "subscribe": {"deny": ["live.reknit.Secret.>"]},
    }


async def test_forbidden_subject_fails_immediately(tmp_path: Path) -> None:
    broker = PlainServer(tmp_path, _deny)
    try:
        async with joined(broker.start()) as bus:
            with pytest.raises(
                Unauthorized, match=r"permission to publish to reknit\.j\.job\.scaled"
            ):
                await asyncio.wait_for(bus.publish("j", numbered(1), timeout=2 * TIMEOUT), TIMEOUT)
            with pytest.raises(
                Forbidden, match=r"permission to subscribe to live\.reknit\.Secret\.>"
            ):
                await bus.follow(lambda _: None, job="Secret")
            # A forbidden outbox message is logged and dropped, so it does not block the outbox.
            bus.post("j", numbered(1))
            assert await bus.flush(TIMEOUT)
            assert bus.dropped == {"forbidden": 1}
    finally:
        broker.stop()


async def test_closed_nats_client_is_replaced_and_resubscribes(broker: Broker) -> None:
    async with joined(broker.endpoint) as bus, joined(broker.endpoint) as other:
        received: list = []
        await bus.follow(received.append)
        library = bus._connection._client
        assert library._transport is not None
        # The server replies with -ERR, which makes nats-py close the client permanently.
        library._transport.write(b"NONSENSE\r\n")
        await until(lambda: library.is_closed, "the nats-py client to close")
        await other.publish("j", numbered(1))
        await until(lambda: numbers(received) == [1], "the event")
        assert await bus.publish("j", numbered(2)) == 2
        await until(lambda: numbers(received) == [1, 2], "the event")


async def test_nats_client_is_replaced_when_reconnect_stalls(
    broker: Broker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("reknit.bus.connection._RECONNECT_STALL_TIMEOUT", 0.5)
    async with joined(broker.endpoint) as bus:
        library = bus._connection._client
        broker.kill()
        await until(lambda: library._reconnection_task is not None, "the attempt to reconnect")
        library._reconnection_task.cancel()
        broker.start()
        assert await bus.publish("j", numbered(1)) == 1


async def test_bus_leaves_the_global_generator_unchanged(broker: Broker) -> None:
    """In a worker, that generator belongs to the script. nats-py shuffles several addresses."""
    url = broker.endpoint.url
    endpoint = msgspec.structs.replace(broker.endpoint, url=f"{url},{url}")
    received: list = []
    state = random.getstate()
    async with joined(endpoint) as bus:
        await bus.follow(received.append)
        broker.kill()
        broker.start()
        await bus.publish("j", numbered(1), timeout=TIMEOUT)
        await until(lambda: received, "the event")
    assert random.getstate() == state


async def test_interrupted_handshake_is_not_treated_as_connected(broker: Broker) -> None:
    """nats-py reports a successful connection if it reads EOF instead of PONG."""
    info = json.dumps(
        {"server_id": "x", "version": "2.15.1", "max_payload": 1 << 20, "headers": True, "proto": 1}
    )

    async def hang_up(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(f"INFO {info}\r\n".encode())
        await reader.readline()
        writer.close()

    server = await asyncio.start_server(hang_up, "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    try:
        with pytest.raises(ControlPlaneUnreachable):
            await Bus.connect(Endpoint(url=f"nats://127.0.0.1:{port}"), source="t", timeout=1.0)
    finally:
        server.close()


async def test_slow_consumer_drops_are_counted_and_reported(
    broker: Broker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection_module, "PENDING_MESSAGES", 5)
    async with opened(broker.endpoint) as connection:
        drops: list[int] = []
        received: list[bytes] = []
        subscription = await connection.subscribe(
            "flood", lambda message: received.append(message.data)
        )
        subscription.on_drop = lambda: drops.append(1)
        for n in range(200):
            await connection.publish("flood", b"%d" % n)
        await connection.round_trip(TIMEOUT)
        await until(lambda: len(received) + subscription.dropped == 200, "all")
        assert subscription.dropped == len(drops) > 0


async def test_subscription_continues_after_callback_raises(broker: Broker) -> None:
    async with opened(broker.endpoint) as connection:
        received: list[bytes] = []

        def fail_once(message: object) -> None:
            received.append(message.data)  # type: ignore[attr-defined]
            raise asyncio.CancelledError if len(received) == 1 else ValueError("no")

        await connection.subscribe("x", fail_once)
        for _ in range(3):
            await connection.publish("x", b"m")
        await until(lambda: len(received) == 3, "all three")


@pytest.mark.slow
async def test_no_event_is_lost_while_server_is_stopped(broker: Broker) -> None:
    """Events sent during a three-second SIGSTOP of the server are neither lost nor duplicated."""
    assert broker.pid
    async with joined(broker.endpoint) as bus:
        received: list = []
        await bus.follow(received.append)
        await bus.publish("j", numbered(0))
        os.kill(broker.pid, signal.SIGSTOP)
        try:
            publishing = [
                asyncio.create_task(bus.publish("j", numbered(n), timeout=TIMEOUT))
                for n in range(1, 6)
            ]
            for n in range(6, 11):
                bus.post("j", numbered(n))
            await asyncio.sleep(3.0)
        finally:
            os.kill(broker.pid, signal.SIGCONT)
        seqs = await asyncio.gather(*publishing)
        assert await bus.flush(TIMEOUT)
        await until(lambda: len(received) == 11, "all events")
        assert sorted(numbers(received)) == list(range(11))
        assert len(set(seqs)) == 5
        assert [n for n in numbers(received) if n > 5] == list(range(6, 11))
        assert len(await bus.backlog()) == 11


@pytest.mark.slow
async def test_reconnects_do_not_leak_resources(broker: Broker) -> None:
    """Repeated reconnects leak neither file descriptors nor asyncio tasks."""
    port = int(broker.endpoint.url.rpartition(":")[2])
    async with Proxy(port) as proxy:
        end = broker.endpoint
        through = Endpoint(
            url=f"nats://127.0.0.1:{proxy.port}", user=end.user, password=end.password
        )
        async with joined(through) as bus:
            received: list = []
            await bus.follow(received.append)
            counts = []
            for n in range(30):
                proxy.cut()
                await bus.publish("j", numbered(n))
                await until(lambda n=n: len(received) == n + 1, "the event")
                counts.append(
                    (sum(1 for _ in Path("/proc/self/fd").iterdir()), len(asyncio.all_tasks()))
                )
            assert counts[-1][0] <= counts[4][0] + 4
            assert counts[-1][1] <= counts[4][1] + 6


def test_url_without_a_scheme_is_redacted() -> None:
    assert redact_url("nats://u:secret@h:1,u:secret@i:2") == "nats://h:1,i:2"


async def test_activation_does_not_revive_a_stopped_subscriber(endpoint: Endpoint) -> None:
    async with opened(endpoint) as connection:
        before = set(connection._client._subs)
        subscriber = await connection.subscribe(connection.new_inbox(), lambda _: None)
        await subscriber.stop()
        await subscriber.activate(connection._client)
        assert set(connection._client._subs) == before
