"""Randomized fault tests for catch-up streams.

Each joining worker checks its weights after every step.
"""

from __future__ import annotations

import itertools
import random
import threading

import pytest

from reknit.network.links import peer_connection
from support.ring.fault_proxy import FaultProxy
from support.ring.feeds import FakeRun

HELLO = 500
"""An upper bound on the bytes that a member sends before its first reply."""


class RandomFaults:
    """A fake run whose members are behind fault-injecting proxies and receive random events."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.fake_run = FakeRun(["m0", "m1", "m2"])
        self.proxies = {name: FaultProxy(m.member) for name, m in self.fake_run.members.items()}
        self.numbers = itertools.count(3)

    def between(self, event: str) -> None:
        """Apply an event that happens between steps: a member is removed or added."""
        fake_run = self.fake_run
        if event == "lose" and len(fake_run.members) > 1:
            fake_run.members.pop(self.victim()).close()
        elif event == "member" and len(fake_run.members) < 5:
            name = f"m{next(self.numbers)}"
            self.proxies[name] = FaultProxy(fake_run.join(name).member)

    def during(self, event: str) -> None:
        """Apply an event that happens while steps are running."""
        fake_run, proxy = self.fake_run, self.proxies[self.victim()]
        if event == "cut":
            proxy.cut()
        elif event == "flip":
            proxy.flip_at, proxy.flipped = self.rng.randrange(HELLO, 60_000), False
        elif event == "freeze":
            proxy.stop_at = self.rng.randrange(HELLO, 60_000)
        elif event == "join" and len(fake_run.joining) < 4:
            fake_run.add_joining(f"c{next(self.numbers)}")
        elif event == "leave" and fake_run.joining:
            fake_run.joining.pop(self.rng.randrange(len(fake_run.joining))).close()

    def victim(self) -> str:
        return self.rng.choice(list(self.fake_run.members))

    def world(self) -> None:
        """Announce a new generation to all members and joining workers."""
        fake_run = self.fake_run
        fake_run.generation += 1
        for member in fake_run.members.values():
            member.catch_up_server.set_world(fake_run.world())
        for c in fake_run.joining:
            c.client.follow(
                [self.proxies[name].member for name in fake_run.members], fake_run.generation, None
            )

    def close(self) -> None:
        self.fake_run.close()
        for proxy in self.proxies.values():
            proxy.close()


@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 4))]
)
def test_joining_workers_stay_identical_under_random_faults(monkeypatch, seed):
    monkeypatch.setattr(peer_connection, "IDLE_TIMEOUT", 0.7)
    faults = RandomFaults(seed)
    fake_run, rng = faults.fake_run, faults.rng
    try:
        for _ in range(14):
            event = rng.choice(["lose", "cut", "flip", "freeze", "join", "join", "leave", "member"])
            fake_run.go(rng.choice([0.0, 0.001, 0.005]))
            threading.Event().wait(rng.random() * 0.1)  # Let the run advance for a random time.
            faults.during(event)
            fake_run.halt()
            faults.between(event)
            faults.world()
        for proxy in faults.proxies.values():
            proxy.flip_at = proxy.stop_at = -1
        fake_run.add_joining("last")
        faults.world()
        fake_run.advance(5)
        for c in fake_run.joining:
            fake_run.caught_up(c)
    finally:
        faults.close()
