"""Invariants of the simulated cluster, checked at each membership change and gossip event.

* A worker is evicted only if it is dead, partitioned or suspended, or was within the last `GRACE`
  seconds.
* Every member that dies is removed exactly once and is never readmitted.
* Each membership equals the previous one minus `removed` plus `added`, and subscribers see them all
  in order.
* A node's gossip entry for another node never goes back to an older version.
* Services that have read the same event log have the same log state.
* Some time after the last fault, the membership and all gossip views contain exactly the live
  nodes.
"""

from __future__ import annotations

import dataclasses
import itertools

from reknit._utils import msgpack_codec
from reknit._utils.formatting import format_names
from reknit.events import NodeQuarantined, WorldChanged
from support.membership.watched_gossip import WatchedEvent

from .cluster import Cluster
from .processes.log_entry import Entry
from .processes.node import Node
from .processes.training import WorkerKey

PAYLOAD = 8 << 20  # Maximum size of a broker message in bytes.
GRACE = 3.0
"""Seconds after a fault during which a node may still be evicted, because an eviction may be in
flight.
"""


@dataclasses.dataclass(frozen=True, slots=True)
class Violation:
    """A violation of an invariant, with the simulated time at which it was detected."""

    at: float
    rule: str
    detail: str

    def __str__(self) -> str:
        """Format the violation as one line."""
        return f"{self.at:.3f} {self.rule}: {self.detail}"


class Invariants:
    """Checks the invariants of a simulated cluster.

    Create the checker before calling `Cluster.start`.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self.violations: list[Violation] = []  # Violations in order of detection.
        # Incarnations that were evicted although their nodes were healthy.
        self.evictions: list[WorkerKey] = []
        self._members: frozenset[WorkerKey] = frozenset()
        self._generation = 0
        self._quarantined_until: dict[str, float] = {}
        self._removed_dead: set[WorkerKey] = set()
        self._held: dict[tuple[int, int, str], tuple[int, int, int]] = {}
        cluster.broker.watchers.append(self._on_entry)
        cluster.watchers.append(self._on_gossip_event)

    def _report(self, rule: str, detail: str) -> None:
        violation = Violation(self._cluster.clock.now, rule, detail)
        self.violations.append(violation)
        self._cluster.note(f"violation: {violation}")

    # Membership changes

    def _on_entry(self, entry: Entry) -> None:
        if isinstance(entry.event, WorldChanged):
            self._world(entry.event)
        elif isinstance(entry.event, NodeQuarantined):
            self._quarantined_until[entry.event.node] = entry.event.until

    def _world(self, world: WorldChanged) -> None:
        now = [(m.worker, m.incarnation) for m in world.members]
        worker_keys, names = frozenset(now), {m.worker for m in world.members}
        if len(names) != len(now):
            self._report("members", f"generation {world.generation} lists a worker twice")
        if world.generation != self._generation + 1:
            self._report("sequence", f"generation {world.generation} follows {self._generation}")
        gone, joined = self._members - worker_keys, worker_keys - self._members
        if {worker for worker, _ in gone} != set(world.removed) or {
            worker for worker, _ in joined
        } != set(world.added):
            self._report(
                "difference",
                f"generation {world.generation} has incorrect `added` or `removed` lists",
            )
        for worker_key in sorted(gone):
            self._gone(worker_key, world)
        for worker_key in sorted(joined & self._removed_dead):
            self._report(
                "dead workers stay out",
                f"dead worker {worker_key[0]} was readmitted in generation {world.generation}",
            )
        self._members, self._generation = worker_keys, world.generation
        size = len(msgpack_codec.encode(world))
        if size > PAYLOAD:
            self._report("payload", f"world {world.generation} has {size} bytes")

    def _gone(self, worker_key: WorkerKey, world: WorldChanged) -> None:
        node = self._cluster.node_of(worker_key[0])
        if self._is_dead(worker_key):
            self._removed_dead.add(worker_key)
            return
        if node.active_faults or self._cluster.clock.now - node.healthy_since < GRACE:
            return
        self.evictions.append(worker_key)
        about = "; ".join(e.detail for e in world.evidence if e.about == worker_key[0])
        self._report(
            "no healthy node is evicted",
            f"{worker_key[0]} in world {world.generation}: {about or world.reason}",
        )

    def _is_dead(self, worker_key: WorkerKey) -> bool:
        worker = self._cluster.node_of(worker_key[0]).worker
        return worker is None or worker.worker_key != worker_key or not worker.alive

    # Gossip

    def _on_gossip_event(self, node: Node, what: WatchedEvent) -> None:
        if what.what not in ("joined", "gone", "refuted", "suspected") or node.gossip is None:
            return
        held = node.gossip.view.get(what.name)
        key = (node.index, node.boots, what.name)
        before = self._held.get(key)
        if held is None:
            return
        if before is not None and held.precedence < before:
            self._report(
                "views are monotonic",
                f"{node.name}'s entry for {what.name} went from {before} to {held.precedence}",
            )
        self._held[key] = held.precedence

    # Final checks

    def order(self) -> None:
        """Check that subscribers saw all generations in order and that the services agree on the
        log state.
        """
        for hub in self._cluster.hubs:
            self._consecutive(hub.name, hub.worlds)
        records = [hub.view.log_state for hub in self._cluster.hubs if hub.running]
        if any(record != records[0] for record in records[1:]):
            self._report("services agree", "two services have different log states")
        for node in self._cluster.nodes:
            if node.worker is not None:
                self._consecutive(node.worker.name, node.worker.worlds)

    def _consecutive(self, subscriber: str, worlds: list[int]) -> None:
        if any(after != before + 1 for before, after in itertools.pairwise(worlds)):
            self._report("seen in order", f"{subscriber} saw {worlds}")

    def membership_is_complete(self, *, final: bool = False) -> bool:
        """Return whether the members are exactly the live workers.

        With `final`, a mismatch is a violation.
        """
        live = {
            n.worker.worker_key
            for n in self._cluster.nodes
            if n.up and n.worker is not None and n.worker.alive
        }
        dead = sorted(worker_key for worker_key in self._members if self._is_dead(worker_key))
        quarantined = {
            name
            for name, until in self._quarantined_until.items()
            if until > self._cluster.broker.wall
        }
        missing = sorted(
            worker_key
            for worker_key in live - self._members
            if self._cluster.node_of(worker_key[0]).name not in quarantined
        )
        if final and dead:
            self._report("every crash is evicted", f"still members: {_format_names(dead)}")
        if final and missing:
            self._report("all live workers are members", f"not members: {_format_names(missing)}")
        return not dead and not missing

    def views_are_equal(self, *, final: bool = False) -> bool:
        """Return whether each gossip view lists exactly the live nodes.

        With `final`, a mismatch is a violation.
        """
        up = [(n.name, n.gossip) for n in self._cluster.nodes if n.up and n.gossip is not None]
        if len({gossip.view.digest for _, gossip in up}) == 1 and up[0][1].view.size == len(up):
            return True
        if not final:
            return False
        names = {name for name, _ in up}
        for name, gossip in up:
            alive = set(gossip.view.names)
            missing, stale = sorted(names - alive), sorted(alive - names)
            if missing or stale:
                self._report(
                    "views are equal",
                    f"{name} misses {_format_names(missing)} and wrongly lists "
                    f"{_format_names(stale)} as alive",
                )
                return False
        self._report("views are equal", "the views list the same nodes with different incarnations")
        return False


def _format_names(items: list[WorkerKey] | list[str]) -> str:
    names = [item if isinstance(item, str) else f"{item[0]}/{item[1]}" for item in items]
    return format_names(names, 5) or "nobody"
