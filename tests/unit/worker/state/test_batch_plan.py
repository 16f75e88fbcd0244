"""The usable sizes and the accumulation of a Trainer."""

from __future__ import annotations

import pytest

from reknit._utils.errors import UsageError
from reknit.worker.state.batch_plan import (
    BatchPlan,
    Constraints,
    GlobalBatch,
    accumulation_steps,
    usable_sizes,
)

PLAN = BatchPlan(world_size=2, micro_batch_size=4, accumulation_steps=4)


@pytest.mark.parametrize(
    ("script", "expected"),
    [
        pytest.param(PLAN.at(1), 8, id="shrunk"),
        pytest.param(PLAN.at(4), 2, id="grown"),
        pytest.param(BatchPlan(4, 4, 2), 2, id="script divides the accumulation"),
        pytest.param(BatchPlan(4, 2, 4), 4, id="script divides the batch size"),
        pytest.param(BatchPlan(4, 2, 8), 4, id="user halves the micro-batches"),
    ],
)
def test_accumulation_keeps_the_global_batch(script: BatchPlan, expected: int) -> None:
    assert script.world_size in usable_sizes(PLAN, script, Constraints()).sizes
    assert accumulation_steps(PLAN, script) == expected


@pytest.mark.parametrize(
    "script", [PLAN.at(3), BatchPlan(3, 4, 2), BatchPlan(3, 3, 4), BatchPlan(16, 4, 0)]
)
def test_size_is_unusable_however_the_script_rounds(script: BatchPlan) -> None:
    assert usable_sizes(PLAN, script, Constraints()).sizes == (1, 2, 4, 8)


@pytest.mark.parametrize("script", [BatchPlan(4, 8, 4), BatchPlan(4, 4, 8)])
def test_changed_global_batch_is_not_overridden(script: BatchPlan) -> None:
    with pytest.raises(UsageError, match="--format dcp"):
        accumulation_steps(PLAN, script)


@pytest.mark.parametrize(
    ("script", "declared", "expected"),
    [
        pytest.param(BatchPlan(2, 6, 1), None, (1, 2), id="undeclared"),
        pytest.param(BatchPlan(2, 6, 1), GlobalBatch(12, 1), (1, 2, 3, 4, 6, 12), id="declared"),
        pytest.param(BatchPlan(3, 4, 1), GlobalBatch(12, 2), (1, 2, 3, 6), id="grown"),
        pytest.param(
            BatchPlan(3, 6, 1), GlobalBatch(12, 1), (1, 2), id="script ignores the result"
        ),
        pytest.param(
            BatchPlan(2, 6, 1), GlobalBatch(24, 1), (1, 2), id="batch of another training"
        ),
    ],
)
def test_declared_batch_permits_growth_without_accumulation(
    script: BatchPlan, declared: GlobalBatch | None, expected: tuple[int, ...]
) -> None:
    usable = usable_sizes(BatchPlan(2, 6, 1), script, Constraints(), declared)
    assert usable.sizes == expected
    names_remedy = (
        "reknit.accumulation_steps(global_batch_size=12, micro_batch_size=1)" in usable.reason
    )
    assert names_remedy == (declared is None)


def test_tensor_parallel_ranks_share_their_samples() -> None:
    plan = BatchPlan(4, 4, 2, model_parallel_size=2)
    assert usable_sizes(plan, plan, Constraints()).sizes == (2, 4, 8)
    assert accumulation_steps(plan, plan.at(8)) == 1


@pytest.mark.parametrize(
    ("constraints", "script", "expected"),
    [
        (Constraints(epoch_samples=80), PLAN, (1, 2, 4)),
        (Constraints(fixed_accumulation_reason="manual"), PLAN.at(4), (2,)),
        (Constraints(fixed_accumulation_reason="manual"), BatchPlan(4, 2, 4), (2, 4)),
        (Constraints(fixed_size_reason="sampler"), BatchPlan(4, 2, 4), (2,)),
    ],
)
def test_constraints_restrict_the_sizes(
    constraints: Constraints, script: BatchPlan, expected: tuple[int, ...]
) -> None:
    assert usable_sizes(PLAN, script, constraints).sizes == expected
