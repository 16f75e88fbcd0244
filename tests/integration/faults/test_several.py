"""Tests for simultaneous failures of several workers at different points of a run."""

from __future__ import annotations

import functools

import pytest

from support.ring.breaks import Scenario, record

NAMES = "abcde"
GROUPS = {
    # Each value is (workers that die, workers that are spares).
    "the first": ("a", ""),
    "the last": ("e", ""),
    "two neighbours": ("bc", ""),
    "the last and the first": ("ea", ""),
    "two that are no neighbours": ("bd", ""),
    "three neighbours": ("bcd", ""),
    "all but the first": ("bcde", ""),
    "all but the last": ("abcd", ""),
    "all but one in the middle": ("abde", ""),
    "all that compute, one spare is left": ("abcd", "e"),
    "all that compute, two spares are left": ("abc", "de"),
    "all spares": ("de", "de"),
    "a spare and its neighbour": ("cd", "de"),
}


@functools.cache
def messages(spares: str) -> tuple[tuple[str, int], ...]:
    with Scenario(NAMES, spares=spares) as scenario:
        return tuple((m.what, m.nth) for m in scenario.play() if m.what != "BYE")


def run_with_failures(group: str, key: tuple[str, int]) -> None:
    victims, spares = GROUPS[group]
    with Scenario(NAMES, spares=spares) as scenario:
        scenario.at(lambda m: (m.what, m.nth) == key, scenario.kills(*victims))
        scenario.play()
        for seconds in scenario.recovery_times:
            record(f"death of several: {group}", seconds, level="in one process", message=key[0])


@pytest.mark.parametrize("group", GROUPS)
@pytest.mark.slow
def test_ring_recovers_when_several_workers_die_at_once(group: str) -> None:
    _, spares = GROUPS[group]
    keys = messages(spares)
    run_with_failures(group, keys[sum(group.encode()) % len(keys)])
