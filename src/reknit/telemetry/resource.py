"""Builds the OpenTelemetry resource that describes this process."""

from __future__ import annotations

import importlib.metadata
import os
import socket
from collections.abc import Mapping
from pathlib import Path

import psutil
from opentelemetry.sdk.resources import OTELResourceDetector, Resource
from opentelemetry.util.types import AnyValue

_MACHINE_ID_FILES = (Path("/etc/machine-id"), Path("/var/lib/dbus/machine-id"))
_LOCAL_PREFIXES = ("127.", "::1", "fe80:")  # Loopback and link-local addresses.


def build_resource(service: str, instance: str, reknit_attributes: Mapping[str, str]) -> Resource:
    """Return the OpenTelemetry resource for this process.

    `OTEL_SERVICE_NAME` and `OTEL_RESOURCE_ATTRIBUTES` can override the service and host attributes.
    They cannot override the instance attributes, because all processes inherit the same variables.
    """
    addresses = _addresses()
    defaults: dict[str, AnyValue] = {
        "service.name": service,
        "service.namespace": "reknit",
        "service.version": importlib.metadata.version("reknit"),
        "host.name": socket.gethostname(),
        "host.id": _machine_id(),
        "host.ip": addresses,
        # Jaeger before 2.0 identifies hosts only by this attribute when it adjusts for clock skew.
        "ip": addresses[0],
    }
    identity: dict[str, AnyValue] = {
        "service.instance.id": instance or f"{service}-{os.getpid()}",
        "process.pid": os.getpid(),
    }
    identity |= {f"reknit.{key}": value for key, value in reknit_attributes.items() if value}

    from_environment = OTELResourceDetector().detect()
    return Resource.create(defaults).merge(from_environment).merge(Resource(identity))


def _machine_id() -> str:
    """Return the machine ID, or the host name if there is none, as in most containers."""
    for file in _MACHINE_ID_FILES:
        try:
            if machine_id := file.read_text().strip():
                return machine_id
        except OSError:
            continue
    return socket.gethostname()


def _addresses() -> list[str]:
    """Return this host's external IP addresses, or the loopback address if it has none."""
    families = {socket.AF_INET, socket.AF_INET6}
    addresses = []
    for interface in psutil.net_if_addrs().values():
        addresses += [entry.address for entry in interface if entry.family in families]

    external = [address for address in addresses if not address.startswith(_LOCAL_PREFIXES)]
    return external or ["127.0.0.1"]
