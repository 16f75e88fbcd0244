"""Measures failure detection latency and gossip traffic in a simulated cluster."""

from __future__ import annotations

import dataclasses

from .cluster import Cluster
from .invariants import Invariants

WARM = 4.0  # Seconds before the crash. Idle traffic is measured from IDLE_FROM until this time.
IDLE_FROM = 1.0
SECONDS = 6.0  # Default number of seconds to simulate after the crash.


@dataclasses.dataclass(frozen=True, slots=True)
class MeasureConfig:
    """Parameters of a measurement."""

    nodes: int  # Number of nodes, with one worker each.
    crash: int = 1  # Number of nodes that lose power after WARM seconds.
    loss: float = 0.0  # Fraction of packets lost on every path.
    seed: int = 1  # Seed of all random generators.
    starved: float = 0.0  # Fraction of nodes that process packets 0.5 to 2.5 s late.
    seconds: float = SECONDS  # Seconds to simulate after the crash.


@dataclasses.dataclass(frozen=True, slots=True)
class Measurements:
    """Results of a measurement.

    A latency is None if the event did not occur within the simulated time.
    """

    first_s: float | None  # Seconds from the crash until the first crashed worker is evicted.
    last_s: float | None  # Seconds from the crash until all crashed workers are evicted.
    # Seconds from the crash until every live worker has received that membership change.
    known_s: float | None
    world_changes: int  # Number of membership changes after the crash.
    false_evictions: int  # Number of workers evicted although their nodes were healthy.
    msgs_per_node_s: float  # Gossip packets sent per node per second without faults.
    # Gossip bytes sent per node per second without faults, including IP and UDP headers.
    bytes_per_node_s: float


def measure(config: MeasureConfig) -> Measurements:
    """Simulate a crash and return the detection latency and the gossip traffic."""
    cluster = Cluster(nodes=config.nodes, seed=config.seed)
    invariants = Invariants(cluster)
    cluster.network.loss = config.loss
    cluster.start()
    if config.starved:
        cluster.starve(cluster.draw(round(config.starved * config.nodes)), None)
    cluster.run(IDLE_FROM)
    messages, bytes_ = cluster.messages, cluster.bytes
    cluster.run(WARM - IDLE_FROM)
    per_node = config.nodes * (WARM - IDLE_FROM)
    idle = (cluster.messages - messages) / per_node, (cluster.bytes - bytes_) / per_node
    victims = cluster.draw(config.crash)
    dead = {node.worker.worker_key for node in victims if node.worker is not None}
    crashed, before = cluster.clock.now, len(cluster.worlds)
    cluster.crash(victims, "power")
    cluster.run(config.seconds)
    worlds = cluster.worlds[before:]
    without = [
        (at, world.generation, dead & {(m.worker, m.incarnation) for m in world.members})
        for at, world in worlds
    ]
    first = next((at - crashed for at, _, held in without if len(held) < len(dead)), None)
    last = next(((at - crashed, number) for at, number, held in without if dead and not held), None)
    known = cluster.training.received_at.get(last[1]) if last is not None else None
    return Measurements(
        first_s=_round(first),
        last_s=_round(last[0] if last is not None else None),
        known_s=_round(known - crashed if known is not None else None),
        world_changes=len(worlds),
        false_evictions=len(invariants.evictions),
        msgs_per_node_s=round(idle[0], 1),
        bytes_per_node_s=round(idle[1]),
    )


def _round(seconds: float | None) -> float | None:
    return None if seconds is None else round(seconds, 3)
