"""Tests for the state server with clients that disconnect or send invalid requests."""

from __future__ import annotations

import dataclasses
import threading

import pytest
from reknit.network.links.peer_authentication import Hello
from reknit.worker.ring.protocol.tasks import StateCopy

from reknit.network.links import peer_connection
from reknit.worker.ring.protocol import events as ev
from support.ring.exchange import exchange
from support.ring.feeds import SECRET, FakeRun
from support.ring.rings import wait_until


@pytest.fixture
def fake_run():
    made = FakeRun(["m0"])
    yield made
    made.close()


def test_no_copy_is_made_for_disconnected_client(fake_run):
    fake_run.advance(1)
    member = fake_run.members["m0"]
    hello = Hello("job", "state", 1, "c", 1, "m0")
    with peer_connection.connect(member.member, hello, SECRET, cancelled=lambda: False) as sock:
        peer_connection.send(sock, {"at_least": 5})
        wait_until(lambda: member.driver._protocol.source.requests)
    wait_until(lambda: not member.driver._protocol.source.requests)
    fake_run.advance(6)
    assert member.copied == []


def test_closing_server_cancels_pending_transfers(fake_run):
    fake_run.advance(1)
    member = fake_run.members["m0"]
    hello = Hello("job", "state", 1, "c", 1, "m0")
    with peer_connection.connect(member.member, hello, SECRET, cancelled=lambda: False) as sock:
        peer_connection.send(sock, {"at_least": 5})
        wait_until(lambda: member.driver._protocol.source.requests)
        thread = threading.Thread(target=member.close)
        thread.start()
        thread.join(10)
        assert not thread.is_alive()
        del fake_run.members["m0"]
    assert not member.driver._protocol.source.requests


@pytest.mark.parametrize(
    "message",
    [{"at_least": "x"}, {"at_least": None}, {}],
)
def test_invalid_request_closes_connection(fake_run, message):
    fake_run.advance(1)
    hello = Hello("job", "state", 1, "c", 1, "m0")
    member = fake_run.members["m0"].member
    with peer_connection.connect(member, hello, SECRET, cancelled=lambda: False) as sock:
        peer_connection.send(sock, message)
        with pytest.raises(peer_connection.Broken):
            peer_connection.receive(sock)
    assert fake_run.members["m0"].driver._protocol.source.requests == []


def test_copy_invalidated_during_load_is_not_used(fake_run):
    driver = exchange("c", fake_run.reference.shape)
    driver.handle_event(ev.CatchUpRestarted(3, 0))
    first = StateCopy(3, 0, b"", memoryview(b""), b"")
    assert driver.offer_state(first)
    # Catch-up restarts while the script is loading the first copy.
    driver.handle_event(ev.CatchUpRestarted(7, 0))
    assert not driver.offer_state(first)
    second = dataclasses.replace(first, step=8)
    assert driver.offer_state(second)
    driver.handle_event(ev.StateLoaded(3))
    assert driver.state.syncing
    assert driver._protocol.joining.pending_load is second
    driver.handle_event(ev.StateLoaded(8))
    assert not driver.state.syncing
    assert driver.state.training_step == 8
