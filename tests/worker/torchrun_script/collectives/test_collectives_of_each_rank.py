"""Collectives in a function that is run once for each process give what they give under torchrun."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler

from reknit.core.errors import UsageError
from reknit.worker.torchrun_script.collectives.functions_run_per_process import CollectiveScope
from support.torchrun import every_collective
from support.worker.four_ranks import DATA, SIZE


def differences(here: Any, there: Any, path: str = "") -> list[str]:
    """Where two results differ in their bits; sums of floats (`~`) up to rounding."""
    if isinstance(here, dict) and isinstance(there, dict) and here.keys() == there.keys():
        return [found for key in here for found in differences(here[key], there[key], f"{path} {key}")]
    if isinstance(here, list) and isinstance(there, list) and len(here) == len(there):
        return [
            found for i, pair in enumerate(zip(here, there, strict=True)) for found in differences(*pair, f"{path} {i}")
        ]
    if isinstance(here, torch.Tensor) and isinstance(there, torch.Tensor) and here.dtype == there.dtype:
        same = torch.allclose(here, there) if "~" in path else torch.equal(here, there)
    else:
        same = type(here) is type(there) and bool(here == there)
    return [] if same else [f"{path}: {here} here, {there} there"]


@pytest.mark.slow
def test_every_collective_gives_what_it_gives_under_torchrun(scope: CollectiveScope, tmp_path: Path) -> None:
    flags = ["--standalone", "--nproc-per-node", str(SIZE)]
    command = [
        sys.executable,
        "-m",
        "torch.distributed.run",
        *flags,
        every_collective.__file__,
        str(tmp_path / "there.pt"),
    ]
    subprocess.run(command, check=True, timeout=240, env=os.environ | {"OMP_NUM_THREADS": "1"})
    there = torch.load(tmp_path / "there.pt", weights_only=False)
    here = scope.function(every_collective.every)()
    assert differences(here, there) == []


def test_what_gloo_has_not(scope: CollectiveScope) -> None:
    """Means, bools, and each process's part of a sum."""

    def evaluate() -> Any:
        rank, found = int(dist.get_rank()), torch.tensor([1.0, 2.0]) * (dist.get_rank() + 1)
        whole = torch.tensor(7 * rank)
        dist.all_reduce(whole, dist.ReduceOp.AVG)
        dist.all_reduce(found, dist.ReduceOp.AVG)
        any_ = torch.tensor([rank == 2, False])
        dist.all_reduce(any_)
        part, rest = torch.zeros(1), [torch.tensor([float(i + rank)]) for i in range(SIZE)]
        dist.reduce_scatter(part, rest)
        half = torch.zeros(1)
        dist.reduce_scatter_tensor(half, torch.arange(4.0))
        got = [torch.zeros(1) for _ in range(SIZE)]
        dist.all_to_all(got, rest)
        everybody: list[Any] = [None] * SIZE
        dist.all_gather_object(
            everybody, (found.tolist(), int(whole), any_.tolist(), float(part), float(half), float(sum(got)))
        )
        return everybody

    assert scope.function(evaluate)() == [
        ([2.5, 5.0], 10, [True, False], 6.0 + 4 * rank, 4.0 * rank, 6.0 + 4 * rank) for rank in range(SIZE)
    ]
    with pytest.raises(UsageError, match="sends to another one"):
        scope.function(lambda: dist.send(torch.zeros(1), 1))()


def test_torchmetrics_synchronizes_itself(scope: CollectiveScope) -> None:
    torchmetrics = pytest.importorskip("torchmetrics")
    kinds = {"accuracy": torchmetrics.classification.BinaryAccuracy(), "spearman": torchmetrics.SpearmanCorrCoef()}
    metric = torchmetrics.MetricCollection(kinds)

    def evaluate(loader: Any) -> Any:
        metric.reset()
        for (x,) in loader:
            metric.update(x / 10, (x * 7 % 10 > 4).float())
        return {name: float(value) for name, value in metric.compute().items()}

    shares = DataLoader(DATA, 2, sampler=DistributedSampler(DATA, shuffle=False, drop_last=True))
    for _ in range(2):
        found = scope.function(evaluate)(shares)
    scope.join(None)
    dist.destroy_process_group()
    assert found == evaluate([(torch.tensor([float(i) for rank in range(SIZE) for i in range(rank, 8, SIZE)]),)])
