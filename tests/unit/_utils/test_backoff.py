"""Tests for the pauses between attempts."""

from itertools import islice

from reknit._utils.backoff import pauses, polls


def test_pauses_double_up_to_the_limit():
    assert list(islice(pauses(1, 5), 5)) == [1, 2, 4, 5, 5]


def test_spread_varies_each_pause_within_its_share():
    varied = set(islice(pauses(4, 4, spread=0.5), 100))
    assert len(varied) > 1
    assert 2 <= min(varied) < max(varied) <= 6


def test_polls_yield_once_without_a_timeout():
    assert len(list(polls(0, 600))) == 1


def test_polls_continue_until_the_timeout():
    assert len(list(islice(polls(600, 0), 5))) == 5
