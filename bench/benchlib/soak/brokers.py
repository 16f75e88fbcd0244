"""Configures three secured brokers from infra/nats/cluster.conf, and checks their health."""

from __future__ import annotations

import http.client
import json
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from benchlib.job import NAME
from benchlib.soak.machine import Machine
from reknit.bus.bus import Bus
from reknit.deploy import broker_lookup
from reknit.deploy.embedded_broker import binary
from reknit.security import authority
from reknit.security.key_file import key_path

COUNT = 3
NODE_KEY = "nodes"
SERVICE_KEY = "services"
_READER_KEY = "reader"
_CONFIG = Path(__file__).resolve().parents[3] / "infra" / "nats" / "cluster.conf"
_ROUTE_PASSWORD = "soak"  # noqa: S105 - The routes exist only in the soak test's network namespaces.


def configure(brokers: Sequence[Machine], secure: Path) -> None:
    """Create a certificate authority and credentials in `secure`, and set the commands."""
    url = ",".join(f"nats://{broker.host.address}:4222" for broker in brokers)
    authority.create(secure)
    with authority.editing(secure) as keys:
        keys.add(NODE_KEY, role="agent", job=NAME, url=url)
        keys.add(SERVICE_KEY, role="service", url=url)
        keys.add(_READER_KEY, role="reader", job=NAME, url=url)
    routes = {
        f"REKNIT_NATS_ROUTE_{number}": (
            f"nats-route://route:{_ROUTE_PASSWORD}@{broker.host.address}:6222"
        )
        for number, broker in enumerate(brokers, start=1)
    }
    for broker in brokers:
        path = broker.disk.path
        shutil.copytree(secure / "broker", path, dirs_exist_ok=True)
        (path / "cluster.conf").write_text(
            _CONFIG.read_text().partition("accounts {")[0] + "include security.conf\n"
        )
        broker.command = (str(binary()), "-c", str(path / "cluster.conf"))
        broker.env = {
            "REKNIT_NATS_NAME": broker.name,
            "REKNIT_NATS_STORE": str(path / "store"),
            "REKNIT_NATS_ROUTE_PASSWORD": _ROUTE_PASSWORD,
            **routes,
        }


async def connect(secure: Path) -> Bus:
    """Create the event log, and return a read-only connection, which cannot act as a service."""
    service, reader = (
        broker_lookup.parse_endpoint(str(key_path(secure, key)), COUNT)
        for key in (SERVICE_KEY, _READER_KEY)
    )
    creator = await Bus.connect(service, source="soak", timeout=60.0)
    await creator.close()
    return await Bus.connect(reader.acting_as("", NAME), source="soak", timeout=60.0)


def have_formed_cluster(brokers: Sequence[Machine]) -> bool:
    """Return whether one broker leads the cluster and all other brokers follow it."""
    for broker in brokers:
        cluster = _monitoring_page(broker, "/jsz").get("meta_cluster", {})
        followers = sum(replica["current"] for replica in cluster.get("replicas", ()))
        if cluster.get("leader") == broker.name and followers == len(brokers) - 1:
            return True
    return False


def is_healthy(broker: Machine) -> bool:
    """Return whether a broker is running and its copy of the event log is up to date."""
    return _monitoring_page(broker, "/healthz").get("status") == "ok"


def _monitoring_page(broker: Machine, path: str) -> dict[str, Any]:
    # The request blocks the event loop, so a frozen broker must not delay it for long.
    connection = http.client.HTTPConnection(broker.host.address, 8222, timeout=0.2)
    try:
        connection.request("GET", path)
        return dict(json.load(connection.getresponse()))
    except (OSError, ValueError, http.client.HTTPException):
        return {}
    finally:
        connection.close()
