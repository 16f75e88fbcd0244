"""Tests that realistic script state is bitwise identical in plain PyTorch, on one worker, and
across failures.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch

import reknit
from reknit.config.child_process_env import Endpoint
from reknit.worker.ring.tracked import Tracked
from support.cases import CASES, Case, hashes, make
from support.worker.plain import plain
from support.worker.sent_state import send
from support.worker_group import WorkerGroup, alone

SCRIPT = "support.cases:train"


def first_difference(got: dict[str, Any], expected: dict[str, Any]) -> str:
    """Describe the first difference between two runs.

    Steps that a joining worker did not see are skipped.
    """
    for step in sorted(got["trail"], key=int):
        mine, theirs = got["trail"][step], expected["trail"][step]
        if mine != theirs:
            objects = [n for n in theirs[0] if mine[0].get(n) != theirs[0][n]]
            names = ("objects", "loss", "metrics", "norm", "gradients")
            return (
                f"step {step}: "
                f"{[n for n, a, b in zip(names, mine, theirs, strict=True) if a != b]} {objects}"
            )
    return "" if got["final"] == expected["final"] else f"final: {got['final']} {expected['final']}"


@pytest.fixture(scope="module")
def references(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    """Return a cache for the single-worker result of each case."""
    return {}


def single_worker_result(references: dict[str, Any], case: str, directory: Path) -> dict[str, Any]:
    if case not in references:
        references[case] = alone(SCRIPT, directory, case=case)
    return references[case]


@pytest.mark.parametrize("case", CASES)
def test_single_worker_matches_plain_torch(
    case: str, references: dict[str, Any], tmp_path: Path
) -> None:
    assert first_difference(single_worker_result(references, case, tmp_path), plain(case)) == ""


def death_then_join(group: WorkerGroup) -> list[str]:
    """Kill w1 in the second micro-batch of a step, and later let w3 join."""
    group.start("w0", "w1", "w2", hold={"w1": (1, 1), "w2": (3, 0)})
    group.world("w0", "w1", "w2")
    group.held("w1")
    group.kill("w1")
    group.world("w0", "w2")
    group.held("w2")
    group.start("w3")
    group.world("w0", "w2", "w3")
    group.go("w2")
    return ["w0", "w2", "w3"]


def spare_takes_over(group: WorkerGroup) -> list[str]:
    """Start w2 as a spare that takes over when w1 dies."""
    group.start("w0", "w1", "w2", hold={"w1": (3, 0)})
    group.world("w0", "w1", "w2", w2="spare")
    group.held("w1")
    group.kill("w1")
    group.world("w0", "w2")
    return ["w0", "w2"]


def different_initial_weights(group: WorkerGroup) -> list[str]:
    """Start w1 with different initial weights, which it replaces with w0's before the first
    step.
    """
    group.start("w0", "w1", seeds={"w1": 7})
    group.world("w0", "w1")
    return ["w0", "w1"]


@pytest.mark.parametrize(
    ("case", "history"),
    [
        *((case, death_then_join) for case in CASES),
        ("amp", spare_takes_over),  # A spare steps its scaler without ever having scaled a loss.
        ("odd", spare_takes_over),
        ("many", different_initial_weights),
    ],
)
@pytest.mark.slow
def test_result_matches_single_worker_after_membership_changes(
    case: str,
    history: Callable[[WorkerGroup], list[str]],
    references: dict[str, Any],
    endpoint: Endpoint,
    tmp_path: Path,
) -> None:
    expected = single_worker_result(references, case, tmp_path)
    with WorkerGroup(endpoint, tmp_path, SCRIPT, case=case) as group:
        names = history(group)
        results = group.finish(*names)
    for worker, result in results.items():
        assert first_difference(result, expected) == "", worker
    assert len(results["w0"]["trail"]) == len(expected["trail"])


@pytest.mark.slow
def test_joining_worker_continues_metrics_averages_and_scales(
    endpoint: Endpoint, tmp_path: Path
) -> None:
    expected = alone(SCRIPT, tmp_path, case="many", epochs=8)
    with WorkerGroup(endpoint, tmp_path, SCRIPT, case="many", epochs=8, pace=0.01) as group:
        group.start("w0", "w1", hold={"w0": (5, 0)})
        group.world("w0", "w1")
        group.held("w0")
        group.join("w2", "w0", "w1", pace=0.0)
        results = group.finish("w0", "w1", "w2")
    for worker, result in results.items():
        assert first_difference(result, expected) == "", worker
    assert len(results["w2"]["trail"]) > 5


@pytest.mark.parametrize("case", CASES)
def test_state_loads_into_new_objects_at_any_step_without_changing_source(case: str) -> None:
    """Optimizers have no state before the first step.

    Loading must work whether or not either side has state.
    """
    c = make(case)
    with reknit.join(reknit.State(**c.objects())) as ring:
        if case == "odd":
            ring.merge("model.mean", "mean")
            ring.merge("model.calls", "first")
        for step in ring.steps(
            c.dataset, micro_batch=c.micro, slots=c.slots, epochs=c.epochs, seed=3
        ):
            if step.index in (0, 1, 4):
                assert_state_transfers(c, make(case, 9))
                trained = make(case, 9)
                for p in trained.objects()["model"].parameters():
                    p.grad = torch.ones_like(p) if p.requires_grad else None
                for optimizer in (
                    o for o in trained.objects().values() if isinstance(o, torch.optim.Optimizer)
                ):
                    optimizer.step()
                assert_state_transfers(c, trained)
            for batch in step:
                c.inner(step, batch)
            c.after(step, ring)


def assert_state_transfers(c: Case, other: Case) -> None:
    """Assert that loading the state of `c` into `other` makes them equal and leaves `c`
    unchanged.
    """
    before = hashes(c)
    send(Tracked(**c.objects()), Tracked(**other.objects()))
    assert hashes(other) == before == hashes(c)
