"""Figures for whoever sizes a cluster: how soon a crash is a new world, and what it costs while nothing happens."""

from __future__ import annotations

import dataclasses

from reknit.gossip.config import PRESETS

from .cluster import Cluster
from .invariants import Invariants

WARM = 4.0  # seconds before the crash; messages are counted in the last of them
IDLE_FROM = 1.0
SECONDS = 6.0  # seconds that are looked at after the crash


@dataclasses.dataclass(frozen=True, slots=True)
class Order:
    """What is to be simulated."""

    nodes: int  # how many, one worker each
    crash: int = 1  # how many vanish, 4 s after the beginning
    loss: float = 0.0  # share lost on every path
    seed: int = 1  # of all chance
    preset: str = "train"  # of the gossip
    starved: float = 0.0  # share of nodes that read 0.5 to 2.5 s late
    seconds: float = SECONDS  # after the crash


@dataclasses.dataclass(frozen=True, slots=True)
class Figures:
    """What came out; None: it did not happen in the time."""

    first_s: float | None  # from the crash to the first world without one of the dead
    last_s: float | None  # to the world without all of them
    known_s: float | None  # until every worker that lives has heard of that world
    world_changes: int  # worlds after the crash
    false_evictions: int  # members taken out although their nodes were well
    false_views: int  # times that a node's view held another for dead that was well; evicts nobody
    msgs_per_node_s: float  # packets of gossip that a node sends a second while nothing happens
    bytes_per_node_s: float  # the same in bytes, with IP and UDP
    peak_msgs_per_node_s: float  # packets in the busiest second after the crash
    world_bytes: int  # size of the largest world
    digest: str  # of all that happened


def measure(order: Order) -> Figures:
    """Simulate reknit."""
    cluster = Cluster(nodes=order.nodes, seed=order.seed, preset=PRESETS[order.preset])
    invariants = Invariants(cluster)
    cluster.network.loss = order.loss
    cluster.begin()
    if order.starved:
        cluster.starve(cluster.draw(round(order.starved * order.nodes)), None)
    cluster.run(IDLE_FROM)
    messages, bytes_ = cluster.messages, cluster.bytes
    cluster.run(WARM - IDLE_FROM)
    per_node = order.nodes * (WARM - IDLE_FROM)
    idle = (cluster.messages - messages) / per_node, (cluster.bytes - bytes_) / per_node
    victims = cluster.draw(order.crash)
    dead = {node.worker.life for node in victims if node.worker is not None}
    crashed, before = cluster.clock.now, len(cluster.worlds)
    cluster.crash(victims, "power")
    peak, left = 0, order.seconds
    while left > 0:
        messages = cluster.messages
        cluster.run(min(1.0, left))
        peak, left = max(peak, cluster.messages - messages), left - 1.0
    worlds = cluster.worlds[before:]
    without = [
        (at, world.generation, dead & {(m.worker, m.incarnation) for m in world.members}) for at, world in worlds
    ]
    first = next((at - crashed for at, _, held in without if len(held) < len(dead)), None)
    last = next(((at - crashed, number) for at, number, held in without if dead and not held), None)
    known = cluster.training.heard.get(last[1]) if last is not None else None
    return Figures(
        first_s=_round(first),
        last_s=_round(last[0] if last is not None else None),
        known_s=_round(known - crashed if known is not None else None),
        world_changes=len(worlds),
        false_evictions=len(invariants.evictions),
        false_views=cluster.false_gone,
        msgs_per_node_s=round(idle[0], 1),
        bytes_per_node_s=round(idle[1]),
        peak_msgs_per_node_s=round(peak / max(1, order.nodes - order.crash), 1),
        world_bytes=invariants.largest,
        digest=cluster.trace.digest,
    )


def _round(seconds: float | None) -> float | None:
    return None if seconds is None else round(seconds, 3)
