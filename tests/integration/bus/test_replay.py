"""Tests reading the event log from a single broker."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from harness.waiting import TIMEOUT
from reknit.config.child_process_env import Endpoint
from support.buses import joined, numbered


async def test_error_of_the_sink_aborts_the_read(endpoint: Endpoint) -> None:
    sink = Mock(side_effect=[None, ValueError("rejected"), None])
    async with joined(endpoint, timeout=TIMEOUT) as bus:
        for number in range(3):
            await bus.publish("job", numbered(number), timeout=TIMEOUT)
        with pytest.raises(ValueError, match="rejected"):
            await bus._event_log.replay(["reknit.job.>"], 1, sink)
    assert sink.call_count == 2
