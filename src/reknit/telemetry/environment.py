"""Reads the `OTEL_*` variables that are needed before the OpenTelemetry SDK is imported."""

from __future__ import annotations

import importlib.util
from collections.abc import Mapping
from urllib.parse import urlsplit

_GRPC_PORT = 4317
_HTTP_PORT = 4318


def disabled(env: Mapping[str, str]) -> bool:
    """Return whether `OTEL_SDK_DISABLED` turns tracing off, including reknit's own trace files."""
    return env.get("OTEL_SDK_DISABLED", "").strip().lower() == "true"


def exporters(env: Mapping[str, str]) -> list[str]:
    """Return the names of the configured OpenTelemetry trace exporters.

    The default is `otlp` if an OTLP endpoint is set, and no exporter otherwise. This differs from
    the specification, which exports to localhost, where most users run no collector.
    """
    names = [name.strip() for name in env.get("OTEL_TRACES_EXPORTER", "").split(",")]
    if any(names):
        return [name for name in names if name not in ("", "none")]
    if _otlp_setting(env, "ENDPOINT"):
        return ["otlp"]
    return []


def protocol(env: Mapping[str, str]) -> str:
    """Return the OTLP protocol for traces, which defaults to `http/protobuf`."""
    return _otlp_setting(env, "PROTOCOL", default="http/protobuf").strip()


def configuration_warning(env: Mapping[str, str]) -> str:
    """Return a one-line warning if the OTLP configuration looks wrong, and "" otherwise."""
    if disabled(env) or "otlp" not in exporters(env):
        return ""

    chosen = protocol(env)
    address = _otlp_setting(env, "ENDPOINT")
    port = _port(address)
    if chosen not in {"grpc", "http/protobuf"}:
        return (
            f"no traces are sent: OTEL_EXPORTER_OTLP_PROTOCOL={chosen} is not supported; set it "
            "to http/protobuf or grpc"
        )
    if chosen == "grpc" and importlib.util.find_spec("grpc") is None:
        return (
            "no traces are sent: OTEL_EXPORTER_OTLP_PROTOCOL=grpc needs `pip install "
            f"'reknit[grpc]'`; or set it to http/protobuf and send to port {_HTTP_PORT}"
        )
    if chosen == "grpc" and port == _HTTP_PORT:
        return (
            f"traces may not arrive: the protocol is gRPC, but {address} is the standard HTTP "
            f"port; use port {_GRPC_PORT}"
        )
    if chosen != "grpc" and port == _GRPC_PORT:
        return (
            f"traces may not arrive: the protocol is HTTP, but {address} is the standard gRPC "
            f"port; use port {_HTTP_PORT}, or set OTEL_EXPORTER_OTLP_PROTOCOL=grpc"
        )
    return ""


def _otlp_setting(env: Mapping[str, str], name: str, default: str = "") -> str:
    """Return an OTLP setting. The variable for traces takes precedence over the general one."""
    for variable in (f"OTEL_EXPORTER_OTLP_TRACES_{name}", f"OTEL_EXPORTER_OTLP_{name}"):
        if env.get(variable):
            return env[variable]
    return default


def _port(address: str) -> int | None:
    if "//" not in address:
        address = f"//{address}"
    try:
        return urlsplit(address).port
    except ValueError:
        return None
