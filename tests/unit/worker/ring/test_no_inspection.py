"""reknit neither traces a script, nor reads its variables, nor replaces the methods of its
optimizers.
"""

from __future__ import annotations

import re
from pathlib import Path

import torch
import torch.nn.functional as F

import reknit
from support.scripts.passes import ROWS, net

ROOT = Path(__file__).parents[4]


def test_sources_do_not_trace_the_script_or_read_its_variables() -> None:
    files = [
        file
        for directory in ("src", "services", "worker")
        for file in (ROOT / directory).rglob("*.py")
    ]
    forbidden = re.compile(
        r"\b(settrace|setprofile|f_trace|f_locals|co_code|import dis|from dis)\b"
    )
    assert files
    assert [str(file) for file in files if forbidden.search(file.read_text())] == []


def test_attributes_of_tracked_optimizers_are_unchanged() -> None:
    model = net()
    first, second = (torch.optim.Adam(model[n].parameters()) for n in (0, 2))  # type: ignore[index]

    def attributes() -> list[dict[str, int]]:
        return [
            {name: id(value) for name, value in vars(optimizer).items()}
            for optimizer in (first, second)
        ]

    before = attributes()
    state = reknit.State(model=model, first=first, second=second)
    with reknit.join(state) as ring:
        for step in ring.steps(ROWS, micro_batch=8, slots=2, accumulate=2, lr_rule="linear"):
            assert attributes() == before
            for x, y in step:
                step.backward(F.cross_entropy(model(x), y))
            first.step()
            second.step()
    assert attributes() == before
