"""Seeded histories of several protocol machines with random faults and random thread schedules.

`support.ring.protocol_cluster` checks the invariants. Set ``REKNIT_HISTORIES=20000`` to run more
histories.
"""

from __future__ import annotations

import os
from collections.abc import Callable

import pytest

from reknit.job.sampling.micro_batch_assignment import split
from reknit.worker.ring.protocol import events as ev
from reknit.worker.ring.protocol import recovery_plan
from reknit.worker.ring.protocol import state_machine as protocol
from reknit.worker.ring.protocol.contribution import Contribution
from reknit.worker.ring.protocol.step_log import StepLog
from support.ring.protocol_cluster import STEPS, Cluster

HISTORIES = int(os.environ.get("REKNIT_HISTORIES", "200"))


def inject_fault(cluster: Cluster, new_name: str) -> None:
    if not cluster.members or cluster.final_ring:
        return
    victim = cluster.rng.choice(cluster.members)
    fault = cluster.rng.choice(
        ["kill", "kill", "evict", "drain", "reset", "join", "join", "stale", "plan", "plan"]
    )
    if fault == "join":
        cluster.start(new_name)
    elif fault == "plan":
        cluster.rebalance()
    elif fault == "reset":
        cluster.reset_link(victim.name)
    elif fault == "stale":
        cluster.redeliver_old_generation(victim.name)
    elif cluster.is_dispensable(victim):
        {"kill": cluster.kill, "evict": cluster.evict, "drain": cluster.drain}[fault](victim.name)


def play(seed: int) -> Cluster:
    cluster = Cluster("abcde"[: 2 + seed % 4], seed, admits_early=seed % 3 > 0)
    try:
        for new_name in "pqrstuvw":
            # Short pauses place a fault inside the recovery from the previous one.
            for _ in range(cluster.rng.randrange(cluster.rng.choice([10, 60, 300]))):
                cluster.advance()
            inject_fault(cluster, new_name)
        cluster.finish()
    except Exception as error:
        error.add_note(f"seed {seed}\n{cluster}")
        raise
    return cluster


def test_protocol_keeps_invariants_under_random_faults() -> None:
    clusters = [play(seed) for seed in range(HISTORIES)]
    coverage = {
        "resent result": sum(cluster.resent > 0 for cluster in clusters),
        "recomputed slot": sum(max(cluster.computations.values()) > 1 for cluster in clusters),
        "state transfer": sum(
            any(w.loads for w in cluster.workers.values()) for cluster in clusters
        ),
        "return": sum(
            any(w.state.membership.incarnation > 1 for w in cluster.workers.values())
            for cluster in clusters
        ),
        "drain": sum(
            any(w.outcome == "left" for w in cluster.workers.values()) for cluster in clusters
        ),
    }
    assert min(coverage.values()) > HISTORIES / 20, coverage


def play_interruption(seed: int) -> Cluster:
    """Drain all members while other workers join, and check that no member waits forever."""
    cluster = Cluster("abc"[: 1 + seed % 3], seed, admits_early=seed % 2 > 0)
    try:
        cluster.run_until(lambda c: c.committed)
        cluster.drain_all()
        for new_name in "pqrs":
            for _ in range(cluster.rng.randrange(cluster.rng.choice([10, 60]))):
                cluster.advance()
            cluster.start(new_name)
            inject_fault(cluster, new_name.upper())
        cluster.run_until_idle()
        stuck = [
            w.name
            for w in cluster.members
            if not cluster.final_ring or w.name in cluster.final_ring
        ]
        assert not stuck, f"no progress: {stuck} did not finish"
    except Exception as error:
        error.add_note(f"seed {seed}\n{cluster}")
        raise
    return cluster


def test_members_agree_on_the_last_step_when_workers_join_an_interrupted_run() -> None:
    workers = [
        worker for seed in range(HISTORIES) for worker in play_interruption(seed).workers.values()
    ]
    assert any(worker.outcome == "interrupted" and worker.loads for worker in workers)
    assert all(worker.state.log.step == STEPS for worker in workers if worker.outcome == "done")


def split_all_slots_again(patch: pytest.MonkeyPatch) -> None:
    def reassign(_known, ring, current, slots, idle=()):
        return tuple(
            r for r in split(slots, [w for w in ring if w in current]) if r.end > r.first
        ), slots

    patch.setattr(recovery_plan, "reassign_slots", reassign)


def keep_slots_after_commit(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(StepLog, "release_slots", lambda _self: None)


def reduce_without_waiting_for_slots(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(
        Contribution, "computed_slots", lambda self: list(self._log.slots.computed.values())
    )


def forget_wakeup_after_digest(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(protocol, "_QUIET_EVENTS", protocol._QUIET_EVENTS | {ev.DigestComputed})


@pytest.mark.parametrize(
    ("mutate", "violation"),
    [
        (split_all_slots_again, "a survivor's slot was recomputed"),
        (keep_slots_after_commit, "committed with a second result"),
        (reduce_without_waiting_for_slots, "each slot exactly once"),
        (forget_wakeup_after_digest, "no progress"),
    ],
)
def test_simulation_detects_mutation(
    monkeypatch: pytest.MonkeyPatch, mutate: Callable[[pytest.MonkeyPatch], None], violation: str
) -> None:
    mutate(monkeypatch)
    with pytest.raises(AssertionError, match=violation):
        _ = [play(seed) for seed in range(100)]
