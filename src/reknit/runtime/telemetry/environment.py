"""What OpenTelemetry's variables ask for, as far as it must be known before its SDK is loaded."""

from __future__ import annotations

import importlib.util
from collections.abc import Mapping
from urllib.parse import urlsplit

_GRPC_PORT, _HTTP_PORT = 4317, 4318


def disabled(env: Mapping[str, str]) -> bool:
    """True if no spans are to be made at all: then our own file is not written either."""
    return env.get("OTEL_SDK_DISABLED", "").strip().lower() == "true"


def exporters(env: Mapping[str, str]) -> list[str]:
    """Return the exporters that are asked for; without a word, `otlp` if it has an address to send to.

    The standard would send to localhost then, but most people who say nothing have no collector there.
    """
    said = [name.strip() for name in env.get("OTEL_TRACES_EXPORTER", "").split(",") if name.strip()]
    return [name for name in said if name != "none"] if said else ["otlp"] if _address(env) else []


def protocol(env: Mapping[str, str]) -> str:
    """Return the protocol for traces: `http/protobuf` by default."""
    said = env.get("OTEL_EXPORTER_OTLP_TRACES_PROTOCOL") or env.get("OTEL_EXPORTER_OTLP_PROTOCOL")
    return (said or "http/protobuf").strip()


def trouble(env: Mapping[str, str]) -> str:
    """Say in one line why no span would arrive and what to change; "" if nothing is wrong that can be seen here."""
    if disabled(env) or "otlp" not in exporters(env):
        return ""
    chosen, address = protocol(env), _address(env)
    port = _port(address)
    if chosen not in {"grpc", "http/protobuf"}:
        return f"no traces are sent: OTEL_EXPORTER_OTLP_PROTOCOL={chosen} is not spoken here; set http/protobuf or grpc"
    if chosen == "grpc" and importlib.util.find_spec("grpc") is None:
        return (
            "no traces are sent: OTEL_EXPORTER_OTLP_PROTOCOL=grpc needs `pip install 'reknit[grpc]'`; "
            f"or set it to http/protobuf and send to port {_HTTP_PORT}"
        )
    if chosen == "grpc" and port == _HTTP_PORT:
        return f"traces may not arrive: {address} takes HTTP as a rule, and gRPC is sent; use port {_GRPC_PORT}"
    if chosen != "grpc" and port == _GRPC_PORT:
        return (
            f"traces may not arrive: {address} takes gRPC as a rule, and HTTP is sent; use port {_HTTP_PORT}, "
            "or set OTEL_EXPORTER_OTLP_PROTOCOL=grpc"
        )
    return ""


def _address(env: Mapping[str, str]) -> str:
    return env.get("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT") or env.get("OTEL_EXPORTER_OTLP_ENDPOINT") or ""


def _port(address: str) -> int | None:
    try:
        return urlsplit(address if "//" in address else f"//{address}").port
    except ValueError:
        return None
