"""Simulates a month of faults on 64 nodes, and requeues after the errors of public reports.

See `services/membership/restart/bad_nodes.py`. Each row of `error_texts.tsv` has the report, what
was at fault, the cause that the report gives, how the rank ended, and the text with `|` for a line
break.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable
from pathlib import Path

import pytest
from msgspec.structs import replace

from reknit.events import NodeFault, NodeJudged, RankError
from reknit.services.membership.restart.bad_nodes import DAY, HOUR
from reknit.services.membership.restart.root_cause import DEVICE_ERRORS
from support.simulation.faulty_job import (
    ECC,
    ILLEGAL_ACCESS,
    KILLED,
    NVLINK_ABORT,
    SEGFAULT,
    FaultyJob,
    Symptom,
    aborted,
    raised,
)

NAMES = "".join(map(chr, range(0x100, 0x100 + 96)))
HARDWARE = (ECC, NVLINK_ABORT)
AMBIGUOUS = (ILLEGAL_ACCESS, SEGFAULT, raised("OSError: Input/output error"))
# Rank 0 logs and uploads, so it has transient faults of its own.
OF_RANK_0 = (raised("HTTPError: 503"), raised("TimeoutError: the upload has timed out"))
REPORTS = [
    line.split("\t")
    for line in Path(__file__).with_name("error_texts.tsv").read_text().splitlines()
]
SEEDS = [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 10))]


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_month_with_spares_excludes_each_broken_node_and_no_other(seed: int) -> None:
    """There is one incident per day, which is three times the published rate."""
    choices = random.Random(seed)
    job = FaultyJob(NAMES[:64], NAMES[64:], exit_on_bad_node=True)
    restarts: Counter[str] = Counter()
    while job.broker_time < 30 * DAY:
        for _ in range(choices.randrange(3)):
            job.train(choices.expovariate(4 / DAY))
            job.restart(**{job.nodes[0]: choices.choice(OF_RANK_0)})
        job.train(choices.expovariate(4 / 3 / DAY))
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


def symptom_of(form: str, text: str) -> Symptom:
    text = text.replace("|", "\n")
    if form == "raise":
        return raised(f"RuntimeError: {text}")
    if form == "nccl":
        output = f"torch.distributed.DistBackendError: {text}"
        error = RankError(output.splitlines()[0], output, "DistBackendError", communication=True)
        return {"code": 1, "error": error}
    return aborted(text) if form == "watchdog" else {"code": -6, "stderr_tail": text}


def run_with_requeues(
    failing: Callable[[str], str | None], symptom: Symptom, interval: float
) -> list[FaultyJob]:
    """Return the allocations of a job whose scheduler replaces the nodes that it exits for.

    Args:
        failing: Returns which of an attempt's nodes fails, if any does.
        symptom: How it fails.
        interval: The seconds of progress before each failure.
    """
    jobs: list[FaultyJob] = []
    nodes, free = "abc", list("defgh")
    faults: tuple[NodeFault, ...] = ()
    while True:
        job = FaultyJob(nodes, exit_on_bad_node=True, node_faults=faults)
        job.reports_cause_first = True
        job.train(60 if jobs else HOUR)
        jobs.append(job)
        while not job.end and len(job.attempts) < 20 and (node := failing(job.nodes)):
            job.train(interval)
            job.restart(**{node: symptom})
        if not (job.end and job.end.bad_nodes):
            return jobs
        nodes = "".join(free.pop(0) if node in job.end.bad_nodes else node for node in nodes)
        now = job.end.node_faults[-1].at
        faults = tuple(replace(fault, at=fault.at - now) for fault in job.end.node_faults)


def reports_of(culprit: str) -> pytest.MarkDecorator:
    rows = [row for row in REPORTS if row[1] == culprit]
    return pytest.mark.parametrize(
        ("form", "text"), [row[3:] for row in rows], ids=[row[0] for row in rows]
    )


@pytest.mark.parametrize("interval", [0, 300])
@reports_of("node")
def test_fault_of_a_node_ends_on_other_nodes(form: str, text: str, interval: float) -> None:
    symptom = symptom_of(form, text)
    first, last = run_with_requeues(lambda nodes: "b" if "b" in nodes else None, symptom, interval)
    assert len(first.attempts) <= 3
    assert (last.end, "".join(sorted(last.nodes))) == (None, "acd")


@pytest.mark.parametrize("interval", [0, 300])
@reports_of("script")
def test_fault_of_the_script_costs_few_requeues_and_blames_no_node_in_the_end(
    form: str, text: str, interval: float
) -> None:
    jobs = run_with_requeues(lambda nodes: nodes[1], symptom_of(form, text), interval)
    assert len(jobs) - 1 <= (2 if any(message in text for message in DEVICE_ERRORS) else 1)
    states = {each.node: each.state for job in jobs for each in job.desk.events(NodeJudged)}
    assert set(states.values()) <= {"cleared"}
    assert bool(jobs[-1].end) == (interval == 0)  # The usual retries decide.
