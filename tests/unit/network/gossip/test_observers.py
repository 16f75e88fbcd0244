"""Tests for observer reports and for how they are combined into a reachability verdict."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from reknit.network.gossip.config import TRAIN
from reknit.network.gossip.observers import Observer, Reachability, aggregate_reports, observers

NAMES = [f"n{i}" for i in range(12)]
WATCHED = observers(NAMES, TRAIN)


def test_subject_is_unresponsive_until_next_acknowledgment() -> None:
    monitor = Observer(TRAIN)
    monitor.watch(["a", "b", "c", "d", "e"], 0.0)
    for now in (0.5, 1.0, 1.5):
        for name in ("b", "c", "d", "e"):
            monitor.acknowledged(name, now)
        monitor.check(now)
    assert monitor.silent == {"a"}
    monitor.acknowledged("a", 1.6)
    assert monitor.check(1.6)
    assert monitor.silent == frozenset()


def test_new_subject_gets_full_timeout() -> None:
    monitor = Observer(TRAIN)
    monitor.watch(["a", "b"], 0.0)
    monitor.watch(["a", "c"], 1.0)
    monitor.acknowledged("z", 1.5)
    monitor.check(1.5)
    assert monitor.silent == {"a"}


@pytest.mark.parametrize(
    ("subjects", "answering", "isolated", "silent"),
    [
        (5, 5, False, 0),
        (5, 2, False, 3),  # Three of five does not exceed the 60% threshold.
        (5, 1, True, 0),
        (5, 0, True, 0),
        (2, 1, False, 1),
        (1, 0, True, 0),  # No subject replies, so the observer itself may be at fault.
    ],
)
def test_observer_reports_itself_unhealthy_when_most_subjects_are_unresponsive(
    subjects: int, answering: int, isolated: bool, silent: int
) -> None:
    names = [f"n{i}" for i in range(subjects)]
    monitor = Observer(TRAIN)
    monitor.watch(names, 0.0)
    for name in names[:answering]:
        monitor.acknowledged(name, 1.5)
    monitor.check(1.5)
    assert (monitor.isolated, len(monitor.silent)) == (isolated, silent)


def test_only_subject_is_reported_when_other_nodes_reply() -> None:
    monitor = Observer(TRAIN)
    monitor.watch(["a"], 0.0)
    monitor.acknowledged("other node", 1.0)
    monitor.check(1.5)
    assert monitor.silent == {"a"}


def test_local_pause_does_not_count_against_subjects() -> None:
    monitor = Observer(TRAIN)
    monitor.watch(["a", "b"], 0.0)
    monitor.extend(5.0)
    monitor.check(5.1)
    assert not monitor.silent
    assert monitor.next_timeout(5.1) == 6.5


def reports(subject: str, number: int) -> dict[str, list[str]]:
    return {observer: [subject] for observer in WATCHED[subject][:number]}


def test_every_node_has_observers_other_than_itself() -> None:
    assert all(
        2 <= len(set(watchers)) <= 5 and name not in watchers for name, watchers in WATCHED.items()
    )


def test_subject_is_unstable_between_thresholds_and_unreachable_above() -> None:
    subject = next(name for name, watchers in WATCHED.items() if len(watchers) == 5)
    found = [aggregate_reports(reports(subject, n), WATCHED, TRAIN) for n in range(6)]
    assert [list(c.unreachable) for c in found] == [[], [], [], [], [subject], [subject]]
    assert [subject in c.unstable for c in found] == [False, False, True, True, False, False]
    assert found[4].unreachable[subject] == tuple(sorted(WATCHED[subject][:4]))


def test_unreachable_observer_counts_as_agreeing() -> None:
    subject = next(name for name, watchers in WATCHED.items() if len(watchers) == 5)
    dead = WATCHED[subject][:2]
    reported_by: dict[str, list[str]] = {}
    for victim in (subject, *dead):
        for observer in WATCHED[victim]:
            if observer not in (subject, *dead):
                reported_by.setdefault(observer, []).append(victim)
    assert set(aggregate_reports(reported_by, WATCHED, TRAIN).unreachable) == {subject, *dead}


def test_unhealthy_observers_abstain_and_thresholds_shrink() -> None:
    subject = next(name for name, watchers in WATCHED.items() if len(watchers) == 5)
    watchers = WATCHED[subject]
    for isolated, needed in ((0, 4), (1, 4), (2, 3), (3, 2), (4, 1)):
        reported_by = {
            number: aggregate_reports(
                reports(subject, number), WATCHED, TRAIN, watchers[5 - isolated :]
            )
            for number in range(6 - isolated)
        }
        assert [
            number for number, found in reported_by.items() if subject in found.unreachable
        ] == list(range(needed, 6 - isolated))
    assert not aggregate_reports({}, WATCHED, TRAIN, watchers).unreachable


def test_reports_about_self_and_unknown_nodes_are_ignored() -> None:
    assert aggregate_reports({"n1": ["n1", "x"]}, WATCHED, TRAIN) == Reachability({}, frozenset())


def test_two_nodes_have_one_observer_each() -> None:
    watched = observers(["a", "b"], TRAIN)
    assert watched == {"a": ("b",), "b": ("a",)}
    assert set(aggregate_reports({"a": ["b"]}, watched, TRAIN).unreachable) == {"b"}


@given(st.dictionaries(st.sampled_from(NAMES), st.sets(st.sampled_from(NAMES)), max_size=12))
def test_unreported_node_is_never_unreachable(reported_by: dict[str, set[str]]) -> None:
    found = aggregate_reports(reported_by, WATCHED, TRAIN)
    reported = {subject for subjects in reported_by.values() for subject in subjects}
    assert set(found.unreachable) | found.unstable <= reported
    assert not set(found.unreachable) & found.unstable
