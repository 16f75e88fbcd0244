"""Tests for the gossip protocol under joins, crashes, partitions and pauses in a virtual-time
network.
"""

from __future__ import annotations

import pytest

from reknit.network.gossip.config import TRAIN, LocalNode
from reknit.network.gossip.members import MemberState, MemberUpdate, with_state
from reknit.network.gossip.observers import aggregate_reports, observers
from reknit.network.gossip.packets import Packet, Ping
from reknit.network.gossip.protocol import Gossip
from support.membership.gossip_net import Net, address
from support.membership.gossip_timing import FAST


@pytest.mark.parametrize("seed", range(5))
def test_simultaneously_started_nodes_discover_each_other(seed: int) -> None:
    net = Net(seed=seed, loss=0.02)
    for i in range(20):
        net.add(f"n{i}", seeds=["n0"])
    net.until(net.agree, 10.0)


def test_late_seed_nodes_are_discovered() -> None:
    net = Net()
    net.add("a", seeds=["b"])
    net.run(3.0)
    net.add("b", seeds=["a"])
    net.until(net.agree, 10.0)


@pytest.mark.parametrize("seed", range(5))
@pytest.mark.parametrize("preset", [TRAIN, FAST], ids=["train", "fast"])
def test_crash_is_reported_within_timeout(seed: int, preset: object) -> None:
    net = Net(seed=seed, preset=preset)  # type: ignore[arg-type]
    names = net.add_many(20)
    net.run(5.0)
    watched = observers(names, net.preset)
    net.crash("n3", "n4")

    def out() -> bool:
        reports = {name: node.observer.silent for name, node in net.nodes.items()}
        return set(aggregate_reports(reports, watched, net.preset).unreachable) == {"n3", "n4"}

    assert net.until(out) <= net.preset.silence_timeout + 0.1
    net.until(net.agree, 15.0)
    assert {name for _, name in net.events_of("gone")} == {"n3", "n4"}


@pytest.mark.parametrize("seed", range(2))
@pytest.mark.slow
def test_no_node_is_declared_dead_at_five_percent_loss(seed: int) -> None:
    net = Net(seed=seed, loss=0.05)
    net.add_many(20)
    net.run(120.0)
    assert net.events_of("gone") == []
    assert net.agree()


def test_suspended_node_is_declared_dead_and_rejoins_on_resume() -> None:
    net = Net()
    net.add_many(10)
    net.run(3.0)
    net.stopped.add("n3")
    net.run(20.0)
    assert {name for _, name in net.events_of("gone")} == {"n3"}
    net.stopped.discard("n3")
    net.until(net.agree, 20.0)
    assert net.nodes["n3"].view.get("n3").incarnation > 0
    # The suspended node must not blame its peers for its own pause.
    assert {name for reporter, name in net.events_of("gone") if reporter == "n3"} == set()


def test_suspicion_timeout_is_extended_by_local_pause() -> None:
    net = Net()
    net.add_many(3)
    net.crash("n1", "n2")
    net.until(lambda: bool(net.events_of("suspected")))
    net.stopped.add("n0")
    net.run(30.0)
    net.stopped.clear()
    assert 1.5 < net.until(lambda: bool(net.events_of("gone"))) < 2.5


def test_late_confirmation_is_not_mistaken_for_a_local_pause() -> None:
    members = [MemberUpdate(f"n{i}", 1, 0, MemberState.ALIVE, *address(f"n{i}")) for i in range(6)]
    node = Gossip(LocalNode("n0", 1, address("n0")), preset=TRAIN, seed=1, now=0.0, members=members)

    def accuse(by: str, now: float) -> None:
        update = with_state(members[5], MemberState.SUSPECT, by)
        node.on_packet(now, Packet(by, 1, "n0", (), (update,)), address(by))

    accuse("n1", 0.0)
    while node.due() < 4.0:
        node.on_timer(node.due())
    assert node.view.get("n5").present
    # The confirmations shorten the timeout from 12 s to 2 s, which have already passed.
    accuse("n2", 4.0)
    accuse("n3", 4.0)
    assert node.due() == 4.0
    node.on_timer(4.0)
    assert node.view.get("n5").state == MemberState.DEAD


@pytest.mark.parametrize("seconds", [40.0, 200.0])  # Shorter and longer than a tombstone lasts.
def test_views_merge_after_partition_heals(seconds: float) -> None:
    net = Net()
    names = net.add_many(12)
    left = set(names[:4])
    net.run(3.0)
    net.passes = lambda a, b: (a in left) == (b in left)
    net.run(seconds)
    assert {n: net.nodes[n].view.size for n in names} == {n: 4 if n in left else 8 for n in names}
    net.passes = lambda _a, _b: True
    net.until(net.agree, 40.0)


def test_node_that_receives_nothing_reports_only_itself_as_unhealthy() -> None:
    net = Net()
    net.add_many(12)
    net.run(3.0)
    net.passes = lambda _a, b: b != "n5"
    net.run(2.0)
    assert net.nodes["n5"].observer.isolated
    assert not net.nodes["n5"].observer.silent
    assert sum("n5" in node.observer.silent for node in net.nodes.values()) >= 2


def test_failed_link_between_two_nodes_evicts_neither() -> None:
    net = Net()
    net.add_many(12)
    net.run(3.0)
    pair = {"n1", net.nodes["n1"].observer.subjects[0]}
    net.passes = lambda a, b: {a, b} != pair
    net.run(60.0)
    assert net.events_of("gone") == []  # Indirect probes through other nodes succeeded.
    watched = observers(net.nodes, TRAIN)
    assert not aggregate_reports(
        {n: g.observer.silent for n, g in net.nodes.items()}, watched, TRAIN
    ).unreachable


def test_restart_under_same_name_takes_effect_immediately() -> None:
    net = Net()
    net.add_many(8)
    net.run(3.0)
    net.crash("n2")
    net.run(0.2)
    net.add("n2", epoch=2, seeds=["n0"])
    net.until(net.agree, 10.0)
    assert {name for _, name in net.events_of("gone")} == set()


def test_name_of_departed_node_can_be_reused_at_new_address() -> None:
    net = Net()
    net.add_many(5)
    net.run(2.0)
    net.nodes["n2"].leave(net.now)
    net._flush("n2")
    net.crash("n2")
    net.run(1.0)
    assert all(
        not (held := g.view.get("n2")) or held.state == MemberState.LEFT for g in net.nodes.values()
    )
    joining = Gossip(LocalNode("n2", 2, address("elsewhere")), preset=TRAIN, seed=1, now=net.now)
    joining.join([address("n0")])
    net.nodes["elsewhere"] = joining
    net._flush("elsewhere")
    net.run(5.0)
    held = [g.view.get("n2") for g in net.nodes.values()]
    assert all(one is not None and one.address == address("elsewhere") for one in held)


def test_new_name_at_existing_address_replaces_old_name() -> None:
    net = Net()
    net.add_many(5)
    net.run(2.0)
    net.crash("n2")
    fresh = Gossip(LocalNode("fresh", 2, address("n2")), preset=TRAIN, seed=1, now=net.now)
    fresh.join([address("n0")])
    net.nodes["n2"] = fresh
    net._flush("n2")
    net.run(1.0)
    for node in net.nodes.values():
        assert sorted(node.view.names) == sorted({"n0", "n1", "fresh", "n3", "n4"})


def test_node_is_notified_when_superseded_by_newer_process() -> None:
    net = Net()
    net.add_many(5)
    net.run(1.0)
    later = Gossip(LocalNode("n2", 9, address("x")), preset=TRAIN, seed=1, now=net.now)
    later.join([address("n0")])
    net.nodes["x"] = later
    net._flush("x")
    net.run(5.0)
    assert ("n2", "n2") in net.events_of("superseded")


@pytest.mark.parametrize("down", [0.2, 3.0, 20.0])
def test_restart_with_clock_set_back_is_not_superseded(down: float) -> None:
    """A restarted node whose epoch is below its predecessor's finds that out from its peers and
    raises its epoch.
    """
    net = Net()
    names = net.add_many(8)
    net.run(3.0)
    net.crash("n2")
    net.run(down)
    net.add("n2", epoch=-3_600_000, seeds=["n0"])
    net.until(net.agree, 15.0)
    assert all(
        (held := g.view.get("n2")) is not None and held.epoch == 2 for g in net.nodes.values()
    )
    assert net.events_of("superseded") == []
    assert set(names) == set(net.nodes)


def test_stale_leave_does_not_override_newer_join() -> None:
    net = Net()
    net.add_many(4)
    net.crash("n1")
    net.add("n1", epoch=2, seeds=["n0"])
    net.until(net.agree, 10.0)
    late = with_state(MemberUpdate("n1", 1, 7, 0, *address("n1")), MemberState.LEFT, "n1")
    for name in ("n0", "n2", "n3"):
        net.nodes[name].on_packet(
            net.now, Packet("n2" if name != "n2" else "n0", 1, name, (), (late,)), address("n2")
        )
    net.run(5.0)
    assert net.agree()


def test_misaddressed_and_stale_packets_are_ignored() -> None:
    net = Net()
    net.add_many(3)
    net.run(1.0)
    node = net.nodes["n0"]
    node.take_packets()
    node.on_packet(net.now, Packet("n1", 1, "n2", (Ping(1),)), address("n1"))
    node.on_packet(net.now, Packet("n0", 1, "n0", (Ping(1),)), address("n0"))
    assert node.take_packets() == []
    node.on_packet(net.now, Packet("n1", 0, "n0", (Ping(1),)), address("n1"))
    [(_, reply)] = node.take_packets()
    assert reply.parts == ()
    assert [r.epoch for r in reply.updates] == [1]


def test_round_trip_times_to_subjects_are_measured() -> None:
    net = Net()
    net.add_many(5)
    net.run(5.0)
    for node in net.nodes.values():
        for subject in node.observer.subjects:
            took = node.rtt.get(subject)
            assert took is not None
            assert 0.002 <= took <= 0.006


def test_protocol_is_deterministic_for_same_seed() -> None:
    def play() -> list[object]:
        net = Net(seed=3, loss=0.1)
        for i in range(8):
            net.add(f"n{i}", seeds=["n0"])
        net.run(10.0)
        net.crash("n4")
        net.run(20.0)
        return [net.sent, net.events]

    assert play() == play()
