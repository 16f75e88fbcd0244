"""Tests for `BusThread`, the synchronous interface to the bus."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import threading
import time
from collections.abc import Coroutine

import pytest

from harness.waiting import TIMEOUT, until
from reknit._utils.errors import ControlPlaneUnreachable, ReknitError, StaleWorld, Unauthorized
from reknit.bus.bus import Received
from reknit.bus.bus_thread import BusThread
from reknit.config.child_process_env import Endpoint, to_env
from reknit.events import NodeHeartbeat, WorldChanged
from support.buses import Broker, numbered, numbers


@pytest.fixture
def bus(endpoint: Endpoint):  # type: ignore[no-untyped-def]
    bus = BusThread(endpoint, "sync")
    bus.start()
    yield bus
    bus.close(0.0)


def threads() -> list[str]:
    return [thread.name for thread in threading.enumerate() if thread.name == "bus"]


def test_synchronous_api_works_and_close_stops_thread(endpoint: Endpoint) -> None:
    bus = BusThread(endpoint, "sync")
    bus.start()
    received: list[Received] = []
    assert bus.publish("j", numbered(0)) == 1
    bus.follow(received.append, job="j")
    assert numbers(received) == [0]
    for n in range(1, 50):
        bus.post("j", numbered(n))
    assert bus.call(lambda b: b.flush(TIMEOUT), timeout=TIMEOUT)
    until(lambda: len(received) == 50, "all")
    assert numbers(received) == list(range(50))
    assert bus.connected
    assert bus.client_id > 0
    assert len(bus.call(lambda b: b.backlog(job="j"))) == 50
    heartbeats: list[object] = []
    bus.call(
        lambda b: b.subscribe_heartbeats(lambda job, heartbeat: heartbeats.append((job, heartbeat)))
    )
    heartbeat = NodeHeartbeat(node="n")
    bus.send_heartbeat("j", heartbeat)
    until(lambda: heartbeats == [("j", heartbeat)], "the heartbeat")
    assert threads() == ["bus"]
    assert bus.close(TIMEOUT)
    assert threads() == []
    assert bus.close(TIMEOUT)
    bus.post("j", numbered(1))  # Posting after close is a no-op.
    bus.send_heartbeat("j", heartbeat)
    with pytest.raises(ControlPlaneUnreachable):
        bus.publish("j", numbered(1))


def test_call_reports_stopped_thread_when_close_overtakes_it(bus: BusThread) -> None:
    def close_first(_bus: object) -> Coroutine[object, object, None]:
        bus.close(0.0)
        return asyncio.sleep(0)

    with pytest.raises(ControlPlaneUnreachable, match="has stopped"):
        bus.call(close_first)


def test_errors_propagate_to_caller(bus: BusThread) -> None:
    world = WorldChanged(generation=1, run="r", status="running")
    bus.publish("j", world, expect_last=0)
    with pytest.raises(StaleWorld):
        bus.publish("j", world, expect_last=0)
    with pytest.raises(ReknitError, match="already been started"):
        bus.start()


def test_failed_start_leaves_no_thread(endpoint: Endpoint) -> None:
    wrong = Endpoint(url=endpoint.url, user="reknit", password="wrong")
    with pytest.raises(Unauthorized):
        BusThread(wrong, "t").start()
    with pytest.raises(ControlPlaneUnreachable):
        BusThread(Endpoint(url="nats://127.0.0.1:1"), "t").start(timeout=0.2)
    assert threads() == []


def test_concurrent_posts_preserve_per_thread_order(bus: BusThread) -> None:
    def post(first: int) -> None:
        for n in range(first, first + 50):
            bus.post("j", numbered(n))

    posting = [threading.Thread(target=post, args=(100 * k,)) for k in range(4)]
    for thread in posting:
        thread.start()
    for thread in posting:
        thread.join()
    assert bus.call(lambda b: b.flush(TIMEOUT), timeout=TIMEOUT)
    stored = numbers(bus.call(lambda b: b.backlog()))
    for k in range(4):
        assert [n for n in stored if n // 100 == k] == list(range(100 * k, 100 * k + 50))


def test_blocking_call_from_callback_raises_instead_of_deadlocking(bus: BusThread) -> None:
    errors: list[Exception] = []

    def wait_inside(_received: Received) -> None:
        try:
            bus.publish("j", numbered(2))
        except ReknitError as error:
            errors.append(error)

    bus.follow(wait_inside)
    bus.publish("j", numbered(1))
    until(lambda: errors, "the error")
    assert "cannot be called from the bus thread" in str(errors[0])


def test_periodic_call_survives_exceptions_and_can_be_stopped(bus: BusThread) -> None:
    calls: list[float] = []

    def call() -> None:
        calls.append(time.monotonic())
        if len(calls) == 2:
            raise ValueError("once")

    stop = bus.every(0.02, call)
    until(lambda: len(calls) >= 5, "five calls")
    stop()
    later: list[int] = []
    bus.every(0.02, lambda: later.append(len(calls)))
    until(lambda: len(later) >= 5, "five more periods")
    assert len(calls) == later[0]


def test_busy_main_thread_does_not_block_periodic_calls(bus: BusThread) -> None:
    calls: list[float] = []
    bus.every(0.02, lambda: calls.append(1.0))
    end = time.monotonic() + TIMEOUT
    while len(calls) < 5 and time.monotonic() < end:
        sum(range(1000))
    assert len(calls) >= 5


def test_close_times_out_and_returns_false_during_broker_outage(broker: Broker) -> None:
    bus = BusThread(broker.endpoint, "t")
    bus.start()
    broker.kill()
    bus.post("j", numbered(1))
    assert not bus.close(0.3)
    assert threads() == []


def test_posted_events_are_delivered_after_broker_outage(broker: Broker) -> None:
    bus = BusThread(broker.endpoint, "t")
    bus.start()
    try:
        broker.kill()
        for n in range(10):
            bus.post("j", numbered(n))
        broker.start()
        assert bus.call(lambda b: b.flush(TIMEOUT), timeout=TIMEOUT)
        assert numbers(bus.call(lambda b: b.backlog())) == list(range(10))
    finally:
        bus.close(1.0)


def test_hanging_call_times_out(bus: BusThread, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("reknit.bus.bus_thread._TIMEOUT_MARGIN", 0.1)

    async def forever(_bus: object) -> None:
        await asyncio.sleep(1000)

    with pytest.raises(ControlPlaneUnreachable, match="did not respond"):
        bus.call(forever, timeout=0.1)


_SCRIPT_WITHOUT_CLOSE = """
import sys
from reknit.bus.bus_thread import BusThread
from reknit.config.child_process_env import Endpoint, from_env
bus = BusThread(from_env("E", Endpoint), "t")
bus.start()
print("started")
"""


def test_process_exits_without_calling_close(endpoint: Endpoint) -> None:
    done = subprocess.run(
        [sys.executable, "-c", _SCRIPT_WITHOUT_CLOSE],
        env={"E": to_env(endpoint), "PATH": "/usr/bin:/bin"},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert (done.returncode, done.stdout) == (0, "started\n"), done.stderr
    assert "Traceback" not in done.stderr
