"""Property-based tests that the membership invariants hold under random sequences of faults."""

from __future__ import annotations

import os
import random

import pytest
from hypothesis import HealthCheck, Phase, given, settings
from hypothesis import strategies as st

from support.membership.random_faults import NAMES, FaultInjector

LAGS = [0.0, 0.003, 0.3]
PAUSES = [0.0, 0.001, 0.01, 0.05, 0.12, 0.3, 0.4, 1.0, 3.0]
KINDS = [
    "register",
    "register",
    "register",
    "register",
    "kill",
    "kill",
    "dies",
    "dies",
    "kill-silently",
    "kill-node",
    "freeze",
    "thaw",
    "thaw",
    "break",
    "break-round",
    "disconnect",
    "leave",
    "idle",
    "drain",
    "node-leaves",
    "outage",
    "drop-publications",
    "service-restarts",
    "service-restarts-cold",
    "scale",
    "commit",
    "stale-report",
]
Action = tuple[str, int, float]
ACTIONS = st.lists(
    st.tuples(st.sampled_from(KINDS), st.integers(0, len(NAMES) - 1), st.sampled_from(PAUSES)),
    min_size=1,
    max_size=30,
)

# The explain phase is disabled because it traces every line and takes minutes.
FEW = settings(
    max_examples=10,
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow],
    phases=[Phase.explicit, Phase.reuse, Phase.generate, Phase.shrink],
)


def play(
    services: int,
    actions: list[Action],
    min_nodes: int,
    max_nodes: int,
    spares: int,
    lag: float = 0.0,
) -> None:
    injector = FaultInjector(services, min(min_nodes, max_nodes), max_nodes, spares, lag)
    for action, index, pause in actions:
        injector.act(action, index)
        injector.cluster.run(pause)
    injector.cluster.broker_down = injector.cluster.drop_publications = False
    injector.cluster.run(20.0)
    injector.check()
    worlds = len(injector.cluster.worlds)
    injector.cluster.run(20.0)
    assert len(injector.cluster.worlds) == worlds, "the membership must be stable without faults"
    injector.end()


@pytest.mark.parametrize("services", [1, 2])
@settings(FEW)
@given(
    actions=ACTIONS,
    min_nodes=st.integers(1, 3),
    max_nodes=st.integers(1, 4),
    spares=st.integers(0, 2),
    lag=st.sampled_from(LAGS),
)
@pytest.mark.slow
def test_invariants_hold_under_random_faults(
    services: int, actions: list[Action], min_nodes: int, max_nodes: int, spares: int, lag: float
) -> None:
    play(services, actions, min_nodes, max_nodes, spares, lag)


@pytest.mark.slow
@pytest.mark.timeout(3600)
def test_invariants_hold_in_many_seeded_histories() -> None:
    """REKNIT_HISTORIES sets the number of histories and REKNIT_SEED the first seed.

    A failure reports its seed.
    """
    begin, count = (
        int(os.environ.get("REKNIT_SEED", "0")),
        int(os.environ.get("REKNIT_HISTORIES", "15")),
    )
    for seed in range(begin, begin + count):
        rng = random.Random(seed)
        actions = [
            (rng.choice(KINDS), rng.randrange(len(NAMES)), rng.choice(PAUSES))
            for _ in range(rng.randint(1, 40))
        ]
        try:
            numbers = [rng.randint(*span) for span in ((1, 3), (1, 3), (1, 4), (0, 2))]
            play(numbers[0], actions, *numbers[1:], lag=rng.choice(LAGS))
        except Exception as error:
            raise AssertionError(f"seed {seed}: {actions}") from error
