"""Replaces the event log of a `FakeCluster`."""

from __future__ import annotations

from collections.abc import Collection, Sequence

import msgspec

from reknit.events import AgentJoined, Event, JobSubmitted, RunRemembered, WorkerRegistered
from reknit.job.run.lifecycle import remember
from reknit.services.membership.state import MembershipState
from support.membership.fake_cluster import JOB, FakeCluster, FakeService


def start_empty_log(cluster: FakeCluster) -> list[Event]:
    """Publish a launcher's memory to a new log and service, and return the previous events."""
    events = [event for _, event, _ in cluster.log]
    memory = RunRemembered(spec=next(event for event in events if isinstance(event, JobSubmitted)))
    for event in events:
        memory = remember(memory, event)
    cluster.log.clear()
    cluster.ids.clear()
    cluster.services = [FakeService(MembershipState(JOB, "m0"))]
    cluster.publish(memory)
    return events


def register_again(cluster: FakeCluster, events: Sequence[Event], nodes: Collection[str]) -> None:
    """Repeat the registrations of some nodes and their workers."""
    for event in events:
        if isinstance(event, AgentJoined) and event.node in nodes:
            cluster.publish(msgspec.structs.replace(event, is_reregistration=True))
        if isinstance(event, WorkerRegistered) and event.node in nodes:
            cluster.publish(event)


def lose_log(cluster: FakeCluster, survivors: Collection[str]) -> None:
    """Start an empty log, with which the launchers, agents and workers of some nodes register."""
    events = start_empty_log(cluster)
    cluster.run(0.5)
    register_again(cluster, events, survivors)
