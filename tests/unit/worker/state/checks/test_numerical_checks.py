"""The checks for non-finite values agree with torch's elementwise tests, and name a rank only with
evidence.
"""

from __future__ import annotations

import math

import pytest
import torch
from torch import nn

from reknit.worker.state.checks import levels, rules
from reknit.worker.state.checks.finite_check import FiniteCheck
from reknit.worker.state.checks.rules import Level, OriginEvidence, ReplicaDigest
from reknit.worker.state.items.items import Items


@pytest.mark.parametrize(
    "dtype",
    [
        torch.float32,
        torch.float16,
        torch.bfloat16,
        torch.float8_e5m2,
        torch.float8_e4m3fn,
        torch.complex64,
    ],
)
@pytest.mark.parametrize(
    "values", [(400, 400), (1, -math.inf), (math.inf, -math.inf), (math.inf, math.nan)]
)
def test_levels_agree_with_elementwise_tests(
    dtype: torch.dtype, values: tuple[float, float]
) -> None:
    tensor = torch.tensor([values] * 300).to(dtype).T.conj()
    wide = tensor.to(torch.complex128)
    expected = Level.NAN if wide.isnan().any() else Level(int(wide.isinf().any()))
    with torch.autocast("cpu"):
        assert levels.measure([tensor[:0], tensor, torch.arange(3)]) == [
            Level.FINITE,
            expected,
            Level.FINITE,
        ]


def test_only_unintended_values_are_suspect() -> None:
    model = nn.Sequential(nn.BatchNorm1d(2), nn.LazyLinear(2))
    norm = model[0]
    items = Items({"model": model})
    check = FiniteCheck()
    check.record_baseline(items)
    norm.weight.data[0] = -math.inf
    model.register_buffer("placeholder", torch.tensor(math.nan))
    assert check.find_suspect(items) is None

    norm.running_var[0] = math.inf
    assert check.find_suspect(items) == "model.0.running_var"
    norm.weight.data[1] = math.nan
    assert check.find_suspect(items) == "model.0.weight"


@pytest.mark.parametrize(
    ("digests", "outvoted"),
    [((5, 5, 5), None), ((7, 5, 5), [0]), ((5, 7), []), ((5, 5, 7, 7), []), ((1, 5, 7), [])],
)
def test_replica_is_named_only_against_a_majority(
    digests: tuple[int, ...], outvoted: list[int] | None
) -> None:
    other_group = [ReplicaDigest(len(digests), 2, 99)] * 2
    replicas = [ReplicaDigest(0, len(digests), digest) for digest in digests] + other_group
    total = sum(rules.imbalance([replica], rank) for rank, replica in enumerate(replicas))
    found = rules.find_divergences([{"model": replica} for replica in replicas])
    assert bool(total) == bool(found) == (outvoted is not None)
    assert [one.rank for one in found.values() if one.is_outvoted] == (outvoted or [])


def test_origin_is_the_earliest_rank_that_stands_out() -> None:
    spread = OriginEvidence(5, non_finite_gradients=True, non_finite_loss=True)
    assert rules.find_origin([None, None], 8) == (8, None)
    assert rules.find_origin([spread, spread], 8) == (5, None)
    assert rules.find_origin([spread, OriginEvidence(4, non_finite_loss=True)], 8) == (4, 1)
    assert rules.find_origin(
        [
            spread,
            OriginEvidence(
                5, non_finite_gradients=True, non_finite_loss=True, non_finite_batch=True
            ),
        ],
        8,
    ) == (5, 1)
