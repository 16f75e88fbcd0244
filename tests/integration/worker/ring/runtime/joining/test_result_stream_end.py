"""Tests that an admitted worker either receives all results before its generation or learns that it
cannot.
"""

from __future__ import annotations

import threading

import pytest

from support.ring.feeds import FakeRun
from support.ring.rings import wait_until


@pytest.fixture
def fake_run():
    made = FakeRun(["m0", "m1", "m2"])
    yield made
    made.close()


def test_stream_ends_when_worker_is_admitted(fake_run):
    fake_run.go(0.001)
    c = fake_run.add_joining()
    fake_run.follow(c)
    wait_until(lambda: len(c.applied) > 5)
    fake_run.halt()
    fake_run.world_with(c)
    assert fake_run.ended(c)
    assert c.driver.state.step == fake_run.step
    assert c.received[-1] == fake_run.step - 1
    wait_until(lambda: not any(m.catch_up_server.clients for m in fake_run.members.values()))


def test_wait_for_end_blocks_until_admission_or_membership_change(fake_run):
    fake_run.advance(2)
    c = fake_run.add_joining()
    fake_run.follow(c)
    fake_run.caught_up(c)
    outcomes = []
    moved = threading.Event()
    waiting = threading.Thread(target=lambda: outcomes.append(fake_run.ended(c, 2, moved.is_set)))
    waiting.start()
    fake_run.advance(1)
    fake_run.caught_up(c)
    assert not outcomes
    moved.set()
    waiting.join(10)
    assert outcomes == [False]
    fake_run.world_with(c)
    assert fake_run.ended(c)
    assert c.driver.state.step == 3


def test_wait_for_end_handles_two_consecutive_generations(fake_run):
    """The stream ends for the first generation, and the second arrives before the worker has
    connected.
    """
    fake_run.advance(2)
    c = fake_run.add_joining()
    fake_run.follow(c)
    fake_run.caught_up(c)
    fake_run.world_with(c)
    wait_until(lambda: not any(m.catch_up_server.clients for m in fake_run.members.values()))
    fake_run.advance(1)
    fake_run.world_with(c)
    assert fake_run.ended(c, 3), c.failures
    assert c.driver.state.step == 3


def test_remaining_results_come_from_another_member_when_source_dies(fake_run):
    fake_run.advance(2)
    c = fake_run.add_joining()
    fake_run.follow(c)
    fake_run.caught_up(c)
    fake_run.members.pop(c.client.source).close()
    fake_run.advance(1)
    fake_run.world_with(c)
    assert fake_run.ended(c), c.failures
    assert c.driver.state.step == 3


def test_wait_for_end_fails_when_no_source_remains(fake_run):
    fake_run.advance(2)
    c = fake_run.add_joining()
    fake_run.follow(c)
    fake_run.caught_up(c)
    gone = [m.member for m in fake_run.members.values()]
    for name in list(fake_run.members):
        fake_run.members.pop(name).close()
    assert not c.client.wait_for_end(gone, 2, lambda: False)
    assert not c.client.wait_for_end([], 3, lambda: False)


def test_evicted_source_is_replaced_by_member(fake_run):
    """The source was evicted and does not know about the new generation."""
    fake_run.advance(2)
    c = fake_run.add_joining()
    fake_run.follow(c)
    fake_run.caught_up(c)
    first = fake_run.members.pop(c.client.source)
    fake_run.advance(1)
    fake_run.world_with(c)
    assert fake_run.ended(c), c.failures
    assert c.driver.state.step == 3
    first.close()


def test_worker_resumes_following_when_evicted_after_stream_end(fake_run):
    fake_run.advance(2)
    c = fake_run.add_joining()
    fake_run.follow(c)
    fake_run.caught_up(c)
    fake_run.world_with(c)
    assert fake_run.ended(c)
    fake_run.generation += 1
    for member in fake_run.members.values():
        member.catch_up_server.set_world(fake_run.world())
    fake_run.follow(c)
    wait_until(lambda: c.client.source)
    fake_run.advance(3)
    fake_run.caught_up(c)
    assert c.loads == [2]
