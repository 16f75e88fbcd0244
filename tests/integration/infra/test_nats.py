"""A broker with infra/nats/server.conf behaves like the embedded broker."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.clusters import free_ports
from harness.waiting import TIMEOUT
from reknit._utils.errors import Unauthorized
from reknit.bus.bus import Bus
from reknit.config.child_process_env import Endpoint
from support.buses import binary, joined, numbered, numbers, until

CONFIG = Path(__file__).parents[3] / "infra" / "nats" / "server.conf"


@pytest.fixture
def endpoint(tmp_path: Path) -> Iterator[Endpoint]:
    (port,) = free_ports(1)
    config = tmp_path / "server.conf"
    text = (
        CONFIG.read_text()
        .replace("0.0.0.0:4222", f"127.0.0.1:{port}")
        .replace("0.0.0.0:8222", "127.0.0.1:-1")
    )
    config.write_text(text)
    passwords = {"REKNIT_NATS_PASSWORD": "p-one", "REKNIT_NATS_SYSTEM_PASSWORD": "p-two"}
    env = os.environ | passwords | {"REKNIT_NATS_STORE": str(tmp_path / "store")}
    checked = subprocess.run(
        [binary(), "-t", "-c", config], check=False, env=env, capture_output=True, text=True
    )
    assert checked.returncode == 0, checked.stderr
    server = subprocess.Popen([binary(), "-c", config], env=env, stderr=subprocess.DEVNULL)
    try:
        yield Endpoint(
            url=f"nats://127.0.0.1:{port}",
            user="reknit",
            password="p-one",
            system_user="system",
            system_password="p-two",
        )
    finally:
        server.terminate()
        server.wait(TIMEOUT)


async def test_broker_stores_events_and_reports_disconnects(endpoint: Endpoint) -> None:
    async with joined(endpoint) as bus:
        for n in (1, 2, 3):
            await bus.publish("job", numbered(n))
        received: list = []
        await bus.follow(received.append, job="job")
        assert numbers(received) == [1, 2, 3]
        disconnected: list[tuple[int, str]] = []
        assert await bus.subscribe_disconnects(
            lambda client, name: disconnected.append((client, name))
        )
        async with joined(endpoint, "other"):
            pass
        await until(
            lambda: any(name == "other" for _, name in disconnected), "the disconnect advisory"
        )


async def test_broker_rejects_a_wrong_password(endpoint: Endpoint) -> None:
    async with joined(endpoint):  # Waits until the broker is ready.
        pass
    intruder = Endpoint(url=endpoint.url, user="reknit", password="wrong")
    with pytest.raises(Unauthorized):
        await Bus.connect(intruder, source="intruder", timeout=TIMEOUT)
