"""Random fault injection for the fake cluster, and the invariants that must hold under any faults.

`FaultInjector` tracks which workers are alive and which have the training state, facts that the
membership service can only infer. It checks each membership change against those facts.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable

from reknit.bus.reducer_types import ReducerInput
from reknit.events import Event, JobFinished, ProcessStateChanged, StepsCommitted, WorldChanged
from reknit.services.membership.state import MembershipState
from reknit.services.shards.decide import ShardsState
from support.membership.fake_cluster import FakeCluster, FakeService

NODES = "abcd"
PER_NODE = 2
NAMES = [f"{n}-{i}" for n in NODES for i in range(PER_NODE)]
SYNC_SECONDS = [0.0, 0.0, 0.05, 0.3, 0.9, 2.5, None]
"""Possible state sync durations in seconds. None means that the worker never finishes syncing."""
REJOIN_DELAY = 0.02
"""Delay in seconds before an evicted worker that is still alive registers again."""

WorkerKey = tuple[str, int]


@dataclasses.dataclass
class GroundTruth:
    """The actual condition of each worker incarnation, which the membership service can only
    infer.
    """

    alive: set[WorkerKey] = dataclasses.field(default_factory=set)
    gone: set[WorkerKey] = dataclasses.field(default_factory=set)
    """Workers that were killed, are frozen or have left. They must eventually be removed."""
    recently_frozen: set[WorkerKey] = dataclasses.field(default_factory=set)
    """Workers that were temporarily frozen. Evicting them is allowed but not required."""
    graceful: set[WorkerKey] = dataclasses.field(default_factory=set)
    """Workers that announced a graceful leave."""
    never_sync: set[WorkerKey] = dataclasses.field(default_factory=set)
    """Workers that never finish syncing."""


class FaultInjector:
    """Injects faults into a fake cluster and checks the resulting membership changes."""

    def __init__(
        self, services: int, min_nodes: int, max_nodes: int, spares: int, lag: float = 0.0
    ) -> None:
        self.cluster = FakeCluster(
            services,
            min_nodes=min_nodes,
            max_nodes=max_nodes,
            nproc_per_node=PER_NODE,
            spares=spares,
            last_call=0.5,
            max_restarts=10_000,
        )
        self.cluster.lag = lag
        self.truth = GroundTruth()
        self.shards = ShardsState("job")
        self.next_incarnation = 1
        self._original_publish = self.cluster.publish
        self.cluster.publish = self.publish  # type: ignore[method-assign]
        for seq, event, _ in self.cluster.log:
            self.shards.decide(ReducerInput("job", event, 0.0, seq, live=False))
        for node in NODES:
            self.cluster.node(node, PER_NODE)
        for name in NAMES[:4]:
            self.register(name)
        self.cluster.run(2.0)
        self.commit(3)  # A failure before the first step would end the run.

    def commit(self, last: int) -> None:
        generation = self.cluster.services[0].view.log_state.generation
        self.cluster.publish(
            StepsCommitted(
                run="run1", first=0, last=last, generation=generation, ranges=(), slots=8
            )
        )

    # Faults

    def worker_key(self, name: str) -> WorkerKey | None:
        proc = self.cluster.workers.get(name)
        return (name, proc.incarnation) if proc is not None else None

    def is_alive(self, name: str) -> bool:
        return self.worker_key(name) in self.truth.alive

    def mark_lost(self, name: str) -> None:
        worker_key = self.worker_key(name)
        assert worker_key is not None
        self.truth.alive.discard(worker_key)
        self.truth.gone.add(worker_key)

    def register(self, name: str) -> None:
        if self.is_alive(name):
            self.cluster.reregister(name)
            return
        if not self.cluster.nodes.get(name[0]):
            self.cluster.node(name[0], PER_NODE)
        self.cluster.sync_seconds = SYNC_SECONDS[self.next_incarnation * 5 % len(SYNC_SECONDS)]
        self.cluster.register(name, self.next_incarnation)
        self.mark_started((name, self.next_incarnation))

    def mark_started(self, worker_key: WorkerKey) -> None:
        """Record that a new incarnation has started and may be admitted."""
        self.truth.alive.add(worker_key)
        if self.cluster.sync_seconds is None:
            self.truth.never_sync.add(worker_key)
        self.next_incarnation += 1

    def act(self, action: str, index: int) -> None:
        name, cluster = NAMES[index], self.cluster
        acts: dict[str, Callable[[], object]] = {
            "register": lambda: self.register(name),
            "outage": lambda: self.outage([0.5, 2.0, 10.0][index % 3]),
            "drop-publications": lambda: self.drop_publications([0.02, 0.5, 4.0][index % 3]),
            "service-restarts": self.service_restarts,
            "service-restarts-cold": self.service_restarts_cold,
            "scale": lambda: cluster.scale(2 + index),
            "commit": lambda: self.commit(10 * index),
            "thaw": lambda: self.thaw(index),
        }
        if action in acts:
            acts[action]()
        elif self.is_alive(name):
            self.act_on(action, name)

    def act_on(self, action: str, name: str) -> None:
        {
            "kill": self.kill,
            "dies": self.dies,
            "kill-silently": self.kill_silently,
            "kill-node": self.kill_node,
            "freeze": self.freeze,
            "break": self.break_one,
            "break-round": self.break_round,
            "disconnect": lambda name: self.cluster.disconnect(
                self.cluster.workers[name].client_id
            ),
            "leave": self.cluster.leaving,
            "idle": self.idle,
            "drain": self.drain,
            "node-leaves": self.node_leaves,
            "stale-report": self.stale_report,
        }[action](name)

    def kill(self, name: str) -> None:
        self.mark_lost(name)
        self.cluster.kill(name)

    def dies(self, name: str) -> None:
        self.mark_lost(name)
        client = self.cluster.workers[name].client_id
        self.cluster.later(0.02, lambda: self.cluster.disconnect(client))
        self.cluster.dies(name, [0.0, 0.001, 0.03, 1.0, None][self.next_incarnation % 5])

    def kill_silently(self, name: str) -> None:
        self.mark_lost(name)
        self.cluster.kill(name, silent=True)
        self.cluster.disconnect(self.cluster.workers[name].client_id)

    def on_node(self, node: str) -> list[str]:
        return [n for n in NAMES if n[0] == node and self.is_alive(n)]

    def kill_node(self, name: str) -> None:
        self.cluster.nodes[name[0]] = False
        for other in self.on_node(name[0]):
            self.mark_lost(other)
            self.cluster.kill(other, silent=True)
            self.cluster.later(
                0.003, lambda c=self.cluster.workers[other].client_id: self.cluster.disconnect(c)
            )

    def freeze(self, name: str) -> None:
        self.mark_lost(name)
        proc = self.cluster.workers[name]
        proc.sends_heartbeats = False
        stuck = ProcessStateChanged(
            worker=name, incarnation=proc.incarnation, node=proc.node, state="T stopped"
        )
        self.cluster.later(0.5, lambda: self.cluster.publish(stuck) and None)

    def thaw(self, index: int) -> None:
        """Resume a frozen process. If it was evicted, it rejoins as a new member."""
        stopped = [
            proc
            for proc in self.cluster.workers.values()
            if not proc.sends_heartbeats
            and proc.probe_result == "open"
            and (proc.worker, proc.incarnation) not in self.truth.graceful
        ]
        if not stopped:
            return
        proc = stopped[index % len(stopped)]
        name, worker_key = proc.worker, (proc.worker, proc.incarnation)
        proc.sends_heartbeats = True
        self.truth.gone.discard(worker_key)
        self.truth.recently_frozen.add(worker_key)
        self.truth.alive.add(worker_key)
        running = ProcessStateChanged(
            worker=name, incarnation=proc.incarnation, node=proc.node, state="R running"
        )
        self.cluster.later(0.5, lambda: self.cluster.publish(running) and None)
        if (
            worker_key not in self.cluster.incarnations_of(self.cluster.world)
            and worker_key in self.cluster.services[0].view.log_state.endings
        ):
            self.rejoin(name, proc.incarnation)
        elif worker_key not in self.cluster.holders and worker_key not in self.truth.never_sync:
            self.cluster.later(0.05, lambda: self.cluster.sync(proc))

    def rejoin(self, name: str, incarnation: int) -> None:
        """Register a new incarnation of a worker that has noticed its eviction."""
        proc = self.cluster.workers[name]
        if self.worker_key(name) != (name, incarnation) or not proc.sends_heartbeats:
            return
        self.truth.alive.discard((name, incarnation))
        self.truth.gone.add((name, incarnation))
        self.cluster.sync_seconds = SYNC_SECONDS[self.next_incarnation % len(SYNC_SECONDS)]
        number = max(self.next_incarnation, incarnation + 1)
        self.cluster.reregister(name, incarnation=number, state_step=3)
        self.next_incarnation = number
        self.mark_started((name, number))

    def members(self) -> list[str]:
        return self.cluster.members if self.cluster.worlds else []

    def break_one(self, name: str) -> None:
        members = self.members()
        if name in members and len(members) > 1:
            self.cluster.broken(name, members[(members.index(name) + 1) % len(members)])

    def break_round(self, _name: str) -> None:
        for member in self.members():
            if self.is_alive(member):
                self.break_one(member)

    def idle(self, name: str) -> None:
        """Make a worker leave gracefully.

        A member becomes idle only if a synced worker can take its slots.
        """
        worker_key = self.worker_key(name)
        assert worker_key is not None
        inside = self.cluster.incarnations_of(self.cluster.world)
        if worker_key in inside and not (
            self.cluster.state_sources() - {worker_key} - self.leaving()
        ):
            self.cluster.leaving(name)
            return
        self.truth.graceful.add(worker_key)
        self.mark_lost(name)
        self.cluster.leaving(name)
        self.cluster.idle(name)
        self.cluster.workers[name].sends_heartbeats = False

    def leaving(self) -> set[WorkerKey]:
        return {
            w.key for w in self.cluster.services[0].view.log_state.workers.values() if w.leaving
        }

    def drain(self, name: str) -> None:
        self.cluster.drain(name)
        self.cluster.leaving(name)

    def node_leaves(self, name: str) -> None:
        for other in self.on_node(name[0]):
            self.mark_lost(other)
            self.cluster.exited(other, code=0, expected=True)
        self.cluster.node_left(name[0])

    def stale_report(self, name: str) -> None:
        generation = self.cluster.services[0].view.log_state.generation
        self.cluster.broken(name, NAMES[0], generation=max(0, generation - 1))

    def outage(self, seconds: float) -> None:
        self.cluster.broker_down = True
        self.cluster.later(seconds, lambda: setattr(self.cluster, "broker_down", False))

    def drop_publications(self, seconds: float) -> None:
        """Drop the events that the services publish for `seconds`."""
        self.cluster.drop_publications = True
        self.cluster.later(seconds, lambda: setattr(self.cluster, "drop_publications", False))

    def service_restarts(self) -> None:
        replayed = self.cluster.replay()
        assert replayed.log_state == self.cluster.services[0].view.log_state, (
            "replaying the event log must reproduce the log state"
        )
        self.cluster.services[0] = FakeService(
            MembershipState("job", replayed.proposer, replayed.log_state, replayed.local)
        )

    def service_restarts_cold(self) -> None:
        """Restart the service with only the event log and no heartbeat history."""
        self.cluster.services[0] = FakeService(self.cluster.replay())

    # Invariants

    def publish(self, event: Event, id_: str = "", expect_last: int | None = None) -> bool:
        before = self.cluster.worlds[-1] if self.cluster.worlds else None
        state_sources = self.cluster.state_sources() & self.truth.alive
        if not self._original_publish(event, id_, expect_last):
            return False
        self.shards.decide(ReducerInput("job", event, 0.0, len(self.cluster.log), live=False))
        if isinstance(event, WorldChanged):
            self.check_world(event, before, state_sources)
        return True

    def check_world(
        self, world: WorldChanged, before: WorldChanged | None, state_sources: set[WorkerKey]
    ) -> None:
        """Check a new membership.

        `state_sources` are the workers that could continue when it was published.
        """
        now = self.cluster.incarnations_of(world)
        old = self.cluster.incarnations_of(before) if before else set()
        log_state = self.cluster.services[0].view.log_state
        latest = {
            worker_key
            for worker_key in now
            if (w := log_state.workers.get(worker_key[0])) and w.key == worker_key
        }
        current = {
            worker_key for worker_key in latest if log_state.workers[worker_key[0]].has_state
        }
        assert current == latest & self.shards._synced, (
            "the membership and shards services disagree on which workers are synced"
        )
        if world.planned:
            assert before is not None
            assert before.status == world.status == "running"
            assert old - now <= self.truth.graceful, (
                "the change is marked as planned although a worker was lost"
            )
        if world.status == "running" and before is not None:
            if before.status == "running":
                self.check_change(world, before, state_sources)
            local = self.cluster.services[0].view.local
            able = (
                (self.cluster.holders & self.truth.alive)
                - self.truth.recently_frozen
                - self.leaving()
            )
            ready = {
                worker_key
                for worker_key in able
                if worker_key[0] not in local.disconnected and worker_key not in log_state.endings
            }
            assert not ready or now & able, (
                f"the run restarted although {ready} have the training state"
            )
        for name, incarnation in sorted(old - now):
            if (name, incarnation) in self.truth.alive:
                self.cluster.later(REJOIN_DELAY, lambda n=name, i=incarnation: self.rejoin(n, i))

    def check_change(
        self, world: WorldChanged, before: WorldChanged, state_sources: set[WorkerKey]
    ) -> None:
        now = self.cluster.incarnations_of(world)
        healthy = state_sources - self.truth.recently_frozen
        if healthy:
            assert now & state_sources, f"the training state was lost although {healthy} have it"
        if [(m.worker, m.incarnation, m.role) for m in world.members] == [
            (m.worker, m.incarnation, m.role) for m in before.members
        ]:
            assert "broke" in world.reason, "the membership changed without a cause"

    def check(self) -> None:
        """Check the whole history after the cluster has settled."""
        self.check_sequence()
        cluster, truth = self.cluster, self.truth
        log_state = cluster.services[0].view.log_state
        now = cluster.incarnations_of(cluster.world)
        assert not now & truth.gone - truth.recently_frozen, (
            f"lost workers are still members: {now & truth.gone}"
        )
        assert not [e for _, e, _ in cluster.log if isinstance(e, JobFinished)]
        going = {
            w.key for w in log_state.workers.values() if log_state.is_leaving(w.member("active"))
        }
        expected = truth.alive - going
        assert expected <= now, f"live workers were not admitted: {expected - now}"
        spec = log_state.spec
        assert spec is not None
        if len({log_state.workers[name].node for name, _ in expected}) >= spec.min_nodes:
            assert cluster.world.status == "running", (
                f"the job is paused although {expected} are available: {cluster.world.awaiting}"
            )
        assert cluster.replay().log_state == log_state

    def end(self) -> None:
        """Make all members finish, and check that the run completes."""
        cluster = self.cluster
        if cluster.world.status != "running":
            return
        for i, name in enumerate(cluster.members):
            if self.is_alive(name):
                cluster.later(0.01 * i, lambda name=name: cluster.finished(name, 10))
        cluster.run(5.0)
        assert cluster.end is not None
        assert cluster.end.outcome == "completed"
        assert cluster.world.status == "finished"

    def check_sequence(self) -> None:
        worlds = self.cluster.worlds
        assert [w.generation for w in worlds] == list(range(1, len(worlds) + 1)), (
            "generations must be consecutive"
        )
        removed: list[WorkerKey] = []
        before: WorldChanged | None = None
        for world in worlds:
            worker_keys = [(m.worker, m.incarnation) for m in world.members]
            assert len({w for w, _ in worker_keys}) == len(worker_keys), "members must be unique"
            assert len({m.address for m in world.members}) == len(worker_keys)
            roles = [m.role for m in world.members]
            assert roles == sorted(roles), "active workers must precede spares"
            if before is not None:
                old = [(m.worker, m.incarnation) for m in before.members]
                removed += [worker_key for worker_key in old if worker_key not in worker_keys]
                assert {w for w, _ in old} - {w for w, _ in worker_keys} <= set(world.removed)
                reordered = (
                    "broke repeatedly" in world.reason
                    or not before.members
                    or "ring started" in world.reason
                )
                actives = [(m.worker, m.incarnation) for m in before.members if m.role == "active"]
                stay = [worker_key for worker_key in worker_keys if worker_key in actives]
                if not reordered and before.status == "running":
                    assert stay == [
                        worker_key for worker_key in actives if worker_key in worker_keys
                    ], "survivors must keep their relative order"
            assert world.reason
            before = world
        assert len(removed) == len(set(removed)), "an incarnation was removed more than once"
        healthy = set(removed) - self.truth.gone - self.truth.recently_frozen
        assert not healthy, f"a healthy worker was evicted: {healthy}"
