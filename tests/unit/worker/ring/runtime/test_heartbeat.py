"""Tests for the values that a worker reports in its heartbeat."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from reknit.worker.ring.runtime import heartbeat
from reknit.worker.ring.runtime.heartbeat import HeartbeatMeter
from support.ring.exchange import exchange


def test_first_slot_is_excluded_from_compute_time() -> None:
    meter = HeartbeatMeter(exchange("w", slots=4), lambda: None)

    def after(*slots: float) -> float:
        for seconds in slots:
            meter.record_slot(seconds)
        return round(meter.heartbeat().compute_seconds, 6)

    assert after(9.0) == 9.0  # The warm-up slot is used only until there is another measurement.
    assert after(0.1) == 0.1
    assert after(0.3, 0.2) == 0.2


def test_heartbeat_reports_the_store_error() -> None:
    meter = HeartbeatMeter(exchange("w", slots=4), lambda: "no reply")
    assert meter.heartbeat().store_error == "no reply"


@pytest.mark.parametrize(
    ("step_ends", "now", "rate", "step_seconds"),
    [
        pytest.param([0], 1, 0, 0, id="first step"),
        pytest.param([0, 20, 40], 59, 0.4, 20, id="long steps"),
        pytest.param([0, 60, 61, 62], 62, 8, 1, id="after a pause"),
        pytest.param([0, 1, 2], 30, 0, 1, id="stalled"),
    ],
)
def test_throughput(monkeypatch, step_ends, now, rate, step_seconds) -> None:
    meter = HeartbeatMeter(exchange("w", slots=4), lambda: None)
    times = iter([*step_ends, now])
    clock = SimpleNamespace(monotonic=lambda: next(times), process_time=lambda: 0.0)
    monkeypatch.setattr(heartbeat, "time", clock)
    for _ in step_ends:
        meter.record_step(8, loss=None)
    reported = meter.heartbeat()
    assert (reported.rate, reported.step_seconds) == (rate, step_seconds)
