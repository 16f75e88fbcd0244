"""Many gossip cores in one process, on real UDP sockets of the loopback."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
from collections.abc import Callable

import pytest

from reknit.config.address import split
from reknit.gossip.config import FAST, TRAIN, Preset
from reknit.gossip.observers import count, observers
from reknit.worker.agent.gossip_transport import GossipTransport


async def until(holds: Callable[[], bool], what: str) -> None:
    """Poll until it holds."""
    for _ in range(1200):
        if holds():
            return
        await asyncio.sleep(0.05)
    raise AssertionError(f"never came true: {what}")


async def crowd(size: int, preset: Preset) -> dict[str, GossipTransport]:
    nodes: dict[str, GossipTransport] = {}
    for i in range(size):
        node = GossipTransport(f"n{i}", preset, secret="s", changed=lambda _: None)
        assert await node.open("127.0.0.1") == ""
        node.begin(1)
        node.meet([split(nodes["n0"].address)] if nodes else [])
        nodes[f"n{i}"] = node
    return nodes


def agree(nodes: dict[str, GossipTransport]) -> bool:
    return all(n.core is not None and set(n.core.view.names()) == set(nodes) for n in nodes.values())


def abort(node: GossipTransport) -> None:
    """End it without a word, as a host that goes."""
    assert node._transport is not None
    node._transport.abort()
    node._transport = None
    if node._alarm is not None:
        node._alarm.cancel()


@pytest.mark.parametrize("size", [40, pytest.param(100, marks=pytest.mark.slow)])
def test_many_nodes_find_each_other_miss_some_and_forget_them(size: int) -> None:
    async def play() -> None:
        nodes = await crowd(size, FAST)
        try:
            await until(lambda: agree(nodes), "all know all")
            watched = observers(nodes, FAST)
            await asyncio.sleep(2 * FAST.silence)  # subjects that came late have answered
            lost = {f"n{i}" for i in range(3, size, 10)}
            for name in lost:
                abort(nodes.pop(name))

            def out() -> set[str]:
                said = {name: node.report()["silent"] for name, node in nodes.items()}
                return set(count(said, watched, FAST).out)

            await until(lambda: out() == lost, "the lost are out of reach, and nobody else")
            await until(lambda: agree(nodes), "all know that they are gone")
        finally:
            for node in nodes.values():
                node.close()

    asyncio.run(play())


def test_leaving_is_told_at_once() -> None:
    async def play() -> None:
        nodes = await crowd(5, TRAIN)
        try:
            await until(lambda: agree(nodes), "all know all")
            nodes.pop("n2").close()
            await until(lambda: agree(nodes), "all know that it left")
        finally:
            for node in nodes.values():
                node.close()

    asyncio.run(play())


def test_garbage_strangers_and_echoes_do_no_harm() -> None:
    async def play() -> None:
        nodes = await crowd(3, FAST)
        try:
            await until(lambda: agree(nodes), "all know all")
            stranger = GossipTransport("x", FAST, secret="other", changed=lambda _: None)
            assert await stranger.open("127.0.0.1") == ""
            stranger.begin(1)
            stranger.meet([split(n.address) for n in nodes.values()])
            with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as raw:
                for size in (0, 1, 4, 48, 1400, 9000):
                    for node in nodes.values():
                        raw.sendto(os.urandom(size), split(node.address))
            target = nodes["n0"]
            await until(lambda: target.dropped >= 6, "they were dropped")
            assert agree(nodes)
            stranger.close()
        finally:
            for node in nodes.values():
                node.close()

    asyncio.run(play())


def test_ipv6() -> None:
    with contextlib.closing(socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)) as probe:
        try:
            probe.bind(("::1", 0))
        except OSError:
            pytest.skip("this host has no IPv6 loopback")

    async def play() -> None:
        nodes: dict[str, GossipTransport] = {}
        for name in ("a", "b"):
            node = GossipTransport(name, FAST, secret="s", changed=lambda _: None)
            assert await node.open("::1") == ""
            node.begin(1)
            nodes[name] = node
        nodes["a"].meet([split(nodes["b"].address)])
        try:
            await until(lambda: agree(nodes), "both know both")
        finally:
            for node in nodes.values():
                node.close()

    asyncio.run(play())


def test_a_host_that_is_not_ours_is_said_and_nothing_else_happens() -> None:
    async def play() -> str:
        node = GossipTransport("a", FAST, secret="s", changed=lambda _: None)
        said = await node.open("192.0.2.1")
        node.begin(1)
        node.meet([("127.0.0.1", 9)])
        assert node.report() == {}
        node.close()
        return said

    assert "192.0.2.1" in asyncio.run(play())
