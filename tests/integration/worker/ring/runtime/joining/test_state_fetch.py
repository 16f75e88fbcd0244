"""Tests that state fetching returns a consistent copy when members die, freeze or send corrupted
data.
"""

from __future__ import annotations

import gc
import mmap
import weakref

import numpy as np
import pytest

from reknit.events import Member
from reknit.network.links import peer_connection
from reknit.worker.ring.protocol import events as ev
from reknit.worker.ring.protocol.tasks import StateCopy
from reknit.worker.ring.runtime.joining import state_transfer
from reknit.worker.ring.runtime.joining.state_transfer import StateFetcher
from support.ring.exchange import exchange
from support.ring.fault_proxy import FaultProxy
from support.ring.feeds import FakeRun, ReferenceRun, digest
from support.ring.rings import wait_until

LARGE = 4_000_000
"""Number of floats in a state (16 MB) that exceeds the socket buffers."""


class SyncingWorker:
    """A syncing worker that only fetches the state and has no catch-up stream."""

    def __init__(self, reference: ReferenceRun, name: str = "c") -> None:
        self.reference = reference
        self.driver = exchange(name, reference.shape)
        self.fetcher = StateFetcher(self.driver)

    def start(self, members: list[Member], at_least: int = 0) -> None:
        self.driver.handle_event(ev.CatchUpRestarted(at_least, 0))
        self.fetcher.set_sources(members, 1)
        self.fetcher.fetch(at_least)

    def wait(self, seconds: float = 30.0) -> StateCopy:
        """Wait for the state copy, check it against the expected state of its step, and return
        it.
        """
        try:
            wait_until(lambda: self.driver._protocol.joining.pending_load is not None, seconds)
        except AssertionError:
            raise AssertionError(str(self.fetcher.failures)) from None
        copy = self.driver._protocol.joining.pending_load
        assert copy is not None
        self.reference.until(copy.step)
        assert digest(np.frombuffer(copy.memory, np.float32)) == self.reference.digests[copy.step]
        assert copy.chain == self.reference.chains[copy.step]
        assert (copy.layout, copy.ledger) == (b"layout", b"ledger")
        return copy


@pytest.fixture
def fake_run():
    made = FakeRun(["m0", "m1", "m2", "m3", "m4"])
    yield made
    made.close()


@pytest.fixture
def standing():
    """Yield a paused run of three members with a large state."""
    made = FakeRun(["m0", "m1", "m2"], ReferenceRun(LARGE))
    made.advance(1)
    yield made
    made.close()


@pytest.fixture
def syncing(request):
    made = SyncingWorker(
        request.getfixturevalue(
            "standing" if "standing" in request.fixturenames else "fake_run"
        ).reference
    )
    yield made
    made.fetcher.stop()


@pytest.fixture
def proxies(request):
    fake_run = request.getfixturevalue(
        "standing" if "standing" in request.fixturenames else "fake_run"
    )
    made = {name: FaultProxy(m.member) for name, m in fake_run.members.items()}
    yield made
    for proxy in made.values():
        proxy.close()


def members(fake_run: FakeRun) -> list[Member]:
    return [m.member for m in fake_run.members.values()]


def first_source(fake_run: FakeRun) -> str:
    return peer_connection.spread(members(fake_run), "c", 1)[0].worker


def copied(fake_run: FakeRun) -> dict[str, list[int]]:
    return {name: m.copied for name, m in fake_run.members.items() if m.copied}


@pytest.mark.parametrize("at_least", [0, 5])
def test_state_is_fetched_from_one_member_while_run_continues(fake_run, syncing, at_least):
    fake_run.go(0.001)
    syncing.start(members(fake_run), at_least)
    copy = syncing.wait()
    fake_run.halt()
    assert copy.step >= at_least
    assert copied(fake_run) == {first_source(fake_run): [copy.step]}


def test_copy_is_not_older_than_requested_step(fake_run, syncing):
    fake_run.advance(2)
    syncing.start(members(fake_run), at_least=4)
    fake_run.advance(2)
    assert syncing.wait().step == 4


def test_one_copy_serves_several_syncing_workers(fake_run):
    several = [SyncingWorker(fake_run.reference, f"c{n}") for n in range(3)]
    member = fake_run.members["m0"]
    try:
        fake_run.advance(1)
        for number, syncing in enumerate(several, 1):
            syncing.start([member.member], at_least=3)
            wait_until(lambda n=number: len(member.driver._protocol.source.requests) == n)
        fake_run.advance(2)
        for syncing in several:
            assert syncing.wait().step == 3
        assert copied(fake_run) == {"m0": [3]}
    finally:
        for syncing in several:
            syncing.fetcher.stop()


def test_members_serve_state_after_last_step(fake_run, syncing):
    for m in fake_run.members.values():
        m.driver._protocol.log.total = 3
    fake_run.advance(3)
    syncing.start(members(fake_run), at_least=3)
    assert syncing.wait().step == 3


def test_syncing_member_does_not_serve_state(fake_run, syncing):
    fake_run.advance(2)
    for name in ("m0", "m1", "m2", "m3"):
        fake_run.members[name].driver.handle_event(ev.CatchUpRestarted(2, 0))
    syncing.start(members(fake_run))
    assert syncing.wait().step == 2
    assert set(copied(fake_run)) == {"m4"}


def test_fetcher_finds_member_with_latest_step_in_paused_run(fake_run, syncing, monkeypatch):
    monkeypatch.setattr(state_transfer, "_SOURCE_TIMEOUT", 0.1)
    fake_run.advance(2)
    last = peer_connection.spread(members(fake_run), "c", 1)[2].worker
    fake_run.members[last].complete(2)
    fake_run.members[last].wait_for(3)
    syncing.start(members(fake_run), at_least=3)
    assert syncing.wait().step == 3
    assert copied(fake_run) == {last: [3]}
    assert any("is at step 2" in failure for failure in syncing.fetcher.failures)


# Failing sources


def test_fetch_retries_when_source_dies_mid_transfer(standing, proxies, syncing):
    first = first_source(standing)
    proxies[first].stop_at = 1 << 20
    syncing.start([m.member for m in proxies.values()])
    wait_until(lambda: proxies[first].passed == 1 << 20)
    proxies[first].cut()
    syncing.wait()
    assert len(copied(standing)) == 2


def test_fetch_retries_when_source_freezes_mid_transfer(standing, proxies, syncing, monkeypatch):
    monkeypatch.setattr(peer_connection, "IDLE_TIMEOUT", 0.7)
    first = first_source(standing)
    proxies[first].stop_at = 1 << 20
    syncing.start([m.member for m in proxies.values()])
    syncing.wait()
    assert proxies[first].passed == 1 << 20


def test_corrupted_state_is_detected(standing, proxies, syncing):
    first = first_source(standing)
    proxies[first].flip_at = 1 << 20
    syncing.start([m.member for m in proxies.values()])
    syncing.wait()
    assert proxies[first].flipped
    assert any("does not match its hash" in failure for failure in syncing.fetcher.failures)


def test_fetch_tries_another_member_when_copy_fails(fake_run, syncing):
    fake_run.advance(2)
    first = fake_run.members[first_source(fake_run)]

    def fails(step: int) -> None:
        first.driver.handle_event(ev.CopyStarted(step))
        first.driver.handle_event(ev.CopyFailed("the copy failed: no space"))

    first._copy = fails  # type: ignore[method-assign]
    syncing.start(members(fake_run))
    syncing.wait()
    assert any("no space" in failure for failure in syncing.fetcher.failures)


def test_permanent_copy_failure_is_not_retried(fake_run, syncing):
    fake_run.advance(2)
    for m in fake_run.members.values():
        m._copy = lambda step, m=m: (
            m.driver.handle_event(ev.CopyStarted(step)),
            m.driver.handle_event(ev.CopyFailed("a socket", permanent=True)),
        )
    syncing.start(members(fake_run))
    wait_until(lambda: syncing.driver.state.error is not None)
    assert "failed to fetch the training state: a socket" in str(syncing.driver.state.error)


# Memory


def test_source_frees_copy_after_transfer(fake_run, syncing):
    made: list[weakref.ref] = []
    for m in fake_run.members.values():
        m.corrupt = lambda copy: made.append(weakref.ref(copy)) or copy
    fake_run.advance(1)
    syncing.start(members(fake_run))
    syncing.wait()
    wait_until(lambda: not any(m.state_server._served for m in fake_run.members.values()))
    gc.collect()
    assert len(made) == 1
    assert not any(ref() for ref in made)


def test_received_state_is_freed_after_loading(fake_run, syncing, monkeypatch):
    made: list[weakref.ref] = []
    original = state_transfer.anonymous

    def anonymous(size: int) -> mmap.mmap:
        memory = original(size)
        made.append(weakref.ref(memory))
        return memory

    monkeypatch.setattr(state_transfer, "anonymous", anonymous)
    fake_run.advance(1)
    syncing.start(members(fake_run))
    step = syncing.wait().step
    syncing.driver.handle_event(ev.StateLoaded(step))
    gc.collect()
    assert len(made) == 1
    wait_until(lambda: made[0]() is None)


def test_next_source_gets_more_time_after_a_slow_copy():
    fetcher = StateFetcher(exchange("w", slots=4))
    waited = 1.5 * state_transfer._SOURCE_TIMEOUT
    with pytest.raises(peer_connection.Broken, match="did not copy its state"):
        fetcher._check_progress(3, 3, waited)

    fetcher._check_progress(3, 3, waited)
    with pytest.raises(peer_connection.Broken, match="is at step 2"):
        fetcher._check_progress(2, 3, waited)
