"""Tests for the rows of `reknit status --services`."""

from __future__ import annotations

from unittest.mock import AsyncMock

from reknit.cli.status import _read_services


async def test_foreign_service_with_null_metadata_is_listed() -> None:
    bus = AsyncMock()
    bus.discover_services.return_value = {"1": {"name": "other", "metadata": None}}
    rows = await _read_services(bus)
    assert rows["1"]["name"] == "other"
