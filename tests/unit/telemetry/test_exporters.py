"""Tests for the configuration of trace exporters."""

from unittest import mock

import pytest

from reknit.telemetry import exporters


@pytest.mark.parametrize(
    ("env", "seconds"),
    [
        ({}, 2),
        ({"OTEL_EXPORTER_OTLP_TIMEOUT": "9"}, 9),
        ({"OTEL_EXPORTER_OTLP_TIMEOUT": "5", "OTEL_EXPORTER_OTLP_TRACES_TIMEOUT": "9"}, 9),
        ({"OTEL_EXPORTER_OTLP_TIMEOUT": "10000"}, 30),
    ],
)
def test_timeout_follows_the_environment_up_to_a_limit(env: dict[str, str], seconds: int) -> None:
    with mock.patch("importlib.metadata.EntryPoint.load") as load:
        exporters._exporter("otlp_proto_http", env)
    load.return_value.assert_called_once_with(timeout=seconds)
