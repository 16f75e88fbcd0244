"""Tests for peer discovery and failure detection among real agents with a real broker."""

from __future__ import annotations

import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from harness.waiting import until
from reknit.bus.bus_thread import BusThread
from reknit.events import AgentJoined, NodeHeartbeat
from support.agents import AgentUnderTest

Make = Callable[..., AgentUnderTest]

FOREVER = """
import time
while True:
    time.sleep(0.05)
"""


@contextmanager
def heartbeats(agent: AgentUnderTest) -> Iterator[dict[str, NodeHeartbeat]]:
    """Yield a dictionary that maps each node to its latest heartbeat."""
    latest: dict[str, NodeHeartbeat] = {}

    def on_heartbeat(_job: str, heartbeat: object) -> None:
        if isinstance(heartbeat, NodeHeartbeat):
            latest[heartbeat.node] = heartbeat

    bus = BusThread(agent.endpoint, "test")
    bus.start()
    try:
        bus.call(lambda b: b.subscribe_heartbeats(on_heartbeat, job=agent.job))
        yield latest
    finally:
        bus.close()


@pytest.mark.slow
def test_agents_discover_peers_and_report_unresponsive_ones(make_agent: Make) -> None:
    fields = {"job": "gossip", "gossip": "train", "secret": "s"}
    nodes = {
        name: make_agent(FOREVER, directory=name, node=name, **fields)
        for name in ("n0", "n1", "n2")
    }
    first = nodes["n0"].submit()
    for node in nodes.values():
        node.start()
    with heartbeats(first) as latest:
        until(
            lambda: len(latest) == 3 and all(len(p.rtt) == 2 for p in latest.values()),
            "each node has measured both peers",
        )
        assert len({p.view for p in latest.values()}) == 1, "the membership views differ"
        assert all(e.gossip_address for e in first.events(AgentJoined))
        nodes["n2"].signal(signal.SIGSTOP)
        try:
            until(
                lambda: latest["n0"].silent == latest["n1"].silent == ("n2",),
                "both peers report n2 as unresponsive",
            )
        finally:
            nodes["n2"].signal(signal.SIGCONT)
        until(lambda: not latest["n0"].silent and not latest["n1"].silent, "n2 is responsive again")
        nodes["n2"].signal(signal.SIGTERM)
        assert nodes["n2"].wait() == 0
        until(lambda: set(latest["n0"].rtt) == {"n1"}, "n2 is no longer probed")


@pytest.mark.slow
@pytest.mark.parametrize("gossip", ["off", ""])
def test_agent_has_no_gossip_address_when_gossip_is_off(make_agent: Make, gossip: str) -> None:
    agent = make_agent(FOREVER, **({"gossip": gossip} if gossip else {})).submit().start()
    assert agent.event(AgentJoined).gossip_address == ""


SET_BACK = """
import time

time.time = lambda real=time.time: real() - 3600.0
time.time_ns = lambda real=time.time_ns: real() - 3_600_000_000_000
"""


@pytest.mark.slow
def test_node_rejoins_on_new_port_when_its_clock_was_set_back(
    make_agent: Make, tmp_path: Path
) -> None:
    """The event log's order, not the clock, determines a node's latest address."""
    fields = {"job": "back", "gossip": "train", "secret": "s"}
    nodes = {
        name: make_agent(FOREVER, directory=name, node=name, **fields)
        for name in ("n0", "n1", "n2")
    }
    first = nodes["n0"].submit()
    for node in nodes.values():
        node.start()
    with heartbeats(first) as latest:
        until(
            lambda: len(latest) == 3 and all(len(p.rtt) == 2 for p in latest.values()),
            "each node has measured both peers",
        )
        nodes["n2"].signal(signal.SIGKILL)
        nodes["n2"].wait()
        (tmp_path / "sitecustomize.py").write_text(SET_BACK)
        again = make_agent(FOREVER, directory="again", node="n2", **fields).start(
            {"PYTHONPATH": str(tmp_path)}
        )

        def joined() -> list[AgentJoined]:
            return [e for e in first.events(AgentJoined) if e.node == "n2"]

        before, after = until(lambda: joined() if len(joined()) == 2 else None, "n2 has rejoined")
        assert before.gossip_address != after.gossip_address
        assert after.pid == again.pid

        def agree() -> bool:
            views = {heartbeat.view for heartbeat in latest.values()}
            return len(views) == 1 and not any(
                p.silent or p.isolated or len(p.rtt) != 2 for p in latest.values()
            )

        latest.clear()
        until(lambda: len(latest) == 3 and agree(), "all views agree and all nodes are responsive")
