"""What names in a function tell of it, and of those that it calls."""

from __future__ import annotations

from types import CodeType

import pytest

from reknit.worker.torchrun_script.collectives.classify_functions import FunctionKinds

SOURCE = """
def reduced(t): dist.all_reduce(t)
def evaluate(model, loader): return reduced(sum(model(x) for x in loader))
def measure(metric): return metric.compute()
def run_epoch(model, optimizer=None): return reduced(model())
def update(model): model().backward()
def one_step(model): update(model)
def main(): wrap(); one_step(model); evaluate(model)
def wrap(): return DistributedDataParallel(model)
def show(x): print(x)
"""


@pytest.fixture(scope="module")
def kinds() -> tuple[FunctionKinds, dict[str, CodeType]]:
    codes = {part.co_name: part for part in compile(SOURCE, "train.py", "exec").co_consts if isinstance(part, CodeType)}
    kinds = FunctionKinds()
    for code in codes.values():
        kinds.add(code)
    return kinds, codes


@pytest.mark.parametrize(
    ("name", "said"),
    [
        ("evaluate", "meets"),
        ("measure", "meets"),
        ("run_epoch", "meets trains"),
        ("one_step", "trains"),
        ("main", "meets trains sets_up"),
        ("wrap", "sets_up"),
        ("show", ""),
    ],
)
def test_kinds(kinds: tuple[FunctionKinds, dict[str, CodeType]], name: str, said: str) -> None:
    known, codes = kinds
    found = [kind for kind in ("meets", "trains", "sets_up") if getattr(known, kind)(codes[name])]
    assert " ".join(found) == said
