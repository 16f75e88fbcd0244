"""One function, run once for each of four processes in one: what each sees, what is left, and how it ends."""

from __future__ import annotations

import collections
import random
import threading
from typing import Any

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

from reknit.core.errors import UsageError
from reknit.worker.torchrun_script.collectives.functions_run_per_process import CollectiveScope
from reknit.worker.torchrun_script.distributed_model import SteeredModel
from support.worker.four_ranks import DATA, SIZE, Number, Script, summed


def test_each_has_its_share_and_its_number(scope: CollectiveScope) -> None:
    def evaluate(loader: Any) -> Any:
        mine = [int(x) for (batch,) in loader for x in batch]
        found: list[Any] = [None] * SIZE
        dist.all_gather_object(found, (dist.get_rank(), mine))
        return found

    loader = DataLoader(DATA, 2, sampler=DistributedSampler(DATA, shuffle=False))
    assert scope.function(evaluate)(loader) == [
        (rank, [(rank + SIZE * place) % 10 for place in range(3)]) for rank in range(SIZE)
    ]
    whole = scope.function(evaluate)(DataLoader(DATA, 5))
    assert whole == [(rank, list(range(10))) for rank in range(SIZE)]


class Trainer:
    """Holds all that a script has, a file and a lock among it."""

    def __init__(self) -> None:
        self.lock, self.seen = threading.Lock(), 0

    def evaluate(self) -> Any:
        with self.lock:
            self.seen += 1
        summed(1)
        return summed(self.seen)


def test_an_object_with_a_lock_is_each_ones_own(scope: CollectiveScope, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Trainer, "evaluate", scope.function(Trainer.evaluate))
    trainer = Trainer()
    assert trainer.evaluate() == SIZE
    assert trainer.evaluate() == 2 * SIZE
    assert trainer.seen == 2


def test_what_they_share_is_each_ones_own(scope: CollectiveScope) -> None:
    class Meter:
        seen = 0
        __slots__ = ("total",)

        def __init__(self) -> None:
            self.total = 0

    meter, history, table = Meter(), collections.deque([1]), {"best": 0, "rank": scope.rank()}
    names, array, model = {"a"}, np.zeros(2), SteeredModel(nn.Linear(2, 2))
    shadow = {"weight": torch.ones(2, 2)}
    first = model.module.weight.detach().clone()
    calls = 0

    def evaluate(loader: Any) -> Any:
        nonlocal calls
        rank = int(dist.get_rank())
        assert table["rank"] == rank
        kept = model.module.weight.data.clone()
        model.module.weight.data.copy_(shadow["weight"])  # averaged weights, for the time of the evaluation
        assert model.training
        model.eval()
        calls += 1
        meter.total += rank + 1
        Meter.seen += 1
        history.append(rank)
        names.add(str(rank))
        array[0] += rank
        table["best"] = rank
        one = summed(meter.total)
        assert (calls, Meter.seen, history[-1], len(names), array[0], table["best"]) == (1, 1, rank, 2, rank, rank)
        assert model.module.weight.sum() == 4
        two = summed(meter.total)
        model.module.weight.data.copy_(kept)
        return int(one), int(two)

    assert scope.function(evaluate)(DataLoader(DATA)) == (10, 10)
    assert (calls, meter.total, Meter.seen, list(history), table["best"]) == (1, 1, 1, [1, 0], 0)
    assert (names, array.tolist()) == ({"a", "0"}, [0.0, 0.0])
    assert torch.equal(model.module.weight, first)


def test_two_workers_with_one_number_are_two_processes(scope: CollectiveScope, script: Script) -> None:
    script.now = 2
    shares = DataLoader(DATA, 2, sampler=DistributedSampler(DATA, shuffle=False))
    table: dict[str, Any] = {"rank": scope.rank(), "list": [scope.rank()]}

    def evaluate(loader: Any, rank: int) -> Any:
        mine = sum(int(x) for (batch,) in loader for x in batch)
        table["new"] = mine
        found: list[Any] = [None] * SIZE
        dist.all_gather_object(found, (int(rank), int(table["rank"]), int(table["list"][0]), mine))
        return found

    found = scope.function(evaluate)(shares, scope.rank())
    assert found == [(r, r, r, sum((r + SIZE * i) % 10 for i in range(3))) for r in range(SIZE)]
    assert table == {"rank": 0, "list": [0], "new": found[2][3]}
    assert shares.sampler.rank == 0  # type: ignore[attr-defined]
    assert type(table["rank"]) is Number


def test_random_numbers_are_as_before(scope: CollectiveScope) -> None:
    def evaluate() -> Any:
        for _ in DataLoader(DATA):
            pass
        drawn = torch.rand(()).double() + random.random() + np.random.rand()
        found = [torch.zeros((), dtype=torch.float64) for _ in range(SIZE)]
        dist.all_gather(found, drawn)
        return [float(one) for one in found]

    torch.manual_seed(1)
    random.seed(1)
    np.random.seed(1)
    first = scope.function(evaluate)()
    assert len(set(first)) == 1
    assert scope.function(evaluate)() == first


def test_threads_are_set_as_the_callers(scope: CollectiveScope) -> None:
    def evaluate() -> Any:
        found: list[Any] = [None] * SIZE
        now = torch.is_grad_enabled(), torch.is_autocast_enabled("cpu"), torch.get_autocast_dtype("cpu")
        dist.all_gather_object(found, (*now, torch.is_inference_mode_enabled(), torch.get_default_dtype()))
        torch.set_default_dtype(torch.float64)
        dist.barrier()
        return found

    try:
        with torch.no_grad(), torch.autocast("cpu", torch.bfloat16):
            assert scope.function(evaluate)() == [(False, True, torch.bfloat16, False, torch.float32)] * SIZE
    finally:
        torch.set_default_dtype(torch.float32)
    with torch.inference_mode():
        assert scope.function(evaluate)()[3] == (False, False, torch.bfloat16, True, torch.float32)
    torch.set_default_dtype(torch.float32)


def test_an_error_of_one_ends_all_and_is_raised_once(scope: CollectiveScope) -> None:
    cleaned = []

    def evaluate() -> None:
        try:
            if dist.get_rank() == 2:
                raise ValueError("a sample that cannot be read")
            summed(1)
        finally:
            cleaned.append(int(dist.get_rank()))

    with pytest.raises(ValueError, match="cannot be read") as caught:
        scope.function(evaluate)()
    assert "in process 2 of 4" in caught.value.__notes__[0]
    assert cleaned == [0]
    assert scope.function(lambda: summed(1))() == 4


def test_who_leaves_without_the_others_is_named(scope: CollectiveScope) -> None:
    def evaluate() -> None:
        summed(1)
        if dist.get_rank() != 3:
            summed(2)

    with pytest.raises(UsageError, match=r"process 3 has left .*evaluate\(\).*four_ranks.py:\d+.*four_ranks.py:\d+"):
        scope.function(evaluate)()

    def other() -> None:
        if dist.get_rank() == 0:
            summed(1)
        else:
            dist.all_gather([torch.zeros(1)] * SIZE, torch.zeros(1))

    with pytest.raises(UsageError, match=r"process . calls .* at .*:\d+, but process . calls .* at .*:\d+"):
        scope.function(other)()


def test_only_our_own_output_is_seen(scope: CollectiveScope, capsys: pytest.CaptureFixture[str]) -> None:
    def evaluate() -> None:
        print("before", dist.get_rank())
        summed(1)
        print("after", dist.get_rank())

    scope.function(evaluate)()
    assert capsys.readouterr().out == "before 0\nafter 0\n"


def test_what_cannot_be_each_ones_own_is_refused(scope: CollectiveScope) -> None:
    batches = iter(DataLoader(DATA, 2))

    def evaluate() -> Any:
        return summed(next(batches)[0].sum())

    with pytest.raises(UsageError, match="iterator 'batches'"):
        scope.function(evaluate)()


def test_a_function_that_trains_in_another_mode(scope: CollectiveScope) -> None:
    model = nn.Linear(1, 1)

    def run_epoch(loader: Any, optimizer: Any = None) -> Any:
        total = torch.zeros(())
        for (x,) in loader:
            loss = model(x[:, None]).sum()
            if optimizer is not None:
                scope.trains()
                loss.backward()
                optimizer.step()
            total += len(x)
        return None if optimizer is not None else float(summed(total))

    run = scope.function(run_epoch)
    loader = DataLoader(DATA, 2, sampler=DistributedSampler(DATA))

    def main() -> Any:
        dist.is_initialized()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        return run(loader), run(loader, optimizer), run(loader)

    assert scope.function(main)() == (12, None, 12)


def test_values_from_outside_are_refused(scope: CollectiveScope, script: Script) -> None:
    total = torch.zeros(())
    for (x,) in DataLoader(DATA):
        total += x.sum()
    with pytest.raises(UsageError, match=r"batches that were read at .*conftest.py"):
        scope.function(summed)(total)

    def right(loader: Any) -> Any:  # sums up nothing: its value is one process's
        return sum(float(x) for (x,) in loader)

    with pytest.raises(UsageError, match=r"batches that were read at .*conftest.py"):
        scope.function(summed)(scope.function(right)(DataLoader(DATA)))
    dist.barrier()
    scope.trains()
    script.stepping = True
    dist.barrier()
    with pytest.raises(UsageError, match=r"all_reduce\(SUM\) in a training step"):
        scope.function(summed)(torch.ones(1000))
    assert scope.function(summed)(total.clone()) == SIZE * total  # a number for the log
    script.loss = torch.tensor(2.0)
    assert scope.function(summed)(total) == 2.0 * SIZE
    script.stepping = False
    with pytest.raises(UsageError, match="needs what other processes have"):
        dist.all_reduce(torch.ones(1000))
