"""Tests that run many gossip nodes in one process over real loopback UDP sockets."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
from collections.abc import Callable

import pytest

from reknit.config.hosts import split
from reknit.network.gossip.config import TRAIN, Preset
from reknit.network.gossip.observers import aggregate_reports, observers
from reknit.worker.agent.gossip_transport import GossipTransport
from support.membership.gossip_timing import FAST


async def until(condition: Callable[[], bool], description: str) -> None:
    """Poll until the condition is true, for up to 60 seconds."""
    for _ in range(1200):
        if condition():
            return
        await asyncio.sleep(0.05)
    raise AssertionError(f"timed out waiting until {description}")


async def start_nodes(size: int, preset: Preset) -> dict[str, GossipTransport]:
    nodes: dict[str, GossipTransport] = {}
    for i in range(size):
        node = GossipTransport(f"n{i}", preset, secret="s", changed=lambda _: None)
        assert await node.open("127.0.0.1") is None
        node.start(1)
        node.meet([split(nodes["n0"].address)] if nodes else [])
        nodes[f"n{i}"] = node
    return nodes


def agree(nodes: dict[str, GossipTransport]) -> bool:
    return all(n.core is not None and set(n.core.view.names) == set(nodes) for n in nodes.values())


def abort(node: GossipTransport) -> None:
    """Stop a node without a leave message, as if its host had crashed."""
    node.core = None
    node.close()


@pytest.mark.slow
def test_nodes_discover_each_other_and_remove_failed_nodes() -> None:
    # A node suspends its timeouts while its timers are late, so the nodes must not saturate their
    # common thread.
    size = 20

    async def scenario() -> None:
        nodes = await start_nodes(size, FAST)
        try:
            await until(lambda: agree(nodes), "all nodes know each other")
            watched = observers(nodes, FAST)
            # Give recently added nodes time to reply to their observers.
            await asyncio.sleep(2 * FAST.silence_timeout)
            lost = {f"n{i}" for i in range(3, size, 10)}
            for name in lost:
                abort(nodes.pop(name))

            def unreachable() -> set[str]:
                reports = {name: node.report()["silent"] for name, node in nodes.items()}
                return set(aggregate_reports(reports, watched, FAST).unreachable)

            await until(lambda: unreachable() == lost, "exactly the failed nodes are unreachable")
            await until(lambda: agree(nodes), "all nodes have removed the failed nodes")
        finally:
            for node in nodes.values():
                node.close()

    asyncio.run(scenario())


def test_graceful_leave_is_disseminated() -> None:
    async def scenario() -> None:
        nodes = await start_nodes(5, TRAIN)
        try:
            await until(lambda: agree(nodes), "all nodes know each other")
            nodes.pop("n2").close()
            await until(lambda: agree(nodes), "all nodes have removed the departed node")
        finally:
            for node in nodes.values():
                node.close()

    asyncio.run(scenario())


def test_malformed_and_unauthenticated_packets_are_dropped() -> None:
    async def scenario() -> None:
        nodes = await start_nodes(3, FAST)
        try:
            await until(lambda: agree(nodes), "all nodes know each other")
            intruder = GossipTransport("x", FAST, secret="other", changed=lambda _: None)
            assert await intruder.open("127.0.0.1") is None
            intruder.start(1)
            intruder.meet([split(n.address) for n in nodes.values()])
            with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as raw:
                for size in (0, 1, 4, 48, 1400, 9000):
                    for node in nodes.values():
                        raw.sendto(os.urandom(size), split(node.address))
            target = nodes["n0"]
            await until(lambda: target.dropped >= 6, "the packets are dropped")
            await until(lambda: agree(nodes), "the nodes know only each other")
            intruder.close()
        finally:
            for node in nodes.values():
                node.close()

    asyncio.run(scenario())


def test_ipv6() -> None:
    with contextlib.closing(socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)) as probe:
        try:
            probe.bind(("::1", 0))
        except OSError:
            pytest.skip("this host has no IPv6 loopback")

    async def scenario() -> None:
        nodes: dict[str, GossipTransport] = {}
        for name in ("a", "b"):
            node = GossipTransport(name, FAST, secret="s", changed=lambda _: None)
            assert await node.open("::1") is None
            node.start(1)
            nodes[name] = node
        nodes["a"].meet([split(nodes["b"].address)])
        try:
            await until(lambda: agree(nodes), "both nodes know each other")
        finally:
            for node in nodes.values():
                node.close()

    asyncio.run(scenario())


def test_bind_failure_is_reported_and_disables_gossip() -> None:
    async def scenario() -> str:
        node = GossipTransport("a", FAST, secret="s", changed=lambda _: None)
        error = await node.open("192.0.2.1")
        node.start(1)
        node.meet([("127.0.0.1", 9)])
        assert node.report() == {}
        node.close()
        return error

    assert "192.0.2.1" in asyncio.run(scenario())


def test_timer_is_rescheduled_although_the_callback_fails(monkeypatch) -> None:
    async def scenario() -> None:
        node = GossipTransport("a", FAST, secret="s", changed=lambda _: 1 / 0)
        await node.open("127.0.0.1")
        node.start(1)
        monkeypatch.setattr(node.core, "take_events", lambda: [None])
        expired = node._alarm
        with pytest.raises(ZeroDivisionError):
            node._on_alarm()
        assert node._alarm is not expired
        node.close()

    asyncio.run(scenario())
