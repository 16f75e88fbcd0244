"""Tests for a launcher's request to replace the open run."""

from __future__ import annotations

import msgspec

from reknit.events import JobSubmitted, RunRequested
from support.membership.fake_cluster import FakeCluster


def request_new_run(cluster: FakeCluster, **fields: str) -> None:
    """Request another run. The service cannot act on the request until this function returns."""
    seq, spec = next((seq, one) for seq, one, _ in cluster.log if isinstance(one, JobSubmitted))
    cluster.drop_publications = True
    requested = msgspec.structs.replace(spec, run="new", **fields)
    cluster.publish(RunRequested(spec=requested, after=seq))
    cluster.run(0.5)
    cluster.drop_publications = False


def submitted_runs(cluster: FakeCluster) -> list[str]:
    return [event.run for _, event, _ in cluster.log if isinstance(event, JobSubmitted)]


def test_replaced_run_is_withdrawn_when_it_has_not_started() -> None:
    cluster = FakeCluster()
    request_new_run(cluster)
    cluster.run(5.0)
    assert submitted_runs(cluster) == ["run1", "new"]
    assert cluster.end.withdrawn


def test_replaced_run_is_not_withdrawn_when_it_has_started() -> None:
    """Otherwise, nodes that were suspended would train again after the new run has completed."""
    cluster = FakeCluster()
    cluster.start_run("a-0")
    request_new_run(cluster)
    cluster.run(5.0)
    assert submitted_runs(cluster) == ["run1", "new"]
    assert not cluster.end.withdrawn


def test_run_is_not_replaced_when_a_node_has_joined_since_the_request() -> None:
    cluster = FakeCluster()
    cluster.start_run("a-0")
    request_new_run(cluster)
    cluster.node("b")
    cluster.run(5.0)
    assert submitted_runs(cluster) == ["run1"]
    assert cluster.end is None
