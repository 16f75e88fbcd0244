"""What all spans of a process say of it: OpenTelemetry's own attributes, and ours below `reknit.`."""

from __future__ import annotations

import importlib.metadata
import os
import socket
from collections.abc import Mapping
from pathlib import Path

import psutil
from opentelemetry.sdk.resources import OTELResourceDetector, Resource
from opentelemetry.util.types import AnyValue

_MACHINE = (Path("/etc/machine-id"), Path("/var/lib/dbus/machine-id"))


def resource_of(service: str, instance: str, ours: Mapping[str, str]) -> Resource:
    """Return the resource of this process.

    `OTEL_SERVICE_NAME` and `OTEL_RESOURCE_ATTRIBUTES` may change what kind of process and which host it is, not which
    of many processes: they all inherit the same variables.
    """
    addresses = _addresses()
    kind: dict[str, AnyValue] = {
        "service.name": service,
        "service.namespace": "reknit",
        "service.version": importlib.metadata.version("reknit"),
        "host.name": socket.gethostname(),
        "host.id": _machine(),
        "host.ip": addresses,
        # Jaeger before 2.0 tells hosts apart by this one alone, and takes spans of different hosts for badly timed
        "ip": addresses[0],
    }
    which: dict[str, AnyValue] = {
        "service.instance.id": instance or f"{service}-{os.getpid()}",
        "process.pid": os.getpid(),
    }
    which |= {f"reknit.{key}": value for key, value in ours.items() if value}
    return Resource.create(kind).merge(OTELResourceDetector().detect()).merge(Resource(which))


def _machine() -> str:
    """An id that all processes of this machine find; its name, where it has none (in most containers)."""
    for file in _MACHINE:
        try:
            if said := file.read_text().strip():
                return said
        except OSError:
            continue
    return socket.gethostname()


def _addresses() -> list[str]:
    """Addresses that others may know this host by; the loopback one if there is no other."""
    families = {socket.AF_INET, socket.AF_INET6}
    found = [a.address for many in psutil.net_if_addrs().values() for a in many if a.family in families]
    return [a for a in found if not a.startswith(("127.", "::1", "fe80:"))] or ["127.0.0.1"]
