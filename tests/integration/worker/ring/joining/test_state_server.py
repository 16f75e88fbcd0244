"""Teachers: whoever asks and goes away, asks nonsense, or asks for what cannot be had, costs nothing."""

from __future__ import annotations

import dataclasses
import threading

import pytest

from reknit.worker.links import peer_connection
from reknit.worker.links.peer_authentication import Hello
from reknit.worker.ring import events as ev
from reknit.worker.ring.tasks import StateCopy
from support.ring.exchange import exchange
from support.ring.feeds import SECRET, Course
from support.ring.rings import wait_until


@pytest.fixture
def course():
    made = Course(["m0"])
    yield made
    made.close()


def test_a_learner_that_goes_away_while_it_waits_is_not_copied_for(course):
    course.advance(1)
    member = course.members["m0"]
    greeting = Hello("job", "state", 1, "c", 1, "m0")
    with peer_connection.connect(
        member.member, greeting, SECRET, given_up=lambda: False, made=lambda _sock: None
    ) as sock:
        peer_connection.send(sock, {"at_least": 5})
        wait_until(lambda: member.driver.state.copy_requests)
    wait_until(lambda: not member.driver.state.copy_requests)
    course.advance(6)
    assert member.copied == []


def test_a_teacher_that_is_closed_ends_its_transfers(course):
    course.advance(1)
    member = course.members["m0"]
    greeting = Hello("job", "state", 1, "c", 1, "m0")
    with peer_connection.connect(
        member.member, greeting, SECRET, given_up=lambda: False, made=lambda _sock: None
    ) as sock:
        peer_connection.send(sock, {"at_least": 5})
        wait_until(lambda: member.driver.state.copy_requests)
        thread = threading.Thread(target=member.close)
        thread.start()
        thread.join(10)
        assert not thread.is_alive()
        del course.members["m0"]
    assert not member.driver.state.copy_requests


@pytest.mark.parametrize(
    "ask",
    [{"at_least": "x"}, {"at_least": None}, {}],
)
def test_a_question_that_does_not_fit_ends_the_connection(course, ask):
    course.advance(1)
    greeting = Hello("job", "state", 1, "c", 1, "m0")
    member = course.members["m0"].member
    with peer_connection.connect(member, greeting, SECRET, given_up=lambda: False, made=lambda _sock: None) as sock:
        peer_connection.send(sock, ask)
        with pytest.raises(peer_connection.Broken):
            peer_connection.receive(sock)
    assert course.members["m0"].driver.state.copy_requests == []


def test_a_copy_that_was_void_while_it_was_loaded_is_not_what_the_run_goes_on_with(course):
    driver = exchange("c", course.truth.shape)
    driver.send(ev.CatchUpRestarted(3, 0))
    first = StateCopy(3, 0, b"", memoryview(b""), b"")
    assert driver.offer_state(first)
    driver.send(ev.CatchUpRestarted(7, 0))  # while the script loads the first
    assert not driver.offer_state(first)
    second = dataclasses.replace(first, step=8)
    assert driver.offer_state(second)
    driver.send(ev.StateLoaded(3))
    assert driver.state.syncing
    assert driver.state.pending_load is second
    driver.send(ev.StateLoaded(8))
    assert not driver.state.syncing
    assert driver.state.training_step == 8
