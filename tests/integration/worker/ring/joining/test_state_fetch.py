"""The state from one member after the other: the right bytes of one step, whoever is lost, lying or standing still."""

from __future__ import annotations

import gc
import mmap
import weakref

import numpy as np
import pytest

from reknit.events import Member
from reknit.worker.links import peer_connection
from reknit.worker.ring import events as ev
from reknit.worker.ring.joining import state_transfer
from reknit.worker.ring.joining.state_transfer import StateFetcher
from reknit.worker.ring.tasks import StateCopy
from support.ring.exchange import exchange
from support.ring.fault_proxy import Meddler
from support.ring.feeds import Course, Truth, digest
from support.ring.rings import wait_until

LARGE = 4_000_000
"""Floats of a state that no socket's buffers swallow (16 MB)."""


class Learning:
    """A learner without a feed: the fetcher and where its copy goes."""

    def __init__(self, truth: Truth, name: str = "c") -> None:
        self.truth = truth
        self.driver = exchange(name, truth.shape)
        self.fetcher = StateFetcher(self.driver)

    def begin(self, members: list[Member], at_least: int = 0) -> None:
        self.driver.send(ev.CatchUpRestarted(at_least, 0))
        self.fetcher.set_sources(members, 1)
        self.fetcher.fetch(at_least)

    def wait(self, seconds: float = 30.0) -> StateCopy:
        """The copy; its bytes are those of its step."""
        try:
            wait_until(lambda: self.driver.state.pending_load is not None, seconds)
        except AssertionError:
            raise AssertionError(str(self.fetcher.failures)) from None
        copy = self.driver.state.pending_load
        assert copy is not None
        self.truth.until(copy.step)
        assert digest(np.frombuffer(copy.memory, np.float32)) == self.truth.digests[copy.step]
        assert copy.chain == self.truth.chains[copy.step]
        assert (copy.layout, copy.ledger) == (b"layout", b"ledger")
        return copy


@pytest.fixture
def course():
    made = Course(["m0", "m1", "m2", "m3", "m4"])
    yield made
    made.close()


@pytest.fixture
def standing():
    """A large state, three members at one step."""
    made = Course(["m0", "m1", "m2"], Truth(LARGE))
    made.advance(1)
    yield made
    made.close()


@pytest.fixture
def learning(request):
    made = Learning(request.getfixturevalue("standing" if "standing" in request.fixturenames else "course").truth)
    yield made
    made.fetcher.stop()


@pytest.fixture
def meddled(request):
    course = request.getfixturevalue("standing" if "standing" in request.fixturenames else "course")
    made = {name: Meddler(m.member) for name, m in course.members.items()}
    yield made
    for meddler in made.values():
        meddler.close()


def members(course: Course) -> list[Member]:
    return [m.member for m in course.members.values()]


def first_asked(course: Course) -> str:
    return peer_connection.spread(members(course), "c", 1)[0].worker


def copied(course: Course) -> dict[str, list[int]]:
    return {name: m.copied for name, m in course.members.items() if m.copied}


@pytest.mark.parametrize("at_least", [0, 5])
def test_one_member_is_asked_and_the_run_goes_on(course, learning, at_least):
    course.go(0.001)
    learning.begin(members(course), at_least)
    copy = learning.wait()
    course.halt()
    assert copy.step >= at_least
    assert copied(course) == {first_asked(course): [copy.step]}


def test_the_copy_is_not_of_before_the_first_result_that_is_queued(course, learning):
    course.advance(2)
    learning.begin(members(course), at_least=4)
    course.advance(2)
    assert learning.wait().step == 4


def test_several_learners_are_served_by_one_copy(course):
    several = [Learning(course.truth, f"c{n}") for n in range(3)]
    member = course.members["m0"]
    try:
        course.advance(1)
        for number, learning in enumerate(several, 1):
            learning.begin([member.member], at_least=3)
            wait_until(lambda n=number: len(member.driver.state.copy_requests) == n)
        course.advance(2)
        for learning in several:
            assert learning.wait().step == 3
        assert copied(course) == {"m0": [3]}
    finally:
        for learning in several:
            learning.fetcher.stop()


def test_members_at_the_end_of_the_run_teach_as_well(course, learning):
    for m in course.members.values():
        m.driver.state.total = 3
    course.advance(3)
    learning.begin(members(course), at_least=3)
    assert learning.wait().step == 3


def test_a_member_that_learns_itself_sends_nothing(course, learning):
    course.advance(2)
    for name in ("m0", "m1", "m2", "m3"):
        course.members[name].driver.send(ev.CatchUpRestarted(2, 0))
    learning.begin(members(course))
    assert learning.wait().step == 2
    assert set(copied(course)) == {"m4"}


def test_in_a_paused_run_whoever_has_the_last_result_is_found(course, learning, monkeypatch):
    monkeypatch.setattr(state_transfer, "_SOURCE_TIMEOUT", 0.1)
    course.advance(2)
    last = peer_connection.spread(members(course), "c", 1)[2].worker
    course.members[last].complete(2)
    course.members[last].wait_for(3)
    learning.begin(members(course), at_least=3)
    assert learning.wait().step == 3
    assert copied(course) == {last: [3]}
    assert any("stands at step 2" in failure for failure in learning.fetcher.failures)


# -------------------------------------------------------------------------------------------------- lost, lying


def test_a_member_that_dies_in_the_middle(standing, meddled, learning):
    first = first_asked(standing)
    meddled[first].stop_at = 1 << 20
    learning.begin([m.member for m in meddled.values()])
    wait_until(lambda: meddled[first].passed == 1 << 20)
    meddled[first].cut()
    learning.wait()
    assert len(copied(standing)) == 2


def test_a_member_that_freezes_in_the_middle(standing, meddled, learning, monkeypatch):
    monkeypatch.setattr(peer_connection, "SILENCE", 0.7)
    first = first_asked(standing)
    meddled[first].stop_at = 1 << 20
    learning.begin([m.member for m in meddled.values()])
    learning.wait()
    assert meddled[first].passed == 1 << 20


def test_a_flipped_bit_is_found(standing, meddled, learning):
    first = first_asked(standing)
    meddled[first].flip_at = 1 << 20
    learning.begin([m.member for m in meddled.values()])
    learning.wait()
    assert meddled[first].flipped
    assert any("do not fit their hash" in failure for failure in learning.fetcher.failures)


def test_a_copy_that_fails_is_its_members_trouble_and_another_is_asked(course, learning):
    course.advance(2)
    first = course.members[first_asked(course)]

    def fails(step: int) -> None:
        first.driver.send(ev.CopyStarted(step))
        first.driver.send(ev.CopyFailed("the copy failed: no room"))

    first._copy = fails  # type: ignore[method-assign]
    learning.begin(members(course))
    learning.wait()
    assert any("no room" in failure for failure in learning.fetcher.failures)


def test_a_state_that_cannot_travel_is_asked_of_nobody_else(course, learning):
    course.advance(2)
    for m in course.members.values():
        m._copy = lambda step, m=m: (
            m.driver.send(ev.CopyStarted(step)),
            m.driver.send(ev.CopyFailed("a socket", permanent=True)),
        )
    learning.begin(members(course))
    wait_until(lambda: learning.driver.state.error is not None)
    assert "cannot be taken over: a socket" in str(learning.driver.state.error)


# ----------------------------------------------------------------------------------------------- nothing is left


def test_copies_live_as_long_as_somebody_fetches_them(course, learning):
    made: list[weakref.ref] = []
    for m in course.members.values():
        m.spoil = lambda copy: made.append(weakref.ref(copy)) or copy
    course.advance(1)
    learning.begin(members(course))
    learning.wait()
    wait_until(lambda: not any(m.teacher._served for m in course.members.values()))
    gc.collect()
    assert len(made) == 1
    assert not any(ref() for ref in made)


def test_the_memory_of_a_received_state_is_gone_when_it_was_loaded(course, learning, monkeypatch):
    made: list[weakref.ref] = []
    right = state_transfer.anonymous

    def anonymous(size: int) -> mmap.mmap:
        memory = right(size)
        made.append(weakref.ref(memory))
        return memory

    monkeypatch.setattr(state_transfer, "anonymous", anonymous)
    course.advance(1)
    learning.begin(members(course))
    step = learning.wait().step
    learning.driver.send(ev.StateLoaded(step))
    gc.collect()
    assert len(made) == 1
    wait_until(lambda: made[0]() is None)
