"""Never two rings: the workers' own state and decisions, under a log and a network that do their worst.

The log may make any world at any time, also of those that are dead and without those that live. Each world and each
notice reaches each worker at any later time or never, which is every partition and every outage. Workers die and are
started again under their names and pids; a log that is lost goes on from the newest world that anybody has heard.
`REKNIT_HISTORIES=100000` tries more.
"""

from __future__ import annotations

import dataclasses
import itertools
import os
import random
from collections.abc import Callable, Iterator

import pytest

from reknit.events import Member, WorldChanged
from reknit.run.ring_repair_without_broker import Death, left_out, name_in_ring
from reknit.worker.collective.flat_layout import Shape
from reknit.worker.ring import events as ev
from reknit.worker.ring import protocol
from reknit.worker.ring.protocol import Config, RingProtocol, Stage
from reknit.worker.ring.verification import DataQueries

HISTORIES = int(os.environ.get("REKNIT_HISTORIES", "300"))
NAMES = "abcde"


class History:
    """Five nodes with a worker each; `majority`: the greater part of a world takes the silent rest for dead."""

    def __init__(self, seed: int, *, majority: bool = False, name: Callable[..., str] = name_in_ring) -> None:
        self.chance, self.majority, self.name = random.Random(seed), majority, name
        self.lives = itertools.count(1)
        self.living: dict[Member, RingProtocol] = {}
        self.serves: dict[Member, WorldChanged] = {}
        self.known = {worker: self.start(worker) for worker in NAMES}  # as the log has them
        self.log: list[WorldChanged] = []
        self.deaths: list[Death] = []
        self.heard = self.repaired = 0
        self.new_world()

    def start(self, worker: str) -> Member:
        life = next(self.lives)
        config = Config(run="r", worker=worker, node=worker, slots=1)
        member = Member(worker=worker, incarnation=life, node=worker, pid=7, address="")
        self.living[member] = RingProtocol(
            config, DataQueries(lambda _: 1), Shape(()), incarnation=life, total=8, now=0
        )
        return member

    def some(self) -> list[Member]:
        return self.chance.sample(list(self.living), self.chance.randint(1, len(NAMES)))

    def new_world(self) -> None:
        self.known |= {member.worker: member for member in self.some()}
        members = tuple(self.known[member.worker] for member in self.some())
        planned = self.chance.random() < 0.3
        self.log.append(WorldChanged(len(self.log) + 1, "r", "running", members, planned=planned))

    def lose_log(self) -> None:
        del self.log[max(self.heard, 1) :]

    def hear(self) -> None:
        world = self.chance.choice(self.log[-2:])
        self.heard = max(self.heard, world.generation)
        for member in self.some():
            self.living[member].handle(ev.MembershipChanged(world), 0)

    def kill(self) -> None:
        member = self.some()[0]
        self.deaths.append(Death(member.worker, member.pid, self.living.pop(member).generation))
        self.serves.pop(member, None)
        self.start(member.worker)

    def tell(self) -> None:
        side, deaths = self.some(), self.chance.sample(self.deaths, min(len(self.deaths), 2))
        if self.majority and (world := self.serves.get(side[0])) is not None:
            silent = [Death(m.worker, m.pid, world.generation) for m in world.members if m not in side]
            deaths = silent if 2 * len(silent) < len(world.members) else []
        for member in side:
            self.living[member].handle(ev.DeathsReported(tuple(deaths)), 0)

    def link(self, who: list[Member] | None = None) -> None:
        for member in who or self.some():
            state = self.living[member]
            state._activate_pending_world()
            if state.outdated and state.world is not None:
                self.serves.pop(member, None)
                if member in state.world.members:
                    state.generation, state.bypassed, state.stage = state.world.generation, state.dead, Stage.REDUCING
                    self.serves[member] = state.world

    def ring_of(self, member: Member) -> tuple[Member, ...]:
        return tuple(m for m in self.serves[member].members if m.worker not in self.living[member].bypassed)

    def links(self) -> Iterator[tuple[Member, Member]]:
        """Who has dialled whom, and was taken for the one that was expected."""
        for member in self.serves:
            ring, mine = self.ring_of(member), self.living[member]
            to = ring[(ring.index(member) + 1) % len(ring)]
            if to in self.serves and (theirs := self.living[to]).generation == mine.generation:
                expected = self.ring_of(to)[self.ring_of(to).index(to) - 1]
                if self.name(expected.worker, theirs.bypassed) == self.name(member.worker, mine.bypassed):
                    yield member, to

    def check(self) -> dict[tuple[Member, ...], WorldChanged]:
        """Return the rings that can commit a step now."""
        links = dict(self.links())
        assert all(self.ring_of(a) == self.ring_of(b) for a, b in links.items()), "neighbours in different rings"
        rings = {self.ring_of(m): self.serves[m] for m in links if set(self.ring_of(m)) <= links.keys()}
        # (a log that begins anew with nobody of the world before is fenced by the ledger, with or without repairs)
        for one, other in itertools.combinations(rings.values(), 2):
            assert not set(one.members) & set(other.members), "two rings"
        self.repaired += any(ring != world.members for ring, world in rings.items())
        return rings

    def play(self) -> None:
        moves = {self.new_world: 1, self.lose_log: 0.5, self.kill: 1.5, self.hear: 4, self.tell: 4, self.link: 6}
        for move in self.chance.choices(list(moves), list(moves.values()), k=60):
            move()
            self.check()


def test_there_are_never_two_rings_and_the_living_go_on_once_all_are_told() -> None:
    repaired = 0
    for seed in range(HISTORIES):
        history = History(seed)
        history.play()
        repaired += bool(history.repaired)
        everybody = tuple(history.living)
        for state in history.living.values():
            state.handle(ev.MembershipChanged(WorldChanged(len(history.log) + 1, "r", "running", everybody)), 0)
        history.link(list(everybody))
        for move in (history.kill, history.tell, history.link) * 3:
            move()
        for state in history.living.values():
            state.handle(ev.DeathsReported(tuple(history.deaths)), 0)
        history.link(list(history.living))
        assert list(history.check()) == [tuple(m for m in everybody if m in history.living)], seed
    assert repaired > HISTORIES / 10, "else it tries too little"


def play_all(**how: object) -> None:
    for seed in range(5000):
        History(seed, **how).play()


def test_a_majority_that_leaves_out_the_silent_would_be_a_second_ring() -> None:
    with pytest.raises(AssertionError, match="two rings"):
        play_all(majority=True)


def test_a_death_that_counted_in_any_generation_would_make_a_second_ring(monkeypatch: pytest.MonkeyPatch) -> None:
    def unfenced(world: WorldChanged, deaths: set[Death], least: int) -> tuple[str, ...]:
        ended = {m.worker for m in world.members if m not in history.living}
        moved = [dataclasses.replace(d, generation=world.generation) for d in deaths if d.worker in ended]
        return left_out(world, moved, least)

    monkeypatch.setattr(protocol, "left_out", unfenced)
    with pytest.raises(AssertionError, match="two rings"):  # noqa: PT012
        for seed in range(5000):
            history = History(seed)
            history.play()


def test_plain_names_would_link_those_who_know_of_different_deaths() -> None:
    with pytest.raises(AssertionError, match="different rings"):
        play_all(name=lambda worker, _without: worker)


def test_fewer_nodes_than_the_job_needs_wait() -> None:
    world = WorldChanged(3, "r", "running", tuple(History(0).living))
    assert left_out(world, [Death("b", 7, 3)], 4) == ("b",)
    assert left_out(world, [Death("b", 7, 3)], 5) == ()
