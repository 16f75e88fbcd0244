"""TLS with the certificates that nodes derive from a shared secret."""

from __future__ import annotations

import asyncio
import json
import ssl
from collections.abc import Iterator
from pathlib import Path

import msgspec
import nats
import pytest

from reknit._utils.errors import ControlPlaneUnreachable, Unauthorized, UsageError
from reknit.bus.connection import Connection
from reknit.config.child_process_env import Endpoint
from reknit.config.home import Home
from reknit.deploy import greeting
from reknit.deploy.broker_lookup import parse_endpoint, store_directory
from reknit.deploy.embedded_broker import Broker
from reknit.deploy.rendezvous import derive_credentials, log_in
from reknit.launcher.run_spec import job_secret
from reknit.security.key_file import BROKER_NAME, tls_context
from reknit.security.shared_secret import check_strength, derive_certificate

SECRET = "correct horse battery staple"
NAME = greeting.new_server_name("j", job_id="j", group="0", address="127.0.0.1:1", resumes=True)
CREDENTIALS = derive_credentials(SECRET, "j", NAME)
PLAIN_INFO = b'INFO {"auth_required":true,"tls_required":false}\r\n'


@pytest.fixture
def broker(tmp_path: Path) -> Iterator[Broker]:
    started = Broker(tmp_path / "store", credentials=CREDENTIALS)
    started.start()
    yield started
    started.stop()


def port_of(broker: Broker) -> int:
    return int(broker.endpoint.url.rpartition(":")[2])


async def test_client_connects_with_endpoint_or_url(broker: Broker) -> None:
    url = broker.endpoint.url.replace("//", f"//reknit:{CREDENTIALS.password}@")
    for endpoint in (broker.endpoint, parse_endpoint(url)):
        connection = await Connection.open(endpoint, name="t", timeout=30)
        await connection.round_trip(30)
        await connection.close()


async def test_greeting_needs_no_secret(broker: Broker) -> None:
    assert await greeting.contact("127.0.0.1", port_of(broker), NAME) == "serving"


async def test_broker_refuses_correct_password_in_plaintext(broker: Broker) -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", port_of(broker))
    await reader.readline()
    login = json.dumps({"user": "reknit", "pass": CREDENTIALS.password})
    writer.write(f"CONNECT {login}\r\nPING\r\n".encode())
    assert b"PONG" not in await reader.read()
    writer.close()


async def test_plain_nats_client_connects_with_strict_default_context(broker: Broker) -> None:
    endpoint = broker.endpoint
    tls = ssl.create_default_context(cadata=endpoint.certificate)
    tls.verify_flags |= ssl.VERIFY_X509_STRICT
    client = await nats.connect(
        endpoint.url, user="reknit", password=endpoint.password, tls=tls, tls_hostname=BROKER_NAME
    )
    assert client.is_connected
    await client.close()


@pytest.mark.parametrize(("secret", "job"), [("a different secret", "j"), (SECRET, "other")])
async def test_other_secret_or_job_is_rejected(broker: Broker, secret: str, job: str) -> None:
    endpoint = derive_credentials(secret, job).endpoint(broker.endpoint.url)
    with pytest.raises(Unauthorized, match="rejected this node's secret"):
        await log_in(endpoint, "t", 30)


@pytest.mark.parametrize("uses_tls", [False, True], ids=["without-tls", "own-certificate"])
@pytest.mark.parametrize(
    ("scheme", "password"), [("nats", CREDENTIALS.password), ("tls", "hunter2")]
)
async def test_impostor_receives_no_password(uses_tls: bool, scheme: str, password: str) -> None:
    received: asyncio.Queue[bytes] = asyncio.Queue()
    own = derive_certificate("the impostor's secret", BROKER_NAME)
    context = tls_context.__wrapped__(own.identity, own.authority, server=True)
    context.verify_mode = ssl.CERT_NONE

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(PLAIN_INFO.replace(b"false", b"true") if uses_tls else PLAIN_INFO)
        try:
            if uses_tls:
                await writer.start_tls(context)
            received.put_nowait(await reader.read(65536))
        except OSError:
            received.put_nowait(b"")
        writer.close()

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        endpoint = parse_endpoint(f"{scheme}://reknit:{password}@127.0.0.1:{port}")
        connecting = asyncio.create_task(Connection.open(endpoint, name="t", timeout=30))
        data = await received.get()
        connecting.cancel()
        await asyncio.gather(connecting, return_exceptions=True)
    assert password.encode() not in data
    assert data[:1] == (b"" if uses_tls else b"\x16")  # The first byte of a TLS handshake.


async def test_plaintext_after_info_is_discarded(broker: Broker) -> None:
    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while data := await reader.read(65536):
            writer.write(data)
        writer.close()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        from_broker, to_broker = await asyncio.open_connection("127.0.0.1", port_of(broker))
        writer.write(await from_broker.readline() + b"-ERR 'Authorization Violation'\r\n")
        await asyncio.gather(
            copy(reader, to_broker), copy(from_broker, writer), return_exceptions=True
        )

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        endpoint = CREDENTIALS.endpoint(f"nats://127.0.0.1:{server.sockets[0].getsockname()[1]}")
        connection = await Connection.open(endpoint, name="t", timeout=30)
        assert connection.connected
        await connection.close()


async def test_store_of_plain_broker_opens_with_tls(tmp_path: Path) -> None:
    home = Home(tmp_path)
    plain = Broker(home.up.store)
    earlier = plain.start()
    plain.stop()
    assert not earlier.certificate
    job = home.job("j")
    job.make()
    job.save_endpoint(earlier)

    stored = json.loads((home.up.store / "credentials.json").read_text())
    encrypted = Broker(home.up.store, credentials=type(CREDENTIALS)(**stored).with_tls())
    endpoint = encrypted.start()
    try:
        assert store_directory(home, job) == home.up
        await (await Connection.open(endpoint, name="t", timeout=30)).close()
        outdated: Endpoint = msgspec.structs.replace(earlier, url=endpoint.url)
        with pytest.raises(ControlPlaneUnreachable) as raised:
            await Connection.open(outdated, name="t", timeout=30)
        assert "current endpoint.json" in raised.value.hint
    finally:
        encrypted.stop()


def test_every_node_derives_the_same_certificate() -> None:
    derive = derive_certificate.__wrapped__
    assert derive(SECRET, BROKER_NAME) == derive(SECRET, BROKER_NAME)
    assert "PRIVATE" not in derive(SECRET, BROKER_NAME).authority + repr(derive(SECRET, "a"))


def test_generated_secret_can_be_copied_to_other_nodes(tmp_path: Path) -> None:
    first, second = (Home(tmp_path / name).job("j") for name in "ab")
    first.make()
    secret = job_secret("", first, None, "10.0.0.1")
    assert job_secret(first.secret(), second, None, "10.0.0.2") == secret != first.secret()


def test_weak_secret_is_refused_only_on_the_network(tmp_path: Path) -> None:
    job = Home(tmp_path).job("j")
    assert job_secret("a", job, None, "127.0.0.1")
    with pytest.raises(UsageError, match="fewer than 16"):
        job_secret("a", job, None, "10.0.0.1")


@pytest.mark.parametrize(
    "secret",
    [
        "YOUR_SECRET",
        "changeme",
        "change-me-in-production",
        "YOUR_SHARED_SECRET_HERE",
        "<a long random value>",
        "${REKNIT_SHARED_SECRET}",
        "$(openssl rand -hex 32)",
        "a",
        "0" * 64,
        "abc" * 20,
        "1234567890123456",
        "ABCDEFGHIJKLMNOPQ",
        "# Paste the secret below this line.",
        "bash: openssl: command not found",
    ],
)
def test_weak_secret_is_refused(secret: str) -> None:
    with pytest.raises(UsageError) as raised:
        check_strength(secret)
    assert "openssl rand -hex 32" in raised.value.hint


@pytest.mark.parametrize(
    "secret",
    [
        "password-9f2c41d07be35a68c1f04d92e7b3a5c6",
        "exchange-melon-tundra-oboe-gravel-sixty-walnut",
        "# Do not share this password.\n9f2c41d07be35a68",
        "#9f2c41d07be35a68",
    ],
)
def test_strong_secret_is_accepted(secret: str, tmp_path: Path) -> None:
    assert job_secret(secret, Home(tmp_path).job("j"), None, "10.0.0.1")
