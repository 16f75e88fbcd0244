"""Tests that joining workers catch up over real sockets despite failures, and leak no resources."""

from __future__ import annotations

import gc
import socket
import threading
from pathlib import Path

import psutil
import pytest

from reknit.events import Member
from reknit.network.links import peer_connection
from reknit.worker.ring.protocol import events as ev
from reknit.worker.ring.runtime.joining.catch_up_server import BacklogLimit
from support.ring.fault_proxy import FaultProxy
from support.ring.feeds import FakeMember, FakeRun, ReferenceRun
from support.ring.rings import wait_until


@pytest.fixture
def fake_run():
    made = FakeRun(["m0", "m1", "m2"])
    yield made
    made.close()


@pytest.fixture
def proxies(fake_run):
    """Yield a fault-injecting proxy for each member, keyed by worker name."""
    made = {name: FaultProxy(m.member) for name, m in fake_run.members.items()}
    yield made
    for proxy in made.values():
        proxy.close()


def test_joining_worker_catches_up_with_running_job(fake_run):
    fake_run.go(0.001)
    c = fake_run.add_joining()
    wait_until(lambda: fake_run.step > 5)
    fake_run.follow(c)
    wait_until(lambda: len(c.applied) > 20)
    fake_run.halt()
    fake_run.caught_up(c)
    assert c.received == list(range(c.received[0], fake_run.step))
    assert len(c.loads) == 1, c.failures
    assert c.applied == list(range(c.loads[0], fake_run.step))


def test_concurrent_joining_workers_catch_up_from_different_sources(fake_run):
    fake_run.go(0.001)
    several = [fake_run.add_joining(f"c{n}") for n in range(6)]
    for c in several:
        fake_run.follow(c)
    for c in several:
        wait_until(lambda c=c: len(c.applied) > 20 or c.error)
    fake_run.halt()
    for c in several:
        fake_run.caught_up(c)
        assert c.error is None
    assert len({c.client.source for c in several}) > 1


def test_joining_worker_catches_up_with_paused_job(fake_run):
    fake_run.advance(3)
    c = fake_run.add_joining()
    fake_run.follow(c)
    fake_run.caught_up(c)
    assert c.loads == [3]
    fake_run.advance(2)
    fake_run.caught_up(c)
    assert c.applied == [3, 4]


def test_worker_with_latest_result_needs_no_state_copy(fake_run):
    fake_run.advance(5)
    c = fake_run.add_joining()
    c.weights = fake_run.members["m0"].weights
    c.driver.handle_event(ev.StateRestored(5, fake_run.reference.chains[5]))
    fake_run.follow(c, held=4)
    wait_until(lambda: c.client.source)
    fake_run.advance(4)
    fake_run.caught_up(c)
    assert c.loads == []
    assert c.applied == [5, 6, 7, 8]


def test_new_worker_at_step_zero_needs_no_state_copy(fake_run):
    c = fake_run.add_joining()
    c.weights = fake_run.reference.fresh()
    c.driver.handle_event(ev.StateRestored(0, 0))
    fake_run.follow(c, held=-1)
    wait_until(lambda: c.client.source)
    fake_run.advance(4)
    fake_run.caught_up(c)
    assert c.applied == [0, 1, 2, 3]
    assert c.client.state_fetches == 0


def test_results_queue_up_while_script_is_busy(fake_run):
    fake_run.advance(5)
    c = fake_run.add_joining()
    c.client._given_limit = None  # Derive the limit from the free memory.
    c.weights = fake_run.members["m0"].weights
    c.driver.handle_event(ev.StateRestored(5, fake_run.reference.chains[5]))
    c.gate.clear()
    fake_run.follow(c, held=4)
    wait_until(lambda: c.client.source)
    fake_run.advance(8)
    wait_until(lambda: len(c.received) == 8)
    c.gate.set()
    fake_run.caught_up(c)
    assert c.client.state_fetches == 0, c.failures


@pytest.mark.parametrize("chain", ["right", "wrong"])
def test_worker_resyncs_when_its_last_result_is_stale_or_wrong(fake_run, chain):
    fake_run.advance(5)
    c = fake_run.add_joining()
    with c.driver.lock:
        c.driver._protocol.log.step, c.driver._protocol.log.chain = (
            (3, fake_run.reference.chains[3]) if chain == "right" else (5, 1234)
        )
    fake_run.follow(c, held=c.driver.state.step - 1)
    fake_run.caught_up(c)
    assert c.loads == [5]
    assert c.client.state_fetches == 1


# Failing sources


def test_stream_resumes_from_another_member_when_source_is_lost(fake_run):
    fake_run.advance(2)
    c = fake_run.add_joining()
    fake_run.follow(c)
    fake_run.caught_up(c)
    first = c.client.source
    fake_run.members.pop(first).close()
    wait_until(lambda: c.client.source not in {"", first})
    fake_run.advance(5)
    fake_run.caught_up(c)
    assert c.loads == [2]
    assert c.received == [2, 3, 4, 5, 6]


def test_stream_moves_when_source_leaves_membership(fake_run):
    fake_run.advance(2)
    c = fake_run.add_joining()
    fake_run.follow(c)
    fake_run.caught_up(c)
    gone = fake_run.members.pop(c.client.source)
    fake_run.generation += 1
    fake_run.follow(c)
    wait_until(lambda: c.client.source not in {"", gone.name})
    fake_run.advance(3)
    fake_run.caught_up(c)
    gone.close()
    assert c.loads == [2]


def test_catch_up_survives_source_dying_mid_result(fake_run, proxies):
    fake_run.advance(2)
    c = fake_run.add_joining()
    c.client.follow([m.member for m in proxies.values()], 1, None)
    fake_run.caught_up(c)
    first = c.client.source
    source = proxies[first]
    fake_run.go(0.0005)
    wait_until(lambda: len(c.received) > 5)
    source.cut()
    source.close()
    wait_until(lambda: c.client.source not in {"", first})
    so_far = len(c.received)
    wait_until(lambda: len(c.received) > so_far + 5)
    fake_run.halt()
    fake_run.caught_up(c)


@pytest.mark.parametrize("at", [600, 30_000])
def test_frozen_source_is_replaced(fake_run, proxies, monkeypatch, at):
    """The source stops sending at an arbitrary byte and keeps its connection open."""
    monkeypatch.setattr(peer_connection, "IDLE_TIMEOUT", 0.7)
    c = fake_run.add_joining()
    c.client.follow([m.member for m in proxies.values()], 1, None)
    fake_run.caught_up(c)
    first = c.client.source
    proxies[first].stop_at = at
    fake_run.advance(4)
    wait_until(lambda: c.client.source not in {"", first})
    fake_run.advance(4)
    fake_run.caught_up(c)


def test_corrupted_result_is_never_applied(fake_run, proxies):
    c = fake_run.add_joining()
    fake_run.advance(1)
    c.client.follow([m.member for m in proxies.values()], 1, None)
    fake_run.caught_up(c)
    source = proxies[c.client.source]
    source.flip_at = source.passed + 10_000
    fake_run.advance(4)
    fake_run.caught_up(c)
    assert source.flipped
    assert any("does not match the rolling hash" in failure for failure in c.failures)
    assert c.error is None


def test_results_from_diverged_source_are_discarded(fake_run):
    """The source's rolling hash matches its own results, but not the state from the other
    members.
    """
    wrong = ReferenceRun()
    wrong._base = wrong._base * 2
    odd = FakeMember("odd", wrong)
    fake_run.advance(3)
    for step in range(3):
        odd.complete(step)
    c = fake_run.add_joining("c")
    fetch = c.client._fetcher
    original = fetch.set_sources
    fetch.set_sources = lambda members, generation: original(
        [m.member for m in fake_run.members.values()], generation
    )
    try:
        c.client.follow([odd.member], 1, None)
        wait_until(lambda: any("rolling hash" in failure for failure in c.failures))
        assert not c.loads
        fake_run.follow(c)
        fake_run.caught_up(c)
    finally:
        odd.close()
    assert c.loads == [3]


def test_invalidated_state_is_fetched_again(fake_run):
    fake_run.advance(2)
    c = fake_run.add_joining()
    fake_run.follow(c)
    fake_run.caught_up(c)
    c.client.invalidate_state()
    wait_until(lambda: c.loads == [2, 2])
    # Invalidate the state again while there is no source.
    gone = [fake_run.members.pop(name) for name in list(fake_run.members)]
    for member in gone:
        member.close()
    wait_until(lambda: not c.client.source)
    c.client.invalidate_state()
    fake_run.join("m9")
    fake_run.generation += 1
    fake_run.follow(c)
    wait_until(lambda: c.loads == [2, 2, 2])


# Slow joining workers


@pytest.mark.slow
def test_slow_joining_worker_restarts_with_backoff_and_warns(fake_run, capfd):
    size = fake_run.reference.shape.nbytes
    c = fake_run.add_joining(pace=0.05, limit=BacklogLimit(300 * size))
    fake_run.go(0.002)
    fake_run.follow(c)
    wait_until(lambda: c.client.state_fetches >= 3, 60)
    stderr = capfd.readouterr().err
    assert "cannot keep up with the run" in stderr
    assert "applies results more slowly" in stderr
    assert len(c.client._retries._restart_times) >= 2
    c.pace = 0.0
    fake_run.halt()
    fake_run.caught_up(c)
    gc.collect()
    with c.driver.lock:
        assert len(c.driver.state.results) <= 302


@pytest.mark.slow
def test_state_is_requested_again_when_backlog_overflows(fake_run, proxies):
    size = fake_run.reference.shape.nbytes
    c = fake_run.add_joining(limit=BacklogLimit(10 * size))
    fake_run.advance(1)
    fetch = c.client._fetcher
    for proxy in proxies.values():
        proxy.stop_at = 2000  # Block the state transfer.
    original = fetch.set_sources
    fetch.set_sources = lambda members, generation: original(
        [m.member for m in proxies.values()], generation
    )
    fake_run.follow(c)
    fake_run.go(0.002)
    wait_until(lambda: c.client.state_fetches >= 2)
    fake_run.halt()
    assert any("the state has not arrived yet" in failure for failure in c.failures)
    fetch.set_sources = original
    fake_run.follow(c)
    fake_run.caught_up(c)


# Stopping


def assert_stops_promptly(joining_worker) -> None:
    thread = threading.Thread(target=joining_worker.client.stop)
    thread.start()
    thread.join(10)
    assert not thread.is_alive()


def test_stop_interrupts_connecting_to_unresponsive_member(fake_run):
    # The kernel accepts connections, but nothing replies.
    deaf = socket.create_server(("127.0.0.1", 0))
    full = socket.create_server(("127.0.0.1", 0), backlog=1)
    fillers = []
    for _ in range(4):  # Fill the backlog so that connect() hangs.
        sock = socket.socket()
        sock.setblocking(False)
        sock.connect_ex(full.getsockname())
        fillers.append(sock)
    for server in (deaf, full):
        c = fake_run.add_joining(f"c{server.fileno()}")
        address = f"127.0.0.1:{server.getsockname()[1]}"
        c.client.follow(
            [Member(worker="x", incarnation=1, node="x", pid=0, address=address)], 1, None
        )
        wait_until(lambda c=c: c.client._connection._sock is not None)
        assert_stops_promptly(c)
    for sock in (deaf, full, *fillers):
        sock.close()


def test_unexpected_error_fails_the_worker_and_ends_the_wait(fake_run, monkeypatch):
    c = fake_run.add_joining()
    error = MemoryError()
    events = []

    def fail(*_args):
        raise error

    members = [Member(worker="x", incarnation=1, node="x", pid=0, address="127.0.0.1:1")]
    with monkeypatch.context() as patch:
        patch.setattr(c.client._connection, "open", fail)
        patch.setattr(c.driver, "handle_event", events.append)
        c.client.follow(members, 1, 0)
        assert not c.client.wait_for_end(members, 2, lambda: False)
    assert ev.Failed(error) in events


def test_client_can_restart_after_stop_during_state_fetch(fake_run, proxies):
    fake_run.advance(2)
    c = fake_run.add_joining()
    for proxy in proxies.values():
        proxy.stop_at = 1500
    c.client.follow([m.member for m in proxies.values()], 1, None)
    wait_until(lambda: c.client._fetcher._sock is not None)
    assert_stops_promptly(c)
    assert not any(t.name in {"candidate", "state-fetch"} for t in threading.enumerate())
    fake_run.follow(c)
    fake_run.caught_up(c)


@pytest.mark.slow
def test_successive_joining_workers_leak_no_resources(fake_run, monkeypatch):
    several = 16
    monkeypatch.setattr(peer_connection, "KEEPALIVE_INTERVAL", 0.02)
    process = psutil.Process()
    fake_run.go(0.002)
    counts = []
    for number in range(several):
        c = fake_run.add_joining(f"c{number}")
        fake_run.follow(c)
        if number % 4:
            wait_until(lambda c=c: len(c.applied) > 3 or c.error)
        c.close()
        assert c.error is None
        fake_run.joining.remove(c)
        wait_until(
            lambda: (
                not any(
                    m.catch_up_server.clients or m.state_server._served
                    for m in fake_run.members.values()
                )
            )
        )
        if number >= several // 3:
            gc.collect()
            fds = len(list(Path("/proc/self/fd").iterdir()))
            counts.append((fds, threading.active_count(), process.memory_info().rss))
    first, last = counts[: len(counts) // 2], counts[len(counts) // 2 :]
    assert max(f for f, _, _ in last) <= max(f for f, _, _ in first) + 2
    assert max(t for _, t, _ in last) <= max(t for _, t, _ in first) + 2
    assert max(m for _, _, m in last) <= max(m for _, _, m in first) + (8 << 20)


def test_commit_takes_no_lock_without_clients(fake_run):
    """Without clients, `committed` only checks an empty list."""
    member = fake_run.members["m0"]
    result = object()
    with member.driver.lock:
        done = []
        thread = threading.Thread(
            target=lambda: done.append(member.catch_up_server.stream_result(result))
        )
        thread.start()
        thread.join(10)
        assert done
