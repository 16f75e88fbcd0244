"""Simulates a month of faults on 64 nodes. See `services/membership/restart/bad_nodes.py`."""

from __future__ import annotations

import random
from collections import Counter

import pytest

from reknit.events import NodeJudged
from reknit.services.membership.restart.bad_nodes import DAY
from support.simulation.faulty_job import (
    ECC,
    ILLEGAL_ACCESS,
    KILLED,
    NVLINK_ABORT,
    SEGFAULT,
    FaultyJob,
    raised,
)

NAMES = "".join(map(chr, range(0x100, 0x100 + 96)))
HARDWARE = (ECC, NVLINK_ABORT)
AMBIGUOUS = (ILLEGAL_ACCESS, SEGFAULT, raised("OSError: Input/output error"))
SEEDS = [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 10))]


@pytest.mark.parametrize("seed", SEEDS)
def test_month_with_spares_leaves_each_broken_node_and_no_other(seed: int) -> None:
    """There is one incident per day, which is three times the published rate."""
    choices = random.Random(seed)
    job = FaultyJob(NAMES[:64], NAMES[64:], exit_on_bad_node=True)
    restarts: Counter[str] = Counter()
    while job.broker_time < 30 * DAY:
        job.train(choices.expovariate(1 / DAY))
        node = choices.choice(job.nodes)
        if choices.random() < 0.5:
            job.restart(**{node: choices.choice((*AMBIGUOUS, KILLED))})  # The fault is transient.
            continue

        symptom = choices.choice(HARDWARE + AMBIGUOUS)
        # A lasting fault returns at the startup or after a few steps.
        interval = choices.choice((0, 5, 900))
        while node in job.nodes:
            restarts[node] += 1
            assert restarts[node] <= (1 if symptom in HARDWARE else 3)
            job.restart(**{node: symptom})
            job.train(interval)
        assert (job.end, len(job.nodes)) == (None, 64)
        assert restarts.keys().isdisjoint(job.nodes)
    assert {each.node for each in job.desk.events(NodeJudged)} == restarts.keys()


@pytest.mark.parametrize("seed", SEEDS)
def test_month_of_transient_faults_never_exits_for_a_replacement(seed: int) -> None:
    choices = random.Random(seed)
    job = FaultyJob(NAMES[:64], exit_on_bad_node=True)
    while job.broker_time < 30 * DAY:
        job.train(choices.expovariate(1 / DAY))
        job.restart(**{choices.choice(job.nodes): choices.choice((*AMBIGUOUS, ECC, KILLED))})
        assert (job.end, job.world.status) == (None, "running")
