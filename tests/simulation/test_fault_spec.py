"""Tests for the effect of each kind of simulated fault on the membership."""

from __future__ import annotations

import pytest

from reknit.events import NodeQuarantined
from reknit.network.gossip.config import TRAIN, Preset
from reknit.services.membership.ring.failure_detector import MAX_BURST_WAIT
from support.simulation.cluster import Cluster
from support.simulation.fault_spec import parse
from support.simulation.invariants import Invariants
from support.simulation.scenario import Outcome, Scenario, play

SEED = 11


def run_scenario(lines: str, seed: int = SEED) -> Outcome:
    outcome = play(Scenario.parse(lines), seed)
    assert not outcome.violations, "\n".join([lines, *map(str, outcome.violations), *outcome.lines])
    return outcome


def worlds(outcome: Outcome) -> list[str]:
    return [line for line in outcome.lines if " world " in line]


@pytest.mark.parametrize("how", ["power", "killed"])
@pytest.mark.slow
def test_crash_of_quarter_of_nodes_causes_one_membership_change(how: str) -> None:
    outcome = run_scenario(f"nodes 40\nat 3 crash 25% {how}")
    assert len(worlds(outcome)) == 2
    assert " 30 -10 +0 " in worlds(outcome)[1]
    after = float(worlds(outcome)[1].split()[0]) - 3
    assert after < (1.8 if how == "power" else MAX_BURST_WAIT + 0.1)


@pytest.mark.parametrize(
    "line",
    [
        "at 0 loss 5%",
        "at 0 starve 10% for 30",
        "at 3 mute 10% for 15",
        "at 3 outage for 5",
        "at 3 outage for 70",
        "at 3 jump 50% -3600",
        "at 3 jump 50% 3600",
        "at 3 hub-stop 0 for 5",
        "at 3 hub-kill 0 for 5",
        "at 3 freeze 5% for 0.6",
        "at 0 duplicate 10%\nat 0 reorder 20%",
    ],
)
@pytest.mark.slow
def test_nonfatal_fault_evicts_no_worker(line: str) -> None:
    """Packet loss, slow nodes, clock jumps and control plane outages must not be mistaken for
    worker failures.
    """
    outcome = run_scenario(f"nodes 30\n{line}\nat 30 loss 1%")
    assert len(worlds(outcome)) == 1


@pytest.mark.parametrize("share", ["10%", "30%", "50%"])
@pytest.mark.slow
def test_partition_causes_one_change_and_nodes_rejoin_after_it_heals(share: str) -> None:
    outcome = run_scenario(f"nodes 40\nat 3 part {share} for 12")
    gone = round(40 * float(share[:-1]) / 100)
    assert f" {40 - gone} -{gone} +0 " in worlds(outcome)[1]
    assert " 40 -0 " in worlds(outcome)[-1]


@pytest.mark.parametrize(
    "fault",
    [
        "crash 3 power",
        "freeze 2 for 5",
        "wall 2 in for 8",
        "part 30% for 8",
        "restart 2 killed for 1",
    ],
)
@pytest.mark.parametrize("outage", [5, 60])
@pytest.mark.slow
def test_invariants_hold_when_broker_fails_during_fault(fault: str, outage: int) -> None:
    """After a broker outage, the service evicts the workers that failed during the outage and no
    others.
    """
    run_scenario(f"nodes 24\nat 4 {fault}\nat 4.5 outage for {outage}")


@pytest.mark.parametrize("jump", ["-3600", "3600"])
@pytest.mark.parametrize("after", ["0.3", "2", "5"])
@pytest.mark.slow
def test_invariants_hold_when_node_reboots_with_different_wall_clock(jump: str, after: str) -> None:
    run_scenario(f"nodes 20\nat 3 jump 20 {jump}\nat 4 restart 2 power for {after}")


@pytest.mark.slow
def test_second_service_takes_over_during_eviction() -> None:
    for moment in (1.0, 1.2, 1.35, 1.45, 1.5):
        outcome = run_scenario(
            f"nodes 30\nhubs 2\nat 3 crash 5 power\nat {3 + moment} hub-kill 0 for 3"
        )
        assert len(worlds(outcome)) == 2


def test_all_nodes_join_when_started_within_seconds() -> None:
    outcome = run_scenario("nodes 40\nstorm\nat 12 loss 1%")
    assert " 40 " in worlds(outcome)[-1]


def test_invalid_scenario_line_is_rejected() -> None:
    for line, reason in {
        "in 3 crash 1 power": "not a fault",
        "at 3 explode 1": "unknown fault",
        "at 3 crash 1": "crash requires: COUNT power|killed",
        "at 3 part 10%": "part requires: for SECONDS",
        "nodes 3\ncolor red": "invalid scenario line 'color red'",
    }.items():
        with pytest.raises(ValueError, match=reason.replace("|", r"\|")):
            Scenario.parse(line) if line.startswith("nodes") else parse(line)


def test_flapping_node_is_quarantined_and_later_admitted() -> None:
    cluster = Cluster(nodes=10, seed=SEED)
    invariants = Invariants(cluster)
    cluster.start()
    cluster.run(2.0)
    for _ in range(6):
        cluster.restart(cluster.nodes[3:4])
        cluster.run(3.0)
    held = [entry.event for entry in cluster.broker.log if isinstance(entry.event, NodeQuarantined)]
    assert {event.node for event in held} == {"n3"}
    world = cluster.world
    assert world is not None
    assert len(world.members) == 9
    assert invariants.membership_is_complete(), "a quarantined node must not count as missing"
    cluster.run(max(event.until for event in held) - cluster.broker.wall + 3.0)
    assert cluster.world is not None
    assert len(cluster.world.members) == 10
    assert not invariants.violations


def suspicions(preset: Preset) -> int:
    cluster = Cluster(nodes=40, seed=SEED, preset=preset)
    suspected: list[str] = []
    cluster.watchers.append(
        lambda _node, event: suspected.append(event.name) if event.what == "suspected" else None
    )
    cluster.start()
    cluster.starve(cluster.draw(4), None)
    cluster.run(20.0)
    return len(suspected)


@pytest.mark.slow
def test_ack_grace_period_reduces_suspicions_of_slow_nodes() -> None:
    """A late probe reply still counts.

    Otherwise, slow nodes would cause an endless stream of suspicion updates.
    """
    assert 4 * suspicions(TRAIN) < suspicions(Preset(ack_grace=0.0))


def test_views_converge_when_node_restarts_at_new_address_with_clock_set_back() -> None:
    cluster = Cluster(nodes=12, seed=SEED)
    invariants = Invariants(cluster)
    cluster.start()
    cluster.run(5.0)
    moved, port = cluster.nodes[3], cluster.nodes[3].address[1]
    cluster.crash([moved], "power")
    cluster.run(3.0)
    moved.skew -= 3600.0
    cluster.restart([moved])
    cluster.run(20.0)
    assert moved.address[1] != port
    for node in cluster.nodes:
        assert node.gossip is not None
        held = node.gossip.view.get(moved.name)
        assert held is not None
        assert (held.address, held.present) == (moved.address, True), node.name
    assert len({node.gossip.view.digest for node in cluster.nodes if node.gossip is not None}) == 1
    assert invariants.membership_is_complete()
    assert not invariants.violations
