"""What OpenTelemetry's variables ask for, and the one line that says why nothing would arrive."""

from __future__ import annotations

import sys

import pytest

from reknit.runtime.telemetry.environment import exporters, trouble

TO = "OTEL_EXPORTER_OTLP_ENDPOINT"
HOW = "OTEL_EXPORTER_OTLP_PROTOCOL"


@pytest.mark.parametrize(
    ("env", "names"),
    [
        ({}, []),
        ({TO: "http://c:4318"}, ["otlp"]),
        ({"OTEL_EXPORTER_OTLP_TRACES_ENDPOINT": "http://c/v1/traces"}, ["otlp"]),
        ({"OTEL_TRACES_EXPORTER": "otlp"}, ["otlp"]),
        ({"OTEL_TRACES_EXPORTER": "none", TO: "http://c:4318"}, []),
        ({"OTEL_TRACES_EXPORTER": "console, otlp"}, ["console", "otlp"]),
    ],
)
def test_who_gets_spans(env: dict[str, str], names: list[str]) -> None:
    assert exporters(env) == names


@pytest.mark.parametrize(
    "env",
    [
        {},
        {TO: "http://c:4318"},
        {TO: "https://c.example"},
        {TO: "http://c:4318", HOW: "http/protobuf"},
        {HOW: "grpc"},  # nobody asked for traces
        {TO: "http://c:4317", "OTEL_SDK_DISABLED": "TRUE"},
        {TO: "http://c:4317", "OTEL_TRACES_EXPORTER": "none"},
        {TO: "http://c:4317", "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT": "http://c:4318/v1/traces"},
    ],
)
def test_nothing_is_said_where_nothing_is_wrong(env: dict[str, str]) -> None:
    assert trouble(env) == ""


def test_http_to_the_port_of_grpc_is_said() -> None:
    said = trouble({TO: "http://c:4317"})
    assert "http://c:4317 takes gRPC" in said
    assert "use port 4318, or set OTEL_EXPORTER_OTLP_PROTOCOL=grpc" in said


def test_grpc_without_the_extra_says_what_to_install_or_to_change(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "grpc", None)
    said = trouble({TO: "http://c:4317", HOW: "grpc"})
    assert "pip install 'reknit[grpc]'" in said
    assert "http/protobuf" in said
    assert "4318" in said
    assert "\n" not in said


def test_grpc_with_the_extra_is_right_on_its_own_port() -> None:
    pytest.importorskip("grpc", reason="reknit[grpc] is not installed")
    assert trouble({TO: "http://c:4317", HOW: "grpc"}) == ""
    assert "use port 4317" in trouble({TO: "http://c:4318", HOW: "grpc"})


def test_a_protocol_that_is_not_spoken_is_named() -> None:
    assert "http/json is not spoken" in trouble({TO: "http://c:4318", HOW: "http/json"})
