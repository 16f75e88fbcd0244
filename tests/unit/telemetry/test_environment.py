"""Tests for reading OpenTelemetry's environment variables and warning about misconfiguration."""

from __future__ import annotations

import sys

import pytest

from reknit.telemetry import configuration_warning, exporter_names

ENDPOINT = "OTEL_EXPORTER_OTLP_ENDPOINT"
PROTOCOL = "OTEL_EXPORTER_OTLP_PROTOCOL"


@pytest.mark.parametrize(
    ("env", "names"),
    [
        ({}, []),
        ({ENDPOINT: "http://c:4318"}, ["otlp"]),
        ({"OTEL_EXPORTER_OTLP_TRACES_ENDPOINT": "http://c/v1/traces"}, ["otlp"]),
        ({"OTEL_TRACES_EXPORTER": "otlp"}, ["otlp"]),
        ({"OTEL_TRACES_EXPORTER": "none", ENDPOINT: "http://c:4318"}, []),
        ({"OTEL_TRACES_EXPORTER": "console, otlp"}, ["console", "otlp"]),
    ],
)
def test_exporters_are_selected_from_environment(env: dict[str, str], names: list[str]) -> None:
    assert exporter_names(env) == names


@pytest.mark.parametrize(
    "env",
    [
        {},
        {ENDPOINT: "http://c:4318"},
        {ENDPOINT: "https://c.example"},
        {ENDPOINT: "http://c:4318", PROTOCOL: "http/protobuf"},
        {PROTOCOL: "grpc"},  # Tracing is not enabled.
        {ENDPOINT: "http://c:4317", "OTEL_SDK_DISABLED": "TRUE"},
        {ENDPOINT: "http://c:4317", "OTEL_TRACES_EXPORTER": "none"},
        {
            ENDPOINT: "http://c:4317",
            "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT": "http://c:4318/v1/traces",
        },
    ],
)
def test_valid_configuration_gives_no_warning(env: dict[str, str]) -> None:
    assert configuration_warning(env) == ""


def test_http_protocol_on_grpc_port_warns() -> None:
    warning = configuration_warning({ENDPOINT: "http://c:4317"})
    assert "http://c:4317 is the standard gRPC port" in warning
    assert "use port 4318, or set OTEL_EXPORTER_OTLP_PROTOCOL=grpc" in warning


def test_grpc_without_extra_suggests_install_or_http(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "grpc", None)
    warning = configuration_warning({ENDPOINT: "http://c:4317", PROTOCOL: "grpc"})
    assert "pip install 'reknit[grpc]'" in warning
    assert "http/protobuf" in warning
    assert "4318" in warning
    assert "\n" not in warning


def test_grpc_with_extra_warns_only_on_http_port() -> None:
    pytest.importorskip("grpc", reason="reknit[grpc] is not installed")
    assert configuration_warning({ENDPOINT: "http://c:4317", PROTOCOL: "grpc"}) == ""
    assert "use port 4317" in configuration_warning({ENDPOINT: "http://c:4318", PROTOCOL: "grpc"})


def test_unsupported_protocol_warns() -> None:
    assert "http/json is not supported" in configuration_warning(
        {ENDPOINT: "http://c:4318", PROTOCOL: "http/json"}
    )
