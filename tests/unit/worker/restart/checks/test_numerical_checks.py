"""The checks for non-finite values agree with torch's elementwise tests, and name a rank only with
evidence.
"""

from __future__ import annotations

import math

import pytest
import torch
from torch import nn

from reknit.events import NumericalFault
from reknit.worker.restart.checks.guard import Evidence, with_origin
from reknit.worker.restart.checks.numerics import FiniteCheck, Replica, find_divergences, imbalance
from reknit.worker.state.checks.levels import Level, worst_level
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
        assert worst_level([tensor[:0], torch.arange(3), None]) is Level.FINITE
        assert worst_level([tensor[:0], tensor, torch.arange(3)]) is expected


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
    other_group = [Replica(len(digests), 2, 99)] * 2
    replicas = [Replica(0, len(digests), digest) for digest in digests] + other_group
    total = sum(imbalance([replica], rank) for rank, replica in enumerate(replicas))
    found = find_divergences([{"model": replica} for replica in replicas])
    assert bool(total) == bool(found) == (outvoted is not None)
    assert [one.rank for one in found.values() if one.is_outvoted] == (outvoted or [])


def test_origin_is_the_earliest_rank_that_stands_out() -> None:
    def origin(*evidence: Evidence | None) -> tuple[int, int | None]:
        fault = with_origin(NumericalFault("non-finite", 8, 0, "weight"), evidence)
        return fault.step, fault.rank

    spread = Evidence(5, {"gradients", "loss"})
    assert origin(None, None) == (8, None)
    assert origin(spread, spread) == (5, None)
    assert origin(spread, Evidence(4, {"loss"})) == (4, 1)
    assert origin(spread, Evidence(5, {"gradients", "loss", "batch"})) == (5, 1)
