"""Randomized tests that local ring repair never produces two concurrent rings (split brain).

The tests run the workers' real protocol code against an adversarial event log and network. The log
may publish any membership at any time, even one that includes dead workers or omits live ones. Each
membership change and death notification reaches each worker after an arbitrary delay or never,
which covers all partitions and outages. Workers die and restart with the same name and PID. A lost
log continues from the latest generation that any worker has received.

Set `REKNIT_HISTORIES=100000` to run more histories.
"""

from __future__ import annotations

import dataclasses
import itertools
import os
import random
from collections.abc import Callable, Iterator

import pytest

from reknit.events import Member, WorldChanged
from reknit.job.run.ring_repair_without_broker import ConfirmedExit, bypassed_members, name_in_ring
from reknit.worker.reduction.flat_layout import Shape
from reknit.worker.ring.protocol import events as ev
from reknit.worker.ring.protocol import membership
from reknit.worker.ring.protocol.audit_selection import DataQueries
from reknit.worker.ring.protocol.config import Config
from reknit.worker.ring.protocol.stages import RingStage
from reknit.worker.ring.protocol.state_machine import RingProtocol

HISTORIES = int(os.environ.get("REKNIT_HISTORIES", "300"))
NAMES = "abcde"


class History:
    """A random sequence of failures and membership changes among five single-worker nodes.

    With `majority`, the workers follow an unsafe rule: a majority treats the unresponsive minority
    as dead.
    """

    def __init__(
        self, seed: int, *, majority: bool = False, name: Callable[..., str] = name_in_ring
    ) -> None:
        self.rng, self.majority, self.name = random.Random(seed), majority, name
        self.incarnations = itertools.count(1)
        self.living: dict[Member, RingProtocol] = {}
        self.serves: dict[Member, WorldChanged] = {}
        # The members as recorded in the event log.
        self.known = {worker: self.start(worker) for worker in NAMES}
        self.log: list[WorldChanged] = []
        self.deaths: list[ConfirmedExit] = []
        self.latest_received = self.repaired = 0
        self.new_world()

    def start(self, worker: str) -> Member:
        worker_key = next(self.incarnations)
        config = Config(run="r", worker=worker, node=worker, slots=1)
        member = Member(worker=worker, incarnation=worker_key, node=worker, pid=7, address="")
        self.living[member] = RingProtocol(
            config, DataQueries(lambda _: 1), Shape(()), incarnation=worker_key, total=8, now=0
        )
        return member

    def random_subset(self) -> list[Member]:
        return self.rng.sample(list(self.living), self.rng.randint(1, len(NAMES)))

    def new_world(self) -> None:
        self.known |= {member.worker: member for member in self.random_subset()}
        members = tuple(self.known[member.worker] for member in self.random_subset())
        planned = self.rng.random() < 0.3
        self.log.append(WorldChanged(len(self.log) + 1, "r", "running", members, planned=planned))

    def lose_log(self) -> None:
        del self.log[max(self.latest_received, 1) :]

    def deliver_world(self) -> None:
        world = self.rng.choice(self.log[-2:])
        self.latest_received = max(self.latest_received, world.generation)
        for member in self.random_subset():
            self.living[member].handle(ev.MembershipChanged(world), 0)

    def kill(self) -> None:
        member = self.random_subset()[0]
        self.deaths.append(
            ConfirmedExit(member.worker, member.pid, self.living.pop(member).membership.generation)
        )
        self.serves.pop(member, None)
        self.start(member.worker)

    def deliver_deaths(self) -> None:
        side, deaths = self.random_subset(), self.rng.sample(self.deaths, min(len(self.deaths), 2))
        if self.majority and (world := self.serves.get(side[0])) is not None:
            silent = [
                ConfirmedExit(m.worker, m.pid, world.generation)
                for m in world.members
                if m not in side
            ]
            deaths = silent if 2 * len(silent) < len(world.members) else []
        for member in side:
            self.living[member].handle(ev.DeathsReported(tuple(deaths)), 0)

    def link(self, members: list[Member] | None = None) -> None:
        for member in members or self.random_subset():
            state = self.living[member]
            state.membership.activate_pending_world()
            if state.membership.outdated and state.membership.world is not None:
                self.serves.pop(member, None)
                if member in state.membership.world.members:
                    state.membership.generation, state.membership.bypassed, state.stages.current = (
                        state.membership.world.generation,
                        state.membership.dead,
                        RingStage.REDUCING,
                    )
                    self.serves[member] = state.membership.world

    def ring_of(self, member: Member) -> tuple[Member, ...]:
        return tuple(
            m
            for m in self.serves[member].members
            if m.worker not in self.living[member].membership.bypassed
        )

    def links(self) -> Iterator[tuple[Member, Member]]:
        """Yield each pair of workers whose ring connection was accepted by the receiving worker."""
        for member in self.serves:
            ring, mine = self.ring_of(member), self.living[member]
            to = ring[(ring.index(member) + 1) % len(ring)]
            if (
                to in self.serves
                and (theirs := self.living[to]).membership.generation == mine.membership.generation
            ):
                expected = self.ring_of(to)[self.ring_of(to).index(to) - 1]
                if self.name(expected.worker, theirs.membership.bypassed) == self.name(
                    member.worker, mine.membership.bypassed
                ):
                    yield member, to

    def check(self) -> dict[tuple[Member, ...], WorldChanged]:
        """Return the rings that can commit a step now."""
        links = dict(self.links())
        assert all(self.ring_of(a) == self.ring_of(b) for a, b in links.items()), (
            "neighbors in different rings"
        )
        rings = {
            self.ring_of(m): self.serves[m] for m in links if set(self.ring_of(m)) <= links.keys()
        }
        # Disjoint memberships after a log loss are allowed here. The sample ledger fences them,
        # with or without ring repair.
        for one, other in itertools.combinations(rings.values(), 2):
            assert not set(one.members) & set(other.members), "two rings"
        self.repaired += any(ring != world.members for ring, world in rings.items())
        return rings

    def play(self) -> None:
        moves = {
            self.new_world: 1,
            self.lose_log: 0.5,
            self.kill: 1.5,
            self.deliver_world: 4,
            self.deliver_deaths: 4,
            self.link: 6,
        }
        for move in self.rng.choices(list(moves), list(moves.values()), k=60):
            move()
            self.check()


def test_only_one_ring_exists_and_survivors_continue_once_notified() -> None:
    repaired = 0
    for seed in range(HISTORIES):
        history = History(seed)
        history.play()
        repaired += bool(history.repaired)
        all_members = tuple(history.living)
        for state in history.living.values():
            state.handle(
                ev.MembershipChanged(
                    WorldChanged(len(history.log) + 1, "r", "running", all_members)
                ),
                0,
            )
        history.link(list(all_members))
        for move in (history.kill, history.deliver_deaths, history.link) * 3:
            move()
        for state in history.living.values():
            state.handle(ev.DeathsReported(tuple(history.deaths)), 0)
        history.link(list(history.living))
        assert list(history.check()) == [tuple(m for m in all_members if m in history.living)], seed
    assert repaired > HISTORIES / 10, "too few histories exercised ring repair"


def play_all(**how: object) -> None:
    for seed in range(5000):
        History(seed, **how).play()


def test_majority_rule_would_cause_split_brain() -> None:
    with pytest.raises(AssertionError, match="two rings"):
        play_all(majority=True)


def test_deaths_not_fenced_by_generation_would_cause_split_brain(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def unfenced(world: WorldChanged, deaths: set[ConfirmedExit], least: int) -> tuple[str, ...]:
        ended = {m.worker for m in world.members if m not in history.living}
        moved = [
            dataclasses.replace(d, generation=world.generation) for d in deaths if d.worker in ended
        ]
        return bypassed_members(world, moved, least)

    monkeypatch.setattr(membership, "bypassed_members", unfenced)
    with pytest.raises(AssertionError, match="two rings"):  # noqa: PT012
        for seed in range(5000):
            history = History(seed)
            history.play()


def test_plain_worker_names_would_connect_workers_of_different_rings() -> None:
    with pytest.raises(AssertionError, match="different rings"):
        play_all(name=lambda worker, _without: worker)


def test_dead_worker_is_not_bypassed_below_minimum_nodes() -> None:
    world = WorldChanged(3, "r", "running", tuple(History(0).living))
    assert bypassed_members(world, [ConfirmedExit("b", 7, 3)], 4) == ("b",)
    assert bypassed_members(world, [ConfirmedExit("b", 7, 3)], 5) == ()
