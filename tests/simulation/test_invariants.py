"""Tests that the invariant checker detects a deliberate violation of each invariant."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable

import msgspec
import pytest

from reknit.bus.reducer_types import Decision, Publication, ReducerInput, Tick
from reknit.deploy.embedded_broker import MAX_PAYLOAD
from reknit.events import WorldChanged
from reknit.network.gossip import members
from reknit.network.gossip.members import MemberState, with_state
from reknit.services.membership.decide import decide
from reknit.services.membership.state import MembershipState
from support.simulation import invariants as invariants_of
from support.simulation.cluster import Cluster
from support.simulation.invariants import Invariants
from support.simulation.scenario import Scenario, play

CRASH = Scenario.parse("nodes 12\nat 3 crash 2 power")
Mutation = Callable[[MembershipState, Publication], Publication | None]


def violated_rules(
    scenario: Scenario,
    reducer: Callable[[MembershipState, ReducerInput], Decision[MembershipState]],
) -> set[str]:
    return {violation.rule for violation in play(scenario, 1, reducer=reducer).violations}


def mutated_reducer(
    mutation: Mutation,
) -> Callable[[MembershipState, ReducerInput], Decision[MembershipState]]:
    """Wrap the real reducer so that `mutation` is applied to every membership change after the
    first.
    """

    def reducer(view: MembershipState, message: ReducerInput) -> Decision[MembershipState]:
        decision = decide(view, message)
        outs = []
        for out in decision.publications:
            wrong = (
                mutation(view, out)
                if isinstance(out.event, WorldChanged) and view.log_state.generation
                else out
            )
            outs += [wrong] if wrong is not None else []
        return dataclasses.replace(decision, publications=tuple(outs))

    return reducer


def changed(out: Publication, **changes: object) -> Publication:
    return dataclasses.replace(out, event=msgspec.structs.replace(out.event, **changes))


def test_checker_detects_oversized_membership_event(monkeypatch: pytest.MonkeyPatch) -> None:
    assert invariants_of.PAYLOAD == MAX_PAYLOAD
    monkeypatch.setattr(invariants_of, "PAYLOAD", 1500)
    assert violated_rules(Scenario(12), decide) == {"payload"}


def test_checker_reports_nothing_for_correct_reducer() -> None:
    assert violated_rules(CRASH, decide) == set()


def test_checker_detects_eviction_of_healthy_node() -> None:
    def reducer(view: MembershipState, message: ReducerInput) -> Decision[MembershipState]:
        decision = decide(view, message)
        world = view.log_state.world
        if (
            not isinstance(message.event, Tick)
            or message.now < 4.0
            or world is None
            or world.generation != 1
        ):
            return decision
        without = msgspec.structs.replace(
            world,
            generation=2,
            members=world.members[1:],
            removed=(world.members[0].worker,),
            added=(),
            evidence=(),
            reason="whim",
        )
        return dataclasses.replace(
            decision,
            publications=(
                Publication(without, id="whim", expect_last=view.log_state.last_seq(WorldChanged)),
            ),
        )

    outcome = play(Scenario(12), 1, reducer=reducer)
    assert [v.rule for v in outcome.violations] == ["no healthy node is evicted"]
    assert "whim" in str(outcome.violations[0])


def test_checker_detects_dead_worker_that_is_not_evicted() -> None:
    assert violated_rules(CRASH, mutated_reducer(lambda _view, _out: None)) == {
        "every crash is evicted"
    }


def test_checker_detects_gap_in_generations() -> None:
    def mutation(_view: MembershipState, out: Publication) -> Publication:
        assert isinstance(out.event, WorldChanged)
        return changed(out, generation=out.event.generation + 3)

    assert "sequence" in violated_rules(CRASH, mutated_reducer(mutation))


def test_checker_detects_missing_removed_list() -> None:
    assert "difference" in violated_rules(
        CRASH, mutated_reducer(lambda _view, out: changed(out, removed=()))
    )


def test_checker_detects_duplicate_member() -> None:
    def mutation(_view: MembershipState, out: Publication) -> Publication:
        assert isinstance(out.event, WorldChanged)
        return changed(out, members=(*out.event.members, out.event.members[0]))

    assert "members" in violated_rules(CRASH, mutated_reducer(mutation))


def test_checker_detects_readmitted_dead_worker() -> None:
    cluster = Cluster(nodes=6, seed=1)
    invariants = Invariants(cluster)
    cluster.start()
    cluster.run(3.0)
    first = cluster.worlds[0][1]
    cluster.crash(cluster.draw(1), "power")
    cluster.run(4.0)
    assert not invariants.violations
    again = msgspec.structs.replace(
        first, generation=3, removed=(), added=cluster.worlds[-1][1].removed
    )
    cluster.broker.append(again, "again", None)
    assert [v.rule for v in invariants.violations] == ["dead workers stay out"]


@pytest.mark.slow
def test_checker_detects_stale_gossip_update_overwriting_newer_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """If any gossip update can overwrite any other, a node is declared dead even after refuting the
    suspicion.
    """
    monkeypatch.setattr(members, "newer", lambda update, than: update.precedence != than.precedence)
    outcome = play(
        Scenario.parse("nodes 16\nat 0 loss 5%\nat 0 starve 20% for 30\nat 3 mute 2 for 12"), 3
    )
    assert "views are monotonic" in {v.rule for v in outcome.violations}


def test_checker_detects_diverged_gossip_views() -> None:
    cluster = Cluster(nodes=6, seed=1)
    invariants = Invariants(cluster)
    cluster.start()
    cluster.run(3.0)
    assert invariants.views_are_equal(final=True)
    gossip = cluster.nodes[2].gossip
    assert gossip is not None
    held = gossip.view.get("n4")
    assert held is not None
    gossip.view.put(with_state(held, MemberState.DEAD, "n2"), cluster.clock.now)
    assert not invariants.views_are_equal(final=True)
    assert "n2 misses n4" in str(invariants.violations[-1])


def test_checker_detects_worker_that_skipped_generation() -> None:
    cluster = Cluster(nodes=6, seed=1)
    invariants = Invariants(cluster)
    cluster.start()
    cluster.run(3.0)
    for _ in range(2):
        cluster.crash(cluster.draw(1), "power")
        cluster.run(4.0)
    invariants.order()
    assert not invariants.violations
    worker = next(n.worker for n in cluster.nodes if n.up)
    assert worker is not None
    del worker.worlds[1]
    invariants.order()
    assert [v.rule for v in invariants.violations] == ["seen in order"]


def test_checker_detects_services_with_different_log_state() -> None:
    cluster = Cluster(nodes=6, seed=1, hubs=2)
    invariants = Invariants(cluster)
    cluster.start()
    cluster.run(3.0)
    invariants.order()
    assert not invariants.violations
    cluster.hubs[1].view.log_state.restarts = 7
    invariants.order()
    assert [v.rule for v in invariants.violations] == ["services agree"]


def test_checker_detects_live_worker_that_is_not_member() -> None:
    cluster = Cluster(nodes=6, seed=1)
    invariants = Invariants(cluster)
    cluster.start()
    cluster.run(3.0)
    cluster.nodes[0].boots += 1
    cluster.nodes[0]._start_worker()  # This worker will not register until after the check.
    assert not invariants.membership_is_complete(final=True)
    assert "all live workers are members" in {v.rule for v in invariants.violations}
