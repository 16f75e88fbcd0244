"""Tests for the values that a worker reports in its heartbeats."""

from __future__ import annotations

from types import SimpleNamespace
from unittest import mock

import pytest

from reknit.bus.bus_thread import BusThread
from reknit.events import WorkerHeartbeat, heartbeats
from reknit.worker.ring.job.job import Job, throughput
from support.ring.links import context_of


@pytest.fixture
def job() -> Job:
    job = Job(context_of(0), mock.Mock(BusThread, client_id=1))
    job.start(None, "", [])
    return job


def next_heartbeat(job: Job) -> WorkerHeartbeat:
    _, tick = job.bus.every.call_args.args
    for _ in range(heartbeats.heartbeat_stride(0)):
        tick()
    return job.bus.send_heartbeat.call_args.args[1]


def test_first_step_is_excluded_from_compute_time(job: Job, monkeypatch) -> None:
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now, process_time=lambda: 0.0)
    monkeypatch.setattr("reknit.worker.ring.job.job.time", clock)

    def after(*slots: float) -> float:
        for seconds in slots:
            job.on_slot()
            clock.now += seconds
        job.on_computed()
        return round(next_heartbeat(job).compute_seconds, 6)

    assert after(9.0) == 9.0  # The warm-up is used only until there is another measurement.
    assert after(0.1) == 0.1
    assert after(0.3, 0.2) == 0.2


def test_each_micro_batch_restarts_the_timer_for_hangs(job: Job, monkeypatch) -> None:
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now, process_time=lambda: 0.0)
    monkeypatch.setattr("reknit.worker.ring.job.job.time", clock)
    for phase in ["warmup", *["compute"] * 8]:
        job.on_slot()
        clock.now += 100
        heartbeat = next_heartbeat(job)
        assert (heartbeat.phase, heartbeat.in_phase) == (phase, 100)


def test_heartbeat_reports_the_store_error(job: Job) -> None:
    job.store_error = "no reply"
    assert next_heartbeat(job).store_error == "no reply"


@pytest.mark.parametrize(
    ("step_ends", "now", "rate", "step_seconds"),
    [
        pytest.param([0], 1, 0, 0, id="first step"),
        pytest.param([0, 20, 40], 59, 0.4, 20, id="long steps"),
        pytest.param([0, 60, 61, 62], 62, 8, 1, id="after a pause"),
        pytest.param([0, 1, 2], 30, 0, 1, id="stalled"),
    ],
)
def test_throughput(step_ends, now, rate, step_seconds) -> None:
    steps = [(end, 8 * count) for count, end in enumerate(step_ends, 1)]
    assert throughput(steps, now) == (rate, step_seconds)
