"""Seeded histories of jobs that lose their event log, are partitioned, and compete for their
checkpoints.
"""

from __future__ import annotations

import math
import os

import msgspec
import pytest

from reknit.events import JobFinished, RunRequested
from reknit.job.run import terms
from support.simulation.runs import log
from support.simulation.runs.history import ROUND_SECONDS, History, Violation
from support.simulation.runs.node import Node


def play(seeds: range) -> set[str]:
    return {situation for seed in seeds for situation in History(seed).play().seen}


def test_sample_of_histories() -> None:
    assert play(range(60)) >= {"continued", "superseded", "late commit", "refused submission"}


def lose_log_twice() -> History:
    """Let the node that has missed the second log reach the third one first."""
    history = History(0)
    history._has_faults = history._is_embedded = False
    history.command = msgspec.structs.replace(history.command, min_nodes=2, max_nodes=2)
    outdated, current = history._submit()
    for term, (first, second) in enumerate([(current, outdated), (outdated, current)], start=1):
        while term not in history.storage.records or outdated.agent is None:
            history._round()
        history._apply("lose log", first)
        first.offline_until = history.now
        second.offline_until = history.now + 15
    return history.finish()


def test_run_completes_when_an_outdated_survivor_reconnects_first(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    assert [node.code for node in lose_log_twice().nodes] == [0, 0]
    monkeypatch.setattr(terms, "decide_registration", lambda _record, _spec: "now")
    with pytest.raises(Violation, match="without a competitor"):
        lose_log_twice()


def test_run_continues_when_its_only_survivor_has_missed_a_term() -> None:
    history = History(0)
    history._has_faults = history._is_embedded = False
    history.command = msgspec.structs.replace(history.command, min_nodes=1, max_nodes=2)
    outdated, current = history._submit()
    while 1 not in history.storage.records or outdated.agent is None or current.agent is None:
        history._round()
    history._apply("lose log", current)
    current.offline_until, outdated.offline_until = history.now, history.now + 10_000
    while 2 not in history.storage.records:
        history._round()
    current.kill()
    history._apply("lose log", outdated)
    outdated.offline_until = history.now

    assert "skipped a dead term" in history.finish().seen
    assert outdated.code == 0
    assert history.storage.records[3].run == history.storage.records[1].run


def test_replacement_that_loses_its_claim_waits_for_the_survivors() -> None:
    history = History(0)
    history._has_faults = False
    history._is_embedded = True
    history.command = msgspec.structs.replace(history.command, min_nodes=2, max_nodes=2)
    host, survivor = history._submit()

    def join_without_lease(*nodes: Node) -> None:
        while any(node.agent is None for node in nodes):
            history._advance_tasks()
            history._decide()
            for node in nodes:
                node.poll()

    join_without_lease(host, survivor)
    history._apply("lose log", host)
    survivor.storage_hangs_until = history.now + 5
    survivor.offline_until = history.now + 25
    replacement = history.nodes[-1]
    join_without_lease(replacement)
    replacement.storage_hangs_until = history.now + 10
    assert history.finish().seen >= {"superseded", "withdrawn", "continued"}
    assert (survivor.code, replacement.code) == (0, 0)


def test_job_completes_when_a_delayed_request_replaces_a_run_that_has_just_claimed_its_term() -> (
    None
):
    """After the loss of all nodes, a new node misses a ping, so another one replaces its run.

    Both runs request the same term. The service must withdraw the first one, which it replaces, and
    the second one, which loses the claim, although an earlier run in this log has trained.
    """
    history = History(0)
    history._has_faults = history._is_embedded = False
    history.command = msgspec.structs.replace(history.command, min_nodes=2, max_nodes=2)
    lost = history._submit()
    event_log = lost[0].log
    while not history.storage.acknowledged:
        history._round()
    for node in lost:
        node.kill()

    def prepare_run(node: Node) -> None:
        while node._prepared is None:
            history.now += ROUND_SECONDS
            node.poll()
            history._advance_tasks()

    first, second = (history._start_node(lost[0].site) for _ in range(2))
    prepare_run(first)
    first.poll()
    while event_log.run_state.run != first._prepared.run:
        history._decide()
    first.offline_until = math.inf
    prepare_run(second)

    first.offline_until = 0.0
    first.poll()
    history._advance_tasks()
    assert history.storage.latest().run == first._prepared.run
    second._requested.add(second._prepared.run)
    event_log.append(
        RunRequested(spec=second._prepared, after=event_log.run_state.seq), history.now
    )
    while event_log.run_state.run != second._prepared.run:
        history._decide()

    assert history.finish().seen >= {"superseded", "withdrawn"}
    assert (first.code, second.code) == (0, 0)
    ends = [event for event in event_log.events if isinstance(event, JobFinished)]
    assert [end.withdrawn for end in ends] == [False, True, True, False]


def test_suspended_node_does_not_repeat_the_job_that_has_replaced_its_run() -> None:
    history = History(0)
    history._has_faults = history._is_embedded = False
    history.command = msgspec.structs.replace(history.command, min_nodes=1, max_nodes=1)
    (suspended,) = history._submit()
    event_log = suspended.log
    while event_log.run_state.spec is None:
        history.now += ROUND_SECONDS
        suspended.poll()
        history._advance_tasks()
        history._decide()
    suspended._enter(event_log)

    # A suspended launcher neither polls nor replies.
    suspended.is_alive = False
    other = history._start_node(suspended.site)
    history._run_to_end()
    completed_run = event_log.run_state.run
    suspended.is_alive = True
    assert "withdrawn" in history.finish().seen
    assert (suspended.code, other.code) == (0, 0)
    assert event_log.run_state.run == completed_run


@pytest.mark.slow
@pytest.mark.timeout(3600)
def test_many_histories() -> None:
    """REKNIT_HISTORIES sets the number of histories."""
    count = int(os.environ.get("REKNIT_HISTORIES", "500"))
    assert play(range(count)) >= {"withdrawn", "late commit"}


@pytest.mark.parametrize(
    ("module", "name", "mutant", "problem"),
    [
        (
            terms,
            "holds_term",
            lambda latest, run, _event_log: latest is not None and latest.run == run,
            "two histories|checkpoint was lost",
        ),
        (terms, "is_late", lambda _checkpoint, _unfinished: False, "two histories"),
        (terms, "EXPIRY_SECONDS", 0.0, "took over"),
        (log, "incarnation", lambda _number: "log", "neither trained nor ended|two histories"),
    ],
    ids=["fence of writers", "fence of readers", "lease", "incarnation"],
)
def test_simulation_fails_without_a_safeguard(
    monkeypatch: pytest.MonkeyPatch, module: object, name: str, mutant: object, problem: str
) -> None:
    monkeypatch.setattr(module, name, mutant)
    with pytest.raises(Violation, match=problem):
        play(range(300))


def test_run_with_restricted_world_sizes_completes_despite_faults() -> None:
    histories = [History(seed, restricts_sizes=True).play() for seed in range(25)]
    assert any({"unusable size", "continued"} <= history.seen for history in histories)
