"""What a round of the script's loop may have changed is what it was, wherever it hangs."""

from __future__ import annotations

import collections
import enum
import sys
import types
from typing import NamedTuple

import pytest
import torch

from reknit.worker.torchrun_script.collectives.reachable_objects import Finder
from reknit.worker.torchrun_script.script_state import script_variables

total = 0


class Meter:
    """An object of the script's."""

    def __init__(self) -> None:
        self.sum, self.history = 0.0, [1]


class Phase(enum.IntEnum):
    WARM, HOT = 1, 2


class Best(NamedTuple):
    score: float
    name: str


def test_plain_values_are_put_back():
    global total
    count, phase, best, pair = 1, Phase.WARM, Best(0.5, "a"), (1, 2)
    table, queue, names = {"inner": {"n": 1}}, collections.deque([1]), {"a"}
    meter, args, small = Meter(), types.SimpleNamespace(lr=0.1), torch.zeros(2)
    model = torch.nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
    schedule = torch.optim.lr_scheduler.StepLR(optimizer, 1)
    kept = script_variables.keep(sys._getframe())

    total, count, phase, best, pair = 5, 2, Phase.HOT, Best(0.6, "b"), (3, 4)
    table["inner"]["n"] = 2
    queue.append(2)
    names.add("b")
    meter.sum, meter.late = 3.0, 1  # type: ignore[attr-defined]
    meter.history.append(2)
    args.lr = 0.2
    small += 1
    optimizer.param_groups[0]["lr"] = 0.25
    schedule.last_epoch = 7
    with torch.no_grad():
        model.weight.fill_(3.0)
    script_variables.put_back(kept)

    assert (total, count, phase, best, pair) == (0, 1, Phase.WARM, Best(0.5, "a"), (1, 2))
    assert (table, list(queue), names) == ({"inner": {"n": 1}}, [1], {"a"})
    assert vars(meter) == {"sum": 0.0, "history": [1]}
    assert (args.lr, small.tolist(), schedule.last_epoch) == (0.1, [0.0, 0.0], 0)
    assert optimizer.param_groups[0]["lr"] == 0.5
    assert model.weight.detach().unique().tolist() == [3.0], "weights are nobody's counter"


def test_functions_and_libraries_need_no_second_look():
    assert not any(script_variables._OPENED[type(one)] for one in (test_plain_values_are_put_back, Meter, len, 1, "a"))
    assert script_variables._OPENED[Meter]
    assert not script_variables._OWN_MODULE[torch]
    assert script_variables._OWN_MODULE[sys.modules[__name__]]


def test_counters_that_become_tensors_and_back():
    """`self.val = accuracy[0]`, `total = total + loss`: a round gives the name another object."""
    meter, total = Meter(), torch.zeros(())
    first = script_variables.keep(sys._getframe())
    meter.sum, total = torch.ones(()), total + 1
    with script_variables.as_it_was(first, sys._getframe()):
        assert (meter.sum, total.item()) == (0.0, 0.0)
    assert (meter.sum, total.item()) == (1.0, 1.0)


def test_a_table_that_a_library_fills_when_it_is_asked_is_left_alone() -> None:
    table = pytest.importorskip("transformers").MODEL_MAPPING
    frame = sys._getframe()
    script_variables.put_back(script_variables.keep(frame))
    assert not any(one.get() is table for one in script_variables.every(frame))
    finder = Finder(frozenset(), set())
    finder.look([table])
    assert not finder.cells


def test_a_models_output_of_transformers_is_taken_over() -> None:
    kind = pytest.importorskip("transformers.modeling_outputs").SequenceClassifierOutput
    outputs = kind(logits=torch.ones(2))
    theirs = {path: one for path, one in script_variables.export(sys._getframe(), {}).items() if "outputs" in path}
    outputs = kind(logits=torch.zeros(2))
    script_variables.take_over(sys._getframe(), theirs)
    assert outputs.logits.all()
