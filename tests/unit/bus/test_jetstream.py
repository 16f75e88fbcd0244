"""Tests for the classification of JetStream API errors."""

from __future__ import annotations

import pytest

from reknit.bus.jetstream import JetStreamError


@pytest.mark.parametrize(
    ("status", "code", "description", "transient"),
    [
        (503, 10008, "JetStream system temporarily unavailable", True),
        (500, 10118, "stream is offline", True),
        (429, 10167, "too many requests", True),
        (400, 10054, "message size exceeds maximum allowed", False),
        (500, 10074, "replicas > 1 not supported in non-clustered mode", False),
    ],
)
def test_error_is_transient_when_the_broker_can_recover(
    status: int, code: int, description: str, *, transient: bool
) -> None:
    assert (
        JetStreamError({"code": status, "err_code": code, "description": description}).transient
        is transient
    )
