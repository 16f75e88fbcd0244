"""Tests for the configuration of trace exporters."""

from unittest import mock

import pytest

from reknit.telemetry import exporters


@pytest.mark.parametrize(
    ("env", "options"),
    [
        ({}, {"timeout": 2}),
        ({"OTEL_EXPORTER_OTLP_TIMEOUT": "9"}, {}),
        ({"OTEL_EXPORTER_OTLP_TRACES_TIMEOUT": "9"}, {}),
    ],
)
def test_default_timeout_does_not_override_the_environment(
    env: dict[str, str], options: dict[str, int]
) -> None:
    with mock.patch("importlib.metadata.EntryPoint.load") as load:
        exporters._exporter("otlp_proto_http", env)
    load.return_value.assert_called_once_with(**options)
