"""Tests for host lists: unlisted nodes are drained, listed counts set worker targets, and ambiguity
drains no node.
"""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from reknit.events import AgentJoined, AgentLeft, DrainRequested, HostsListed, ListedHost
from reknit.services.membership.targets import distribute_workers
from support.membership.fake_cluster import FakeCluster


def cluster_with(*nodes: str, services: int = 1, **spec: object) -> FakeCluster:
    """Start a cluster with one worker per node, where each node is written as `name@address`."""
    cluster = FakeCluster(services=services, **{"max_nodes": 8, "last_call": 0.5, **spec})
    for text in nodes:
        join(cluster, text)
    cluster.run(2.0)
    return cluster


def join(cluster: FakeCluster, text: str, labels: dict[str, str] | None = None) -> None:
    name, _, address = text.partition("@")
    cluster.nodes[name] = True
    cluster.publish(
        AgentJoined(
            node=name,
            run=cluster.run_id,
            host=address or "h",
            pid=1,
            nproc=1,
            client_id=0,
            labels=labels or {},
        )
    )
    cluster.register(f"{name}-0", node=name)


def listed(*lines: str) -> tuple[ListedHost, ...]:
    """Parse host list entries written as `host:workers=address`, such as `n1:4=10.0.0.1`."""
    hosts = []
    for line in lines:
        entry, _, address = line.partition("=")
        name, _, slots = entry.partition(":")
        hosts.append(
            ListedHost(host=name, slots=int(slots or 0), addresses=(address,) if address else ())
        )
    return tuple(hosts)


def publish_hosts(cluster: FakeCluster, *lines: str) -> None:
    cluster.publish(HostsListed(run=cluster.run_id, hosts=listed(*lines)))
    cluster.run(1.0)


def drained(cluster: FakeCluster) -> list[str]:
    return [e.target for _, e, _ in cluster.log if isinstance(e, DrainRequested)]


def test_unlisted_host_is_drained_once() -> None:
    cluster = cluster_with("a@10.0.0.1", "b@10.0.0.2", "c@10.0.0.3", services=2)
    publish_hosts(cluster, "h1=10.0.0.1", "h2=10.0.0.2", "h3=10.0.0.3")
    assert drained(cluster) == []
    publish_hosts(cluster, "h1=10.0.0.1", "h3=10.0.0.3")
    cluster.run(30.0)
    assert drained(cluster) == ["b"]
    request = next(e for _, e, _ in cluster.log if isinstance(e, DrainRequested))
    assert request.reason == "10.0.0.2 is not in the host list"


def test_relisted_host_can_rejoin_and_be_drained_again() -> None:
    cluster = cluster_with("a@10.0.0.1", "b@10.0.0.2")
    publish_hosts(cluster, "h1=10.0.0.1")
    cluster.exited("b-0", 0, expected=True)
    cluster.publish(AgentLeft(node="b"))
    cluster.run(1.0)
    publish_hosts(cluster, "h1=10.0.0.1", "h2=10.0.0.2")
    cluster.publish(AgentJoined(node="b", run=cluster.run_id, host="10.0.0.2", pid=2, nproc=1))
    cluster.run(1.0)
    assert drained(cluster) == ["b"]
    publish_hosts(cluster, "h1=10.0.0.1")
    assert drained(cluster) == ["b", "b"]


def test_unlisted_node_is_drained_when_it_joins() -> None:
    cluster = cluster_with("a@10.0.0.1")
    publish_hosts(cluster, "h1=10.0.0.1")
    join(cluster, "b@10.0.0.2")
    cluster.run(1.0)
    assert drained(cluster) == ["b"]


@pytest.mark.parametrize(
    ("line", "labels"),
    [
        ("b", {}),
        ("10.0.0.2", {}),
        ("x=10.0.0.2", {}),
        ("machine", {"hostname": "machine"}),
        ("machine.example.org", {"hostname": "machine"}),
        ("machine", {"hostname": "machine.example.org"}),
    ],
)
def test_node_is_matched_by_name_address_or_hostname(line: str, labels: dict[str, str]) -> None:
    cluster = cluster_with("a@10.0.0.1")
    join(cluster, "b@10.0.0.2", labels)
    publish_hosts(cluster, "a", line)
    assert drained(cluster) == []


@pytest.mark.parametrize("line", ["machine2", "machine.other.org", "10", "x=10.0.0.22"])
def test_similar_host_name_does_not_match(line: str) -> None:
    cluster = cluster_with("a@10.0.0.1")
    join(cluster, "b@10.0.0.2", {"hostname": "machine.example.org"})
    publish_hosts(cluster, "a", line if "=" in line else f"{line}=10.9.9.9")
    assert drained(cluster) == ["b"]


def test_unresolved_host_name_prevents_draining() -> None:
    cluster = cluster_with("a@10.0.0.1", "b@10.0.0.2")
    publish_hosts(cluster, "h1=10.0.0.1", "mystery")
    assert drained(cluster) == []
    publish_hosts(cluster, "h1=10.0.0.1", "mystery=10.0.0.9")
    assert drained(cluster) == ["b"]


def test_list_that_matches_no_node_drains_nothing() -> None:
    cluster = cluster_with("a@10.0.0.1", "b@10.0.0.2")
    publish_hosts(cluster, "h8=10.0.1.8", "h9=10.0.1.9")
    assert drained(cluster) == []
    join(cluster, "c@10.0.1.8")
    cluster.run(1.0)
    assert sorted(drained(cluster)) == ["a", "b"], (
        "a listed node is now available to continue the run"
    )


def test_listed_counts_set_worker_targets() -> None:
    cluster = cluster_with("a@10.0.0.1", "b@10.0.0.2")
    publish_hosts(cluster, "h1:3=10.0.0.1", "h2=10.0.0.2")
    assert cluster.targets == {"a": 3}
    publish_hosts(cluster, "h1:2=10.0.0.1", "h2:5=10.0.0.2")
    assert cluster.targets == {"a": 2, "b": 5}
    publish_hosts(cluster, "h1=10.0.0.1", "h2=10.0.0.2")
    assert cluster.targets == {"a": 2, "b": 5}, (
        "a list without counts must keep the previous targets"
    )


def test_nodes_on_same_host_share_its_count() -> None:
    cluster = cluster_with("a@10.0.0.1", "b@10.0.0.1", "c@10.0.0.2")
    publish_hosts(cluster, "h1:3=10.0.0.1", "h2:1=10.0.0.2")
    assert cluster.targets == {"a": 2, "b": 1, "c": 1}


def test_scaling_respects_listed_capacity() -> None:
    cluster = cluster_with("a@10.0.0.1", "b@10.0.0.2")
    cluster.scale(6)
    cluster.run(1.0)
    assert cluster.targets == {"a": 3, "b": 3}
    publish_hosts(cluster, "h1:2=10.0.0.1", "h2=10.0.0.2")
    assert cluster.targets == {"a": 2, "b": 4}
    publish_hosts(cluster, "h1:2=10.0.0.1", "h2:2=10.0.0.2")
    assert cluster.targets == {"a": 2, "b": 2}


def test_host_list_of_different_run_is_ignored() -> None:
    cluster = cluster_with("a@10.0.0.1", "b@10.0.0.2")
    cluster.publish(HostsListed(run="another", hosts=listed("h1=10.0.0.1")))
    cluster.run(1.0)
    assert drained(cluster) == []


def test_host_list_state_survives_service_restart() -> None:
    cluster = cluster_with("a@10.0.0.1", "b@10.0.0.2")
    publish_hosts(cluster, "h1:2=10.0.0.1")
    assert cluster.replay().log_state == cluster.services[0].view.log_state


capacities = st.dictionaries(st.sampled_from("abcdef"), st.none() | st.integers(0, 5))


@given(st.integers(0, 40), capacities)
def test_spread_invariants(workers: int, capacities: dict[str, int | None]) -> None:
    counts = distribute_workers(workers, capacities)
    assert counts.keys() == capacities.keys()
    assert all(most is None or counts[node] <= most for node, most in capacities.items())
    most = sum(m for m in capacities.values() if m is not None)
    enough = any(m is None for m in capacities.values()) or most >= workers
    assert sum(counts.values()) == (workers if enough else most)
    # The spread is even: a node has two fewer workers than another only if it is at capacity.
    for node, count in counts.items():
        assert count >= max(counts.values()) - 1 or count == capacities[node]


def test_delisted_host_is_drained_despite_unresolved_name() -> None:
    cluster = cluster_with("a@10.0.0.1", "b@10.0.0.2", "c@10.0.0.3")
    publish_hosts(cluster, "h1=10.0.0.1", "h2=10.0.0.2", "not-up-yet")
    assert drained(cluster) == [], "c may be the host whose name does not resolve yet"
    publish_hosts(cluster, "h1=10.0.0.1", "not-up-yet")
    assert drained(cluster) == ["b"], "b was listed as h2, which has been removed"
    publish_hosts(cluster, "h1=10.0.0.1", "h2=10.0.0.2", "not-up-yet=10.0.0.4")
    assert drained(cluster) == ["b", "c"]


def test_same_node_name_on_different_host_is_not_treated_as_delisted() -> None:
    cluster = cluster_with("a@10.0.0.1", "b@10.0.0.2")
    publish_hosts(cluster, "h1=10.0.0.1", "h2=10.0.0.2", "mystery")
    join(cluster, "b@10.0.0.9")
    publish_hosts(cluster, "h1=10.0.0.1", "mystery")
    assert drained(cluster) == [], "b may be the host whose name does not resolve"
